//! Applies the decisions of `files::policy` to a log, and lets a follower free space without the entries
//! that it cannot store (ADR 0063).
//!
//! **Invariant.** The log start may be ahead of the committed entries, also after a restart. Only
//! [`RaftLog::committed_start`] is known to survive a change of the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use timberline_runtime::sync::Mutex;

use super::RaftLog;
use crate::error::{Error, Result};
use crate::files::policy::{CatchUp, CatchUpEvent, Priority, Urgency};
use crate::format::frame::{EntryKind, frame_len};
use crate::format::tier::TierState;

/// The segment size of a coordinator's log on a full disk. Its trims then free space early.
const STATE_SEGMENT_BYTES_WHEN_FULL: u64 = 128 << 10;

/// State that is not stored.
#[derive(Debug, Default)]
pub(crate) struct LogSpace {
    pub(crate) staged_bytes: AtomicU64,
    pub(super) appended_bytes: AtomicU64,
    pub(super) committed_start: AtomicI64,
    /// Never held during I/O.
    follower: Mutex<Follower>,
    prefers_entries_until: AtomicU64,
}

#[derive(Debug, Default)]
struct Follower {
    catch_up: CatchUp,
    /// The leader's last index in its previous response.
    leader_last_index: u64,
    /// The leader had not committed that index by its next response.
    is_commit_stalled: bool,
}

impl LogSpace {
    pub(crate) fn record(&self, event: CatchUpEvent) {
        let mut follower = self.follower.lock();
        follower.catch_up = follower.catch_up.after(event);
    }
}

/// What a leader no longer needs on local disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Obsolete {
    /// The leader's log start.
    pub log_start: i64,
    /// The committed tier entry.
    pub tier: TierState,
}

impl RaftLog {
    /// Whether this log is written regardless of the margin of free space.
    pub fn ignores_margin(&self) -> bool {
        Priority::of_log(&self.config()) > Priority::New
    }

    /// Whether the free space is below the margin.
    pub fn is_disk_full(&self) -> bool {
        !self.shared.has_room(0, Priority::New)
    }

    /// The size at which the active segment is rolled.
    pub(super) fn segment_limit(&self) -> u64 {
        let config = self.config();
        let limit = self.shared.space.segment_bytes(config.segment_bytes);
        match config.is_state_log && self.is_disk_full() {
            true => limit.min(STATE_SEGMENT_BYTES_WHEN_FULL),
            false => limit,
        }
    }

    fn urgency(&self, frees_space: bool) -> Urgency {
        match (frees_space, self.is_commit_stalled()) {
            (true, _) => Urgency::FreesSpace,
            (false, true) => Urgency::Awaited,
            (false, false) => Urgency::Routine,
        }
    }

