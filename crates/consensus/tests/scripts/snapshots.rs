//! Snapshots for followers that need trimmed entries.

use timberline_consensus::{Body, Change, Envelope, NotInstalled, Role, SnapshotOffer};

use super::world::{TAG, World, member};

fn texts(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

fn propose_all(world: &mut World, leader: u64, range: std::ops::Range<u32>) {
    for text in texts(range) {
        world.propose(leader, &text).unwrap();
        world.settle();
    }
}

/// Seals the log and trims all but `keep` entries.
fn seal_and_trim(world: &World, node: u64, keep: u64) {
    let mut disk = world.logs[&node].disk();
    disk.close();
    let upto = disk.committed - keep;
    disk.drop_upto(upto);
}

fn last(world: &World, node: u64) -> (u64, u64) {
    let group = &world.groups[&node];
    (group.view().last_index, group.commit_index())
}

/// Creates a group in which replica 3 was offline while leader 1 wrote and trimmed entries.
fn lagging() -> World {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    propose_all(&mut world, 1, 0..3);
    world.isolated.insert(3);
    propose_all(&mut world, 1, 3..10);
    seal_and_trim(&world, 1, 2);
    propose_all(&mut world, 1, 10..12);
    world.wire.clear();
    world.isolated.clear();
    world.pass(8);
    world
}

fn the_offer(world: &mut World) -> (u64, SnapshotOffer) {
    assert_eq!(world.offers.len(), 1, "{:?}", world.offers);
    world.offers.remove(0)
}

#[test]
fn a_follower_beyond_the_logs_start_gets_a_snapshot_and_the_tail_as_entries() {
    let mut world = lagging();
    assert_eq!(world.offers.len(), 1);
    let mark = world.offers[0].1.mark.clone();
    assert!(world.groups[&1].peers()[2].in_snapshot);
    world.pass(20);
    assert_eq!(world.offers.len(), 1, "one at a time");
    world.ship();
    world.pass(8);
    assert_eq!(world.committed(3), texts(0..12)[8..]);
    assert!(mark.index < last(&world, 1).0, "the tail came by Raft");
    assert_eq!(last(&world, 3), last(&world, 1));
    assert!(!world.groups[&1].peers()[2].in_snapshot);
    // The replica counts toward the quorum again.
    world.isolated.insert(2);
    propose_all(&mut world, 1, 12..13);
    assert_eq!(world.committed(1).last().unwrap(), "12");
}

#[test]
fn small_gaps_use_entries_and_large_gaps_use_segments() {
    const MIB: u64 = 1 << 20;
    // Replica 3 is missing the whole second segment, which exceeds the minimum size for a segment
    // transfer.
    for (first_bytes, segments) in [(300 * MIB, false), (50 * MIB, true)] {
        let mut world = World::of(&[1, 2, 3]);
        world.elect(1);
        propose_all(&mut world, 1, 0..3);
        world.isolated.insert(3);
        propose_all(&mut world, 1, 3..10);
        {
            let mut disk = world.logs[&1].disk();
            disk.close();
            disk.sealed = vec![(1, first_bytes), (6, 100 * MIB)];
        }
        world.wire.clear();
        world.isolated.clear();
        world.pass(8);
        assert_eq!(world.offers.len(), usize::from(segments));
        assert_eq!(last(&world, 3) == last(&world, 1), !segments);
    }
}

#[test]
fn a_leader_that_commits_nothing_without_the_follower_offers_what_is_committed() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    propose_all(&mut world, 1, 0..3);
    world.isolated.insert(3);
    propose_all(&mut world, 1, 3..10);
    seal_and_trim(&world, 1, 2);
    world.logs[&1].disk().boundary = None;
    world.wire.clear();
    world.isolated = [2].into();
    // The segment that the leader closes is never sealed, because committing its tail requires
    // replica 3.
    world.closes = false;
    world.propose(1, "10").unwrap();
    world.pass(8);
    assert!(world.offers.is_empty(), "there may be a better end soon");
    world.pass(20);
    assert_eq!(world.offers.len(), 1);
    world.ship();
    world.pass(8);
    assert_eq!(last(&world, 3), last(&world, 1));
    assert_eq!(world.committed(1).last().unwrap(), "10");
}

