//! Replays the journal per replica to determine the live segments and their durable ranges.

mod cached;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use super::RecoveryReport;
use super::files::Listing;
use super::walk::{self, Link};
use crate::bugs::Bug;
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result, is_unreadable};
use crate::files::Shared;
use crate::files::bad_sectors::overwrite;
use crate::files::segment::Segment;
use crate::format::codec::Reader;
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::journal::encoding::Record;
use crate::format::kind::SegmentKind;
use crate::format::membership::{Membership, Memberships};
use crate::format::position::{HardState, LogPosition};
use crate::format::producers::Producers;
use crate::format::ranges::Ranges;
use crate::format::table::{Table, TableReplica};
use crate::ids::{FileId, ReplicaId, ReplicaSpec};
use crate::options::LogConfig;
use crate::raft::LogParts;
use crate::raft::producers::ProducerState;

/// The journal records of one replica.
struct ReplicaReplay<'a> {
    row: TableReplica,
    /// Segments created since the checkpoint, in order.
    new_files: Vec<FileHeader>,
    frames: Vec<(FileId, u64, &'a [u8])>,
    durable: BTreeMap<FileId, Ranges>,
    /// See [`Link::may_be_torn_from`].
    may_be_torn_from: BTreeMap<FileId, u64>,
    /// Whether the log needs a scan because it has new or uncommitted entries.
    touched: bool,
}

/// The journal records, grouped by replica.
pub(crate) struct Replay<'a> {
    shared: &'a Arc<Shared>,
    listing: &'a Listing,
    clean: bool,
    /// Whether the checkpoint table describes the state after the replayed records instead of
    /// before them.
    pub(crate) table_is_later: bool,
    replicas: BTreeMap<ReplicaId, ReplicaReplay<'a>>,
    owners: BTreeMap<FileId, ReplicaId>,
    /// Snapshot install files that the journal references. A replay from the other checkpoint table
    /// may need them again.
    referenced_installs: Vec<FileId>,
    damage: Vec<String>,
}

/// The result of replaying the journal.
pub(crate) struct Recovered {
    pub(crate) logs: Vec<(ReplicaSpec, LogParts)>,
    /// Files that belong to no log.
    pub(crate) dead: Vec<Arc<Segment>>,
    /// Files that become obsolete once no checkpoint table needs the replayed group commits.
    pub(crate) pending_deletion: Vec<Arc<Segment>>,
}

impl<'a> Replay<'a> {
    /// `clean` means that nothing was written after the checkpoint table.
    pub(crate) fn new(
        shared: &'a Arc<Shared>,
        table: &Table,
        clean: bool,
        listing: &'a Listing,
    ) -> Self {
        let mut replay = Replay {
            shared,
            listing,
            clean,
            table_is_later: false,
            replicas: BTreeMap::new(),
            owners: BTreeMap::new(),
            referenced_installs: Vec::new(),
            damage: Vec::new(),
        };
        for row in &table.replicas {
            replay.begin(row.clone());
        }
        replay
    }

    fn begin(&mut self, row: TableReplica) {
        let mut durable: BTreeMap<FileId, Ranges> = BTreeMap::new();
        for file in &row.files {
            self.owners.insert(file.id, row.spec.replica);
            durable
                .entry(file.id)
                .or_default()
                .add(FIRST_FRAME, file.end);
        }
        let replayed = ReplicaReplay {
            touched: row.committed.index < row.tail.index,
            row,
            new_files: Vec::new(),
            frames: Vec::new(),
            may_be_torn_from: BTreeMap::new(),
            durable,
        };
        self.replicas.insert(replayed.row.spec.replica, replayed);
    }

