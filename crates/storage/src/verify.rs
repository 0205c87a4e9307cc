//! Offline, read-only verification of a data directory's frames, checksums, hash chains and
//! footers.
//!
//! Verification takes the directory lock, so no broker can be running. Any fault in data that the
//! checkpoint table covers is damage. After an unclean shutdown, later data depends on journal
//! replay: it is checked as far as its hash chain continues, and the rest is only counted.
//!
//! Invariant: memory use is bounded by one frame, one footer and the table.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use timberline_record::BatchHeader;
use uuid::Uuid;

use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Error, FrameFault, Result};
use crate::format::file_header::{ENCODED_LEN, FIRST_FRAME, FileHeader, HeaderFault};
use crate::format::footer::Footer;
use crate::format::frame::FrameHeader;
use crate::format::journal::encoding::{Record, for_each_record};
use crate::format::journal::ring::{Ring, Scan, ScanOptions};
use crate::format::position::LogPosition;
use crate::format::scan::FrameScan;
use crate::format::table::{Table, TableFile, TableReplica};
use crate::ids::{FileId, ReplicaId, ReplicaSpec};
use crate::store::external::{Candidate, Mismatch, read_location, read_position};
use crate::store::recovery::files::{self, Paths};
use crate::store::recovery::lost;

/// Maximum damaged ranges to list. The rest are counted in a note.
const DAMAGE_LISTED_MAX: usize = 10_000;

/// The names of the data directory's metadata files; see `docs/storage-format.md`.
const IDENTITY: &str = "identity";
const TABLES: [&str; 2] = ["table.0", "table.1"];
const JOURNAL: &str = "journal";
const LOGS: &str = "logs";
/// The byte offset of the directory ID in the identity file.
const IDENTITY_ID: usize = 16;

/// The contents of a data directory and the problems found in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The directory ID.
    pub directory: Uuid,
    /// The last stop was clean: everything is covered by the checkpoint table.
    pub clean: bool,
    /// The number of group commits that the next startup will replay.
    pub journal_cycles: u64,
    /// The results for every log in the checkpoint table.
    pub logs: Vec<VerifiedLog>,
    /// The damaged ranges.
    pub damage: Vec<VerifiedDamage>,
    /// Findings that are not damage.
    pub notes: Vec<String>,
}

/// One replica's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedLog {
    /// The replica's identity.
    pub spec: ReplicaSpec,
    /// The number of segments.
    pub files: u64,
    /// The number of intact frames.
    pub frames: u64,
    /// The number of records in the intact frames.
    pub records: u64,
    /// Bytes of frames checked.
    pub bytes: u64,
    /// The log start offset.
    pub log_start: i64,
    /// The offset after the last record in the checked frames.
    pub next_offset: i64,
    /// Bytes after the checkpoint that do not continue the log. Journal replay may still recover
    /// them.
    pub unverified_bytes: u64,
}

/// A damaged range of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedDamage {
    /// The file.
    pub file: String,
    /// The byte position in the file.
    pub position: u64,
    /// The number of unusable bytes.
    pub bytes: u64,
    /// The offsets `[from, to)` lost to this damage, if known.
    pub offsets: Option<(i64, i64)>,
    /// A description of the problem.
    pub what: String,
}

/// Verifies a data directory that no broker has open, reading all data once. Blocking.
///
/// # Errors
/// [`Error::Locked`], [`Error::NewerFormat`], [`Error::Corrupt`] if the directory's metadata files
/// are unreadable, I/O errors. Damaged logs are listed in the report instead.
pub fn verify_directory(disk: Arc<dyn Disk>, dir: &Path) -> Result<VerifyReport> {
    // Check first, because locking a missing directory would create a file.
    disk.list(dir).map_err(Error::io(format!(
        "reading the data directory {}",
        dir.display()
    )))?;
    let _lock = disk.lock(dir).map_err(|e| match e.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked {
            dir: dir.to_owned(),
        },
        _ => Error::io(format!("locking {}", dir.display()))(e),
    })?;
    let mut verifier = Verifier {
        disk: &*disk,
        dir,
        report: VerifyReport::default(),
        unlisted: 0,
        tails: BTreeMap::new(),
    };
    let present = verifier.list()?;
    let table = verifier.directory(&present)?;
    let mut live = BTreeSet::new();
    for replica in &table.replicas {
        live.extend(replica.files.iter().map(|file| file.id));
        verifier.replica(replica, &present)?;
    }
    verifier.check_unlisted_files(&table, &present, &live)?;
    let mut report = verifier.report;
    if verifier.unlisted > 0 {
        let more = format!("{} more damaged ranges are not listed", verifier.unlisted);
        report.notes.push(more);
    }
    Ok(report)
}

