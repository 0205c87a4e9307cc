//! The names and the encoding of objects. See `docs/storage-format.md`.
//!
//! Every object ends with a *tail*: a Protocol Buffers message and a trailer. A root or page is
//! only a tail. A segment object has blocks of frames before its tail.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use timberline_record::crc32c;
use timberline_storage::{FRAME_HEADER_LEN, FrameHeader, ObjectId};

use crate::error::{Error, Flaw, Result};

/// The size of a trailer: message length, version, magic bytes and checksum.
pub(crate) const TRAILER_LEN: usize = 20;
/// Longest tail that is read or written, in bytes.
pub(crate) const TAIL_LEN_MAX: usize = 64 << 20;
/// Describes the damage in a gap.
pub(crate) const LOST: &str = "no object has them";
const MAGIC: &[u8; 8] = b"TBLTIERS";
const VERSION: u32 = 1;

/// A type of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Segment,
    Page,
    Root,
}

impl Kind {
    pub(crate) fn extension(self) -> &'static str {
        match self {
            Kind::Segment => ".seg",
            Kind::Page => ".page",
            Kind::Root => ".root",
        }
    }
}

/// The name of an object in a partition's directory.
pub(crate) fn object_name(directory: &str, id: ObjectId, kind: Kind) -> String {
    let extension = kind.extension();
    format!(
        "{directory}/{:016x}-{:016x}{extension}",
        id.term, id.sequence
    )
}

/// The ID in the name of an object, or of a temporary file that HDFS left for one.
pub(crate) fn object_id(name: &str) -> Option<ObjectId> {
    let file = name.rsplit('/').next()?.trim_start_matches('.');
    let (term, sequence) = file.split_once('.')?.0.split_once('-')?;
    let number = |digits: &str| {
        u64::from_str_radix(digits, 16)
            .ok()
            .filter(|_| digits.len() == 16)
    };
    Some(ObjectId {
        term: number(term)?,
        sequence: number(sequence)?,
    })
}

/// The content of a root or page: contiguous rows in offset order.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rows {
    #[prost(message, repeated, tag = "1")]
    pub(crate) rows: Vec<Row>,
    /// In a root: compaction had removed tombstones and markers below this offset when the objects
    /// were read from the log.
    #[prost(int64, tag = "2")]
    pub(crate) purged_below: i64,
}

/// The topic that a restored topic's older objects belong to.
#[derive(Clone, PartialEq, Message)]
pub struct Origin {
    /// The store, or empty for the one that has the reference.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The cluster ID.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// The topic ID.
    #[prost(bytes = "bytes", tag = "3")]
    pub topic: Bytes,
    /// Objects of earlier terms belong to this origin, or to one with a lower value.
    #[prost(uint64, tag = "4")]
    pub below_term: u64,
    /// Later partitions were added after the restore, and have no objects there. `None` means all.
    #[prost(uint32, optional, tag = "5")]
    pub partitions: Option<u32>,
}

/// A reference to a segment object, a gap, or a page of such rows.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Row {
    /// The object serves offsets `first..next`. It may contain more.
    #[prost(int64, tag = "1")]
    pub(crate) first: i64,
    #[prost(int64, tag = "2")]
    pub(crate) next: i64,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
    #[prost(fixed64, tag = "4")]
    pub(crate) sequence: u64,
    /// The size of the segment object, or of all segment objects in the page.
    #[prost(uint64, tag = "5")]
    pub(crate) bytes: u64,
    #[prost(uint32, tag = "6")]
    pub(crate) tail_len: u32,
    #[prost(fixed32, tag = "7")]
    pub(crate) tail_crc: u32,
    /// The number of rows in the page, or 0 for a segment object.
    #[prost(uint64, tag = "8")]
    pub(crate) page_rows: u64,
    #[prost(sint64, tag = "9")]
    pub(crate) max_timestamp: i64,
    /// The append time of the last batch.
    #[prost(int64, tag = "10")]
    pub(crate) appended_ms: i64,
    /// The term of the last batch.
    #[prost(uint64, tag = "11")]
    pub(crate) last_term: u64,
    /// The part of `bytes` in objects that also have offsets which their row does not serve.
    #[prost(uint64, tag = "12")]
    pub(crate) partial_bytes: u64,
    /// Whether there is no object for these offsets, or for some in the page.
    #[prost(bool, tag = "13")]
    pub(crate) has_gap: bool,
}

impl Row {
    /// A gap, without a time.
    pub(crate) fn of_gap(offsets: Range<i64>) -> Row {
        Row {
            first: offsets.start,
            next: offsets.end,
            max_timestamp: i64::MIN,
            has_gap: true,
            ..Row::default()
        }
    }

    pub(crate) fn is_gap(&self) -> bool {
        self.has_gap && !self.is_page()
    }

    /// The error for reading a gap.
    pub(crate) fn lost_error(&self) -> Error {
        Error::BadObject(LOST.to_owned().into()).at_offsets(self.first, self.next)
    }

