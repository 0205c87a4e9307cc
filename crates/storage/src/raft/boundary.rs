//! The positions at which a snapshot can end, and the pins that retain its segments.
//!
//! Pins are under the log's state lock, so that selecting and pinning segments is atomic with
//! respect to truncation, snapshot installation and checkpoints.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use timberline_runtime::PastBug;

use super::{LogState, RaftLog};
use crate::error::{Error, Result};
use crate::files::Shared;
use crate::files::policy::Priority;
use crate::files::segment::Segment;
use crate::format::membership::Membership;
use crate::format::position::LogPosition;
use crate::ids::FileId;

/// Maximum number of snapshots of one log that can be held at a time.
pub const SNAPSHOTS_MAX: usize = 8;

/// A log position at which a snapshot can end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// Index of the snapshot's last entry.
    pub index: u64,
    /// The term of the snapshot's last entry.
    pub term: u64,
    /// Index of the last config entry at or before the boundary.
    pub membership_index: u64,
    /// The payload of the config entry at `membership_index`.
    pub membership: Bytes,
}

/// The end of a sealed segment whose footer contains membership and producer state.
#[derive(Clone, Debug)]
pub(crate) struct Sealed {
    pub(crate) last: LogPosition,
    pub(crate) membership: Membership,
}

/// Prevents the deletion of a log's segments.
#[derive(Debug)]
pub(crate) struct SegmentPin {
    /// Set when the pin is released, for example for exceeding the size limit. Its segments may
    /// then be deleted.
    pub(crate) released: AtomicBool,
    /// Segments that start before this index are not retained.
    from_index: AtomicU64,
    /// The sorted IDs of segments to retain even if compaction replaces them.
    files: Vec<FileId>,
    /// Set once a checkpoint has kept an obsolete segment for this pin.
    defers_deletion: AtomicBool,
    shared: Arc<Shared>,
}

impl SegmentPin {
    /// Stops retaining the segments that start before `index`.
    pub(crate) fn advance(&self, index: u64) {
        if self.from_index.fetch_max(index, Ordering::AcqRel) < index
            && self.defers_deletion.swap(false, Ordering::AcqRel)
        {
            self.shared.want_checkpoint();
        }
    }
}

impl Drop for SegmentPin {
    fn drop(&mut self) {
        if *self.defers_deletion.get_mut() {
            self.shared.want_checkpoint();
        }
    }
}

/// The pins on a log's segments. Each extends to the last segment, so only its start matters.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    pins: Vec<Weak<SegmentPin>>,
}

impl Pins {
    pub(crate) fn add(
        &mut self,
        shared: &Arc<Shared>,
        held: &[Arc<Segment>],
    ) -> Option<Arc<SegmentPin>> {
        let first_index = held.first()?.first.index;
        self.pins.retain(|pin| pin.strong_count() > 0);
        if self.pins.len() >= SNAPSHOTS_MAX {
            return None;
        }
        let mut files: Vec<_> = held.iter().map(|file| file.id).collect();
        files.sort_unstable();
        let pin = Arc::new(SegmentPin {
            released: AtomicBool::new(false),
            from_index: first_index.into(),
            files,
            defers_deletion: AtomicBool::new(false),
            shared: Arc::clone(shared),
        });
        self.pins.push(Arc::downgrade(&pin));
        Some(pin)
    }

    /// Whether a snapshot pins the obsolete segment that starts at `first_index`.
    pub(super) fn keep_obsolete(&self, first_index: u64) -> bool {
        self.defer_deletion(first_index, |_| true)
    }

    /// Whether a snapshot includes this replaced segment.
    pub(super) fn keep_replaced(&self, file: &Segment) -> bool {
        self.defer_deletion(file.first.index, |pin| {
            pin.files.binary_search(&file.id).is_ok()
        })
    }

    /// Whether any pin matches. The first one will request a checkpoint when it advances or is dropped.
    fn defer_deletion(&self, first_index: u64, matches: impl Fn(&SegmentPin) -> bool) -> bool {
        let mut pins = self.pins.iter().filter_map(Weak::upgrade);
        pins.find(|pin| pin.from_index.load(Ordering::Acquire) <= first_index && matches(pin))
            .inspect(|pin| {
                pin.defers_deletion
                    .store(!PastBug::DeferredDeletion.is_injected(), Ordering::Release)
            })
            .is_some()
    }

    /// Releases all pins.
    pub(super) fn release(&mut self) {
        for pin in self.pins.drain(..) {
            if let Some(pin) = pin.upgrade() {
                pin.released.store(true, Ordering::Release);
            }
        }
    }
}

impl RaftLog {
    /// See [`crate::StoreOptions::snapshot_bytes_min`].
    pub fn snapshot_bytes_min(&self) -> u64 {
        self.shared.options.snapshot_bytes_min
    }

    /// The latest entry at which a snapshot can end, if any. Performs no I/O. Older boundaries are
    /// unknown after a restart; [`RaftLog::close_active`] creates a new one.
    pub fn boundary(&self) -> Option<Boundary> {
        let state = self.state.lock();
        self.newest_end(&state).map(|sealed| Boundary {
            index: sealed.last.index,
            term: sealed.last.term,
            membership_index: sealed.membership.index,
            membership: sealed.membership.payload,
        })
    }

    /// A snapshot must include the last compaction decision, or it could lack the records that
    /// superseded removed ones.
    pub(crate) fn may_end_at(&self, index: u64) -> bool {
        index >= self.compaction().index
    }

    pub(super) fn newest_sealed(&self, state: &LogState) -> Option<Sealed> {
        let files = self.segments.read();
        let committed = &state.committed;
        let at_commit = files.iter().find(|f| f.id == committed.file);
        let ends_at_commit = at_commit.is_some_and(|f| f.is_sealed() && f.end() == committed.pos);
        if ends_at_commit && state.memberships.committed.index > 0 && state.unverified.is_none() {
            return Some(Sealed {
                last: *committed,
                membership: state.memberships.committed.clone(),
            });
        }
        let known = state
            .seals
            .sealed
            .clone()
            .filter(|known| self.may_end_at(known.last.index))?;
        files
            .iter()
            .any(|f| f.id == known.last.file)
            .then_some(known)
    }

    /// Rolls the active segment, unless a boundary at or after `index` exists or is pending. The
    /// segment is sealed once its last entry is committed. Idempotent.
    ///
    /// # Errors
    /// [`Error::Refused`] if `index` exceeds the last index, [`Error::StorageFull`],
    /// [`Error::Poisoned`].
    pub fn close_active(self: &Arc<Self>, index: u64) -> Result<()> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        if index > state.tail.index {
            return Err(Error::Refused(format!(
                "entry {index} is past the last entry, {}",
                state.tail.index
            )));
        }
        state.seals.boundary_wanted = Some(index);
        let exists = self.newest_sealed(&state);
        if exists.is_some_and(|sealed| sealed.last.index >= index) {
            return Ok(());
        }
        {
            let files = self.segments.read();
            let pending = |pair: &[Arc<Segment>]| {
                pair[1].first.index >= index && !pair[0].is_sealed() && !pair[0].is_missing()
            };
            let is_empty = |f: &Arc<Segment>| f.id != state.tail.file;
            if files.windows(2).any(pending) || files.last().is_none_or(is_empty) {
                return Ok(());
            }
        }
        (self.shared).with_spare(Priority::FreesSpace, || self.start_next_file(&mut state))
    }
}
