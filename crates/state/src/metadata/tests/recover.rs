//! Unclean recovery of partitions and metadata.

use std::collections::BTreeSet;

use timberline_proto::error::Reason;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use uuid::Uuid;

use super::cluster::Cluster;
use crate::metadata::growth;
use crate::metadata::plan::TERM_STRIDE;
use crate::metadata::plan::{
    self, RecoverPartition, Registration, SelectedSurvivor, SurvivingReplica,
};
use crate::metadata::table::{Effect, Rejected, Replica, Table, id_bytes};

/// A surviving replica, with its last entry.
fn surviving_replica(
    broker: i32,
    replica: u64,
    (last_term, last_index): (u64, u64),
) -> SurvivingReplica {
    SurvivingReplica {
        broker,
        report: pb::Survivor {
            replica_id: replica,
            last_term,
            last_index,
            term: last_term,
            commit_index: last_index,
            commit_chain: 77,
            ..Default::default()
        },
    }
}

fn take(
    table: &Table,
    topic: Uuid,
    lost: &[i32],
    left: &[SurvivingReplica],
    requested: Option<i32>,
) -> Result<(SelectedSurvivor, Command), Reason> {
    let lost: BTreeSet<i32> = lost.iter().copied().collect();
    let request = RecoverPartition {
        topic: table.topic(topic).unwrap(),
        partition: 0,
        lost: &lost,
        selected_broker: requested,
        survivors: left,
        claimed_term: 9,
        now_ms: 5,
    };
    let taken = plan::select_survivor(table, &request).map_err(|error| error.reason.unwrap())?;
    let command = taken.command(table, &request);
    let command = command.map_err(|error| error.reason.unwrap())?;
    Ok((taken, command))
}

#[test]
fn recovered_partition_regains_replicas_across_racks() {
    let mut c = Cluster::new(&["a", "b", "c", "d", "e"]);
    let topic = c.topic("t", 1, 3);
    let old: Vec<Replica> = c.partition(topic, 0).replicas.to_vec();
    let (taken, recover) = {
        let survivor = surviving_replica(old[1].broker, old[1].id, (4, 20));
        let lost = [old[0].broker, old[2].broker];
        take(&c.table, topic, &lost, &[survivor], None).unwrap()
    };
    assert_eq!(taken.term, 9 + TERM_STRIDE);
    let effect = c.apply(recover.clone()).unwrap();
    let Effect::Recovered { retired, .. } = effect else {
        panic!("{effect:?}");
    };
    assert_eq!(retired, old);
    let partition = c.partition(topic, 0).clone();
    assert_eq!((partition.replicas[0].id, partition.replicas.len()), (4, 1));
    assert_eq!(partition.replicas[0].broker, old[1].broker);
    assert_eq!(partition.revision, c.index);
    // The abandoned replicas get no tombstones, so their remaining data is preserved.
    assert!(c.table.tombstones().is_empty());
    // The command was planned against a different partition state.
    assert_eq!(c.apply(recover), Err(Rejected::PartitionChanged));
    c.check_snapshot();
    let mut liveness = c.all_live();
    for lost in [old[0].broker, old[2].broker] {
        liveness.kill(lost);
    }
    let growth = growth::growth(&c.table, &liveness.live, &Default::default()).0;
    let [only] = &growth[..] else {
        panic!("{growth:?}");
    };
    assert_eq!(only.brokers.len(), 2);
    let grow = plan::grow(&c.table, only).unwrap();
    c.apply(grow).unwrap();
    assert!(c.partition(topic, 0).recovery.is_some());
    c.finish(topic, 0).unwrap();
    let partition = c.partition(topic, 0);
    assert_eq!((partition.replicas.len(), partition.recovery), (3, None));
    assert!(partition.replicas.iter().all(|one| one.id > 3));
    assert!(c.table.tombstones().is_empty());
    assert_eq!(
        growth::growth(&c.table, &liveness.live, &Default::default()).0,
        []
    );
    c.check_snapshot();
}

#[test]
fn fewer_brokers_than_replicas_wait_for_more() {
    let mut c = Cluster::new(&["a", "b", "c"]);
    let topic = c.topic("t", 1, 3);
    let old: Vec<Replica> = c.partition(topic, 0).replicas.to_vec();
    let survivor = surviving_replica(old[0].broker, old[0].id, (4, 20));
    let lost = [old[1].broker, old[2].broker];
    let (_, recover) = take(&c.table, topic, &lost, &[survivor], None).unwrap();
    c.apply(recover).unwrap();
    let mut liveness = c.all_live();
    liveness.kill(old[1].broker);
    assert_eq!(
        growth::growth(&c.table, &liveness.live, &Default::default()).0,
        []
    );
}

