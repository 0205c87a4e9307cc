//! Reconstructs logs from their segments when the checkpoint tables or the journal are lost.
//!
//! Each segment names its replica and predecessor, and its frames form a hash chain. A log can thus
//! be recovered up to its last intact frame, but later entries may be missing
//! ([`super::RecoveryReport::ends_lost`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use uuid::Uuid;

use super::files::{Listing, Paths};
use super::replica::{Replay, empty_row};
use crate::disk::{Disk, OpenMode};
use crate::error::{Error, FrameFault, Result, is_unreadable};
use crate::files::Shared;
use crate::format::decision::Decision;
use crate::format::effects::{Effects, Payload};
use crate::format::file_header::{ENCODED_LEN, FIRST_FRAME, FileHeader, HeaderFault};
use crate::format::footer::Footer;
use crate::format::frame::{EntryKind, FrameHeader};
use crate::format::journal::encoding::Record;
use crate::format::journal::ring::Ring;
use crate::format::kind::SegmentKind;
use crate::format::position::LogPosition;
use crate::format::scan::FrameScan;
use crate::format::table::{Table, TableFile, TableReplica};
use crate::format::terms::TermRuns;
use crate::format::tier::TierPointer;
use crate::ids::{FileId, ReplicaId};

/// A segment file found on disk.
#[derive(Debug)]
struct FoundFile {
    header: FileHeader,
    len: u64,
    footer: Option<Footer>,
}

impl FoundFile {
    /// The footer, if this is a complete compacted segment.
    fn compacted(&self) -> Option<&Footer> {
        self.footer
            .as_ref()
            .filter(|footer| footer.kind.is_compacted())
    }

    /// Whether a snapshot or compaction produced the segment. It may never have become part of the
    /// log.
    fn is_installed_or_compacted(&self) -> bool {
        self.header.continues_from.file == FileId::ELSEWHERE
    }
}

/// Fails unless the file with this name may be ignored because it cannot be read.
pub(crate) type GiveUp<'a> = &'a dyn Fn(&str) -> Result<()>;

/// The segments in creation order. Those without an intact header are included only with `footers`,
/// and only if their successors identify them.
fn files(
    disk: &dyn Disk,
    paths: &Paths,
    footers: bool,
    give_up: GiveUp<'_>,
) -> Result<Vec<FoundFile>> {
    let (mut found, mut headless) = (Vec::new(), Vec::new());
    for (id, path) in paths {
        let name = path.display().to_string();
        let io = || Error::io(format!("reading {name}"));
        let file = disk.open(path, OpenMode::ReadOnly).map_err(io())?;
        let mut bytes = [0; ENCODED_LEN];
        let read = match file.read_at(0, &mut bytes) {
            Err(error) if is_unreadable(&error) => give_up(&name).map(|()| 0)?,
            read => read.map_err(io())?,
        };
        match FileHeader::decode(&bytes[..read]) {
            Ok(header) => found.push(FoundFile {
                header,
                len: file.len().map_err(io())?,
                footer: match footers {
                    true => Footer::read(&*file, &name)?,
                    false => None,
                },
            }),
            Err(HeaderFault::Version(version)) => {
                return Err(Error::NewerFormat {
                    what: name,
                    found: version,
                    known: crate::format::file_header::VERSION,
                });
            }
            Err(HeaderFault::Bad) if footers => {
                // A reused file may still have the footer of its earlier segment.
                let footer = Footer::read(&*file, &name)?.filter(|at| at.last.file == *id);
                headless.push((*id, file.len().map_err(io())?, footer));
            }
            // The log is recovered only up to this segment.
            Err(HeaderFault::Bad) => {}
        }
    }
    // Each header that is inferred may identify another segment.
    while let Some((at, header)) = (headless.iter().enumerate().rev())
        .find_map(|(at, (id, _, footer))| Some((at, infer_header(&found, *id, footer.as_ref())?)))
    {
        let (_, len, footer) = headless.remove(at);
        let place = found.partition_point(|file| file.header.id < header.id);
        found.insert(
            place,
            FoundFile {
                header,
                len,
                footer,
            },
        );
    }
    Ok(found)
}

