//! Invariant checkers. They see only observations and do not use `Group` or `Store`.
//!
//! - `history`: a group's committed entries: agreement, offsets, producers, reads, acknowledgments
//!   and the log start (INV-1 at the end, INV-2, INV-3, INV-4, INV-8).
//! - `promises`: compares a replica's messages and durable state with what it recovers (INV-1 at
//!   the time, INV-5).
//! - `leaders`: leaders by term (INV-7, leader completeness).

mod history;
mod leaders;
mod promises;

use std::collections::BTreeMap;

use bytes::Bytes;
use timberline_consensus::{Body, Envelope, Membership, NodeId};
use timberline_storage::FrameHeader;

pub(crate) use history::{History, Stamp};
use leaders::Leaders;
use promises::Promises;

/// The result of a check; the error says what was violated.
pub(crate) type Check<T = ()> = Result<T, String>;

/// Returns an invariant violation unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($why:tt)+) => {
        if !$condition {
            return Err(format!($($why)+));
        }
    };
}
pub(crate) use ensure;

/// The terms of a replica's log at one moment.
pub(crate) struct Terms<'a> {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) at: &'a dyn Fn(u64) -> Option<u64>,
}

impl Terms<'_> {
    /// Whether the log has the entry. Trimmed entries count as present.
    fn holds(&self, index: u64, term: u64) -> bool {
        index < self.first || index <= self.last && (self.at)(index) == Some(term)
    }
}

/// A replica's state after an iteration of the shard loop.
pub(crate) struct Observation<'a> {
    pub(crate) group: usize,
    pub(crate) node: NodeId,
    /// A number that changes each time the replica is reopened.
    pub(crate) incarnation: u64,
    /// Whether this is the first observation since the replica was opened.
    pub(crate) fresh: bool,
    pub(crate) leads: bool,
    pub(crate) caught_up: bool,
    pub(crate) term: u64,
    pub(crate) committed: u64,
    pub(crate) high_watermark: i64,
    pub(crate) log_start: i64,
    /// The Raft membership before and after the iteration.
    pub(crate) members: [&'a Membership; 2],
    /// Newly committed entries.
    pub(crate) newly_committed: &'a [(FrameHeader, Bytes)],
    pub(crate) terms: Terms<'a>,
}

/// A replica after recovery.
pub(crate) struct Recovered<'a> {
    pub(crate) group: usize,
    pub(crate) node: NodeId,
    pub(crate) term: u64,
    pub(crate) vote: NodeId,
    pub(crate) committed: u64,
    pub(crate) log_start: i64,
    pub(crate) frames: &'a [(FrameHeader, Bytes)],
    pub(crate) terms: Terms<'a>,
}

/// The acknowledgment sent to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Acknowledgment {
    pub(crate) stamp: Option<Stamp>,
    /// The CRC, if the entry is a batch.
    pub(crate) crc: Option<u32>,
    /// The base offset, if the entry is a batch.
    pub(crate) offset: Option<i64>,
}

/// Collects all observations of a simulated run and checks the invariants.
#[derive(Debug, Default)]
pub(crate) struct Checker {
    histories: BTreeMap<usize, History>,
    promises: BTreeMap<NodeId, Promises>,
    leaders: Leaders,
}

impl Checker {
    pub(crate) fn bootstrap(&mut self, group: usize, chain_seed: u64) {
        self.histories.insert(group, History::new(chain_seed));
    }

    pub(crate) fn history(&mut self, group: usize) -> &mut History {
        self.histories.entry(group).or_default()
    }

    /// Whether the group has had a leader in a later term.
    pub(crate) fn has_leader_after(&self, group: usize, term: u64) -> bool {
        self.leaders.has_later(group, term)
    }

    fn promises(&mut self, node: NodeId) -> &mut Promises {
        self.promises.entry(node).or_default()
    }