    /// The part of the row within `offsets`.
    pub(crate) fn clip(&self, offsets: &Range<i64>) -> Option<Row> {
        let (first, next) = (self.first.max(offsets.start), self.next.min(offsets.end));
        let is_whole = (first, next) == (self.first, self.next);
        (first < next).then_some(Row {
            first,
            next,
            partial_bytes: if is_whole {
                self.partial_bytes
            } else {
                self.bytes
            },
            ..*self
        })
    }

    /// A lower bound of the size of the records that the row serves.
    pub(crate) fn served_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.partial_bytes)
    }

    pub(crate) fn id(&self) -> ObjectId {
        ObjectId {
            term: self.term,
            sequence: self.sequence,
        }
    }

    pub(crate) fn is_page(&self) -> bool {
        self.page_rows > 0
    }

    /// The number of segment objects that the row stands for.
    pub(crate) fn segments(&self) -> u64 {
        self.page_rows.max((!self.has_gap).into())
    }

    /// The row of a segment object of `bytes` bytes.
    pub(crate) fn of_segment(id: ObjectId, index: &SegmentIndex, tail: &[u8], bytes: u64) -> Row {
        let timestamps = index.blocks.iter().map(|block| block.max_timestamp);
        Row {
            first: index.first,
            next: index.next,
            term: id.term,
            sequence: id.sequence,
            bytes,
            tail_len: tail.len() as u32,
            tail_crc: tail_crc(tail),
            max_timestamp: timestamps.max().unwrap_or(i64::MIN),
            appended_ms: index.appended_ms,
            last_term: index.blocks.last().map_or(0, |block| block.last_term),
            ..Row::default()
        }
    }

    /// The row of a page that holds `rows`.
    pub(crate) fn of_page(id: ObjectId, rows: &[Row], tail: &[u8]) -> Row {
        let max = |field: fn(&Row) -> i64| rows.iter().map(field).max().unwrap_or(i64::MIN);
        Row {
            first: rows.first().map_or(0, |row| row.first),
            next: max(|row| row.next),
            term: id.term,
            sequence: id.sequence,
            bytes: rows.iter().map(|row| row.bytes).sum(),
            tail_len: tail.len() as u32,
            tail_crc: tail_crc(tail),
            page_rows: rows.len() as u64,
            max_timestamp: max(|row| row.max_timestamp),
            appended_ms: max(|row| row.appended_ms),
            last_term: rows.iter().map(|row| row.last_term).max().unwrap_or(0),
            partial_bytes: rows.iter().map(|row| row.partial_bytes).sum(),
            has_gap: rows.iter().any(|row| row.has_gap),
        }
    }
}

/// The tail of a segment object.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SegmentIndex {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) topic: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(crate) partition: u32,
    /// The object holds every batch with offsets in `first..next`.
    #[prost(int64, tag = "3")]
    pub(crate) first: i64,
    #[prost(int64, tag = "4")]
    pub(crate) next: i64,
    /// The append time of the last batch.
    #[prost(int64, tag = "5")]
    pub(crate) appended_ms: i64,
    #[prost(message, repeated, tag = "6")]
    pub(crate) blocks: Vec<BlockRow>,
    /// Every aborted transaction that overlaps the object, in marker order.
    #[prost(message, repeated, tag = "7")]
    pub(crate) aborted: Vec<AbortedRow>,
    /// The first offset that was not uploaded when the writer's term began. From there on, objects
    /// of earlier terms are orphans, or have records that unclean recovery discarded.
    #[prost(int64, optional, tag = "8")]
    pub(crate) term_start: Option<i64>,
    /// The log was compacted below this offset when the batches were read.
    #[prost(int64, optional, tag = "9")]
    pub(crate) compacted_below: Option<i64>,
}

/// Consecutive frames that are downloaded, verified and cached together.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct BlockRow {
    #[prost(uint64, tag = "1")]
    pub(crate) pos: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) len: u32,
    #[prost(fixed32, tag = "3")]
    pub(crate) crc: u32,
    /// The offset after the last batch.
    #[prost(int64, tag = "4")]
    pub(crate) next: i64,
    #[prost(sint64, tag = "5")]
    pub(crate) max_timestamp: i64,
    /// The term of the last batch.
    #[prost(uint64, tag = "6")]
    pub(crate) last_term: u64,
}

/// An aborted transaction.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct AbortedRow {
    #[prost(int64, tag = "1")]
    pub(crate) producer_id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) first: i64,
    #[prost(int64, tag = "3")]
    pub(crate) marker: i64,
}

