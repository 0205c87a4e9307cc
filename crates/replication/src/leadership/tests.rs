//! The leadership view does not depend on the order of updates.

use super::*;

#[test]
fn stepping_down_clears_the_leader_but_not_its_successor() {
    let topic_partition = (Uuid::from_u128(7), 0);
    let topology = Topology::new(3, None, Arc::default());
    topology.set_live(1, true);
    topology.set_live(2, true);
    let leads = |term, broker| leadership(topic_partition, term, broker, vec![broker]);
    let ended = pb::Leadership {
        stepped_down: true,
        ..leads(4, 1)
    };
    topology.receive_claims(1, vec![leads(4, 1)]);
    assert_eq!(
        topology.leader_of(topic_partition.0, topic_partition.1),
        Some((4, 1))
    );
    topology.receive_claims(1, vec![ended.clone()]);
    assert_eq!(
        topology.leader_of(topic_partition.0, topic_partition.1),
        None
    );
    // The two announcements may arrive in any order, even at a broker that interprets the first as
    // a leadership claim.
    topology.receive_claims(1, vec![leads(5, 2), ended, leads(4, 1)]);
    assert_eq!(
        topology.leader_of(topic_partition.0, topic_partition.1),
        Some((5, 2))
    );
}

#[test]
fn without_a_leader_only_live_brokers_are_in_sync() {
    let topic_partition = (Uuid::from_u128(7), 0);
    let topology = Topology::new(3, None, Arc::default());
    topology.set_live(1, true);
    topology.set_live(2, true);
    topology.receive_claims(1, vec![leadership(topic_partition, 4, 1, vec![1, 2, 3, 4])]);
    let replica = |broker| table::Replica {
        id: broker as u64,
        broker,
        lost: false,
    };
    let partition = table::Partition {
        replicas: [1, 2, 3].map(replica).into(),
        revision: 1,
        reassign: None,
        bootstrap: false,
        recovery: None,
    };
    let in_sync = || topology.in_sync_of(topic_partition.0, topic_partition.1, &partition);
    topology.set_live(2, false);
    assert_eq!(in_sync(), [1, 2, 3], "a leader says so");
    topology.set_live(1, false);
    assert_eq!(in_sync(), [3]);
}
