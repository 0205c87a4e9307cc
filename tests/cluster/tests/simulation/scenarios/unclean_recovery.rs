//! Unclean recovery after a permanent loss of the majority. Old replicas that return cause no harm.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use timberline_broker::unclean_recovery;
use timberline_proto::v1::*;
use timberline_storage::disk::Disk;
use timberline_test_cluster::*;

/// Epochs after a recovery exceed every earlier epoch.
const RECOVERY_EPOCH_GAP: i32 = 1 << 20;

fn forced(topic: &str, number: i32, lost: &[i32]) -> ForceRecoverPartitionRequest {
    ForceRecoverPartitionRequest {
        topic: Some(by_name(topic)),
        partition: number,
        lost: lost.to_vec(),
        ..Default::default()
    }
}

async fn recover(
    broker: &Member,
    request: ForceRecoverPartitionRequest,
) -> Result<ForceRecoverPartitionResponse, String> {
    let response = broker.admin().force_recover_partition(request).await;
    match response {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(reason(&status)),
    }
}

/// Writes records and returns their values once they are acknowledged.
pub(super) async fn write(
    cluster: &Cluster,
    topic: &str,
    values: std::ops::Range<usize>,
) -> Vec<String> {
    let mut written = Vec::new();
    for n in values {
        let value = format!("{topic}-{n}");
        until("a record is acknowledged", async || {
            let leader = cluster.leader(topic, 0).await.leader_id?;
            let channel = cluster.at(leader).channel();
            put(channel, once(topic, 0, &value, None)).await.ok()
        })
        .await;
        written.push(value);
    }
    written
}

pub(super) async fn read(cluster: &Cluster, topic: &str) -> Vec<String> {
    let read = cluster.read(topic, 0).await.into_iter();
    read.map(|(_, value)| value).collect()
}

/// The brokers that host a partition's replicas.
async fn hosts(cluster: &Cluster, topic: &str) -> Vec<i32> {
    let any = cluster.up().next().unwrap();
    any.partition_view(topic, 0).await.unwrap().replicas
}

#[apply(scenario!)]
async fn a_partition_recovers_from_one_replica_and_fences_the_old_majority() {
    timberline_test_cluster::simulation::suspend_promises();
    let mut cluster = Cluster::of(5);
    cluster.start_all().await;
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    let mut written = write(&cluster, "t", 0..40).await;
    let leader = cluster.leader("t", 0).await;
    let before = leader.leader_epoch;
    let on = hosts(&cluster, "t").await;
    let survivor = *on.iter().find(|id| Some(**id) != leader.leader_id).unwrap();
    let lost: Vec<i32> = on.iter().copied().filter(|id| *id != survivor).collect();
    let queried = cluster.at(survivor);
    // A healthy partition cannot be force-recovered.
    assert_eq!(
        recover(queried, forced("t", 0, &[])).await,
        Err("MAJORITY_ALIVE".into())
    );
    assert_eq!(
        recover(queried, forced("t", 7, &[])).await,
        Err("UNKNOWN_PARTITION".into())
    );
    until("the survivor knows that all is committed", async || {
        let replica = Member::partition_view(cluster.at(survivor), "t", 0).await?;
        replica.in_sync.contains(&survivor).then_some(())
    })
    .await;
    for id in &lost {
        cluster.at_mut(*id).crash(true).await;
    }
    cluster.all_live().await;
    let queried = cluster.at(survivor);
    until("the partition has no leader", async || {
        let seen = queried.partition_view("t", 0).await?;
        seen.leader_id.is_none().then_some(())
    })
    .await;
    until("the metadata have one", async || {
        let any = queried.cluster_view().await?.controller_id?;
        (!lost.contains(&any)).then_some(())
    })
    .await;
    // Every offline broker must be listed as lost, and no live one may be.
    assert_eq!(
        recover(queried, forced("t", 0, &lost[..1])).await,
        Err("INVALID_ARGUMENT".into())
    );
    let all: Vec<i32> = on.clone();
    assert_eq!(
        recover(queried, forced("t", 0, &all)).await,
        Err("BROKER_STATE".into())
    );
    let mut dry_run = forced("t", 0, &lost);
    dry_run.validate_only = true;
    let report = recover(queried, dry_run).await.unwrap();
    assert_eq!(
        (report.survivors.len(), report.taken_broker_id),
        (1, survivor)
    );
    assert_eq!((report.end_offset, report.was_in_sync), (40, true));
    assert_eq!(
        report.survivors[0].checked_index,
        report.survivors[0].last_index
    );
    assert!(
        queried
            .partition_view("t", 0)
            .await
            .unwrap()
            .leader_id
            .is_none()
    );
    let done = recover(queried, forced("t", 0, &lost)).await.unwrap();
    assert_eq!((done.taken_broker_id, done.end_offset), (survivor, 40));
    assert!(done.leader_epoch > before + RECOVERY_EPOCH_GAP / 2);
    assert_eq!(read(&cluster, "t").await, written);
    let leader = cluster.leader("t", 0).await;
    assert_eq!(leader.leader_id, Some(survivor));
    assert!(leader.leader_epoch >= done.leader_epoch);
    written.extend(write(&cluster, "t", 40..60).await);
    // The partition automatically returns to three replicas on the remaining brokers.
    cluster.in_sync("t", 3).await;
    let healed: BTreeSet<i32> = hosts(&cluster, "t").await.into_iter().collect();
    assert!(lost.iter().all(|id| !healed.contains(id)), "{healed:?}");
    // A majority of the old replicas returns with its data intact.
    for id in &lost {
        cluster.at_mut(*id).start().await.unwrap();
    }
    cluster.all_live().await;
    written.extend(write(&cluster, "t", 60..80).await);
    for id in &lost {
        until("what it has is quarantined", async || {
            let (_, text) = cluster.at(*id).http("/metrics").await;
            text.contains("timberline_partitions{state=\"quarantined\"} 1")
                .then_some(())
        })
        .await;
        let seen = cluster.at(*id).partition_view("t", 0).await.unwrap();
        let hosts: BTreeSet<i32> = seen.replicas.into_iter().collect();
        assert_eq!(hosts, healed);
    }
    // The result persists across restarts, including that of the surviving replica.
    for id in on {
        cluster.at_mut(id).crash(true).await;
        cluster.at_mut(id).start().await.unwrap();
    }
    cluster.in_sync("t", 3).await;
    written.extend(write(&cluster, "t", 80..90).await);
    assert_eq!(read(&cluster, "t").await, written);
    for id in &lost {
        until("what it has is still quarantined", async || {
            let (_, text) = cluster.at(*id).http("/metrics").await;
            text.contains("timberline_partitions{state=\"quarantined\"} 1")
                .then_some(())
        })
        .await;
    }
}

