//! Rebuilds a manifest from a listing, because each segment object describes itself.
//!
//! A root or page can be lost to damage. It can also have been swept, if unclean recovery chose a
//! replica with an old pointer.
//!
//! **Invariant.** The result covers every retained offset, if necessary with a gap. An empty or
//! incomplete listing can therefore never make records disappear silently.

use std::ops::Range;

use timberline_storage::TierPointer;

use super::listing::newest_rows;
use super::{Leader, Policy, purged_below};
use crate::bucket::Source;
use crate::error::{Error, Result};
use crate::format::{Row, Rows};

impl Leader {
    pub(super) async fn rebuild(
        &mut self,
        pointer: TierPointer,
        policy: &Policy,
    ) -> Result<TierPointer> {
        let rebuilt = match self.check_manifest(&pointer).await {
            Ok(()) => self.remote.log.tier().pointer,
            Err(Error::BadManifest(flaw)) => {
                let (log, offsets) = (&self.remote.log, pointer.log_start..pointer.uploaded);
                let purged_below = purged_below(log)?;
                // The listed objects of a compacted log may be from different passes.
                let is_compacted = log.compaction().index > 0;
                let rows = match is_compacted && pointer.local_start <= pointer.log_start {
                    true => self.upload_range(offsets).await?,
                    false => self.find_rows(offsets, &flaw.what, policy).await?,
                };
                // The rows may include orphans, which are obsolete for earlier pointers.
                self.sweeps.horizon = None;
                self.copy.rewind();
                self.write_manifest(Rows { rows, purged_below }, pointer)
                    .await?
            }
            Err(error) => return Err(error),
        };
        self.remote.update_damage(|known| known.manifest = None);
        Ok(rebuilt)
    }

    async fn check_manifest(&self, pointer: &TierPointer) -> Result<()> {
        let manifest = self.remote.objects.manifest(pointer, Source::Store).await?;
        let offsets = pointer.log_start..pointer.uploaded;
        for row in manifest.root_rows(offsets.clone()) {
            manifest.expand(row, &offsets).await?;
        }
        Ok(())
    }

    /// Finds objects for all offsets, and uploads missing ones from the local segments. The rest
    /// become gaps.
    async fn find_rows(
        &self,
        offsets: Range<i64>,
        cause: &str,
        policy: &Policy,
    ) -> Result<Vec<Row>> {
        let found = newest_rows(self.current_rows().await?, offsets.clone());
        let (log, mut rows, mut offset) = (&self.remote.log, Vec::new(), offsets.start);
        for row in found.into_iter().map(Some).chain([None]) {
            let end = row.map_or(offsets.end, |row| row.first);
            let lost = offset..log.segments().local_start().clamp(offset, end);
            if !lost.is_empty() && !policy.allows_gaps {
                return Err(Error::BadManifest(format!(
                    "{cause}, and no object has offsets {lost:?}; see `timberline explain TierDamaged`"
                ).into()));
            }
            rows.extend(Row::of_gap(lost.clone()).clip(&lost));
            rows.extend(self.upload_range(lost.end..end).await?);
            rows.extend(row);
            offset = row.map_or(offset, |row| row.next);
        }
        date_gaps(&mut rows, log.last_append_time_ms());
        Ok(rows)
    }
}

/// Gives gaps the append time of the following records, so that they expire no earlier.
fn date_gaps(rows: &mut [Row], mut appended_ms: i64) {
    for row in rows.iter_mut().rev() {
        match row.is_gap() && row.appended_ms == 0 {
            true => row.appended_ms = appended_ms,
            false => appended_ms = row.appended_ms,
        }
    }
}
