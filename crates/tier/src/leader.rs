//! The work of a partition's leader: it derives each new pointer, and deletes obsolete objects.
//!
//! [`Leader::next_step`] decides from memory what is due, and [`Leader::prepare`] performs the
//! step's requests. Nothing takes effect until the caller commits the returned pointer in the
//! leader's term, so a deposed leader leaves only orphans.
//!
//! `upload` writes segment objects, `rebuild` replaces a lost manifest, and `sweep` deletes.

mod rebuild;
mod sweep;
mod upload;

use std::ops::Range;

use timberline_storage::{Ages, TierPointer, TierUpdate, is_expired};

use crate::bucket::Source;
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::format::Row;
use crate::remote::Remote;

/// One pointer adds objects until it has this many, or this many bytes.
const UPLOAD_SEGMENTS_MAX: usize = 16;
const UPLOAD_BYTES_MAX: u64 = 128 << 20;

/// A topic's settings for tiered storage. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Whether segments are uploaded and evicted.
    pub uploads: bool,
    /// Whether the uploaded records are to be deleted.
    pub deletes: bool,
    /// The size of a replica's local segments.
    pub local_bytes: Option<u64>,
    /// The age of local segments.
    pub local_ms: Option<u64>,
    /// The size of the records in both tiers.
    pub retention_bytes: Option<u64>,
    /// The age of the records in both tiers.
    pub retention_ms: Option<u64>,
}

/// A change of the pointer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Gives up all objects, and the records that exist only there.
    Delete,
    /// Advances the log start because of retention, or follows a trim.
    Expire,
    /// Checks the objects below an offset, and lets the replicas evict them.
    Evict(i64),
    /// Uploads closed segments.
    Upload,
    /// Uploads local records again whose object is damaged.
    Replace(Range<i64>),
    /// Rebuilds the manifest from the segment objects.
    Rebuild,
}

impl Step {
    /// Whether the step may delete records, and so needs settings that are known to be current.
    pub fn is_destructive(&self) -> bool {
        matches!(self, Step::Delete | Step::Expire)
    }
}

/// The state of one partition's leader in one term.
pub struct Leader {
    remote: Remote,
    term: u64,
    /// The oldest retained row as of a log start, so that checking retention needs no request.
    oldest: Option<(i64, Row)>,
    sweeps: sweep::Sweeps,
}

impl Leader {
    /// The replica must have committed an entry in `term`.
    pub fn new(remote: Remote, term: u64) -> Leader {
        Leader {
            remote,
            term,
            oldest: None,
            sweeps: sweep::Sweeps::default(),
        }
    }

    /// The term in which pointers must be proposed.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The most urgent step that is due. Makes no requests, but may wait for the log's writer.
    pub fn next_step(&self, policy: &Policy, ages: &Ages) -> Option<Step> {
        let log = &self.remote.log;
        let (pointer, log_start) = (log.tier().pointer, log.segments().log_start());
        if pointer.has_objects() {
            if policy.deletes {
                return Some(Step::Delete);
            }
            if log_start >= pointer.uploaded {
                return Some(Step::Expire);
            }
            if let Some(damage) = self.remote.damage() {
                if damage.is_manifest {
                    return Some(Step::Rebuild);
                }
                let from = damage.offsets.start.max(log.segments().local_start());
                let offsets = from..damage.offsets.end.min(pointer.uploaded);
                if log.records().export(offsets.clone()).is_some() {
                    return Some(Step::Replace(offsets));
                }
            }
            if log_start > pointer.log_start || self.may_expire(&pointer, policy, ages) {
                return Some(Step::Expire);
            }
        }
        if !policy.uploads {
            return None;
        }
        let evictable = log.local_retention_target(ages, policy.local_bytes, policy.local_ms);
        let evictable = evictable.unwrap_or(0).min(pointer.uploaded);
        if evictable > pointer.local_start.max(log_start) {
            return Some(Step::Evict(evictable));
        }
        let export = log
            .records()
            .export(pointer.uploaded.max(log_start)..i64::MAX);
        export.map(|_| Step::Upload)
    }

    /// Whether retention may remove the oldest object. While all records are local, the log applies
    /// retention itself.
    fn may_expire(&self, pointer: &TierPointer, policy: &Policy, ages: &Ages) -> bool {
        let has_limit = policy.retention_bytes.or(policy.retention_ms).is_some();
        let known = self
            .oldest
            .filter(|(log_start, _)| *log_start == pointer.log_start);
        has_limit
            && pointer.local_start > pointer.log_start
            && known
                .is_none_or(|(_, row)| has_expired(&row, self.total_bytes(pointer), policy, ages))
    }

    /// The size of the retained records, each counted once.
    fn total_bytes(&self, pointer: &TierPointer) -> u64 {
        pointer.bytes + self.remote.log.records().bytes_from(pointer.uploaded).1
    }

    /// Performs a step's requests, and returns the pointer to commit, if it has changed.
    ///
    /// # Errors
    /// Any [`Error`]. Damage is recorded, so that the next step repairs it.
    pub async fn prepare(
        &mut self,
        step: Step,
        policy: &Policy,
        ages: &Ages,
    ) -> Result<Option<TierUpdate>> {
        let previous = self.remote.log.tier();
        let current = TierPointer {
            log_start: self.remote.log.segments().log_start(),
            ..previous.pointer
        };
        let prepared = match step {
            Step::Delete => Ok(self.without_objects(current.log_start.max(current.local_start))),
            Step::Expire => self.expire(current, policy, ages).await,
            Step::Evict(below) => self.evict(current, below).await,
            Step::Upload => self.upload(current).await,
            Step::Replace(offsets) => self.replace(current, offsets).await,
            Step::Rebuild => self.rebuild(current).await,
        };
        let pointer = prepared.inspect_err(|error| drop(self.remote.record_damage(error)))?;
        Ok((pointer != previous.pointer).then_some(TierUpdate { previous, pointer }))
    }

