//! The checkpoint table, which records the state of every replica so that earlier journal space can
//! be reused.
//!
//! Two files are written alternately, each with a generation and a checksum. Recovery uses the
//! intact one with the higher generation. See `docs/storage-format.md` for the layout.
//!
//! A row lists every live segment. Reading their headers instead would take seconds with many
//! partitions, and a missing file would silently change the log.

pub(crate) mod incremental;

use std::sync::Arc;

use uuid::Uuid;

use crate::disk::DiskFile;
use crate::error::{Error, Result, full_or};
use crate::format::codec::{Malformed, Put, Reader, versioned_crc};
use crate::format::decision::CompactionState;
use crate::format::kind::SegmentKind;
use crate::format::membership::Membership;
use crate::format::position::{HardState, LogPosition};
use crate::format::producers::{Producers, has_transactions};
use crate::format::terms::TermRuns;
use crate::format::tier::TierState;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};

const MAGIC: &[u8; 8] = b"TBLTABLE";
/// The checkpoint table version without transactions or compaction.
const PLAIN: u32 = 2;
/// The checkpoint table version with transactions but without compaction.
const WITH_TRANSACTIONS: u32 = 3;
/// The checkpoint table version with compaction but without tiered storage.
const WITH_COMPACTION: u32 = 4;
const WITH_TIERING: u32 = 5;
/// The version of a file with a series of changes; see [`incremental`].
const VERSION: u32 = 6;
/// The size in bytes of the header, which holds the magic number, version, checksum and length.
const HEAD_LEN: usize = 24;

/// Flags of a replica.
const TAIL_CLOSED: u8 = 1;
const BROKEN: u8 = 2;
const UNVERIFIED: u8 = 4;
/// Marks a segment as sealed and compacted.
const COMPACTED: u8 = 2;
/// Minimum space reserved for a checkpoint table, in bytes.
const SLOT_BYTES_MIN: u64 = 64 << 10;

/// A segment's entry in the checkpoint table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableFile {
    pub(crate) id: FileId,
    /// The log position just before the segment's first entry.
    pub(crate) first: LogPosition,
    /// The byte position after the last frame.
    pub(crate) end: u64,
    pub(crate) sealed: bool,
    /// Whether the segment is compacted.
    pub(crate) kind: SegmentKind,
}

/// One replica at the moment of the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableReplica {
    pub(crate) spec: ReplicaSpec,
    pub(crate) hard: HardState,
    pub(crate) log_start: i64,
    /// Whether the next append starts a new segment, because stray bytes may follow the tail.
    pub(crate) tail_closed: bool,
    /// Whether damage hides the last entry. Appends are then rejected, even after a restart.
    pub(crate) broken: bool,
    /// Whether terms or config entries were lost to damage.
    pub(crate) unverified: bool,
    /// The position after the last entry. All entries are durable once the checkpoint table is
    /// durable.
    pub(crate) tail: LogPosition,
    /// The position after the last committed entry.
    pub(crate) committed: LogPosition,
    /// Live segments in order.
    pub(crate) files: Vec<TableFile>,
    /// Producer state as of `committed`, encoded.
    pub(crate) producers: Arc<Vec<u8>>,
    /// Membership as of `committed`.
    pub(crate) membership: Membership,
    /// Terms of the entries up to `tail`.
    pub(crate) terms: TermRuns,
    /// The compaction state that matches `committed` and `files`.
    pub(crate) compaction: CompactionState,
    /// The tier pointer that covers the records between `log_start` and `files`.
    pub(crate) tier: TierState,
}

/// The contents of a checkpoint table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) generation: u64,
    pub(crate) directory: Uuid,
    pub(crate) boot: u64,
    /// The absolute journal position at which replay starts.
    pub(crate) journal_from: u64,
    /// The sequence number of the last group commit before `journal_from`.
    pub(crate) journal_seq: u64,
    /// The length of the journal ring in bytes.
    pub(crate) journal_bytes: u64,
    /// Files with a lower ID are obsolete unless a replica lists them.
    pub(crate) next_file: u64,
    /// Whether a clean shutdown wrote this checkpoint, so that no stray bytes follow the last entry
    /// of any log.
    pub(crate) clean: bool,
    pub(crate) replicas: Vec<TableReplica>,
}