/// The header of a segment that another one continues. Without this segment, its successor would
/// look like the first one after a trim, and nobody would miss the earlier records.
fn infer_header(found: &[FoundFile], id: FileId, footer: Option<&Footer>) -> Option<FileHeader> {
    let follows = |file: &&FoundFile| {
        let from = file.header.continues_from;
        let is_end = |last: LogPosition| (last.index, last.chain) == (from.index, from.chain);
        from.file == id
            || footer.is_some_and(|at| at.first.index < at.last.index && is_end(at.last))
    };
    let next = found.iter().find(follows)?.header;
    let before_next = || {
        let of_log = found.iter().filter(|file| file.header.spec == next.spec);
        let ends = of_log.filter_map(|file| Some(file.footer.as_ref()?.last));
        let earlier = ends.filter(|last| last.index < next.continues_from.index);
        earlier.max_by_key(|last| last.index).unwrap_or_default()
    };
    Some(FileHeader {
        id,
        spec: next.spec,
        continues_from: footer.map_or_else(before_next, |footer| footer.first),
    })
}

/// Replaces lost journal records: adds the segments created since the checkpoint, and their maximum
/// extents.
pub(super) fn reconstruct_records(
    shared: &Shared,
    listing: &Listing,
    table: &Table,
    replay: &mut Replay<'_>,
) -> Result<()> {
    // The replay state also reflects snapshots installed since the checkpoint.
    replay.table_is_later = true;
    for file in files(&*shared.disk, &listing.files, false, &|name| {
        shared.give_up(name)
    })? {
        let header = file.header;
        // An older segment that no replica lists is obsolete. A snapshot segment is live only with
        // its install record; otherwise it may be merely staged.
        if header.id.0 >= table.next_file && !file.is_installed_or_compacted() {
            replay.record(&Record::Create { spec: header.spec })?;
            replay.record(&Record::NewFile { header })?;
        }
        replay.record(&Record::DirectSynced {
            file: header.id,
            upto: file.len,
        })?;
    }
    replay.order_new_files();
    Ok(())
}

/// Recovers the directory ID from the last log entry that contains it.
pub(super) fn identify(shared: &Shared, listing: &Listing) -> Result<Option<Uuid>> {
    let Some(identify) = &shared.options.identify else {
        return Ok(None);
    };
    let mut directory = None;
    for found in files(&*shared.disk, &listing.files, false, &|name| {
        shared.give_up(name)
    })? {
        if found.header.spec.replica != identify.replica {
            continue;
        }
        let path = &listing.files[&found.header.id];
        let name = path.display().to_string();
        let file = shared.disk.open(path, OpenMode::ReadOnly);
        let file = file.map_err(Error::io(format!("opening {name}")))?;
        let mut scan = FrameScan::new(&*file, name, found.len, false);
        let mut pos = FIRST_FRAME;
        while let Ok((header, payload)) = scan.frame(pos)? {
            directory = (identify.look)(header.kind, payload).or(directory);
            pos += header.frame_len();
        }
    }
    Ok(directory)
}

