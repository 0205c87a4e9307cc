//! Frames, the on-disk encoding of Raft entries.
//!
//! A frame is a header of [`FRAME_HEADER_LEN`] bytes, the payload, and zero padding to a multiple
//! of 8. `index` counts entries and `base_offset` counts records. See `docs/storage-format.md` for
//! the layout.
//!
//! Invariants:
//! - A header that decodes is intact.
//! - A payload that passes [`FrameHeader::check_payload`] belongs to its header.
//! - Frames form a hash chain, so eight bytes identify a frame from a divergent history (INV-4).

use timberline_record::{BATCH_HEADER_LEN, BatchHeader};
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::FrameFault;

/// The size of a frame header in bytes.
pub const FRAME_HEADER_LEN: usize = 64;
/// The frame format version that this binary writes.
pub(crate) const FRAME_VERSION: u8 = 1;
/// Longest payload, in bytes.
pub const PAYLOAD_LEN_MAX: usize = 128 << 20;

/// The type of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A record batch, which consumes offsets.
    Data,
    /// A new leader's first entry; takes no offset.
    Noop,
    /// A change of membership; takes no offset.
    Config,
    /// Advances the log start offset; takes no offset.
    LogStart,
    /// A command of a state log such as the cluster's metadata; takes no offset.
    Command,
    /// A decision to compact; takes no offset.
    Decision,
    /// The retained part of a compacted batch, which is not a Raft entry. Occurs only in compacted
    /// segments, whose frames are renumbered, have their own hash chain and may skip offsets.
    Compacted,
    /// Replaces the pointer to the records in object storage; takes no offset.
    Tier,
}

impl EntryKind {
    /// Whether the payload is a record batch.
    pub fn has_records(self) -> bool {
        matches!(self, EntryKind::Data | EntryKind::Compacted)
    }

    fn code(self) -> u8 {
        match self {
            EntryKind::Data => 1,
            EntryKind::Noop => 2,
            EntryKind::Config => 3,
            EntryKind::LogStart => 4,
            EntryKind::Command => 5,
            EntryKind::Decision => 6,
            EntryKind::Compacted => 7,
            EntryKind::Tier => 8,
        }
    }

    fn from_code(code: u8) -> Option<EntryKind> {
        Some(match code {
            1 => EntryKind::Data,
            2 => EntryKind::Noop,
            3 => EntryKind::Config,
            4 => EntryKind::LogStart,
            5 => EntryKind::Command,
            6 => EntryKind::Decision,
            7 => EntryKind::Compacted,
            8 => EntryKind::Tier,
            _ => return None,
        })
    }
}

/// A frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The entry type.
    pub kind: EntryKind,
    /// The payload size in bytes.
    pub payload_len: u32,
    /// The batch's own CRC-32C for a data entry, otherwise the CRC-32C of the whole payload.
    pub payload_crc: u32,
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// The entry's log index, starting at 1.
    pub index: u64,
    /// The offset of the first record of a data entry. For other entries, the offset of the next
    /// record.
    pub base_offset: i64,
    /// The number of offsets that the batch spans, including gaps; 0 for other entries.
    pub record_count: u32,
    /// The leader's time at the append, in Unix milliseconds. Never decreases within a log.
    pub append_time_ms: i64,
    /// Hash chain value that covers this entry and all earlier entries.
    pub chain: u64,
}

impl FrameHeader {
    /// The total size of the header, payload and padding, in bytes.
    pub fn frame_len(&self) -> u64 {
        frame_len(self.payload_len as usize)
    }

    /// The offset after the last record.
    pub fn next_offset(&self) -> i64 {
        self.base_offset + i64::from(self.record_count)
    }

