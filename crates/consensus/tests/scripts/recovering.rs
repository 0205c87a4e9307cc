//! Unclean recovery from one surviving replica.

use timberline_consensus::{Change, ConfigEntry, LogStore, Member, Role};
use timberline_storage::{EntryKind, HardState};

use super::world::{World, member};

/// A term that is higher than any earlier term.
const TERM: u64 = 1 << 20;

/// Recovers the log of `survivor` as the sole voter `heir`.
fn recover(world: &mut World, survivor: u64, heir: u64) {
    world.groups.remove(&survivor);
    let log = world.logs.remove(&survivor).unwrap();
    let newest = {
        let disk = log.disk();
        let mut frames = disk.frames.iter().rev();
        let config = frames.find(|frame| frame.header.kind == EntryKind::Config);
        ConfigEntry::decode(&config.unwrap().payload).unwrap()
    };
    let entry = ConfigEntry::recovering(&newest.result, member(heir), newest.revision + 1);
    let appended = log.append_internal(TERM, EntryKind::Config, entry.encode(), 0);
    log.set_hard_state(HardState {
        term: TERM,
        vote: 0,
        commit: 0,
    });
    log.commit_to(appended.unwrap().index);
    log.sync();
    world.logs.insert(heir, log);
    world.open(heir);
    world.settle();
}

/// Adds learners and promotes them to voters.
fn heal(world: &mut World, leader: u64, new: &[u64]) {
    for &node in new {
        world.add_empty(node);
        for change in [Change::AddLearner, Change::AddVoter] {
            let changes = vec![change(member(node))];
            world
                .group(leader)
                .propose_membership(50, changes, 0)
                .unwrap();
            world.run_iteration(leader);
            world.pass(10);
        }
    }
}

fn voters(world: &World, node: u64) -> Vec<u64> {
    let voters = &world.groups[&node].membership().voters;
    voters.iter().map(|member: &Member| member.node).collect()
}

#[test]
fn survivor_continues_alone_and_regains_replicas() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.settle();
    // Entries that only the survivor has were never committed, but are preserved.
    world.isolated.extend([2, 3]);
    world.propose(1, "b").unwrap();
    world.settle();
    for node in [2, 3] {
        world.groups.remove(&node);
        world.logs.remove(&node);
    }
    recover(&mut world, 1, 9);
    assert_eq!(world.leader(), Some(9));
    assert!(world.groups[&9].term() > TERM);
    assert_eq!(world.committed(9), ["a", "b"]);
    world.propose(9, "c").unwrap();
    world.settle();
    assert_eq!(world.committed(9), ["a", "b", "c"]);
    heal(&mut world, 9, &[10, 11]);
    for node in [9, 10, 11] {
        assert_eq!(world.groups[&node].stopped(), None);
        assert_eq!(world.committed(node), ["a", "b", "c"]);
        assert_eq!(voters(&world, node), [9, 10, 11]);
    }
    // The recovered group behaves normally: it works without the survivor and persists across a
    // restart.
    world.crash(9);
    world.pass(100);
    let next = world.leader().unwrap();
    world.propose(next, "d").unwrap();
    world.settle();
    world.open(9);
    world.pass(20);
    assert_eq!(world.committed(9), ["a", "b", "c", "d"]);
}

#[test]
fn a_returning_old_majority_cannot_affect_the_new_incarnation() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(2);
    world.propose(2, "a").unwrap();
    world.settle();
    let away = [2, 3].map(|node| (node, world.groups.remove(&node).unwrap()));
    recover(&mut world, 1, 9);
    heal(&mut world, 9, &[10, 11]);
    world.propose(9, "new").unwrap();
    world.settle();
    // The old replicas consider themselves a majority of three and hold their own elections, in
    // arbitrary terms.
    world.groups.extend(away);
    for _ in 0..5 {
        for node in [2, 3] {
            world.group(node).campaign();
            world.run_iteration(node);
            world.settle();
        }
        world.pass(60);
    }
    let mut old = [2, 3].into_iter();
    let old = old.rfind(|node| world.groups[node].role() == Role::Leader);
    world.propose(old.unwrap(), "old").unwrap();
    world.settle();
    world.pass(20);
    for node in [9, 10, 11] {
        assert_eq!(world.committed(node), ["a", "new"]);
        assert_eq!(world.written(node), ["a", "new"]);
        assert_eq!(voters(&world, node), [9, 10, 11]);
    }
    for node in [2, 3] {
        assert_eq!(world.committed(node), ["a", "old"]);
        assert!(world.groups[&node].term() < TERM);
    }
}

#[test]
fn recovery_discards_a_pending_membership_change() {
    for committed in [false, true] {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        world.add_empty(4);
        let learner = vec![Change::AddLearner(member(4))];
        world.group(1).propose_membership(5, learner, 0).unwrap();
        world.run_iteration(1);
        world.pass(10);
        let joint = vec![Change::AddVoter(member(4)), Change::Remove(3)];
        world.group(1).propose_membership(6, joint, 0).unwrap();
        world.run_iteration(1);
        if committed {
            // The joint configuration is in effect, and no leader will end it.
            world.settle();
            assert!(world.groups[&1].membership().is_joint());
        }
        world.wire.clear();
        for node in [2, 3, 4] {
            world.groups.remove(&node);
            world.logs.remove(&node);
        }
        recover(&mut world, 1, 9);
        world.propose(9, "on").unwrap();
        world.settle();
        heal(&mut world, 9, &[10]);
        for node in [9, 10] {
            assert_eq!(world.groups[&node].stopped(), None);
            assert!(!world.groups[&node].membership().is_joint());
            assert_eq!(voters(&world, node), [9, 10]);
            assert_eq!(world.committed(node), ["on"]);
        }
    }
}