/// Describes damage to a file that affects no known offsets.
fn file_damage(path: PathBuf, what: &str) -> VerifiedDamage {
    VerifiedDamage {
        file: path.display().to_string(),
        position: 0,
        bytes: 0,
        offsets: None,
        what: what.to_owned(),
    }
}

struct Verifier<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    report: VerifyReport,
    unlisted: u64,
    /// The report index and tail position of each log that was not closed cleanly.
    tails: BTreeMap<ReplicaId, (usize, LogPosition)>,
}

/// A journal's ring, its path, and the group commit that it must reach.
type Journal = (Arc<dyn DiskFile>, PathBuf, u64);

/// The progress of a frame scan.
struct Walk {
    position: LogPosition,
    pos: u64,
    frames: u64,
    records: u64,
    bytes: u64,
}

impl Verifier<'_> {
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        self.disk
            .open(path, OpenMode::ReadOnly)
            .map_err(Error::io(format!("opening {}", path.display())))
    }

    fn damaged(&mut self, damage: VerifiedDamage) {
        if self.report.damage.len() < DAMAGE_LISTED_MAX {
            self.report.damage.push(damage);
        } else {
            self.unlisted += 1;
        }
    }

    /// Verifies the identity file, the checkpoint tables and the journal.
    fn directory(&mut self, present: &Paths) -> Result<Table> {
        let mut lost = false;
        let mut tables = Vec::new();
        for name in TABLES {
            let slot = match self.open(&self.dir.join(name)) {
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => None,
                other => match Table::read(&*other?, false) {
                    Err(error) if error.is_read_error() => None,
                    table => table?,
                },
            };
            match slot {
                Some(table) => tables.push(table),
                None => {
                    lost = true;
                    let note =
                        format!("{name} is missing or damaged; using the other checkpoint table");
                    self.report.notes.push(note);
                }
            }
        }
        let intact_tables = tables.len();
        let newest = tables.into_iter().max_by_key(|table| table.generation);
        let Some(mut table) = newest else {
            let what = "both checkpoint tables are damaged; checking the segments found on disk";
            self.damaged(file_damage(self.dir.join(TABLES[0]), what));
            let directory = self.identity()?.unwrap_or_default();
            self.report.directory = directory;
            let rebuilt = lost::table(self.disk, present, directory, None, 0, false, &|_| Ok(()));
            return rebuilt.map(|(table, _)| table);
        };
        self.report.directory = table.directory;
        if self.identity()? != Some(table.directory) {
            let what = "the directory ID does not match the checkpoint table";
            self.damaged(file_damage(self.dir.join(IDENTITY), what));
        }
        let Some((journal, path, position)) = self.find_journal(&table, intact_tables)? else {
            return Ok(table);
        };
        let ring = Ring::new(journal, table.journal_bytes, table.journal_from);
        let scan_options = ScanOptions::default();
        let scan = ring.scan(
            table.journal_from,
            table.journal_seq,
            table.boot,
            scan_options,
        )?;
        self.report.clean = table.clean && scan.commits.is_empty() && !lost;
        self.report.journal_cycles = scan.commits.iter().filter(|(c, _)| !c.closing).count() as u64;
        apply_truncations(&mut table, &scan);
        // Nothing follows the checkpoint table of a clean shutdown.
        let is_unreadable = scan.is_unreadable && (!table.clean || lost);
        let unreadable = (
            table.journal_from,
            format!("{} after this position", FrameFault::Unreadable),
        );
        if let Some((at, what)) = is_unreadable.then_some(unreadable).or(scan.damaged) {
            self.damaged(VerifiedDamage {
                file: path.display().to_string(),
                position: at % table.journal_bytes.max(1),
                bytes: 0,
                offsets: None,
                what,
            });
        } else if position > scan.seq {
            self.damaged(file_damage(
                path,
                &format!("the journal {}", Mismatch::Outdated),
            ));
        }
        Ok(table)
    }

    /// Returns the journal, or reports why an external one cannot be used.
    fn find_journal(&mut self, table: &Table, tables: usize) -> Result<Option<Journal>> {
        let path = self.dir.join(JOURNAL);
        let dir = match (self.open(&path), read_location(self.disk, self.dir)?) {
            (Err(error), Some(last)) if error.is_not_found() => last.journal_dir,
            (internal, _) => return Ok(Some((internal?, path, 0))),
        };
        let candidate = Candidate::open(self.disk, &dir, OpenMode::ReadOnly)?;
        let position = read_position(self.disk, self.dir)?;
        if let Some(mismatch) = candidate.mismatch(table, tables, position) {
            self.damaged(file_damage(
                candidate.path(),
                &format!("the journal {mismatch}; the broker does not start with it"),
            ));
            return Ok(None);
        }
        Ok(candidate
            .ring_file()
            .map(|file| (file, candidate.path(), position.map_or(0, |at| at.seq))))
    }

    /// Reads the directory ID from the identity file.
    fn identity(&self) -> Result<Option<Uuid>> {
        let path = self.dir.join(IDENTITY);
        let file = match self.open(&path) {
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                return Ok(None);
            }
            other => other?,
        };
        let mut bytes = [0; 32];
        let read = file.read_at(0, &mut bytes);
        let read = read.map_err(Error::io(format!("reading {}", path.display())))?;
        let id = Uuid::from_slice(&bytes[IDENTITY_ID..]).ok();
        Ok(id.filter(|_| read == bytes.len()))
    }

    /// Lists all segment files and reports any other files.
    fn list(&mut self) -> Result<Paths> {
        let mut present = Paths::new();
        let logs = self.dir.join(LOGS);
        let what = |path: &Path| Error::io(format!("listing {}", path.display()));
        for topic in self.disk.list(&logs).map_err(what(&logs))? {
            let dir = logs.join(&topic.name);
            if !topic.is_dir {
                self.report
                    .notes
                    .push(format!("{} is not a Timberline file", dir.display()));
                continue;
            }
            for entry in self.disk.list(&dir).map_err(what(&dir))? {
                let path = dir.join(&entry.name);
                match files::parse(&entry.name).filter(|_| !entry.is_dir) {
                    Some((id, true)) => {
                        present.insert(id, path);
                    }
                    // The next startup replays or deletes a snapshot install file.
                    Some(_) => {}
                    None => self
                        .report
                        .notes
                        .push(format!("{} is not a Timberline file", path.display())),
                }
            }
        }
        Ok(present)
    }

    fn replica(&mut self, replica: &TableReplica, present: &Paths) -> Result<()> {
        let mut log = VerifiedLog {
            spec: replica.spec,
            files: replica.files.len() as u64,
            frames: 0,
            records: 0,
            bytes: 0,
            log_start: replica.log_start,
            next_offset: replica.tail.next_offset,
            unverified_bytes: 0,
        };
        for (at, file) in replica.files.iter().enumerate() {
            let next = replica.files.get(at + 1).map(|next| next.first);
            let Some(path) = present.get(&file.id) else {
                self.damaged(VerifiedDamage {
                    file: format!("segment {}", file.id),
                    position: 0,
                    bytes: file.end,
                    offsets: Some((
                        file.first.next_offset,
                        next.unwrap_or(replica.tail).next_offset,
                    )),
                    what: "the file is missing".to_owned(),
                });
                continue;
            };
            let last = next.unwrap_or(replica.tail);
            self.segment(replica, file, last, next.is_none(), path, &mut log)?;
        }
        let at = self.report.logs.len();
        if !self.report.clean {
            self.tails
                .entry(replica.spec.replica)
                .or_insert((at, replica.tail));
        }
        self.report.logs.push(log);
        Ok(())
    }

    /// Checks a segment's header, checkpointed frames and footer, and any later frames of the last
    /// segment.
    fn segment(
        &mut self,
        replica: &TableReplica,
        file: &TableFile,
        last: LogPosition,
        is_last: bool,
        path: &Path,
        log: &mut VerifiedLog,
    ) -> Result<()> {
        let name = path.display().to_string();
        let handle = self.open(path)?;
        let offsets = Some((file.first.next_offset, last.next_offset));
        if let Some(what) = header_fault(&*handle, replica, file, &name)? {
            self.damaged(VerifiedDamage {
                file: name.clone(),
                position: 0,
                bytes: FIRST_FRAME,
                offsets,
                what,
            });
        }
        let walk = self.walk(&*handle, &name, file.first, file.end, last)?;
        log.frames += walk.frames;
        log.records += walk.records;
        log.bytes += walk.bytes;
        if file.sealed {
            self.footer(&*handle, &name, file, last)?;
        } else if is_last && !self.report.clean {
            let len = handle.len().map_err(Error::io(format!("reading {name}")))?;
            let position = LogPosition {
                file: file.id,
                ..walk.position
            };
            let (tail, damage) =
                scan_after_checkpoint(&*handle, &name, position, file.end, len, log)?;
            damage.into_iter().for_each(|damage| self.damaged(damage));
            self.tails
                .insert(replica.spec.replica, (self.report.logs.len(), tail));
        }
        Ok(())
    }

    /// Verifies a segment's frames up to `end`, all of which the checkpoint table covers.
    fn walk(
        &mut self,
        handle: &dyn DiskFile,
        name: &str,
        first: LogPosition,
        end: u64,
        last: LogPosition,
    ) -> Result<Walk> {
        let mut scan = FrameScan::new(handle, name.to_owned(), end, true);
        let mut walk = Walk {
            position: first,
            pos: FIRST_FRAME,
            frames: 0,
            records: 0,
            bytes: 0,
        };
        let mut after_damage = false;
        while walk.pos < end {
            let fault = match scan.frame(walk.pos)? {
                Ok((header, payload)) if after_damage || follows(&header, &walk.position) => {
                    walk.take(&header, payload);
                    after_damage = false;
                    continue;
                }
                Ok(_) => FrameFault::Chain,
                Err(fault) => fault,
            };
            let next = scan.next_intact(walk.pos, walk.position.index)?;
            let (to, offset) = match &next {
                Some((pos, header)) => (*pos, header.base_offset),
                None => (end, last.next_offset),
            };
            self.damaged(VerifiedDamage {
                file: name.to_owned(),
                position: walk.pos,
                bytes: to - walk.pos,
                offsets: Some((walk.position.next_offset, offset)),
                what: fault.to_string(),
            });
            walk.pos = to;
            after_damage = true;
        }
        Ok(walk)
    }

    fn footer(
        &mut self,
        handle: &dyn DiskFile,
        name: &str,
        file: &TableFile,
        last: LogPosition,
    ) -> Result<()> {
        let what = match Footer::read(handle, name)? {
            None => "the footer is missing or damaged; the segment can be read without it",
            Some(footer)
                if footer.last.pos != file.end
                    || footer.last.index != last.index
                    || footer.kind != file.kind =>
            {
                "the footer disagrees with the checkpoint table"
            }
            Some(_) => return Ok(()),
        };
        self.damaged(VerifiedDamage {
            file: name.to_owned(),
            position: file.end,
            bytes: 0,
            offsets: None,
            what: what.to_owned(),
        });
        Ok(())
    }

    /// Checks files that the checkpoint table does not list: obsolete files and files created since
    /// the checkpoint.
    fn check_unlisted_files(
        &mut self,
        table: &Table,
        present: &Paths,
        live: &BTreeSet<FileId>,
    ) -> Result<()> {
        let (mut dead, mut unknown) = (0, 0);
        for (id, path) in present.iter().filter(|(id, _)| !live.contains(id)) {
            if id.0 < table.next_file || self.report.clean {
                dead += 1;
            } else if !self.continues(*id, path)? {
                unknown += 1;
                self.check_readable(path)?;
            }
        }
        if dead > 0 {
            let note = format!(
                "{dead} files no longer belong to any log and will be deleted at the next startup"
            );
            self.report.notes.push(note);
        }
        if unknown > 0 {
            let note = format!(
                "{unknown} files are newer than the last checkpoint and do not continue any log on disk; recovery will check them at the next startup"
            );
            self.report.notes.push(note);
        }
        Ok(())
    }

    /// Reports a read error in a file that journal replay may make part of a log.
    fn check_readable(&mut self, path: &Path) -> Result<()> {
        let (handle, name) = (self.open(path)?, path.display().to_string());
        let len = handle.len().map_err(Error::io(format!("reading {name}")))?;
        match written_bytes(&*handle, &name, 0, len) {
            Err(error) if error.is_read_error() => {
                let what = FrameFault::Unreadable.to_string();
                self.damaged(file_damage(path.to_owned(), &what));
                Ok(())
            }
            read => read.map(drop),
        }
    }

    /// Checks a segment that continues a log or starts a new one.
    fn continues(&mut self, id: FileId, path: &Path) -> Result<bool> {
        let name = path.display().to_string();
        let handle = self.open(path)?;
        let Ok(header) = read_header(&*handle, &name)? else {
            return Ok(false);
        };
        let known = self.tails.get(&header.spec.replica).copied();
        let known = known.or_else(|| self.renamed(&header));
        let (at, tail) = match known {
            Some(known) => known,
            // The first segment of a log that is not yet in the checkpoint table.
            None if header.continues_from.file == FileId::NONE => {
                self.report.logs.push(VerifiedLog {
                    spec: header.spec,
                    files: 0,
                    frames: 0,
                    records: 0,
                    bytes: 0,
                    log_start: header.continues_from.next_offset,
                    next_offset: header.continues_from.next_offset,
                    unverified_bytes: 0,
                });
                (self.report.logs.len() - 1, header.continues_from)
            }
            None => return Ok(false),
        };
        let (cut, log) = (header.continues_from, &mut self.report.logs[at]);
        if header.id != id
            || !same_partition(&header.spec, &log.spec)
            || (cut.file, cut.pos, cut.index, cut.chain)
                != (tail.file, tail.pos, tail.index, tail.chain)
        {
            return Ok(false);
        }
        let len = handle.len().map_err(Error::io(format!("reading {name}")))?;
        let position = LogPosition { file: id, ..cut };
        let (tail, damage) =
            scan_after_checkpoint(&*handle, &name, position, FIRST_FRAME, len, log)?;
        log.files += 1;
        damage.into_iter().for_each(|damage| self.damaged(damage));
        self.tails.insert(header.spec.replica, (at, tail));
        Ok(true)
    }

    /// Finds the log that a segment continues when the segment's header names another replica of
    /// the same partition, as after a rename.
    fn renamed(&self, header: &FileHeader) -> Option<(usize, LogPosition)> {
        let mut tails = self.tails.values();
        let cut = &header.continues_from;
        let log = |at: usize| self.report.logs.get(at);
        let fits = |(at, tail): &&(usize, LogPosition)| {
            (cut.file, cut.pos, cut.chain) == (tail.file, tail.pos, tail.chain)
                && log(*at).is_some_and(|log| same_partition(&log.spec, &header.spec))
        };
        tails.find(fits).copied()
    }
}