    /// Applies one journal record. Records of unknown replicas or segments are ignored, because
    /// every live replica and segment is in the checkpoint table or has a creation record.
    ///
    /// # Errors
    /// I/O errors, and [`Error::NewerFormat`].
    pub(crate) fn record(&mut self, record: &Record<'a>) -> Result<()> {
        match *record {
            Record::Install {
                replica,
                file,
                last_file,
            } => self.install(replica, file, last_file)?,
            Record::Create { spec } => {
                if !self.replicas.contains_key(&spec.replica) {
                    self.begin(empty_row(spec));
                }
            }
            Record::Remove { replica } => {
                self.replicas.remove(&replica);
            }
            Record::Rename { old, new } => self.rename(old, new),
            Record::HardState { replica, state } => {
                if let Some(replayed) = self.replicas.get_mut(&replica) {
                    let commit = replayed.row.hard.commit.max(state.commit);
                    replayed.row.hard = state;
                    replayed.row.hard.commit = commit;
                }
            }
            Record::NewFile { header } => {
                let later = self.table_is_later;
                if let Some(replayed) = self.replicas.get_mut(&header.spec.replica)
                    // Skip a segment that was truncated or replaced by a snapshot.
                    && !(later && replayed.row.files.iter().any(|file| file.kind.has_entries() && file.id > header.id))
                    && self.owners.insert(header.id, header.spec.replica).is_none()
                {
                    replayed.new_files.push(header);
                    replayed.touched = true;
                }
            }
            Record::Frame { file, pos, bytes } => {
                if let Some(replayed) = self.replica_of(file) {
                    replayed.frames.push((file, pos, bytes));
                    replayed.touched = true;
                }
            }
            Record::DirectSynced { file, upto } => {
                if let Some(replayed) = self.replica_of(file) {
                    replayed
                        .durable
                        .entry(file)
                        .or_default()
                        .add(FIRST_FRAME, upto);
                    replayed
                        .may_be_torn_from
                        .entry(file)
                        .and_modify(|from| *from = upto.max(*from));
                    replayed.touched = true;
                }
            }
            Record::GroupedSync { file, from, upto } => {
                if let Some(replayed) = self.replica_of(file) {
                    let durable = replayed.durable.entry(file).or_default();
                    replayed
                        .may_be_torn_from
                        .entry(file)
                        .or_insert(durable.end_at(from));
                    durable.add(from, upto);
                    replayed.touched = true;
                }
            }
        }
        Ok(())
    }

    /// Replaces the log with a snapshot, unless the checkpoint table already reflects the
    /// installation.
    fn install(&mut self, replica: ReplicaId, file: FileId, last_file: FileId) -> Result<()> {
        self.referenced_installs.push(file);
        let Some(replayed) = self.replicas.get_mut(&replica) else {
            return Ok(());
        };
        if replayed.row.files.iter().any(|f| f.id == last_file) {
            return Ok(());
        }
        let path = self.shared.install_path(&replayed.row.spec, file);
        let row = match self.shared.disk.open(&path, OpenMode::Existing) {
            Ok(handle) => match TableReplica::read_install(&*handle, file) {
                Err(error) if error.is_read_error() => {
                    self.shared.give_up(path.display().to_string())?;
                    None
                }
                row => row?,
            },
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
            Err(e) => return Err(Error::io(format!("opening {}", path.display()))(e)),
        };
        match row.filter(|row| row.spec == replayed.row.spec) {
            Some(row) => {
                let owned = row.files.iter().map(|f| (f.id, replica));
                self.owners.extend(owned);
                replayed.replace(row, self.shared.has_bug(Bug::KeepReplaced));
            }
            None => {
                // The previous log was replaced and must not be used.
                replayed.row.broken = true;
                let reason = format!(
                    "{}: the checkpoint row of an installed snapshot is missing or damaged",
                    path.display()
                );
                self.damage.push(reason);
            }
        }
        Ok(())
    }

    /// Reassigns a log to a new replica ID, unless the checkpoint table already reflects the
    /// rename.
    fn rename(&mut self, old: ReplicaId, new: ReplicaId) {
        if self.replicas.contains_key(&new) {
            return;
        }
        if let Some(mut replayed) = self.replicas.remove(&old) {
            replayed.row.spec.replica = new;
            let files = self.owners.values_mut().filter(|owner| **owner == old);
            files.for_each(|owner| *owner = new);
            self.replicas.insert(new, replayed);
        }
    }

    /// Sorts new segments by creation order, since only some may come from the journal.
    pub(super) fn order_new_files(&mut self) {
        for replayed in self.replicas.values_mut() {
            replayed.new_files.sort_by_key(|header| header.id);
        }
    }