#[test]
fn a_learner_is_added_long_after_the_logs_beginning_is_gone() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    propose_all(&mut world, 1, 0..10);
    for node in [1, 2, 3] {
        seal_and_trim(&world, node, 2);
    }
    world.add_empty(4);
    let learner = vec![Change::AddLearner(member(4))];
    world.group(1).propose_membership(5, learner, 0).unwrap();
    world.run_iteration(1);
    // The membership at the existing boundary does not include the new replica, so no snapshot is
    // offered.
    world.closes = false;
    world.pass(20);
    assert!(world.offers.is_empty());
    world.closes = true;
    world.pass(20);
    assert_eq!(world.offers.len(), 1);
    world.ship();
    propose_all(&mut world, 1, 10..12);
    world.pass(8);
    assert_eq!(last(&world, 4), last(&world, 1));
    let voter = vec![Change::AddVoter(member(4))];
    world.group(1).propose_membership(6, voter, 0).unwrap();
    world.run_iteration(1);
    world.pass(8);
    for node in [1, 2, 3, 4] {
        assert!(world.groups[&node].membership().is_voter(4));
        assert_eq!(world.groups[&node].revision(), 6);
    }
    // The new replica can restart and become the leader.
    world.restart(4);
    world.pass(4);
    world.group(1).transfer(4);
    world.run_iteration(1);
    world.settle();
    assert_eq!(world.leader(), Some(4));
    propose_all(&mut world, 4, 12..13);
    world.pass(8);
    assert_eq!(world.committed(1).last().unwrap(), "12");
}

#[test]
fn snapshot_response_waits_for_sync() {
    let mut world = lagging();
    world.slow.insert(3);
    world.seen.clear();
    world.ship();
    world.pass(4);
    let responded = |world: &World| {
        world
            .seen
            .iter()
            .any(|l| l.starts_with("3→1") && l.contains("AppendReply"))
    };
    assert!(!responded(&world), "{:?}", world.seen);
    assert_eq!(world.groups[&1].peers()[2].matched, 5);
    world.slow.clear();
    world.run_iteration(3);
    world.settle();
    world.pass(8);
    assert!(responded(&world));
    assert_eq!(last(&world, 3), last(&world, 1));
}

#[test]
fn replica_with_an_unsynced_snapshot_does_not_campaign() {
    let mut world = lagging();
    world.slow.insert(3);
    world.ship();
    world.isolated.insert(3);
    world.pass(40);
    let term = world.groups[&3].term();
    let request = Envelope {
        group: TAG,
        from: 1,
        to: 3,
        term,
        body: Body::TimeoutNow,
    };
    world.group(3).step(request).unwrap();
    world.run_iteration(3);
    assert_eq!(world.groups[&3].role(), Role::Follower);
    world.slow.clear();
    world.run_iteration(3);
    world.pass(40);
    assert_eq!(world.groups[&3].role(), Role::Candidate);
    world.isolated.clear();
    world.wire.clear();
    world.pass(40);
    let leader = world.leader().unwrap();
    assert_eq!(last(&world, 3), last(&world, leader));
}

#[test]
fn a_change_of_the_members_counts_though_it_is_trimmed_before_it_is_synced() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.slow.insert(3);
    world.add_empty(4);
    let learner = vec![Change::AddLearner(member(4))];
    world.group(1).propose_membership(5, learner, 0).unwrap();
    world.run_iteration(1);
    world.settle();
    propose_all(&mut world, 1, 0..5);
    world.pass(8);
    assert_eq!(last(&world, 3).1, last(&world, 1).1);
    seal_and_trim(&world, 3, 1);
    // Campaigning would make raft-rs read deleted entries.
    world.group(3).campaign();
    world.run_iteration(3);
    assert_eq!(world.groups[&3].role(), Role::Follower);
    assert!(world.groups[&3].membership().learners.is_empty());
    world.slow.clear();
    world.run_iteration(3);
    assert_eq!(world.groups[&3].membership().learners, [member(4)]);
}

