//! Checks that the objects of restore points exist.
//!
//! Indexes and manifests are read, and the other objects are looked up in a listing, which costs one
//! request per thousand. An object that the listing lacks is read before it counts as lost. Each
//! result is remembered, because consecutive points share most of their objects.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use timberline_runtime::sync::Mutex;
use timberline_storage::{ObjectId, TierPointer};
use tokio::sync::OnceCell;

use super::archive::{Archive, Point};
use super::format::{Extent, PointId, SavedTopic};
use super::saved::SavedLog;
use crate::bucket::{PartitionId, Source};
use crate::error::{Error, Result};
use crate::format::{Kind, Row};
use crate::manifest::Objects;

/// Logs that are checked at a time.
const CONCURRENT_LOGS: usize = 16;
/// About this many listed objects are read nevertheless. A listing also has archived objects.
const SAMPLES: u64 = 256;

/// A missing or corrupt object that a point needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The log that needs the object. `None` if the whole point does.
    pub log: Option<PartitionId>,
    /// The offsets in the object. Empty for a manifest.
    pub offsets: Range<i64>,
    /// Whether the object is a pack.
    pub is_pack: bool,
    /// See [`Flaw::is_corrupt`](crate::Flaw::is_corrupt).
    pub is_corrupt: bool,
    /// The check that failed, with the topic and partition.
    pub what: String,
}

impl Loss {
    /// Fails with an error that is not about a lost object.
    fn of(error: Error) -> Result<Loss> {
        let (offsets, flaw) = match error {
            Error::Damaged { from, to, what } => (from..to, what),
            Error::BadObject(what) | Error::BadManifest(what) => (0..0, what),
            other => return Err(other),
        };
        Ok(Loss {
            offsets,
            is_corrupt: flaw.is_corrupt,
            what: flaw.what,
            ..Loss::default()
        })
    }
}

/// What is known about the uploaded objects of one log.
#[derive(Default)]
struct Known {
    /// The last pointer that was checked, and its losses.
    last: Option<(TierPointer, Vec<Loss>)>,
    complete_pages: HashSet<ObjectId>,
}

/// The objects in a store. It must be created after the points that it checks.
pub struct Inventory {
    archive: Archive,
    /// Names are kept only as hashes.
    hasher: RandomState,
    sizes: Mutex<HashMap<u64, u64>>,
    listings: Mutex<HashMap<String, Arc<OnceCell<()>>>>,
    /// Set if all objects of the cluster are listed: one in this many is read.
    sample_one_in: Option<u64>,
    /// Whether the listings are older than the points, so that they lack the newer packs.
    is_outdated: bool,
    /// Objects that were written from this time on are read even if they are listed.
    pub(super) doubts_from_ms: i64,
    suspects: HashMap<PartitionId, Vec<Range<i64>>>,
    /// The results of reading objects and extents.
    read: Mutex<HashMap<u64, Option<Loss>>>,
    logs: Mutex<HashMap<PartitionId, Known>>,
}

impl Inventory {
    /// Lists directories when they are needed, which is quickest for a few points.
    pub fn on_demand(archive: &Archive) -> Inventory {
        Inventory {
            archive: archive.clone(),
            hasher: RandomState::new(),
            sizes: Mutex::default(),
            listings: Mutex::default(),
            sample_one_in: None,
            is_outdated: false,
            doubts_from_ms: i64::MAX,
            suspects: HashMap::new(),
            read: Mutex::default(),
            logs: Mutex::default(),
        }
    }

    /// Lists all objects of the cluster, which takes the fewest requests.
    ///
    /// # Errors
    /// The store's error.
    pub async fn of_cluster(archive: &Archive) -> Result<Inventory> {
        let mut inventory = Inventory::on_demand(archive);
        inventory.list(&archive.cluster).await?;
        let listed = inventory.sizes.get_mut().len() as u64;
        inventory.sample_one_in = Some(listed.div_ceil(SAMPLES).max(1));
        Ok(inventory)
    }