    fn replica_of(&mut self, file: FileId) -> Option<&mut ReplicaReplay<'a>> {
        let owner = self.owners.get(&file)?;
        self.replicas.get_mut(owner)
    }

    /// Builds the logs and lists the files that belong to none of them.
    pub(crate) fn finish(self, ends_lost: bool, report: &mut RecoveryReport) -> Result<Recovered> {
        let Replay {
            shared,
            listing,
            clean,
            replicas,
            referenced_installs: named_installs,
            damage,
            ..
        } = self;
        report.damage.extend(damage);
        let mut logs = Vec::new();
        let mut live = BTreeMap::new();
        for replayed in replicas.into_values() {
            let spec = replayed.row.spec;
            let mut parts = replayed.finish(shared, listing, (clean, ends_lost), report)?;
            if ends_lost {
                // A sole replica may accept the recovered log and continue.
                match shared.options.alone {
                    true => parts.unverified.get_or_insert_with(lost_tail_reason),
                    false => parts.broken.get_or_insert_with(lost_tail_reason),
                };
            }
            for file in &parts.files {
                live.insert(file.id, ());
            }
            logs.push((spec, parts));
        }
        let file = |(id, path): (&FileId, &PathBuf)| {
            let path = path.clone();
            Arc::new(Segment::existing(
                *id,
                LogPosition::default(),
                path,
                0,
                false,
                0,
            ))
        };
        let dead_files = listing
            .files
            .iter()
            .filter(|(id, _)| !live.contains_key(id));
        let (named, stray): (Vec<_>, Vec<_>) = listing
            .installs
            .iter()
            .partition(|(id, _)| named_installs.contains(id));
        Ok(Recovered {
            logs,
            dead: dead_files.chain(stray).map(file).collect(),
            pending_deletion: named.into_iter().map(file).collect(),
        })
    }
}

impl<'a> ReplicaReplay<'a> {
    /// Replaces the log's state with an installed snapshot's checkpoint row, keeping the term and
    /// vote.
    fn replace(&mut self, row: TableReplica, keep_replaced: bool) {
        let before = std::mem::replace(&mut self.row, row);
        let installed = self.row.committed.index;
        self.row.hard = HardState {
            commit: before.hard.commit.max(installed),
            ..before.hard
        };
        self.row.log_start = self.row.log_start.max(before.log_start);
        if keep_replaced {
            self.row.tail_closed = false;
        } else {
            self.new_files.clear();
            self.frames.clear();
            self.durable.clear();
        }
        for file in &self.row.files {
            let durable = self.durable.entry(file.id).or_default();
            durable.add(FIRST_FRAME, file.end);
        }
        self.touched = keep_replaced;
    }

    fn finish(
        mut self,
        shared: &Arc<Shared>,
        listing: &Listing,
        (clean, ends_lost): (bool, bool),
        report: &mut RecoveryReport,
    ) -> Result<LogParts> {
        let producers = Producers::decode(&mut Reader::new(&self.row.producers))
            .map_err(|m| Error::corrupt("the checkpoint table's producer state", m.0))?;
        let links = self.links();
        if let Some(link) = links.first().filter(|link| link.first.index == 0)
            && self.row.committed.index == 0
        {
            // A restored log starts at a later offset.
            self.row.committed.next_offset = link.first.next_offset;
        }
        let segments = self.segments(shared, &links);
        for (at, segment) in segments.iter().enumerate() {
            if !listing.files.contains_key(&segment.id) && links[at].header.is_none() {
                self.file_is_missing(segment, links.get(at + 1), report);
            } else {
                self.restore_file(shared, listing, segment, &links[at], report)?;
            }
        }
        if shared.has_bug(Bug::ForgetMembership) {
            self.row.membership = Membership::default();
        }
        let open = open_file(&links, &segments).filter(|_| !ends_lost);
        let mut parts = if self.touched {
            report.logs_scanned += 1;
            let outcome = walk::walk(
                shared,
                &self.row,
                &links,
                &segments,
                &self.durable,
                ends_lost,
                report,
            )?;
            self.walked(shared, outcome, segments, producers)
        } else {
            self.untouched(segments, producers, clean)
        };
        parts.may_reopen =
            parts.tail_closed && parts.broken.is_none() && open == Some(parts.tail.file);
        Ok(parts)
    }

    /// Returns the live segments and their end positions, from the checkpoint table and the
    /// journal's new segments. The latest truncation wins, even if it precedes the checkpointed end
    /// of the log.
    fn links(&self) -> Vec<Link> {
        let mut links: Vec<Link> = self.row.files.iter().map(Link::of_table).collect();
        if let Some(active) = links.last_mut().filter(|_| !self.row.tail_closed) {
            // Entries appended after the checkpoint extend the active segment.
            active.end = u64::MAX;
        }
        for header in &self.new_files {
            let cut = header.continues_from;
            let joined = links.iter().position(|l| l.id == cut.file);
            if let Some(at) = joined {
                links.truncate(at + 1);
                links[at].sealed &= links[at].end <= cut.pos || links[at].kind.is_compacted();
                links[at].end = cut.pos;
            } else if cut.file == FileId::NONE
                || links.is_empty()
                || links[0].first.index == cut.index && links[0].first.chain == cut.chain
            {
                // The segment starts at the log's first entry, and its predecessor was deleted.
                links.clear();
            } else {
                continue;
            }
            links.push(Link {
                id: header.id,
                first: cut,
                end: u64::MAX,
                sealed: false,
                kind: SegmentKind::Uncompacted,
                header: Some(*header),
                may_be_torn_from: None,
            });
        }
        for link in &mut links {
            link.may_be_torn_from = self.may_be_torn_from.get(&link.id).copied();
        }
        links
    }

