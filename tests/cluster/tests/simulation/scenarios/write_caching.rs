//! Topics with write caching, on disks that are too slow to have synced the last record at a crash.

use std::time::Duration;

use timberline_client::{
    Client, ClientOptions, ConsumerOptions, NewTopic, Position, ProducerRecord, Reason,
    TransactionOptions,
};
use timberline_test_cluster::simulation::{self, elapsed};
use timberline_test_cluster::{Cluster, kafka, once, put, streams::batch, until};
use tokio::time::sleep;

const SYNC: Duration = Duration::from_millis(200);

fn delay_syncs(cluster: &Cluster, delay: Duration) {
    for member in cluster.members.values() {
        simulation::change(member.host(), |host| {
            host.sync_delay_ms = delay.as_millis() as u64
        });
    }
}

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(ClientOptions::default().bootstrap(cluster.addresses()))
        .await
        .unwrap()
}

/// Returns how long the write has taken.
async fn write(cluster: &Cluster, topic: &str, value: &str) -> Duration {
    let (leader, began) = (cluster.preferred_leader(topic, 0).await, elapsed());
    put(cluster.at(leader).channel(), once(topic, 0, value, None))
        .await
        .unwrap();
    elapsed() - began
}

/// The topics `cached` and `synced` each have the synced record `first`.
async fn start(brokers: i32) -> Cluster {
    let cluster = Cluster::start_for_failover(brokers).await;
    let admin = connect(&cluster).await.admin();
    for (name, setting) in [("cached", "true"), ("synced", "false")] {
        let topic = NewTopic::new(name, 1).config("write.caching", setting);
        admin
            .create_topic(topic.replication_factor(brokers))
            .await
            .unwrap();
        write(&cluster, name, "first").await;
    }
    sleep(Duration::from_secs(1)).await;
    delay_syncs(&cluster, SYNC);
    cluster
}

/// Crashes all brokers at once. Those that lose power keep nothing that was not synced.
async fn crash(cluster: &mut Cluster, lose_power: &[i32]) {
    let crashes = cluster.members.values_mut().map(async |member| {
        member.crash(false).await;
        if lose_power.contains(&member.id) {
            member.disk = member.disk.durable_copy();
        }
    });
    futures::future::join_all(crashes).await;
    delay_syncs(cluster, Duration::ZERO);
}

async fn read(cluster: &Cluster) -> Vec<String> {
    let client = connect(cluster).await;
    let mut reader = client
        .read_to_end("cached", Position::Earliest, ConsumerOptions::default())
        .await
        .unwrap();
    let mut values = Vec::new();
    while let Some(record) = reader.recv().await.unwrap() {
        values.push(String::from_utf8(record.value.unwrap().into()).unwrap());
    }
    values
}

async fn caching_warnings(cluster: &Cluster) -> Vec<String> {
    sleep(Duration::from_secs(15)).await;
    let health = connect(cluster)
        .await
        .admin()
        .cluster_health()
        .await
        .unwrap();
    let warnings = health
        .status
        .brokers
        .into_iter()
        .flat_map(|state| state.warnings);
    warnings
        .filter(|text| text.contains("write.caching"))
        .collect()
}

#[apply(scenario!)]
async fn only_plain_writes_to_a_cached_topic_are_acknowledged_before_the_sync() {
    let cluster = start(3).await;
    assert!(write(&cluster, "cached", "second").await < SYNC / 4);
    assert_eq!(read(&cluster).await, ["first"]);
    assert!(write(&cluster, "synced", "second").await >= SYNC / 2);

    let producer = connect(&cluster).await;
    let mut producer = producer
        .transactional_producer("id", TransactionOptions::default())
        .await
        .unwrap();
    let transaction = producer.transaction().await.unwrap();
    let send = async || {
        let record = ProducerRecord::value("cached", "v");
        transaction.send(record).await.unwrap();
        transaction.flush().await.unwrap();
    };
    // The first write waits for the coordinator anyway.
    send().await;
    // A sync takes a random time of up to `SYNC`.
    let began = elapsed();
    for _ in 0..20 {
        send().await;
    }
    assert!(elapsed() - began >= 20 * SYNC / 4);
}

#[apply(scenario!)]
async fn no_cached_record_is_lost_if_only_a_minority_loses_power() {
    for (brokers, lose_power) in [(1, &[][..]), (3, &[]), (3, &[1]), (5, &[2, 4])] {
        let mut cluster = start(brokers).await;
        // The journal is busy with the first of these, and does not name the last.
        let values = ["first", "a", "b", "c", "d", "e"];
        for value in &values[1..] {
            assert!(write(&cluster, "cached", value).await < SYNC / 4);
        }
        crash(&mut cluster, lose_power).await;
        cluster.start_all().await;
        assert_eq!(caching_warnings(&cluster).await, [""; 0]);
        assert_eq!(read(&cluster).await, values);
        crash(&mut cluster, &[]).await;
    }
}

