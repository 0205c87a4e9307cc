//! Reads one partition's records from its objects.
//!
//! **Invariant.** A retained offset is never reported as out of range, and only an operator
//! skips records. A failure is either retriable or names the damaged offsets.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use bytes::Bytes;
use futures::future::join_all;
use timberline_record::BatchHeader;
use timberline_storage::{AbortedTransaction, FrameHeader, RaftLog, TierPointer};

use crate::bucket::{Bucket, Source};
use crate::cache::{BlockCache, RUN_BLOCKS_MAX};
use crate::damage::{Damage, KnownDamage};
use crate::error::{Error, Result};
use crate::format::{AbortedRow, Kind, Origin, Row, Rows, frames};
use crate::local::LocalCopy;
use crate::manifest::{Manifest, Objects, Segment};

/// One call of [`Remote::verify`] ends after this many objects or downloaded bytes.
const VERIFY_SEGMENTS_MAX: u64 = 64;
const VERIFY_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of objects that are read ahead of one reader.
const READ_AHEAD_OBJECTS_MAX: usize = 24;
/// After this many consecutive blocks, a reader no longer fills the cache with what it has read.
const REPLAY_BLOCKS_MIN: u32 = 16;

/// The batches from an offset to the end of its block.
#[derive(Debug)]
pub struct Fetched {
    offsets: Range<i64>,
    frames: VecDeque<(FrameHeader, Bytes)>,
    aborted: Vec<AbortedRow>,
}

impl Fetched {
    /// The offset of the next batch to take. After the last one, the offset to read next.
    pub fn offset(&self) -> i64 {
        self.offsets.start
    }

    /// Whether all offsets have been taken.
    pub fn is_exhausted(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Takes about `max_bytes` of batches, with the aborted transactions that overlap them. The
    /// first batch is returned regardless of its size. There is none if compaction removed them all.
    pub fn take(&mut self, max_bytes: usize) -> (Vec<Bytes>, Vec<AbortedTransaction>) {
        let (from, mut batches, mut bytes) = (self.offsets.start, Vec::new(), 0);
        while let Some((_, next)) = self.frames.front()
            && (batches.is_empty() || bytes + next.len() <= max_bytes)
            && let Some((header, batch)) = self.frames.pop_front()
        {
            bytes += batch.len();
            self.offsets.start = header.next_offset();
            batches.push(batch);
        }
        if self.frames.is_empty() {
            self.offsets.start = self.offsets.start.max(self.offsets.end);
        }
        let overlaps = |item: &&AbortedRow| item.marker >= from && item.first < self.offsets.start;
        let aborted = self
            .aborted
            .iter()
            .filter(overlaps)
            .map(|item| AbortedTransaction {
                producer_id: item.producer_id,
                first: item.first,
            });
        (batches, aborted.collect())
    }

    fn has_records(&self) -> bool {
        let is_empty = |batch| BatchHeader::decode(batch).is_ok_and(|at| at.record_count == 0);
        self.frames.iter().any(|(_, batch)| !is_empty(batch))
    }

    pub(crate) fn append_time_ms(&self) -> Option<i64> {
        self.frames.front().map(|(header, _)| header.append_time_ms)
    }
}

/// The result of verifying some of a partition's objects.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Verified {
    /// The number of segment objects checked.
    pub segments: u64,
    /// Their total size.
    pub bytes: u64,
    /// The objects that are missing or corrupt.
    pub damage: Vec<Damage>,
    /// The offset at which to continue, unless all objects were checked.
    pub next_offset: Option<i64>,
}

/// The uploaded records of a replica's partition.
#[derive(Clone)]
pub struct Remote {
    pub(crate) objects: Objects,
    pub(crate) log: Arc<RaftLog>,
    /// The pointer with which a restored log started.
    pub(crate) source: Option<TierPointer>,
    medium: Medium,
}

/// Where a [`Remote`] reads.
#[derive(Clone)]
enum Medium {
    Store,
    /// The store, for offsets that the copy lacks.
    CopyOrStore(Arc<LocalCopy>),
    /// Only a copy, which has these rows.
    Copy(Arc<Rows>),
}