#[apply(scenario!)]
async fn an_interrupted_recovery_completes_at_the_next_start() {
    timberline_test_cluster::simulation::suspend_promises();
    let mut cluster = Cluster::of(5);
    cluster.start_all().await;
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    let mut written = write(&cluster, "t", 0..10).await;
    let on = hosts(&cluster, "t").await;
    let (survivor, lost) = (on[0], vec![on[1], on[2]]);
    for id in &lost {
        cluster.at_mut(*id).crash(true).await;
    }
    until("the partition has no leader", async || {
        let seen = cluster.at(survivor).partition_view("t", 0).await?;
        let metadata = cluster.at(survivor).cluster_view().await?.controller_id;
        (seen.leader_id.is_none() && metadata.is_some_and(|id| !lost.contains(&id))).then_some(())
    })
    .await;
    recover(cluster.at(survivor), forced("t", 0, &lost))
        .await
        .unwrap();
    // Crash at an arbitrary point of the local recovery step.
    cluster.at_mut(survivor).crash(true).await;
    cluster.at_mut(survivor).start().await.unwrap();
    written.extend(write(&cluster, "t", 10..20).await);
    assert_eq!(read(&cluster, "t").await, written);
}

#[apply(scenario!)]
async fn a_cluster_recovers_from_one_broker_and_rejects_old_directories() {
    timberline_test_cluster::simulation::suspend_promises();
    let mut cluster = Cluster::start(3).await;
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    let mut written = write(&cluster, "t", 0..30).await;
    let survivor = 1;
    let lost = [2, 3];
    for id in 1..=3 {
        cluster.at_mut(id).crash(true).await;
    }
    let disk: Arc<dyn Disk> = Arc::new(cluster.at(survivor).disk.clone());
    let dir = Path::new("/data");
    let before = unclean_recovery::inspect(Arc::clone(&disk), dir).unwrap();
    assert_eq!(before.broker_id, Some(survivor));
    let done = timberline_runtime::spawn_blocking(move || {
        unclean_recovery::force_recover(disk, dir, &lost, false)
    })
    .await
    .unwrap()
    .unwrap();
    assert_eq!(done.partitions_without_majority, 1);
    cluster.at_mut(survivor).disk.power_loss();
    cluster.at_mut(survivor).start().await.unwrap();
    until("it controls", async || {
        let seen = cluster.at(survivor).cluster_view().await?.controller_id?;
        (seen == survivor).then_some(())
    })
    .await;
    // Brokers already marked as lost need not be listed again.
    until("the partition is recovered", async || {
        let queried = recover(cluster.at(survivor), forced("t", 0, &[]));
        queried.await.ok()
    })
    .await;
    assert_eq!(read(&cluster, "t").await, written);
    written.extend(write(&cluster, "t", 30..40).await);
    // An old directory is rejected at startup by a broker that knows of the recovery.
    let rejection = cluster.at_mut(2).start().await.unwrap_err();
    assert!(rejection.to_string().contains("abandoned"), "{rejection}");
    // Broker 3 gets a new disk, two more brokers join, and all data is replicated again.
    cluster.at_mut(3).lose_disk();
    cluster.at_mut(3).start().await.unwrap();
    cluster.join(4).await;
    cluster.join(5).await;
    cluster.in_sync("t", 3).await;
    written.extend(write(&cluster, "t", 40..50).await);
    // The metadata is replicated again and no longer depends on the survivor.
    until("others vote on the metadata", async || {
        let stop = CanStopRequest {
            broker_id: survivor,
        };
        let report = cluster
            .at(3)
            .admin()
            .can_stop(stop)
            .await
            .ok()?
            .into_inner();
        report.can_stop.then_some(())
    })
    .await;
    cluster.at_mut(survivor).crash(true).await;
    until("the metadata have a leader", async || {
        let request = create("after", 1, 3);
        cluster.at(4).admin().create_topic(request).await.ok()
    })
    .await;
    written.extend(write(&cluster, "t", 50..60).await);
    cluster.at_mut(survivor).start().await.unwrap();
    assert_eq!(read(&cluster, "t").await, written);
    // The old broker retries and is rejected again.
    assert!(cluster.at_mut(2).start().await.is_err());
}

