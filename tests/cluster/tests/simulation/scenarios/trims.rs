//! Trims after a failover and during a snapshot transfer.

use std::time::Duration;

use bytes::Bytes;
use timberline_broker::config::ByteSize;
use timberline_client::v1::TrimPartition;
use timberline_client::{Client, ClientOptions, ConfigChange, ProducerOptions, ProducerRecord};
use timberline_test_cluster::{Cluster, Member, once, put, simulation, until};

const VALUE_BYTES: u64 = 128 << 10;

/// The new leader does not know yet which of its records are committed.
async fn trim_after_failover(before_offset: Option<i64>) {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    let mut options = ClientOptions::default().bootstrap(cluster.addresses());
    options.retry_backoff = Duration::from_millis(5);
    options.retry_backoff_max = options.retry_backoff;
    let client = Client::connect(options).await.unwrap();
    let (admin, leader) = (client.admin(), cluster.non_controller().await);
    admin.transfer_leader("t", 0, Some(leader)).await.unwrap();
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for _ in 0..3 {
        let delivery = producer.send(ProducerRecord::value("t", "v")).await;
        delivery.unwrap().await.unwrap();
    }
    cluster.at_mut(leader).crash(true).await;
    // The next leader takes longer to commit its first entry.
    for member in cluster.up() {
        simulation::change(member.host(), |host| host.sync_delay_ms = 300);
    }
    let target = [TrimPartition {
        partition: 0,
        before_offset,
    }];
    let outcome = admin.trim("t", &target, false).await.unwrap();
    assert_eq!(outcome[0].result(), Ok(3));
}

#[apply(scenario!)]
async fn a_new_leader_trims_all_acknowledged_records() {
    trim_after_failover(None).await;
}

#[apply(scenario!)]
async fn a_new_leader_accepts_an_acknowledged_offset() {
    trim_after_failover(Some(3)).await;
}

/// A log start can be ahead of the entries, and a restart forgets why. Only an entry makes it durable.
#[apply(scenario!)]
async fn a_trim_that_is_repeated_after_a_restart_is_committed_again() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    for _ in 0..3 {
        put(cluster.at(leader).channel(), once("t", 0, "v", None))
            .await
            .unwrap();
    }
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let admin = Client::connect(options).await.unwrap().admin();
    let target = [TrimPartition {
        partition: 0,
        before_offset: Some(2),
    }];
    assert_eq!(
        admin.trim("t", &target, false).await.unwrap()[0].result(),
        Ok(2)
    );
    for id in 1..=3 {
        cluster.at_mut(id).stop().await;
    }
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    cluster.preferred_leader("t", 0).await;
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let admin = Client::connect(options).await.unwrap().admin();
    let size = async || admin.describe_topic("t").await.unwrap().partitions[0].size_bytes;
    for needs_entry in [true, false] {
        let before = size().await;
        assert_eq!(
            admin.trim("t", &target, false).await.unwrap()[0].result(),
            Ok(2)
        );
        assert_eq!(size().await > before, needs_entry);
    }
}

fn size_on_disk(member: &Member, topic: &Bytes) -> u64 {
    let id = String::from_iter(topic.iter().map(|byte| format!("{byte:02x}")));
    let mut files = member.disk.files();
    files.retain(|(path, _)| path.to_string_lossy().contains(&id));
    files.iter().map(|(_, len)| len).sum()
}

/// Nothing is written after the trim, because any later checkpoint would delete the segments too.
async fn trim_during_transfer(is_abandoned: bool) {
    let mut cluster = Cluster::start_with(3, |config| {
        config.cluster.transfer_rate = ByteSize(VALUE_BYTES);
    })
    .await;
    let topic = cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let follower = cluster.up().find(|member| member.id != leader).unwrap().id;
    cluster.at_mut(follower).stop().await;
    cluster.controller().await;
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let admin = Client::connect(options).await.unwrap().admin();
    let change = [ConfigChange::set("segment.bytes", "1048576")];
    admin.alter_config("t", &change, false).await.unwrap();
    for _ in 0..32 {
        let record = once("t", 0, &"x".repeat(VALUE_BYTES as usize), None);
        put(cluster.at(leader).channel(), record).await.unwrap();
    }
    cluster.start_all().await;
    until("the transfer begins", async || {
        (size_on_disk(cluster.at(follower), &topic) > VALUE_BYTES).then_some(())
    })
    .await;
    let everything = [TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    let outcome = admin.trim("t", &everything, false).await.unwrap();
    assert_eq!(outcome[0].result(), Ok(32));
    if is_abandoned {
        cluster.at_mut(follower).crash(false).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let pinned = size_on_disk(cluster.at(leader), &topic);
    assert!(pinned > 8 * VALUE_BYTES, "the transfer pins {pinned} bytes");
    until("deleted records leave the disks", async || {
        let is_free = |member| size_on_disk(member, &topic) < VALUE_BYTES;
        cluster.up().all(is_free).then_some(())
    })
    .await;
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
}

#[apply(scenario!)]
async fn trimmed_segments_are_deleted_after_a_completed_transfer() {
    trim_during_transfer(false).await;
}

#[apply(scenario!)]
async fn trimmed_segments_are_deleted_after_an_abandoned_transfer() {
    trim_during_transfer(true).await;
}
