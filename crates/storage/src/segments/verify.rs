//! Verifies frames and loads or rebuilds indexes, with blocking file reads. An unreadable sector
//! would kill the process if it were first accessed through the memory map.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use crate::disk::DiskFile;
use crate::error::{Error, FrameFault, Result};
use crate::files::segment::{DamagedRange, Segment, WINDOW_BYTES_MAX};
use crate::format::effects::Payload;
use crate::format::file_header::FIRST_FRAME;
use crate::format::footer::Footer;
use crate::format::index::{IndexEntry, PayloadSummary, SparseIndex};
use crate::format::position::Predecessor;
use crate::format::scan::FrameScan;
use crate::segments::SegmentList;

/// A blocking task that verifies a range of a segment so that the range can be read.
#[derive(Debug)]
pub struct ColdRead {
    segments: Arc<SegmentList>,
    segment: Arc<Segment>,
    task: ColdTask,
    /// The segment's count of verifications when the read was found to be necessary.
    verifications: u64,
    priority: ReadPriority,
}

/// How a cold read yields to the syncs that acknowledgements wait for. See [`crate::IoBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPriority {
    /// It does not.
    Urgent,
    /// It pauses while it delays them.
    Replay,
    /// It also waits in the queue of background work.
    Background,
}

#[derive(Debug)]
pub(crate) enum ColdTask {
    LoadIndex,
    RebuildIndex,
    Verify { pos: u64 },
}

impl ColdRead {
    /// Sets the priority, which is [`ReadPriority::Urgent`] at first.
    #[must_use]
    pub fn with_priority(self, priority: ReadPriority) -> ColdRead {
        ColdRead { priority, ..self }
    }

    /// Verifies the range, after which the caller retries the read. Blocking.
    ///
    /// # Errors
    /// I/O errors. Damage is reported by the next read instead.
    pub fn run(self) -> Result<()> {
        let budget = Arc::clone(&self.segments.shared.budget);
        match self.priority {
            ReadPriority::Urgent => {}
            ReadPriority::Replay => budget.await_replay(),
            ReadPriority::Background => {
                return budget.run(|| self.with_priority(ReadPriority::Urgent).run());
            }
        }
        let done = match self.task {
            ColdTask::LoadIndex => self.segments.load_index(&self.segment).map(|_| ()),
            ColdTask::RebuildIndex => self.segments.rebuild_index(&self.segment).map(|_| ()),
            ColdTask::Verify { pos } => {
                match self.segment.verified.claim(pos, self.verifications) {
                    Some(_claim) => {
                        let started = Instant::now();
                        let verified = self.segments.verify(&self.segment, pos);
                        if self.priority == ReadPriority::Replay {
                            let bytes =
                                self.segment.end().saturating_sub(pos).min(WINDOW_BYTES_MAX);
                            budget.replayed(bytes, started.elapsed());
                        }
                        verified
                    }
                    None => Ok(()),
                }
            }
        };
        let is_missing =
            (done.as_ref()).is_err_and(|error| error.is_not_found() || error.is_read_error());
        if is_missing && !self.segment.is_replaced() {
            self.segments.find_missing_files();
        }
        // The next read uses the replacement segment or reports the damage.
        if self.segment.is_replaced() || is_missing && self.segment.is_missing() {
            Ok(())
        } else {
            done
        }
    }
}

impl SegmentList {
    pub(crate) fn cold(self: &Arc<Self>, segment: Arc<Segment>, task: ColdTask) -> ColdRead {
        ColdRead {
            segments: self.clone(),
            verifications: segment.verified.count(),
            priority: ReadPriority::Urgent,
            segment,
            task,
        }
    }

    /// Has the next range verified in the background if a reader at `pos` is close to it. A reader
    /// that takes only a few records of a verified range does not get that close.
    pub(crate) fn read_ahead(self: &Arc<Self>, segment: &Arc<Segment>, pos: u64) {
        let next = segment.readable_until(pos);
        let is_close = (pos..segment.end().min(pos + WINDOW_BYTES_MAX / 2)).contains(&next);
        if !is_close || segment.damage_at(next).is_some() || !segment.verified.request(next) {
            return;
        }
        let cold = self.cold(Arc::clone(segment), ColdTask::Verify { pos: next });
        let requested = Arc::clone(segment);
        let read = move || {
            // The reader may have verified the range meanwhile. It also reports any error.
            if requested.readable_until(next) <= next {
                let _ = cold.with_priority(ReadPriority::Replay).run();
            }
            requested.verified.end_request(next);
        };
        if !self.shared.read_ahead.offer(read) {
            segment.verified.end_request(next);
        }
    }

