//! Changes of the membership, interrupted at every step.

use timberline_consensus::{Body, Change, Envelope, ProposalRejection, Role, VoteReply};

use super::world::{TAG, World, member};

fn change(world: &mut World, leader: u64, changes: Vec<Change>) -> Result<u64, ProposalRejection> {
    let index = world.group(leader).propose_membership(5, changes, 0)?;
    world.run_iteration(leader);
    Ok(index)
}

fn voters(world: &World, node: u64) -> Vec<u64> {
    let membership = world.groups[&node].membership();
    let mut voters: Vec<_> = membership.voters.iter().map(|m| m.node).collect();
    voters.sort_unstable();
    voters
}

#[test]
fn a_learner_is_added_follows_and_gets_a_vote() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.settle();
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    assert_eq!(world.committed(4), ["a"]);
    assert_eq!(voters(&world, 4), [1, 2, 3]);
    // A learner does not count toward the quorum, which needs two of the three voters.
    world.slow.extend([2, 3]);
    world.propose(1, "b").unwrap();
    world.settle();
    assert_eq!(world.committed(1), ["a"]);
    world.slow.clear();
    world.pass(5);
    change(&mut world, 1, vec![Change::AddVoter(member(4))]).unwrap();
    world.pass(10);
    for node in 1..=4 {
        assert_eq!(voters(&world, node), [1, 2, 3, 4]);
    }
}

#[test]
fn voters_are_exchanged_through_a_joint_configuration() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    change(
        &mut world,
        1,
        vec![Change::AddVoter(member(4)), Change::Remove(3)],
    )
    .unwrap();
    world.pass(10);
    assert_eq!(voters(&world, 1), [1, 2, 4]);
    assert!(!world.groups[&1].membership().is_joint());
    world.groups.remove(&3);
    world.propose(1, "a").unwrap();
    world.pass(5);
    assert_eq!(world.committed(4), ["a"]);
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    for node in [4, 5, 6] {
        world.add_empty(node);
        change(&mut world, 1, vec![Change::AddLearner(member(node))]).unwrap();
        world.pass(5);
    }
    let changes = [4, 5, 6].map(|n| Change::AddVoter(member(n))).into_iter();
    let changes = changes
        .chain([Change::Remove(2), Change::Remove(3)])
        .collect();
    change(&mut world, 1, changes).unwrap();
    world.settle();
    // The joint configuration is applied, and ends at the leader's next tick. Until then a quorum
    // needs two of {1,2,3} and three of {1,4,5,6}.
    assert!(world.groups[&1].membership().is_joint());
    world.slow.extend([2, 3]);
    world.propose(1, "a").unwrap();
    world.settle();
    assert!(
        world.committed(1).is_empty(),
        "the old voters' majority is missing"
    );
    world.slow.clear();
    world.slow.extend([4, 5, 6]);
    world.run_iteration(2);
    world.run_iteration(3);
    world.propose(1, "b").unwrap();
    world.settle();
    assert!(
        !world.committed(1).contains(&"b".to_owned()),
        "the new voters' majority is missing"
    );
    world.slow.clear();
    world.pass(10);
    assert_eq!(world.committed(1), ["a", "b"]);
    assert_eq!(voters(&world, 1), [1, 4, 5, 6]);
}

#[test]
fn whatever_step_a_change_is_interrupted_at_the_next_leader_finishes_it() {
    // The leader crashes after this many deliveries. The next leader has the old or the new
    // membership, and a joint configuration ends automatically.
    for deliveries in 0..40 {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        world.add_empty(4);
        change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
        world.pass(10);
        let changes = vec![Change::AddVoter(member(4)), Change::Remove(3)];
        change(&mut world, 1, changes).unwrap();
        for _ in 0..deliveries {
            if !world.deliver() {
                world.tick(1);
                world.run_iteration(1);
            }
        }
        world.restart(1);
        world.isolated.insert(1);
        world.wire.clear();
        world.pass(80);
        let leader = world.leader();
        let leader = leader.filter(|&l| l != 1);
        let leader = leader.unwrap_or_else(|| panic!("no leader after {deliveries} deliveries"));
        let membership = world.groups[&leader].membership();
        assert!(
            !membership.is_joint(),
            "after {deliveries} deliveries: {membership:?}"
        );
        world.propose(leader, "after").unwrap();
        world.pass(5);
        assert_eq!(world.committed(leader), ["after"]);
        world.isolated.clear();
        world.pass(20);
        assert_eq!(world.committed(1), ["after"]);
    }
}

