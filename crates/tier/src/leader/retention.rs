//! Applies retention to evicted records.
//!
//! **Invariant.** The log alone applies retention to the records that it has, and the pointer
//! follows. Objects take part only in place of evicted segments, so uploading a record never
//! changes whether it is retained (INV-17).

use std::ops::Range;

use timberline_runtime::PastBug;
use timberline_storage::{Ages, Inherited, TierPointer, Times};

use super::{Leader, Policy};
use crate::bucket::Source;
use crate::error::Result;
use crate::format::Row;

/// Maximum number of times that are remembered for future-dated records.
const SEEN_MAX: usize = 1024;

/// What a leader remembers, so that checking retention needs no request.
#[derive(Default)]
pub(super) struct Known {
    /// The evicted offsets, their size, and their first row.
    pub(super) evicted: Option<(Range<i64>, u64, Row)>,
    /// While append times are in the future: uploaded offsets, and when they were first seen. As in
    /// a local segment, such records age from then.
    seen: Vec<(i64, i64)>,
}

impl Known {
    /// The time from which the age of a row's last append counts.
    fn appended_ms(&self, row: &Row) -> i64 {
        let seen = self.seen.iter().find(|(end, _)| *end >= row.next);
        seen.map_or(row.appended_ms, |(_, ms)| row.appended_ms.min(*ms))
    }

    /// Whether retention removes the oldest row, if the later records have `later_bytes`.
    fn has_expired(
        &self,
        row: &Row,
        later_bytes: u64,
        (policy, inherited): (&Policy, &Inherited),
        ages: &Ages,
    ) -> bool {
        let max_timestamp = if row.is_gap() {
            i64::MAX
        } else {
            row.max_timestamp
        };
        let times = Times {
            end: row.next,
            max_timestamp,
            appended_ms: self.appended_ms(row),
        };
        policy.retention_bytes.is_some_and(|max| later_bytes >= max)
            || (policy.retention_ms).is_some_and(|max| inherited.is_expired(ages, max, times))
    }
}

impl Leader {
    /// Notes the time at which records with a future append time were uploaded.
    pub(super) fn observe_time(&mut self, now_ms: i64) {
        let (log, seen) = (&self.remote.log, &mut self.retention.seen);
        let (log_start, uploaded) = (log.segments().log_start(), log.tier().pointer.uploaded);
        if log.last_append_time_ms() <= now_ms {
            return seen.clear();
        }
        seen.retain(|(end, ms)| *end > log_start && *ms <= now_ms);
        if seen.len() == SEEN_MAX {
            // The offsets of a dropped entry age from the next one.
            let mut is_kept = true;
            seen.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        if uploaded > seen.last().map_or(log_start, |(end, _)| *end) {
            seen.push((uploaded, now_ms));
        }
    }

    /// The offsets that this replica has evicted, and the size of the later records. An eviction
    /// between the two readings only makes the size too low.
    fn evicted(&self) -> (Range<i64>, u64) {
        let log = &self.remote.log;
        let offsets = log.segments().log_start()..log.segments().local_start();
        let (_, local_bytes) = log.records().bytes_from(offsets.end);
        match PastBug::BackupInRetention.is_injected() {
            true => (offsets.start..log.tier().pointer.uploaded, local_bytes),
            false => (offsets, local_bytes),
        }
    }

    /// Whether retention may remove the oldest evicted records.
    pub(super) fn may_expire(&self, policy: &Policy, ages: &Ages) -> bool {
        let (offsets, local_bytes) = self.evicted();
        let known = self.retention.evicted.as_ref();
        let known = known.filter(|(known, ..)| *known == offsets);
        policy.retention_bytes.or(policy.retention_ms).is_some()
            && !offsets.is_empty()
            && known.is_none_or(|(_, bytes, row)| {
                row.next <= self.remote.log.removable_below()
                    && self.retention.has_expired(
                        row,
                        local_bytes + bytes.saturating_sub(row.served_bytes()),
                        (policy, &self.remote.log.config().inherited),
                        ages,
                    )
            })
    }

    /// Writes no objects, so that retention can free a full bucket.
    pub(super) async fn expire(
        &mut self,
        mut pointer: TierPointer,
        policy: &Policy,
        ages: &Ages,
    ) -> Result<TierPointer> {
        if pointer.log_start >= pointer.uploaded {
            return Ok(self.without_objects(pointer.log_start));
        }
        let (objects, config) = (&self.remote.objects, self.remote.log.config());
        let manifest = objects.manifest(&pointer, Source::Cache).await?;
        let (offsets, local_bytes) = self.evicted();
        let rows = manifest.slice(offsets.clone()).await?;
        let mut bytes: u64 = rows.iter().map(Row::served_bytes).sum();
        for root_row in manifest.root_rows(offsets.clone()) {
            for row in manifest.expand(root_row, &offsets).await? {
                let later_bytes = bytes.saturating_sub(row.served_bytes());
                if row.next > self.remote.log.removable_below()
                    || !self.retention.has_expired(
                        &row,
                        local_bytes + later_bytes,
                        (policy, &config.inherited),
                        ages,
                    )
                {
                    self.retention.evicted = Some((row.first..offsets.end, bytes, row));
                    return manifest.with_totals(pointer).await;
                }
                (bytes, pointer.log_start) = (later_bytes, row.next);
            }
        }
        match pointer.log_start >= pointer.uploaded {
            true => Ok(self.without_objects(pointer.log_start)),
            false => manifest.with_totals(pointer).await,
        }
    }
}
