//! The encoding of a group commit, the unit that one journal sync makes durable.
//!
//! It consists of a header of [`COMMIT_HEADER_LEN`] bytes, records, and zero padding to a multiple
//! of [`BLOCK`]. One checksum covers the header and records, so a group commit is atomic.

use crate::format::codec::{Malformed, Put, Reader};
use crate::format::file_header::{self, FileHeader};
use crate::format::position::HardState;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};

/// The alignment of group commits in bytes, so that no two share a page.
pub(crate) const BLOCK: u64 = 4096;
/// The size of a group commit header in bytes.
pub(crate) const COMMIT_HEADER_LEN: usize = 64;
const MAGIC: &[u8; 8] = b"TBLCYCLE";
const CLOSING: u32 = 1;

/// The header of a group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupCommitHeader {
    /// Whether this is a closing mark, which only proves that its predecessor was synced.
    pub(crate) closing: bool,
    /// The boot number of the writing process.
    pub(crate) boot: u64,
    /// The sequence number, starting at 1.
    pub(crate) seq: u64,
    /// The last sequence number that was synced when this group commit was written.
    pub(crate) synced_through: u64,
    /// The size of the group commit in bytes, excluding padding.
    pub(crate) len: u64,
}

/// A record in a group commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    /// A copy of one frame that was written to a segment.
    Frame {
        file: FileId,
        pos: u64,
        bytes: &'a [u8],
    },
    /// A replica's hard state.
    HardState {
        replica: ReplicaId,
        state: HardState,
    },
    /// A finished direct sync: the file is durable up to `upto`.
    DirectSynced { file: FileId, upto: u64 },
    /// A sync that runs while this group commit is written. Once a later group commit proves that
    /// this one has finished, it counts as a direct sync.
    GroupedSync { file: FileId, from: u64, upto: u64 },
    /// A segment was created.
    NewFile { header: FileHeader },
    /// A replica was created.
    Create { spec: ReplicaSpec },
    /// A staged snapshot replaces the replica's log. `file` holds its checkpoint row, and
    /// `last_file` is its last segment.
    Install {
        replica: ReplicaId,
        file: FileId,
        last_file: FileId,
    },
    /// A replica was removed.
    Remove { replica: ReplicaId },
    /// A log was reassigned to a new replica ID of the same partition.
    Rename { old: ReplicaId, new: ReplicaId },
}

const FRAME: u8 = 1;
const HARD_STATE: u8 = 2;
const DIRECT_SYNCED: u8 = 3;
const NEW_FILE: u8 = 4;
const CREATE: u8 = 5;
const REMOVE: u8 = 6;
const INSTALL: u8 = 7;
const RENAME: u8 = 8;
const GROUPED_SYNC: u8 = 9;

/// The journal overhead per frame, in bytes.
pub(crate) const FRAME_OVERHEAD: u64 = 21;
/// The size of a replica removal record, in bytes.
pub(crate) const REMOVE_RECORD: u64 = 9;
/// Maximum size of a replica's non-frame records in one group commit, for one segment.
pub(crate) const SMALL_RECORDS: u64 =
    (1 + file_header::ENCODED_LEN as u64) + 33 + 29 + 17 + 25 + 17;

/// Collects the records of a group commit.
#[derive(Debug)]
pub(crate) struct GroupCommitBuilder {
    bytes: Vec<u8>,
}

impl GroupCommitBuilder {
    /// `scratch` is emptied and reused.
    pub(crate) fn new(mut scratch: Vec<u8>) -> Self {
        scratch.clear();
        scratch.resize(COMMIT_HEADER_LEN, 0);
        GroupCommitBuilder { bytes: scratch }
    }

