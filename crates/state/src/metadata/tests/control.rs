//! Runs the controller's reconciliation passes to completion.

use std::collections::{BTreeSet, HashMap};

use timberline_proto::internal::{FoundCluster, metadata_command::Command};
use uuid::Uuid;

use super::cluster::{Cluster, Liveness};
use super::placement::{cluster, width};
use crate::metadata::balance::balance;
use crate::metadata::control::{Action, SoftState, actions, transfers};
use crate::metadata::goals::{self, Goal};
use crate::metadata::leader_racks;
use crate::metadata::moves;
use crate::metadata::placement::Placement;
use crate::metadata::plan;
use crate::metadata::table::OperationResult;

const PASSES_MAX: usize = 500;

/// The goal of the open operation, if balancing has no moves planned.
fn goal(
    c: &Cluster,
    liveness: &Liveness,
    leaders: &HashMap<(Uuid, i32), i32>,
    voters: &[i32],
) -> Goal {
    let soft = SoftState {
        view: liveness.view(),
        leaders,
        in_sync: &|topic, number| c.brokers(topic, number),
        voters: &voters.iter().copied().collect(),
        may_balance: true,
    };
    goals::check(
        &c.table,
        c.table.operations().open().next().unwrap(),
        &soft,
        0,
    )
}

#[test]
fn balancing_is_never_done_while_a_broker_is_offline() {
    let mut c = cluster(&[1, 1, 1]);
    c.topic("t", 9, 3);
    c.apply(plan::begin_balance(9, Uuid::from_u128(1), 1))
        .unwrap();
    let mut all = c.all_live();
    assert_eq!(goal(&c, &all, &HashMap::new(), &[]), Goal::Met);
    all.live.remove(&2);
    let pending = Goal::Pending {
        remaining: 9,
        obstacle: Some("broker 2 is offline".to_owned()),
    };
    assert_eq!(goal(&c, &all, &HashMap::new(), &[]), pending);
    all.gone.insert(2);
    assert!(matches!(
        goal(&c, &all, &HashMap::new(), &[]),
        Goal::Failed(_)
    ));
}

#[test]
fn a_stuck_replica_is_deleted_only_after_another_has_been_verified() {
    let mut c = cluster(&[1, 1, 1]);
    let topic = c.topic("t", 1, 3);
    let id_on = |broker| c.partition(topic, 0).hosted_on(broker).next().unwrap().id;
    for (verified, is_deleted) in [(None, false), (Some(3), false), (Some(2), true)] {
        let mut all = super::space::reported(&c, &[100], &[(60, 0)]);
        all.usage.stuck.insert(id_on(3));
        all.usage.verified.extend(verified.map(id_on));
        let soft = SoftState {
            view: all.view(),
            leaders: &HashMap::new(),
            in_sync: &|_, _| vec![1, 2],
            voters: &BTreeSet::new(),
            may_balance: false,
        };
        let due = actions(&c.table, &soft, 1);
        assert_eq!(
            due.iter()
                .any(|action| matches!(action, Action::Discard { .. })),
            is_deleted
        );
    }
}

