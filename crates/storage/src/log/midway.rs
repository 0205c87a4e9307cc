//! Snapshots that end in the middle of a file.
//!
//! A file is sealed once its last entry is committed. A leader whose tail is committed only with the help of a follower that
//! lacks what is not in the log any more would wait for ever: the follower for a snapshot, the snapshot for the seal, the
//! seal for the follower. Then a snapshot ends at the commit index, and the footer that the file does not have is made
//! in memory.

use std::sync::Arc;

use super::{Log, LogState};
use crate::footer::Footer;
use crate::index::SparseIndex;
use crate::log::snapshot::Sealed;
use crate::producers::Producers;
use crate::segment::Segment;

/// A committed entry with others behind it in its file, and all that a footer there would say.
#[derive(Clone, Debug)]
pub(super) struct Midway {
    pub(super) end: Sealed,
    producers: Producers,
}

impl Midway {
    /// The footer of a file that ends here.
    pub(super) fn footer(&self, file: &Segment) -> Vec<u8> {
        let footer = Footer {
            first: file.first,
            last: self.end.last,
            producers: self.producers.clone(),
            index: SparseIndex::new(),
            kept: None,
            membership: self.end.membership.clone(),
        };
        footer.encode()
    }
}

impl Log {
    /// Makes the last committed entry a boundary, see [`Log::boundary`], though its file goes on behind it. It stays one
    /// until there is one further on. For a leader that can't commit the rest of the file before a follower has the
    /// snapshot; otherwise [`Log::close_active`] makes better ones, whose files need not be shipped again. From memory.
    pub fn bound_at_commit(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let membership = &state.memberships.committed;
        if membership.index == 0 || state.unproven.is_some() {
            return;
        }
        let end = Sealed {
            last: state.committed,
            membership: membership.clone(),
        };
        state.midway = Some(Midway {
            end,
            producers: state.producers_committed.clone(),
        });
    }

    /// The newest place at which a snapshot can end, in the middle of a file or not.
    pub(super) fn newest_end(&self, state: &LogState) -> Option<Sealed> {
        let sealed = self.newest_sealed(state);
        let index = sealed.as_ref().map_or(0, |sealed| sealed.last.index);
        let files = self.files.read();
        let midway = state.midway.as_ref().map(|midway| &midway.end);
        let midway = midway.filter(|end| {
            end.last.index > index
                && self.may_end_at(end.last.index)
                && files.iter().any(|f| f.id == end.last.file)
        });
        midway.cloned().or(sealed)
    }
}
