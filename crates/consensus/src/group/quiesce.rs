//! Quiescence: an idle group stops sending heartbeats and relies on shard heartbeats.
//!
//! ```text
//! leader     Active ──request──► Requested ──all agree──► Leader ──2 s──► Requested …
//! follower   Active ──request, caught up──► Follower ──leader's shard times out──► election timer
//! ```
//!
//! The election timer counts from the shard's last heartbeat. Any activity wakes a leader; a leader
//! message or leadership change wakes a follower. The two sides need not agree: an awake follower's
//! pre-vote wakes the leader, and a follower whose quiescence is not renewed eventually campaigns.
//! Safety does not depend on timers.

use raft::{ProgressState, StateRole};

use super::{Group, Output};
use crate::bugs::Bug;
use crate::log_store::LogStore;
use crate::membership::Member;
use crate::message::{Body, Envelope, NodeId};

/// Quiescence requests a leader sends before backing off. A busy broker responds late, and would
/// only be busier with all groups active.
const QUIESCE_REQUESTS_MAX: u8 = 10;
/// Leaders within a range of this many Raft IDs renew quiescence together, so that their requests
/// are batched. Thousands at once would delay the shard's other work.
const RENEWAL_BATCH_IDS: u64 = 1024;

/// The quiescence state of a group.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Quiescence {
    /// The group is active.
    Active,
    /// The leader has sent `times` requests, and the members in `agreed` accepted them.
    Requested { times: u8, agreed: Vec<NodeId> },
    /// The leader is quiescent until this tick.
    Leader { until: u64 },
    /// The follower is quiescent and expects the leader to renew quiescence before this tick.
    Follower { until: u64 },
}

/// The outcome of a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tick {
    /// No work is due.
    Idle,
    /// The group must run an iteration.
    Due,
    /// No work is due before this tick, unless a message or proposal arrives or a member's shard
    /// times out.
    Quiescent {
        /// The caller's tick number.
        until: u64,
    },
}

impl<S: LogStore> Group<S> {
    /// Whether the group is quiescent and needs no ticks.
    pub fn is_quiescent(&self) -> bool {
        matches!(
            self.quiescence,
            Quiescence::Leader { .. } | Quiescence::Follower { .. }
        )
    }

    /// Ends quiescence.
    pub(super) fn wake(&mut self) {
        self.quiescence = Quiescence::Active;
    }

    /// Returns the term, the leader and this replica's role.
    pub(super) fn leadership(&self) -> (u64, NodeId, StateRole) {
        let raft = &self.raw.raft;
        (raft.term, raft.leader_id, raft.state)
    }

    /// Wakes the group if leadership changed.
    pub(super) fn wake_if_leadership_changed(&mut self, leadership: (u64, NodeId, StateRole)) {
        if self.leadership() != leadership {
            self.wake();
        }
    }

    /// Handles a tick for a quiescent or quiescing group. Returns `None` for normal processing.
    pub(super) fn tick_quiescent(
        &mut self,
        number: u64,
        silent_for: impl Fn(Member) -> u64,
        out: &mut Output,
    ) -> Option<Tick> {
        let timing = self.options.timing;
        let is_silent = |silent: u64| silent >= timing.silent_ticks as u64;
        match &self.quiescence {
            Quiescence::Follower { until } => {
                let until = *until;
                if self.has_bug(Bug::QuietForever) {
                    return Some(Tick::Quiescent { until: u64::MAX });
                }
                let silent = self.silence(self.raw.raft.leader_id, silent_for);
                let raft = &mut self.raw.raft;
                // If the time of the leader's failure is unknown, treat the timeout as just
                // expired, so that voters campaign in succession order.
                if number >= until || silent >= timing.quiescence_expiry_ticks as u64 {
                    raft.election_elapsed = raft.election_elapsed.max(timing.election_ticks);
                    self.wake();
                    return None;
                }
                if !is_silent(silent) {
                    raft.election_elapsed = 0;
                    return Some(Tick::Quiescent { until });
                }
                raft.election_elapsed = silent as usize - 1;
                None
            }
            Quiescence::Leader { until } => {
                let until = *until;
                if self
                    .others_silence(&silent_for)
                    .iter()
                    .any(|&(_, silent)| is_silent(silent))
                {
                    self.note_silence(silent_for);
                    return None;
                }
                if number < until {
                    return Some(Tick::Quiescent { until });
                }
                self.request_quiescence(0, out);
                Some(Tick::Idle)
            }
            Quiescence::Requested { times, agreed: yes } => {
                let times = *times;
                if self.others().all(|node| yes.contains(&node)) {
                    let until = self.next_renewal(number);
                    self.quiescence = Quiescence::Leader { until };
                    return Some(Tick::Quiescent { until });
                }
                if !self.is_heartbeat(number) {
                    return Some(Tick::Idle);
                }
                if times >= QUIESCE_REQUESTS_MAX || !self.may_quiesce(&silent_for) {
                    if times >= QUIESCE_REQUESTS_MAX {
                        self.next_quiesce_tick = number + timing.renew_ticks as u64;
                    }
                    self.note_silence(silent_for);
                    return None;
                }
                self.request_quiescence(times, out);
                Some(Tick::Idle)
            }
            Quiescence::Active => {
                let should_request = number >= self.next_quiesce_tick
                    && self.is_heartbeat(number)
                    && self.is_leader()
                    && self.may_quiesce(silent_for);
                if !should_request {
                    return None;
                }
                self.request_quiescence(0, out);
                Some(Tick::Idle)
            }
        }
    }

