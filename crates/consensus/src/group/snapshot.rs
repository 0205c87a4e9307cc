//! Offering and installing snapshots.
//!
//! Segments are transferred and staged outside the group. Once they are complete and durable,
//! [`Group::install`] replaces the log and updates raft-rs in one step, so the two never disagree.
//! As with an append, the response waits until the log is durable.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, SnapshotStatus, StateRole};

use super::{Group, Output, SnapshotOffer};
use crate::bugs::Bug;
use crate::log_store::{LogStore, Staged};
use crate::membership::ConfigEntry;
use crate::message::{NodeId, SnapshotMark};
use crate::raft_storage;

/// The reason a snapshot was not installed.
#[derive(Debug, thiserror::Error)]
pub enum NotInstalled<T> {
    /// The new leader is not known yet. The snapshot remains valid, so retry later.
    #[error("no leader is known")]
    NoLeader(T),
    /// The snapshot's entries are already committed locally, or this replica is the leader.
    #[error("the snapshot is stale")]
    Stale,
    /// The snapshot's membership is malformed or omits this replica.
    #[error("its membership does not name this replica")]
    Foreign,
    /// The group has stopped.
    #[error("the group has stopped")]
    Stopped,
}

impl<S: LogStore> Group<S> {
    /// Converts a raft-rs snapshot message into an offer.
    pub(super) fn offer(&mut self, message: &Message, out: &mut Output) {
        let metadata = message.get_snapshot().get_metadata();
        let mark = self.log().boundary();
        match mark.filter(|mark| (mark.index, mark.term) == (metadata.index, metadata.term)) {
            Some(mark) => out.snapshots.push(SnapshotOffer {
                to: message.to,
                term: message.term,
                mark,
            }),
            // Another segment was sealed meanwhile; the next offer will use it.
            None => self
                .raw
                .report_snapshot(message.to, SnapshotStatus::Failure),
        }
    }

    /// Ends the snapshot at the commit index if commits have stalled. A snapshot can end at a
    /// closed segment only once that segment is fully committed, and committing it may require the
    /// follower that is waiting for the snapshot.
    pub(super) fn bound_if_stuck(&mut self) {
        let (now, committed) = (self.awake_ticks, self.committed);
        if committed == self.log().last_index() || self.has_bug(Bug::WaitForSeal) {
            self.stalled_commit = None;
            return;
        }
        let since = self.stalled_commit.filter(|(index, _)| *index == committed);
        let (_, since) = *self
            .stalled_commit
            .insert(since.unwrap_or((committed, now)));
        if now >= since + self.options.timing.election_ticks as u64 {
            self.stalled_commit = None;
            self.log().bound_at_commit();
        }
    }

    /// Reports the end of a snapshot transfer. If `ok` (installed, or [`NotInstalled::Stale`]),
    /// replication resumes after the snapshot. Otherwise it is offered again after a heartbeat.
    pub fn snapshot_sent(&mut self, node: NodeId, ok: bool) {
        self.wake();
        self.run_guarded("reporting a snapshot", |group| {
            let status = match ok {
                true => SnapshotStatus::Finish,
                false => SnapshotStatus::Failure,
            };
            group.raw.report_snapshot(node, status);
            Ok(())
        });
    }

    /// Detects an installed snapshot from a heartbeat response, in case the acknowledgment was
    /// lost.
    pub(super) fn note_installed(&mut self, from: NodeId, commit: u64) {
        let progress = self.raw.raft.prs().get(from);
        let installed = progress.is_some_and(|progress| {
            progress.state == ProgressState::Snapshot && progress.pending_snapshot <= commit
        });
        if installed && self.is_leader() {
            self.snapshot_sent(from, true);
        }
    }

    /// Replaces the log with a staged snapshot offered by leader `from` in `term`. The response
    /// goes to the current leader once the snapshot is durable.
    ///
    /// # Errors
    /// [`NotInstalled`]; nothing is changed.
    pub fn install(
        &mut self,
        from: NodeId,
        term: u64,
        staged: S::Staged,
    ) -> Result<(), NotInstalled<S::Staged>> {
        if self.stopped.is_some() {
            return Err(NotInstalled::Stopped);
        }
        let mark = staged.mark();
        let Some(entry) = self.includes_this_replica(&mark) else {
            return Err(NotInstalled::Foreign);
        };
        let raft = &self.raw.raft;
        if mark.index <= raft.raft_log.committed || raft.state == StateRole::Leader {
            return Err(NotInstalled::Stale);
        }
        let (node, leader, now) = (self.options.node, raft.leader_id, raft.term);
        let (from, term) = match term >= now && mark.term <= term {
            true => (from, term),
            false if leader != 0 && mark.term <= now => (leader, now),
            false => return Err(NotInstalled::NoLeader(staged)),
        };
        if from == 0 || from == node {
            return Err(NotInstalled::Stale);
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (from, node, term);
        message.set_snapshot(raft_storage::snapshot(&mark, &entry.result));
        self.wake();
        self.run_guarded("installing a snapshot", |group| {
            group.apply_snapshot(message, &mark, entry, staged)
        });
        match self.stopped {
            None => Ok(()),
            Some(_) => Err(NotInstalled::Stopped),
        }
    }

    fn includes_this_replica(&self, mark: &SnapshotMark) -> Option<ConfigEntry> {
        let entry = ConfigEntry::decode(&mark.membership).ok()?;
        let me = self.options.node;
        entry.result.broker_of(me).map(|_| entry)
    }

    fn apply_snapshot(
        &mut self,
        message: Message,
        mark: &SnapshotMark,
        entry: ConfigEntry,
        staged: S::Staged,
    ) -> Result<(), String> {
        let before = self.raw.raft.raft_log.committed;
        // Pass the message to raft-rs first, because raft-rs compares the snapshot with the old
        // log.
        self.raw.step(message).map_err(|error| error.to_string())?;
        if self.raw.raft.snap().is_none() {
            // The log already has these entries, so raft-rs has only raised its commit index.
            return match self.raw.raft.raft_log.committed >= mark.index {
                true => Ok(()),
                false => Err("the Raft library rejected a validated snapshot".into()),
            };
        }
        self.log()
            .install(staged)
            .map_err(|error| error.to_string())?;
        let store = self.raw.raft.mut_store();
        store.configs.clear();
        self.incoming.clear();
        self.discard_after(before);
        self.membership = entry.result;
        self.revision = self.revision.max(entry.revision);
        self.timeout = (0, 0, 0);
        Ok(())
    }
}