/// The uploaded records as of one pointer.
struct View {
    pointer: TierPointer,
    manifest: Manifest,
    /// The retained offsets that are uploaded.
    offsets: Range<i64>,
}

impl Remote {
    /// Creates the view of a log's objects.
    pub fn new(bucket: &Arc<Bucket>, log: &Arc<RaftLog>) -> Remote {
        Remote {
            objects: Objects::new(bucket, log.spec().topic, log),
            log: Arc::clone(log),
            source: None,
            medium: Medium::Store,
        }
    }

    /// Creates the view of a restored log's objects, which have the ID `topic`. `source` is the pointer
    /// that it started with.
    ///
    /// # Errors
    /// An origin's URL or the credentials cannot be used.
    pub fn restored(
        bucket: &Arc<Bucket>,
        (topic, log): (uuid::Uuid, &Arc<RaftLog>),
        origins: &[Origin],
        source: Option<TierPointer>,
    ) -> Result<Remote> {
        Ok(Remote {
            objects: Objects::new(bucket, topic, log).with_origins(origins)?,
            log: Arc::clone(log),
            source,
            medium: Medium::Store,
        })
    }

    /// Makes reads prefer the replica's own copy, if it has one.
    #[must_use]
    pub fn with_copy(self, copy: Option<Arc<LocalCopy>>) -> Remote {
        let medium = copy.map_or(Medium::Store, Medium::CopyOrStore);
        Remote { medium, ..self }
    }

    /// Performs one step towards a copy that has exactly the evicted records, within `room_bytes`.
    ///
    /// # Errors
    /// The step made no progress.
    pub async fn download(&self, room_bytes: u64) -> Result<()> {
        let Medium::CopyOrStore(copy) = &self.medium else {
            return Err(Error::Unavailable("the replica has no copy".into()));
        };
        // In this order, the pointer covers the offsets.
        let end = self.log.segments().local_start();
        let pointer = self.log.tier().pointer;
        let offsets = self.log.segments().log_start()..end;
        let missing = copy.missing(offsets.clone());
        let updated = copy.update(&self.objects, &pointer, offsets.clone(), room_bytes);
        self.checked(updated).await?;
        let is_stuck = !missing.is_empty() && copy.missing(offsets) == missing;
        (!is_stuck).ok_or_else(|| Error::Unavailable("the records are not uploaded".into()))
    }

    /// Runs a lookup among `offsets` in the copy if that can serve it, and otherwise in the store.
    async fn anywhere<T, F: Future<Output = Result<T>>>(
        &self,
        offsets: Range<i64>,
        lookup: impl Fn(Remote) -> F,
    ) -> Result<T> {
        if let Medium::CopyOrStore(copy) = &self.medium
            && let Some((objects, rows)) = copy.covering(offsets)
        {
            let local = Remote {
                objects,
                medium: Medium::Copy(rows),
                ..self.clone()
            };
            match lookup(local).await {
                Err(error @ Error::Damaged { from, to, .. }) => {
                    tracing::warn!(%error, "a downloaded object is damaged, and is downloaded again");
                    copy.forget(from..to);
                }
                Err(Error::Unavailable(_)) => {}
                found => return found,
            }
        }
        self.checked(lookup(self.clone())).await
    }

    async fn view(&self, source: Source) -> Result<View> {
        // In this order, the pointer covers the log start.
        let pointer = self.log.tier().pointer;
        let offsets = self.log.segments().log_start()..pointer.uploaded;
        Ok(View {
            manifest: match &self.medium {
                Medium::Copy(rows) => Manifest::of(&self.objects, rows),
                _ => self.objects.manifest(&pointer, source).await?,
            },
            pointer,
            offsets,
        })
    }

    /// The name of the current root, unless there is none in this cluster's store.
    pub fn root_name(&self) -> Option<String> {
        let pointer = self.log.tier().pointer;
        (pointer.has_objects() && self.objects.origin_of(pointer.root).is_none())
            .then(|| self.objects.name(pointer.root, Kind::Root))
    }

    /// The damage that a read, a verification or the leader has found among the retained records.
    /// That of the manifest comes first.
    pub fn damage(&self) -> Option<Damage> {
        self.all_damage().into_iter().next()
    }