#[test]
fn a_leader_that_steps_down_inside_a_transfer_leaves_one_leader() {
    for deliveries in 0..12 {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        world.propose(1, "a").unwrap();
        world.settle();
        world.group(1).transfer(2);
        world.run_iteration(1);
        for _ in 0..deliveries {
            world.deliver();
        }
        world.restart(1);
        world.pass(80);
        let leader = world.leader().unwrap();
        world.propose(leader, "b").unwrap();
        world.pass(5);
        for node in 1..=3 {
            assert_eq!(
                world.committed(node),
                ["a", "b"],
                "after {deliveries} deliveries"
            );
        }
    }
}

#[test]
fn invalid_changes_are_rejected_without_appending() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    let last = world.written(1).len();
    let rejected = |result: Result<u64, ProposalRejection>| {
        matches!(result, Err(ProposalRejection::Membership(_)))
    };
    let voter = |node| Change::AddVoter(member(node));
    assert!(rejected(change(&mut world, 1, Vec::new())), "not joint");
    let all = vec![Change::Remove(1), Change::Remove(2), Change::Remove(3)];
    assert!(rejected(change(&mut world, 1, all)), "nobody left");
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    assert!(
        rejected(change(&mut world, 1, vec![voter(5)])),
        "one at a time"
    );
    world.settle();
    assert!(rejected(world.group(1).propose_membership(
        4,
        vec![Change::AddLearner(member(5))],
        0
    )));
    assert_eq!(world.written(1).len(), last);
    assert!(matches!(
        change(&mut world, 2, vec![voter(4)]),
        Err(ProposalRejection::NotLeader { .. })
    ));
}

#[test]
fn removed_leader_commits_its_removal_and_transfers_leadership() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    change(&mut world, 1, vec![Change::Remove(1)]).unwrap();
    world.settle();
    let leader = world.leader().expect("one that stays leads at once");
    assert_ne!(leader, 1);
    assert_eq!(voters(&world, leader), [2, 3]);
    world.pass(60);
    assert_eq!(world.leader(), Some(leader));
}

#[test]
fn the_membership_is_found_again_after_a_restart() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    for node in 1..=4 {
        let before = world.groups[&node].membership().clone();
        world.restart(node);
        assert_eq!(*world.groups[&node].membership(), before);
    }
}

/// Whether the leader reports that removed members can be deleted.
fn is_membership_durable(world: &World, leader: u64) -> bool {
    world.groups[&leader].view().membership_durable
}

#[test]
fn removed_member_stays_until_the_membership_is_durable() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    let exchange = vec![Change::AddVoter(member(4)), Change::Remove(3)];
    change(&mut world, 1, exchange).unwrap();
    for _ in 0..200 {
        if is_membership_durable(&world, 1) && voters(&world, 1) == [1, 2, 4] {
            break;
        }
        world.pass(1);
    }
    assert!(is_membership_durable(&world, 1));
    assert!(!is_membership_durable(&world, 2), "only a leader knows");
    // All replicas lose power, and neither the leader nor the removed member returns. The remaining
    // members recover on their own.
    world.crash(1);
    world.crash(3);
    world.restart(2);
    world.restart(4);
    for node in [2, 4] {
        assert_eq!(voters(&world, node), [1, 2, 4]);
    }
    world.pass(60);
    let leads = |node: u64| world.groups[&node].role() == Role::Leader;
    assert!(leads(2) || leads(4));
}