    /// The first tick after `number` at which this leader renews quiescence.
    fn next_renewal(&self, number: u64) -> u64 {
        let timing = &self.options.timing;
        let (renew, heartbeat) = (timing.renew_ticks as u64, timing.heartbeat_ticks as u64);
        let phase = self.options.node / RENEWAL_BATCH_IDS % renew * heartbeat;
        number + renew - (number + phase) % renew
    }

    pub(super) fn is_heartbeat(&self, number: u64) -> bool {
        number.is_multiple_of(self.options.timing.heartbeat_ticks as u64)
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        let node = self.options.node;
        let members = self.raw.raft.prs().iter().map(|(&id, _)| id);
        members.filter(move |&id| id != node)
    }

    /// Ticks since the last heartbeat of a member's shard.
    fn silence(&self, node: NodeId, silent_for: impl Fn(Member) -> u64) -> u64 {
        let broker = self.membership.broker_of(node);
        broker.map_or(u64::MAX, |broker| silent_for(Member { node, broker }))
    }

    fn others_silence(&self, silent_for: impl Fn(Member) -> u64) -> Vec<(NodeId, u64)> {
        let others = self.others();
        others
            .map(|node| (node, self.silence(node, &silent_for)))
            .collect()
    }

    /// Whether the leader is idle and all followers are caught up.
    fn may_quiesce(&self, silent_for: impl Fn(Member) -> u64) -> bool {
        let silent_ticks = self.options.timing.silent_ticks as u64;
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        self.has_no_pending_work()
            && !self.is_transferring_leadership()
            && !self.membership.is_joint()
            && raft.prs().iter().all(|(&id, progress)| {
                id == self.options.node
                    || progress.state != ProgressState::Snapshot
                        && progress.matched == last
                        && progress.pending_request_snapshot == 0
                        && self.responded_recently(id)
                        && self.silence(id, &silent_for) < silent_ticks
            })
            // Heartbeat responses determine when removed members may leave.
            && self.is_membership_durable()
    }

    /// Whether everything is committed, durable and sent.
    fn has_no_pending_work(&self) -> bool {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let durable = self.log().durability();
        [
            self.log().last_index(),
            raft.raft_log.committed,
            raft.raft_log.applied,
            self.committed,
        ] == [last; 4]
            && durable.hard_version >= self.hard_version
            && (raft.term, raft.vote) == self.term_and_vote
            && self.stages.is_empty()
            && self.term_waits.is_empty()
            && self.incoming.is_empty()
            && raft.msgs.is_empty()
    }

    fn request_quiescence(&mut self, times: u8, out: &mut Output) {
        let (group, from, term) = (self.options.tag, self.options.node, self.term());
        let commit = self.committed;
        let agreed = match &mut self.quiescence {
            Quiescence::Requested { agreed, .. } => std::mem::take(agreed),
            _ => Vec::new(),
        };
        let others = self.others().filter(|node| !agreed.contains(node));
        out.messages.extend(others.map(|to| Envelope {
            group,
            from,
            to,
            term,
            body: Body::Heartbeat {
                commit,
                quiesce: true,
            },
        }));
        self.quiescence = Quiescence::Requested {
            times: times + 1,
            agreed,
        };
    }

    /// Records whether a member agreed to quiesce.
    pub(super) fn note_quiesced(&mut self, from: NodeId, quiesced: bool) {
        match &mut self.quiescence {
            Quiescence::Requested { agreed: yes, .. } if quiesced && !yes.contains(&from) => {
                yes.push(from)
            }
            Quiescence::Requested { agreed, .. } if !quiesced => {
                agreed.retain(|node| *node != from)
            }
            Quiescence::Leader { .. } if !quiesced => self.wake(),
            _ => {}
        }
    }

    /// Returns the tick until which this follower may stay quiescent, or `None` if it must stay
    /// active.
    pub(super) fn follower_quiescence_deadline(&self, number: u64, silent_for: u64) -> Option<u64> {
        let timing = &self.options.timing;
        let may = silent_for < timing.silent_ticks as u64
            && self.has_no_pending_work()
            && self.log().uncertain_tail().is_none();
        may.then(|| number + timing.quiescence_expiry_ticks as u64)
    }

    /// Wakes the leader, which then has one election timeout to reach a majority. For each
    /// unresponsive member, the last shard heartbeat counts as its last response.
    fn note_silence(&mut self, silent_for: impl Fn(Member) -> u64) {
        for (node, silent) in self.others_silence(silent_for) {
            if silent < self.options.timing.silent_ticks as u64 {
                continue;
            }
            self.raw.raft.election_elapsed = 0;
            self.last_response
                .insert(node, self.awake_ticks.saturating_sub(silent));
            if let Some(progress) = self.raw.raft.mut_prs().get_mut(node) {
                progress.recent_active = false;
            }
        }
        self.wake();
    }
}
