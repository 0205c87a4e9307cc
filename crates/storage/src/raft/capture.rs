//! The log's row in a checkpoint table.

use std::sync::Arc;

use timberline_runtime::PastBug;

use super::{LogState, RaftLog};
use crate::bugs::Bug;
use crate::files::policy::Priority;
use crate::files::segment::Segment;
use crate::format::table::{TableFile, TableReplica};
use crate::format::tier::TierState;

/// A log's contribution to a checkpoint.
#[derive(Debug)]
pub(crate) struct Capture {
    pub(crate) row: TableReplica,
    /// Segments to sync before the checkpoint table is written, with their end positions.
    pub(crate) unsynced: Vec<(Arc<Segment>, u64)>,
    /// Segments that the log's row no longer lists, to be deleted once the checkpoint table is
    /// durable.
    pub(crate) deletable: Vec<Arc<Segment>>,
}

impl RaftLog {
    /// Atomically captures the log's checkpoint table row and its deletable segments.
    pub(crate) fn capture(&self) -> Capture {
        let mut state = self.state.lock();
        let deletable = self.drop_obsolete(&mut state);
        if self.config().reuses_files {
            deletable.iter().for_each(|file| file.allow_reuse());
        }
        let files = self.segments.read();
        let skip_closed = self.shared.has_bug(Bug::SkipClosed);
        let unsynced = files
            .iter()
            .enumerate()
            .filter(|(i, f)| f.is_dirty() && !(skip_closed && i + 1 < files.len()))
            .map(|(_, f)| (f.clone(), f.end()))
            .collect();
        Capture {
            row: self.row(&mut state, &files),
            unsynced,
            deletable,
        }
    }

    /// Builds the log's checkpoint table row.
    pub(crate) fn row(&self, state: &mut LogState, files: &[Arc<Segment>]) -> TableReplica {
        let listed = files.iter().map(|f| TableFile {
            id: f.id,
            first: f.first,
            end: f.end(),
            sealed: f.is_sealed(),
            kind: f.kind,
        });
        let producers = if self.shared.has_bug(Bug::ForgetProducers) {
            Arc::new(vec![0; 4])
        } else {
            state.producers.encoded()
        };
        TableReplica {
            spec: self.spec,
            hard: state.hard,
            log_start: self.segments().log_start(),
            // Record the last segment as open if it may be reopened. Otherwise recovery would
            // ignore journaled frames after its end.
            tail_closed: state.tail_closed && !state.closed_at_start,
            broken: state.broken.is_some(),
            unverified: state.unverified.is_some(),
            tail: state.tail,
            committed: state.committed,
            files: listed.collect(),
            producers,
            membership: state.memberships.committed.clone(),
            terms: state.terms.clone(),
            compaction: self.compaction(),
            tier: match self.shared.has_bug(Bug::ForgetTierPointer) {
                true => TierState::default(),
                false => self.tier(),
            },
        }
    }

    /// Removes segments that are trimmed or may be evicted. The segment of the last committed entry
    /// is retained.
    fn drop_obsolete(&self, state: &mut LogState) -> Vec<Arc<Segment>> {
        if state.removed {
            // The segments may now belong to another log.
            return Vec::new();
        }
        let start = self.evictable_below();
        let is_held = |f: &Arc<Segment>| {
            state.pins.keep_replaced(f) && !self.shared.has_bug(Bug::DeleteReplaced)
        };
        let (replaced, mut deletable): (Vec<_>, Vec<_>) = std::mem::take(&mut state.dead)
            .into_iter()
            .partition(is_held);
        state.dead = replaced;
        let mut files = self.segments.write();
        // A checkpoint table written before a snapshot installation is journaled must list at least
        // one of the installed segments.
        let droppable = match state.unsynced.install {
            None => files.len(),
            Some(_) => 1,
        };
        // Keep all segments of an untrimmed log, because entries without records also have
        // offset 0.
        let any = start > 0 || self.shared.has_bug(Bug::DropUntrimmed);
        let is_obsolete = |pair: &[Arc<Segment>]| {
            let next = &pair[1].first;
            any && next.next_offset <= start || next.index < state.superseded_before
        };
        let below = files[..droppable.min(files.len())]
            .windows(2)
            .take_while(|pair| {
                is_obsolete(pair)
                    && pair[1].first.index < state.committed.index
                    && !state.seals.sealing.contains(&pair[0].id)
            })
            .count();
        state.is_deletion_deferred = files.windows(2).nth(below).is_some_and(is_obsolete);
        let held = |f: &Arc<Segment>| state.pins.keep_obsolete(f.first.index);
        let mut drop_count = files[..below].iter().take_while(|f| !held(f)).count();
        let retained_bytes: u64 = files[drop_count..below]
            .iter()
            .chain(&state.dead)
            .map(|f| f.end())
            .sum();
        // A transfer gives way before clients' records are rejected.
        let margin = self.shared.space.get().margin_bytes;
        if retained_bytes > self.shared.options.pinned_bytes_max
            || retained_bytes > 0 && !self.shared.has_room(margin, Priority::New)
        {
            state.pins.release();
            drop_count = below;
            deletable.append(&mut state.dead);
        }
        deletable.extend(files.drain(..drop_count));
        if let Some(first) = files.first() {
            state.terms.drop_below(first.first.index);
        }
        let dropped: u64 = deletable.iter().map(|f| f.end()).sum();
        self.segments.shrink(dropped);
        deletable
    }

    /// Requests a checkpoint if the last one had to wait for a seal, a commit or an installation to
    /// delete a segment. An idle store would otherwise keep that segment indefinitely.
    pub(super) fn resume_deletion(&self, state: &mut LogState) {
        if std::mem::take(&mut state.is_deletion_deferred)
            && !PastBug::DeferredDeletion.is_injected()
        {
            self.shared.want_checkpoint();
        }
    }

    /// Takes the log out of service; returns its files.
    pub(crate) fn retire(&self) -> Vec<Arc<Segment>> {
        let mut state = self.state.lock();
        state.removed = true;
        state.unsynced.discard();
        let mut files: Vec<_> = self.segments.write().drain(..).collect();
        files.append(&mut state.dead);
        files
    }
}
