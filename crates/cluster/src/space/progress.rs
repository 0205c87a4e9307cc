//! Estimates the progress of moves and repairs from the brokers' disk reports.
//!
//! Invariants:
//! - Only bytes that a new replica has stored count as done. Retention lowers the total instead.
//! - A time is given only if bytes have arrived recently and every receiver has reported.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use timberline_proto::v1;
use timberline_replication::leadership::space::Survey;
use timberline_state::metadata::control::{open_balance, operation_of};
use timberline_state::metadata::growth::Growth;
use timberline_state::metadata::moves::Move;
use timberline_state::metadata::table::Table;
use uuid::Uuid;

/// The rate is averaged over this long.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// A topic, a partition and the broker that receives it.
type Destination = (Uuid, i32, i32);
type Copies = BTreeMap<Destination, CopyState>;
/// By operation. `None` has all copies, including repairs.
pub(super) type Remaining = BTreeMap<Option<Uuid>, Copies>;

#[derive(Clone, Copy)]
pub(super) struct CopyState {
    /// `None` if the receiver has not reported.
    stored: Option<u64>,
    lacking: u64,
}

/// What the running and the `planned` moves, and the `growth` of partitions, have left to copy.
pub(super) fn remaining(
    table: &Table,
    survey: &Survey,
    planned: &[Move],
    growth: &[Growth],
) -> Remaining {
    let (usage, mut remaining) = (&survey.usage, Remaining::new());
    let mut add = |operation: Option<Uuid>, destination, state| {
        for key in [operation, None] {
            remaining.entry(key).or_default().insert(destination, state);
        }
    };
    let mut is_running = false;
    for (topic, number, partition) in table.partitions() {
        for new in partition.adding() {
            let stored = usage
                .disks
                .get(&new.broker)
                .map(|disk| *disk.replicas.get(&new.id).unwrap_or(&0));
            let lacking = usage
                .load(topic.id, number)
                .bytes
                .saturating_sub(stored.unwrap_or(0));
            let lacking = *survey.backlogs.get(&new.id).unwrap_or(&lacking);
            let operation = partition
                .reassign
                .as_ref()
                .and_then(|change| change.operation);
            add(
                operation,
                (topic.id, number, new.broker),
                CopyState { stored, lacking },
            );
            is_running = true;
        }
    }
    // The replicas of an offline broker are planned before they are due.
    for one in planned
        .iter()
        .filter(|one| is_running || usage.disks.contains_key(&one.from))
    {
        let state = CopyState {
            stored: Some(0),
            lacking: usage.load(one.topic, one.partition).bytes,
        };
        add(
            operation_of(table, one, open_balance(table)),
            (one.topic, one.partition, one.to),
            state,
        );
    }
    for grown in growth {
        let operation = table
            .operations()
            .open()
            .find(|open| open.changes_factor_of(grown.topic));
        let state = CopyState {
            stored: Some(0),
            lacking: usage.load(grown.topic, grown.partition).bytes,
        };
        for broker in &grown.brokers {
            add(
                operation.map(|operation| operation.id),
                (grown.topic, grown.partition, *broker),
                state,
            );
        }
    }
    remaining
}

#[derive(Default)]
pub(super) struct Tracker(BTreeMap<Option<Uuid>, History>);

#[derive(Default)]
struct History {
    copies: Copies,
    done: u64,
    samples: VecDeque<(Instant, u64)>,
}

impl Tracker {
    /// Returns the progress by operation ID. The sum has an empty one.
    pub(super) fn update(
        &mut self,
        table: &Table,
        remaining: Remaining,
    ) -> impl Iterator<Item = (String, v1::CopyProgress)> {
        let has_arrived = |(topic, number, broker): Destination| {
            let partition = table.topic(topic).and_then(|topic| topic.partition(number));
            partition.is_some_and(|at| {
                at.replicas
                    .iter()
                    .any(|one| one.broker == broker && !one.lost)
            })
        };
        self.0.retain(|key, _| remaining.contains_key(key));
        remaining.into_iter().map(move |(key, copies)| {
            let id = key.map(|id| id.to_string()).unwrap_or_default();
            (
                id,
                self.0
                    .entry(key)
                    .or_default()
                    .record(copies, has_arrived, Instant::now()),
            )
        })
    }
}

impl History {
    fn record(
        &mut self,
        mut copies: Copies,
        has_arrived: impl Fn(Destination) -> bool,
        now: Instant,
    ) -> v1::CopyProgress {
        let is_reported = copies.values().all(|state| state.stored.is_some());
        for (destination, state) in &mut copies {
            let before = self
                .copies
                .remove(destination)
                .and_then(|before| before.stored);
            state.stored = state.stored.or(before);
            self.done += state
                .stored
                .unwrap_or(0)
                .saturating_sub(before.unwrap_or(0));
        }
        let ended = std::mem::replace(&mut self.copies, copies).into_iter();
        self.done += ended
            .filter(|(to, _)| has_arrived(*to))
            .map(|(_, state)| state.lacking)
            .sum::<u64>();
        let lacking: u64 = self.copies.values().map(|state| state.lacking).sum();
        self.samples
            .retain(|(at, _)| is_reported && now - *at <= RATE_WINDOW);
        let oldest = self
            .samples
            .front()
            .filter(|(_, before)| *before < self.done);
        let remaining_ms = oldest.map(|(at, before)| {
            ((now - *at).as_millis() as f64 * lacking as f64 / (self.done - before) as f64) as i64
        });
        self.samples.push_back((now, self.done));
        v1::CopyProgress {
            done_bytes: self.done as i64,
            total_bytes: (self.done + lacking) as i64,
            remaining_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stored_bytes_count_and_the_time_is_unknown_without_progress() {
        let (mut history, start) = (History::default(), Instant::now());
        let mut at = |seconds, stored, lacking| {
            let copies = [((Uuid::nil(), 0, 1), CopyState { stored, lacking })].into();
            let progress = history.record(copies, |_| false, start + Duration::from_secs(seconds));
            (progress.done_bytes, progress.remaining_ms)
        };
        assert_eq!(at(0, Some(0), 1000), (0, None));
        assert_eq!(at(10, Some(100), 900), (100, Some(90_000)));
        // Records expire while the receiver is offline.
        assert_eq!(at(20, None, 300), (100, None));
        assert_eq!(at(30, Some(100), 300), (100, None));
    }
}