impl Table {
    /// About the size of [`Table::encode`].
    pub(crate) fn estimated_bytes(&self) -> u64 {
        let rows = self.replicas.iter();
        rows.map(|row| {
            (256 + row.files.len() * (LogPosition::LEN + 17) + row.producers.len()) as u64
        })
        .sum()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let version = version_for(&self.replicas);
        encode_checked(MAGIC, version, |out| {
            self.encode_body(version, &self.replicas, out)
        })
    }

    fn encode_body(&self, version: u32, rows: &[TableReplica], out: &mut Vec<u8>) {
        out.u64(self.generation);
        out.uuid(self.directory);
        out.u64(self.boot);
        out.u64(self.journal_from);
        out.u64(self.journal_seq);
        out.u64(self.journal_bytes);
        out.u64(self.next_file);
        out.u8(u8::from(self.clean));
        out.u32(rows.len() as u32);
        for row in rows {
            row.encode(version, out);
        }
    }

    fn decode(version: u32, body: &[u8]) -> Result<Table, Malformed> {
        let mut reader = Reader::new(body);
        let mut table = Table {
            generation: reader.u64()?,
            directory: reader.uuid()?,
            boot: reader.u64()?,
            journal_from: reader.u64()?,
            journal_seq: reader.u64()?,
            journal_bytes: reader.u64()?,
            next_file: reader.u64()?,
            clean: reader.u8()? != 0,
            replicas: Vec::new(),
        };
        let count = reader.count(2 * LogPosition::LEN)?;
        table.replicas.reserve(count);
        for _ in 0..count {
            table
                .replicas
                .push(TableReplica::decode(version, &mut reader)?);
        }
        if reader.is_empty() {
            Ok(table)
        } else {
            Err(Malformed("bytes left over"))
        }
    }

    /// Overwrites one of the two checkpoint files with this table and syncs the file.
    pub(crate) fn write(&self, slot: &dyn DiskFile) -> Result<()> {
        let bytes = self.encode();
        Self::reserve(slot, bytes.len() as u64)?;
        Self::put(slot, &bytes)
    }

    /// Overwrites a checkpoint file with an encoded table and syncs the file. The space must
    /// already be reserved. Errors cannot be retried.
    pub(crate) fn put(slot: &dyn DiskFile, bytes: &[u8]) -> Result<()> {
        let context = || Error::io("writing the checkpoint table");
        // Writing part of a page would first read it, which fails on a bad sector.
        let mut pages = bytes.to_vec();
        let room = slot.len().map_err(context())? as usize;
        pages.resize(
            bytes
                .len()
                .next_multiple_of(4096)
                .min(room)
                .max(bytes.len()),
            0,
        );
        slot.write_at(0, &[&pages]).map_err(context())?;
        slot.sync().map_err(context())
    }

    /// Reserves space for a checkpoint table of `len` bytes, plus room for growth if available.
    ///
    /// # Errors
    /// [`Error::StorageFull`] changes nothing.
    pub(crate) fn reserve(slot: &dyn DiskFile, len: u64) -> Result<()> {
        let ample = len.next_power_of_two().max(SLOT_BYTES_MIN);
        let grown = match slot.reserve(0, ample) {
            Err(e) if e.kind() == std::io::ErrorKind::StorageFull => slot.reserve(0, len),
            other => other,
        };
        grown.map_err(|e| full_or(e, len, Error::io("reserving a checkpoint table")))
    }

    /// Reads a checkpoint file from the device. Returns `None` if it holds no intact table.
    ///
    /// # Errors
    /// I/O errors, and [`Error::NewerFormat`].
    pub(crate) fn read(slot: &dyn DiskFile, from_cache: bool) -> Result<Option<Table>> {
        let context = "the checkpoint table";
        let Some((version, body)) = read_checked(slot, MAGIC, context, from_cache)? else {
            return Ok(None);
        };
        if version == VERSION {
            return incremental::read(slot, &body, from_cache);
        }
        Table::decode(version, &body)
            .map(Some)
            .map_err(|m| Error::corrupt("the checkpoint table", m.0))
    }
}

