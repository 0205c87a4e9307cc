//! Write caching: acknowledgments from the page cache, and elections that do not lose them (ADR 0083).
//!
//! ```text
//! follower ── Cached ──► leader     the entry is acknowledged once a majority has written it
//! follower ── AppendReply ──►       it is committed, and readable, once a majority has synced it
//!
//! after a power loss:  uncertain tail ── LogEndQuery ──► leader
//!                                     ◄── LogEnd ──             certain once that index is committed and synced
//! ```
//!
//! **Invariants.** Raft's commit never depends on the page cache. A leader is elected by voters of which one
//! certainly has each acknowledged entry, or else by all voters, and then it records a possible loss.

use std::collections::{BTreeMap, BTreeSet};

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::{Group, Output};
use crate::bugs::Bug;
use crate::log_store::LogStore;
use crate::membership::Member;
use crate::message::{Body, Envelope, NodeId};

/// A replica's volatile state for write caching.
#[derive(Debug, Default)]
pub(super) struct Caching {
    mode: Mode,
    /// With an uncertain tail: the index at which a leader's log has ended since the restart.
    confirming_index: Option<u64>,
}

/// Follows raft-rs's role, at the latest at the end of an iteration.
#[derive(Debug, Default)]
enum Mode {
    #[default]
    Following,
    Campaigning(Round),
    Leading(Leadership),
}

/// A count of votes or of pre-votes.
#[derive(Debug)]
struct Round {
    term: u64,
    /// False for pre-votes, which have the same term as the votes that follow them.
    is_binding: bool,
    granted: BTreeMap<NodeId, Vote>,
    /// The round was won only because all voters agreed.
    is_uncertain: bool,
}

#[derive(Debug)]
struct Vote {
    has_uncertain_tail: bool,
    /// The response, until raft-rs may count it.
    held: Option<Message>,
}

#[derive(Debug, Default)]
struct Leadership {
    term: u64,
    /// The election was uncertain, and the log has no record of that yet.
    must_record_loss: bool,
    /// The last index that each follower has in its page cache.
    cached: BTreeMap<NodeId, u64>,
    /// The [`Body::LogEndQuery`]s to answer in this iteration.
    queries: BTreeMap<NodeId, u64>,
    /// The followers that have been told of the log's possible loss.
    informed: BTreeSet<NodeId>,
}

impl Mode {
    /// Continues this round, or begins it.
    fn campaign(&mut self, term: u64, is_binding: bool) -> &mut Round {
        if !matches!(self, Mode::Campaigning(round) if (round.term, round.is_binding) == (term, is_binding))
        {
            debug_assert!(
                !matches!(self, Mode::Leading(earlier) if earlier.term >= term),
                "campaigning for term {term} after {self:?}"
            );
            *self = Mode::Campaigning(Round {
                term,
                is_binding,
                granted: BTreeMap::new(),
                is_uncertain: false,
            });
        }
        let Mode::Campaigning(round) = self else {
            unreachable!("the round has begun");
        };
        round
    }

    /// Continues the leadership of this term, or begins it.
    fn lead(&mut self, term: u64) -> &mut Leadership {
        let must_record_loss = match self {
            Mode::Leading(current) if current.term == term => None,
            Mode::Leading(earlier) => {
                debug_assert!(earlier.term < term, "leading term {term} after {earlier:?}");
                Some(false)
            }
            Mode::Campaigning(round) if round.is_binding && round.term == term => {
                debug_assert!(
                    round.granted.values().all(|vote| vote.held.is_none()),
                    "elected while votes are held: {round:?}"
                );
                Some(round.is_uncertain)
            }
            // A sole voter counts no votes.
            Mode::Campaigning(_) | Mode::Following => Some(false),
        };
        if let Some(must_record_loss) = must_record_loss {
            *self = Mode::Leading(Leadership {
                term,
                must_record_loss,
                ..Leadership::default()
            });
        }
        let Mode::Leading(leadership) = self else {
            unreachable!("the leadership has begun");
        };
        leadership
    }

    /// The last index that a follower has reported as cached in this term, or 0.
    fn cached_by(&self, node: NodeId, term: u64) -> u64 {
        match self {
            Mode::Leading(current) if current.term == term => {
                current.cached.get(&node).copied().unwrap_or(0)
            }
            Mode::Leading(_) | Mode::Campaigning(_) | Mode::Following => 0,
        }
    }
}