    /// Like [`Self::damage`], but all of it.
    pub fn all_damage(&self) -> Vec<Damage> {
        let known = self
            .objects
            .bucket
            .damage
            .lock()
            .get(&self.objects.partition)
            .cloned();
        let known = known.filter(|_| self.log.tier().pointer.has_objects());
        let all = known
            .into_iter()
            .flat_map(|at| at.manifest.into_iter().chain(at.records));
        let log_start = self.log.segments().log_start();
        all.filter(|damage| damage.offsets.end > log_start)
            .collect()
    }

    /// The first damaged offsets that can be uploaded again. May wait for the log's writer.
    pub(crate) fn replaceable(&self) -> Option<Range<i64>> {
        let log = &self.log;
        self.all_damage().into_iter().find_map(|damage| {
            let from = damage.offsets.start.max(log.segments().local_start());
            let offsets = from..damage.offsets.end.min(log.tier().pointer.uploaded);
            log.export_committed(offsets.clone()).map(|_| offsets)
        })
    }

    /// Whether there is damage that the leader can repair. May wait for the log's writer.
    pub fn needs_repair(&self) -> bool {
        self.damage().is_some_and(|damage| damage.is_manifest) || self.replaceable().is_some()
    }

    /// Changes the known damage, if there is any.
    pub(crate) fn update_damage(&self, update: impl FnOnce(&mut KnownDamage)) {
        if let Some(known) = self
            .objects
            .bucket
            .damage
            .lock()
            .get_mut(&self.objects.partition)
        {
            update(known);
        }
    }

    /// Forgets the damage to the records within `offsets`.
    pub(crate) fn clear_damage(&self, offsets: Range<i64>) {
        self.update_damage(|known| known.remove(&offsets, |_| true));
    }

    /// Records the damage that an error describes, and returns it.
    pub(crate) fn record_damage(&self, error: &Error) -> Option<Damage> {
        let uploaded = self.log.segments().log_start()..self.log.tier().pointer.uploaded;
        let damage = Damage::of(error, uploaded)?;
        let (id @ (topic, partition), known) =
            (self.objects.partition, &self.objects.bucket.damage);
        if known.lock().entry(id).or_default().add(damage.clone()) {
            tracing::error!(%topic, partition, %error, "an object in tiered storage is damaged");
        }
        Some(damage)
    }

    /// Runs a lookup. A bad object counts as damage only if the pointer still refers to it. If
    /// the root is gone too, the manifest must be rebuilt first.
    async fn checked<T>(&self, lookup: impl Future<Output = Result<T>>) -> Result<T> {
        let before = self.log.tier().pointer;
        let error = match lookup.await {
            Err(error @ Error::Damaged { .. }) => {
                let root = self.objects.manifest(&before, Source::Store).await;
                root.err().unwrap_or(error)
            }
            Err(error @ Error::BadManifest(_)) => error,
            other => return other,
        };
        let after = self.log.tier().pointer;
        if (before.root, before.log_start) != (after.root, after.log_start) {
            return Err(Error::Unavailable(format!(
                "{error}; the manifest has changed since"
            )));
        }
        self.record_damage(&error);
        Err(error)
    }

    /// Reads the first block with records from `offset` on. For a consumer, `read_ahead` also starts downloading
    /// later blocks once its reads are sequential.
    ///
    /// # Errors
    /// [`Error::Local`] if the offset has been trimmed, [`Error::Damaged`], and retriable errors.
    pub async fn read(&self, offset: i64, read_ahead: bool) -> Result<Fetched> {
        // A Kafka client cannot be moved past offsets without records, so it would never reach a
        // later block.
        let read = |at: i64| {
            let block =
                move |remote: Remote| async move { remote.read_block(at, read_ahead).await };
            self.anywhere(at..at.saturating_add(1), block)
        };
        let mut fetched = read(offset).await?;
        while !fetched.has_records() && fetched.offsets.end < self.log.segments().local_start() {
            fetched = read(fetched.offsets.end).await?;
            fetched.offsets.start = offset;
        }
        Ok(fetched)
    }

