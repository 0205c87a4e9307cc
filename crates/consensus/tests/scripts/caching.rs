//! Write caching: early acknowledgments, and elections after a power loss.

use timberline_consensus::{Body, Envelope, NodeId};

use crate::world::{TAG, World};

/// Enough for several rounds of elections.
const TICKS: usize = 400;

/// Replica 1 leads, and no further sync completes.
fn caching(nodes: &[NodeId]) -> World {
    let mut world = World::of(nodes);
    world.logs.values().for_each(|log| log.disk().caches = true);
    world.elect(1);
    world.slow.extend(nodes);
    world
}

/// Only replicas 1 and 2 of three have the acknowledged entry, in their page caches.
fn acknowledged_by_two() -> World {
    let mut world = caching(&[1, 2, 3]);
    world.isolated.insert(3);
    let index = world.propose(1, "a").unwrap();
    world.settle();
    assert_eq!(world.group(1).cached_index(), index);
    assert!(world.group(1).commit_index() < index);
    world
}

/// Ends the process, whose successor syncs the page cache.
fn kill(world: &mut World, node: NodeId) {
    world.groups.remove(&node);
    world.logs[&node].sync();
}

fn uncertain(world: &World) -> Vec<NodeId> {
    let logs = world
        .logs
        .iter()
        .filter(|(_, log)| log.disk().uncertain_tail.is_some());
    logs.map(|(node, _)| *node).collect()
}

fn losses(world: &World) -> usize {
    world.logs.values().map(|log| log.disk().losses).sum()
}

#[test]
fn an_entry_is_acknowledged_only_when_a_majority_has_written_it() {
    let mut world = caching(&[1, 2, 3, 4, 5]);
    world.isolated.extend([3, 4, 5]);
    let index = world.propose(1, "a").unwrap();
    world.settle();
    assert_eq!(world.group(1).cached_index(), index - 1);
}

#[test]
fn acknowledgments_are_synced_while_a_voter_is_missing() {
    let mut world = acknowledged_by_two();
    world.pass(30);
    assert_eq!(
        (world.leader(), world.group(1).cached_index()),
        (Some(1), 0)
    );
}

#[test]
fn a_replica_that_lost_power_does_not_help_to_elect_one_that_lacks_the_entry() {
    for (loses_power, is_killed) in [(1, 2), (2, 1)] {
        let mut world = acknowledged_by_two();
        kill(&mut world, is_killed);
        world.restart(loses_power);
        world.slow.clear();
        world.isolated.clear();
        world.pass(TICKS);
        assert_eq!(world.leader(), None);

        world.open(is_killed);
        world.pass(TICKS);
        for node in 1..=3 {
            assert_eq!(world.committed(node), ["a"]);
        }
        assert_eq!((uncertain(&world), losses(&world)), (vec![], 0));
    }
}

#[test]
fn after_a_power_loss_of_a_majority_the_longest_log_wins_once_all_are_back() {
    let mut world = acknowledged_by_two();
    world.logs[&2].sync();
    world.crash(2);
    world.restart(1);
    world.restart(3);
    world.slow.clear();
    world.isolated.clear();
    world.pass(TICKS);
    assert_eq!(world.leader(), None);

    world.open(2);
    world.pass(TICKS);
    assert_eq!(
        (world.leader(), world.committed(3)),
        (Some(2), vec!["a".to_owned()])
    );
    assert_eq!((uncertain(&world), losses(&world)), (vec![], 1));
}

#[test]
fn one_certain_replica_of_two_is_enough_and_an_only_replica_reports_a_loss() {
    for (nodes, expected) in [(&[1, 2][..], 0), (&[1], 1)] {
        let mut world = caching(nodes);
        world.restart(1);
        world.slow.clear();
        world.run_iteration(1);
        world.pass(TICKS);
        assert!(world.leader().is_some());
        assert_eq!((uncertain(&world), losses(&world)), (vec![], expected));
    }
}

#[test]
fn a_tail_is_uncertain_until_the_leaders_entries_are_synced_again() {
    let mut world = acknowledged_by_two();
    world.restart(2);
    let restart = world.logs[&2].disk().uncertain_tail.unwrap() - 1;
    let (term, body) = (world.group(1).term(), Body::LogEnd { restart, index: 1 });
    // This response was sent before the power loss.
    world.wire.push_back(Envelope {
        group: TAG,
        from: 1,
        to: 2,
        term,
        body,
    });
    world.group(1).unreachable(2);
    world.pass(50);
    assert_eq!(
        (world.written(2), uncertain(&world)),
        (vec!["a".to_owned()], vec![2])
    );

    world.slow.clear();
    world.run_iteration(2);
    world.pass(50);
    assert_eq!(
        (world.leader(), uncertain(&world), losses(&world)),
        (Some(1), vec![], 0)
    );
}