/// The checkpoint row of an installed snapshot.
#[derive(Debug)]
pub(crate) struct InstallRow {
    pub(crate) row: TableReplica,
    /// The row's producers, decoded.
    pub(crate) producers: Producers,
}

const INSTALL_MAGIC: &[u8; 8] = b"TBLINSTL";

impl TableReplica {
    /// Encodes a snapshot install file, which holds its file ID and this row in the checkpoint
    /// table's format and version.
    pub(crate) fn encode_install(&self, file: FileId) -> Vec<u8> {
        let version = version_for(std::slice::from_ref(self));
        encode_checked(INSTALL_MAGIC, version, |out| {
            out.u64(file.0);
            self.encode(version, out);
        })
    }

    /// Reads an install file from the device. Returns `None` if it is damaged.
    ///
    /// # Errors
    /// I/O errors, and [`Error::NewerFormat`].
    pub(crate) fn read_install(file: &dyn DiskFile, id: FileId) -> Result<Option<TableReplica>> {
        let Some((version, body)) = read_checked(
            file,
            INSTALL_MAGIC,
            "the checkpoint row of an installed snapshot",
            false,
        )?
        else {
            return Ok(None);
        };
        let mut reader = Reader::new(&body);
        let row = reader.u64().and_then(|found| match found == id.0 {
            true => TableReplica::decode(version, &mut reader),
            false => Err(Malformed(
                "the row belongs to another snapshot installation",
            )),
        });
        Ok(row.ok().filter(|_| reader.is_empty()))
    }

    fn encode(&self, version: u32, out: &mut Vec<u8>) {
        out.u64(self.spec.replica.0);
        out.uuid(self.spec.topic);
        out.u32(self.spec.partition);
        out.u64(self.hard.term);
        out.u64(self.hard.vote);
        out.u64(self.hard.commit);
        out.i64(self.log_start);
        let flags = [
            (self.tail_closed, TAIL_CLOSED),
            (self.broken, BROKEN),
            (self.unverified, UNVERIFIED),
        ];
        let set = flags.iter().filter(|(is_set, _)| *is_set);
        out.u8(set.fold(0, |all, (_, flag)| all | flag));
        self.tail.encode(out);
        self.committed.encode(out);
        out.u32(self.files.len() as u32);
        for file in &self.files {
            out.u64(file.id.0);
            file.first.encode(out);
            out.u64(file.end);
            match file.kind.chain() {
                Some(chain) => {
                    out.u8(COMPACTED);
                    out.u64(chain);
                }
                None => out.u8(u8::from(file.sealed)),
            }
        }
        out.blob(&self.producers);
        out.blob(&self.membership.encode());
        self.terms.encode(out);
        if version > WITH_TRANSACTIONS {
            out.blob(&self.compaction.encode());
        }
        if version > WITH_COMPACTION {
            out.blob(&self.tier.encode());
        }
    }

    fn decode(version: u32, reader: &mut Reader<'_>) -> Result<TableReplica, Malformed> {
        let spec = ReplicaSpec {
            replica: ReplicaId(reader.u64()?),
            topic: reader.uuid()?,
            partition: reader.u32()?,
        };
        let hard = HardState {
            term: reader.u64()?,
            vote: reader.u64()?,
            commit: reader.u64()?,
        };
        let log_start = reader.i64()?;
        let flags = reader.u8()?;
        let tail = LogPosition::decode(reader)?;
        let committed = LogPosition::decode(reader)?;
        let count = reader.count(LogPosition::LEN + 17)?;
        let mut files = Vec::with_capacity(count);
        for _ in 0..count {
            let (id, first) = (FileId(reader.u64()?), LogPosition::decode(reader)?);
            let (end, form) = (reader.u64()?, reader.u8()?);
            files.push(TableFile {
                id,
                first,
                end,
                sealed: form != 0,
                kind: SegmentKind::from_chain(
                    (form == COMPACTED).then(|| reader.u64()).transpose()?,
                ),
            });
        }
        let producers = Arc::new(reader.blob()?.to_vec());
        let membership = Membership::decode(reader.blob()?)?;
        let terms = match version {
            1 => terms_of_version_1(&files, &committed),
            _ => TermRuns::decode(reader)?,
        };
        let compaction = if version > WITH_TRANSACTIONS {
            reader.blob()?
        } else {
            &[]
        };
        let tier = match version > WITH_COMPACTION {
            true => reader.blob()?,
            false => &[],
        };
        Ok(TableReplica {
            spec,
            hard,
            log_start,
            tail_closed: flags & TAIL_CLOSED != 0,
            broken: flags & BROKEN != 0,
            unverified: flags & UNVERIFIED != 0,
            tail,
            committed,
            files,
            producers,
            membership,
            terms,
            compaction: CompactionState::decode(compaction)
                .ok_or(Malformed("invalid compaction state"))?,
            tier: TierState::decode(tier).ok_or(Malformed("invalid tier state"))?,
        })
    }
}

