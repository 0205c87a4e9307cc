//! The segment header, which identifies the replica and the log position that the segment
//! continues.
//!
//! The header is written once and occupies the first sector, so it cannot be torn. It is also
//! journaled, so that recovery can recreate a segment created just before a crash.

use crate::format::codec::{Malformed, Put, Reader, versioned_crc};
use crate::format::position::LogPosition;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};

/// The byte position of a segment's first frame, after the header sector.
pub const FIRST_FRAME: u64 = 512;
const MAGIC: &[u8; 8] = b"TBLSEGMT";
pub(crate) const VERSION: u32 = 1;
/// The size of the encoded header in bytes.
pub(crate) const ENCODED_LEN: usize = 108;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileHeader {
    /// The segment's file ID.
    pub(crate) id: FileId,
    /// The replica that owns the segment.
    pub(crate) spec: ReplicaSpec,
    /// The position in the previous segment from which this segment continues.
    pub(crate) continues_from: LogPosition,
}

/// Why a header was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderFault {
    /// The header is missing or corrupt.
    Bad,
    /// The header was written in a newer format version.
    Version(u32),
}

impl FileHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(ENCODED_LEN);
        out.raw(MAGIC);
        out.u32(VERSION);
        out.u32(0);
        out.u64(self.id.0);
        out.u64(self.spec.replica.0);
        out.uuid(self.spec.topic);
        out.u32(self.spec.partition);
        self.continues_from.encode(&mut out);
        debug_assert_eq!(out.len(), ENCODED_LEN);
        let crc = versioned_crc(VERSION, &out[16..]);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<FileHeader, HeaderFault> {
        let Some(bytes) = bytes.get(..ENCODED_LEN) else {
            return Err(HeaderFault::Bad);
        };
        let mut reader = Reader::new(bytes);
        Self::read(&mut reader).map_err(|_| HeaderFault::Bad)?
    }

    fn read(reader: &mut Reader<'_>) -> Result<Result<FileHeader, HeaderFault>, Malformed> {
        if reader.raw(8)? != MAGIC {
            return Err(Malformed("magic"));
        }
        let version = reader.u32()?;
        let crc = reader.u32()?;
        let mut rest = *reader;
        if versioned_crc(version, rest.raw(ENCODED_LEN - 16)?) != crc {
            return Err(Malformed("checksum"));
        }
        if version != VERSION {
            return Ok(Err(HeaderFault::Version(version)));
        }
        let id = FileId(reader.u64()?);
        let spec = ReplicaSpec {
            replica: ReplicaId(reader.u64()?),
            topic: reader.uuid()?,
            partition: reader.u32()?,
        };
        let cut = LogPosition::decode(reader)?;
        Ok(Ok(FileHeader {
            id,
            spec,
            continues_from: cut,
        }))
    }
}