/// Rebuilds the checkpoint table from the segments, for a replay of the entire remaining journal.
/// Also returns a damaged segment that may hide the start of its log, a tier pointer or a
/// compaction decision. Repairing the segment would not restore those.
pub(crate) fn table(
    disk: &dyn Disk,
    paths: &Paths,
    directory: Uuid,
    journal: Option<Ring>,
    journal_bytes: u64,
    is_tiered: bool,
    give_up: GiveUp<'_>,
) -> Result<(Table, Option<String>)> {
    let mut logs: BTreeMap<ReplicaId, Vec<FoundFile>> = BTreeMap::new();
    for file in files(disk, paths, true, give_up)? {
        let replica_files = logs.entry(file.header.spec.replica).or_default();
        replica_files.push(file);
    }
    let oldest = journal.as_ref().map(Ring::oldest).transpose()?.flatten();
    // The high bits of a file ID hold the boot number.
    let max_id = paths.last_key_value().map_or(0, |(id, _)| id.0);
    let boot = max_id >> super::BOOT_SHIFT;
    let (from, seq, boot) = oldest.unwrap_or((0, 0, boot));
    let rows = logs
        .values()
        .map(|files| with_compacted(files, chain(files)));
    let mut replicas: Vec<_> = rows.filter_map(|files| row(&files)).collect();
    let mut doubtful = None;
    for row in &mut replicas {
        find_decision(disk, paths, row)?;
        doubtful = doubtful.or(find_log_start(disk, paths, row, is_tiered)?);
    }
    let table = Table {
        generation: 1,
        directory,
        boot,
        journal_from: from,
        journal_seq: seq,
        journal_bytes: match &journal {
            Some(ring) => ring.len(),
            None => journal_bytes,
        },
        next_file: max_id + 1,
        clean: false,
        replicas,
    };
    Ok((table, doubtful))
}

/// Restores a compacted log's last decision up to the commit position; the scan finds later ones. A
/// leader that lost the decision would let other replicas keep tombstones that it has removed.
fn find_decision(disk: &dyn Disk, paths: &Paths, row: &mut TableReplica) -> Result<()> {
    if row.files.iter().all(|file| file.kind.has_entries()) {
        return Ok(());
    }
    let uncompacted = row
        .files
        .iter()
        .rev()
        .take_while(|file| file.kind.has_entries());
    for listed in uncompacted.filter(|file| file.first.index < row.committed.index) {
        for_each_frame(disk, paths, listed, |header, payload| {
            if header.kind == EntryKind::Decision
                && header.index <= row.committed.index
                && let Some(decision) = Decision::decode(payload)
            {
                row.compaction.commit(header.index, &decision);
            }
        })?;
        if row.compaction.index > 0 {
            break;
        }
    }
    Ok(())
}

/// Restores the log start, which a trim may have moved into a segment, and the tier pointer. A tier
/// entry follows the records that it covers, so eviction never removes the newest one. Returns a
/// segment whose damage may hide such an entry.
fn find_log_start(
    disk: &dyn Disk,
    paths: &Paths,
    row: &mut TableReplica,
    is_tiered: bool,
) -> Result<Option<String>> {
    let (first, mut doubtful, mut damaged) = (row.log_start, None, None);
    let covers = |pointer: &TierPointer| pointer.log_start < first && pointer.local_start >= first;
    // Compaction removes the trim entries.
    let mut trimmed_to = row.compaction.decision.goal.start;
    for listed in row.files.iter().filter(|file| file.kind.has_entries()) {
        let first_lost = for_each_frame(disk, paths, listed, |header, payload| {
            let effects = Effects::of(header, Payload::whole(payload));
            let is_committed = header.index <= row.committed.index;
            if is_committed {
                trimmed_to = trimmed_to.max(effects.log_start.unwrap_or(0));
            }
            // The entry that allowed an eviction was committed, even if that is no longer recorded.
            if let Some(pointer) = effects.tier.filter(|_| is_tiered)
                && (is_committed || covers(&pointer) && !covers(&row.tier.pointer))
            {
                row.tier.commit(header.term, header.index, &pointer);
            }
        })?;
        if let Some(index) = first_lost {
            damaged = paths.get(&listed.id).map(|path| path.display().to_string());
            // Later entries take effect when they are committed again.
            doubtful = doubtful.or(damaged.clone().filter(|_| index <= row.committed.index));
        }
    }
    if covers(&row.tier.pointer) {
        row.log_start = row.tier.pointer.log_start;
    } else if is_tiered && first > 0 {
        doubtful = doubtful.or(damaged);
    }
    row.log_start = row.log_start.max(trimmed_to.min(row.committed.next_offset));
    Ok(doubtful)
}

