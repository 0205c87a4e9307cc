//! Replication, commit and truncation.

use timberline_consensus::{Body, Envelope, Output, Proposal, ProposalRejection, Role};

use super::world::{MESSAGE_BYTES, World};

#[test]
fn an_entry_is_committed_when_a_majority_has_synced_it_the_leader_among_them_or_not() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.slow.insert(1);
    world.propose(1, "a").unwrap();
    world.settle();
    assert_eq!(world.committed(1), ["a"]);
    let disk = world.logs[&1].disk();
    assert!(disk.durable < disk.frames.len() as u64);
}

#[test]
fn an_entry_on_a_minority_is_not_committed() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.slow.extend([2, 3]);
    world.propose(1, "a").unwrap();
    world.settle();
    assert!(world.committed(1).is_empty());
    assert_eq!(world.written(2), ["a"]);
}

#[test]
fn unreplicated_tail_is_truncated_when_the_old_leader_returns() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "kept").unwrap();
    world.settle();
    world.isolated.insert(1);
    world.propose(1, "lost 1").unwrap();
    world.propose(1, "lost 2").unwrap();
    world.wire.clear();
    world.pass(40);
    let leader = world.leader().unwrap();
    assert_ne!(leader, 1);
    world.propose(leader, "new").unwrap();
    world.settle();
    assert_eq!(world.written(1), ["kept", "lost 1", "lost 2"]);
    world.isolated.clear();
    world.pass(10);
    assert_eq!(world.written(1), ["kept", "new"]);
    assert_eq!(world.committed(1), ["kept", "new"]);
}

#[test]
fn a_late_sync_of_a_truncated_entry_does_not_count_for_its_replacement() {
    // Replica 2 writes index 4 twice. The sync that began for the first write must not acknowledge
    // the second write.
    let mut world = World::of(&[1, 2, 3, 4, 5]);
    world.elect(1);
    world.slow.insert(2);
    world.isolated.extend([3, 4, 5]);
    world.propose(1, "a").unwrap();
    world.propose(1, "b").unwrap();
    world.settle();
    assert_eq!(world.written(2), ["a", "b"]);
    world.isolated = [1, 2].into();
    world.pass(60);
    let leader = world.leader().filter(|&l| l != 1).unwrap();
    // The new leader now needs replica 2 for a majority.
    world.isolated = [1, if leader == 5 { 4 } else { 5 }].into();
    assert_eq!(world.propose(leader, "new").unwrap(), 4);
    for _ in 0..10 {
        // Only the writes before the replacement are synced.
        if world.written(2) != ["new"] {
            world.logs[&2].sync();
            world.run_iteration(2);
        }
        world.pass(1);
    }
    assert_eq!(world.written(2), ["new"]);
    assert!(world.committed(leader).is_empty(), "2 has not synced it");
    world.logs[&2].sync();
    world.run_iteration(2);
    world.settle();
    assert_eq!(world.committed(leader), ["new"]);
}

#[test]
fn truncated_entries_are_never_acknowledged() {
    let mut world = World::of(&[1, 2, 3, 4, 5]);
    world.elect(1);
    let term = world.group(1).term();
    world.slow.insert(2);
    world.isolated.extend([3, 4, 5]);
    world.propose(1, "a").unwrap();
    world.propose(1, "b").unwrap();
    world.settle();
    world.isolated = [1].into();
    world.pass(60);
    let leader = world.leader().filter(|&l| l != 1).unwrap();
    world.propose(leader, "c").unwrap();
    world.settle();
    assert_eq!(world.committed(leader), ["c"]);
    assert!(
        world.written(2).is_empty(),
        "the new leader's no-op has cut them off"
    );
    world.slow.clear();
    world.run_iteration(2);
    world.settle();
    let acknowledgment = format!("2→1 t{term} AppendReply");
    assert!(!world.dropped.contains(&acknowledgment));
}

#[test]
fn committed_entries_survive_a_power_loss_on_all_replicas() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    for n in 0..20 {
        world.slow = [1 + n % 3].into();
        world.propose(1, &n.to_string()).unwrap();
        world.settle();
        if n % 3 == 0 {
            world.slow.clear();
            world.pass(1);
        }
    }
    let committed = world.committed(1);
    assert!(committed.len() > 10);
    world.slow.clear();
    world.wire.clear();
    for node in [1, 2, 3] {
        world.restart(node);
    }
    world.pass(60);
    let leader = world.leader().unwrap();
    let now = world.committed(leader);
    assert_eq!(now[..committed.len()], committed);
}