/// Whether these voters include a member of every majority.
fn meets_every_majority(voters: &[Member], is_counted: impl Fn(NodeId) -> bool) -> bool {
    voters.is_empty()
        || 2 * voters.iter().filter(|voter| is_counted(voter.node)).count() >= voters.len()
}

impl<S: LogStore> Group<S> {
    /// The last index that a majority has at least in its page cache. It is 0 unless this replica leads, uses
    /// write caching and has contact with all voters.
    pub fn cached_index(&self) -> u64 {
        let is_stable = self.is_caught_up()
            && !self.membership.is_joint()
            && self.raw.raft.raft_log.store.configs.is_empty();
        let Some(own) = self.log().cached_index().filter(|_| is_stable) else {
            return 0;
        };
        let index_of = |node: NodeId| {
            if node == self.options.node {
                return Some(own);
            }
            let synced = self.raw.raft.prs().get(node)?.matched;
            let cached = self.caching.mode.cached_by(node, self.term());
            self.responded_recently(node).then(|| synced.max(cached))
        };
        let indexes = self
            .membership
            .voters
            .iter()
            .map(|voter| index_of(voter.node));
        let mut indexes: Vec<u64> = indexes.collect::<Option<_>>().unwrap_or_default();
        indexes.sort_unstable_by(|a, b| b.cmp(a));
        let quorum = if self.has_bug(Bug::CacheAlone) {
            0
        } else {
            indexes.len() / 2
        };
        indexes.get(quorum).copied().unwrap_or(0)
    }

    /// Tells the leader early about the last of these acknowledgments, which wait for a sync. The term must
    /// be durable.
    pub(super) fn report_cached(&self, waiting: &[Message], out: &mut Output) {
        let is_ack = |message: &&Message| {
            message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
        };
        if let Some(ack) = waiting.iter().rfind(is_ack)
            && self.log().cached_index() >= Some(ack.index)
        {
            self.send_in_term(ack.to, Body::Cached { index: ack.index }, out);
        }
    }

    /// Processes a message of this module. Returns false for any other.
    pub(super) fn step_caching(&mut self, from: NodeId, term: u64, body: &Body) -> bool {
        match *body {
            Body::Cached { index } => self.on_cached(from, term, index),
            Body::LogEndQuery { restart } => self.on_log_end_query(from, term, restart),
            Body::LogEnd { restart, index } => self.on_log_end(term, restart, index),
            Body::PossibleLoss(loss) if self.leader() == Some(from) => {
                self.log().add_possible_loss(loss)
            }
            Body::PossibleLoss(_) => {}
            _ => return false,
        }
        true
    }

    fn on_cached(&mut self, from: NodeId, term: u64, index: u64) {
        let is_member = self.raw.raft.prs().get(from).is_some();
        if self.is_leader() && term == self.term() && is_member && index <= self.log().last_index()
        {
            let known = self.as_leader().cached.entry(from).or_default();
            *known = index.max(*known);
            self.last_response.insert(from, self.awake_ticks);
        }
    }

    fn as_leader(&mut self) -> &mut Leadership {
        debug_assert!(self.is_leader());
        let term = self.term();
        self.caching.mode.lead(term)
    }

    /// Forgets the votes of an earlier round.
    pub(super) fn begin_vote_count(&mut self) {
        if let Mode::Campaigning(round) = &mut self.caching.mode {
            round.granted.clear();
        }
    }

