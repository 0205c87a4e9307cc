//! The condition of `/readyz?replicas=in-sync`, which keeps an orchestrator from stopping a broker
//! while another one catches up (ADR 0078).
//!
//! **Invariant.** Lagging replicas never make the condition fail on all live brokers. Clients bootstrap through the
//! brokers that pass it, and one failing broker is enough to make the orchestrator wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use timberline_cluster::bootstrap::voter_count;
use timberline_replication::partition::METADATA;
use timberline_state::metadata::leaders;
use timberline_state::metadata::table::BrokerState;

use super::Node;

/// A starting broker does not know whether it is in sync until it hears from the leaders. The wait is
/// limited, because a damaged partition may never elect one.
const LEADERS_WAIT: Duration = Duration::from_secs(60);

impl Node {
    /// The reason, if any, why no other broker should stop until this one has caught up.
    pub fn not_in_sync(&self) -> Option<String> {
        let topology = &self.topology;
        let live = topology.usable_brokers();
        let in_sync = |topic, number| {
            let leader = topology.leader_of(topic, number);
            leader.map(|_| topology.in_sync(topic, number))
        };
        let writable =
            |topic, number| in_sync(topic, number).map(|brokers| topology.with_room(brokers));
        let found = leaders::catching_up(&self.metadata.table(), writable, &live);
        let of_metadata = in_sync(METADATA.0, METADATA.1);
        let is_starting = self.first_probed_at.get_or_init(Instant::now).elapsed() < LEADERS_WAIT;
        if is_starting
            && topology.brokers().len() > 1
            && (of_metadata.is_none() || found.unknown.contains(&topology.me()))
        {
            return Some("waiting for the leaders of its partitions".to_owned());
        }
        let mut counts = found.lagging;
        for broker in of_metadata
            .iter()
            .flat_map(|in_sync| self.awaited_by_metadata(in_sync, &live))
        {
            *counts.entry(broker).or_default() += 1;
        }
        let count = reported_count(&counts, &live, topology.me())?;
        Some(format!("catching up; replicas not in sync: {count}"))
    }

    /// The metadata group's voters that are not in sync, and its learners while it lacks a voter.
    fn awaited_by_metadata(&self, in_sync: &[i32], live: &BTreeSet<i32>) -> BTreeSet<i32> {
        let brokers = self.topology.brokers();
        let mut staying = live.clone();
        staying.retain(|id| {
            brokers
                .get(id)
                .is_some_and(|broker| broker.state != BrokerState::Decommissioning)
        });
        let mut awaited = BTreeSet::from_iter(self.metadata.voters().concat());
        if awaited.len() < voter_count(staying.len()) {
            awaited.append(&mut staying);
        }
        awaited.retain(|id| !in_sync.contains(id));
        awaited
    }
}

/// If all live brokers are catching up, the one with the fewest such replicas reports nothing. A broker
/// that has not connected to any other yet is not exempt.
fn reported_count(counts: &BTreeMap<i32, usize>, live: &BTreeSet<i32>, me: i32) -> Option<usize> {
    let best = live.iter().min_by_key(|id| counts.get(id));
    let is_exempt = live.len() > 1 && best == Some(&me);
    counts.get(&me).copied().filter(|_| !is_exempt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_broker_always_passes_and_another_fails_while_any_catches_up() {
        let live = BTreeSet::from([2, 3, 4]);
        let failing = |lagging: &[i32]| {
            let counts = lagging.iter().map(|id| (*id, 1)).collect();
            let fails = |id: &i32| reported_count(&counts, &live, *id).is_some();
            Vec::from_iter(live.iter().copied().filter(fails))
        };
        assert_eq!(failing(&[]), [0; 0]);
        assert_eq!(failing(&[2]), [2]);
        assert_eq!(failing(&[1, 2, 3]), [2, 3]);
        assert_eq!(failing(&[2, 3, 4]), [3, 4]);
        let rebuilding = BTreeMap::from([(2, 9), (3, 1), (4, 1)]);
        assert_eq!(reported_count(&rebuilding, &live, 2), Some(9));
        assert_eq!(reported_count(&rebuilding, &live, 3), None);
    }
}
