//! Disks of limited size: rejected records, placement and replication factors.

use timberline_broker::config::Span;
use timberline_client::v1::TrimPartition;
use timberline_client::{Admin, Client, ClientOptions, Reason};
use timberline_proto::error::ApiError;
use timberline_test_cluster::*;

const MIB: u64 = 1 << 20;

async fn admin(cluster: &Cluster) -> Admin {
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    Client::connect(options).await.unwrap().admin()
}

/// The sizes are in MiB, of which the journal and the reserve take six.
async fn with_disks(sizes: &[u64]) -> Cluster {
    let mut cluster = Cluster::of(3);
    for (member, size) in cluster.members.values_mut().zip(sizes) {
        member.config.cluster.replacement_after = Span(1000);
        member.disk.set_capacity(Some(size * MIB));
    }
    cluster.start_all().await;
    cluster
}

/// Writes 128 KiB, and waits out leader changes.
async fn write(cluster: &Cluster, topic: &str, partition: i32) -> Result<i64, ApiError> {
    until("a result", async || {
        let leader = cluster.leader(topic, partition).await.leader_id?;
        let record = once(topic, partition, &"x".repeat(128 << 10), None);
        match put(cluster.at(leader).channel(), record).await {
            Err(error) if error.reason != Some(Reason::StorageFull) => None,
            result => Some(result),
        }
    })
    .await
}

async fn await_warning(admin: &Admin, part: &str) {
    until(part, async || {
        let brokers = admin.cluster_health().await.ok()?.status.brokers;
        brokers
            .into_iter()
            .flat_map(|state| state.warnings)
            .find(|text| text.contains(part))
    })
    .await;
}