    async fn read_block(&self, offset: i64, read_ahead: bool) -> Result<Fetched> {
        let view = self.view(Source::Cache).await?;
        if offset < view.offsets.start {
            return Err(Error::from(timberline_storage::Error::OffsetOutOfRange {
                offset,
                log_start: view.offsets.start,
                high_watermark: self.log.records().high_watermark(),
            }));
        }
        let row = view
            .manifest
            .find(offset..view.offsets.end, |_| true)
            .await?;
        let row = row.filter(|row| row.first == offset);
        let row =
            row.ok_or_else(|| Error::Unavailable(format!("offset {offset} is not uploaded")))?;
        let segment = self.objects.segment(&row, Source::Cache).await?;
        let blocks = &segment.index.blocks;
        let number = blocks.partition_point(|block| block.next <= offset);
        let end = blocks
            .get(number)
            .map_or(row.next, |block| block.next.min(row.next));
        if read_ahead {
            self.read_ahead(&view, (&row, &segment), number, offset..end);
        }
        let frames = self.frames(&row, &segment, number).await?;
        // The block may be from the cache.
        let is_read = |known: &Damage| known.offsets.start < end && offset < known.offsets.end;
        if self.all_damage().iter().any(is_read)
            && let Some(read) = row.clip(&(offset..end))
            && self.objects.verify(&read, true).await.is_empty()
        {
            self.clear_damage(offset..end);
        }
        let overlaps = |item: &&AbortedRow| item.marker >= offset && item.first < end;
        Ok(Fetched {
            offsets: offset..end,
            frames: frames.into(),
            aborted: segment
                .index
                .aborted
                .iter()
                .filter(overlaps)
                .copied()
                .collect(),
        })
    }

    /// The frames of one block that the row serves. Empty after the last block.
    async fn frames(
        &self,
        row: &Row,
        segment: &Segment,
        number: usize,
    ) -> Result<Vec<(FrameHeader, Bytes)>> {
        let Some(block) = segment.blocks(number..number + 1).pop() else {
            return Ok(Vec::new());
        };
        let bytes = self.objects.bucket.block(&block).await;
        let frames = bytes.and_then(|bytes| frames(&segment.name, bytes));
        let mut frames = frames.map_err(|error| segment.block_error(error, row, number))?;
        frames.retain(|(header, _)| {
            header.next_offset() > row.first && header.base_offset < row.next
        });
        Ok(frames)
    }

    /// Keeps up to two requests ahead of a sequential reader. The requests double in size with each
    /// block that it reads.
    fn read_ahead(
        &self,
        view: &View,
        (row, segment): (&Row, &Segment),
        number: usize,
        offsets: Range<i64>,
    ) {
        let bucket = &self.objects.bucket;
        let (Some(cache), streak @ 1..) = (
            &bucket.cache,
            bucket.streak(self.objects.partition, offsets),
        ) else {
            return;
        };
        if streak >= REPLAY_BLOCKS_MIN
            && let Some(passed) = segment.blocks(number.saturating_sub(1)..number).pop()
        {
            cache.release(passed);
        }
        let run = (1 << (streak - 1).min(8)).min(RUN_BLOCKS_MAX);
        let end = (number / run + 2) * run;
        cache.read_ahead(&segment.blocks(number..end));
        let local_start = self.log.segments().local_start();
        let later = row.next..local_start.min(view.offsets.end);
        if end > segment.index.blocks.len() && !later.is_empty() {
            let bytes = (end - segment.index.blocks.len()) * bucket.options.block_bytes;
            let (objects, cache) = (self.objects.clone(), Arc::clone(cache));
            tokio::spawn(read_objects_ahead(
                objects,
                cache,
                view.pointer,
                later,
                bytes as u64,
            ));
        }
    }