#[apply(scenario!)]
async fn an_isolated_leader_does_not_acknowledge_from_its_own_cache() {
    let cluster = start(3).await;
    write(&cluster, "cached", "second").await;
    let leader = cluster.at(cluster.preferred_leader("cached", 0).await);
    for other in cluster.up().filter(|other| other.id != leader.id) {
        turmoil::hold(leader.host(), other.host());
    }
    let written = put(leader.channel(), once("cached", 0, "third", None)).await;
    assert!(written.is_err(), "{written:?}");
}

#[apply(scenario!)]
async fn after_a_power_loss_of_all_brokers_health_names_the_offset() {
    for brokers in [1, 3] {
        let mut cluster = start(brokers).await;
        write(&cluster, "cached", "second").await;
        crash(&mut cluster, &[1, 2, 3]).await;
        cluster.start_all().await;
        write(&cluster, "cached", "third").await;
        // The warning outlasts a restart.
        for _ in 0..2 {
            let losses = caching_warnings(&cluster).await;
            assert!(
                matches!(&losses[..], [only] if only.contains("1 partition(s) with write.caching: cached/0 from offset 1.")),
                "{losses:?}"
            );
            assert_eq!(read(&cluster).await, ["first", "third"]);
            crash(&mut cluster, &[]).await;
            cluster.start_all().await;
        }
        crash(&mut cluster, &[]).await;
    }
}

#[apply(scenario!)]
async fn a_sequence_gap_is_accepted_only_after_a_possible_loss() {
    const OUT_OF_ORDER: i16 = 45;
    for (lose_power, expected) in [(&[][..], OUT_OF_ORDER), (&[1], 0)] {
        let mut cluster = start(1).await;
        let send = async |cluster: &Cluster, sequence| {
            let mut client =
                kafka::Client::connect(cluster.at(1).broker().kafka_addr().unwrap()).await;
            let is_final = |code: &i16| [0, OUT_OF_ORDER].contains(code);
            until("a final response", async || {
                Some(
                    client
                        .put("cached", batch(&["v"], Some((7, 0, sequence))))
                        .await
                        .0,
                )
                .filter(is_final)
            })
            .await
        };
        assert_eq!(send(&cluster, 0).await, 0);
        sleep(Duration::from_secs(5)).await;
        crash(&mut cluster, lose_power).await;
        cluster.start_all().await;
        assert_eq!(send(&cluster, 5).await, expected, "{lose_power:?}");
        crash(&mut cluster, &[]).await;
    }
}

#[apply(scenario!)]
async fn the_report_of_a_loss_follows_a_moved_replica() {
    let mut cluster = Cluster::start_for_failover(3).await;
    let topic = NewTopic::new("cached", 1).config("write.caching", "true");
    connect(&cluster)
        .await
        .admin()
        .create_topic(topic.replication_factor(1))
        .await
        .unwrap();
    write(&cluster, "cached", "first").await;
    sleep(Duration::from_secs(1)).await;
    let old = cluster.preferred_leader("cached", 0).await;
    crash(&mut cluster, &[old]).await;
    cluster.start_all().await;
    write(&cluster, "cached", "second").await;
    let (admin, new) = (connect(&cluster).await.admin(), old % 3 + 1);
    admin
        .move_partition("cached", 0, &[new], false)
        .await
        .unwrap();
    let warnings = caching_warnings(&cluster).await;
    let moved = cluster.at(new).partition_view("cached", 0).await.unwrap();
    assert_eq!(moved.leader_id, Some(new));
    assert!(
        matches!(&warnings[..], [only] if only.contains("cached/0 from offset 1.")),
        "{warnings:?}"
    );
}

#[apply(scenario!)]
async fn continuing_without_a_voter_after_a_power_loss_is_the_operators_decision() {
    let mut cluster = start(3).await;
    write(&cluster, "cached", "second").await;
    crash(&mut cluster, &[1, 2, 3]).await;
    cluster.start_all_but(3).await;
    sleep(Duration::from_secs(10)).await;
    let leader = async |topic| cluster.at(1).partition_view(topic, 0).await?.leader_id;
    assert!(leader("synced").await.is_some());
    assert_eq!(leader("cached").await, None);

    let warnings = caching_warnings(&cluster).await;
    let is_explained = |text: &String| text.contains("such as cached/0, have no leader");
    assert!(
        warnings.len() == 2 && warnings.iter().all(is_explained),
        "{warnings:?}"
    );

    simulation::suspend_promises();
    let admin = connect(&cluster).await.admin();
    let refused = admin
        .force_recover_partition("synced", 0, &[3], None, false)
        .await;
    assert_eq!(refused.unwrap_err().reason(), Some(Reason::MajorityAlive));
    admin
        .force_recover_partition("cached", 0, &[3], None, false)
        .await
        .unwrap();
    until("the partition has a leader", async || {
        leader("cached").await
    })
    .await;
    assert_eq!(read(&cluster).await, ["first"]);
}

#[apply(scenario!)]
async fn write_caching_needs_its_feature_level() {
    let cluster = Cluster::start_with(1, |config| config.cluster.bootstrap_level = 18).await;
    let topic = NewTopic::new("cached", 1).config("write.caching", "true");
    let error = connect(&cluster)
        .await
        .admin()
        .create_topic(topic)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("feature level 19"), "{error}");
}
