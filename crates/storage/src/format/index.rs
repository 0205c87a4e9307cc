//! A segment's sparse index, which maps entry indexes, offsets and timestamps to file positions.
//!
//! The index can be rebuilt from the frames. Entries loaded from a footer are checked against their
//! frames before use, so a corrupt index cannot cause a wrong result.

use crate::format::codec::{Malformed, Put, Reader};
use crate::format::frame::FrameHeader;

/// Bytes of frames between two index entries.
pub(crate) const INDEX_INTERVAL_BYTES: u64 = 64 << 10;

/// The start of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) index: u64,
    pub(crate) offset: i64,
    pub(crate) pos: u64,
    /// The previous entry's chain hash, so that verification can start at this frame.
    pub(crate) chain: u64,
    /// Largest record timestamp before this frame, within the segment.
    pub(crate) max_timestamp_before: i64,
}

impl IndexEntry {
    /// Whether `header` matches this index entry.
    pub(crate) fn confirmed_by(&self, header: &FrameHeader) -> bool {
        header.index == self.index && header.base_offset == self.offset
    }
}

/// The payload properties that the index records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PayloadSummary {
    /// The largest record timestamp, or the minimum value if the entry has no records.
    pub(crate) max_timestamp: i64,
    /// The aborted transaction, if the frame is a marker that aborts records.
    pub(crate) aborted: Option<Aborted>,
}

impl Default for PayloadSummary {
    fn default() -> Self {
        PayloadSummary {
            max_timestamp: i64::MIN,
            aborted: None,
        }
    }
}

/// An aborted transaction, indexed in the segment that contains its marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Aborted {
    pub(crate) producer_id: i64,
    /// The offset of the transaction's first record in the partition.
    pub(crate) first: i64,
    /// Offset of the marker.
    pub(crate) marker: i64,
    /// All transactions that began before this offset had ended when the marker was written.
    pub(crate) stable: i64,
    /// Where the marker lies in the file.
    pub(crate) pos: u64,
}

/// The index of one segment, in order of position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SparseIndex {
    entries: Vec<IndexEntry>,
    /// Aborted transactions in marker order.
    aborted: Vec<Aborted>,
    /// Largest record timestamp of the segment so far.
    pub(crate) max_timestamp: i64,
}

impl SparseIndex {
    pub(crate) fn new() -> Self {
        SparseIndex {
            entries: Vec::new(),
            aborted: Vec::new(),
            max_timestamp: i64::MIN,
        }
    }

    /// Adds a frame. The first frame is indexed, and then one every [`INDEX_INTERVAL_BYTES`] bytes.
    pub(crate) fn push(
        &mut self,
        index: u64,
        offset: i64,
        pos: u64,
        chain: u64,
        summary: PayloadSummary,
    ) {
        let due = self
            .entries
            .last()
            .is_none_or(|last| pos >= last.pos + INDEX_INTERVAL_BYTES);
        if due {
            self.entries.push(IndexEntry {
                index,
                offset,
                pos,
                chain,
                max_timestamp_before: self.max_timestamp,
            });
        }
        self.max_timestamp = self.max_timestamp.max(summary.max_timestamp);
        self.aborted.extend(summary.aborted);
    }

    /// Transactions that markers in this file aborted.
    pub(crate) fn aborted(&self) -> &[Aborted] {
        &self.aborted
    }

    /// The last indexed frame whose first offset is at or before `offset`.
    pub(crate) fn by_offset(&self, offset: i64) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|e| e.offset <= offset);
        after.checked_sub(1).map(|i| self.entries[i])
    }

    /// The last indexed frame whose entry index is at or before `index`.
    pub(crate) fn by_index(&self, index: u64) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|e| e.index <= index);
        after.checked_sub(1).map(|i| self.entries[i])
    }

    /// The last indexed frame that starts at or before `pos`.
    pub(crate) fn by_position(&self, pos: u64) -> Option<IndexEntry> {
        let after = self.entries.partition_point(|e| e.pos <= pos);
        after.checked_sub(1).map(|i| self.entries[i])
    }

    /// The last indexed frame that is preceded only by records older than `timestamp`.
    pub(crate) fn by_time(&self, timestamp: i64) -> Option<IndexEntry> {
        let after = self
            .entries
            .partition_point(|e| e.max_timestamp_before < timestamp);
        after.checked_sub(1).map(|i| self.entries[i])
    }

    /// Removes the entries at or after `pos`.
    pub(crate) fn truncate(&mut self, pos: u64) {
        self.entries.retain(|e| e.pos < pos);
        self.aborted.retain(|transaction| transaction.pos < pos);
    }

    /// Encodes the index. Set `with_aborted` if the footer version includes aborted transactions.
    pub(crate) fn encode(&self, with_aborted: bool, out: &mut Vec<u8>) {
        out.i64(self.max_timestamp);
        out.u32(self.entries.len() as u32);
        for entry in &self.entries {
            out.u64(entry.index);
            out.i64(entry.offset);
            out.u64(entry.pos);
            out.u64(entry.chain);
            out.i64(entry.max_timestamp_before);
        }
        if with_aborted {
            out.u32(self.aborted.len() as u32);
            for transaction in &self.aborted {
                out.i64(transaction.producer_id);
                out.i64(transaction.first);
                out.i64(transaction.marker);
                out.i64(transaction.stable);
                out.u64(transaction.pos);
            }
        }
    }

    pub(crate) fn decode(
        with_aborted: bool,
        reader: &mut Reader<'_>,
    ) -> Result<SparseIndex, Malformed> {
        let max_timestamp = reader.i64()?;
        let count = reader.count(40)?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            entries.push(IndexEntry {
                index: reader.u64()?,
                offset: reader.i64()?,
                pos: reader.u64()?,
                chain: reader.u64()?,
                max_timestamp_before: reader.i64()?,
            });
        }
        if !entries.is_sorted_by(|a, b| a.pos < b.pos && a.offset <= b.offset && a.index < b.index)
        {
            return Err(Malformed("index out of order"));
        }
        let count = if with_aborted { reader.count(40)? } else { 0 };
        let mut aborted = Vec::with_capacity(count);
        for _ in 0..count {
            aborted.push(Aborted {
                producer_id: reader.i64()?,
                first: reader.i64()?,
                marker: reader.i64()?,
                stable: reader.i64()?,
                pos: reader.u64()?,
            });
        }
        Ok(SparseIndex {
            entries,
            aborted,
            max_timestamp,
        })
    }
}