impl Walk {
    fn take(&mut self, header: &FrameHeader, payload: &[u8]) {
        self.frames += 1;
        if header.kind.has_records() {
            self.records +=
                BatchHeader::decode(payload).map_or(0, |batch| batch.record_count as u64);
        }
        self.bytes += header.frame_len();
        self.pos += header.frame_len();
        self.position = LogPosition {
            pos: self.pos,
            index: header.index,
            term: header.term,
            chain: header.chain,
            next_offset: header.next_offset(),
            time_ms: header.append_time_ms,
            ..self.position
        };
    }
}

/// Removes the uncommitted entries that were truncated after the checkpoint, because a footer may
/// have replaced them. Every truncation starts a segment.
fn apply_truncations(table: &mut Table, journal: &Scan) {
    let mut ends = BTreeMap::new();
    for (_, bytes) in &journal.commits {
        // Records after an unknown one are ignored, which at worst reports too much.
        let _ = for_each_record(bytes, |record| {
            if let Record::NewFile { header } = record
                && header.id.0 >= table.next_file
            {
                ends.insert(header.continues_from.file, header.continues_from);
            }
        });
    }
    for replica in &mut table.replicas {
        let uncommitted = replica.committed.index..replica.tail.index;
        let truncation = replica.files.iter().enumerate().find_map(|(at, file)| {
            let end = ends.get(&file.id)?;
            uncommitted.contains(&end.index).then_some((at, *end))
        });
        if let Some((at, end)) = truncation {
            replica.files.truncate(at + 1);
            (replica.files[at].end, replica.tail) = (end.pos, end);
        }
    }
}