/// The oldest format version that can represent these rows.
fn version_for(replicas: &[TableReplica]) -> u32 {
    let is_compacted = |row: &TableReplica| {
        row.compaction != CompactionState::default()
            || row
                .files
                .first()
                .is_some_and(|file| file.kind.is_compacted())
    };
    if replicas.iter().any(|row| row.tier.index > 0) {
        return WITH_TIERING;
    }
    if replicas.iter().any(is_compacted) {
        return WITH_COMPACTION;
    }
    let mut states = replicas.iter().map(|replica| &replica.producers);
    match states.any(|state| has_transactions(state)) {
        true => WITH_TRANSACTIONS,
        false => PLAIN,
    }
}

/// Encodes a checksummed file.
fn encode_checked(magic: &[u8; 8], version: u32, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![0; HEAD_LEN];
    body(&mut out);
    let mut head = Vec::with_capacity(HEAD_LEN);
    head.raw(magic);
    head.u32(version);
    head.u32(versioned_crc(version, &out[HEAD_LEN..]));
    head.u64(out.len() as u64);
    out[..HEAD_LEN].copy_from_slice(&head);
    out
}

/// Returns the version and body of a checksummed file, or `None` if it is damaged.
fn read_checked(
    file: &dyn DiskFile,
    wanted: &[u8; 8],
    name: &str,
    from_cache: bool,
) -> Result<Option<(u32, Vec<u8>)>> {
    let context = || Error::io(format!("reading {name}"));
    let read = |at: u64, buf: &mut [u8]| {
        let read = if from_cache {
            file.read_at(at, buf)
        } else {
            file.read_device_at(at, buf)
        };
        read.map_err(context())
    };
    let mut head = [0; HEAD_LEN];
    if read(0, &mut head)? != HEAD_LEN {
        return Ok(None);
    }
    let mut reader = Reader::new(&head);
    let fields =
        (|| Ok::<_, Malformed>((reader.raw(8)?, reader.u32()?, reader.u32()?, reader.u64()?)))();
    let Ok((magic, version, crc, len)) = fields else {
        return Ok(None);
    };
    if magic != wanted || len < HEAD_LEN as u64 || len > file.len().map_err(context())? {
        return Ok(None);
    }
    let mut bytes = vec![0; len as usize];
    if read(0, &mut bytes)? != bytes.len() || versioned_crc(version, &bytes[HEAD_LEN..]) != crc {
        return Ok(None);
    }
    if !(1..=VERSION).contains(&version) {
        return Err(Error::NewerFormat {
            what: name.into(),
            found: version,
            known: VERSION,
        });
    }
    bytes.drain(..HEAD_LEN);
    Ok(Some((version, bytes)))
}

/// Infers the terms up to the commit position from the segment positions. Recovery scans the later
/// entries.
fn terms_of_version_1(files: &[TableFile], committed: &LogPosition) -> TermRuns {
    let mut positions: Vec<LogPosition> = files.iter().map(|f| f.first).collect();
    if positions.is_empty() {
        positions.push(*committed);
    }
    TermRuns::of_positions(positions.iter(), committed)
}
