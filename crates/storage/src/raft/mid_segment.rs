//! Snapshots that end in the middle of a segment.
//!
//! A segment is sealed once its last entry is committed. This deadlocks if the commit requires a
//! follower that needs a snapshot, because the snapshot waits for the seal. In that case the
//! snapshot ends at the commit index, with a footer built in memory.

use std::sync::Arc;

use super::{LogState, RaftLog};
use crate::format::footer::Footer;
use crate::format::index::SparseIndex;
use crate::format::kind::SegmentKind;
use crate::format::position::LogPosition;
use crate::format::producers::Producers;
use crate::raft::boundary::Sealed;

/// A committed position inside a segment, with the state needed for a footer.
#[derive(Clone, Debug)]
pub(crate) struct MidSegmentBoundary {
    pub(crate) end: Sealed,
    producers: Producers,
}

impl MidSegmentBoundary {
    /// Encodes the footer for a segment from `first` to this boundary, which is `end` bytes into it.
    pub(crate) fn footer(&self, first: LogPosition, end: u64) -> Vec<u8> {
        let footer = Footer {
            first,
            last: LogPosition {
                pos: end,
                ..self.end.last
            },
            producers: self.producers.clone(),
            index: SparseIndex::new(),
            kind: SegmentKind::Uncompacted,
            membership: self.end.membership.clone(),
        };
        footer.encode()
    }
}

impl RaftLog {
    /// Makes the last committed entry a snapshot boundary ([`RaftLog::boundary`]) until a later one
    /// exists, even in the middle of a segment. Performs no I/O.
    ///
    /// Use this when the leader cannot commit the rest of the segment until a follower has the
    /// snapshot. Otherwise prefer [`RaftLog::close_active`], whose segments need not be sent again.
    pub fn set_boundary_at_commit(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let membership = &state.memberships.committed;
        if membership.index == 0 || state.unverified.is_some() {
            return;
        }
        let end = Sealed {
            last: state.committed,
            membership: membership.clone(),
        };
        state.seals.mid_segment_boundary = Some(MidSegmentBoundary {
            end,
            producers: state.producers.committed().clone(),
        });
    }

    /// The latest position at which a snapshot can end, including mid-segment positions.
    pub(super) fn newest_end(&self, state: &LogState) -> Option<Sealed> {
        let sealed = self.newest_sealed(state);
        let index = sealed.as_ref().map_or(0, |sealed| sealed.last.index);
        let files = self.segments.read();
        let midway = state
            .seals
            .mid_segment_boundary
            .as_ref()
            .map(|midway| &midway.end);
        let midway = midway.filter(|end| {
            end.last.index > index
                && self.may_end_at(end.last.index)
                && files.iter().any(|f| f.id == end.last.file)
        });
        midway.cloned().or(sealed)
    }
}
