//! One log of a restore point, and how it becomes a new log.
//!
//! The new log either starts with a pointer to the uploaded objects, or is empty. Its leader then
//! appends the remaining batches at their original offsets, and ends the open transactions.

use std::ops::Range;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use timberline_record::{Batch, ProducerStamp};
use timberline_storage::{FrameHeader, Marker, RaftLog, TierPointer};

use super::format::{Extent, LogEntry};
use crate::bucket::Source;
use crate::bugs::Bug;
use crate::cache::{Block, RUN_BLOCKS_MAX, Run};
use crate::damage::Damage;
use crate::error::{Error, Result};
use crate::format::{Row, corrupt, frames};
use crate::manifest::Objects;
use crate::remote::Verified;

/// Objects that one call of [`SavedLog::verify`] checks at a time.
const VERIFY_ROWS: usize = 8;

/// A log as of a restore point.
pub struct SavedLog {
    pub(super) objects: Objects,
    pub(super) cluster: String,
    pub(super) entry: LogEntry,
    pub(super) pointer: TierPointer,
}

type Frames = Vec<(FrameHeader, Bytes)>;

/// All batches with offsets below `next`, from the requested offset on.
struct Piece {
    frames: Frames,
    next: i64,
    /// Transactions below this offset are committed, and may lack their markers.
    purged_below: i64,
}

impl SavedLog {
    /// The retained offsets.
    pub fn offsets(&self) -> Range<i64> {
        self.entry.log_start..self.entry.end
    }

    /// The size of the objects and extents.
    pub fn bytes(&self) -> u64 {
        let extents = self.entry.extents.iter().map(|at| u64::from(at.len));
        self.pointer().map_or(0, |pointer| pointer.bytes) + extents.sum::<u64>()
    }

    /// No batch or object of the log has a later term.
    pub fn term(&self) -> u64 {
        self.entry.term.max(self.pointer.root.term)
    }

    /// The pointer with which a new log serves the uploaded records without having them.
    pub fn pointer(&self) -> Option<TierPointer> {
        (self.pointer.uploaded > self.entry.log_start).then_some(TierPointer {
            log_start: self.entry.log_start,
            local_start: self.pointer.uploaded,
            ..self.pointer
        })
    }

    /// At most `count` ascending offsets, each with a time by which all records below it had been
    /// appended. The times are about evenly spaced.
    ///
    /// # Errors
    /// [`Error::BadManifest`], or the store's error.
    pub async fn ages(&self, count: u32) -> Result<Vec<(i64, i64)>> {
        let manifest = self.objects.manifest(&self.pointer, Source::Cache).await?;
        let offsets = self.entry.log_start..self.pointer.uploaded;
        let mut rows = Vec::new();
        for root_row in Vec::from_iter(manifest.root_rows(offsets.clone()).copied()) {
            rows.extend(manifest.expand(&root_row, &offsets).await?);
        }
        rows.retain(|row| !row.is_gap());
        let Some((first, last)) = rows.first().zip(rows.last()) else {
            return Ok(Vec::new());
        };
        let step_ms = last.appended_ms.abs_diff(first.appended_ms) / u64::from(count) + 1;
        let step = |row: &Row| row.appended_ms.abs_diff(first.appended_ms) / step_ms;
        let steps = rows
            .chunk_by(|a, b| step(a) == step(b))
            .take(count as usize);
        let ages = steps.filter_map(|rows| {
            let appended_ms = rows.iter().map(|row| row.appended_ms).max()?;
            Some((rows.last()?.next, appended_ms))
        });
        Ok(ages.collect())
    }

    /// The extents that have offsets from `offset` on.
    pub(super) fn extents_from(&self, offset: i64) -> &[Extent] {
        let extents = &self.entry.extents;
        &extents[extents.partition_point(|extent| extent.next <= offset)..]
    }

    fn block_of(&self, extent: &Extent) -> Block {
        Block {
            object: extent.pack.name(&self.cluster).into(),
            pos: extent.pos,
            len: extent.len,
            crc: extent.crc,
        }
    }

    /// Reads consecutive blocks of one object. The cache is used only if it has them all.
    async fn read_blocks(&self, blocks: &[Block], source: Source) -> Result<Frames> {
        let (bucket, mut read) = (&self.objects.bucket, Vec::new());
        let cache = (bucket.cache.as_ref()).filter(|cache| {
            source == Source::Cache && blocks.iter().all(|block| cache.contains(block))
        });
        if let Some(cache) = cache {
            for block in blocks {
                read.extend(frames(&block.object, cache.get(block).await?)?);
            }
        } else if let Some((first, last)) = blocks.first().zip(blocks.last()) {
            let mut run = Run::open(&*bucket.store, first, last).await?;
            for block in blocks {
                read.extend(frames(
                    &block.object,
                    block.verify(run.next(block).await?)?,
                )?);
            }
        }
        Ok(read)
    }