/// Cuts the power of the only replica's broker, and removes its journal.
async fn lose_journal(cluster: &mut Cluster) -> (i32, Vec<String>) {
    cluster.all_live().await;
    cluster.topic("t", 1, 1).await;
    let written = write(cluster, "t", 0..10).await;
    let only = cluster.preferred_leader("t", 0).await;
    let broker = cluster.at_mut(only);
    broker.stop().await;
    broker.start().await.unwrap();
    broker.crash(true).await;
    broker.disk.remove_file(Path::new("/data/journal")).unwrap();
    (only, written)
}

async fn check_only_replica_recovers(cluster: &Cluster, only: i32, mut written: Vec<String>) {
    let recovered = until("the partition is recovered", async || {
        recover(cluster.at(only), forced("t", 0, &[])).await.ok()
    })
    .await;
    assert_ne!(recovered.survivors[0].unproven, "");
    assert!(!recovered.was_in_sync);
    written.extend(write(cluster, "t", 10..12).await);
    assert_eq!(read(cluster, "t").await, written);
}

#[apply(scenario!)]
async fn an_only_replica_recovers_from_a_lost_journal() {
    let mut cluster = Cluster::start(3).await;
    let (only, written) = lose_journal(&mut cluster).await;
    cluster.at_mut(only).start().await.unwrap();
    check_only_replica_recovers(&cluster, only, written).await;
}

#[apply(scenario!)]
async fn a_single_broker_with_seeds_recovers_from_a_lost_journal() {
    let mut cluster = Cluster::start(1).await;
    let (only, written) = lose_journal(&mut cluster).await;
    let disk: Arc<dyn Disk> = Arc::new(cluster.at(only).disk.clone());
    let dir = Path::new("/data");
    let refused = unclean_recovery::inspect(disk, dir)
        .unwrap_err()
        .to_string();
    assert!(refused.contains("start the broker once"), "{refused}");
    cluster.at_mut(only).start().await.unwrap();
    cluster.at_mut(only).crash(false).await;
    let disk: Arc<dyn Disk> = Arc::new(cluster.at(only).disk.clone());
    let done = timberline_runtime::spawn_blocking(move || {
        unclean_recovery::force_recover(disk, dir, &[], false)
    })
    .await
    .unwrap()
    .unwrap();
    assert!(done.before.unproven.is_some());
    cluster.at_mut(only).start().await.unwrap();
    check_only_replica_recovers(&cluster, only, written).await;

    // A change of a retention setting may have been lost with the journal.
    let resume = async |cluster: &Cluster| {
        let mut backup =
            backup_service_client::BackupServiceClient::new(cluster.at(only).channel());
        let resumed = backup.resume_retention(ResumeRetentionRequest::default());
        resumed.await.unwrap().into_inner().topics
    };
    assert_eq!(resume(&cluster).await, ["t"]);
    cluster.at_mut(only).crash(true).await;
    cluster.at_mut(only).start().await.unwrap();
    assert!(resume(&cluster).await.is_empty());
}
