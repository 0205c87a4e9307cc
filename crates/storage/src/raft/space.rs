//! How a log behaves on a full disk: what it still accepts, and how a follower frees space without
//! the entries that it cannot store (ADR 0063).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use super::RaftLog;
use crate::error::{Error, Result};
use crate::files::space::Margin;
use crate::files::spare::Allowance;
use crate::format::frame::{EntryKind, frame_len};
use crate::format::tier::TierState;

/// State that is not stored.
#[derive(Debug, Default)]
pub(crate) struct LogSpace {
    pub(crate) staged_bytes: AtomicU64,
    pub(super) appended_bytes: AtomicU64,
    /// Replicated entries or a snapshot did not fit, and nothing has been written since.
    pub(crate) lacks_room: AtomicBool,
    /// The leader's last index in its previous response.
    leader_last_index: AtomicU64,
    /// The leader had not committed that index by its next response.
    is_commit_stalled: AtomicBool,
    /// A log start that was applied although no committed entry is known to cover it, or 0.
    pub(super) uncommitted_start: AtomicI64,
    /// The snapshots that did not fit since the last write.
    pub(super) rejected_snapshots: AtomicU64,
    prefers_entries_until: AtomicU64,
}

/// What a leader no longer needs on local disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Obsolete {
    /// The leader's log start.
    pub log_start: i64,
    /// See [`RaftLog::has_uncommitted_start`].
    pub is_uncommitted: bool,
    /// The committed tier entry.
    pub tier: TierState,
}

impl RaftLog {
    /// Whether this log is written regardless of the margin of free space.
    pub fn ignores_margin(&self) -> bool {
        let config = self.config();
        config.is_state_log || config.makes_space
    }

    /// Whether the free space is below the margin.
    pub fn is_disk_full(&self) -> bool {
        !self.shared.has_room(0, Margin::Whole)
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
        let may_wait = kind == EntryKind::Data && !frees_space && !self.is_commit_stalled();
        let reserved =
            if may_wait && !self.shared.has_room(bytes, Margin::Half) && !self.ignores_margin() {
                Err(Error::StorageFull { wanted: bytes })
            } else {
                let need = if frees_space {
                    Allowance::Half
                } else {
                    Allowance::None
                };
                let len = frame_len(bytes as usize);
                (self.shared)
                    .with_spare(need, || self.writable_file(&mut state, len, kind).map(drop))
            };
        if matches!(reserved, Err(Error::StorageFull { .. })) {
            self.space.lacks_room.store(true, Ordering::Relaxed);
        }
        reserved
    }

    /// Whether this follower could not store what its leader last sent.
    pub fn lacks_room(&self) -> bool {
        self.space.lacks_room.load(Ordering::Relaxed)
    }

    /// Records the leader's indexes. Between two calls, a majority with room must have had time to
    /// commit.
    pub fn observe_leader(&self, commit_index: u64, last_index: u64) {
        let due = self
            .space
            .leader_last_index
            .swap(last_index, Ordering::Relaxed);
        let is_stalled = commit_index < due.min(last_index);
        self.space
            .is_commit_stalled
            .store(is_stalled, Ordering::Relaxed);
    }

    /// Whether the leader cannot commit without this follower, which may then use the whole margin.
    pub fn is_commit_stalled(&self) -> bool {
        self.space.is_commit_stalled.load(Ordering::Relaxed)
    }

    /// Applies the leader's trims before their commit. Call this only if they wait behind entries that
    /// no majority can store, and so would never be committed.
    pub fn apply_blocked_trims(&self) {
        let state = self.state.lock();
        let start = super::proposed_start(&state.entries).min(state.committed.next_offset);
        if start > self.segments.log_start() {
            self.space.uncommitted_start.store(start, Ordering::Relaxed);
            self.segments.advance_start(start);
            self.shared.want_checkpoint();
        }
    }

    /// What the followers of this log may delete.
    pub fn obsolete(&self) -> Obsolete {
        let _state = self.state.lock();
        Obsolete {
            log_start: self.segments.log_start(),
            is_uncommitted: self.has_uncommitted_start(),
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
        if leader.is_uncommitted && start > before {
            self.space.uncommitted_start.store(start, Ordering::Relaxed);
        }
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
            let _ = (self.shared).with_spare(Allowance::Half, || self.start_next_file(&mut state));
        }
    }

    /// Whether other replicas may keep a lower log start, because this one has applied a
    /// trim before its commit.
    pub fn has_uncommitted_start(&self) -> bool {
        self.space.uncommitted_start.load(Ordering::Relaxed) > 0
    }

    /// Whether a snapshot of this size may be received. It may use the margin if it replaces a larger
    /// log, or if a commit waits for it.
    pub fn has_room_for_snapshot(&self, total_bytes: u64) -> bool {
        let missing = total_bytes.saturating_sub(self.staged_bytes());
        let fits = self.shared.has_room(missing, Margin::Whole) || self.ignores_margin() || {
            let free = self.shared.space.get().free_bytes;
            match total_bytes < self.segments.size_bytes() {
                true => missing <= free + self.shared.options.spare_bytes / 2,
                false => missing <= free && self.is_commit_stalled(),
            }
        };
        self.space.lacks_room.store(!fits, Ordering::Relaxed);
        fits
    }

    /// Records that a snapshot was given up for lack of room.
    pub fn reject_snapshot(&self) {
        self.space
            .rejected_snapshots
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Whether this follower depends on a snapshot that does not fit. The leader offers one again only
    /// if it lacks the entries.
    pub fn cannot_catch_up(&self) -> bool {
        self.lacks_room() && self.space.rejected_snapshots.load(Ordering::Relaxed) > 1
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