    /// Reserves space for a follower's entries of one kind.
    ///
    /// # Errors
    /// As [`RaftLog::reserve`].
    pub fn reserve_replicated(self: &Arc<Self>, kind: EntryKind, bytes: u64) -> Result<()> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        // The segment of the last committed entry is deleted only once a later one is committed.
        let frees_space = self.segments.log_start() >= state.tail.next_offset
            && self.segments.size_bytes() > 2 * bytes;
        let priority =
            Priority::of_log(&self.config()).of_replicated(kind, self.urgency(frees_space));
        // Higher priorities are tried, because the segment may have preallocated space.
        let reserved = if priority < Priority::Awaited && !self.shared.has_room(bytes, priority) {
            Err(Error::StorageFull { wanted: bytes })
        } else {
            let len = frame_len(bytes as usize);
            (self.shared).with_spare(priority, || {
                self.writable_file(&mut state, len, kind).map(drop)
            })
        };
        if matches!(reserved, Err(Error::StorageFull { .. })) {
            self.space.record(CatchUpEvent::DidNotFit);
        }
        reserved
    }

    /// Whether this follower could not store what its leader last sent.
    pub fn lacks_room(&self) -> bool {
        let catch_up = self.space.follower.lock().catch_up;
        !matches!(catch_up, CatchUp::Following | CatchUp::Retrying)
    }

    /// Records the leader's indexes. Between two calls, a majority with room must have had time to
    /// commit.
    pub fn observe_leader(&self, commit_index: u64, last_index: u64) {
        let mut follower = self.space.follower.lock();
        follower.is_commit_stalled = commit_index < follower.leader_last_index.min(last_index);
        follower.leader_last_index = last_index;
    }

    /// Whether the leader cannot commit without this follower, which may then use the whole margin.
    pub fn is_commit_stalled(&self) -> bool {
        self.space.follower.lock().is_commit_stalled
    }

    /// Applies the leader's trims before their commit. Call this only if they wait behind entries that
    /// no majority can store, and so would never be committed.
    pub fn apply_blocked_trims(&self) {
        let state = self.state.lock();
        let start = super::proposed_start(&state.entries).min(state.committed.next_offset);
        if start > self.segments.log_start() {
            timberline_runtime::RarePath::BlockedTrim.reach();
            self.segments.advance_start(start);
            self.shared.want_checkpoint();
        }
    }

    /// What the followers of this log may delete.
    pub fn obsolete(&self) -> Obsolete {
        let _state = self.state.lock();
        Obsolete {
            log_start: self.segments.log_start(),
            tier: self.tier(),
        }
    }

    /// Deletes the locally committed records that the leader no longer needs.
    pub fn delete_obsolete(self: &Arc<Self>, leader: &Obsolete) {
        let mut state = self.state.lock();
        if self.check_writable(&state).is_err() || state.unverified.is_some() {
            return;
        }
        let (before, end) = (self.segments.log_start(), state.committed.next_offset);
        let start = leader.log_start.min(end);
        if leader.tier.index > state.committed.index {
            let tier = leader.tier.up_to(end);
            self.change_tier(|own| own.commit(tier.term, tier.index, &tier.pointer));
        }
        self.segments.advance_start(start);
        if self.segments.log_start() > before {
            self.shared.want_checkpoint();
        }
        let active = self
            .segments
            .read()
            .last()
            .map(|file| file.first.next_offset);
        if start >= state.tail.next_offset && active.is_some_and(|first| first < start) {
            // The next call tries again.
            let _ =
                (self.shared).with_spare(Priority::FreesSpace, || self.start_next_file(&mut state));
        }
    }

    /// The highest log start that an entry has committed since the log was opened.
    pub fn committed_start(&self) -> i64 {
        self.space.committed_start.load(Ordering::Relaxed)
    }

    pub(crate) fn snapshot_priority(&self, total_bytes: u64) -> Priority {
        let urgency = self.urgency(total_bytes < self.segments.size_bytes());
        Priority::of_log(&self.config()).of_snapshot(urgency)
    }

    /// Decides and records whether a snapshot of this size may be received.
    pub fn admit_snapshot(&self, total_bytes: u64) -> bool {
        let missing = total_bytes.saturating_sub(self.staged_bytes());
        let fits = self.ignores_margin()
            || self
                .shared
                .has_room(missing, self.snapshot_priority(total_bytes));
        self.space.record(match fits {
            true => CatchUpEvent::SnapshotFits,
            false => CatchUpEvent::DidNotFit,
        });
        fits
    }

    /// Records that a snapshot was given up for lack of room.
    pub fn reject_snapshot(&self) {
        self.space.record(CatchUpEvent::SnapshotGivenUp);
    }

    /// Whether this follower depends on a snapshot that does not fit.
    pub fn cannot_catch_up(&self) -> bool {
        self.space.follower.lock().catch_up == CatchUp::Stuck
    }

    /// Makes followers catch up with entries, which need no room for a second copy of the log.
    pub fn prefer_entries(&self) {
        (self.space.prefers_entries_until).store(self.last_index(), Ordering::Relaxed);
    }

    /// Whether [`RaftLog::prefer_entries`] applies to a follower that lacks this entry.
    pub fn prefers_entries(&self, index: u64) -> bool {
        (2..=self.space.prefers_entries_until.load(Ordering::Relaxed)).contains(&index)
    }

    /// The space that an incoming snapshot occupies.
    pub fn staged_bytes(&self) -> u64 {
        self.space.staged_bytes.load(Ordering::Relaxed)
    }

    /// The bytes appended as the leader since the log was opened.
    pub fn appended_bytes(&self) -> u64 {
        self.space.appended_bytes.load(Ordering::Relaxed)
    }
}