    pub(crate) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() == COMMIT_HEADER_LEN
    }

    /// Adds a frame record. The parts must total `len` bytes.
    pub(crate) fn frame(&mut self, file: FileId, pos: u64, parts: &[&[u8]], len: u64) {
        self.bytes.u8(FRAME);
        self.bytes.u64(file.0);
        self.bytes.u64(pos);
        self.bytes.u32(len as u32);
        let start = self.bytes.len();
        for part in parts {
            self.bytes.raw(part);
        }
        self.bytes.resize(start + len as usize, 0);
    }

    pub(crate) fn hard_state(&mut self, replica: ReplicaId, state: &HardState) {
        self.bytes.u8(HARD_STATE);
        self.bytes.u64(replica.0);
        self.bytes.u64(state.term);
        self.bytes.u64(state.vote);
        self.bytes.u64(state.commit);
    }

    pub(crate) fn direct_synced(&mut self, file: FileId, upto: u64) {
        self.bytes.u8(DIRECT_SYNCED);
        self.bytes.u64(file.0);
        self.bytes.u64(upto);
    }

    pub(crate) fn grouped_sync(&mut self, file: FileId, from: u64, upto: u64) {
        self.bytes.u8(GROUPED_SYNC);
        self.bytes.u64(file.0);
        self.bytes.u64(from);
        self.bytes.u64(upto);
    }

    pub(crate) fn new_file(&mut self, header: &FileHeader) {
        self.bytes.u8(NEW_FILE);
        self.bytes.raw(&header.encode());
    }

    pub(crate) fn create(&mut self, spec: &ReplicaSpec) {
        self.bytes.u8(CREATE);
        self.bytes.u64(spec.replica.0);
        self.bytes.uuid(spec.topic);
        self.bytes.u32(spec.partition);
    }

    pub(crate) fn remove(&mut self, replica: ReplicaId) {
        self.bytes.u8(REMOVE);
        self.bytes.u64(replica.0);
    }

    pub(crate) fn install(&mut self, replica: ReplicaId, file: FileId, last_file: FileId) {
        self.bytes.u8(INSTALL);
        self.bytes.u64(replica.0);
        self.bytes.u64(file.0);
        self.bytes.u64(last_file.0);
    }

    pub(crate) fn rename(&mut self, old: ReplicaId, new: ReplicaId) {
        self.bytes.u8(RENAME);
        self.bytes.u64(old.0);
        self.bytes.u64(new.0);
    }

    /// Gives the buffer back unused.
    pub(crate) fn into_scratch(self) -> Vec<u8> {
        self.bytes
    }

    /// Returns the encoded and padded group commit.
    pub(crate) fn finish(
        mut self,
        boot: u64,
        seq: u64,
        synced_through: u64,
        closing: bool,
    ) -> Vec<u8> {
        let len = self.bytes.len() as u64;
        let mut header = Vec::with_capacity(COMMIT_HEADER_LEN);
        header.raw(MAGIC);
        header.u32(0);
        header.u32(if closing { CLOSING } else { 0 });
        header.u64(boot);
        header.u64(seq);
        header.u64(synced_through);
        header.u64(len);
        self.bytes[..header.len()].copy_from_slice(&header);
        let crc = crc32fast::hash(&self.bytes[12..]);
        self.bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        self.bytes.resize(len.next_multiple_of(BLOCK) as usize, 0);
        self.bytes
    }
}

/// Parses a header without verifying the checksum. Returns `None` if no group commit starts here.
pub(crate) fn peek(bytes: &[u8]) -> Option<GroupCommitHeader> {
    let mut reader = Reader::new(bytes.get(..COMMIT_HEADER_LEN)?);
    let header = (|| {
        if reader.raw(8)? != MAGIC {
            return Err(Malformed("magic"));
        }
        reader.u32()?;
        Ok(GroupCommitHeader {
            closing: reader.u32()? & CLOSING != 0,
            boot: reader.u64()?,
            seq: reader.u64()?,
            synced_through: reader.u64()?,
            len: reader.u64()?,
        })
    })();
    header.ok().filter(|h| h.len >= COMMIT_HEADER_LEN as u64)
}

/// Verifies a group commit's checksum. `bytes` must have exactly the length given in the header.
pub(crate) fn is_intact(bytes: &[u8]) -> bool {
    bytes.len() >= COMMIT_HEADER_LEN && bytes[8..12] == crc32fast::hash(&bytes[12..]).to_le_bytes()
}

/// Calls `each` with every record of an intact group commit.
///
/// # Errors
/// [`Malformed`] for an unknown record, which is never skipped.
pub(crate) fn for_each_record<'a>(
    bytes: &'a [u8],
    mut each: impl FnMut(Record<'a>),
) -> Result<(), Malformed> {
    let mut reader = Reader::new(bytes);
    reader.raw(COMMIT_HEADER_LEN)?;
    while !reader.is_empty() {
        let record = match reader.u8()? {
            FRAME => Record::Frame {
                file: FileId(reader.u64()?),
                pos: reader.u64()?,
                bytes: reader.blob()?,
            },
            HARD_STATE => Record::HardState {
                replica: ReplicaId(reader.u64()?),
                state: HardState {
                    term: reader.u64()?,
                    vote: reader.u64()?,
                    commit: reader.u64()?,
                },
            },
            DIRECT_SYNCED => Record::DirectSynced {
                file: FileId(reader.u64()?),
                upto: reader.u64()?,
            },
            GROUPED_SYNC => Record::GroupedSync {
                file: FileId(reader.u64()?),
                from: reader.u64()?,
                upto: reader.u64()?,
            },
            NEW_FILE => Record::NewFile {
                header: FileHeader::decode(reader.raw(file_header::ENCODED_LEN)?)
                    .map_err(|_| Malformed("file header"))?,
            },
            CREATE => Record::Create {
                spec: ReplicaSpec {
                    replica: ReplicaId(reader.u64()?),
                    topic: reader.uuid()?,
                    partition: reader.u32()?,
                },
            },
            INSTALL => Record::Install {
                replica: ReplicaId(reader.u64()?),
                file: FileId(reader.u64()?),
                last_file: FileId(reader.u64()?),
            },
            REMOVE => Record::Remove {
                replica: ReplicaId(reader.u64()?),
            },
            RENAME => Record::Rename {
                old: ReplicaId(reader.u64()?),
                new: ReplicaId(reader.u64()?),
            },
            _ => return Err(Malformed("unknown record")),
        };
        each(record);
    }
    Ok(())
}
