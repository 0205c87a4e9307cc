//! Retention and rolling: what is too old or too much, and when an old file is full.

use std::sync::Arc;

use super::{Log, LogState};
use crate::Ages;
use crate::compaction::Decision;
use crate::error::{Error, Result};
use crate::file_header::FIRST_FRAME;
use crate::footer::Footer;
use crate::frame::EntryKind;
use crate::segment::Segment;
use crate::spare::Need;
use crate::store::Store;

/// A retention shorter than this closes no files sooner, ms: each costs a sync or two.
const ROLL_MS_MIN: u64 = 60_000;

impl Log {
    /// The committed entry `index` of a state log says all that the ones before it said: files that have only those go with the next
    /// checkpoint. A start does not remember it; files that are gone stay so.
    pub fn forget_before(&self, index: u64) {
        let goes = {
            let mut state = self.state.lock();
            state.restated_at = state.restated_at.max(index.min(state.committed.index));
            let files = self.files.read();
            let second = files.get(1);
            second.is_some_and(|second| second.first.index < state.restated_at)
        };
        if goes {
            self.shared.want_checkpoint();
        }
    }

    /// The log start that size and age allow; `None` when nothing is to go. The leader proposes it with
    /// [`Log::append_log_start`]. The newest file goes by age alone, and only while nothing in it waits for its commit.
    pub fn retention_target(&self, ages: &Ages) -> Option<i64> {
        let config = self.config();
        let state = self.state.lock();
        let files = self.files.read();
        let mut size: u64 = files.iter().map(|f| f.end()).sum();
        if config.retention_ms.is_some() {
            // All of them age from now on, not each when the one before it has gone.
            for (segment, next) in files.iter().zip(files.iter().skip(1)) {
                segment
                    .age
                    .see(ages.now_ms, next.first.time_ms, segment.end());
            }
        }
        let mut target = None;
        for (at, segment) in files.iter().enumerate() {
            let next = files.get(at + 1);
            let last = next.map_or(&state.tail, |next| &next.first);
            if last.index > state.committed.index {
                break;
            }
            let too_large = next.is_some()
                && config
                    .retention_bytes
                    .is_some_and(|max| size > max && size - segment.end() >= max);
            let too_old = config.retention_ms.is_some_and(|max| {
                let (appended_ms, end) = (last.time_ms, segment.end());
                let too_old = segment.age.is_over(ages, max, appended_ms, end);
                if !too_old && segment.is_sealed() && segment.age.ask() {
                    self.shared.read_age(segment);
                }
                too_old
            });
            if !too_large && !too_old {
                break;
            }
            size -= segment.end();
            target = Some(last.next_offset);
        }
        target.filter(|t| *t > self.log_start())
    }

    /// Closes the active file when its first entry is older than the configuration allows: than `segment.ms`, or than what
    /// is kept at all.
    ///
    /// # Errors
    /// None today; a roll costs nothing until the next append.
    pub fn maybe_roll(self: &Arc<Self>, ages: &Ages) -> Result<()> {
        self.roll_within(ages, u64::MAX)
    }

    /// Closes the active segment, so that a later trim can delete everything written so far.
    ///
    /// # Errors
    /// The log is not writable, or there is no space for a new segment.
    pub fn roll(self: &Arc<Self>) -> Result<()> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        let active = self.files.read().last().map(|segment| segment.id);
        if active == Some(state.tail.file) {
            self.start_next_file(&mut state)?;
            state.active_since_ms = None;
        }
        Ok(())
    }

    /// As [`Log::maybe_roll`], and when it has records and is older than this.
    pub(crate) fn roll_within(self: &Arc<Self>, ages: &Ages, records_ms_max: u64) -> Result<()> {
        let config = self.config();
        let mut state = self.state.lock();
        state.ages = *ages;
        let active = self.files.read().last().cloned();
        let has_records = active
            .as_ref()
            .is_some_and(|f| f.first.next_offset < state.tail.next_offset);
        let kept = config.retention_ms.filter(|_| has_records);
        let max = config
            .segment_ms
            .min(kept.map_or(u64::MAX, |ms| ms.max(ROLL_MS_MIN)))
            .min(if has_records {
                records_ms_max
            } else {
                u64::MAX
            });
        // A time that is still to come tells no age: it begins now.
        state.active_since_ms = state.active_since_ms.map(|since| since.min(ages.now_ms));
        let old = state
            .active_since_ms
            .is_some_and(|since| ages.is_over(since, max));
        // A file without entries is not closed for its age.
        let has_entries = active.is_some_and(|f| f.id == state.tail.file);
        if old && has_entries && self.check_writable(&state).is_ok() {
            self.start_next_file(&mut state)?;
            state.active_since_ms = None;
        }
        Ok(())
    }

    /// The file that an entry of `len` bytes goes to. A log start behind all records begins a file, so that the one with the
    /// records can go; where there is no space for that at all, it goes into the old one.
    pub(super) fn file_for(
        self: &Arc<Self>,
        state: &mut LogState,
        kind: EntryKind,
        payload: &[u8],
        len: u64,
    ) -> Result<Arc<Segment>> {
        let end = state.tail.next_offset;
        let start = payload.first_chunk::<8>().map(|b| i64::from_le_bytes(*b));
        let newest = self.files.read().last().map(|f| f.first.next_offset);
        // Replicas end their files at different places. Each closes the one that has records to be compacted.
        if kind == EntryKind::Decision
            && Decision::decode(payload)
                .zip(newest)
                .is_some_and(|(decision, first)| first < decision.goal.seen)
        {
            return self.start_file(
                state,
                len,
                self.config().segment_bytes.max(FIRST_FRAME + len),
            );
        }
        let leaves_nothing = kind == EntryKind::LogStart
            && start.is_some_and(|start| start >= end)
            && newest.is_some_and(|first| first < end);
        if leaves_nothing {
            let limit = self.config().segment_bytes.max(FIRST_FRAME + len);
            let shared = self.shared.clone();
            match shared.with_spare(Need::Some, || self.start_file(state, len, limit)) {
                Err(Error::StorageFull { .. }) => {}
                other => return other,
            }
        }
        self.writable_file(state, len, kind)
    }
}

impl Store {
    /// Reads how old the records of one file are that retention asked about. Blocking; the upkeep thread does it.
    pub fn read_next_age(&self) {
        let shared = self.shared();
        let segment = shared.queue.lock().ages.pop_front();
        let Some(segment) = segment.filter(|segment| !segment.is_deleted()) else {
            return;
        };
        let footer = shared
            .disk
            .open(&segment.path, crate::disk::OpenMode::Existing)
            .map_err(Error::io("reading a segment's newest timestamp"))
            .and_then(|file| Footer::read(&*file, &segment.name()));
        match footer {
            Ok(Some(footer)) if footer.first == segment.first => {
                segment.age.learn(footer.index.max_timestamp);
            }
            // It ages from its last append.
            other => {
                tracing::debug!(file = %segment.name(), ?other, "no valid footer to determine the segment's age")
            }
        }
    }
}