    pub(super) async fn read_extent(&self, extent: &Extent, source: Source) -> Result<Frames> {
        if extent.len == 0 {
            return Ok(Vec::new());
        }
        let read = self.read_blocks(&[self.block_of(extent)], source).await;
        read.map_err(|error| error.at_offsets(extent.first, extent.next))
    }

    async fn read_tail(&self, offset: i64) -> Result<Piece> {
        let extents = self.extents_from(offset);
        let extents = &extents[..extents.len().min(RUN_BLOCKS_MAX)];
        let ends = extents.first().zip(extents.last());
        let (_, last) = (ends.filter(|(first, _)| first.first <= offset))
            .ok_or_else(|| corrupt("a pack's index").at_offsets(offset, self.entry.end))?;
        let reads: Vec<_> = extents
            .iter()
            .map(|extent| self.read_extent(extent, Source::Cache))
            .collect();
        Ok(Piece {
            frames: try_join_all(reads).await?.concat(),
            next: last.next,
            purged_below: self.entry.purged_below,
        })
    }

    /// The next blocks from an uploaded offset on, and their piece without its frames.
    async fn find_uploaded(&self, offset: i64) -> Result<(Vec<Block>, Piece)> {
        let (objects, offsets) = (&self.objects, offset..self.pointer.uploaded);
        let manifest = objects.manifest(&self.pointer, Source::Cache).await?;
        let row = manifest.find(offsets, |_| true).await?;
        let row = (row.filter(|row| row.first == offset))
            .ok_or_else(|| Error::BadManifest(format!("no object has offset {offset}").into()))?;
        let segment = objects.segment(&row, Source::Cache).await?;
        let all = segment.blocks_of(&row);
        let numbers = all.start..all.end.min(all.start + RUN_BLOCKS_MAX);
        let piece = Piece {
            frames: Vec::new(),
            next: match numbers.end < all.end {
                true => segment.index.blocks[numbers.end - 1].next,
                false => row.next,
            },
            purged_below: manifest.purged_below(),
        };
        Ok((segment.blocks(numbers), piece))
    }

    async fn read_uploaded(&self, offset: i64) -> Result<Piece> {
        let (blocks, piece) = self.find_uploaded(offset).await?;
        let read = self.read_blocks(&blocks, Source::Cache).await;
        Ok(Piece {
            frames: read.map_err(|error| error.at_offsets(offset, piece.next))?,
            ..piece
        })
    }

