//! Tests of an idle group that has only one voter.

use timberline_consensus::{Change, Role};
use timberline_storage::EntryKind;

use super::world::{World, member};

fn kinds(world: &World, node: u64) -> Vec<(EntryKind, u64)> {
    let disk = world.logs[&node].disk();
    let headers = disk.frames.iter().map(|frame| frame.header);
    headers.map(|header| (header.kind, header.term)).collect()
}

#[test]
fn a_sole_voters_starts_leave_no_entries() {
    let mut world = World::of(&[1]);
    for term in 2..6 {
        assert_eq!(world.group(1).role(), Role::Leader);
        assert!(world.group(1).is_caught_up());
        assert_eq!(world.group(1).term(), term);
        assert_eq!(kinds(&world, 1), [(EntryKind::Config, 1)]);
        world.restart(1);
    }
    assert_eq!(world.propose(1, "a").unwrap(), 3);
    let written = [
        (EntryKind::Config, 1),
        (EntryKind::Noop, 6),
        (EntryKind::Command, 6),
    ];
    assert_eq!(kinds(&world, 1), written);
    assert_eq!(world.committed(1), ["a"]);
    world.restart(1);
    assert_eq!(world.committed(1), ["a"]);
    assert_eq!(kinds(&world, 1), written);
}

#[test]
fn a_new_member_finds_the_no_op_in_the_log() {
    let mut world = World::of(&[1]);
    world.add_empty(2);
    let change = vec![Change::AddVoter(member(2))];
    world.group(1).propose_membership(1, change, 0).unwrap();
    world.run_iteration(1);
    world.settle();
    world.pass(5);
    assert_eq!(kinds(&world, 1), kinds(&world, 2));
    assert_eq!(kinds(&world, 2)[1], (EntryKind::Noop, 2));
    world.propose(1, "a").unwrap();
    world.settle();
    world.pass(5);
    assert_eq!(world.committed(2), ["a"]);
    // From now on a restart writes a no-op, because other replicas may lack this replica's entries.
    world.restart(1);
    world.restart(2);
    world.elect(1);
    assert_eq!(kinds(&world, 1).last().unwrap().0, EntryKind::Noop);
}

#[test]
fn sole_voter_leads_on_a_full_disk() {
    let mut world = World::of(&[1]);
    world.logs[&1].disk().full = true;
    world.restart(1);
    assert!(world.group(1).is_caught_up());
    assert!(world.propose(1, "a").is_err());
    world.logs[&1].disk().full = false;
    world.propose(1, "b").unwrap();
    assert_eq!(world.committed(1), ["b"]);
}
