//! The objects that the retained restore points need.
//!
//! A point refers only to objects of its predecessor and to newer ones. It is therefore enough to
//! read the oldest point of the unbroken sequence, and the other points that are kept. A result
//! stays safe as it ages, because it then keeps more than necessary.

use std::collections::{HashMap, HashSet};

use futures::{StreamExt, stream};
use timberline_storage::{RaftLog, TierPointer};
use uuid::Uuid;

use super::archive::{Archive, CONCURRENT_READS};
use super::format::{PACKS, POINTS, PackRef, PointId, SECRETS, SavedTopic, point_number};
use crate::bucket::PartitionId;
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::leader::Horizon;

/// What a set of restore points refers to.
#[derive(Default)]
pub struct Retained {
    /// The oldest point of the sequence, and its pointers.
    oldest: Option<(u64, HashMap<PartitionId, TierPointer>)>,
    oldest_topics: HashMap<Uuid, SavedTopic>,
    kept: HashMap<PartitionId, Vec<TierPointer>>,
    topics: HashSet<Uuid>,
    /// The names of packs and of objects with users.
    objects: HashSet<String>,
    /// The logs in damaged packs, and the last point with one. Its logs may need any earlier pack.
    unknown: HashSet<PartitionId>,
    last_damaged: u64,
    damage: Option<Error>,
}

/// Adds the remedy to an error about a point's object.
fn of_point(id: PointId, error: Error) -> Error {
    match error {
        Error::BadObject(what) => Error::BadObject(format!(
            "point {} is damaged, so all objects that it may need are kept: {what}. Put the object \
             back, or unpin the point and let it expire",
            id.number).into()),
        other => other,
    }
}

impl Retained {
    /// Reads the points. If `oldest` is `None`, the result does not cover later points.
    ///
    /// # Errors
    /// As [`Archive::info`]. A damaged pack is part of the result.
    pub async fn load(
        archive: &Archive,
        oldest: Option<PointId>,
        kept: &[PointId],
    ) -> Result<Retained> {
        let (mut retained, cluster) = (Retained::default(), &archive.cluster);
        let ids: Vec<_> = kept.iter().copied().chain(oldest).collect();
        for id in ids {
            let (point, damage) = archive
                .open_readable(id)
                .await
                .map_err(|error| of_point(id, error))?;
            let mut pointers = HashMap::new();
            let mut packs: HashSet<_> = point.info.packs.iter().map(|pack| pack.id).collect();
            for (partition, log) in &point.logs {
                packs.extend(log.extents.iter().map(|extent| extent.pack));
                pointers.extend(log.pointer().map(|pointer| (*partition, pointer)));
                retained.topics.insert(partition.0);
            }
            if let Some(error) = damage {
                for topic in &point.info.topics {
                    let partitions = (0..topic.partitions).map(|number| (topic.uuid(), number));
                    (retained.unknown).extend(partitions.filter(|at| !point.logs.contains_key(at)));
                    retained.topics.insert(topic.uuid());
                }
                retained.last_damaged = retained.last_damaged.max(id.number);
                retained.damage = Some(of_point(id, error));
            }
            retained
                .objects
                .extend(packs.iter().map(|pack| pack.name(cluster)));
            retained.objects.insert(id.secrets_name(cluster));
            if Some(id) == oldest {
                let is_kept = !archive.bucket.has_bug(Bug::EarlyDelete);
                retained.oldest = is_kept.then_some((id.number, pointers));
                let topics = point.info.topics.into_iter();
                retained.oldest_topics = topics.map(|topic| (topic.uuid(), topic)).collect();
                continue;
            }
            for (partition, pointer) in pointers.into_iter().filter(|(_, at)| at.has_objects()) {
                retained.kept.entry(partition).or_default().push(pointer);
            }
        }
        Ok(retained)
    }

    /// The damage of a pack, because of which some logs keep all their objects.
    pub fn damage(&self) -> Option<&Error> {
        self.damage.as_ref()
    }

    /// The pointers that the kept points have for a log, if they are known.
    fn kept_of(&self, partition: PartitionId) -> Option<Vec<TierPointer>> {
        let kept = self.kept.get(&partition).cloned().unwrap_or_default();
        (!self.unknown.contains(&partition)).then_some(kept)
    }