#[test]
fn most_up_to_date_survivor_is_selected_by_default() {
    let mut c = Cluster::new(&["a", "b", "c", "d", "e"]);
    let topic = c.topic("t", 1, 5);
    let id = |c: &Cluster, broker: i32| {
        let mut replicas = c.partition(topic, 0).replicas.iter();
        replicas.find(|one| one.broker == broker).unwrap().id
    };
    let one = |broker: i32, last: (u64, u64)| surviving_replica(broker, id(&c, broker), last);
    let lost = [3, 4, 5];
    let best = |left: &[SurvivingReplica]| {
        take(&c.table, topic, &lost, left, None).map(|(taken, _)| taken.broker)
    };
    assert_eq!(best(&[one(1, (4, 90)), one(2, (5, 10))]), Ok(2));
    assert_eq!(best(&[one(1, (5, 11)), one(2, (5, 10))]), Ok(1));
    let mut damaged = one(1, (5, 10));
    damaged.report.damaged_ranges = 1;
    assert_eq!(best(&[damaged, one(2, (5, 10))]), Ok(2));
    let mut unproven = one(1, (9, 90));
    unproven.report.unproven = "damage".into();
    assert_eq!(best(&[unproven.clone(), one(2, (5, 10))]), Ok(2));
    let named = take(
        &c.table,
        topic,
        &lost,
        &[one(1, (4, 90)), one(2, (5, 10))],
        Some(1),
    );
    assert_eq!(named.unwrap().0.broker, 1);
    let mut willing = unproven.clone();
    willing.report.can_continue = true;
    let left = [willing, one(2, (5, 10))];
    assert_eq!(best(&left), Ok(2));
    assert_eq!(
        take(&c.table, topic, &lost, &left, Some(1))
            .unwrap()
            .0
            .broker,
        1
    );
    let none = take(
        &c.table,
        topic,
        &lost,
        &[unproven, one(2, (5, 10))],
        Some(1),
    );
    assert_eq!(none, Err(Reason::NoSurvivor));
}

#[test]
fn live_or_undeclared_replicas_are_not_abandoned() {
    let mut c = Cluster::new(&["a", "b", "c", "d"]);
    let topic = c.topic("t", 1, 3);
    let old: Vec<Replica> = c.partition(topic, 0).replicas.to_vec();
    let [first, second, third] = [0, 1, 2].map(|at| old[at].broker);
    let one = |at: usize| surviving_replica(old[at].broker, old[at].id, (4, 20));
    let rejected = |lost: &[i32], left: &[SurvivingReplica]| {
        take(&c.table, topic, lost, left, None).unwrap_err()
    };
    // Unresponsive but not declared lost.
    assert_eq!(rejected(&[second], &[one(0)]), Reason::InvalidArgument);
    // Declared lost but responsive.
    assert_eq!(
        rejected(&[first, second, third], &[one(0)]),
        Reason::BrokerState
    );
    assert_eq!(rejected(&[second, 77], &[one(0)]), Reason::UnknownBroker);
    assert_eq!(rejected(&[third], &[one(0), one(1)]), Reason::MajorityAlive);
    let mut leads = one(0);
    leads.report.leads = true;
    assert_eq!(rejected(&[second, third], &[leads]), Reason::MajorityAlive);
    assert_eq!(rejected(&[first, second, third], &[]), Reason::NoSurvivor);
    // A broker whose disk is already known to be lost need not be declared lost.
    c.register(second, "b", 2);
    c.register(third, "c", 2);
    let taken = take(&c.table, topic, &[], &[one(0)], None);
    assert_eq!(taken.unwrap().0.broker, first);
}

