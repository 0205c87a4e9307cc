//! Fails over and switches over at random, while applications try to write to both clusters.
//!
//! A write that a second writable cluster acknowledges is missing from the primary, so the check for
//! losses also finds that.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use timberline_client::v1::{FailOverRequest, RoleState};
use timberline_client::{
    Admin, Client, NewTopic, ProducerOptions, ProducerRecord, TransactionOptions,
};
use timberline_test_cluster::simulation::{self, elapsed};
use timberline_test_cluster::*;

use super::region::{Region, UNSAFE};

const ROUNDS: usize = 3;
const LONG_LAG: Duration = Duration::from_mins(2);
/// Each transaction writes its number to both partitions.
const LEDGER: &str = "ledger";
const EVENTS: &str = "events";

/// When each value was acknowledged, by topic.
type Acknowledged = RefCell<BTreeMap<(&'static str, String), Duration>>;

async fn pause(ms_max: u64) {
    tokio::time::sleep(Duration::from_millis(rand::random_range(0..=ms_max))).await;
}

fn options() -> ProducerOptions {
    ProducerOptions::default().delivery_timeout(Duration::from_secs(3))
}

async fn write_events(client: &Client, acked: &Acknowledged) -> timberline_client::Result<()> {
    let producer = client.producer(options()).await?;
    loop {
        let value = rand::random::<u64>().to_string();
        let record = ProducerRecord::value(EVENTS, value.clone());
        producer.send(record).await?.await?;
        acked.borrow_mut().insert((EVENTS, value), elapsed());
        pause(100).await;
    }
}

async fn write_ledger(client: &Client, acked: &Acknowledged) -> timberline_client::Result<()> {
    let options = TransactionOptions::default()
        .timeout(Duration::from_secs(4))
        .producer(options());
    let mut producer = client.transactional_producer("ledger", options).await?;
    loop {
        let (transaction, value) = (producer.transaction().await?, rand::random::<u64>());
        for partition in 0..2 {
            let record = ProducerRecord::value(LEDGER, value.to_string());
            transaction.send(record.with_partition(partition)).await?;
            pause(100).await;
        }
        transaction.commit().await?;
        acked
            .borrow_mut()
            .insert((LEDGER, value.to_string()), elapsed());
    }
}

/// Restarts the applications after every error.
async fn keep_writing(client: Client, acked: &Acknowledged) {
    let events = async {
        loop {
            let _ = write_events(&client, acked).await;
            pause(500).await;
        }
    };
    let ledger = async {
        loop {
            let _ = write_ledger(&client, acked).await;
            pause(500).await;
        }
    };
    tokio::join!(events, ledger);
}

/// Delays the store's replica, makes the store fail, and crashes brokers. Only a long lag outlasts this.
async fn disturb(region: &mut Region, is_late: bool) {
    region.lag_ms.set(Some(match is_late {
        true => LONG_LAG.as_millis() as u64,
        false => [0, 500, 4_000][rand::random_range(0..3)],
    }));
    for _ in 0..rand::random_range(0..3) {
        pause(2_000).await;
        let member = region.cluster.at_mut(rand::random_range(1..=3));
        let host = member.host();
        if rand::random() {
            simulation::change(host, |host| host.store_failure_percent = 30);
            pause(3_000).await;
            simulation::change(host, |host| host.store_failure_percent = 0);
        } else {
            member.crash(rand::random()).await;
            pause(2_000).await;
            member.start().await.unwrap();
        }
    }
}

/// The request may be refused, lost or cancelled.
async fn switch_over(primary: &Admin) {
    let timeout = Duration::from_millis([1_000, 4_000, 8_000, 60_000][rand::random_range(0..4)]);
    let started = primary.switch_over(timeout).await;
    tracing::info!(?timeout, error = ?started.err(), "requested a switchover");
    if rand::random_ratio(1, 3) {
        pause(6_000).await;
        let _ = primary.cancel_switchover().await;
    }
}

/// Returns the time from which the standby has said that writes may be lost. A switchover may come first.
async fn reported_loss(standby: &Admin) -> Duration {
    until("the standby reports its loss", async || {
        let (asked_at, role) = (elapsed(), standby.describe_role().await.ok()?);
        match role.state() {
            RoleState::Primary => Some(Duration::MAX),
            _ => Some(asked_at.saturating_sub(Duration::from_millis(role.loss_ms?.unsigned_abs()))),
        }
    })
    .await
}

async fn fail_over(standby: &Admin) {
    let promote = async || {
        let _ = standby.fail_over(FailOverRequest::default()).await;
        let role = standby.describe_role().await.ok()?;
        (role.state() == RoleState::Primary).then_some(())
    };
    until("the standby is promoted", promote).await;
}

/// Waits until one cluster is the primary and the other its standby. Returns the former's index.
async fn settle(regions: &[Region; 2]) -> usize {
    let primary = until("the roles are settled", async || {
        let mut states = Vec::new();
        for region in regions {
            states.push(region.admin.describe_role().await.ok()?.state());
        }
        let primary = states.iter().position(|at| *at == RoleState::Primary)?;
        (states[1 - primary] == RoleState::Standby).then_some(primary)
    })
    .await;
    regions[1 - primary].until_ready(RoleState::Standby).await;
    regions[primary].until_ready(RoleState::Primary).await;
    primary
}

/// Forgets the lost values, each of which must have been acknowledged from `lost_from` on.
async fn check(primary: &Region, acked: &Acknowledged, lost_from: Option<Duration>) {
    let expected = acked.borrow().clone();
    let ledgers = [primary.read(LEDGER, 0).await, primary.read(LEDGER, 1).await];
    // The writer continues, so the second partition may have later transactions.
    assert!(
        ledgers[1].starts_with(&ledgers[0]),
        "a transaction is torn: {ledgers:?}"
    );
    let events = primary.read(EVENTS, 0).await;
    let mut found = BTreeSet::new();
    for (topic, values) in [(LEDGER, &ledgers[0]), (EVENTS, &events)] {
        for value in values {
            assert!(found.insert((topic, value.clone())), "{value} is repeated");
        }
    }
    for (key, acked_at) in expected.iter().filter(|(key, _)| !found.contains(*key)) {
        let is_permitted = lost_from.is_some_and(|from| from <= *acked_at);
        assert!(
            is_permitted,
            "{key:?} of {acked_at:?} is lost; permitted from {lost_from:?}"
        );
        acked.borrow_mut().remove(key);
    }
}

async fn change_roles(regions: &mut [Region; 2], acked: &Acknowledged) {
    let mut primary = 0;
    for round in 0..ROUNDS {
        let [first, second] = &mut *regions;
        let (old, new) = if primary == 0 {
            (first, second)
        } else {
            (second, first)
        };
        let (old_admin, new_admin) = (old.admin.clone(), new.admin.clone());
        let is_failover = rand::random_ratio(1, 3);
        let is_lost = is_failover && rand::random();
        let (loses_objects, is_late) = (is_lost && rand::random(), rand::random_ratio(1, 8));
        tracing::info!(
            round,
            primary,
            is_failover,
            is_lost,
            loses_objects,
            is_late,
            "a round begins"
        );
        let operate = async {
            pause(3_000).await;
            if !is_failover || rand::random_ratio(1, 4) && !loses_objects {
                switch_over(&old_admin).await;
            }
            if !is_failover || loses_objects {
                return None;
            }
            let lost_from = reported_loss(&new_admin).await;
            fail_over(&new_admin).await;
            Some(lost_from)
        };
        let disturb_old = async {
            disturb(old, is_late).await;
            if is_lost && !loses_objects {
                old.crash().await;
            }
        };
        let (mut lost_from, ..) = tokio::join!(operate, disturb_old, disturb(new, is_late));
        if loses_objects {
            lost_from = Some(reported_loss(&new_admin).await);
            old.crash().await;
            old.lag_ms.set(None);
            old.lose_newest();
            fail_over(&new_admin).await;
        }
        pause(5_000).await;
        old.cluster.start_all().await;
        regions.iter().for_each(|region| region.lag_ms.set(Some(0)));
        if is_late {
            tokio::time::sleep(LONG_LAG).await;
        }
        let before = std::mem::replace(&mut primary, settle(regions).await);
        tracing::info!(
            round,
            is_failover,
            has_moved = before != primary,
            "a round ends"
        );
        assert!(!is_failover || primary != before);
        check(&regions[primary], acked, lost_from).await;
    }
    let ended_at = elapsed();
    until("both applications write again", async || {
        let acked = acked.borrow();
        let recent = acked.iter().filter(|(_, at)| **at > ended_at);
        (BTreeSet::from_iter(recent.map(|((topic, _), _)| topic)).len() == 2).then_some(())
    })
    .await;
    check(&regions[primary], acked, None).await;
}

#[apply(scenario!)]
async fn roles_change_under_faults() {
    let mut regions = Region::pair([3, 3]).await;
    for (topic, partitions) in [(LEDGER, 2), (EVENTS, 1)] {
        let created = regions[0]
            .admin
            .create_topic(NewTopic::new(topic, partitions));
        created.await.unwrap();
    }
    super::catch_up(&regions[0], &regions[1]).await;
    // From then on, the replica cannot lose the topics.
    tokio::time::sleep(UNSAFE).await;
    let acked = Acknowledged::default();
    let [first, second] = regions
        .each_ref()
        .map(|at| keep_writing(at.client.clone(), &acked));
    tokio::select! {
        () = first => {}
        () = second => {}
        () = change_roles(&mut regions, &acked) => {}
    }
}