/// Creates a group in which replica 3 has installed the offered snapshot, but the leader has not
/// been notified.
fn installed_but_unacknowledged() -> (World, SnapshotOffer) {
    let mut world = lagging();
    let (from, offer) = the_offer(&mut world);
    let staged = world.staged(from, &offer);
    world.group(3).install(from, offer.term, staged).unwrap();
    world.run_iteration(3);
    world.wire.clear();
    (world, offer)
}

#[test]
fn heartbeat_response_reveals_an_installed_snapshot() {
    let (mut world, _) = installed_but_unacknowledged();
    assert!(world.groups[&1].peers()[2].in_snapshot);
    world.pass(12);
    assert!(world.offers.is_empty());
    assert_eq!(last(&world, 3), last(&world, 1));
}

#[test]
fn an_offer_of_committed_entries_gets_a_response() {
    let (mut world, offer) = installed_but_unacknowledged();
    let again = Envelope {
        group: TAG,
        from: 1,
        to: 3,
        term: offer.term,
        body: Body::Snapshot(offer.mark),
    };
    world.group(3).step(again).unwrap();
    world.run_iteration(3);
    world.settle();
    assert!(!world.groups[&1].peers()[2].in_snapshot);
    assert_eq!(last(&world, 3), last(&world, 1));
}

#[test]
fn a_snapshot_replaces_an_unreplicated_tail() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(3);
    propose_all(&mut world, 3, 0..2);
    world.isolated.insert(3);
    for text in ["lost 1", "lost 2"] {
        world.propose(3, text).unwrap();
    }
    world.wire.clear();
    world.pass(40);
    let leader = world.leader().filter(|&l| l != 3).unwrap();
    propose_all(&mut world, leader, 2..9);
    seal_and_trim(&world, leader, 1);
    world.isolated.clear();
    world.pass(8);
    assert_eq!(world.written(3), ["0", "1", "lost 1", "lost 2"]);
    world.ship();
    world.pass(8);
    assert_eq!(last(&world, 3), last(&world, leader));
    assert_eq!(world.written(3), texts(8..9));
    propose_all(&mut world, leader, 9..10);
    world.pass(8);
    assert_eq!(world.committed(3), texts(8..10));
}

#[test]
fn the_leader_changes_while_a_snapshot_is_shipped() {
    let mut world = lagging();
    let (from, offer) = the_offer(&mut world);
    let staged = world.staged(from, &offer);
    seal_and_trim(&world, 2, 2);
    world.group(1).transfer(2);
    world.run_iteration(1);
    world.settle();
    assert_eq!(world.leader(), Some(2));
    propose_all(&mut world, 2, 12..13);
    // Staged entries are committed regardless of the leader, so the response goes to the new
    // leader.
    world.group(3).install(from, offer.term, staged).unwrap();
    world.run_iteration(3);
    assert!(world.wire.iter().any(|e| (e.from, e.to) == (3, 2)));
    world.pass(8);
    assert!(last(&world, 3).1 >= offer.mark.index);
    // The new leader had offered its own snapshot, which ends at a later index.
    assert!(
        world
            .offers
            .iter()
            .all(|(by, own)| *by == 2 && own.mark.index > offer.mark.index)
    );
    world.ship();
    world.pass(8);
    assert_eq!(last(&world, 3), last(&world, 2));
    assert_eq!(world.groups[&3].leader(), Some(2));
    // The old leader's report has no effect.
    world.group(1).snapshot_sent(3, true);
    world.pass(4);
    assert!(world.offers.is_empty());
}

#[test]
fn without_a_leader_a_snapshot_waits() {
    let mut world = lagging();
    let (from, offer) = the_offer(&mut world);
    let staged = world.staged(from, &offer);
    world.isolated.insert(3);
    // Replica 3 campaigns alone, in its own term.
    world.group(3).campaign();
    world.run_iteration(3);
    world.wire.clear();
    world.restart(3);
    let term = world.groups[&3].term();
    let outcome = world.group(3).install(from, 1, staged);
    match (outcome, term) {
        (Err(NotInstalled::NoLeader(staged)), _) => {
            world.isolated.clear();
            world.pass(40);
            let outcome = world.group(3).install(from, 1, staged);
            assert!(outcome.is_ok(), "{outcome:?}");
            world.run_iteration(3);
            world.pass(40);
        }
        (outcome, term) => panic!("{outcome:?} in term {term}"),
    }
    let leader = world.leader().unwrap();
    assert_eq!(last(&world, 3), last(&world, leader));
}

