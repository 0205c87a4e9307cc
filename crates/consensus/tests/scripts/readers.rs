//! Commit notifications for followers that serve reads.

use super::world::World;

fn led_by_1() -> World {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.settle();
    world
}

#[test]
fn only_followers_with_readers_are_notified_immediately() {
    let mut world = led_by_1();
    world.group(3).set_serves_reads(true);
    for n in 0..3 {
        world.propose(1, &n.to_string()).unwrap();
        world.settle();
        let last = world.group(1).commit_index();
        assert_eq!(world.group(3).commit_index(), last);
        assert!(world.group(2).commit_index() < last);
    }
    world.group(3).set_serves_reads(false);
    world.propose(1, "nobody waits for it").unwrap();
    world.settle();
    let last = world.group(1).commit_index();
    assert!(world.group(3).commit_index() < last);
    world.pass(10);
    assert_eq!(
        [2, 3].map(|node| world.group(node).commit_index()),
        [last; 2]
    );
}

#[test]
fn slow_follower_with_readers_is_notified_once_caught_up() {
    let mut world = led_by_1();
    world.group(3).set_serves_reads(true);
    world.propose(1, "first").unwrap();
    world.settle();
    world.slow.insert(3);
    world.propose(1, "second").unwrap();
    world.settle();
    let last = world.group(1).commit_index();
    assert!(
        world.group(3).commit_index() < last,
        "it has accepted nothing yet"
    );
    world.slow.clear();
    world.logs[&3].sync();
    world.run_iteration(3);
    world.settle();
    assert_eq!(world.group(3).commit_index(), last);
}

#[test]
fn deposed_leader_sends_no_commit_notifications() {
    let mut world = led_by_1();
    world.group(3).set_serves_reads(true);
    world.propose(1, "first").unwrap();
    world.settle();
    world.isolated.insert(1);
    world.pass(60);
    assert_ne!(world.leader(), Some(1));
    world.seen.clear();
    world.propose(1, "lost").unwrap_err();
    world.run_iteration(1);
    world.isolated.clear();
    world.settle();
    let sent = world.seen.iter().filter(|line| line.starts_with("1→3"));
    assert_eq!(sent.filter(|line| line.contains("Heartbeat {")).count(), 0);
}
