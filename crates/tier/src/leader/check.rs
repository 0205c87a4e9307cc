//! Brings a leader's knowledge of damage up to date, because another broker may have found or
//! repaired some.

use std::collections::HashSet;
use std::future::ready;

use futures::TryStreamExt;
use timberline_storage::TierPointer;

use super::Leader;
use crate::bucket::Source;
use crate::error::Result;
use crate::format::{LOST, Row, object_id};
use crate::manifest::Manifest;
use crate::remote::Remote;

/// Maximum number of suspect objects that one check reads. `verify tier` reads all.
const READS_MAX: usize = 16;

impl Leader {
    /// Whether the root is known to exist in the store, and no repair is due. May wait for the log's
    /// writer.
    pub fn is_checked(&self) -> bool {
        self.is_checked && !self.remote.needs_repair()
            || !self.remote.log.tier().pointer.has_objects()
    }

    /// Reads the root from the store, and reports gaps and missing objects as damage.
    pub(super) async fn check(&mut self, pointer: TierPointer) -> Result<TierPointer> {
        let objects = &self.remote.objects;
        let manifest = objects.manifest(&pointer, Source::Store).await?;
        let gaps = manifest.gaps(pointer.log_start..pointer.uploaded).await?;
        let mut offset = 0;
        for gap in gaps.iter().chain([&Row::of_gap(i64::MAX..i64::MAX)]) {
            let between = offset..gap.first;
            (self.remote).update_damage(|known| known.remove(&between, |at| at.what == LOST));
            offset = gap.next;
        }
        self.forget_repaired(&manifest).await?;
        for gap in gaps {
            self.remote.record_damage(&gap.lost_error());
        }
        // Uploads do not depend on the result.
        if let Err(error) = self.remote.find_missing(&manifest, &pointer).await {
            self.remote.record_damage(&error);
        }
        self.is_checked = true;
        Ok(self.remote.log.tier().pointer)
    }

    async fn forget_repaired(&self, manifest: &Manifest) -> Result<()> {
        let mut reads = 0..READS_MAX;
        for mut damage in self.remote.all_damage() {
            let is_deep = damage.is_corrupt;
            while let Some(row) = manifest.find(damage.offsets.clone(), |_| true).await?
                && (row.is_gap() || reads.next().is_some())
            {
                if self.remote.objects.verify(&row, is_deep).await.is_empty() {
                    self.remote.clear_damage(row.first..row.next);
                }
                damage.offsets.start = row.next;
            }
        }
        Ok(())
    }
}

impl Remote {
    /// Compares the segment objects with a listing, and records the damage.
    pub(crate) async fn find_missing(
        &self,
        manifest: &Manifest,
        pointer: &TierPointer,
    ) -> Result<()> {
        let (objects, offsets) = (&self.objects, pointer.log_start..pointer.uploaded);
        let listing = objects.bucket.store.list(&objects.directory);
        let listed =
            listing.try_filter_map(|at| ready(Ok(object_id(&at.name).map(|id| (id, at.len)))));
        let listed: HashSet<_> = listed.try_collect().await?;
        let is_missing = |row: &Row| {
            !row.is_gap()
                && objects.origin_of(row.id()).is_none()
                && !listed.contains(&(row.id(), row.bytes))
        };
        // Lost records must not use up the reads for those that can be uploaded again.
        let (mut evicted_reads, mut local_reads) = (0..READS_MAX, 0..READS_MAX);
        let local_start = self.log.segments().local_start();
        for root_row in manifest.root_rows(offsets.clone()) {
            for row in manifest.expand(root_row, &offsets).await? {
                let reads = match row.next > local_start {
                    true => &mut local_reads,
                    false => &mut evicted_reads,
                };
                if is_missing(&row) && reads.next().is_some() {
                    for error in objects.verify(&row, false).await {
                        self.record_damage(&error);
                    }
                }
            }
        }
        Ok(())
    }
}
