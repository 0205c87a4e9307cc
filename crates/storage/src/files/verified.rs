//! What cold reads have verified in a segment, and which of them are running.
//!
//! A read from the disk makes the kernel read further pages. They then look as if they had never
//! left the page cache, so whatever a read may bring back is *unchecked* until it is verified too.
//!
//! **Invariant.** An unchecked range starts at a frame.

use std::ops::Range;
use std::time::{Duration, Instant};

use timberline_runtime::sync::{Condvar, Mutex};

use crate::disk::DiskFile;
use crate::format::file_header::FIRST_FRAME;
use crate::format::ranges::Ranges;

/// How long a cold read whose pages the kernel did not keep shows that they can be read.
const JUST_VERIFIED_FOR: Duration = Duration::from_secs(1);
/// How far the kernel is assumed to read ahead at most, in bytes.
const UNCHECKED_BYTES: u64 = 32 << 20;
/// The unit in which ranges become unchecked, in bytes.
const UNCHECKED_STEP: usize = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Verified {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    ranges: Ranges,
    unchecked: Ranges,
    /// The range of the last cold read.
    last: Range<u64>,
    /// When that read ended, if its pages were not all in the page cache even then.
    uncached_at: Option<Instant>,
    /// The number of cold reads so far.
    count: u64,
    /// The start positions of the running cold reads.
    running: Vec<u64>,
    /// The position of a queued read-ahead.
    requested: Option<u64>,
}

/// A running cold read.
pub(crate) struct Claim<'a> {
    verified: &'a Verified,
    pos: u64,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut state = self.verified.state.lock();
        state.running.retain(|pos| *pos != self.pos);
        self.verified.ended.notify_all();
    }
}

impl Verified {
    pub(crate) fn add(&self, from: u64, to: u64) {
        let mut state = self.state.lock();
        state.ranges.add(from, to);
        state.unchecked.remove(from, to);
    }

    /// Like [`Verified::add`], for the range that a reader is about to access.
    pub(crate) fn add_cold_read(&self, from: u64, to: u64, is_cached: bool) {
        self.add(from, to);
        let mut state = self.state.lock();
        (state.last, state.uncached_at) = (from..to, (!is_cached).then(Instant::now));
        state.count += 1;
    }

    /// Returns the function to call before each read of a scan that starts at a frame. It marks
    /// the evicted pages that the read may bring back as unchecked. `end` is the segment's end, and
    /// `frame_before` finds a frame at or before a position.
    pub(crate) fn track_reads(
        &self,
        file: &dyn DiskFile,
        end: u64,
        frame_before: impl Fn(u64) -> Option<u64>,
    ) -> impl FnMut(Range<u64>) {
        let mut examined: Option<Range<u64>> = None;
        move |read| {
            examined.take_if(|examined| read.start < examined.start);
            let examined = examined.get_or_insert_with(|| {
                self.track_page(file, read.start, &frame_before);
                read.start..read.start
            });
            let from = self
                .state
                .lock()
                .unchecked
                .end_at(examined.end.max(read.start));
            examined.end = end.min(read.end + UNCHECKED_BYTES);
            if from >= examined.end {
                return;
            }
            for part in file.uncached_parts(from..examined.end, UNCHECKED_STEP) {
                let frame = frame_before(part.start).unwrap_or(0).max(examined.start);
                self.state.lock().unchecked.add(frame, part.end);
            }
        }
    }

    /// Call before a read at `pos`, which also brings back the earlier bytes of an evicted page.
    pub(crate) fn track_page(
        &self,
        file: &dyn DiskFile,
        pos: u64,
        frame_before: impl Fn(u64) -> Option<u64>,
    ) {
        let page = pos - pos % rustix::param::page_size() as u64;
        if page < pos && !file.uncached_parts(page..pos, UNCHECKED_STEP).is_empty() {
            let frame = frame_before(page).unwrap_or(FIRST_FRAME);
            self.state.lock().unchecked.add(frame, pos);
        }
    }

    /// The end of the verified range that holds `pos`, or `pos` itself.
    pub(crate) fn end_at(&self, pos: u64) -> u64 {
        self.state.lock().ranges.end_at(pos)
    }

    /// The first unchecked position at or after `pos`, or `u64::MAX`.
    pub(crate) fn next_unchecked(&self, pos: u64) -> u64 {
        let state = self.state.lock();
        state.unchecked.next_from(pos).unwrap_or(u64::MAX)
    }

    /// Whether a cold read has just verified `pos` without bringing its range into memory, so that
    /// repeating it would not help.
    pub(crate) fn stays_uncached(&self, pos: u64) -> bool {
        let state = self.state.lock();
        let is_recent = |at: Instant| at.elapsed() < JUST_VERIFIED_FOR;
        state.last.contains(&pos) && state.uncached_at.is_some_and(is_recent)
    }

    /// A value for [`Verified::claim`].
    pub(crate) fn count(&self) -> u64 {
        self.state.lock().count
    }

    /// Waits for another cold read at `pos`. Returns `None` if `pos` has been verified since
    /// [`Verified::count`] returned `count`.
    pub(crate) fn claim(&self, pos: u64, count: u64) -> Option<Claim<'_>> {
        let mut state = self.state.lock();
        while state.running.contains(&pos) {
            self.ended.wait(&mut state);
        }
        if state.last.contains(&pos) && state.count != count {
            return None;
        }
        state.running.push(pos);
        Some(Claim {
            verified: self,
            pos,
        })
    }

    /// Returns false if a read-ahead at `pos` is already queued.
    pub(crate) fn request(&self, pos: u64) -> bool {
        self.state.lock().requested.replace(pos) != Some(pos)
    }

    pub(crate) fn end_request(&self, pos: u64) {
        self.state.lock().requested.take_if(|at| *at == pos);
    }
}
