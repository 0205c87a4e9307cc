//! One cluster over three regions: leader racks, and backup between distant brokers.

use std::collections::BTreeSet;
use std::time::Duration;

use tempfile::TempDir;
use timberline_broker::config::Span;
use timberline_client::{
    Admin, Client, ClientOptions, ConfigChange, NewTopic, ProducerOptions, ProducerRecord, Reason,
};
use timberline_test_cluster::*;

use super::operations::metric;

const ONE_WAY: Duration = Duration::from_millis(75);
const PARTITIONS: i32 = 6;

/// Three brokers with the manual's timeouts and a topic `t`. Clients are near every broker.
async fn start() -> (Cluster, Client, TempDir) {
    let (mut cluster, dir) = (Cluster::of(3), crate::run::directory());
    std::fs::create_dir(dir.path().join("store")).unwrap();
    for member in cluster.members.values_mut() {
        let config = &mut member.config;
        config.storage.data_dir = dir.path().join(member.id.to_string());
        std::fs::create_dir(&config.storage.data_dir).unwrap();
        config.tier.url = dir.path().join("store").display().to_string();
        config.backup.interval = Span(3_600_000);
        config.cluster.election_timeout = Span(1_500);
        config.cluster.heartbeat_interval = Span(500);
    }
    cluster.start_all().await;
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        simulation::set_latency(cluster.at(one).host(), cluster.at(other).host(), ONE_WAY).await;
    }
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let client = Client::connect(options).await.unwrap();
    let topic = NewTopic::new("t", PARTITIONS);
    client.admin().create_topic(topic).await.unwrap();
    (cluster, client, dir)
}

/// Writes to every partition without waiting, so that followers always lag.
async fn keep_writing(client: Client) {
    let options = ProducerOptions::default().linger(Duration::ZERO);
    let producer = client.producer(options).await.unwrap();
    for partition in (0..PARTITIONS).cycle() {
        let record = ProducerRecord::value("t", "v").with_partition(partition);
        drop(producer.send(record).await.unwrap());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn until_led_by(admin: &Admin, topic: &str, brokers: &[i32]) {
    until("leadership has moved", async || {
        let topics = admin.list_topics(false).await.ok()?;
        let topic = topics.into_iter().find(|at| at.name == topic)?;
        let leaders: Option<BTreeSet<_>> = topic.partitions.iter().map(|at| at.leader_id).collect();
        leaders?.iter().eq(brokers).then_some(())
    })
    .await;
}

/// Takes a point, and returns the longest pause in seconds. No attempt may fail.
async fn take_point(cluster: &Cluster, admin: &Admin) -> f64 {
    let failures = async || {
        let mut sum = 0.0;
        for member in cluster.members.values() {
            sum += metric(member, "timberline_backup_failed_attempts_total").await;
        }
        sum
    };
    let before = failures().await;
    admin.create_restore_point(false, false).await.unwrap();
    assert_eq!(failures().await, before);
    let controller = admin.cluster_info().await.unwrap().cluster().controller_id;
    let controller = cluster.at(controller.unwrap());
    metric(controller, "timberline_backup_pause_seconds").await
}

#[apply(scenario!)]
async fn distant_brokers_take_points_at_the_first_attempt() {
    let (cluster, client, _dir) = start().await;
    let admin = client.admin();
    until_led_by(&admin, "t", &[1, 2, 3]).await;
    tokio::spawn(keep_writing(client.clone()));
    tokio::time::sleep(Duration::from_secs(5)).await;
    for _ in 0..3 {
        let pause = take_point(&cluster, &admin).await;
        assert!((0.15..0.2).contains(&pause), "{pause}");
    }
}

#[apply(scenario!)]
async fn leaders_move_to_the_listed_racks_under_load_and_shorten_the_pause() {
    let (mut cluster, client, _dir) = start().await;
    let admin = client.admin();
    let own = NewTopic::new("own", 3).config("leader.racks", rack(1));
    admin.create_topic(own).await.unwrap();
    let misspelled = NewTopic::new("u", 1).config("leader.racks", "nowhere");
    let error = admin.create_topic(misspelled).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::InvalidConfig));
    until_led_by(&admin, "t", &[1, 2, 3]).await;
    tokio::spawn(keep_writing(client.clone()));
    let racks = vec![rack(3), rack(2)];
    admin.set_leader_racks(racks.clone()).await.unwrap();
    until_led_by(&admin, "t", &[3]).await;
    until_led_by(&admin, "own", &[1]).await;
    assert_eq!(admin.leader_racks().await.unwrap(), racks);

    let unset = [ConfigChange::reset("leader.racks")];
    admin.alter_config("own", &unset, false).await.unwrap();
    until_led_by(&admin, "own", &[3]).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let pause = take_point(&cluster, &admin).await;
    assert!(pause < 0.015, "{pause}");

    cluster.at_mut(3).crash(true).await;
    until_led_by(&admin, "t", &[2]).await;
    cluster.start_all().await;
    until_led_by(&admin, "t", &[3]).await;
}