    /// Prepares the check of later points, whose objects may still be arriving. Lost objects are
    /// looked for again.
    pub(super) fn refresh(&mut self) {
        self.is_outdated = true;
        self.read.get_mut().retain(|_, loss| loss.is_none());
        for known in self.logs.get_mut().values_mut() {
            known.last.take_if(|(_, losses)| !losses.is_empty());
        }
    }

    /// Has every byte of these offsets read, because a listing does not show corruption.
    pub fn suspect(&mut self, log: PartitionId, offsets: Range<i64>) {
        let known = self.suspects.entry(log).or_default();
        if !offsets.is_empty() && !known.contains(&offsets) {
            known.push(offsets);
        }
    }

    fn is_suspect(&self, log: PartitionId, offsets: Range<i64>) -> bool {
        let mut suspects = self.suspects.get(&log).into_iter().flatten();
        suspects.any(|at| at.start < offsets.end && offsets.start < at.end)
    }

    async fn list(&self, directory: &str) -> Result<()> {
        let mut listing = self.archive.bucket.store.list(directory);
        while let Some(object) = listing.try_next().await? {
            if object.written_ms < self.doubts_from_ms {
                let hash = self.hasher.hash_one(&object.name);
                self.sizes.lock().insert(hash, object.len);
            }
        }
        Ok(())
    }

    /// Whether the listing has the object with at least this size.
    async fn is_listed(&self, name: &str, len: u64) -> Result<bool> {
        let is_own = name.split('/').next() == Some(&self.archive.cluster);
        if !is_own || self.sample_one_in.is_none() {
            let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
            let listing = Arc::clone(self.listings.lock().entry(directory.into()).or_default());
            listing.get_or_try_init(|| self.list(directory)).await?;
        }
        let size = self.sizes.lock().get(&self.hasher.hash_one(name)).copied();
        Ok(size >= Some(len))
    }

    fn is_sampled(&self, name: &str) -> bool {
        (self.sample_one_in).is_some_and(|n| self.hasher.hash_one(name).is_multiple_of(n))
    }

    async fn read_once(
        &self,
        key: impl std::hash::Hash,
        read: impl Future<Output = Option<Error>>,
    ) -> Result<Option<Loss>> {
        let key = self.hasher.hash_one(key);
        if let Some(known) = self.read.lock().get(&key) {
            return Ok(known.clone());
        }
        let loss = read.await.map(Loss::of).transpose()?;
        self.read.lock().insert(key, loss.clone());
        Ok(loss)
    }

    async fn check_row(&self, objects: &Objects, row: &Row) -> Result<Option<Loss>> {
        if row.is_gap() {
            return Loss::of(row.lost_error()).map(Some);
        }
        let name = objects.name(row.id(), Kind::Segment);
        let is_suspect = self.is_suspect(objects.partition, row.first..row.next);
        if !is_suspect && !self.is_sampled(&name) && self.is_listed(&name, row.bytes).await? {
            return Ok(None);
        }
        let read = async { objects.verify(row, is_suspect).await.into_iter().next() };
        self.read_once((&name, row.first, row.next), read).await
    }

    /// The first loss, and those among the suspect offsets.
    async fn check_uploaded(
        &self,
        objects: &Objects,
        pointer: &TierPointer,
        complete_pages: &mut HashSet<ObjectId>,
    ) -> Result<Vec<Loss>> {
        let (offsets, mut losses) = (pointer.log_start..pointer.uploaded, Vec::new());
        let manifest = objects.manifest(pointer, Source::Store).await?;
        let is_suspect = |row: &Row| self.is_suspect(objects.partition, row.first..row.next);
        for root_row in manifest.root_rows(offsets.clone()) {
            if root_row.is_page() && complete_pages.contains(&root_row.id())
                || !losses.is_empty() && !is_suspect(root_row)
            {
                continue;
            }
            for row in manifest.expand(root_row, &offsets).await? {
                if losses.is_empty() || is_suspect(&row) {
                    losses.extend(self.check_row(objects, &row).await?);
                }
            }
            let is_whole = offsets.start <= root_row.first && root_row.next <= offsets.end;
            if root_row.is_page() && is_whole && losses.is_empty() {
                complete_pages.insert(root_row.id());
            }
        }
        Ok(losses)
    }

