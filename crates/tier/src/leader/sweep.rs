//! Deletes a partition's obsolete objects.
//!
//! A sweep uses a committed pointer, its *horizon*. An object is obsolete if it is older than the
//! horizon's root and holds none of the horizon's retained records. No later pointer refers to such
//! an object, because pointers only add newly written objects, and those that fill a gap. This covers
//! expired segments, old manifests and failed uploads alike, and it is safe even for a deposed leader.
//!
//! The horizon is the current pointer, or with backup that of the oldest restore point. It is used
//! a delay later, which lets readers finish.

use std::collections::HashSet;

use timberline_storage::{ObjectId, RaftLog, TierPointer};

use super::Leader;
use crate::bucket::Source;
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::format::{Row, object_id};
use crate::runtime::blocking;

/// An unchanged partition is swept once in this many delays, for uploads that finished late.
const IDLE_DELAYS: u64 = 24;
/// No more leftovers are remembered beyond this number.
pub(super) const LEFTOVERS_MAX: usize = 1024;

/// The objects that a sweep must keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Horizon {
    /// Keeps the objects of this pointer and of all later ones.
    pub oldest: TierPointer,
    /// Other pointers whose objects are kept too.
    pub kept: Vec<TierPointer>,
    /// An earlier pointer that keeps its manifest, but not the records that `oldest` has deleted.
    pub shrunk: Option<TierPointer>,
    /// The sweep waits this much longer than usual, in ms.
    pub wait_ms: u64,
}

impl Horizon {
    /// Keeps only what a log needs from now on.
    pub fn of(log: &RaftLog) -> Horizon {
        Horizon {
            oldest: log.tier().pointer,
            kept: Vec::new(),
            shrunk: None,
            wait_ms: 0,
        }
    }
}

/// The schedule of a leader's sweeps. Times are in ms on a monotonic clock.
#[derive(Default)]
pub(super) struct Sweeps {
    /// The next horizon, and since when it is known.
    pub(super) horizon: Option<(Horizon, u64)>,
    /// The last horizon, and when it was used.
    last: Option<(Horizon, u64)>,
    /// The objects of failed steps whose deletion failed too, and since when they wait. A horizon
    /// covers them only once the partition has a newer root.
    pub(super) leftovers: Vec<String>,
    leftovers_since_ms: Option<u64>,
    are_leftovers_due: bool,
}

impl Leader {
    /// Whether [`Leader::sweep`] is due, at `now_ms` on a monotonic clock. `horizon` returns `None`
    /// while it is not known which objects restore points need.
    pub fn is_sweep_due(
        &mut self,
        now_ms: u64,
        delay_ms: u64,
        horizon: impl FnOnce() -> Option<Horizon>,
    ) -> bool {
        let key = |horizon: &Horizon| (horizon.oldest.root, horizon.oldest.log_start);
        let sweeps = &mut self.sweeps;
        if self.remote.log.tier().pointer.has_objects() {
            // A repair may have put them into the manifest.
            sweeps.leftovers.clear();
        }
        let since = sweeps.leftovers_since_ms.unwrap_or(now_ms);
        sweeps.leftovers_since_ms = (!sweeps.leftovers.is_empty()).then_some(since);
        sweeps.are_leftovers_due =
            sweeps.leftovers_since_ms.is_some() && now_ms >= since.saturating_add(delay_ms);
        let is_swept = |next: &Horizon| {
            sweeps.last.as_ref().is_some_and(|(last, at)| {
                (key(last), &last.kept, last.shrunk) == (key(next), &next.kept, next.shrunk)
                    && now_ms < at.saturating_add(delay_ms.saturating_mul(IDLE_DELAYS))
            })
        };
        if sweeps.horizon.is_none() {
            // No object of this partition is older than a root of its origin.
            let is_own =
                |root| root > ObjectId::default() && self.remote.objects.origin_of(root).is_none();
            let next = horizon().filter(|next| is_own(next.oldest.root) && !is_swept(next));
            sweeps.horizon = next.map(|next| (next, now_ms));
        }
        let is_due = |(horizon, since): &(Horizon, u64)| {
            now_ms >= (since.saturating_add(delay_ms)).saturating_add(horizon.wait_ms)
        };
        sweeps.are_leftovers_due || sweeps.horizon.as_ref().is_some_and(is_due)
    }

    /// Forgets the next horizon, because it no longer holds.
    pub fn cancel_sweep(&mut self) {
        self.sweeps.horizon = None;
    }

    /// Deletes the objects that were obsolete one delay ago, and returns their number.
    ///
    /// # Errors
    /// The store's error. Nothing is deleted unless the whole current manifest was read.
    pub async fn sweep(&mut self, now_ms: u64) -> Result<usize> {
        if std::mem::take(&mut self.sweeps.are_leftovers_due) {
            self.sweeps.leftovers_since_ms = None;
            let store = &self.remote.objects.bucket.store;
            store.delete(self.sweeps.leftovers.clone()).await?;
            return Ok(std::mem::take(&mut self.sweeps.leftovers).len());
        }
        let Some((horizon, _)) = self.sweeps.horizon.take() else {
            return Ok(0);
        };
        // The objects of a damaged manifest may be needed to rebuild it.
        if self
            .remote
            .damage()
            .is_some_and(|damage| damage.is_manifest)
        {
            return Ok(0);
        }
        let swept = self.delete_obsolete(&horizon).await;
        if let Err(error) = &swept
            && horizon.kept.is_empty()
            && horizon.shrunk.is_none()
            && horizon.oldest.root == self.remote.log.tier().pointer.root
        {
            self.remote.record_damage(error);
        }
        swept.inspect(|_| self.sweeps.last = Some((horizon, now_ms)))
    }