/// Passes a segment's intact frames to `each`. Returns the index of the first damaged entry.
fn for_each_frame(
    disk: &dyn Disk,
    paths: &Paths,
    listed: &TableFile,
    mut each: impl FnMut(&FrameHeader, &[u8]),
) -> Result<Option<u64>> {
    let Some(path) = paths.get(&listed.id) else {
        return Ok(None);
    };
    let name = path.display().to_string();
    let file = disk.open(path, OpenMode::ReadOnly);
    let file = file.map_err(Error::io(format!("opening {name}")))?;
    let mut scan = FrameScan::new(&*file, name, listed.end, false).after(listed.first.index);
    let (mut pos, mut last, mut first_lost) = (FIRST_FRAME, listed.first.index, None);
    while pos < listed.end {
        let fault = match scan.frame(pos)? {
            Ok((header, payload)) => {
                each(&header, payload);
                (pos, last) = (pos + header.frame_len(), header.index);
                continue;
            }
            Err(fault) => fault,
        };
        let next = scan.next_intact(pos, last)?;
        // An unsealed segment ends in unused space.
        let is_written = scan.header(pos)?.is_ok() || fault == FrameFault::Unreadable;
        if next.is_some() || listed.sealed || is_written {
            first_lost = first_lost.or(Some(last + 1));
        }
        pos = next.map_or(listed.end, |(at, _)| at);
    }
    Ok(first_lost)
}

/// Selects and orders the log's uncompacted segments from all files of one replica.
fn chain(files: &[FoundFile]) -> Vec<&FoundFile> {
    let mut chain: Vec<&FoundFile> = Vec::new();
    for file in files
        .iter()
        .filter(|file| !file.is_installed_or_compacted())
    {
        // A segment that continues an earlier position truncates everything after that position.
        let before = file.header.continues_from.file;
        match chain
            .iter()
            .position(|candidate| candidate.header.id == before)
        {
            Some(at) => chain.truncate(at + 1),
            // The segment continues a snapshot that replaced the log.
            None => chain = snapshot_segments_up_to(files, before),
        }
        chain.push(file);
    }
    if chain.is_empty() {
        let ends = files.iter().filter_map(|file| file.footer.as_ref());
        let last = ends.max_by_key(|footer| footer.last.index);
        chain = last.map_or(chain, |footer| {
            snapshot_segments_up_to(files, footer.last.file)
        });
    }
    chain
}

/// Prepends compacted segments, which may replace leading uncompacted ones. Segments link by index
/// and chain hash. Replaced segments may still exist, so the sequence that reaches furthest back
/// wins, then the newest.
fn with_compacted<'a>(
    files: &'a [FoundFile],
    uncompacted: Vec<&'a FoundFile>,
) -> Vec<&'a FoundFile> {
    let begin = |file: &FoundFile| {
        (
            file.header.continues_from.index,
            file.header.continues_from.chain,
        )
    };
    let mut compacted: Vec<_> = files
        .iter()
        .filter_map(|file| Some((file.compacted()?.last, file)))
        .collect();
    compacted.retain(|(last, file)| file.header.continues_from.index < last.index);
    compacted.sort_by_key(|(last, file)| (last.index, file.header.id));
    // Maps each end position to the lowest reachable index and the segment that leads there.
    let mut routes: BTreeMap<(u64, u64), (u64, &FoundFile)> = BTreeMap::new();
    let reach = |routes: &BTreeMap<_, (u64, _)>, file| {
        routes
            .get(&begin(file))
            .map_or(begin(file).0, |route| route.0)
    };
    for (last, file) in compacted {
        let (end, reached) = ((last.index, last.chain), reach(&routes, file));
        if routes.get(&end).is_none_or(|known| reached <= known.0) {
            routes.insert(end, (reached, file));
        }
    }
    let Some(from) = (0..uncompacted.len())
        .rev()
        .min_by_key(|&at| reach(&routes, uncompacted[at]))
    else {
        return uncompacted;
    };
    let before = |file: &&FoundFile| routes.get(&begin(file)).map(|route| route.1);
    let mut chain: Vec<_> = std::iter::successors(before(&uncompacted[from]), before).collect();
    chain.reverse();
    chain.extend(&uncompacted[from..]);
    chain
}

