//! Lets the replicas evict segments, once objects can take their place.
//!
//! **Invariant.** Eviction does not change what consumers read (INV-17). Backup's objects may have
//! records that compaction has removed since, so those are uploaded again first. Backup also cuts
//! segments into several objects. These are merged, because retention removes evicted records by
//! object, and a replay would wait for each of them.

use std::ops::Range;

use timberline_runtime::PastBug;
use timberline_storage::{Ages, EvictedSummary, ObjectId, TierPointer};

use super::{Leader, Policy, Step};
use crate::bucket::Source;
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::format::Row;

/// What a leader knows of the objects that are not evicted yet.
#[derive(Default)]
pub(super) struct Eviction {
    /// The offsets to upload again first, and whether eviction can proceed without that.
    merge: Option<(Range<i64>, bool)>,
    /// Objects below this offset stay as they are, because merging them has failed.
    unmerged_below: i64,
    /// A finished compaction decision, and an ID below those of all objects written since.
    compacted: Option<(u64, ObjectId)>,
}

/// Whether the pointer should have a summary of the evicted records, but has none.
pub(super) fn lacks_summary(pointer: &TierPointer, policy: &Policy) -> bool {
    policy.has_store_level && pointer.local_start > pointer.log_start && pointer.evicted.is_none()
}

impl Leader {
    /// Updates a pointer's summary.
    pub(super) async fn summarize(
        &self,
        mut pointer: TierPointer,
        is_outdated: bool,
        policy: &Policy,
    ) -> Result<TierPointer> {
        pointer.evicted.take_if(|_| is_outdated);
        if lacks_summary(&pointer, policy) {
            let manifest = self
                .remote
                .objects
                .manifest(&pointer, Source::Cache)
                .await?;
            let rows = manifest
                .slice(pointer.log_start..pointer.local_start)
                .await?;
            pointer.evicted = Some(EvictedSummary {
                max_timestamp: rows
                    .iter()
                    .map(|row| row.max_timestamp)
                    .max()
                    .unwrap_or(i64::MIN),
                last_term: rows.iter().map(|row| row.last_term).max().unwrap_or(0),
            });
        }
        Ok(pointer)
    }

    /// The step towards eviction that is due.
    pub(super) fn next_eviction(&self, policy: &Policy, ages: &Ages) -> Option<Step> {
        let log = &self.remote.log;
        let (pointer, log_start) = (log.tier().pointer, log.segments().log_start());
        let below = log.local_retention_target(ages, policy.local_bytes, policy.local_ms)?;
        let below = below.min(pointer.uploaded);
        // Records that retention is about to delete need not be evicted.
        let from = log.retention_target(ages).unwrap_or(log_start);
        let from = from.max(pointer.local_start);
        if below <= from || self.segment_at(from, below).end > below {
            return None;
        }
        match &self.eviction.merge {
            Some((offsets, _)) if offsets.start >= log_start => Some(Step::Merge(offsets.clone())),
            _ => Some(Step::Evict(below)),
        }
    }

    /// The offsets from `offset` to the end of its segment, or to `end` if it is evicted here.
    fn segment_at(&self, offset: i64, end: i64) -> Range<i64> {
        let export = self.remote.log.export_committed(offset..i64::MAX);
        export.map_or(offset..end, |export| export.offsets())
    }

    /// Returns a test for objects that were written before the last compaction of their offsets.
    pub(super) fn stale_test(&mut self) -> Result<impl Fn(&Row) -> bool + use<>> {
        let (state, bucket) = (self.remote.log.compaction(), &self.remote.objects.bucket);
        if state.is_due() {
            return Err(Error::Unavailable("compaction is catching up".into()));
        }
        let known = self.eviction.compacted.filter(|(at, _)| *at == state.index);
        let (_, fresh) = *(self.eviction.compacted)
            .insert(known.unwrap_or_else(|| (state.index, bucket.next_id(self.term))));
        let below = match PastBug::EvictUncompacted.is_injected() {
            true => 0,
            false => state.decision.goal.compact_below,
        };
        Ok(move |row: &Row| row.first < below && row.id() < fresh)
    }

    /// Checks the objects of the local segments below an offset, and permits their eviction. Stops
    /// at a segment whose objects should be written again.
    pub(super) async fn evict(
        &mut self,
        mut pointer: TierPointer,
        below: i64,
    ) -> Result<TierPointer> {
        self.eviction.merge = None;
        let (is_stale, below) = (self.stale_test()?, below.min(pointer.uploaded));
        let (log, objects) = (&self.remote.log, &self.remote.objects);
        if objects.bucket.has_bug(Bug::EvictUnchecked) {
            pointer.local_start = pointer.local_start.max(below);
            return Ok(pointer);
        }
        let manifest = objects.manifest(&pointer, Source::Store).await?;
        let retained = pointer.log_start..pointer.uploaded;
        let mut offset = pointer.local_start.max(pointer.log_start);
        while offset < below {
            let segment = self.segment_at(offset, below);
            if segment.end > below {
                break;
            }
            let mut rows = Vec::new();
            for root_row in manifest.root_rows(segment.clone()) {
                rows.extend(manifest.expand(root_row, &retained).await?);
            }
            rows.retain(|row| row.first < segment.end && row.next > segment.start);
            let local_start = log.segments().local_start();
            let mut stale = rows.iter().filter(|row| is_stale(row));
            let stale = stale
                .next()
                .map(|first| first.first.max(local_start)..stale.next_back().unwrap_or(first).next);
            let merge = match stale.filter(|offsets| !offsets.is_empty()) {
                Some(offsets) => Some((offsets, false)),
                None => self
                    .fragments(&rows, &segment)
                    .map(|offsets| (offsets, true)),
            };
            if merge.is_some() {
                self.eviction.merge = merge;
                break;
            }
            for row in &rows {
                objects.segment(row, Source::Store).await?;
            }
            (offset, pointer.local_start) = (segment.end, segment.end);
        }
        Ok(pointer)
    }

    /// The offsets of a segment's objects, if there are several.
    fn fragments(&self, rows: &[Row], segment: &Range<i64>) -> Option<Range<i64>> {
        let from = segment.start.max(self.eviction.unmerged_below);
        let is_within = |row: &&Row| row.first >= from && row.next <= segment.end;
        let rows: Vec<_> = rows.iter().filter(is_within).collect();
        let (first, last) = (rows.first()?, rows.last()?);
        (rows.len() > 1).then_some(first.first..last.next)
    }

    /// Replaces the objects that [`Leader::evict`] has stopped at.
    pub(super) async fn merge(
        &mut self,
        pointer: TierPointer,
        offsets: Range<i64>,
    ) -> Result<TierPointer> {
        let is_optional = self.eviction.merge.take().is_some_and(|(_, is)| is);
        if offsets.start < pointer.log_start || offsets.end > pointer.uploaded {
            return Ok(self.remote.log.tier().pointer);
        }
        let merged = self.replace(pointer, offsets.clone()).await;
        if merged.is_err() && is_optional {
            // Eviction must free the disks even while the store is full.
            self.eviction.unmerged_below = offsets.end;
        }
        merged
    }
}
