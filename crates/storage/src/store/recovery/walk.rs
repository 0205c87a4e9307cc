//! Scans the durable frames from the commit position to the last entry that may have been
//! acknowledged.
//!
//! Reads bypass the page cache, which after a failed sync may show bytes that the device lacks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::RecoveryReport;
use timberline_record::{BATCH_HEADER_LEN, BatchHeader};

use crate::bugs::Bug;
use crate::error::{FrameFault, Result};
use crate::files::Shared;
use crate::files::segment::{DamagedRange, Segment};
use crate::format::effects::{Effects, Payload};
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::frame::{EntryKind, FRAME_HEADER_LEN, FrameHeader};
use crate::format::kind::SegmentKind;
use crate::format::membership::Memberships;
use crate::format::position::LogPosition;
use crate::format::ranges::Ranges;
use crate::format::scan::FrameScan;
use crate::format::table::{TableFile, TableReplica};
use crate::format::terms::TermRuns;
use crate::ids::FileId;
use crate::raft::Entry;

/// A live segment and its end position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) id: FileId,
    /// The log position just before the segment's first entry.
    pub(crate) first: LogPosition,
    /// The byte position from which the next segment continues; `u64::MAX` for the last segment.
    pub(crate) end: u64,
    pub(crate) sealed: bool,
    pub(crate) kind: SegmentKind,
    /// The header, if the segment's creation is in the journal.
    pub(crate) header: Option<FileHeader>,
    /// The start of a grouped sync that may not have finished. An invalid frame after it ends the log.
    pub(crate) may_be_torn_from: Option<u64>,
}

impl Link {
    pub(super) fn of_table(file: &TableFile) -> Link {
        Link {
            id: file.id,
            first: file.first,
            end: file.end,
            sealed: file.sealed,
            kind: file.kind,
            header: None,
            may_be_torn_from: None,
        }
    }
}

/// The result of the scan.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The entries after the checkpointed commit position.
    pub(crate) entries: VecDeque<Entry>,
    /// The position after the last entry.
    pub(crate) tail: LogPosition,
    /// The terms of the scanned entries and the known earlier terms.
    pub(crate) terms: TermRuns,
    /// The checkpointed membership and the later config entries.
    pub(crate) memberships: Memberships,
    /// Set if the last entry cannot be verified.
    pub(crate) broken: Option<String>,
    /// Set if terms or config entries were lost.
    pub(crate) unverified: Option<String>,
    /// The index before the first unreadable entry that a repair is to restore, or `u64::MAX`.
    pub(crate) known_until: u64,
}

struct Walker<'a> {
    shared: &'a Arc<Shared>,
    row: &'a TableReplica,
    links: &'a [Link],
    segments: &'a [Arc<Segment>],
    durable: &'a BTreeMap<FileId, Ranges>,
    ends_lost: bool,
    report: &'a mut RecoveryReport,
    /// Index into `links`.
    at: usize,
    pos: u64,
    position: LogPosition,
    entries: VecDeque<Entry>,
    terms: TermRuns,
    memberships: Memberships,
    broken: Option<String>,
    unverified: Option<String>,
    known_until: u64,
}

/// Scans the log of one replica.
pub(crate) fn walk(
    shared: &Arc<Shared>,
    row: &TableReplica,
    links: &[Link],
    segments: &[Arc<Segment>],
    durable: &BTreeMap<FileId, Ranges>,
    ends_lost: bool,
    report: &mut RecoveryReport,
) -> Result<Outcome> {
    let position = row.committed;
    let mut terms = row.terms.clone();
    terms.truncate_after(position.index, position.term);
    let found = links.iter().position(|l| l.id == position.file);
    let mut walker = Walker {
        shared,
        row,
        links,
        segments,
        durable,
        ends_lost,
        report,
        at: found.unwrap_or(0),
        pos: if found.is_some() {
            position.pos
        } else {
            FIRST_FRAME
        },
        position,
        entries: VecDeque::new(),
        terms,
        memberships: Memberships::new(row.membership.clone()),
        broken: None,
        unverified: None,
        known_until: u64::MAX,
    };
    while walker.file()? {}
    Ok(Outcome {
        entries: walker.entries,
        tail: walker.position,
        terms: walker.terms,
        memberships: walker.memberships,
        unverified: walker.unverified,
        known_until: walker.known_until,
        broken: walker.broken,
    })
}