#[test]
fn follower_rejects_a_proposal_and_names_the_leader() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(2);
    let rejected = world.propose(1, "a").unwrap_err();
    assert!(matches!(
        rejected,
        ProposalRejection::NotLeader { leader: Some(2) }
    ));
    assert!(world.wire.is_empty(), "nothing is forwarded");
}

#[test]
fn leader_with_a_full_disk_rejects_proposals_without_appending() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.logs[&1].disk().full = true;
    assert!(matches!(
        world.propose(1, "a"),
        Err(ProposalRejection::Storage(_))
    ));
    assert!(world.written(1).is_empty());
    world.logs[&1].disk().full = false;
    world.propose(1, "a").unwrap();
    world.settle();
    assert_eq!(world.committed(1), ["a"]);
}

#[test]
fn a_follower_without_space_drops_entries_and_gets_them_again() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.logs[&3].disk().full = true;
    let index = world.propose(1, "a").unwrap();
    // Deliver manually: the harness expects every message to be accepted, but this one is dropped.
    while let Some(envelope) = world.wire.pop_front() {
        let to = envelope.to;
        let _ = world.group(to).step(envelope);
        world.run_iteration(to);
    }
    assert_eq!(world.committed(1), ["a"]);
    assert!(world.written(3).is_empty());
    world.logs[&3].disk().full = false;
    world.pass(10);
    assert_eq!(world.group(3).commit_index(), index);
    assert_eq!(world.committed(3), ["a"]);
}

#[test]
fn a_big_backlog_goes_in_messages_of_bounded_size() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.isolated.insert(3);
    let text = "x".repeat(300 << 10);
    for _ in 0..20 {
        world.propose(1, &text).unwrap();
        world.settle();
    }
    world.isolated.clear();
    for _ in 0..60 {
        let largest = world.wire.iter().map(|e| e.payload_bytes()).max();
        assert!(largest.unwrap_or(0) < 2 << 20);
        world.pass(1);
    }
    assert_eq!(world.committed(3).len(), 20);
}

#[test]
fn replicas_agree_on_every_byte() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.pass(5);
    world.elect_other(2);
    world.propose(2, "b").unwrap();
    world.pass(5);
    let frames = |node| world.logs[&node].disk().frames.clone();
    assert_eq!(frames(1), frames(2));
    assert_eq!(frames(1), frames(3));
    assert_eq!(world.groups[&1].role(), Role::Follower);
}

impl World {
    fn elect_other(&mut self, node: u64) {
        let leader = self.leader().unwrap();
        self.group(leader).transfer(node);
        self.run_iteration(leader);
        self.settle();
        assert_eq!(self.leader(), Some(node));
    }
}

/// Holds back and returns the entries sent to replica 3, delivering only priority messages.
fn hold_entries_to_3(world: &mut World, ticks: usize) -> Vec<Envelope> {
    let mut held = Vec::new();
    for _ in 0..ticks {
        for node in 1..=3 {
            world.tick(node);
            world.run_iteration(node);
        }
        loop {
            let is_held =
                |envelope: &Envelope| envelope.to == 3 && matches!(envelope.body, Body::Append(_));
            held.extend(world.wire.iter().filter(|one| is_held(one)).cloned());
            world.wire.retain(|envelope| !is_held(envelope));
            if !world.deliver() {
                break;
            }
        }
    }
    held
}

fn indexes(held: &[Envelope]) -> Vec<u64> {
    let frames = held.iter().flat_map(|envelope| match &envelope.body {
        Body::Append(append) => append.frames.as_slice(),
        _ => &[],
    });
    frames.map(|frame| frame.header.index).collect()
}

#[test]
fn entries_on_a_slow_link_are_sent_once_however_long_they_take() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    let first = world.propose(1, &"x".repeat(200 << 10)).unwrap();
    for _ in 0..9 {
        world.propose(1, &"x".repeat(200 << 10)).unwrap();
    }
    let held = hold_entries_to_3(&mut world, 400);
    assert_eq!(indexes(&held), Vec::from_iter(first..first + 10));
    // The leader sent probes after the entries, with backoff.
    assert!(
        (2..9).contains(&(held.len() - 10)),
        "{} messages",
        held.len()
    );
    assert_eq!(world.leader(), Some(1));
    for envelope in held {
        world.group(3).step(envelope).unwrap();
        world.run_iteration(3);
    }
    world.settle();
    world.pass(10);
    assert_eq!(world.committed(3).len(), 10);
}

