//! Finds the newest complete point of a running cluster, in a store whose objects may arrive late
//! and in any order. Also reads and writes the object with a cluster's role.

use std::ops::RangeInclusive;

use futures::TryStreamExt;
use prost::Message;

use super::archive::Archive;
use super::format::{POINTS, PointId, PointInfo, ROLE};
use super::inventory::Inventory;
use crate::error::{Error, Result};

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
