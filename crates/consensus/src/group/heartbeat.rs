//! Fast path for heartbeats, which are nearly all of an idle group's traffic.
//!
//! The fast path bypasses raft-rs but produces the same result. Other messages go through
//! [`Group::step`].

use raft::{ProgressState, StateRole};

use super::Group;
use super::quiesce::Quiescence;
use crate::log_store::LogStore;
use crate::message::{Body, Envelope};

/// The outcome of the heartbeat fast path.
#[derive(Debug, PartialEq)]
pub enum HeartbeatOutcome {
    /// A heartbeat, with the response to send.
    Heartbeat(Envelope),
    /// A heartbeat response, which was recorded.
    Reply,
    /// The message needs full processing.
    Other,
}

impl<S: LogStore> Group<S> {
    /// Handles a message that only shows that its sender is alive, without running a group
    /// iteration. `number` is the last tick, and `silent_for` is the number of ticks since the
    /// sender's last shard heartbeat.
    pub fn try_heartbeat(
        &mut self,
        envelope: &Envelope,
        number: u64,
        silent_for: u64,
    ) -> HeartbeatOutcome {
        let for_me = envelope.group == self.options.tag
            && envelope.to == self.options.node
            && envelope.from != envelope.to;
        if self.stopped.is_some() || !for_me || envelope.term != self.raw.raft.term {
            return HeartbeatOutcome::Other;
        }
        match envelope.body {
            Body::Heartbeat { commit, quiesce } => {
                let until = quiesce.then(|| self.follower_quiescence_deadline(number, silent_for));
                self.on_heartbeat(envelope.from, commit, until.flatten())
            }
            Body::HeartbeatReply { commit, quiesced } => {
                self.on_heartbeat_response(envelope.from, commit, quiesced)
            }
            _ => HeartbeatOutcome::Other,
        }
    }

    /// Handles a heartbeat from the known leader with no new commit.
    fn on_heartbeat(
        &mut self,
        from: u64,
        commit: u64,
        quiet_until: Option<u64>,
    ) -> HeartbeatOutcome {
        let raft = &mut self.raw.raft;
        let known = raft.state == StateRole::Follower && raft.leader_id == from;
        if !known || commit > raft.raft_log.committed || raft.pending_request_snapshot != 0 {
            return HeartbeatOutcome::Other;
        }
        let (term, committed) = (raft.term, raft.raft_log.committed);
        let durable = self.log().durability();
        let hard = (self.raw.raft.term, self.raw.raft.vote);
        if hard != self.term_and_vote || durable.hard_version < self.hard_version {
            // The current term is not durable yet.
            return HeartbeatOutcome::Other;
        }
        self.raw.raft.election_elapsed = 0;
        let quiet_until = quiet_until.filter(|_| commit == committed);
        self.quiescence =
            quiet_until.map_or(Quiescence::Active, |until| Quiescence::Follower { until });
        HeartbeatOutcome::Heartbeat(Envelope {
            group: self.options.tag,
            from: self.options.node,
            to: from,
            term,
            body: Body::HeartbeatReply {
                commit: committed.min(durable.commit),
                quiesced: quiet_until.is_some(),
            },
        })
    }

    /// Handles a heartbeat response from a caught-up follower.
    fn on_heartbeat_response(
        &mut self,
        from: u64,
        commit: u64,
        quiesced: bool,
    ) -> HeartbeatOutcome {
        if !self.is_leader() {
            return HeartbeatOutcome::Other;
        }
        let last = self.raw.raft.raft_log.last_index();
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            return HeartbeatOutcome::Other;
        };
        let lacks = progress.matched < last
            || progress.state == ProgressState::Snapshot
            || progress.pending_request_snapshot != 0;
        if lacks {
            return HeartbeatOutcome::Other;
        }
        progress.update_committed(commit.min(last));
        progress.recent_active = true;
        progress.resume();
        self.last_response.insert(from, self.awake_ticks);
        self.note_quiesced(from, quiesced);
        HeartbeatOutcome::Reply
    }
}