    /// The header's bytes.
    pub fn encode(&self) -> [u8; FRAME_HEADER_LEN] {
        let mut out = [0; FRAME_HEADER_LEN];
        out[4] = FRAME_VERSION;
        out[5] = self.kind.code();
        out[8..12].copy_from_slice(&self.payload_len.to_le_bytes());
        out[12..16].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[16..24].copy_from_slice(&self.term.to_le_bytes());
        out[24..32].copy_from_slice(&self.index.to_le_bytes());
        out[32..40].copy_from_slice(&self.base_offset.to_le_bytes());
        out[40..44].copy_from_slice(&self.record_count.to_le_bytes());
        out[48..56].copy_from_slice(&self.append_time_ms.to_le_bytes());
        out[56..64].copy_from_slice(&self.chain.to_le_bytes());
        let crc = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Reads a header. `bytes` may be longer.
    ///
    /// # Errors
    /// [`FrameFault`]: too short, a wrong checksum, an unknown version or kind, an impossible length.
    pub fn decode(bytes: &[u8]) -> Result<FrameHeader, FrameFault> {
        let Some(bytes) = bytes.first_chunk::<FRAME_HEADER_LEN>() else {
            return Err(FrameFault::Short);
        };
        if u32_at(bytes, 0) != crc32fast::hash(&bytes[4..]) {
            return Err(FrameFault::Header);
        }
        if bytes[4] != FRAME_VERSION {
            return Err(FrameFault::Version(bytes[4]));
        }
        let kind = EntryKind::from_code(bytes[5]).ok_or(FrameFault::Kind(bytes[5]))?;
        let header = FrameHeader {
            kind,
            payload_len: u32_at(bytes, 8),
            payload_crc: u32_at(bytes, 12),
            term: u64_at(bytes, 16),
            index: u64_at(bytes, 24),
            base_offset: u64_at(bytes, 32) as i64,
            record_count: u32_at(bytes, 40),
            append_time_ms: u64_at(bytes, 48) as i64,
            chain: u64_at(bytes, 56),
        };
        header.check_shape()?;
        Ok(header)
    }

    /// Checks that the payload length and record count are in their valid ranges.
    ///
    /// # Errors
    /// [`FrameFault::Shape`].
    pub(crate) fn check_shape(&self) -> Result<(), FrameFault> {
        let is_data = self.kind.has_records();
        if self.payload_len as usize > PAYLOAD_LEN_MAX
            || (is_data && (self.payload_len as usize) < BATCH_HEADER_LEN)
            || is_data == (self.record_count == 0)
        {
            return Err(FrameFault::Shape);
        }
        Ok(())
    }

    /// Computes this header's chain hash from that of the previous entry.
    pub fn chain_after(&self, previous: u64) -> u64 {
        let mut fields = [0u8; 45];
        fields[0] = self.kind.code();
        fields[1..5].copy_from_slice(&self.payload_len.to_le_bytes());
        fields[5..9].copy_from_slice(&self.payload_crc.to_le_bytes());
        fields[9..17].copy_from_slice(&self.term.to_le_bytes());
        fields[17..25].copy_from_slice(&self.index.to_le_bytes());
        fields[25..33].copy_from_slice(&self.base_offset.to_le_bytes());
        fields[33..37].copy_from_slice(&self.record_count.to_le_bytes());
        fields[37..45].copy_from_slice(&self.append_time_ms.to_le_bytes());
        xxh3_64_with_seed(&fields, previous)
    }

    /// Checks that this entry directly follows an entry with the given index, next offset and chain
    /// hash.
    ///
    /// # Errors
    /// [`FrameFault::Chain`].
    pub fn check_follows(
        &self,
        index: u64,
        next_offset: i64,
        chain: u64,
    ) -> Result<(), FrameFault> {
        let follows = self.index == index + 1
            && (self.base_offset == next_offset
                || self.kind == EntryKind::Compacted && self.base_offset > next_offset)
            && self.chain == self.chain_after(chain);
        if follows {
            Ok(())
        } else {
            Err(FrameFault::Chain)
        }
    }

    /// Whether the payload is the one that was written.
    ///
    /// # Errors
    /// [`FrameFault::Short`], [`FrameFault::Payload`], [`FrameFault::BatchHeader`].
    pub fn check_payload(&self, payload: &[u8]) -> Result<(), FrameFault> {
        if payload.len() != self.payload_len as usize {
            return Err(FrameFault::Short);
        }
        if !self.kind.has_records() {
            let matches = timberline_record::crc32c(payload) == self.payload_crc;
            return if matches {
                Ok(())
            } else {
                Err(FrameFault::Payload)
            };
        }
        // The batch checksum excludes the first 21 bytes, so compare them with the frame header.
        let batch = BatchHeader::decode(payload).map_err(|_| FrameFault::BatchHeader)?;
        let agrees = batch.base_offset == self.base_offset
            && batch.leader_epoch == leader_epoch(self.term)
            && batch.batch_length as i64 == i64::from(self.payload_len) - 12
            && batch.crc == self.payload_crc;
        if !agrees {
            return Err(FrameFault::BatchHeader);
        }
        let matches = timberline_record::crc32c(&payload[timberline_record::UNCHECKED_LEN..])
            == self.payload_crc;
        if matches {
            Ok(())
        } else {
            Err(FrameFault::Payload)
        }
    }
}

/// The size in bytes of a frame with the given payload length.
pub fn frame_len(payload_len: usize) -> u64 {
    ((FRAME_HEADER_LEN + payload_len) as u64).next_multiple_of(8)
}

/// The initial value of a partition's hash chain.
pub fn chain_seed(topic: Uuid, partition: u32) -> u64 {
    let mut bytes = [0; 20];
    bytes[..16].copy_from_slice(topic.as_bytes());
    bytes[16..].copy_from_slice(&partition.to_le_bytes());
    xxh3_64(&bytes)
}

/// Converts a Raft term to the leader epoch that clients see.
pub fn leader_epoch(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}

#[inline]
fn u32_at(bytes: &[u8; FRAME_HEADER_LEN], at: usize) -> u32 {
    let mut out = [0; 4];
    out.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(out)
}

#[inline]
fn u64_at(bytes: &[u8; FRAME_HEADER_LEN], at: usize) -> u64 {
    let mut out = [0; 8];
    out.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(out)
}