/// Checks the frames after the checkpoint as far as they continue the log. Returns the position
/// after them, and the read error that hides further ones.
fn scan_after_checkpoint(
    handle: &dyn DiskFile,
    name: &str,
    position: LogPosition,
    from: u64,
    len: u64,
    log: &mut VerifiedLog,
) -> Result<(LogPosition, Option<VerifiedDamage>)> {
    let mut scan = FrameScan::new(handle, name.to_owned(), len, true);
    let mut walk = Walk {
        position: LogPosition {
            pos: from,
            ..position
        },
        pos: from,
        frames: 0,
        records: 0,
        bytes: 0,
    };
    let mut is_unreadable = false;
    while walk.pos < len && !is_unreadable {
        match scan.frame(walk.pos)? {
            Ok((header, payload)) if follows(&header, &walk.position) => {
                walk.take(&header, payload)
            }
            Err(FrameFault::Unreadable) => is_unreadable = true,
            _ => break,
        }
    }
    log.frames += walk.frames;
    log.records += walk.records;
    log.bytes += walk.bytes;
    log.next_offset = walk.position.next_offset;
    log.unverified_bytes += match written_bytes(handle, name, walk.pos, len) {
        // Journal replay may need the sector.
        Err(error) if error.is_read_error() => {
            is_unreadable = true;
            len - walk.pos
        }
        written => written?,
    };
    let damage = is_unreadable.then(|| VerifiedDamage {
        file: name.to_owned(),
        position: walk.pos,
        bytes: len - walk.pos,
        offsets: None,
        what: FrameFault::Unreadable.to_string(),
    });
    Ok((walk.position, damage))
}

