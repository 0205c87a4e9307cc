//! Tracks the last heartbeat from each shard of other brokers, in local ticks.
//!
//! Quiescent groups rely on shard liveness. On every broker, replica `n` runs on shard `n` modulo
//! the shard count.

use std::collections::{BTreeMap, BTreeSet};

/// Returns the shard that drives a replica. `shards` must be at least 1.
pub fn shard_for_replica(replica: u64, shards: usize) -> usize {
    (replica % shards as u64) as usize
}

/// The last heartbeat of each remote shard.
#[derive(Debug, Default)]
pub struct ShardLiveness {
    now: u64,
    /// Last heartbeat tick by broker and shard, or [`NEVER`].
    last_heartbeats: BTreeMap<i32, Vec<u64>>,
    /// Shards that were unresponsive at the last check.
    silent: BTreeSet<(i32, usize)>,
    /// Brokers that restarted with a different number of shards.
    changed: BTreeSet<i32>,
}

impl ShardLiveness {
    /// Advances the tick count.
    pub fn advance(&mut self, ticks: u64) {
        self.now += ticks;
    }

    /// The current tick number, starting at 1.
    pub fn now(&self) -> u64 {
        self.now.max(1)
    }

    /// Records a heartbeat from the `alive` shards of a broker at `tick`, which may be in the
    /// future.
    pub fn note(
        &mut self,
        broker: i32,
        shards: usize,
        alive: impl IntoIterator<Item = usize>,
        tick: u64,
    ) {
        let last_heartbeats = self.last_heartbeats.entry(broker).or_default();
        if last_heartbeats.len() != shards {
            // The broker has restarted.
            if !last_heartbeats.is_empty() {
                self.changed.insert(broker);
            }
            *last_heartbeats = vec![NEVER; shards];
        }
        for shard in alive {
            if let Some(at) = last_heartbeats.get_mut(shard) {
                *at = tick;
            }
        }
    }

    /// Ticks since the last heartbeat of a replica's shard, or `u64::MAX` if there was none.
    pub fn silent_for(&self, broker: i32, replica: u64) -> u64 {
        let last_heartbeats = self
            .last_heartbeats
            .get(&broker)
            .filter(|shards| !shards.is_empty());
        let at = last_heartbeats.map_or(NEVER, |shards| {
            shards[shard_for_replica(replica, shards.len())]
        });
        match at {
            NEVER => u64::MAX,
            at => self.now().saturating_sub(at),
        }
    }

    /// The next tick at which a shard would reach `ticks` without a heartbeat, or `u64::MAX`.
    pub fn next_timeout(&self, ticks: u64) -> u64 {
        let last_heartbeats = self.last_heartbeats.values().flatten();
        let silent = last_heartbeats
            .filter(|at| **at != NEVER)
            .map(|at| at + ticks);
        silent
            .filter(|at| *at > self.now())
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns the brokers that, since the last check, changed their shard count or had a shard go
    /// `ticks` ticks without a heartbeat. A shard that has never sent a heartbeat runs no quiescent
    /// groups.
    pub fn newly_timed_out(&mut self, ticks: u64) -> BTreeSet<i32> {
        let now = self.now();
        let shards = self.last_heartbeats.iter().flat_map(|(&broker, shards)| {
            let shards = shards.iter().enumerate();
            shards.map(move |(shard, &at)| ((broker, shard), at))
        });
        let silent = shards.filter(|&(_, at)| at != NEVER && now.saturating_sub(at) >= ticks);
        let silent: BTreeSet<_> = silent.map(|(shard, _)| shard).collect();
        let before = std::mem::replace(&mut self.silent, silent);
        let mut brokers = std::mem::take(&mut self.changed);
        brokers.extend(self.silent.difference(&before).map(|(broker, _)| *broker));
        brokers
    }
}

const NEVER: u64 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(alive: &mut ShardLiveness, now: u64) -> &mut ShardLiveness {
        alive.now = now;
        alive
    }

    /// Records a heartbeat at the current tick.
    fn note<const N: usize>(
        alive: &mut ShardLiveness,
        broker: i32,
        shards: usize,
        last_heartbeats: [usize; N],
    ) {
        alive.note(broker, shards, last_heartbeats, alive.now());
    }

    #[test]
    fn replica_liveness_follows_its_shard() {
        let mut alive = ShardLiveness::default();
        assert_eq!(alive.silent_for(2, 0), u64::MAX);
        note(at(&mut alive, 7), 2, 2, [1]);
        at(&mut alive, 10);
        assert_eq!([4, 5].map(|n| alive.silent_for(2, n)), [u64::MAX, 3]);
        note(&mut alive, 2, 2, [0]);
        assert_eq!([4, 5].map(|n| alive.silent_for(2, n)), [0, 3]);
        note(&mut alive, 2, 3, [0]);
        assert_eq!([4, 6].map(|n| alive.silent_for(2, n)), [u64::MAX, 0]);
    }

    #[test]
    fn shard_timeout_is_reported_once() {
        let mut alive = ShardLiveness::default();
        note(at(&mut alive, 1), 2, 2, [0]);
        note(at(&mut alive, 3), 2, 2, [1]);
        note(at(&mut alive, 5), 3, 1, [0]);
        let mut timed_out = |now| Vec::from_iter(at(&mut alive, now).newly_timed_out(8));
        assert_eq!(timed_out(8), [0; 0]);
        assert_eq!(timed_out(9), [2], "one of its shards");
        assert_eq!(timed_out(10), [0; 0]);
        assert_eq!(timed_out(11), [2], "the other, two ticks later");
        assert_eq!(timed_out(13), [3]);
        assert_eq!(alive.next_timeout(8), u64::MAX, "all are silent");
        note(at(&mut alive, 14), 2, 2, [0]);
        assert_eq!(alive.next_timeout(8), 22);
        let mut timed_out = |now| Vec::from_iter(at(&mut alive, now).newly_timed_out(8));
        assert_eq!(timed_out(21), [0; 0]);
        assert_eq!(timed_out(22), [2], "again");
    }

    #[test]
    fn shards_without_any_heartbeat_are_ignored() {
        let mut alive = ShardLiveness::default();
        note(at(&mut alive, 1), 2, 4, [3]);
        assert_eq!(alive.newly_timed_out(8), BTreeSet::new());
        assert_eq!(at(&mut alive, 9).newly_timed_out(8), BTreeSet::from([2]));
    }

    #[test]
    fn heartbeat_counts_from_its_arrival_tick() {
        let mut alive = ShardLiveness::default();
        at(&mut alive, 4).note(2, 1, [0], 6);
        assert_eq!(alive.silent_for(2, 0), 0, "that tick is still to come");
        assert_eq!(at(&mut alive, 8).silent_for(2, 0), 2);
        assert_eq!(alive.next_timeout(8), 14);
    }

    #[test]
    fn changed_shard_count_is_reported() {
        let mut alive = ShardLiveness::default();
        note(at(&mut alive, 1), 2, 4, [0, 1, 2, 3]);
        note(at(&mut alive, 2), 2, 2, [0]);
        assert_eq!(alive.newly_timed_out(8), BTreeSet::from([2]));
        assert_eq!(alive.newly_timed_out(8), BTreeSet::new());
    }
}