    /// Returns the first result of `found` among the frames below `end`. Only rows and blocks whose
    /// largest timestamp and last term satisfy `may_contain` are read.
    async fn search<T>(
        &self,
        end: i64,
        may_contain: impl Fn(i64, u64) -> bool,
        found: impl Fn(&FrameHeader, &[u8], i64) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let view = self.view(Source::Cache).await?;
        let mut offsets = view.offsets.start..view.offsets.end.min(end);
        let matches = |row: &Row| may_contain(row.max_timestamp, row.last_term);
        while let Some(row) = view.manifest.find(offsets.clone(), matches).await? {
            let segment = self.objects.segment(&row, Source::Cache).await?;
            for (number, block) in segment.index.blocks.iter().enumerate() {
                if block.next > row.first && may_contain(block.max_timestamp, block.last_term) {
                    for (header, batch) in self.frames(&row, &segment, number).await? {
                        if let Some(found) = found(&header, &batch, view.offsets.start)? {
                            return Ok(Some(found));
                        }
                    }
                }
            }
            offsets.start = row.next;
        }
        Ok(None)
    }

    /// The offset and timestamp of the first record below `end` at or after a time.
    pub(crate) async fn offset_for_time(
        &self,
        time_ms: i64,
        end: i64,
    ) -> Result<Option<(i64, i64)>> {
        let search = |remote: Remote| async move {
            let found = remote.search(
                end,
                |max_timestamp, _| max_timestamp >= time_ms,
                |header, batch, log_start| Ok(header.find_time(batch, log_start, time_ms)?),
            );
            found.await
        };
        self.anywhere(self.retained_below(end), search).await
    }

    fn retained_below(&self, end: i64) -> Range<i64> {
        self.log.segments().log_start()..end
    }

    /// The offset of the first batch below `end` with a term after `term`.
    pub(crate) async fn first_offset_after(&self, term: u64, end: i64) -> Result<Option<i64>> {
        let search = |remote: Remote| async move {
            let found = remote.search(
                end,
                |_, last_term| last_term > term,
                |header, _, log_start| {
                    Ok((header.term > term).then_some(header.base_offset.max(log_start)))
                },
            );
            found.await
        };
        match self.anywhere(self.retained_below(end), search).await {
            // The term ends among the damaged offsets, so readers of other offsets need no more.
            Err(Error::Damaged { to, .. }) => Ok(Some(to.min(end))),
            found => found,
        }
    }

    /// The largest timestamp of the retained records in the objects that begin below `end`.
    pub(crate) async fn max_timestamp(&self, end: i64) -> Result<Option<i64>> {
        self.anywhere(self.retained_below(end), |remote| async move {
            let view = remote.view(Source::Cache).await?;
            let rows = view
                .manifest
                .slice(view.offsets.start..view.offsets.end.min(end))
                .await?;
            let Some((first, others)) = rows.split_first() else {
                return Ok(None);
            };
            let of_others = others.iter().map(|row| row.max_timestamp).max();
            let max = AtomicI64::new(of_others.unwrap_or(i64::MIN));
            // A trim may have deleted the first object's largest timestamp. Otherwise only the block
            // that has it is read.
            for floor in [first.max_timestamp, i64::MIN] {
                let may_contain = |largest, _| largest >= floor && largest > max.load(Relaxed);
                remote
                    .search(first.next, may_contain, |header, batch, log_start| {
                        max.fetch_max(header.max_timestamp_from(batch, log_start)?, Relaxed);
                        Ok(None::<()>)
                    })
                    .await?;
            }
            Ok(Some(max.into_inner()).filter(|max| *max > i64::MIN))
        })
        .await
    }

    /// Lets this replica evict the segments that the committed pointer releases, after checking
    /// that this broker can read the manifest. Returns the offset below which it may evict.
    ///
    /// # Errors
    /// The store's error, or [`Error::BadManifest`].
    pub async fn allow_eviction(&self) -> Result<i64> {
        let view = self.checked(self.view(Source::Store)).await?;
        self.objects.bucket.store.confirm().await?;
        self.log.allow_eviction(view.pointer.local_start);
        Ok(view.pointer.local_start)
    }

    /// Checks a bounded number of objects from `offset` on, bypassing all caches. Reads their
    /// indexes, and with `is_deep` all their blocks.
    ///
    /// # Errors
    /// The store's error. Damage is part of the result.
    pub async fn verify(&self, offset: i64, is_deep: bool) -> Result<Verified> {
        let mut verified = Verified::default();
        if let Err(error) = self.verify_rows(offset, is_deep, &mut verified).await {
            let damage = self.record_damage(&error).ok_or(error)?;
            verified.damage.push(damage);
            verified.next_offset = None;
        }
        Ok(verified)
    }

