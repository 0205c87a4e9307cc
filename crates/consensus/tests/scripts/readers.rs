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
    world.group(3).set_read(true);
    for n in 0..3 {
        world.propose(1, &n.to_string()).unwrap();
        world.settle();
        let last = world.group(1).commit_index();
        assert_eq!(world.group(3).commit_index(), last);
        assert!(world.group(2).commit_index() < last);
    }
    world.group(3).set_read(false);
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
fn a_follower_with_readers_whose_disk_is_late_hears_when_it_has_everything() {
    let mut world = led_by_1();
    world.group(3).set_read(true);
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
    world.turn(3);
    world.settle();
    assert_eq!(world.group(3).commit_index(), last);
}

#[test]
fn deposed_leader_sends_no_commit_notifications() {
    let mut world = led_by_1();
    world.group(3).set_read(true);
    world.propose(1, "first").unwrap();
    world.settle();
    world.cut_off.insert(1);
    world.pass(60);
    assert_ne!(world.leader(), Some(1));
    world.seen.clear();
    world.propose(1, "lost").unwrap_err();
    world.turn(1);
    world.cut_off.clear();
    world.settle();
    let told = world.seen.iter().filter(|line| line.starts_with("1→3"));
    assert_eq!(told.filter(|line| line.contains("Beat {")).count(), 0);
}