    fn segments(&self, shared: &Shared, links: &[Link]) -> Vec<Arc<Segment>> {
        let map_len = LogConfig::default().segment_bytes;
        let segment = |link: &Link| {
            let path = shared.segment_path(&self.row.spec, link.id);
            let known = self
                .durable
                .get(&link.id)
                .and_then(Ranges::end)
                .unwrap_or(FIRST_FRAME);
            let end = link.end.min(known.max(self.frames_end(link.id)));
            Arc::new(
                Segment::existing(link.id, link.first, path, end, link.sealed, map_len)
                    .with_kind(link.kind),
            )
        };
        links.iter().map(segment).collect()
    }

    fn frames_end(&self, file: FileId) -> u64 {
        let ends = self.frames.iter().filter(|f| f.0 == file);
        ends.map(|(_, pos, bytes)| pos + bytes.len() as u64)
            .max()
            .unwrap_or(0)
    }

    /// Writes a segment's journaled header and frames, recreating the file if necessary.
    fn restore_file(
        &mut self,
        shared: &Arc<Shared>,
        listing: &Listing,
        segment: &Arc<Segment>,
        link: &Link,
        report: &mut RecoveryReport,
    ) -> Result<()> {
        let io = || Error::io(format!("restoring {}", segment.name()));
        let write = |file: &dyn DiskFile, pos, bytes: &[u8]| match file.write_at(pos, &[bytes]) {
            Err(error) if is_unreadable(&error) => {
                shared.give_up(segment.name())?;
                overwrite(file, pos, bytes).map_err(io())
            }
            written => written.map_err(io()),
        };
        if link.header.is_some() {
            // The directory entry may be cached but not durable.
            if let Some(dir) = segment.path.parent() {
                shared.dirs.changed(dir);
            }
        }
        if let Some(header) = &link.header
            && !listing.files.contains_key(&link.id)
        {
            if let Some(dir) = segment.path.parent() {
                shared.create_topic_dir(dir)?;
            }
            let file = shared
                .disk
                .open(&segment.path, OpenMode::CreateOrOpen)
                .map_err(io())?;
            write(&*file, 0, &header.encode())?;
        } else if let Some(header) = &link.header {
            let file = shared
                .disk
                .open(&segment.path, OpenMode::Existing)
                .map_err(io())?;
            write(&*file, 0, &header.encode())?;
        }
        let mut ranges = Ranges::default();
        let mut wrote = false;
        for (_, pos, bytes) in self.frames.iter().filter(|f| f.0 == link.id) {
            let end = pos + bytes.len() as u64;
            if end <= link.end {
                let handle = segment.handle(shared)?;
                write(&*handle.file, *pos, bytes)?;
                ranges.add(*pos, end);
                report.frames += 1;
                wrote = true;
            }
            self.durable.entry(link.id).or_default().add(*pos, end);
        }
        if wrote || link.header.is_some() || self.touched {
            segment.mark_unsynced();
        }
        Ok(())
    }

    /// Records damage for a missing segment that the journal cannot recreate.
    fn file_is_missing(
        &mut self,
        segment: &Arc<Segment>,
        next: Option<&Link>,
        report: &mut RecoveryReport,
    ) {
        for (file, pos, bytes) in &self.frames {
            if *file == segment.id {
                let durable = self.durable.entry(*file).or_default();
                durable.add(*pos, pos + bytes.len() as u64);
            }
        }
        // Appends cannot continue in a missing segment.
        self.row.tail_closed |= next.is_none();
        segment.set_missing(next.map_or(self.row.tail.next_offset, |n| n.first.next_offset));
        report.damage.push(format!("{} is missing", segment.name()));
    }

    /// Builds an unchanged log directly from its checkpoint table row.
    fn untouched(self, files: Vec<Arc<Segment>>, producers: Producers, clean: bool) -> LogParts {
        let row = self.row;
        let membership = row.membership;
        LogParts {
            hard: bounded(row.hard, &row.tail),
            create_pending: false,
            tail: row.tail,
            tail_closed: row.tail_closed || !clean,
            may_reopen: false,
            log_start: row.log_start,
            committed: row.committed,
            entries: VecDeque::new(),
            producers: ProducerState::new(producers.clone(), producers),
            terms: row.terms,
            compaction: row.compaction,
            tier: row.tier,
            memberships: Memberships::new(membership),
            unverified: row.unverified.then(previously_unverified_reason),
            files,
            dead: Vec::new(),
            broken: row.broken.then(previously_broken_reason),
        }
    }