impl Walker<'_> {
    /// Scans one segment. Returns whether to continue with the next segment.
    fn file(&mut self) -> Result<bool> {
        let Some(link) = self.links.get(self.at) else {
            return Ok(false);
        };
        let segment = self.segments[self.at].clone();
        let count_all = self.shared.has_bug(Bug::CountUnsynced);
        if segment.damage_at(FIRST_FRAME).is_none() {
            let handle = segment.handle(self.shared)?;
            let from_device = !self.shared.has_bug(Bug::TrustCache);
            loop {
                if self.pos >= link.end {
                    break;
                }
                let durable = self
                    .durable
                    .get(&link.id)
                    .map_or(self.pos, |r| r.end_at(self.pos));
                let mut limit = durable.min(link.end);
                if count_all {
                    limit = link.end.min(handle.file.len().unwrap_or(limit));
                }
                if limit <= self.pos {
                    break;
                }
                let mut scan = segment.scan(&*handle.file, limit, from_device);
                if !self.range(&segment, &mut scan, limit)? {
                    return Ok(false);
                }
            }
        } else if !self.skip_missing(link) {
            return Ok(false);
        }
        self.next_file(link)
    }

    /// Scans one durable range. Returns false if the log ends here.
    fn range(
        &mut self,
        segment: &Arc<Segment>,
        scan: &mut FrameScan<'_>,
        limit: u64,
    ) -> Result<bool> {
        while self.pos < limit {
            let (index, offset, chain) = (
                self.position.index,
                self.position.next_offset,
                self.position.chain,
            );
            let checked = scan.frame(self.pos)?.and_then(|(header, payload)| {
                header.check_follows(index, offset, chain)?;
                Ok((header, Effects::of(&header, Payload::whole(payload))))
            });
            if matches!(checked, Err(FrameFault::Unreadable)) {
                self.unreadable(segment)?;
            }
            match checked {
                Ok((header, effects)) => {
                    self.report.bytes_scanned += header.frame_len();
                    self.accept(segment, &header, self.pos, effects);
                }
                Err(_) if self.ends_lost && self.is_end(scan)? => return Ok(false),
                // Only part of the frame is durable, so it was never acknowledged.
                Err(FrameFault::Short) => return Ok(false),
                Err(_) if self.shared.has_bug(Bug::CountUnsynced) => return Ok(false),
                // A newer version wrote this frame, and skipping it would change the log's meaning.
                Err(fault @ (FrameFault::Kind(_) | FrameFault::Version(_))) => {
                    let name = segment.name();
                    self.broken = Some(format!(
                        "{name} at {}: {fault}; run the newer version",
                        self.pos
                    ));
                    return Ok(false);
                }
                Err(fault) if fault != FrameFault::Unreadable && self.may_be_torn() => {
                    return Ok(false);
                }
                Err(fault) => {
                    if !self.damage(segment, scan, fault)? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    fn may_be_torn(&self) -> bool {
        self.links[self.at]
            .may_be_torn_from
            .is_some_and(|from| self.pos >= from)
    }

    /// Gives up the next entry for now. It may have ended a transaction or trimmed the log.
    fn unreadable(&mut self, segment: &Segment) -> Result<()> {
        self.shared.give_up(segment.name())?;
        let reason = format!(
            "{} at {}: {}",
            segment.name(),
            self.pos,
            FrameFault::Unreadable
        );
        if self.ends_lost {
            self.report.damage.push(reason.clone());
        }
        self.await_repair(reason);
        Ok(())
    }

    /// Keeps the next entry from being committed without its effects, if a peer may repair it.
    fn await_repair(&mut self, reason: String) {
        if !self.shared.options.alone {
            self.known_until = self.known_until.min(self.position.index);
            self.unverified.get_or_insert(reason);
        }
    }

    /// Whether no intact frame follows. If the log's end is unknown, this position is the end.
    fn is_end(&self, scan: &mut FrameScan<'_>) -> Result<bool> {
        let is_last = self.at + 1 == self.links.len();
        Ok(is_last && scan.next_intact(self.pos, self.position.index)?.is_none())
    }

    fn accept(&mut self, segment: &Segment, header: &FrameHeader, pos: u64, effects: Effects) {
        self.position = LogPosition {
            file: segment.id,
            pos: pos + header.frame_len(),
            index: header.index,
            term: header.term,
            chain: header.chain,
            next_offset: header.next_offset(),
            time_ms: header.append_time_ms,
        };
        self.pos = self.position.pos;
        let committed = self.row.committed.index;
        self.terms.push(header.index, header.term, committed);
        if let Some(config) = effects.config {
            self.memberships.push(header.index, config);
        }
        self.entries.push_back(Entry {
            position: self.position,
            producer: effects.producer,
            log_start: effects.log_start,
            decision: effects.decision,
            tier: effects.tier,
        });
    }

    /// Quarantines a corrupt durable frame. The scan continues if the following entries can be
    /// verified.
    fn damage(
        &mut self,
        segment: &Arc<Segment>,
        scan: &mut FrameScan<'_>,
        fault: FrameFault,
    ) -> Result<bool> {
        let (from, pos) = (self.position.next_offset, self.pos);
        let reason = format!("{} at {pos}: {fault}", segment.name());
        self.report.damage.push(reason.clone());
        if let Ok(header) = scan.header(pos)?
            && header
                .check_follows(
                    self.position.index,
                    self.position.next_offset,
                    self.position.chain,
                )
                .is_ok()
        {
            // The entry's header is intact; only its payload is lost.
            match header.kind {
                EntryKind::Config => {
                    self.unverified = self.unverified.take().or(Some(reason.clone()))
                }
                EntryKind::LogStart | EntryKind::Decision | EntryKind::Tier => {
                    self.await_repair(reason.clone());
                }
                EntryKind::Data if may_be_transactional(scan, pos, &header)? => {
                    self.await_repair(reason.clone());
                }
                _ => {}
            }
            self.accept(segment, &header, pos, Effects::default());
        } else if let Some((at, header)) = scan.next_intact(pos, self.position.index)? {
            self.pos = at;
            let lost_to = header.base_offset;
            self.quarantine(segment, (pos, at), (from, lost_to), reason, fault);
            let effects = scan
                .frame(at)?
                .map(|(header, payload)| Effects::of(&header, Payload::whole(payload)));
            self.bridge(header.index, header.term);
            self.accept(segment, &header, at, effects.unwrap_or_default());
            return Ok(true);
        } else if self.row.tail.file == segment.id
            && self.row.tail.index > self.position.index
            && self.row.tail.pos > pos
            && self.row.tail.pos <= self.links[self.at].end
        {
            // Use the checkpointed end of the log, since no newer segment truncated it.
            self.jump(self.row.tail);
        } else if let Some(next) = self
            .links
            .get(self.at + 1)
            .filter(|n| n.first.index > self.position.index)
        {
            self.jump(next.first);
        } else {
            self.broken = Some(format!(
                "{reason}; the last entry cannot be verified without another replica"
            ));
            return Ok(false);
        }
        self.quarantine(
            segment,
            (pos, self.pos),
            (from, self.position.next_offset),
            reason,
            fault,
        );
        Ok(true)
    }

    fn quarantine(
        &self,
        segment: &Segment,
        pos: (u64, u64),
        offsets: (i64, i64),
        reason: String,
        fault: FrameFault,
    ) {
        segment.add_damage(DamagedRange {
            pos,
            offsets,
            reason,
            is_read_error: fault == FrameFault::Unreadable,
        });
    }

    /// Continues after an entry whose position is known although its frame is lost.
    fn jump(&mut self, position: LogPosition) {
        self.bridge(position.index, position.term);
        self.position = position;
        self.pos = position.pos;
        self.entries.push_back(Entry {
            position,
            producer: None,
            log_start: None,
            decision: None,
            tier: None,
        });
    }

    /// Fills in the known terms of unreadable entries up to `index`. Marks the log as unverified,
    /// because any of them may have been a config entry.
    fn bridge(&mut self, index: u64, term: u64) {
        let from = self.position;
        if index <= from.index {
            return;
        }
        let in_table = self.links[self.at].header.is_none() && index <= self.row.tail.index;
        if in_table && self.row.terms.base() <= from.index {
            self.terms.extend_from(&self.row.terms, from.index, index);
        }
        if self.terms.get(index) != Some(term) {
            self.terms.truncate_after(from.index, from.term);
            if index == from.index + 1 {
                self.terms.push(index, term, self.row.committed.index);
            } else {
                self.terms = TermRuns::at(index, term);
            }
        }
        let lost = || format!("entries after {} up to {index} cannot be read", from.index);
        self.unverified.get_or_insert_with(lost);
        if !self.shared.options.alone {
            // They may have trimmed the log.
            self.known_until = self.known_until.min(from.index);
        }
    }

    /// Skips a missing segment. Returns false if it was the last one.
    fn skip_missing(&mut self, link: &Link) -> bool {
        if let Some(next) = self.links.get(self.at + 1) {
            self.jump(next.first);
            self.pos = link.end;
            return true;
        }
        let durable = self
            .durable
            .get(&link.id)
            .and_then(Ranges::end)
            .unwrap_or(0);
        let mut known = FIRST_FRAME;
        if self.row.tail.file == link.id {
            known = self.row.tail.pos;
            if self.row.tail.index > self.position.index {
                self.jump(self.row.tail);
            }
        }
        if durable > known {
            self.broken = Some("the segment that held the last entries is missing".into());
        }
        false
    }

    fn next_file(&mut self, link: &Link) -> Result<bool> {
        if self.pos < link.end {
            return Ok(false);
        }
        let Some(next) = self.links.get(self.at + 1) else {
            return Ok(false);
        };
        if (next.first.index, next.first.chain) != (self.position.index, self.position.chain) {
            return Ok(false);
        }
        self.at += 1;
        self.pos = FIRST_FRAME;
        Ok(true)
    }
}

/// Whether a damaged batch may open or end a transaction, as far as its remaining bytes tell.
fn may_be_transactional(scan: &mut FrameScan<'_>, pos: u64, frame: &FrameHeader) -> Result<bool> {
    let bytes = scan.unchecked(pos + FRAME_HEADER_LEN as u64, BATCH_HEADER_LEN)?;
    let batch = bytes.and_then(|bytes| BatchHeader::decode(bytes).ok());
    Ok(
        batch
            .is_none_or(|batch| batch.is_transactional() || batch.base_offset != frame.base_offset),
    )
}