    /// Checks a replica's state after an iteration of the shard loop, before its messages are
    /// checked.
    pub(crate) fn observe(&mut self, seen: &Observation<'_>) -> Check {
        let node = seen.node;
        self.promises(node).truncated(&seen.terms);
        let history = self.histories.entry(seen.group).or_default();
        if seen.leads {
            history.led(seen)?;
        }
        if seen.caught_up {
            self.leaders
                .leads(seen.group, seen.term, node, seen.incarnation)?;
        }
        let known = history.committed();
        history.commits(node, seen.term, seen.newly_committed)?;
        history.check_positions(seen)?;
        if seen.leads && history.committed() > known {
            let index = history.committed();
            let of = history.term_at(index);
            // With a sole voter, no other replica can have a different entry at that index.
            let alone = |members: &Membership| members.voters.len() == 1 && !members.is_joint();
            ensure!(
                of == Some(seen.term) || seen.fresh || seen.members.into_iter().any(alone),
                "g{} n{node}: leads in term {} and commits entry {index} of term {of:?} by counting (Raft section 5.4.2)",
                seen.group,
                seen.term
            );
            self.on_majority(seen.group, index, seen.members)?;
        }
        Ok(())
    }

    /// INV-1: a majority of the voters has the entry on stable storage. A joint configuration
    /// requires a majority of both sets.
    fn on_majority(&self, group: usize, index: u64, members: [&Membership; 2]) -> Check {
        let Some(term) = self.histories[&group].term_at(index) else {
            return Err(format!("g{group}: entry {index} is committed and unknown"));
        };
        let has = |node: NodeId| {
            let promises = self.promises.get(&node);
            promises.is_some_and(|p| p.has(index, term))
        };
        let enough = |members: &Membership| {
            [&members.voters, &members.outgoing]
                .into_iter()
                .all(|side| {
                    let held = side.iter().filter(|m| has(m.node)).count();
                    side.is_empty() || held > side.len() / 2
                })
        };
        ensure!(
            members.into_iter().any(enough),
            "g{group}: entry {index} of term {term} is committed and on stable storage at no majority of {:?} (INV-1)",
            members[1]
        );
        Ok(())
    }

    /// Checks an outgoing message.
    pub(crate) fn sent(
        &mut self,
        group: usize,
        life: u64,
        envelope: &Envelope,
        terms: &Terms<'_>,
    ) -> Check {
        let term = envelope.term;
        if let Body::Append(_) | Body::Heartbeat { .. } | Body::TimeoutNow | Body::Snapshot(_) =
            &envelope.body
        {
            self.leaders.leads(group, term, envelope.from, life)?;
        }
        let promises = self.promises(envelope.from);
        match &envelope.body {
            Body::PreVote(_) | Body::PreVoteReply(_) => return Ok(()),
            Body::Vote(_) => promises.votes(term, envelope.from)?,
            Body::VoteReply(reply) if reply.granted => promises.votes(term, envelope.to)?,
            Body::AppendReply(reply) if reply.rejected.is_none() => {
                let held = (terms.at)(reply.index);
                ensure!(
                    reply.index <= terms.last,
                    "g{group} n{}: accepts entry {}, its log ends at {} (INV-5)",
                    envelope.from,
                    reply.index,
                    terms.last
                );
                if let Some(held) = held {
                    promises.accepts(reply.index, held);
                }
            }
            _ => {}
        }
        promises.reached(term);
        Ok(())
    }

    /// Records that, after a sync, the log reports all entries up to `index` as durable.
    pub(crate) fn durable(&mut self, node: NodeId, index: u64, terms: &Terms<'_>) {
        self.promises(node).durable(index, terms);
    }

    /// Checks an acknowledgment sent to a client.
    pub(crate) fn acked(
        &mut self,
        group: usize,
        index: u64,
        term: Option<u64>,
        ack: &Acknowledgment,
    ) -> Check {
        let history = self.histories.entry(group).or_default();
        history.acked(index, term, ack)
    }

    /// Records a possible truncation by a replica that stopped.
    pub(crate) fn cut(&mut self, node: NodeId, terms: &Terms<'_>) {
        self.promises(node).truncated(terms);
    }

    /// Checks a replica after recovery.
    pub(crate) fn recovered(&mut self, recovered: &Recovered<'_>) -> Check {
        let (group, node) = (recovered.group, recovered.node);
        let history = self.histories.entry(group).or_default();
        let promises = self.promises.entry(node).or_default();
        promises.overruled(history);
        promises.recovered(recovered)?;
        history.recovered(recovered)
    }

    /// Checks that a replica that is missing after recovery had no state that it was required to
    /// keep.
    pub(crate) fn missing(&mut self, node: NodeId) -> Check {
        let promises = self.promises(node);
        ensure!(
            promises.is_blank(),
            "n{node} is not found again and had promised {promises:?}"
        );
        Ok(())
    }
}