/// Runs reconciliation passes. Each pass's leadership transfers and reassignments complete before
/// the next pass.
fn settle(c: &mut Cluster, liveness: &Liveness, leaders: &mut HashMap<(Uuid, i32), i32>) {
    for _ in 0..PASSES_MAX {
        let everyone = |topic, number| c.brokers(topic, number);
        let soft = SoftState {
            view: liveness.view(),
            leaders,
            in_sync: &everyone,
            voters: &BTreeSet::new(),
            may_balance: true,
        };
        let due = actions(&c.table, &soft, 50);
        let handed = transfers(&c.table, &soft);
        if due.is_empty() && handed.is_empty() {
            return;
        }
        for transfer in handed {
            leaders.insert((transfer.topic, transfer.partition), transfer.to);
        }
        for action in due {
            if let Some(command) = action.plan(&c.table, 50) {
                c.apply(command).unwrap();
            }
        }
        let changing = c.table.partitions();
        let changing: Vec<(Uuid, i32)> = changing
            .filter(|(_, _, partition)| partition.reassign.is_some())
            .map(|(topic, number, _)| (topic.id, number))
            .collect();
        for (topic, number) in changing {
            let target = c.partition(topic, number).target().iter();
            let finish = Action::Finish {
                topic,
                partition: number,
                voters: target.map(|replica| replica.id).rev().collect(),
                revision: c.partition(topic, number).revision,
            };
            let finish = finish.plan(&c.table, 50).unwrap();
            c.apply(finish).unwrap();
            let brokers = c.brokers(topic, number);
            let leader = leaders.entry((topic, number)).or_insert(brokers[0]);
            if !brokers.contains(leader) {
                *leader = brokers[0];
            }
        }
        c.check_snapshot();
    }
    panic!("the controller does not come to rest");
}

fn preferred(c: &Cluster) -> HashMap<(Uuid, i32), i32> {
    let partitions = c.table.partitions();
    let led = partitions.map(|(t, number, p)| ((t.id, number), p.replicas[0].broker));
    led.collect()
}

fn result(c: &Cluster, id: u128) -> Option<OperationResult> {
    let operation = c.table.operations().get(Uuid::from_u128(id)).unwrap();
    operation.ended.as_ref().map(|ended| ended.result)
}

#[test]
fn three_brokers_become_five_and_three_again() {
    let mut c = cluster(&[1, 1, 1]);
    c.topic("t", 30, 3);
    let mut leaders = preferred(&c);
    c.register(4, "r0", 1);
    c.register(5, "r1", 1);
    let all = c.all_live();
    settle(&mut c, &all, &mut leaders);
    assert_eq!(c.table.replicas_on(4), 0, "levelling is asked for");

    let planned = balance(&c.table, &all.live, &Default::default()).len();
    c.apply(plan::begin_balance(planned, Uuid::from_u128(1), 1))
        .unwrap();
    settle(&mut c, &all, &mut leaders);
    assert_eq!(result(&c, 1), Some(OperationResult::Done));
    let replicas: Vec<usize> = (1..=5).map(|id| c.table.replicas_on(id)).collect();
    assert_eq!(replicas, [15, 15, 30, 15, 15]);
    let placement = Placement::of(&c.table, |_, _| true);
    assert!(width((1..=5).map(|id| placement.leaders(id))) <= 1);
    assert_eq!(leaders, preferred(&c));

    for (operation, id) in [(2, 4), (3, 5)] {
        let leave = plan::begin_decommission(&c.table, id, Uuid::from_u128(operation), 1).unwrap();
        c.apply(leave).unwrap();
    }
    settle(&mut c, &all, &mut leaders);
    for (operation, id) in [(2, 4), (3, 5)] {
        assert_eq!(result(&c, operation), Some(OperationResult::Done));
        assert_eq!(c.table.replicas_on(id), 0);
        let remove = plan::remove_broker(&c.table, id, 2).unwrap();
        c.apply(remove).unwrap();
    }
    assert_eq!(moves::violations(&c.table), []);
    assert_eq!(c.table.brokers().len(), 3);
}

#[test]
fn a_drain_ends_when_nothing_is_led() {
    let mut c = cluster(&[1, 1, 1]);
    c.topic("t", 9, 3);
    let mut leaders = preferred(&c);
    let drain = plan::begin_drain(&c.table, 2, 3, Uuid::from_u128(1), 1).unwrap();
    c.apply(drain).unwrap();
    let all = c.all_live();
    assert!(matches!(
        goal(&c, &all, &leaders, &[]),
        Goal::Pending {
            remaining: 3,
            obstacle: None
        }
    ));
    settle(&mut c, &all, &mut leaders);
    assert_eq!(result(&c, 1), Some(OperationResult::Done));
    assert!(leaders.values().all(|leader| *leader != 2));
    assert_eq!(c.table.replicas_on(2), 9);
}