    /// Prepares for reading a range without a scan. If it has left the page cache, verifies it and
    /// records any damage.
    pub(crate) fn verify_evicted(&self, segment: &Arc<Segment>, range: Range<u64>) -> Result<()> {
        let (from, to) = (range.start, range.end.min(segment.end()));
        let file = &segment.read_handle(&self.shared)?.file;
        if from >= to || segment.verified.next_unchecked(from) >= to && is_cached(&**file, from..to)
        {
            return Ok(());
        }
        let index = segment
            .index()
            .map_or_else(|| self.load_index(segment), Ok)?;
        self.verify(segment, self.confirmed(segment, index.by_position(from))?)
    }

    /// Verifies the segment's frames, starting at `pos`.
    fn verify(&self, segment: &Arc<Segment>, pos: u64) -> Result<()> {
        let handle = segment.read_handle(&self.shared)?;
        // Read the end once, because the writer may append concurrently.
        let end = segment.end();
        let scan = segment.scan(&*handle.file, end, false);
        let mut window = scan.ahead_until(pos + WINDOW_BYTES_MAX);
        let (first, mut at) = (&segment.first, pos);
        let mut last = (pos == FIRST_FRAME).then(|| Predecessor::at(first));
        while at < end {
            // The next cold read will not know its first frame's predecessor, so check that here.
            let is_complete = at - pos >= WINDOW_BYTES_MAX;
            let read = match is_complete {
                true => window.header(at)?,
                false => window.frame(at)?.map(|(header, _)| header),
            };
            let checked = read.and_then(|header| match last {
                Some(last) => last.check(&header).map(|()| header),
                None => Ok(header),
            });
            let fault = match checked {
                Ok(_) if is_complete => break,
                Ok(header) => {
                    segment.index_verified(&header, at);
                    at += header.frame_len();
                    last = Some(Predecessor::of(&header));
                    continue;
                }
                Err(fault) => fault,
            };
            // The fault may be in the index alone, or the frames before a break in the hash chain
            // may be the wrong ones. A full scan rebuilds the index and records any damage.
            let is_new_break = fault == FrameFault::Chain && segment.damage_at(at).is_none();
            let Some(last) = last.filter(|_| at > pos && !is_new_break) else {
                return self.rebuild_index(segment).map(|_| ());
            };
            let mut scan = window.ahead_until(end);
            segment.add_damage(self.damage_from(segment, &mut scan, at, last, fault)?);
            break;
        }
        (segment.verified).add_cold_read(pos, at, is_cached(&*handle.file, pos..at));
        Ok(())
    }

    fn damage_from(
        &self,
        segment: &Segment,
        scan: &mut FrameScan<'_>,
        at: u64,
        before: Predecessor,
        fault: FrameFault,
    ) -> Result<DamagedRange> {
        let from = before.next_offset;
        let (pos_to, to) = match scan.next_intact_by_sampling(at, before.index)? {
            Some((pos, header)) => (pos, header.base_offset),
            None => (segment.end(), self.offset_after(segment)),
        };
        Ok(DamagedRange {
            pos: (at, pos_to),
            offsets: (from, to.max(from)),
            reason: format!("{} at {at}: {fault}", segment.name()),
            is_read_error: fault == FrameFault::Unreadable,
        })
    }

    /// Loads a segment's sparse index from its footer, or rebuilds the index by scanning the
    /// segment.
    pub(crate) fn load_index(&self, segment: &Arc<Segment>) -> Result<Arc<SparseIndex>> {
        if segment.is_sealed() {
            let handle = segment.read_handle(&self.shared)?;
            let repairs = segment.repairs();
            let footer = segment.read_footer(&*handle.file)?;
            // The largest timestamp marks an index that skips damage, which may be repaired by now.
            let is_complete =
                |f: &Footer| f.first == segment.first && f.index.max_timestamp < i64::MAX;
            if let Some(footer) = footer.filter(is_complete)
                && segment.install_index(&footer.index, segment.end(), repairs)
            {
                return Ok(Arc::new(footer.index));
            }
        }
        self.rebuild_index(segment)
    }