    fn walked(
        self,
        shared: &Shared,
        outcome: walk::Outcome,
        mut segments: Vec<Arc<Segment>>,
        mut producers: Producers,
    ) -> LogParts {
        let live = segments
            .iter()
            .position(|s| s.id == outcome.tail.file)
            .map_or(0, |i| i + 1);
        let dead = segments.split_off(live);
        if let Some(last) = segments.last() {
            last.truncate_at(outcome.tail.pos);
        }
        let mut hard = self.row.hard;
        if !shared.has_bug(Bug::CommitBeyondEnd) {
            hard = bounded(hard, &outcome.tail);
        }
        // The entry is committed again once a repair has restored its effects.
        hard.commit = hard.commit.min(outcome.known_until);
        let mut entries = outcome.entries;
        let mut committed = self.row.committed;
        let mut log_start = self.row.log_start;
        let mut compaction = self.row.compaction;
        let mut tier = self.row.tier;
        while let Some(entry) = entries.front().filter(|e| e.position.index <= hard.commit) {
            committed = entry.position;
            if let Some(write) = &entry.producer {
                producers.apply(write);
            }
            if let Some(decision) = &entry.decision {
                compaction.commit(committed.index, decision);
            }
            if let Some(pointer) = &entry.tier {
                tier.commit(committed.term, committed.index, pointer);
            }
            let start = entry.log_start.unwrap_or(log_start);
            log_start = log_start.max(start.min(committed.next_offset));
            entries.pop_front();
        }
        if !shared.has_bug(Bug::CommitBeyondEnd) {
            // An index inside a damaged range has no known position.
            hard.commit = committed.index;
        }
        let mut latest = producers.clone();
        for entry in &entries {
            if let Some(write) = &entry.producer {
                latest.apply(write);
            }
        }
        let mut memberships = outcome.memberships;
        memberships.commit(committed.index);
        LogParts {
            hard,
            create_pending: false,
            tail: outcome.tail,
            tail_closed: true,
            may_reopen: false,
            log_start,
            committed,
            entries,
            producers: ProducerState::new(latest, producers),
            terms: outcome.terms,
            memberships,
            unverified: outcome
                .unverified
                .or(self.row.unverified.then(previously_unverified_reason)),
            files: segments,
            compaction,
            tier,
            dead,
            broken: outcome
                .broken
                .or(self.row.broken.then(previously_broken_reason)),
        }
    }
}

/// The segment in which a repeated replay would accept further appends. If this startup's
/// checkpoint is lost, the next replay starts from the same checkpoint table as this replay, and
/// ignores data after any recorded segment end.
fn open_file(links: &[Link], segments: &[Arc<Segment>]) -> Option<FileId> {
    let (link, segment) = links.last().zip(segments.last())?;
    (link.end == u64::MAX && segment.damage().is_empty()).then_some(link.id)
}

/// The reason given for a log that is intact but may have lost its tail.
fn lost_tail_reason() -> String {
    "the journal or the checkpoint tables are lost: the log's last entries may be missing, which only another replica can confirm"
        .into()
}

/// The reason given for a log that an earlier startup marked as broken.
fn previously_broken_reason() -> String {
    "an earlier startup found the end of the log damaged; the last entry cannot be verified without another replica"
        .into()
}

/// The reason given for a log that an earlier startup marked as unverified.
fn previously_unverified_reason() -> String {
    "an earlier startup found terms or config entries damaged; they must be restored from another replica"
        .into()
}

/// Caps the commit index and raises the term to match the last entry; Raft panics otherwise.
/// Raising the term clears the vote.
fn bounded(mut hard: HardState, tail: &LogPosition) -> HardState {
    hard.commit = hard.commit.min(tail.index);
    if hard.term < tail.term {
        hard.term = tail.term;
        hard.vote = 0;
    }
    hard
}

pub(super) fn empty_row(spec: ReplicaSpec) -> TableReplica {
    let parts = LogParts::empty(&spec);
    TableReplica {
        spec,
        hard: parts.hard,
        log_start: 0,
        tail_closed: false,
        broken: false,
        unverified: false,
        tail: parts.tail,
        committed: parts.committed,
        files: Vec::new(),
        producers: Arc::new(vec![0; 4]),
        membership: Membership::default(),
        terms: parts.terms,
        compaction: parts.compaction,
        tier: parts.tier,
    }
}