    /// What a sweep must keep of a log whose objects have the ID `topic`. `None` if that is everything.
    pub fn horizon(&self, topic: Uuid, log: &RaftLog) -> Option<Horizon> {
        let partition = (topic, log.spec().partition);
        Some(Horizon {
            oldest: match &self.oldest {
                Some((_, pointers)) => *pointers.get(&partition)?,
                None => log.tier().pointer,
            },
            kept: self.kept_of(partition)?,
            ..Horizon::of(log)
        })
    }

    /// Like [`Retained::horizon`] if the oldest point is also the last, except that it loses the
    /// records that the log has deleted, `wait_ms` from now.
    pub fn horizon_of_log(&self, topic: Uuid, log: &RaftLog, wait_ms: u64) -> Option<Horizon> {
        let partition = (topic, log.spec().partition);
        let last = self.oldest.as_ref();
        Some(Horizon {
            kept: self.kept_of(partition)?,
            shrunk: last.and_then(|(_, pointers)| pointers.get(&partition).copied()),
            wait_ms,
            ..Horizon::of(log)
        })
    }

    /// A topic as of the oldest point of the sequence.
    pub fn oldest_topic(&self, topic: Uuid) -> Option<&SavedTopic> {
        self.oldest_topics.get(&topic)
    }

    /// Whether one of the points that were read has the topic.
    pub fn has_topic(&self, topic: Uuid) -> bool {
        self.topics.contains(&topic)
    }
}

impl Archive {
    /// The topics that any of these points has. A point whose own object is damaged has none.
    ///
    /// # Errors
    /// The store's error.
    pub async fn topics_of(&self, points: Vec<PointId>) -> Result<HashSet<Uuid>> {
        let reads = stream::iter(points).map(|id| self.info(id));
        let (mut reads, mut topics) = (reads.buffered(CONCURRENT_READS).boxed(), HashSet::new());
        while let Some(info) = reads.next().await {
            match info {
                Err(Error::BadObject(_)) => {}
                info => topics.extend(info?.topics.iter().map(SavedTopic::uuid)),
            }
        }
        Ok(topics)
    }

    /// Deletes what a failed attempt has written. The point must not be in the catalog.
    ///
    /// # Errors
    /// The store's error.
    pub async fn delete_attempt(&self, id: PointId, packs: &[PackRef]) -> Result<()> {
        let (store, cluster) = (&self.bucket.store, &self.cluster);
        // A point that is listed must be complete.
        store.delete(vec![id.name(cluster)]).await?;
        let packs = packs.iter().map(|pack| pack.id.name(cluster));
        store
            .delete(packs.chain([id.secrets_name(cluster)]).collect())
            .await
    }

    /// Deletes the objects of the points up to number `last` that are not `retained`.
    ///
    /// # Errors
    /// The store's error.
    pub async fn delete_points(&self, last: u64, retained: &[PointId]) -> Result<usize> {
        let names: HashSet<_> = retained.iter().map(|id| id.name(&self.cluster)).collect();
        let is_expired = |name: &str| {
            point_number(name).is_some_and(|number| number <= last) && !names.contains(name)
        };
        let directory = format!("{}/{POINTS}", self.cluster);
        self.bucket.delete_listed(&directory, is_expired).await
    }

    /// Deletes the packs and users that were written for points up to number `last` and that no
    /// retained point needs.
    ///
    /// # Errors
    /// The store's error.
    pub async fn delete_packs(&self, last: u64, retained: &Retained) -> Result<usize> {
        let last = retained.oldest.as_ref().map_or(last, |(number, _)| *number);
        let is_obsolete = |name: &str| {
            point_number(name)
                .is_some_and(|number| retained.last_damaged < number && number <= last)
                && !retained.objects.contains(name)
        };
        let [packs, secrets] = [PACKS, SECRETS].map(|name| format!("{}/{name}", self.cluster));
        let packs = self.bucket.delete_listed(&packs, &is_obsolete).await;
        let secrets = self.bucket.delete_listed(&secrets, &is_obsolete).await;
        Ok(packs? + secrets?)
    }
}
