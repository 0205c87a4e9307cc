//! Elections and leadership transfers.

use timberline_consensus::Role;

use super::world::World;

#[test]
fn election_starts_with_pre_vote_and_commits_a_no_op() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    assert_eq!(
        world.seen[..8],
        [
            "1→2 t2 PreVote",
            "1→3 t2 PreVote",
            "2→1 t2 PreVoteReply",
            "3→1 t2 PreVoteReply",
            "1→2 t2 Vote",
            "1→3 t2 Vote",
            "2→1 t2 VoteReply",
            "3→1 t2 VoteReply",
        ]
    );
    assert!(world.group(1).is_caught_up());
    assert_eq!(world.group(1).commit_index(), 2);
}

#[test]
fn bootstrap_leader_retries_until_peers_exist() {
    let mut world = World::of(&[1, 2, 3]);
    let mut later: Vec<_> = [2, 3]
        .map(|node| (node, world.groups.remove(&node).unwrap()))
        .into();
    world.group(1).bootstrap();
    world.run_iteration(1);
    world.pass(3);
    assert_eq!(world.leader(), None);
    world.groups.extend(later.pop());
    // This replica campaigns at ticks 0, 1, 2, 4 and 8. The other replicas would campaign after 12
    // ticks.
    world.pass(1);
    assert_eq!(world.leader(), Some(1));
}

#[test]
fn a_new_groups_preferred_leader_waits_for_slow_votes() {
    let mut world = World::of(&[1, 2, 3]);
    world.slow.extend([2, 3]);
    world.group(1).bootstrap();
    world.run_iteration(1);
    world.settle();
    assert_eq!(world.group(1).role(), Role::Candidate);
    world.pass(5);
    world.slow.clear();
    world.run_iteration(2);
    world.settle();
    assert_eq!((world.leader(), world.group(1).term()), (Some(1), 2));
}

#[test]
fn vote_is_sent_only_after_sync() {
    let mut world = World::of(&[1, 2, 3]);
    world.slow.extend([2, 3]);
    world.group(1).campaign();
    world.run_iteration(1);
    world.settle();
    // Both followers have voted, but must not respond until their votes are durable (INV-5).
    assert_eq!(world.group(1).role(), Role::Candidate);
    assert!(world.seen.iter().any(|line| line == "1→2 t2 Vote"));
    assert!(
        !world
            .seen
            .iter()
            .any(|line| line.contains("VoteReply") && !line.contains("PreVoteReply"))
    );
    world.slow.clear();
    world.run_iteration(2);
    world.settle();
    assert_eq!(world.leader(), Some(1));
}

#[test]
fn unsynced_vote_may_be_recast_after_power_loss() {
    let mut world = World::of(&[1, 2, 3]);
    world.isolated.insert(3);
    world.slow.insert(2);
    world.group(1).campaign();
    world.run_iteration(1);
    world.settle();
    world.restart(2);
    world.slow.clear();
    world.wire.clear();
    assert_eq!(world.group(2).term(), 1);
    world.isolated.clear();
    world.isolated.insert(1);
    world.elect(3);
    assert_eq!(world.group(3).term(), 2);
}

#[test]
fn isolated_replica_campaigns_when_a_lagging_peer_returns() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.isolated.insert(3);
    world.propose(1, "a").unwrap();
    world.settle();
    // Replica 2 has the entry and is isolated.
    world.groups.remove(&1);
    world.pass(600);
    assert_eq!(world.leader(), None);
    world.isolated.clear();
    // A replica that has just requested votes waits a full timeout before requesting them again.
    world.pass(12);
    world.group(3).campaign();
    world.run_iteration(3);
    world.settle();
    assert_eq!(world.leader(), Some(2));
}

#[test]
fn successors_campaign_by_rank_and_the_first_wins() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(2);
    world.pass(1);
    world.groups.remove(&2);
    // The first successor campaigns two ticks after the timeout. The second campaigns four ticks
    // after the first.
    world.pass(12);
    assert_eq!(world.leader(), None);
    world.pass(2);
    assert_eq!(world.leader(), Some(3));
}

#[test]
fn a_broken_connection_to_the_leader_cuts_the_wait_short() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(1);
    world.groups.remove(&1);
    for node in [2, 3] {
        world.group(node).peers_lost(|lost| lost == 1);
    }
    world.pass(2);
    assert_eq!(world.leader(), Some(2));
}