    /// Adds the partition's own objects that a pointer needs, except segment objects below `from`.
    async fn add_needed(
        &self,
        (pointer, from): (&TierPointer, i64),
        needed: &mut HashSet<ObjectId>,
    ) -> Result<()> {
        let objects = &self.remote.objects;
        if objects.is_elsewhere(pointer.root) {
            return Ok(());
        }
        needed.insert(pointer.root);
        let manifest = objects.manifest(pointer, Source::Store).await?;
        // Not limited by `uploaded`: a snapshot may have shortened this replica's pointer.
        let offsets = pointer.log_start..i64::MAX;
        for row in manifest.root_rows(offsets.clone()) {
            if !objects.is_elsewhere(row.id()) && !needed.contains(&row.id()) {
                let rows = match manifest.expand(row, &offsets).await {
                    Err(_) if objects.bucket.has_bug(Bug::SweepAfterError) => Vec::new(),
                    rows => rows?,
                };
                let is_needed = |row: &&Row| row.is_page() || row.next > from;
                needed.extend(rows.iter().chain([row]).filter(is_needed).map(Row::id));
            }
        }
        Ok(())
    }

    /// If there are gaps or damage, returns the candidates that are known not to fill one. An object that
    /// cannot be read may only be archived.
    async fn unrelated_to_gaps(
        &self,
        pointers: &[&TierPointer],
        is_candidate: &(dyn Fn(ObjectId) -> bool + Send + Sync),
    ) -> Result<Option<HashSet<ObjectId>>> {
        let (objects, current) = (&self.remote.objects, self.remote.log.tier().pointer);
        let mut lost = Vec::new();
        for pointer in pointers
            .iter()
            .filter(|at| objects.origin_of(at.root).is_none())
        {
            let manifest = objects.manifest(pointer, Source::Cache).await?;
            let gaps = manifest.gaps(pointer.log_start..i64::MAX).await?;
            lost.extend(
                gaps.into_iter()
                    .map(|gap| (gap, pointer.root == current.root)),
            );
        }
        // `Step::Skip` may take the records of a damaged object from the others.
        let damage = self.remote.all_damage().into_iter();
        lost.extend(damage.map(|damage| (Row::of_gap(damage.offsets), false)));
        if lost.is_empty() {
            return Ok(None);
        }
        let mut unrelated = HashSet::new();
        for row in self.listed_rows(is_candidate).await? {
            let mut filled = lost
                .iter()
                .filter(|(gap, _)| gap.first < row.next && row.first < gap.next)
                .peekable();
            if filled.peek().is_none() {
                unrelated.insert(row.id());
            } else if filled.any(|(_, is_current)| *is_current) {
                objects.bucket.searches.lock().insert(objects.partition);
            }
        }
        Ok(Some(unrelated))
    }

    async fn delete_obsolete(&self, horizon: &Horizon) -> Result<usize> {
        let (objects, mut needed) = (&self.remote.objects, HashSet::new());
        let (bucket, current) = (&objects.bucket, self.remote.log.tier().pointer);
        let kept = horizon
            .kept
            .iter()
            .filter(|_| !bucket.has_bug(Bug::SweepKept));
        let mut pointers: Vec<_> = kept.chain([&horizon.oldest]).collect();
        // After unclean recovery, a restore point may be ahead of the log.
        pointers.extend(Some(&current).filter(|current| current.root != horizon.oldest.root));
        // A page is read once, for the pointer that retains most of it.
        pointers.sort_by_key(|pointer| pointer.log_start);
        let whole = pointers.into_iter().map(|pointer| (pointer, 0));
        let shrunk = (horizon.shrunk.as_ref()).map(|pointer| (pointer, horizon.oldest.log_start));
        let (mut readable, mut lost_root) = (Vec::new(), None);
        for (pointer, from) in whole.chain(shrunk).collect::<Vec<_>>() {
            match self.add_needed((pointer, from), &mut needed).await {
                // A restore rebuilds this manifest, from any of the earlier objects.
                Err(Error::BadManifest(_)) if pointer.root != current.root => {
                    lost_root = lost_root.max(Some(pointer.root));
                }
                added => readable.push(added.map(|()| pointer)?),
            }
        }
        let (root, any_age) = (horizon.oldest.root, bucket.has_bug(Bug::SweepNewer));
        let is_unneeded = move |id: ObjectId| {
            (id < root || any_age && id > root) && Some(id) > lost_root && !needed.contains(&id)
        };
        let unrelated = self.unrelated_to_gaps(&readable, &is_unneeded).await?;
        let is_obsolete = move |name: &str| {
            let unrelated = unrelated.as_ref().filter(|_| name.ends_with(".seg"));
            object_id(name)
                .is_some_and(|id| is_unneeded(id) && unrelated.is_none_or(|ids| ids.contains(&id)))
        };
        let count = bucket
            .delete_listed(&objects.directory, &is_obsolete)
            .await?;
        if let Some(cache) = bucket.cache.clone().filter(|_| count > 0) {
            let prefix = format!("{}/", objects.directory);
            blocking(move || cache.remove(|name| name.starts_with(&prefix) && is_obsolete(name)))
                .await?;
        }
        Ok(count)
    }
}