fn follows(header: &FrameHeader, position: &LogPosition) -> bool {
    header
        .check_follows(position.index, position.next_offset, position.chain)
        .is_ok()
}

/// Returns the defect in a segment's header, if any.
fn header_fault(
    handle: &dyn DiskFile,
    replica: &TableReplica,
    file: &TableFile,
    name: &str,
) -> Result<Option<String>> {
    Ok(match read_header(handle, name)? {
        Err(_) => Some("the segment header is missing or damaged".to_owned()),
        Ok(header)
            if header.id != file.id
                || !same_partition(&header.spec, &replica.spec)
                || header.continues_from != file.first =>
        {
            Some("the file's header disagrees with the checkpoint table".to_owned())
        }
        Ok(_) => None,
    })
}

/// A replica that was renamed keeps the files that it had.
fn same_partition(spec: &ReplicaSpec, other: &ReplicaSpec) -> bool {
    (spec.topic, spec.partition) == (other.topic, other.partition)
}

fn read_header(handle: &dyn DiskFile, name: &str) -> Result<Result<FileHeader, HeaderFault>> {
    let mut bytes = [0; ENCODED_LEN];
    let read = handle
        .read_at(0, &mut bytes)
        .map_err(Error::io(format!("reading {name}")))?;
    Ok(FileHeader::decode(&bytes[..read]))
}