#[test]
fn a_change_that_needs_both_majorities_is_stuck_without_either() {
    let mut c = Cluster::new(&["a", "b", "c", "d", "e", "f"]);
    let topic = c.topic("t", 1, 3);
    let old: Vec<Replica> = c.partition(topic, 0).replicas.to_vec();
    let elsewhere: Vec<i32> = (1..=6)
        .filter(|id| old.iter().all(|one| one.broker != *id))
        .collect();
    let target = (10..).zip(&elsewhere).map(|(id, broker)| pb::Replica {
        replica_id: id,
        broker_id: *broker,
        lost: false,
    });
    c.apply(Command::ReassignPartition(pb::ReassignPartition {
        topic_id: id_bytes(topic),
        partition: 0,
        target: target.collect(),
        ..Default::default()
    }))
    .unwrap();
    let one = |at: usize| surviving_replica(old[at].broker, old[at].id, (4, 20));
    let all = [one(0), one(1), one(2)];
    let (taken, recover) = take(&c.table, topic, &elsewhere, &all, None).unwrap();
    assert_eq!(taken.lost, elsewhere);
    let Ok(Effect::Recovered { retired, .. }) = c.apply(recover) else {
        panic!("it is recovered");
    };
    assert_eq!(retired.len(), 6);
    assert!(c.partition(topic, 0).reassign.is_none());
    c.check_snapshot();
}

#[test]
fn diverging_survivors_are_reported_before_recovery() {
    let taken = SelectedSurvivor {
        broker: 1,
        survivor: 1,
        term: 1,
        revision: 1,
        lost: vec![3],
    };
    let both = [
        surviving_replica(1, 1, (5, 20)),
        surviving_replica(2, 2, (5, 15)),
    ];
    let compare = |left: &[SurvivingReplica], chains: &[u64]| {
        plan::compare(&taken, left, chains).map_err(|error| error.reason.unwrap())
    };
    assert_eq!(compare(&both, &[77, 77]), Ok(()));
    assert_eq!(compare(&both, &[77, 78]), Err(Reason::SurvivorsDiverge));
    // Entries deleted below the log start cannot be compared.
    assert_eq!(compare(&both, &[77, 0]), Ok(()));
    let more = [
        surviving_replica(1, 1, (5, 20)),
        surviving_replica(2, 2, (4, 25)),
    ];
    assert_eq!(compare(&more, &[77, 0]), Err(Reason::SurvivorsDiverge));
}

fn begin(c: &Cluster, generation: u32, head: i32, lost: &[i32]) -> Command {
    let directory = |id: i32| id_bytes(c.table.brokers()[&id].directory);
    Command::BeginGeneration(pb::BeginGeneration {
        generation,
        directory_id: directory(head),
        lost: lost
            .iter()
            .map(|&id| pb::LostDirectory {
                broker_id: id,
                directory_id: directory(id),
            })
            .collect(),
        at_ms: 5,
    })
}

#[test]
fn abandoned_directory_never_rejoins() {
    let mut c = Cluster::new(&["a", "b", "c"]);
    let topic = c.topic("t", 2, 3);
    let given_up = c.table.brokers()[&2].directory;
    let head = c.table.brokers()[&1].directory;
    let command = begin(&c, 2, 1, &[2, 3]);
    assert_eq!(c.apply(command), Err(Rejected::OtherGeneration));
    let command = begin(&c, 1, 1, &[1, 3]);
    assert!(matches!(c.apply(command), Err(Rejected::Malformed(_))));
    let command = begin(&c, 1, 1, &[2, 3]);
    let effect = c.apply(command.clone()).unwrap();
    assert!(matches!(effect, Effect::Broker { id: 1, lost } if lost.len() == 1));
    assert_eq!(c.apply(command), Err(Rejected::OtherGeneration));
    let generation = c.table.generation();
    assert!(generation.is_abandoned(given_up) && !generation.is_abandoned(head));
    assert_eq!((generation.number(), generation.of(head)), (1, 1));
    for replica in c.partition(topic, 0).replicas.iter() {
        assert_eq!(replica.lost, replica.broker != 1);
    }
    c.check_snapshot();
    // The abandoned directory cannot register again, but the broker can with another disk.
    let broker = c.table.brokers()[&2].clone();
    let mut registration = Registration {
        id: 2,
        rack: "b".into(),
        directory: given_up,
        grpc: broker.grpc,
        peer: broker.peer,
        http: broker.http,
        version: "2".into(),
        features: (1, 2),
        settings: broker.settings,
        boot: None,
        kafka: None,
    };
    let rejected = plan::register_broker(&c.table, &registration, false).unwrap_err();
    assert_eq!(rejected.reason, Some(Reason::DirectoryGivenUp));
    registration.directory = Uuid::from_u128(1234);
    let register = plan::register_broker(&c.table, &registration, false).unwrap();
    c.apply(register).unwrap();
    c.check_snapshot();
}
