//! A run-length encoding of entry terms, held in memory because Raft queries each term several
//! times.
//!
//! Terms never decrease, so a log has few runs. The first run starts at the *base*, the lowest
//! index whose term is known. Checkpoints save the runs, and recovery extends them.

use std::collections::VecDeque;

use crate::format::codec::{Malformed, Put, Reader};
use crate::format::position::LogPosition;

/// Maximum number of term runs per log. Beyond this, the oldest run is dropped and its entries'
/// term becomes unknown.
pub(crate) const TERM_RUNS_MAX: usize = 1024;

/// Consecutive entries with the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    /// The index of the run's first entry.
    first: u64,
    term: u64,
}

/// The terms of a log's entries. Never empty; the last run extends to the end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermRuns {
    runs: VecDeque<Run>,
}

impl TermRuns {
    /// Starts with the term of one entry. Index 0 has term 0.
    pub(crate) fn at(index: u64, term: u64) -> TermRuns {
        TermRuns {
            runs: VecDeque::from([Run { first: index, term }]),
        }
    }

    /// Infers the last run from ordered positions. Terms never decrease, so all entries between two
    /// positions of one term have that term.
    pub(crate) fn of_positions<'a>(
        positions: impl DoubleEndedIterator<Item = &'a LogPosition>,
        last: &LogPosition,
    ) -> TermRuns {
        let same = positions
            .rev()
            .filter(|p| p.index <= last.index)
            .take_while(|p| p.term == last.term);
        let base = same.map(|p| p.index).min().unwrap_or(last.index);
        TermRuns::at(base.min(last.index), last.term)
    }

    /// Lowest index whose term is known.
    pub(crate) fn base(&self) -> u64 {
        self.runs.front().map_or(0, |r| r.first)
    }

    /// The term at `index`, or `None` below the base. `index` must not exceed the last entry.
    pub(crate) fn get(&self, index: u64) -> Option<u64> {
        let after = self.runs.partition_point(|r| r.first <= index);
        after.checked_sub(1).map(|at| self.runs[at].term)
    }

    /// Whether an entry of this term can follow without raising the base above `committed`.
    pub(crate) fn has_capacity(&self, term: u64, committed: u64) -> bool {
        let grows = self.runs.back().is_some_and(|r| r.term != term);
        !grows
            || self.runs.len() < TERM_RUNS_MAX
            || self.runs.get(1).is_none_or(|r| r.first <= committed)
    }

    /// Records an appended entry. The base never rises above `committed`.
    pub(crate) fn push(&mut self, index: u64, term: u64, committed: u64) {
        if self.runs.back().is_none_or(|r| r.term != term) {
            self.runs.push_back(Run { first: index, term });
        }
        while self.runs.len() > TERM_RUNS_MAX && self.runs[1].first <= committed {
            self.runs.pop_front();
        }
    }

    /// Removes the entries after `index`, whose term is `term`.
    pub(crate) fn truncate_after(&mut self, index: u64, term: u64) {
        while self.runs.back().is_some_and(|r| r.first > index) {
            self.runs.pop_back();
        }
        if self.runs.is_empty() {
            *self = TermRuns::at(index, term);
        }
    }

    /// Removes the entries before `index`.
    pub(crate) fn drop_below(&mut self, index: u64) {
        while self.runs.get(1).is_some_and(|r| r.first <= index) {
            self.runs.pop_front();
        }
        if let Some(first) = self.runs.front_mut() {
            first.first = first.first.max(index);
        }
    }

    /// Copies the runs after `from` up to `to` from `other`, which must agree up to `from`.
    pub(crate) fn extend_from(&mut self, other: &TermRuns, from: u64, to: u64) {
        let known = other
            .runs
            .iter()
            .filter(|r| r.first > from && r.first <= to);
        self.runs.extend(known);
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.u32(self.runs.len() as u32);
        for run in &self.runs {
            out.u64(run.first);
            out.u64(run.term);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<TermRuns, Malformed> {
        let count = reader.count(16)?;
        let mut runs = VecDeque::with_capacity(count);
        for _ in 0..count {
            runs.push_back(Run {
                first: reader.u64()?,
                term: reader.u64()?,
            });
        }
        let rising = runs
            .iter()
            .zip(runs.iter().skip(1))
            .all(|(a, b): (&Run, &Run)| a.first < b.first);
        if runs.is_empty() || !rising {
            return Err(Malformed("runs of terms out of order"));
        }
        Ok(TermRuns { runs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(of: &[(u64, u64)]) -> TermRuns {
        TermRuns {
            runs: of
                .iter()
                .map(|&(first, term)| Run { first, term })
                .collect(),
        }
    }

    #[test]
    fn every_index_from_the_base_on_has_its_term() {
        let mut terms = TermRuns::at(0, 0);
        for (index, term) in [(1, 1), (2, 1), (3, 4), (4, 4), (5, 9)] {
            terms.push(index, term, 0);
        }
        let known: Vec<_> = (0..=5).map(|i| terms.get(i)).collect();
        assert_eq!(known, [0, 1, 1, 4, 4, 9].map(Some));
        terms.drop_below(3);
        assert_eq!(
            (terms.base(), terms.get(2), terms.get(3)),
            (3, None, Some(4))
        );
        terms.truncate_after(4, 4);
        assert_eq!(terms, runs(&[(3, 4)]));
    }

    #[test]
    fn truncation_below_the_base_uses_the_given_term() {
        let mut terms = runs(&[(10, 5), (12, 6)]);
        terms.truncate_after(8, 3);
        assert_eq!(terms, runs(&[(8, 3)]));
    }

    #[test]
    fn run_limit_drops_only_committed_runs() {
        let mut terms = TermRuns::at(0, 0);
        for n in 1..TERM_RUNS_MAX as u64 {
            terms.push(n, n, 0);
        }
        let next = TERM_RUNS_MAX as u64;
        assert!(
            terms.has_capacity(next - 1, 0),
            "the same term needs no run"
        );
        assert!(!terms.has_capacity(next, 0) && terms.has_capacity(next, 1));
        terms.push(next, next, 5);
        assert_eq!((terms.base(), terms.runs.len()), (1, TERM_RUNS_MAX));
        assert_eq!(terms.get(next), Some(next));
    }

    #[test]
    fn positions_determine_only_the_last_term() {
        let position = |index, term| LogPosition {
            index,
            term,
            ..LogPosition::default()
        };
        let positions = [
            position(0, 0),
            position(10, 2),
            position(20, 3),
            position(30, 3),
        ];
        let known = |last: LogPosition| TermRuns::of_positions(positions.iter(), &last);
        assert_eq!(known(position(40, 3)), runs(&[(20, 3)]));
        assert_eq!(known(position(40, 4)), runs(&[(40, 4)]));
        assert_eq!(known(position(25, 3)), runs(&[(20, 3)]));
        assert_eq!(known(position(0, 0)), runs(&[(0, 0)]));
    }

    #[test]
    fn encoding_round_trips_and_rejects_unordered_runs() {
        for (of, good) in [
            (runs(&[(0, 0), (1, 3), (9, 4)]), true),
            (runs(&[]), false),
            (runs(&[(9, 3), (9, 4)]), false),
        ] {
            let mut bytes = Vec::new();
            of.encode(&mut bytes);
            let decoded = TermRuns::decode(&mut Reader::new(&bytes));
            assert_eq!(decoded.is_ok(), good);
            assert!(decoded.is_err() || decoded == Ok(of));
        }
    }
}