#[apply(scenario!)]
async fn a_trim_frees_a_follower_that_has_fallen_behind_on_a_full_disk() {
    let cluster = with_disks(&[40, 40, 10]).await;
    cluster.topic("t", 1, 3).await;
    for _ in 0..48 {
        until("an acknowledgement", async || {
            write(&cluster, "t", 0).await.ok()
        })
        .await;
    }
    cluster.in_sync("t", 2).await;
    let everything = [TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    admin(&cluster)
        .await
        .trim("t", &everything, false)
        .await
        .unwrap();
    cluster.in_sync("t", 3).await;
}

#[apply(scenario!)]
async fn a_leader_with_room_rejects_records_that_no_majority_can_store() {
    let cluster = with_disks(&[40, 40, 40]).await;
    cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let followers = || cluster.up().filter(|member| member.id != leader);
    for member in followers() {
        let used: u64 = member.disk.files().iter().map(|(_, len)| len).sum();
        member.disk.set_capacity(Some(used + used / 25));
    }
    let error = until("a rejection", async || {
        let written = put(cluster.at(leader).channel(), once("t", 0, "", None)).await;
        written
            .err()
            .filter(|error| error.reason == Some(Reason::StorageFull))
    })
    .await;
    assert!(error.message.contains("full on broker"), "{error}");
    followers().next().unwrap().disk.set_capacity(None);
    until("an acknowledgement", async || {
        write(&cluster, "t", 0).await.ok()
    })
    .await;
}

#[apply(scenario!)]
async fn a_repair_that_does_not_fit_is_announced_and_waits_for_room() {
    let mut cluster = with_disks(&[40, 40, 40]).await;
    cluster.topic("t", 1, 3).await;
    for _ in 0..32 {
        write(&cluster, "t", 0).await.unwrap();
    }
    cluster.join(4).await;
    cluster.at(4).disk.set_capacity(Some(9 * MIB));
    let admin = admin(&cluster).await;
    until("the forecast", async || {
        let missing = admin
            .cluster_health()
            .await
            .ok()?
            .repair_outlook()
            .missing_bytes;
        (*missing.get(&1)? >= 4 << 20).then_some(())
    })
    .await;
    let moved = admin.move_partition("t", 0, &[4, 2, 3], false).await;
    assert!(moved.unwrap_err().to_string().contains("no room"));
    cluster.at_mut(1).crash(false).await;
    await_warning(&admin, "no disk has room for 1 replica").await;
    cluster.at(4).disk.set_capacity(None);
    until("the repair", async || {
        cluster
            .leader("t", 0)
            .await
            .in_sync
            .contains(&4)
            .then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn continuous_balancing_waits_for_a_drained_broker() {
    let mut cluster = with_disks(&[40, 40, 40]).await;
    cluster.topic("t", 2, 3).await;
    let admin = admin(&cluster).await;
    admin.drain_broker(2).await.unwrap();
    admin.set_continuous_balancing(true).await.unwrap();
    cluster.join(4).await;
    cluster.at_mut(2).stop().await;
    await_warning(&admin, "drained broker(s) 2").await;
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    let on_new_broker = async || cluster.at(4).cluster_view().await.unwrap().brokers[3].replicas;
    assert_eq!(on_new_broker().await, 0);
    admin.undrain_broker(2).await.unwrap();
    until("a move", async || {
        (on_new_broker().await == 1).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn an_offline_broker_is_named_by_dry_runs_and_operations() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    cluster.topic("single", 1, 1).await;
    cluster.join(4).await;
    let admin = admin(&cluster).await;
    admin.decommission_broker(1, true).await.unwrap();
    simulation::change(cluster.at(4).host(), |host| host.sync_delay_ms = 3000);
    admin
        .set_replication_factor("single", 4, false)
        .await
        .unwrap();
    admin
        .set_replication_factor("single", 4, false)
        .await
        .unwrap();
    assert_eq!(admin.list_operations(true).await.unwrap().len(), 1);
    until("broker 4 is to get a replica", async || {
        let topic = admin.describe_topic("single").await.ok()?.topic?;
        topic.partitions[0].adding.contains(&4).then_some(())
    })
    .await;
    cluster.at_mut(4).crash(false).await;
    let change = until("the obstacle", async || {
        let operation = admin.list_operations(false).await.ok()?.pop()?;
        (operation.message == "topic single: broker 4 is offline").then_some(operation)
    })
    .await;
    let cancelled = admin.cancel_operation(&change.operation_id).await.unwrap();
    assert_eq!(cancelled.state().as_str(), "cancelled");
    until("the earlier factor", async || {
        let topic = admin.describe_topic("single").await.ok()?.topic?;
        let partition = &topic.partitions[0];
        (topic.replication_factor == 1
            && partition.replicas.len() == 1
            && partition.adding.is_empty())
        .then_some(())
    })
    .await;
    let error = admin.decommission_broker(1, true).await.unwrap_err();
    assert!(
        error.to_string().contains("no other active broker online"),
        "{error}"
    );
    let plan = admin.balance(true).await.unwrap();
    assert_eq!(plan.obstacle, "broker 4 is offline");
    let balance = async || {
        admin
            .balance(false)
            .await
            .unwrap()
            .operation
            .unwrap()
            .operation_id
    };
    assert_eq!(balance().await, balance().await);
    let decommission = async || {
        admin
            .decommission_broker(1, false)
            .await
            .unwrap()
            .unwrap()
            .operation_id
    };
    assert_eq!(decommission().await, decommission().await);
}

#[apply(scenario!)]
async fn lowering_the_replication_factor_outlasts_the_controller() {
    let mut cluster = Cluster::start_for_failover(5).await;
    cluster.topic("t", 80, 5).await;
    cluster.in_sync("t", 5).await;
    let admin = admin(&cluster).await;
    admin.set_replication_factor("t", 3, false).await.unwrap();
    let controller = cluster.controller().await;
    cluster.at_mut(controller).crash(true).await;
    until("the end of the operation", async || {
        let listed = admin.list_operations(true).await.ok()?;
        (listed.first()?.state().as_str() == "done").then_some(())
    })
    .await;
    let partitions = admin
        .describe_topic("t")
        .await
        .unwrap()
        .topic()
        .partitions
        .clone();
    assert!(
        partitions
            .iter()
            .all(|partition| partition.replicas.len() == 3)
    );
}

#[apply(scenario!)]
async fn the_replication_factor_changes_under_load() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 3, 1).await;
    let (admin, load) = (admin(&cluster).await, Load::start(&cluster, "t", 0).await);
    let error = admin
        .set_replication_factor("t", 4, false)
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::InvalidReplicationFactor));
    for factor in [3, 1] {
        load.await_acks(10).await;
        admin
            .set_replication_factor("t", factor, false)
            .await
            .unwrap();
        cluster.in_sync("t", factor as usize).await;
        until("the end of the change", async || {
            for member in cluster.up() {
                for number in 0..3 {
                    let seen = member.partition_view("t", number).await?;
                    (seen.adding.is_empty() && seen.removing.is_empty()).then_some(())?;
                }
            }
            Some(())
        })
        .await;
        let brokers = cluster.at(1).cluster_view().await.unwrap().brokers;
        assert_eq!(
            Vec::from_iter(brokers.iter().map(|broker| broker.replicas)),
            [factor; 3]
        );
    }
    load.check(&cluster).await;
}