#[test]
fn silently_lost_entries_are_detected() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    for _ in 0..3 {
        world.propose(1, "lost").unwrap();
    }
    drop(hold_entries_to_3(&mut world, 1));
    world.pass(30);
    assert_eq!(world.committed(3).len(), 3);
}

#[test]
fn unacknowledged_bytes_are_bounded() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    let text = "x".repeat(1 << 20);
    let mut held = Vec::new();
    for _ in 0..50 {
        world.propose(1, &text).unwrap();
        held.extend(hold_entries_to_3(&mut world, 1));
    }
    assert_eq!(world.committed(1).len(), 50);
    let bytes: usize = held.iter().map(Envelope::payload_bytes).sum();
    assert!((32 << 20..35 << 20).contains(&bytes), "{bytes}");
    for envelope in held {
        world.group(3).step(envelope).unwrap();
        world.run_iteration(3);
    }
    world.settle();
    world.pass(10);
    assert_eq!(world.committed(3).len(), 50);
}

#[test]
fn small_writes_get_priority_and_in_flight_entries_share_a_connection() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    let write = |world: &mut World, bytes: usize| {
        let text = "x".repeat(bytes);
        let proposal = Proposal::Command(text.into());
        world.group(1).propose(&proposal, 0).unwrap();
        world.group(1).run_iteration(0, &mut Output::default());
    };
    let beside = |world: &mut World| world.group(1).priority_entries(3);
    let behind = |world: &mut World| {
        let mut out = Output::default();
        world.group(1).next_entries(3, MESSAGE_BYTES, &mut out)
    };
    write(&mut world, 100);
    let first = beside(&mut world).unwrap();
    assert_eq!(beside(&mut world), None, "there is no more");
    write(&mut world, 100);
    assert_eq!(behind(&mut world), None, "it could come before the first");
    let second = beside(&mut world).unwrap();
    write(&mut world, 40 << 10);
    assert_eq!([beside(&mut world), behind(&mut world)], [None, None]);
    for envelope in [first, second] {
        world.group(3).step(envelope).unwrap();
        world.run_iteration(3);
    }
    while let Some(response) = world.wire.pop_front() {
        if response.to == 1 {
            world.group(1).step(response).unwrap();
        }
    }
    assert_eq!(beside(&mut world), None, "it is too much");
    assert!(behind(&mut world).is_some());
    write(&mut world, 100);
    assert_eq!(beside(&mut world), None, "it would come before the others");
    assert!(
        !world.group(1).should_switch_to_priority(3),
        "too much is on its way"
    );
    assert!(behind(&mut world).is_some());
}

#[test]
fn continuous_small_writer_switches_to_the_priority_connection() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    let write = |world: &mut World| {
        let proposal = Proposal::Command("x".repeat(100).into());
        world.group(1).propose(&proposal, 0).unwrap();
        world.group(1).run_iteration(0, &mut Output::default());
    };
    write(&mut world);
    assert!(
        !world.group(1).should_switch_to_priority(3),
        "it may go at once"
    );
    let mut out = Output::default();
    let behind = world.group(1).next_entries(3, MESSAGE_BYTES, &mut out);
    write(&mut world);
    assert_eq!(world.group(1).priority_entries(3), None);
    assert!(world.group(1).should_switch_to_priority(3));
    assert_eq!(
        world.group(1).probe_log_end(3),
        None,
        "nothing seems to be lost"
    );
    world.group(3).step(behind.unwrap()).unwrap();
    world.run_iteration(3);
    while let Some(response) = world.wire.pop_front() {
        if response.to == 1 {
            world.group(1).step(response).unwrap();
        }
    }
    assert!(!world.group(1).should_switch_to_priority(3));
    assert!(world.group(1).priority_entries(3).is_some());
}

#[test]
fn a_follower_that_catches_up_does_not_use_the_priority_connection() {
    for (missed, has_priority) in [(8, true), (9, false)] {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        let (leader, mut out) = (world.group(1), Output::default());
        for _ in 0..missed {
            leader.propose(&Proposal::Command("a".into()), 0).unwrap();
        }
        leader.run_iteration(0, &mut out);
        let entries = leader.priority_entries(2).unwrap();
        world.wire.push_back(entries);
        world.deliver();
        world.logs[&1].sync();
        let response = world.wire.pop_front().unwrap();
        let leader = world.group(1);
        leader.step(response).unwrap();
        leader.run_iteration(0, &mut out);
        assert_eq!(leader.priority_entries(3).is_some(), has_priority);
    }
}
