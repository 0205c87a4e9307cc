//! Writes one segment object from a local segment, a part at a time.

use bytes::Bytes;
use futures::{StreamExt, stream};
use timberline_record::{Batch, crc32c};
use timberline_runtime::sync::Mutex;
use timberline_storage::{EntryKind, Export, FRAME_HEADER_LEN, FrameHeader, ObjectId};

use super::Leader;
use crate::bucket::{BucketOptions, Source};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::format::{AbortedRow, BlockRow, Kind, Row, SegmentIndex, encode_tail};
use crate::manifest::Objects;
use crate::runtime::blocking;

/// Uploads the exported batches, reads the index back, and returns the object's row.
pub(super) async fn upload(leader: &Leader, export: Export) -> Result<Row> {
    let (objects, bucket) = (&leader.remote.objects, &leader.remote.objects.bucket);
    let (id, offsets) = (bucket.next_id(leader.term), export.offsets());
    let compacted_below = leader.remote.log.compaction().reached.goal.compact_below;
    let (export, aborted) = blocking(move || export.aborted().map(|list| (export, list))).await??;
    let aborted = aborted
        .iter()
        .filter(|item| item.marker < offsets.end || !bucket.has_bug(Bug::OnlyOwnAborts));
    let aborted = aborted.map(|item| AbortedRow {
        producer_id: item.producer_id,
        first: item.first,
        marker: item.marker,
    });
    let writer = Writer {
        id,
        export,
        content: Content {
            options: bucket.options,
            index: SegmentIndex {
                topic: objects.partition.0.as_bytes().to_vec(),
                partition: objects.partition.1,
                first: offsets.start,
                next: offsets.end,
                aborted: aborted.collect(),
                term_start: leader.term_start.filter(|_| leader.extends_indexes),
                compacted_below: leader.extends_indexes.then_some(compacted_below),
                ..SegmentIndex::default()
            },
            unsent: Vec::new(),
            block: None,
            len: 0,
        },
        row: None,
    };
    let written = Mutex::new(None);
    let parts = stream::try_unfold(writer, |mut writer| async {
        let (part, writer) =
            blocking(move || writer.next_part().map(|part| (part, writer))).await??;
        *written.lock() = writer.row;
        Ok(part.map(|part| (part, writer)))
    });
    let name = objects.new_name(id, Kind::Segment);
    let sent = bucket.store.put(&name, parts.boxed()).await;
    let row = written.into_inner();
    if let Some(row) = row.filter(|_| bucket.has_bug(Bug::IgnoreFailedUpload)) {
        return Ok(row);
    }
    let row = sent.and_then(|()| row.ok_or_else(Error::stopping))?;
    read_back(objects, row).await
}

/// Writes an object in which a gap's offsets have no records, as after compaction.
pub(super) async fn upload_empty(objects: &Objects, term: u64, gap: &Row) -> Result<Row> {
    let index = SegmentIndex {
        topic: objects.partition.0.as_bytes().to_vec(),
        partition: objects.partition.1,
        first: gap.first,
        next: gap.next,
        ..SegmentIndex::default()
    };
    let mut content = Content {
        options: objects.bucket.options,
        index,
        unsent: Vec::new(),
        block: None,
        len: 0,
    };
    for base_offset in (gap.first..gap.next).step_by(i32::MAX as usize) {
        let count = (gap.next - base_offset).min(i32::MAX.into());
        // Without a term and an epoch, the batch does not affect any consumer's validation.
        let batch = Batch::empty(base_offset, count as i32 - 1, -1);
        let header = FrameHeader {
            kind: EntryKind::Compacted,
            payload_len: batch.bytes().len() as u32,
            payload_crc: batch.header().crc,
            term: 0,
            index: 0,
            base_offset,
            record_count: count as u32,
            append_time_ms: gap.appended_ms,
            chain: 0,
        };
        content.push(&header, batch.bytes());
    }
    let id = objects.bucket.next_id(term);
    let row = content.finish(id)?;
    let name = objects.new_name(id, Kind::Segment);
    objects.bucket.put(&name, content.unsent.into()).await?;
    read_back(objects, row).await
}

async fn read_back(objects: &Objects, row: Row) -> Result<Row> {
    let read = objects.segment(&row, Source::Store).await;
    read.map_err(|error| Error::Unavailable(format!("cannot read an upload back: {error}")))?;
    Ok(row)
}

struct Writer {
    id: ObjectId,
    export: Export,
    content: Content,
    /// Set once the tail has been added.
    row: Option<Row>,
}

/// The object so far.
struct Content {
    options: BucketOptions,
    index: SegmentIndex,
    /// The bytes after the last part. They include the whole open block.
    unsent: Vec<u8>,
    /// The block that is being filled.
    block: Option<BlockRow>,
    len: u64,
}

impl Writer {
    /// Reads the next part from disk. Blocking.
    fn next_part(&mut self) -> Result<Option<Bytes>> {
        let content = &mut self.content;
        if self.row.is_none() && !content.has_part() {
            let more = self.export.read(|header, batch| {
                content.push(header, batch);
                !content.has_part()
            })?;
            if !more {
                self.row = Some(content.finish(self.id)?);
            }
        }
        let len = content.unsent.len().min(content.options.part_bytes);
        let rest = content.unsent.split_off(len);
        let part = std::mem::replace(&mut content.unsent, rest);
        Ok((!part.is_empty()).then(|| part.into()))
    }
}

impl Content {
    /// Whether closed blocks fill a part.
    fn has_part(&self) -> bool {
        let open = self.block.map_or(0, |block| block.len as usize);
        self.unsent.len() - open >= self.options.part_bytes
    }

    fn push(&mut self, header: &FrameHeader, batch: &[u8]) {
        let len = FRAME_HEADER_LEN + batch.len();
        let BucketOptions {
            block_bytes,
            part_bytes,
            ..
        } = self.options;
        if self
            .block
            .is_some_and(|block| block.len as usize + len > block_bytes)
        {
            self.close_block();
        }
        let block = self.block.get_or_insert(BlockRow {
            pos: self.len,
            max_timestamp: i64::MIN,
            ..BlockRow::default()
        });
        block.len += len as u32;
        block.next = header.next_offset();
        block.max_timestamp = block.max_timestamp.max(header.max_timestamp(batch));
        block.last_term = header.term;
        self.index.appended_ms = header.append_time_ms;
        self.len += len as u64;
        let capacity = part_bytes + 2 * block_bytes;
        self.unsent
            .reserve_exact(capacity.saturating_sub(self.unsent.len()).max(len));
        self.unsent.extend_from_slice(&header.encode());
        self.unsent.extend_from_slice(batch);
    }

    /// Adds the tail, and returns the object's row.
    fn finish(&mut self, id: ObjectId) -> Result<Row> {
        self.close_block();
        let tail = encode_tail(&self.index)?;
        self.unsent.extend_from_slice(&tail);
        let len = self.len + tail.len() as u64;
        Ok(Row::of_segment(id, &self.index, &tail, len))
    }

    fn close_block(&mut self) {
        if let Some(block) = self.block.take() {
            let crc = crc32c(&self.unsent[self.unsent.len() - block.len as usize..]);
            self.index.blocks.push(BlockRow { crc, ..block });
        }
    }
}