    /// Returns the messages that raft-rs may process now. Granted votes are held for as long as they could
    /// elect a replica that lacks acknowledged entries.
    pub(super) fn admit_vote(
        &mut self,
        message: Message,
        has_uncertain_tail: bool,
    ) -> Vec<Message> {
        let (raft, term) = (&self.raw.raft, message.term);
        let is_of_this_round = match (message.get_msg_type(), raft.state) {
            (MessageType::MsgRequestPreVoteResponse, StateRole::PreCandidate) => {
                term == raft.term + 1
            }
            (MessageType::MsgRequestVoteResponse, StateRole::Candidate) => term == raft.term,
            _ => false,
        };
        if !is_of_this_round || self.has_bug(Bug::TrustUncertainTail) {
            return vec![message];
        }
        let is_vote = raft.state == StateRole::Candidate;
        let (own, is_own_certain) = (self.options.node, self.log().uncertain_tail().is_none());
        let round = self.caching.mode.campaign(term, is_vote);
        let votes = &mut round.granted;
        votes.insert(
            message.from,
            Vote {
                has_uncertain_tail,
                held: Some(message),
            },
        );
        let is_certain = |node| match node == own {
            true => is_own_certain,
            false => votes
                .get(&node)
                .is_some_and(|vote| !vote.has_uncertain_tail),
        };
        let halves = [&self.membership.voters, &self.membership.outgoing];
        let is_safe = halves
            .iter()
            .all(|voters| meets_every_majority(voters, is_certain));
        let is_unanimous = halves
            .into_iter()
            .flatten()
            .all(|voter| voter.node == own || votes.contains_key(&voter.node));
        round.is_uncertain |= is_unanimous && !is_safe;
        let admitted = votes.values_mut().filter(|_| is_safe || is_unanimous);
        admitted.filter_map(|vote| vote.held.take()).collect()
    }

    /// Asks the leader where its log ends, if this replica's tail is uncertain.
    pub(super) fn query_log_end(&self, out: &mut Output) {
        if let Some(leader) = self.leader().filter(|_| !self.is_leader())
            && let Some(restart) = self.log().uncertain_tail()
        {
            self.send_in_term(leader, Body::LogEndQuery { restart }, out);
        }
    }

    fn on_log_end_query(&mut self, from: NodeId, term: u64, restart: u64) {
        if self.is_caught_up() && term == self.term() && self.raw.raft.prs().get(from).is_some() {
            self.as_leader().queries.insert(from, restart);
        }
    }

    /// A leader's log has every entry that was acknowledged in its term or earlier. `restart` proves that the
    /// response is not older than this replica's loss.
    fn on_log_end(&mut self, term: u64, restart: u64, index: u64) {
        if term == self.term() && self.log().uncertain_tail() == Some(restart) {
            let known = self.caching.confirming_index.get_or_insert(index);
            *known = index.min(*known);
        }
    }

    /// Responds to queries, and ends the uncertainty of the tail once that is possible.
    pub(super) fn confirm_tails(&mut self, now_ms: i64, out: &mut Output) {
        if !self.is_leader() {
            if self.raw.raft.state == StateRole::Follower
                || matches!(self.caching.mode, Mode::Leading(_))
            {
                self.caching.mode = Mode::Following;
            }
            let complete = self.committed.min(self.raw.raft.raft_log.persisted);
            if self
                .caching
                .confirming_index
                .take_if(|index| *index <= complete)
                .is_some()
            {
                self.log().confirm_tail();
            }
            return;
        }
        for (node, restart) in std::mem::take(&mut self.as_leader().queries) {
            let index = self.log().last_index();
            self.send_in_term(node, Body::LogEnd { restart, index }, out);
        }
        let is_uncertain = self.log().uncertain_tail().is_some();
        if std::mem::take(&mut self.as_leader().must_record_loss)
            || is_uncertain && self.is_sole_voter()
        {
            out.missing_from = Some(self.log().record_possible_loss(now_ms));
        }
        if is_uncertain {
            self.log().confirm_tail();
        }
        self.share_possible_loss(now_ms, out);
    }

    /// Tells each follower once, when it has acknowledged entries in this term.
    fn share_possible_loss(&mut self, now_ms: i64, out: &mut Output) {
        let Some(loss) = self.log().possible_loss(now_ms) else {
            return;
        };
        for Member { node, .. } in self.membership.members() {
            let follows = self
                .raw
                .raft
                .prs()
                .get(node)
                .is_some_and(|progress| progress.matched > 0);
            if follows && node != self.options.node && self.as_leader().informed.insert(node) {
                self.send_in_term(node, Body::PossibleLoss(loss), out);
            }
        }
    }

    fn send_in_term(&self, to: NodeId, body: Body, out: &mut Output) {
        out.messages.push(Envelope {
            group: self.options.tag,
            from: self.options.node,
            to,
            term: self.term(),
            body,
        });
    }
}
