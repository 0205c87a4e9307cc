//! Deletes a partition's obsolete objects.
//!
//! A sweep uses a committed pointer, its *horizon*. An object is obsolete if it is older than the
//! horizon's root and holds none of the horizon's retained records. No later pointer refers to such
//! an object, because pointers only add newly written objects. This covers expired segments, old
//! manifests and failed uploads alike, and it is safe even for a deposed leader.
//!
//! The horizon is a pointer that was current a delay ago, which lets readers finish.

use std::collections::HashSet;

use timberline_storage::TierPointer;

use super::Leader;
use crate::bucket::Source;
use crate::bugs::Bug;
use crate::error::Result;
use crate::format::object_id;
use crate::runtime::blocking;

/// An unchanged partition is swept once in this many delays, for uploads that finished late.
const IDLE_DELAYS: u64 = 24;

/// The schedule of a leader's sweeps. Times are in ms on a monotonic clock.
#[derive(Default)]
pub(super) struct Sweeps {
    /// The next horizon, and since when it is known.
    pub(super) horizon: Option<(TierPointer, u64)>,
    /// The last horizon, and when it was used.
    last: Option<(TierPointer, u64)>,
}

impl Leader {
    /// Whether [`Leader::sweep`] is due, at `now_ms` on a monotonic clock.
    pub fn is_sweep_due(&mut self, now_ms: u64, delay_ms: u64) -> bool {
        let state = self.remote.log.tier();
        let is_swept = |(last, at): (TierPointer, u64)| {
            (last.root, last.log_start) == (state.pointer.root, state.pointer.log_start)
                && now_ms < at.saturating_add(delay_ms.saturating_mul(IDLE_DELAYS))
        };
        let sweeps = &mut self.sweeps;
        if sweeps.horizon.is_none() && state.index > 0 && !sweeps.last.is_some_and(is_swept) {
            sweeps.horizon = Some((state.pointer, now_ms));
        }
        sweeps
            .horizon
            .is_some_and(|(_, since)| now_ms >= since.saturating_add(delay_ms))
    }

    /// Deletes the objects that were obsolete one delay ago, and returns their number.
    ///
    /// # Errors
    /// The store's error. Nothing is deleted unless the whole manifest was read.
    pub async fn sweep(&mut self, now_ms: u64) -> Result<usize> {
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
            && horizon.root == self.remote.log.tier().pointer.root
        {
            self.remote.record_damage(error);
        }
        swept.inspect(|_| self.sweeps.last = Some((horizon, now_ms)))
    }

    async fn delete_obsolete(&self, horizon: &TierPointer) -> Result<usize> {
        let (objects, mut needed) = (&self.remote.objects, HashSet::new());
        let bucket = &objects.bucket;
        let manifest = objects.manifest(horizon, Source::Store).await?;
        // Not limited by `uploaded`: a snapshot may have shortened this replica's pointer.
        let offsets = horizon.log_start..i64::MAX;
        for row in manifest.root_rows(offsets.clone()) {
            let rows = match manifest.expand(row, &offsets).await {
                Err(_) if bucket.has_bug(Bug::SweepAfterError) => Vec::new(),
                rows => rows?,
            };
            needed.extend(rows.iter().chain([row]).map(|row| row.id()));
        }
        let (root, any_age) = (horizon.root, bucket.has_bug(Bug::SweepNewer));
        let is_obsolete = move |name: &str| {
            object_id(name)
                .is_some_and(|id| (id < root || any_age && id > root) && !needed.contains(&id))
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