    async fn check_extent(&self, log: &SavedLog, extent: &Extent) -> Result<Option<Loss>> {
        let name = extent.pack.name(&log.cluster);
        let is_suspect = self.is_suspect(log.objects.partition, extent.first..extent.next);
        let end = extent.pos + u64::from(extent.len);
        if !is_suspect && self.is_listed(&name, end).await? {
            return Ok(None);
        }
        let read = async { log.read_extent(extent, Source::Store).await.err() };
        let loss = self.read_once((&name, extent.pos), read).await?;
        if loss.is_none() && self.is_outdated && extent.len > 0 {
            // An object appears as a whole, so the pack's other extents need no request.
            (self.sizes.lock()).insert(self.hasher.hash_one(&name), u64::MAX);
        }
        Ok(loss.map(|loss| Loss {
            is_pack: true,
            ..loss
        }))
    }

    /// The losses among the uploaded objects and the packs: the first of each, and the suspect ones.
    async fn check_log(&self, log: &SavedLog) -> Result<Vec<Loss>> {
        let (id, mut losses) = (log.objects.partition, Vec::new());
        if let Some(pointer) = log.pointer() {
            let mut known = self.logs.lock().remove(&id).unwrap_or_default();
            let loss = match known.last.take().filter(|(last, _)| *last == pointer) {
                Some((_, loss)) => loss,
                None => {
                    let pages = &mut known.complete_pages;
                    let checked = self.check_uploaded(&log.objects, &pointer, pages).await;
                    checked.or_else(|error| Loss::of(error).map(|loss| vec![loss]))?
                }
            };
            known.last = Some((pointer, loss.clone()));
            self.logs.lock().insert(id, known);
            losses.extend(loss);
        }
        let uploaded_losses = losses.len();
        for extent in log.extents_from(log.offsets().start.max(log.pointer.uploaded)) {
            if losses.len() == uploaded_losses || self.is_suspect(id, extent.first..extent.next) {
                losses.extend(self.check_extent(log, extent).await?);
            }
        }
        Ok(losses)
    }

    /// Returns what the selected topics of a point lack.
    async fn check_topics(
        &self,
        point: &Point,
        selects: &(dyn Fn(&SavedTopic) -> bool + Sync),
    ) -> Result<Vec<Loss>> {
        let topics = point.info.topics.iter().filter(|topic| selects(topic));
        let logs = topics.flat_map(|topic| (0..topic.partitions).map(move |at| (topic, at)));
        let checks = logs.map(|(topic, number)| async move {
            let mut losses = match point.log(topic, number) {
                Ok(log) => self.check_log(&log).await?,
                Err(Error::BadObject(_)) => vec![Loss {
                    is_pack: true,
                    what: "its pack is missing or corrupt".to_owned(),
                    ..Loss::default()
                }],
                Err(error) => return Err(error),
            };
            for loss in &mut losses {
                loss.log = Some((topic.uuid(), number));
                loss.what = format!("{}/{number}: {}", topic.name, loss.what);
            }
            Ok(losses)
        });
        let checks = stream::iter(checks.collect::<Vec<_>>()).buffered(CONCURRENT_LOGS);
        checks.boxed().try_concat().await
    }

    /// Returns what a point lacks, and the point if its own object can be read. The users count only
    /// `with_users`, and only if the store permits reading them.
    ///
    /// # Errors
    /// The store's error.
    pub async fn check(
        &self,
        id: PointId,
        selects: &(dyn Fn(&SavedTopic) -> bool + Sync),
        with_users: bool,
    ) -> Result<(Option<Point>, Vec<Loss>)> {
        let point = match self.archive.open_readable(id).await {
            Ok((point, _)) => point,
            Err(error) => return Ok((None, vec![Loss::of(error)?])),
        };
        let mut losses = self.check_topics(&point, selects).await?;
        if with_users && let Err(error @ Error::BadObject(_)) = point.users().await {
            losses.push(Loss::of(error)?);
        }
        Ok((Some(point), losses))
    }
}