/// The number of bytes from `from` to the last non-zero byte. Trailing zeros are preallocated
/// space.
fn written_bytes(handle: &dyn DiskFile, name: &str, from: u64, to: u64) -> Result<u64> {
    const STEP: usize = 1 << 20;
    let mut written = 0;
    let mut at = from;
    let mut buf = vec![0; STEP];
    while at < to {
        let want = (to - at).min(STEP as u64) as usize;
        let read = handle
            .read_at(at, &mut buf[..want])
            .map_err(Error::io(format!("reading {name}")))?;
        if read == 0 {
            break;
        }
        if let Some(last) = buf[..read].iter().rposition(|&byte| byte != 0) {
            written = at + last as u64 + 1 - from;
        }
        at += read as u64;
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::disk::FaultDisk;
    use crate::{EntryKind, HardState, LogConfig, RaftLog, Store, StoreOptions};

    const DIR: &str = "/data";

    fn run_pending_work(store: &Store) {
        loop {
            let work = store.begin_group_commit(false);
            if work.is_empty() {
                break;
            }
            for direct in work.direct {
                store.run_direct(&direct).unwrap();
                store.finish_direct(direct);
            }
            if let Some(group_commit) = work.group_commit {
                store.run_group_commit(&group_commit).unwrap();
                store.finish_group_commit(group_commit);
            }
        }
    }

    /// Creates a store with one log of commands, and returns both.
    fn filled(disk: &FaultDisk, entries: u64) -> (Store, Arc<RaftLog>) {
        let options = StoreOptions {
            journal_bytes: 1 << 20,
            directory_id: Some(Uuid::from_u128(1)),
            ..StoreOptions::default()
        };
        let disk = Arc::new(disk.clone()) as Arc<dyn Disk>;
        let store = Store::open(disk, Path::new(DIR), options).unwrap().store;
        let spec = ReplicaSpec {
            replica: ReplicaId(1),
            topic: Uuid::from_u128(7),
            partition: 0,
        };
        let log = store.create_replica(spec, LogConfig::default()).unwrap();
        log.set_hard_state(HardState {
            term: 1,
            vote: 1,
            commit: 0,
        });
        for n in 0..entries {
            let payload = Bytes::from(vec![n as u8 + 1; 100]);
            log.append(1, EntryKind::Command, payload, n as i64)
                .unwrap();
        }
        run_pending_work(&store);
        (store, log)
    }

    fn verify(disk: &FaultDisk) -> Result<VerifyReport> {
        verify_directory(Arc::new(disk.clone()), Path::new(DIR))
    }

    fn segment(disk: &FaultDisk) -> PathBuf {
        let logs = Path::new(DIR).join(LOGS);
        let topic = logs.join(&disk.list(&logs).unwrap()[0].name);
        topic.join(&disk.list(&topic).unwrap()[0].name)
    }

    #[test]
    fn a_directory_in_use_is_rejected() {
        let disk = FaultDisk::new(1);
        let (_store, _log) = filled(&disk, 1);
        assert!(matches!(verify(&disk), Err(Error::Locked { .. })));
    }

    #[test]
    fn frames_after_the_checkpoint_are_counted_and_the_rest_is_not_damage() {
        let disk = FaultDisk::new(2);
        let (store, log) = filled(&disk, 5);
        drop((store, log));
        let report = verify(&disk).unwrap();
        assert!(!report.clean && report.damage.is_empty(), "{report:?}");
        assert_eq!(
            (report.logs.len(), report.logs[0].frames),
            (1, 5),
            "{report:?}"
        );
        assert_eq!(report.notes, [""; 0]);
    }

    #[test]
    fn entries_that_were_truncated_after_the_checkpoint_are_not_damage() {
        let disk = FaultDisk::new(4);
        let (store, log) = filled(&disk, 5);
        store.checkpoint_now(false).unwrap();
        log.truncate_after(3).unwrap();
        log.append(2, EntryKind::Command, "new".into(), 5).unwrap();
        run_pending_work(&store);
        log.commit_to(4);
        run_pending_work(&store);
        store.run_seal(store.begin_seal().unwrap()).unwrap();
        drop((store, log));
        let report = verify(&disk).unwrap();
        assert_eq!((report.damage, report.logs[0].frames), (vec![], 4));

        disk.overwrite_outside(&segment(&disk), FIRST_FRAME + 100, &[0xff])
            .unwrap();
        assert_eq!(verify(&disk).unwrap().damage.len(), 1);
    }

    #[test]
    fn every_flipped_byte_below_the_checkpoint_is_found_and_located() {
        let disk = FaultDisk::new(3);
        let (store, log) = filled(&disk, 5);
        log.commit_to(log.last_index());
        drop(log);
        drop(store);
        // Recovery ends with a checkpoint that covers all entries.
        let options = StoreOptions::default();
        let again = Arc::new(disk.clone()) as Arc<dyn Disk>;
        drop(Store::open(again, Path::new(DIR), options).unwrap());
        let report = verify(&disk).unwrap();
        assert!(report.damage.is_empty(), "{report:?}");
        assert_eq!(report.logs[0].frames, 5);
        let path = segment(&disk);
        let end = FIRST_FRAME + report.logs[0].bytes;
        // Each frame has a 64-byte header, a 100-byte payload and 4 bytes of padding. Flip one bit
        // at a time; damage outside the padding must be detected.
        let mut at = FIRST_FRAME;
        while at < end {
            let in_frame = (at - FIRST_FRAME) % 168;
            let file = disk.open(&path, OpenMode::Existing).unwrap();
            let mut byte = [0];
            file.read_at(at, &mut byte).unwrap();
            file.write_at(at, &[&[byte[0] ^ 0x10]]).unwrap();
            file.sync().unwrap();
            let damaged = verify(&disk).unwrap();
            if in_frame < 164 {
                assert_eq!(damaged.damage.len(), 1, "byte {at}: {damaged:?}");
                let found = &damaged.damage[0];
                assert!(
                    found.position <= at && at < found.position + found.bytes,
                    "byte {at}: {found:?}"
                );
            }
            file.write_at(at, &[&byte]).unwrap();
            file.sync().unwrap();
            at += 7;
        }
        assert!(verify(&disk).unwrap().damage.is_empty());
        disk.remove_file(&path).unwrap();
        assert!(verify(&disk).unwrap().damage[0].what.contains("missing"));
    }
}