#[test]
fn restored_majority_elects_a_leader_immediately() {
    // Cover every phase of the replicas' election timeouts.
    for away in 200..220 {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        world.isolated.extend([1, 2, 3]);
        world.pass(away);
        assert_eq!(world.leader(), None);
        world.isolated.remove(&1);
        world.isolated.remove(&2);
        for (node, other) in [(1, 2), (2, 1)] {
            world.group(node).peers_reconnected(|back| back == other);
        }
        world.pass(7);
        assert!(world.leader().is_some(), "after {away} ticks");
    }
}

#[test]
fn isolated_leader_steps_down() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.isolated.insert(1);
    world.pass(30);
    assert_eq!(world.group(1).role(), Role::Follower);
    // The other replicas have elected a leader in a later term, and the old leader rejoins without
    // disrupting the new one.
    let term = world.groups[&world.leader().unwrap()].term();
    world.isolated.clear();
    world.pass(30);
    assert_eq!(world.groups[&world.leader().unwrap()].term(), term);
}

#[test]
fn an_isolated_replica_rejoins_without_disruption() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.isolated.insert(3);
    world.pass(100);
    world.isolated.clear();
    world.pass(20);
    assert_eq!(world.leader(), Some(1));
    assert_eq!(world.group(1).term(), 2);
}

#[test]
fn heartbeat_gets_a_response_during_a_sync() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.slow.extend([2, 3]);
    world.propose(1, "a").unwrap();
    world.settle();
    // A stall much longer than the election timeout does not depose a healthy leader.
    world.pass(60);
    assert_eq!(world.leader(), Some(1));
    assert_eq!(world.group(1).term(), 2);
    assert_eq!(world.committed(1), Vec::<String>::new());
    world.slow.clear();
    world.pass(5);
    assert_eq!(world.committed(1), ["a"]);
}

#[test]
fn leadership_transfer_needs_no_timeout() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.settle();
    world.group(1).transfer(3);
    world.run_iteration(1);
    world.settle();
    assert_eq!(world.leader(), Some(3));
    assert_eq!(world.group(1).role(), Role::Follower);
}

#[test]
fn a_sole_voter_leads_at_once_and_needs_no_ticks() {
    let mut world = World::of(&[1]);
    assert_eq!(world.leader(), Some(1));
    assert!(!world.group(1).needs_ticks());
    world.propose(1, "a").unwrap();
    assert_eq!(world.committed(1), ["a"]);
    world.restart(1);
    assert_eq!(world.leader(), Some(1));
    assert_eq!(world.committed(1), ["a"]);
    assert_eq!(world.group(1).term(), 3);
}

#[test]
fn transfer_to_a_dead_replica_is_aborted() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.isolated.insert(2);
    world.group(1).transfer(2);
    world.run_iteration(1);
    assert!(world.propose(1, "a").is_err(), "it is being handed over");
    world.pass(6);
    world.propose(1, "b").unwrap();
    world.pass(1);
    assert_eq!(world.committed(1), ["b"]);
    // When notified that the successor is lost, the leader stops waiting immediately.
    world.group(1).transfer(2);
    world.group(1).peers_lost(|node| node == 2);
    world.propose(1, "c").unwrap();
}

#[test]
fn a_transfer_target_that_campaigns_too_late_costs_no_election_timeout() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.group(1).transfer(2);
    world.run_iteration(1);
    let delayed = std::mem::take(&mut world.wire);
    world.isolated.insert(2);
    world.pass(6);
    world.propose(1, "a").unwrap();
    world.settle();
    let term = world.group(1).term();

    world.isolated.clear();
    world.wire.extend(delayed);
    world.settle();
    assert!(world.group(1).term() > term);
    assert_eq!(world.leader(), Some(1));
    world.propose(1, "b").unwrap();
    world.settle();
    assert_eq!(world.committed(1), ["a", "b"]);
}

#[test]
fn withheld_replica_votes_but_does_not_campaign() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.pass(1);
    // The first successor may not campaign, so the next one is elected with its vote.
    world.group(2).withhold(true);
    world.groups.remove(&1);
    world.pass(40);
    assert_eq!(world.leader(), Some(3));
    // A replica that is barred from campaigning does not accept a leadership transfer either.
    world.group(3).transfer(2);
    world.run_iteration(3);
    world.pass(40);
    assert_eq!(world.leader(), Some(3));
    world.group(2).withhold(false);
    world.group(3).transfer(2);
    world.run_iteration(3);
    world.settle();
    assert_eq!(world.leader(), Some(2));
    // A replica that is already the leader remains the leader.
    world.group(2).withhold(true);
    world.pass(40);
    assert_eq!(world.leader(), Some(2));
}