    /// Scans a whole segment to index it, verify it and record any damage.
    pub(crate) fn rebuild_index(&self, segment: &Arc<Segment>) -> Result<Arc<SparseIndex>> {
        self.scan_segment(segment).map(|(index, _)| index)
    }

    /// Like [`SegmentList::rebuild_index`]. Also returns whether the index covers every frame.
    pub(crate) fn scan_segment(&self, segment: &Arc<Segment>) -> Result<(Arc<SparseIndex>, bool)> {
        let handle = segment.read_handle(&self.shared)?;
        let (mut end, mut is_whole, repairs) = (segment.end(), true, segment.repairs());
        let mut scan = segment.scan(&*handle.file, end, false);
        let mut index = SparseIndex::new();
        let (mut pos, mut good_from) = (FIRST_FRAME, FIRST_FRAME);
        let mut last = Predecessor::at(&segment.first);
        loop {
            while pos < end {
                let checked = match scan.frame(pos)? {
                    Ok((header, payload)) => last.check(&header).map(|()| {
                        (
                            header,
                            PayloadSummary::of(&header, pos, Payload::whole(payload)),
                        )
                    }),
                    Err(fault) => Err(fault),
                };
                match checked {
                    Ok((header, noted)) => {
                        index.push(header.index, header.base_offset, pos, last.chain, noted);
                        last = Predecessor::of(&header);
                        pos += header.frame_len();
                    }
                    Err(fault) => {
                        is_whole = false;
                        segment.set_verified(good_from, pos);
                        let damage = self.damage_from(segment, &mut scan, pos, last, fault)?;
                        pos = damage.pos.1;
                        good_from = pos;
                        segment.add_damage(damage);
                        if let Ok(header) = scan.header(pos)? {
                            // The hash chain cannot be checked across the gap, so it restarts after
                            // it.
                            index.push(
                                header.index,
                                header.base_offset,
                                pos,
                                header.chain,
                                PayloadSummary {
                                    max_timestamp: i64::MAX,
                                    aborted: None,
                                },
                            );
                            last = Predecessor::of(&header);
                            pos += header.frame_len();
                        }
                    }
                }
            }
            segment.set_verified(good_from, pos.min(end));
            if segment.install_index(&index, end, repairs) || segment.end() < end {
                return Ok((Arc::new(index), is_whole));
            }
            if segment.repairs() != repairs {
                return self.scan_segment(segment);
            }
            // Index the frames that were appended during the scan.
            end = segment.end();
            scan = segment.scan(&*handle.file, end, false);
        }
    }

    /// Returns the index entry's position if the frame there matches the entry, otherwise the
    /// position of the segment's first frame.
    pub(crate) fn confirmed(
        &self,
        segment: &Arc<Segment>,
        entry: Option<IndexEntry>,
    ) -> Result<u64> {
        let Some(entry) = entry else {
            return Ok(FIRST_FRAME);
        };
        let handle = segment.read_handle(&self.shared)?;
        let confirmed = (segment.scan(&*handle.file, segment.end(), false))
            .ahead_until(entry.pos)
            .header(entry.pos)?
            .is_ok_and(|h| entry.confirmed_by(&h));
        Ok(if confirmed { entry.pos } else { FIRST_FRAME })
    }
}

fn is_cached(file: &dyn DiskFile, range: Range<u64>) -> bool {
    let len = range.end.saturating_sub(range.start) as usize;
    len == 0 || file.uncached_parts(range, len).is_empty()
}

/// The error for previously verified bytes that are now corrupt.
pub(crate) fn corrupt_after_verification(segment: &Segment, pos: u64, offset: i64) -> Error {
    Error::Damaged {
        from: offset,
        to: offset + 1,
        what: format!(
            "{} at {pos} does not hold the frame that was verified there",
            segment.name()
        ),
    }
}
