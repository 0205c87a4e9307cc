//! Finds the newest complete point of a running cluster, in a store whose objects may arrive late
//! and in any order. Also reads and writes the object with a cluster's role.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{StreamExt, TryStreamExt};
use prost::Message;

use super::archive::Archive;
use super::format::{POINTS, PointId, PointInfo, ROLE};
use super::inventory::Inventory;
use crate::error::{Error, Result};

/// A failover tries this many of the points that may be unreadable, all at once and for this time.
const PROBES_MAX: usize = 32;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Verifies each object of a cluster's points once. Only a new follower notices that one has gone.
pub struct Follower {
    archive: Archive,
    inventory: Inventory,
}

impl Follower {
    /// Follows these points.
    pub fn new(archive: &Archive) -> Follower {
        Follower {
            archive: archive.clone(),
            inventory: Inventory::on_demand(archive),
        }
    }

    /// Returns the newest complete point with one of these numbers, and what the newest point lacks.
    ///
    /// # Errors
    /// The store's error.
    pub async fn find(
        &mut self,
        numbers: RangeInclusive<u64>,
    ) -> Result<(Option<PointInfo>, Option<String>)> {
        let mut points = self.archive.points_from(*numbers.start()).await?;
        points.retain(|point| numbers.contains(&point.number));
        self.inventory.refresh();
        let (mut found, lacking) = self.find_any(&points).await?;
        while let Some(number) = found.as_ref().map(|point| point.id.number) {
            points.retain(|point| point.number > number);
            match self.find_any(&points).await?.0 {
                Some(later) => found = Some(later),
                None => break,
            }
        }
        Ok((found, lacking))
    }

    /// Like [`Follower::find`], after the loss of a region. A store that takes `delay_ms` to copy an object
    /// there may list the newer ones, but fail to read them. The points up to `durable_ms` are known to have
    /// been copied, so no error of the store gives them up.
    ///
    /// # Errors
    /// The store's error, except for a point that may have such objects.
    pub async fn find_surviving(
        archive: &Archive,
        numbers: RangeInclusive<u64>,
        (delay_ms, durable_ms): (i64, Option<i64>),
    ) -> Result<(Option<PointInfo>, Option<String>)> {
        let (mut follower, first) = (Follower::new(archive), *numbers.start());
        let mut points = archive.points_from(first).await?;
        let Some(newest) = points.last().filter(|_| delay_ms > 0) else {
            return follower.find(numbers).await;
        };
        let from_ms = newest.time_ms - delay_ms;
        follower.inventory.doubts_from_ms = from_ms;
        follower.inventory.refresh();
        // The objects of a point are written before the next one is taken.
        let safe = points
            .partition_point(|point| point.time_ms < from_ms)
            .saturating_sub(1);
        let durable = points.partition_point(|point| Some(point.time_ms) <= durable_ms);
        let doubtful = points.split_off(safe.max(durable));
        let mut doubtful = Vec::from_iter(
            doubtful
                .into_iter()
                .rev()
                .filter(|point| numbers.contains(&point.number)),
        );
        let step = doubtful.len().div_ceil(PROBES_MAX).max(1);
        doubtful = doubtful.into_iter().step_by(step).collect();
        let inventory = &follower.inventory;
        let probe = |&id: &PointId| {
            tokio::time::timeout(PROBE_TIMEOUT, async move {
                // An error may be transient.
                loop {
                    match inventory.check(id, &|_| true, true).await {
                        Ok(checked) => return checked,
                        Err(_) => tokio::time::sleep(PROBE_RETRY_DELAY).await,
                    }
                }
            })
        };
        let (mut probes, mut lacking) =
            (FuturesOrdered::from_iter(doubtful.iter().map(probe)), None);
        for id in &doubtful {
            let what = match probes.next().await {
                Some(Ok((point, losses))) => match losses.into_iter().next() {
                    Some(loss) => loss.what,
                    None => return Ok((point.map(|point| point.info), lacking)),
                },
                Some(Err(_)) | None => "the store does not return its objects".to_owned(),
            };
            lacking.get_or_insert_with(|| format!("{} is incomplete: {what}", id.describe()));
        }
        drop(probes);
        let last = points
            .last()
            .map_or(0, |point| point.number)
            .min(*numbers.end());
        let (found, earlier) = follower.find(first..=last).await?;
        Ok((found, lacking.or(earlier)))
    }

    /// Points are tried at doubling distances from the newest, so a late store costs few checks.
    async fn find_any(&self, points: &[PointId]) -> Result<(Option<PointInfo>, Option<String>)> {
        let mut lacking = None;
        let (mut next, mut distance) = (points.len().checked_sub(1), 1);
        while let Some(at) = next {
            let (point, losses) = self.inventory.check(points[at], &|_| true, true).await?;
            let Some(loss) = losses.first() else {
                return Ok((point.map(|point| point.info), lacking));
            };
            let name = points[at].describe();
            lacking.get_or_insert_with(|| format!("{name} is incomplete: {}", loss.what));
            next = (at > 0).then(|| at.saturating_sub(distance));
            distance *= 2;
        }
        Ok((None, lacking))
    }
}

impl Archive {
    async fn points_from(&self, first: u64) -> Result<Vec<PointId>> {
        let directory = format!("{}/{POINTS}", self.cluster);
        let listing =
            (self.bucket.store).list_from(&directory, &format!("{directory}/{first:012}"));
        let listed: Vec<_> = listing.try_collect().await?;
        let points = listed.iter().filter_map(|at| PointId::parse(&at.name));
        let mut points: Vec<_> = points.filter(|point| point.number >= first).collect();
        points.sort();
        Ok(points)
    }

    /// Reads the role that the cluster has published. `None` if the object is missing or corrupt.
    ///
    /// # Errors
    /// The store's error.
    pub async fn role<T: Message + Default>(&self) -> Result<Option<T>> {
        match self.read(&format!("{}/{ROLE}", self.cluster), None).await {
            Err(Error::BadObject(_)) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Replaces the published role.
    ///
    /// # Errors
    /// The store's error.
    pub async fn publish_role<T: Message + Default>(&self, role: &T) -> Result<()> {
        let name = format!("{}/{ROLE}", self.cluster);
        self.write(&name, role).await.map(drop)
    }
}