/// Encodes a message and its trailer.
pub(crate) fn encode_tail(message: &impl Message) -> Result<Bytes> {
    let mut tail = message.encode_to_vec();
    if tail.len() + TRAILER_LEN > TAIL_LEN_MAX {
        let message = format!("an index of {} bytes is too large", tail.len());
        return Err(Error::Unavailable(message));
    }
    tail.put_u32_le(tail.len() as u32);
    tail.put_u32_le(VERSION);
    tail.put_slice(MAGIC);
    tail.put_u32_le(crc32c(&tail));
    Ok(tail.into())
}

/// The checksum that a tail's trailer states.
pub(crate) fn tail_crc(tail: &[u8]) -> u32 {
    tail.last_chunk().map_or(0, |crc| u32::from_le_bytes(*crc))
}

/// The length of the tail that ends with this trailer, if it is plausible.
pub(crate) fn tail_len(trailer: &[u8]) -> Option<usize> {
    let len = u32::from_le_bytes(*trailer.first_chunk()?) as usize + TRAILER_LEN;
    (trailer.get(8..16)? == MAGIC && len <= TAIL_LEN_MAX).then_some(len)
}

/// Decodes a tail whose checksum must be `crc`.
pub(crate) fn decode_tail<T: Message + Default>(name: &str, tail: &[u8], crc: u32) -> Result<T> {
    let body_len = tail.len().checked_sub(TRAILER_LEN);
    let (body, trailer) = tail.split_at(body_len.ok_or_else(|| corrupt(name))?);
    if tail_crc(tail) != crc || crc32c(&tail[..tail.len() - 4]) != crc {
        return Err(corrupt(name));
    }
    match (&trailer[4..]).get_u32_le() {
        VERSION => T::decode(body).map_err(|_| corrupt(name)),
        // Not damage: nothing may replace the object.
        found => Err(Error::Unavailable(format!(
            "{name} has format version {found}, but this binary supports up to {VERSION}"
        ))),
    }
}

pub(crate) fn corrupt(name: &str) -> Error {
    Error::BadObject(Flaw {
        what: format!("{name} is corrupt"),
        is_corrupt: true,
    })
}

/// Splits a verified block into frame headers and batches.
pub(crate) fn frames(name: &str, mut block: Bytes) -> Result<Vec<(FrameHeader, Bytes)>> {
    let mut frames = Vec::new();
    while !block.is_empty() {
        let header = FrameHeader::decode(&block).map_err(|_| corrupt(name))?;
        let len = FRAME_HEADER_LEN + header.payload_len as usize;
        if len > block.len() {
            return Err(corrupt(name));
        }
        frames.push((header, block.split_to(len).slice(FRAME_HEADER_LEN..)));
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_to_a_tail_is_detected() {
        let row = Row {
            next: 7,
            ..Row::default()
        };
        let rows = Rows {
            rows: vec![row],
            purged_below: 3,
        };
        let tail = encode_tail(&rows).unwrap();
        let decode = |bytes: &[u8]| decode_tail::<Rows>("x", bytes, tail_crc(&tail));
        assert_eq!(decode(&tail).unwrap(), rows);
        assert_eq!(
            tail_len(&tail[tail.len() - TRAILER_LEN..]),
            Some(tail.len())
        );
        for at in 0..tail.len() {
            let mut changed = tail.to_vec();
            changed[at] ^= 1;
            assert!(matches!(decode(&changed), Err(Error::BadObject(_))));
            assert!(matches!(decode(&tail[..at]), Err(Error::BadObject(_))));
        }
        let other = encode_tail(&Rows::default()).unwrap();
        assert!(matches!(decode(&other), Err(Error::BadObject(_))));
    }

    #[test]
    fn an_index_of_feature_level_9_is_read() {
        let tail = include_bytes!("../tests/fixtures/gaps-v1/index");
        let index: SegmentIndex = decode_tail("x", tail, tail_crc(tail)).unwrap();
        assert_eq!((index.first, index.next), (3, 6));
        assert_eq!(
            (index.term_start, index.compacted_below),
            (Some(0), Some(5))
        );
        assert_eq!(encode_tail(&index).unwrap(), tail[..]);
    }

    #[test]
    fn a_newer_version_is_not_damage() {
        let mut tail = encode_tail(&Rows::default()).unwrap()[..16].to_vec();
        tail[4] = 2;
        tail.put_u32_le(crc32c(&tail));
        let error = decode_tail::<Rows>("x", &tail, tail_crc(&tail)).unwrap_err();
        std::assert_matches!(&error, Error::Unavailable(text) if text.contains("version 2"));
    }

    #[test]
    fn only_our_names_have_ids() {
        let id = ObjectId {
            term: 3,
            sequence: 255,
        };
        assert_eq!(object_id(&object_name("a/0", id, Kind::Root)), Some(id));
        assert_eq!(
            object_id("a/0/.0000000000000003-00000000000000ff.seg.tmp.1"),
            Some(id)
        );
        for name in ["a/0/notes.txt", "a/0/1-2.seg", "a/0/", ""] {
            assert_eq!(object_id(name), None);
        }
    }
}