#[test]
fn leader_waits_for_a_responsive_member_to_learn_the_new_membership() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    world.slow.insert(2);
    let exchange = vec![Change::AddVoter(member(4)), Change::Remove(3)];
    change(&mut world, 1, exchange).unwrap();
    world.pass(10);
    assert!(!world.groups[&1].membership().is_joint(), "3 and 4 have it");
    assert!(
        !is_membership_durable(&world, 1),
        "2 answers, and has synced nothing"
    );
    world.slow.clear();
    world.pass(10);
    assert!(is_membership_durable(&world, 1));
}

#[test]
fn a_member_that_is_away_is_not_waited_for() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.add_empty(4);
    change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(10);
    world.crash(2);
    let exchange = vec![Change::AddVoter(member(4)), Change::Remove(3)];
    change(&mut world, 1, exchange).unwrap();
    world.pass(60);
    assert!(!world.groups[&1].membership().is_joint());
    assert!(is_membership_durable(&world, 1));
    // Replica 2 restarts with the old membership. One of the two replicas with the new membership
    // crashes, and the other updates replica 2.
    world.crash(3);
    world.restart(2);
    world.crash(1);
    world.pass(100);
    assert_eq!(voters(&world, 2), [1, 2, 4]);
    let leads = |node: u64| world.groups[&node].role() == Role::Leader;
    assert!(leads(2) || leads(4));
}

#[test]
fn membership_is_not_durable_before_the_leader_applies_it() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(10);
    assert!(world.group(1).is_membership_durable());
    // The followers commit the entry while the leader's own sync is still pending.
    world.slow.insert(1);
    world.add_empty(4);
    let index = change(&mut world, 1, vec![Change::AddLearner(member(4))]).unwrap();
    world.pass(20);
    assert!(world.group(1).commit_index() >= index);
    assert_eq!(world.group(1).membership().broker_of(4), None);
    assert!(
        !world.group(1).is_membership_durable(),
        "4 would be taken for one that left"
    );
    world.slow.clear();
    world.run_iteration(1);
    world.pass(20);
    assert!(world.group(1).is_membership_durable());
    assert!(world.group(1).membership().broker_of(4).is_some());
}

#[test]
fn a_later_change_in_the_log_proves_the_previous_one_after_a_restart() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    let committed = world.group(2).commit_index();
    for node in [4, 5] {
        world.add_empty(node);
        change(&mut world, 1, vec![Change::AddLearner(member(node))]).unwrap();
        world.pass(10);
    }
    world.crash(2);
    world.logs[&2].disk().committed = committed;
    world.open(2);
    let membership = world.group(2).membership();
    assert!(membership.broker_of(4).is_some());
    assert!(membership.broker_of(5).is_none());
}

#[test]
fn lower_term_vote_rejection_advances_the_commit_index() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    let index = world.propose(1, "a").unwrap();
    world.settle();
    assert_eq!(world.group(1).commit_index(), index);
    assert!(
        world.group(2).commit_index() < index,
        "it has the record, and not the news"
    );
    // A removed replica stays in its last term, and may be the only one that knows of the commit.
    world.group(2).campaign();
    world.run_iteration(2);
    let (term, commit) = (world.group(2).term(), index);
    let rejection = |commit_term| Envelope {
        group: TAG,
        from: 1,
        to: 2,
        term: term - 1,
        body: Body::PreVoteReply(VoteReply {
            granted: false,
            commit,
            commit_term,
            has_uncertain_tail: false,
        }),
    };
    world.group(2).step(rejection(term + 1)).unwrap();
    world.run_iteration(2);
    assert!(
        world.group(2).commit_index() < index,
        "of another entry than it has"
    );
    world.group(2).step(rejection(term)).unwrap();
    world.run_iteration(2);
    assert_eq!(world.group(2).commit_index(), index);
    assert_eq!(world.group(2).role(), Role::Follower);
}