    /// A pointer that makes every existing object obsolete.
    fn without_objects(&self, log_start: i64) -> TierPointer {
        self.remote.clear_damage(0..i64::MAX);
        TierPointer {
            root: self.remote.objects.bucket.next_id(self.term),
            log_start,
            ..TierPointer::default()
        }
    }

    /// Writes no objects, so that retention can free a full bucket.
    async fn expire(
        &mut self,
        mut pointer: TierPointer,
        policy: &Policy,
        ages: &Ages,
    ) -> Result<TierPointer> {
        if pointer.log_start >= pointer.uploaded {
            return Ok(self.without_objects(pointer.log_start));
        }
        let manifest = self
            .remote
            .objects
            .manifest(&pointer, Source::Cache)
            .await?;
        let mut total_bytes = self.total_bytes(&manifest.with_totals(pointer).await?);
        let offsets = pointer.log_start..pointer.uploaded;
        for root_row in manifest.root_rows(offsets.clone()) {
            for row in manifest.expand(root_row, &offsets).await? {
                if !has_expired(&row, total_bytes, policy, ages) {
                    self.oldest = Some((pointer.log_start, row));
                    return manifest.with_totals(pointer).await;
                }
                total_bytes = total_bytes.saturating_sub(row.bytes);
                pointer.log_start = row.next;
            }
        }
        Ok(self.without_objects(pointer.log_start))
    }

    async fn evict(&self, pointer: TierPointer, below: i64) -> Result<TierPointer> {
        let objects = &self.remote.objects;
        if !objects.bucket.has_bug(Bug::EvictUnchecked) {
            let manifest = objects.manifest(&pointer, Source::Store).await?;
            let offsets = pointer.local_start.max(pointer.log_start)..pointer.uploaded;
            for root_row in manifest.root_rows(offsets.start..below) {
                let rows = manifest.expand(root_row, &offsets).await?;
                for row in rows.iter().take_while(|row| row.first < below) {
                    objects.segment(row, Source::Store).await?;
                }
            }
        }
        Ok(TierPointer {
            local_start: below.min(pointer.uploaded).max(pointer.local_start),
            ..pointer
        })
    }

    /// The rows to keep below `end`. A partly expired page stays as it is.
    async fn rows_below(&self, pointer: &TierPointer, end: i64) -> Result<Vec<Row>> {
        // Reading from the store shows that new objects go where the earlier ones are.
        let manifest = self.remote.objects.manifest(pointer, Source::Store).await?;
        let first = manifest.root_rows(pointer.log_start..end).next();
        manifest
            .slice(first.map_or(end, |row| row.first)..end)
            .await
    }

    async fn upload(&self, pointer: TierPointer) -> Result<TierPointer> {
        let mut rows = self.rows_below(&pointer, pointer.uploaded).await?;
        let (mut offset, kept, mut bytes) =
            (pointer.uploaded.max(pointer.log_start), rows.len(), 0);
        while rows.len() - kept < UPLOAD_SEGMENTS_MAX
            && bytes < UPLOAD_BYTES_MAX
            && let Some(export) = self.remote.log.records().export(offset..i64::MAX)
        {
            let row = match upload::upload(&self.remote.objects, self.term, export).await {
                Ok(row) => row,
                // Keep what was uploaded. The next step meets the error again if it persists.
                Err(_) if rows.len() > kept => break,
                Err(error) => return Err(error),
            };
            (offset, bytes) = (row.next, bytes + row.bytes);
            rows.push(row);
        }
        match rows.len() > kept {
            true => {
                self.remote
                    .objects
                    .write_manifest(self.term, rows, pointer)
                    .await
            }
            false => Ok(self.remote.log.tier().pointer),
        }
    }

    /// Uploads exactly these offsets from the local segments.
    async fn upload_range(&self, mut offsets: Range<i64>) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        while !offsets.is_empty() {
            let Some(export) = self.remote.log.records().export(offsets.clone()) else {
                let message = format!("offsets {offsets:?} are not in a closed local segment");
                return Err(Error::Unavailable(message));
            };
            let row = upload::upload(&self.remote.objects, self.term, export).await?;
            offsets.start = row.next;
            rows.push(row);
        }
        Ok(rows)
    }

    async fn replace(&self, pointer: TierPointer, offsets: Range<i64>) -> Result<TierPointer> {
        let objects = &self.remote.objects;
        let mut rows = self.rows_below(&pointer, offsets.start).await?;
        rows.extend(self.upload_range(offsets.clone()).await?);
        let manifest = objects.manifest(&pointer, Source::Cache).await?;
        rows.extend(manifest.slice(offsets.end..pointer.uploaded).await?);
        let pointer = objects.write_manifest(self.term, rows, pointer).await?;
        // Damage that remains is found again by the next read or eviction.
        self.remote.clear_damage(0..i64::MAX);
        Ok(pointer)
    }
}

/// Whether retention removes the oldest row of a log of `total_bytes`.
fn has_expired(row: &Row, total_bytes: u64, policy: &Policy, ages: &Ages) -> bool {
    let is_too_large = |max| total_bytes > max && total_bytes.saturating_sub(row.bytes) >= max;
    let is_too_old = |max| is_expired(ages, max, row.max_timestamp, row.appended_ms);
    policy.retention_bytes.is_some_and(is_too_large) || policy.retention_ms.is_some_and(is_too_old)
}