/// The segments of a snapshot up to `last`. They link by preceding entry, not by file ID.
fn snapshot_segments_up_to(files: &[FoundFile], last: FileId) -> Vec<&FoundFile> {
    let shipped = || {
        files
            .iter()
            .filter(|file| file.is_installed_or_compacted() && file.compacted().is_none())
    };
    let mut chain = Vec::new();
    let mut next = shipped().find(|file| file.header.id == last);
    while let Some(file) = next {
        chain.push(file);
        let first = file.header.continues_from;
        next = shipped().find(|candidate| {
            let last = candidate.footer.as_ref().map(|footer| footer.last);
            // Require a non-empty segment, so that none is visited twice.
            last.is_some_and(|last| {
                (last.index, last.chain) == (first.index, first.chain)
                    && candidate.header.continues_from.index < last.index
            })
        });
    }
    chain.reverse();
    chain
}

/// Builds the checkpoint row for these segments. Entries after its commit position are scanned
/// later.
fn row(chain: &[&FoundFile]) -> Option<TableReplica> {
    let first = chain.first()?;
    let mut row = empty_row(first.header.spec);
    let ends = chain.iter().zip(chain.iter().skip(1));
    let ends = ends.map(|(file, next)| match &file.footer {
        Some(footer) if next.is_installed_or_compacted() || footer.kind.is_compacted() => {
            footer.last.pos
        }
        _ => next.header.continues_from.pos,
    });
    let last_end = |last: &&FoundFile| last.footer.as_ref().map_or(last.len, |at| at.last.pos);
    let ends = ends.chain(chain.last().map(|last| last_end(last).max(FIRST_FRAME)));
    row.files = chain
        .iter()
        .zip(ends)
        .map(|(file, end)| TableFile {
            id: file.header.id,
            first: file.header.continues_from,
            end,
            // An earlier recovery may have ended the segment before its footer.
            sealed: (file.footer.as_ref()).is_some_and(|footer| footer.last.pos == end),
            kind: file
                .compacted()
                .map_or(SegmentKind::Uncompacted, |footer| footer.kind),
        })
        .collect();
    let begins = first.header.continues_from;
    let last_compacted = chain.iter().rev().find_map(|file| file.compacted());
    if begins.index == 0 && last_compacted.is_none() {
        return Some(row);
    }
    // Earlier membership and producer state exist only in footers.
    let sealed = chain.iter().zip(&row.files).filter(|(_, file)| file.sealed);
    let mut footers = sealed.rev().filter_map(|(file, _)| file.footer.as_ref());
    let known = footers.find(|footer| footer.membership.index > 0);
    row.log_start = begins.next_offset;
    // Compacted segments have no Raft entries to scan.
    let ends = known
        .into_iter()
        .chain(last_compacted)
        .map(|footer| footer.last);
    row.committed = ends.max_by_key(|last| last.index).unwrap_or(begins);
    row.tail = row.committed;
    row.hard.commit = row.committed.index;
    row.terms = TermRuns::of_positions(row.files.iter().map(|file| &file.first), &row.committed);
    if let Some(footer) = known {
        let mut producers = Vec::new();
        footer.producers.encode(&mut producers);
        row.producers = Arc::new(producers);
        row.membership = footer.membership.clone();
    }
    Some(row)
}

/// Whether the logs match the checkpoint table, which may have come from another directory.
pub(super) fn are_listed(table: &Table, listing: &Listing) -> bool {
    let mut files = table.replicas.iter().flat_map(|row| row.files.iter());
    let none = files.clone().next().is_none();
    none || files.any(|file| listing.files.contains_key(&file.id))
}