    /// Looks for missing objects with a listing, and records their damage.
    ///
    /// # Errors
    /// The store's error.
    pub async fn examine_listing(&self) -> Result<()> {
        let examined = async {
            let view = self.view(Source::Store).await?;
            self.find_missing(&view.manifest, &view.pointer).await
        };
        (examined.await).or_else(|error| self.record_damage(&error).map(drop).ok_or(error))
    }

    /// Reads the objects with these offsets, or without any the manifest, and records their damage.
    ///
    /// # Errors
    /// The store's error.
    pub async fn examine(&self, offsets: Range<i64>) -> Result<()> {
        let record = |error| self.record_damage(&error).map(drop).ok_or(error);
        let examined = async {
            let view = self.view(Source::Store).await?;
            let retained = match offsets.is_empty() {
                true => view.offsets.clone(),
                false => offsets.start.max(view.offsets.start)..offsets.end.min(view.offsets.end),
            };
            for root_row in view.manifest.root_rows(retained.clone()) {
                let rows = view.manifest.expand(root_row, &retained).await?;
                for row in rows.iter().filter(|_| !offsets.is_empty()) {
                    let errors = self.objects.verify(row, true).await;
                    errors.into_iter().try_for_each(record)?;
                }
            }
            Ok(())
        };
        examined.await.or_else(record)
    }

    async fn verify_rows(&self, offset: i64, is_deep: bool, verified: &mut Verified) -> Result<()> {
        let view = self.view(Source::Store).await?;
        let offsets = offset.max(view.offsets.start)..view.offsets.end;
        for root_row in view.manifest.root_rows(offsets.clone()) {
            for row in view.manifest.expand(root_row, &offsets).await? {
                if verified.segments >= VERIFY_SEGMENTS_MAX
                    || is_deep && verified.bytes >= VERIFY_BYTES_MAX
                {
                    verified.next_offset = Some(row.first);
                    return Ok(());
                }
                if row.is_gap() {
                    let searches = &self.objects.bucket.searches;
                    searches.lock().insert(self.objects.partition);
                }
                let errors = self.objects.verify(&row, is_deep).await;
                if errors.is_empty() {
                    let is_checked = |damage: &Damage| is_deep || !damage.is_corrupt;
                    self.update_damage(|known| known.remove(&(row.first..row.next), is_checked));
                }
                for error in errors {
                    verified
                        .damage
                        .push(self.record_damage(&error).ok_or(error)?);
                }
                verified.segments += row.segments();
                verified.bytes += row.bytes;
            }
        }
        Ok(())
    }
}

/// Starts downloading about the first `bytes` of `offsets`, from several objects at a time if they
/// are small. Indexes are read twice as far ahead, because each download needs one.
async fn read_objects_ahead(
    objects: Objects,
    cache: Arc<BlockCache>,
    pointer: TierPointer,
    mut offsets: Range<i64>,
    bytes: u64,
) -> Result<()> {
    let manifest = objects.manifest(&pointer, Source::Cache).await?;
    let (mut rows, mut before) = (Vec::new(), 0);
    while before < 2 * bytes
        && rows.len() < READ_AHEAD_OBJECTS_MAX
        && let Some(row) = manifest.find(offsets.clone(), |_| true).await?
    {
        rows.push((row, bytes.saturating_sub(before)));
        (offsets.start, before) = (row.next, before + row.bytes);
    }
    let (objects, cache) = (&objects, &cache);
    let reads = rows.into_iter().map(|(row, wanted)| async move {
        let segment = objects.segment(&row, Source::Cache).await?;
        let numbers = segment.blocks_of(&row);
        // Whole requests only, so that the window does not advance a block at a time.
        let count = wanted.div_ceil(objects.bucket.options.block_bytes as u64) as usize;
        let end = numbers.start + count.next_multiple_of(RUN_BLOCKS_MAX);
        cache.read_ahead(&segment.blocks(numbers.start..end.min(numbers.end)));
        Ok::<_, Error>(())
    });
    join_all(reads.collect::<Vec<_>>())
        .await
        .into_iter()
        .collect()
}
