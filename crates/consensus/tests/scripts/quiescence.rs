//! Quiescent groups and the events that wake them.

use timberline_consensus::{Role, Timing};

use super::world::World;

/// Three quiescent voters led by replica 1.
fn quiescent_world() -> World {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.shard_heartbeats = true;
    world.pass(20);
    assert_eq!(are_quiescent(&mut world), [true; 3]);
    world.seen.clear();
    world
}

fn are_quiescent(world: &mut World) -> [bool; 3] {
    [1, 2, 3].map(|node| world.group(node).is_quiescent())
}

#[test]
fn idle_group_sends_only_renewals() {
    let mut world = quiescent_world();
    let renew = Timing::default().renew_ticks;
    world.pass(10 * renew);
    let per_renewal = 4;
    assert_eq!(world.seen.len(), 10 * per_renewal, "{:?}", world.seen);
    assert_eq!(world.leader(), Some(1));
    assert_eq!(world.group(1).term(), world.group(3).term());
    assert!(world.group(1).peers().iter().all(|peer| peer.active));
}

#[test]
fn record_wakes_a_group_and_it_quiesces_again() {
    let mut world = quiescent_world();
    world.propose(1, "one").unwrap();
    world.run_iteration(1);
    assert!(!world.group(1).is_quiescent());
    world.settle();
    assert_eq!(are_quiescent(&mut world), [false; 3]);
    world.pass(20);
    assert_eq!(are_quiescent(&mut world), [true; 3]);
    let last = world.group(1).commit_index();
    assert_eq!(
        [2, 3].map(|node| world.group(node).commit_index()),
        [last; 2]
    );
}

#[test]
fn quiescent_leader_is_replaced_as_fast_as_an_active_one() {
    let timing = Timing::default();
    let mut world = quiescent_world();
    world.isolated.insert(1);
    world.pass(timing.election_ticks);
    assert_eq!(world.group(2).role(), Role::Follower);
    assert_eq!(world.group(2).leader(), Some(1), "it may still be there");
    world.pass(timing.first_ticks);
    assert_eq!(world.group(2).role(), Role::Leader);
}

#[test]
fn isolated_quiescent_leader_steps_down() {
    let timing = Timing::default();
    let mut world = quiescent_world();
    world.isolated.insert(1);
    world.pass(timing.silent_ticks + timing.election_ticks);
    assert_ne!(world.group(1).role(), Role::Leader);
}

#[test]
fn a_pause_that_is_shorter_than_the_timeout_changes_nothing() {
    let mut world = quiescent_world();
    world.isolated.insert(1);
    world.pass(Timing::default().election_ticks);
    world.isolated.clear();
    world.pass(40);
    assert_eq!(world.leader(), Some(1));
    assert_eq!(are_quiescent(&mut world), [true; 3]);
    assert_eq!([1, 2, 3].map(|node| world.group(node).term()), [2; 3]);
}

#[test]
fn restarted_follower_finds_a_quiescent_leader() {
    let mut world = quiescent_world();
    world.restart(3);
    assert_eq!(world.group(3).leader(), None);
    world.pass(3 * Timing::default().election_ticks);
    assert_eq!(world.group(3).leader(), Some(1));
    assert_eq!(
        world.group(1).term(),
        2,
        "it asked in advance, and was heard"
    );
}

#[test]
fn follower_campaigns_without_renewal_despite_shard_heartbeats() {
    let mut world = quiescent_world();
    // Remove the leader's replica while its shard stays alive.
    world.groups.remove(&1);
    world.pass(Timing::default().quiescence_expiry_ticks + 2 * Timing::default().election_ticks);
    assert_eq!(world.group(2).role(), Role::Leader);
}

#[test]
fn a_group_whose_follower_lacks_something_stays_awake() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.shard_heartbeats = true;
    world.slow.insert(3);
    world.propose(1, "one").unwrap();
    world.run_iteration(1);
    world.settle();
    world.pass(40);
    assert!(!world.group(1).is_quiescent());
    world.slow.clear();
    world.run_iteration(3);
    world.pass(50);
    assert_eq!(are_quiescent(&mut world), [true; 3]);
}

#[test]
fn group_quiesces_again_after_a_broken_connection() {
    let mut world = quiescent_world();
    world.group(1).unreachable(2);
    world.group(2).unreachable(1);
    assert_eq!(are_quiescent(&mut world), [false, false, true]);
    world.pass(2 * Timing::default().renew_ticks);
    assert_eq!(are_quiescent(&mut world), [true; 3]);
    assert_eq!(world.leader(), Some(1));
    assert_eq!([1, 2, 3].map(|node| world.group(node).term()), [2; 3]);
}

#[test]
fn leader_isolated_during_renewal_steps_down() {
    let timing = Timing::default();
    let mut world = quiescent_world();
    // The request to renew quiescence is lost.
    while world.group(1).is_quiescent() {
        world.pass(1);
        if world.seen.iter().any(|line| line.starts_with("1→2")) {
            break;
        }
    }
    world.isolated.insert(1);
    world.pass(timing.silent_ticks + timing.heartbeat_ticks + timing.election_ticks);
    assert_ne!(world.group(1).role(), Role::Leader);
}

#[test]
fn a_late_response_to_a_renewal_does_not_wake_the_group() {
    let mut world = quiescent_world();
    let busy = world.groups.remove(&3).unwrap();
    while world.seen.is_empty() {
        world.pass(1);
    }
    world.pass(5 * Timing::default().heartbeat_ticks);
    world.groups.insert(3, busy);
    world.pass(2 * Timing::default().heartbeat_ticks);
    assert_eq!(are_quiescent(&mut world), [true; 3]);
    let requests = world.seen.iter().filter(|line| line.starts_with("1→2"));
    assert_eq!(requests.count(), 1, "{:?}", world.seen);
}

#[test]
fn a_replica_that_ignores_renewals_becomes_inactive() {
    let mut world = quiescent_world();
    world.groups.remove(&3);
    world.pass(2 * Timing::default().renew_ticks);
    let active = world.group(1).peers().into_iter().map(|peer| peer.active);
    assert_eq!(active.collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn only_leaders_with_close_ids_renew_together() {
    let renewals = |leader: u64| {
        let mut world = World::of(&[leader, leader + 1, leader + 2]);
        world.elect(leader);
        world.shard_heartbeats = true;
        world.pass(20);
        let ticks = (0..Timing::default().renew_ticks).filter(|_| {
            world.seen.clear();
            world.pass(1);
            !world.seen.is_empty()
        });
        let ticks: Vec<_> = ticks.collect();
        assert_eq!(ticks.len(), 1);
        ticks[0]
    };
    assert_eq!(renewals(1), renewals(1_000));
    assert_ne!(renewals(1), renewals(2_000));
    assert_ne!(renewals(1), renewals(u64::MAX - 2));
}
