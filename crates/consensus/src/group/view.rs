//! Read-only views of a group.

use raft::{ProgressState, StateRole};

use super::Group;
use crate::bugs::Bug;
use crate::log_store::LogStore;
use crate::membership::Membership;
use crate::message::NodeId;

/// A replica's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A follower, possibly without a known leader.
    Follower,
    /// A candidate or pre-candidate.
    Candidate,
    /// The leader.
    Leader,
}

/// A member as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// The member.
    pub node: NodeId,
    /// The member's last durable index.
    pub matched: u64,
    /// The member's durable commit index.
    pub committed: u64,
    /// The member responded within the election timeout.
    pub active: bool,
    /// The member is waiting for a snapshot.
    pub in_snapshot: bool,
    /// The next index to send.
    pub next: u64,
    /// Sending is paused until the member responds.
    pub paused: bool,
}

/// The state of a Raft group at one point in time.
#[derive(Clone, Debug)]
pub struct View {
    /// This replica's role.
    pub role: Role,
    /// This replica's current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// This replica's commit index.
    pub committed: u64,
    /// The index of this replica's last entry.
    pub last_index: u64,
    /// The most recently applied membership.
    pub membership: Membership,
    /// The metadata revision that requested this membership.
    pub revision: u64,
    /// Removed members are no longer needed; see [`Group::is_membership_durable`].
    pub membership_durable: bool,
    /// The members as the leader sees them. Empty on other replicas.
    pub peers: Vec<PeerView>,
    /// The entry index and hard state version that must be durable before the oldest held responses
    /// are sent.
    pub waits_for: Option<(Option<u64>, u64)>,
    /// The group is quiescent.
    pub quiescent: bool,
    /// The replica is currently barred from campaigning.
    pub withheld: bool,
    /// The reason the group stopped.
    pub stopped: Option<String>,
}

impl<S: LogStore> Group<S> {
    /// This replica's role.
    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        }
    }

    /// Whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.stopped.is_none() && self.raw.raft.state == StateRole::Leader
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        Some(self.raw.raft.leader_id).filter(|&node| node != 0)
    }

    /// This replica's Raft ID.
    pub fn node(&self) -> NodeId {
        self.options.node
    }

    /// The group's tag, which is the seed of its hash chain.
    pub fn tag(&self) -> u64 {
        self.options.tag
    }

    /// The highest index known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.committed
    }

    /// Whether the leader has committed in its term. Until then its commit index may lag
    /// acknowledged entries (Raft section 8).
    pub fn is_caught_up(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    /// The most recently applied membership.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The metadata revision that requested this membership.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The reason the group stopped, if it did.
    pub fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }

    /// Whether the group needs ticks for elections. A sole voter does not.
    pub fn needs_ticks(&self) -> bool {
        self.stopped.is_none()
            && !(self.is_sole_voter() && self.is_leader() && self.membership.learners.is_empty())
    }

    /// Whether a leadership transfer is in progress.
    pub fn is_transferring_leadership(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Whether a member responded within the election timeout. The equivalent flag in raft-rs is
    /// unsuitable because each quorum check resets it.
    pub(super) fn responded_recently(&self, node: NodeId) -> bool {
        let at = self.last_response.get(&node);
        at.is_some_and(|at| self.awake_ticks - at <= self.options.timing.election_ticks as u64)
    }

    /// The entries that this leader has sent to a follower, and the follower has not acknowledged.
    /// `None` unless the follower gets entries and the end of its log is known.
    pub fn in_flight(&self, node: NodeId) -> Option<std::ops::Range<u64>> {
        let progress = self.raw.raft.prs().get(node).filter(|_| self.is_leader())?;
        (progress.state == ProgressState::Replicate)
            .then(|| progress.matched + 1..progress.next_idx)
    }

    /// The members as this leader sees them. Empty if this replica is not the leader.
    pub fn peers(&self) -> Vec<PeerView> {
        if !self.is_leader() {
            return Vec::new();
        }
        let node = self.options.node;
        let mut peers: Vec<PeerView> = self
            .raw
            .raft
            .prs()
            .iter()
            .map(|(&id, progress)| PeerView {
                node: id,
                matched: progress.matched,
                committed: match id == node {
                    true => self.log().durability().commit,
                    false => progress.committed_index,
                },
                active: id == node || self.responded_recently(id),
                in_snapshot: progress.state == ProgressState::Snapshot,
                next: progress.next_idx,
                paused: self.is_paused(id, progress),
            })
            .collect();
        peers.sort_by_key(|peer| peer.node);
        peers
    }

    /// Whether removed members may delete their data: a majority of voters, and every responsive
    /// voter, durably know that the membership is committed. An unaware voter would request votes
    /// from former members. Always false on non-leaders.
    pub fn is_membership_durable(&self) -> bool {
        if !self.is_leader() || self.membership.is_joint() {
            return false;
        }
        if self.has_bug(Bug::LeaveEarly) {
            return true;
        }
        // Followers may have applied a change that the leader has not yet synced.
        if !self.raw.raft.raft_log.store.configs.is_empty() {
            return false;
        }
        let (index, _) = self.log().membership();
        let (aware, unaware): (Vec<_>, Vec<_>) = self
            .peers()
            .into_iter()
            .partition(|peer| peer.committed >= index);
        let voters = aware
            .iter()
            .filter(|peer| self.membership.is_voter(peer.node));
        let majority = self.membership.voters.len() / 2 + 1;
        let mut waits = unaware
            .iter()
            .filter(|peer| peer.active && !peer.in_snapshot);
        voters.count() >= majority && !waits.any(|peer| self.membership.is_voter(peer.node))
    }

    /// Returns the complete view.
    pub fn view(&self) -> View {
        View {
            role: self.role(),
            term: self.term(),
            leader: self.leader(),
            committed: self.committed,
            last_index: self.raw.raft.raft_log.last_index(),
            membership: self.membership.clone(),
            revision: self.revision,
            membership_durable: self.is_membership_durable(),
            peers: self.peers(),
            waits_for: self
                .stages
                .front()
                .map(|stage| (stage.last_index, stage.hard_version)),
            quiescent: self.is_quiescent(),
            withheld: self.withheld,
            stopped: self.stopped.clone(),
        }
    }
}