#[test]
fn the_follower_restarts_at_every_step() {
    for synced in [false, true] {
        let mut world = lagging();
        let (from, offer) = the_offer(&mut world);
        let staged = world.staged(from, &offer);
        if !synced {
            world.slow.insert(3);
        }
        world.group(3).install(from, offer.term, staged).unwrap();
        world.run_iteration(3);
        world.slow.clear();
        world.wire.clear();
        world.restart(3);
        let at = world.logs[&3].disk().committed;
        assert_eq!(at == offer.mark.index, synced);
        // The leader received no response, but its transport reports the failure.
        world.group(1).snapshot_sent(3, false);
        world.pass(20);
        // The snapshot is offered again, and the follower reports that it already has the snapshot.
        assert_eq!(world.offers.len(), 1);
        world.ship();
        world.pass(8);
        assert!(world.offers.is_empty());
        assert_eq!(last(&world, 3), last(&world, 1));
    }
}

#[test]
fn a_failed_snapshot_is_offered_again() {
    let mut world = lagging();
    for _ in 0..3 {
        let (from, offer) = the_offer(&mut world);
        world.group(from).snapshot_sent(offer.to, false);
        world.run_iteration(from);
        world.settle();
        world.pass(12);
    }
    world.ship();
    world.pass(8);
    assert_eq!(last(&world, 3), last(&world, 1));
}

#[test]
fn an_old_snapshot_that_arrives_late_is_ignored() {
    let mut world = lagging();
    let (from, offer) = the_offer(&mut world);
    let late = world.staged(from, &offer);
    let staged = late.clone();
    world.group(3).install(from, offer.term, staged).unwrap();
    world.run_iteration(3);
    world.group(1).snapshot_sent(3, true);
    world.pass(8);
    let before = last(&world, 3);
    assert!(before.0 > offer.mark.index);
    let outcome = world.group(3).install(from, offer.term, late.clone());
    assert!(matches!(outcome, Err(NotInstalled::Stale)));
    let outcome = world.group(1).install(2, offer.term, late);
    assert!(
        matches!(outcome, Err(NotInstalled::Stale)),
        "a leader has it all"
    );
    assert_eq!(last(&world, 3), before);
    assert_eq!(world.groups[&1].role(), Role::Leader);
}

#[test]
fn a_snapshot_of_entries_that_are_there_commits_them() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    propose_all(&mut world, 1, 0..4);
    // Replica 3 has the entries but does not know that they are committed.
    world.propose(1, "4").unwrap();
    while world.groups[&3].view().last_index < last(&world, 1).0 {
        assert!(world.deliver());
    }
    world.wire.retain(|e| e.to != 3);
    let to_others: Vec<_> = world.wire.iter().map(|e| e.to).collect();
    assert!(to_others.contains(&1));
    world.isolated.insert(3);
    world.settle();
    let (index, committed) = last(&world, 1);
    assert_eq!(index, committed);
    assert!(last(&world, 3).1 < committed);
    world.logs[&1].disk().close();
    let mark = world.logs[&1].disk().boundary.clone().unwrap();
    let offer = SnapshotOffer {
        to: 3,
        term: world.groups[&1].term(),
        mark,
    };
    let staged = world.staged(1, &offer);
    world.group(3).install(1, offer.term, staged).unwrap();
    world.run_iteration(3);
    assert_eq!(last(&world, 3), (index, committed));
    assert_eq!(world.committed(3), texts(0..5));
}

#[test]
fn snapshot_that_omits_its_receiver_is_rejected() {
    let mut world = lagging();
    let (from, mut offer) = the_offer(&mut world);
    offer.to = 4;
    world.add_empty(4);
    let staged = world.staged(from, &offer);
    let outcome = world.group(4).install(from, offer.term, staged);
    assert!(matches!(outcome, Err(NotInstalled::Foreign)));
}