    /// Downloads the log into the broker's cache, where [`SavedLog::read`] finds it. `used` counts the
    /// bytes of all logs that must stay there together. Returns false if the log does not fit.
    ///
    /// # Errors
    /// As [`SavedLog::read`].
    pub async fn prefetch(&self, used: &mut u64) -> Result<bool> {
        let Some(cache) = &self.objects.bucket.cache else {
            return Ok(false);
        };
        let mut offset = self.entry.log_start;
        while offset < self.pointer.uploaded {
            let (blocks, piece) = self.find_uploaded(offset).await?;
            if !cache.prefetch(&blocks, used).await? {
                return Ok(false);
            }
            offset = piece.next;
        }
        let extents = (self.extents_from(offset).iter()).filter(|extent| extent.len > 0);
        let blocks = Vec::from_iter(extents.map(|extent| self.block_of(extent)));
        for block in blocks.chunks(1) {
            if !cache.prefetch(block, used).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns some of the batches that end after `offset`, and an empty list after the last one.
    /// Batches whose marker may be gone no longer belong to a transaction.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::BadManifest`], or the store's error.
    pub async fn read(&self, offset: i64) -> Result<Vec<Batch>> {
        let mut offset = offset.max(self.entry.log_start);
        while offset < self.entry.end {
            let piece = match offset < self.pointer.uploaded {
                true => self.read_uploaded(offset).await?,
                false => self.read_tail(offset).await?,
            };
            let mut batches = Vec::new();
            for (frame, bytes) in piece.frames {
                if frame.next_offset() <= offset || frame.base_offset >= piece.next {
                    continue;
                }
                let batch = Batch::parse(bytes).and_then(|batch| {
                    let header = *batch.header();
                    match header.base_offset < piece.purged_below && !header.is_control() {
                        true => batch.with_header(header.without_transaction()),
                        false => Ok(batch),
                    }
                });
                let bad = |_| corrupt("a batch").at_offsets(frame.base_offset, frame.next_offset());
                batches.push(batch.map_err(bad)?);
            }
            if !batches.is_empty() {
                return Ok(batches);
            }
            offset = piece.next;
        }
        Ok(Vec::new())
    }

    /// Returns the next batches to append to a new log that ends at `offset`. Empty batches fill
    /// the gaps. The list is empty if the log is complete. With `keeps_producers`, idempotent batches keep
    /// their sequences, so that a retry of one is recognized.
    ///
    /// # Errors
    /// As [`SavedLog::read`].
    pub async fn replay(&self, mut offset: i64, keeps_producers: bool) -> Result<Vec<Batch>> {
        let (read, mut batches) = (self.read(offset).await?, Vec::new());
        if read.is_empty() {
            batches.extend(Batch::gap(offset..self.entry.end));
        }
        for batch in read {
            let header = *batch.header();
            batches.extend(Batch::gap(offset..header.base_offset));
            offset = header.next_offset();
            if keeps_producers && !header.is_transactional() {
                batches.push(batch);
                continue;
            }
            // The ID must stay, because a transaction may begin in the uploaded records. Each batch
            // ends at the highest sequence, so that the producer can start at 0 in a restored topic.
            let producer = header.is_transactional().then_some(ProducerStamp {
                id: header.producer_id,
                epoch: header.producer_epoch,
                base_sequence: match header.is_control() {
                    true => header.base_sequence,
                    false => i32::MAX - (header.record_count.max(1) - 1),
                },
            });
            let batch = batch.with_header(header.with_producer(producer));
            batches.push(
                batch.map_err(|_| corrupt("a batch").at_offsets(header.base_offset, offset))?,
            );
        }
        Ok(batches)
    }

    /// Checks a few objects from `offset` on, or the tail.
    pub(super) async fn verify(&self, offset: i64, is_deep: bool) -> Result<Verified> {
        let uploaded = offset.max(self.entry.log_start)..self.pointer.uploaded;
        let mut verified = Verified::default();
        let errors = if uploaded.is_empty() {
            let extents = self.extents_from(uploaded.start);
            verified.segments = extents.len() as u64;
            verified.bytes = extents.iter().map(|extent| u64::from(extent.len)).sum();
            let mut errors = Vec::new();
            for extents in extents.chunks(VERIFY_ROWS) {
                let reads: Vec<_> = extents
                    .iter()
                    .map(|extent| self.read_extent(extent, Source::Store))
                    .collect();
                errors.extend(join_all(reads).await.into_iter().filter_map(Result::err));
            }
            errors
        } else {
            let rows = self.next_rows(uploaded.clone()).await;
            let (rows, mut errors) =
                rows.map_or_else(|error| (Vec::new(), vec![error]), |rows| (rows, Vec::new()));
            verified.next_offset = Some(rows.last().map_or(uploaded.end, |row| row.next));
            verified.segments = rows.len() as u64;
            verified.bytes = rows.iter().map(|row| row.bytes).sum();
            let checks: Vec<_> = rows
                .iter()
                .map(|row| self.objects.verify(row, is_deep))
                .collect();
            errors.extend(join_all(checks).await.into_iter().flatten());
            errors
        };
        for error in errors {
            (verified.damage).push(Damage::of(&error, uploaded.clone()).ok_or(error)?);
        }
        Ok(verified)
    }

    async fn next_rows(&self, offsets: Range<i64>) -> Result<Vec<Row>> {
        let manifest = self.objects.manifest(&self.pointer, Source::Store).await?;
        let mut rows = Vec::new();
        for row in manifest.root_rows(offsets.clone()) {
            if rows.len() >= VERIFY_ROWS {
                break;
            }
            rows.extend(manifest.expand(row, &offsets).await?);
        }
        rows.truncate(VERIFY_ROWS);
        Ok(rows)
    }
}

/// Whether a restore commits a producer's open transaction. `committing` are the producers for which
/// the coordinator had decided that. Only the simulator passes a `bug`.
pub fn commits_at_restore(producer: i64, committing: &[i64], bug: Option<Bug>) -> bool {
    committing.contains(&producer) && !Bug::AbortDecided.is_injected(bug)
        || Bug::CommitOpen.is_injected(bug)
}

/// The markers for the transactions that were open at the cut, once `log` has all records below
/// `end`. Only those of `committing` producers are committed. Waits for the log's writer.
pub fn final_markers(log: &RaftLog, end: i64, committing: &[i64]) -> Vec<Marker> {
    let mut open = log.producers();
    open.retain(|producer| producer.open_since.is_some_and(|first| first < end));
    let markers = open.iter().map(|producer| Marker {
        producer_id: producer.id,
        epoch: producer.epoch,
        number: producer.ended.saturating_add(1),
        commits: commits_at_restore(producer.id, committing, None),
    });
    markers.collect()
}
