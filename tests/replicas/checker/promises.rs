//! A replica's votes, acknowledgments and known durable entries.

use std::collections::BTreeMap;

use timberline_consensus::NodeId;

use super::history::History;
use super::{Check, Recovered, Terms, ensure};

/// The number of terms whose votes are retained. Votes for older terms cannot be requested again.
const VOTES_MAX: usize = 64;
/// Placeholder for the term of an entry that was trimmed before it was observed on stable storage.
const TRIMMED: u64 = 0;

#[derive(Debug, Default)]
pub(super) struct Promises {
    /// The highest term that the replica has reported as its own.
    term: u64,
    votes: BTreeMap<u64, NodeId>,
    /// Indexes and terms of entries acknowledged to a leader.
    accepted: Vec<(u64, u64)>,
    /// Terms of the entries on stable storage, from index 1.
    held: Vec<u64>,
}

impl Promises {
    /// INV-5: one vote per term, even across restarts.
    pub(super) fn votes(&mut self, term: u64, candidate: NodeId) -> Check {
        let given = *self.votes.entry(term).or_insert(candidate);
        ensure!(
            given == candidate,
            "a replica votes for n{given} and n{candidate} in term {term} (INV-5)"
        );
        if self.votes.len() > VOTES_MAX {
            self.votes.pop_first();
        }
        Ok(())
    }

    pub(super) fn reached(&mut self, term: u64) {
        self.term = self.term.max(term);
    }

    pub(super) fn accepts(&mut self, index: u64, term: u64) {
        if self.accepted.last().is_none_or(|last| last.0 < index) {
            self.accepted.push((index, term));
        }
    }

    /// Stops expecting the replica to keep entries that a new leader truncated.
    pub(super) fn truncated(&mut self, terms: &Terms<'_>) {
        self.drop_trailing(|index, term| !terms.holds(index, term));
    }

    /// Stops expecting the replica to keep entries that can never be committed. A snapshot may have
    /// replaced them just before the broker crashed.
    pub(super) fn overruled(&mut self, history: &History) {
        self.drop_trailing(|index, term| term != TRIMMED && history.overrules(index, term));
    }

    /// Drops trailing entries for which `gone` returns true.
    fn drop_trailing(&mut self, gone: impl Fn(u64, u64) -> bool) {
        while self.accepted.last().is_some_and(|&(i, t)| gone(i, t)) {
            self.accepted.pop();
        }
        while let Some(&term) = self.held.last() {
            if !gone(self.held.len() as u64, term) {
                break;
            }
            self.held.pop();
        }
    }

    pub(super) fn durable(&mut self, index: u64, terms: &Terms<'_>) {
        self.truncated(terms);
        while (self.held.len() as u64) < index {
            let next = self.held.len() as u64 + 1;
            // A trimmed entry's term is unknown, but the entry was committed.
            self.held.push((terms.at)(next).unwrap_or(TRIMMED));
        }
    }

    pub(super) fn has(&self, index: u64, term: u64) -> bool {
        self.held.get(index as usize - 1) == Some(&term)
    }

    pub(super) fn is_blank(&self) -> bool {
        self.term == 0 && self.votes.is_empty() && self.accepted.is_empty() && self.held.is_empty()
    }

    /// Checks that the replica recovered its term, votes, and acknowledged and durable entries.
    pub(super) fn recovered(&mut self, found: &Recovered<'_>) -> Check {
        let label = format!("g{} n{}", found.group, found.node);
        ensure!(
            found.term >= self.term,
            "{label}: was in term {} and comes back in term {} (INV-5)",
            self.term,
            found.term
        );
        let vote = self.votes.get(&found.term);
        ensure!(
            vote.is_none_or(|&vote| vote == found.vote),
            "{label}: voted for n{vote:?} in term {} and comes back with a vote for n{} (INV-5)",
            found.term,
            found.vote
        );
        if let Some(&(index, term)) = self.accepted.last() {
            ensure!(
                found.terms.holds(index, term),
                "{label}: accepted entry {index} of term {term} and comes back with {:?}, last {} (INV-5)",
                (found.terms.at)(index),
                found.terms.last
            );
        }
        if let Some(&term) = self.held.last() {
            let index = self.held.len() as u64;
            // A power loss may undo a trim and restore the trimmed entries.
            let is_back = term == TRIMMED && index <= found.terms.last;
            ensure!(
                is_back || found.terms.holds(index, term),
                "{label}: held entry {index} of term {term} on stable storage and comes back with {:?}, last {} (INV-1)",
                (found.terms.at)(index),
                found.terms.last
            );
        }
        // Recovery ends with a checkpoint, so all recovered entries are on stable storage.
        self.durable(found.terms.last, &found.terms);
        Ok(())
    }
}