#[test]
fn a_cancelled_decommission_leaves_the_broker_active() {
    let mut c = cluster(&[2, 2, 2]);
    c.topic("t", 12, 3);
    let id = Uuid::from_u128(1);
    let leave = plan::begin_decommission(&c.table, 1, id, 1).unwrap();
    c.apply(leave).unwrap();
    let cancel = plan::cancel(&c.table, id, 2).unwrap();
    c.apply(cancel).unwrap();
    assert!(c.table.brokers()[&1].is_active());
    assert_eq!(result(&c, 1), Some(OperationResult::Superseded));
    assert!(plan::cancel(&c.table, id, 3).is_err());
    let all = c.all_live();
    assert_eq!(moves::repairs(&c.table, all.view()).moves, []);
}

#[test]
fn decommission_requires_enough_remaining_brokers() {
    let mut c = cluster(&[1, 1, 1]);
    c.topic("t", 1, 3);
    let leave = plan::begin_decommission(&c.table, 1, Uuid::nil(), 1);
    let error = leave.unwrap_err();
    assert_eq!(
        error.reason,
        Some(timberline_proto::error::Reason::NotEnoughBrokers)
    );
    assert_eq!(error.metadata["needed"], "3");
}

#[test]
fn a_decommission_does_not_end_while_its_broker_votes_on_metadata() {
    let mut c = cluster(&[1, 1, 1]);
    let leave = plan::begin_decommission(&c.table, 2, Uuid::from_u128(1), 1).unwrap();
    c.apply(leave).unwrap();
    let goal = |voters| goal(&c, &c.all_live(), &HashMap::new(), voters);
    assert_ne!(goal(&[1, 2, 3]), Goal::Met);
    assert_eq!(goal(&[1, 3]), Goal::Met);
}

#[test]
fn leaders_follow_the_listed_racks_through_failures_and_balancing() {
    // Brokers 1 and 2 are in r0, 3 and 4 in r1, and 5 and 6 in r2.
    let mut c = Cluster::new(&["r0", "r0", "r1", "r1", "r2", "r2"]);
    c.topic("t", 60, 3);
    let mut leaders = preferred(&c);
    let racks = |names: &[&str]| Vec::from_iter(names.iter().map(|name| name.to_string()));
    assert!(leader_racks::set(&c.table, &racks(&["r2"])).is_err());
    c.apply(Command::FoundCluster(FoundCluster {
        feature_level: plan::LEADER_RACKS_LEVEL,
        ..FoundCluster::default()
    }))
    .unwrap();
    for invalid in [&["r3"][..], &["r1", "r1"], &[""]] {
        assert!(leader_racks::set(&c.table, &racks(invalid)).is_err());
    }
    let set = leader_racks::set(&c.table, &racks(&["r2", "r1"])).unwrap();
    c.apply(set).unwrap();
    c.apply(plan::begin_balance(0, Uuid::from_u128(1), 1))
        .unwrap();
    let leading = |leaders: &HashMap<_, i32>| BTreeSet::from_iter(leaders.values().copied());
    let (all, mut outage) = (c.all_live(), c.all_live());
    settle(&mut c, &all, &mut leaders);
    assert_eq!(leading(&leaders), [5, 6].into());
    assert_eq!(leaders, preferred(&c));
    assert_eq!(result(&c, 1), Some(OperationResult::Done));

    outage.live.retain(|id| *id < 5);
    for ((topic, number), leader) in &mut leaders {
        *leader = c.brokers(*topic, *number).into_iter().min().unwrap();
    }
    settle(&mut c, &outage, &mut leaders);
    assert_eq!(leading(&leaders), [3, 4].into());
    settle(&mut c, &all, &mut leaders);
    assert_eq!(leaders, preferred(&c));
    c.topic("new", 12, 3);
    assert_eq!(leading(&preferred(&c)), [5, 6].into());
}
