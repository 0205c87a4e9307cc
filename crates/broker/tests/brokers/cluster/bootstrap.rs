//! Cluster bootstrap, joining brokers and full restarts.

use std::collections::BTreeSet;

use timberline_broker::config::Maybe;
use timberline_proto::v1::admin_service_client::AdminServiceClient;
use timberline_proto::v1::*;
use timberline_test_cluster::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test]
async fn seeds_bootstrap_one_cluster_and_all_are_registered() {
    let cluster = Cluster::start(3).await;
    let ids: BTreeSet<String> = cluster.up().map(Member::cluster_id).collect();
    assert_eq!(ids.len(), 1, "{ids:?}");
    assert!(!ids.first().unwrap().is_empty());
    for member in cluster.up() {
        let seen = member.cluster_view().await.unwrap();
        let brokers: Vec<_> = seen
            .brokers
            .iter()
            .map(|b| (b.broker_id, b.rack.clone()))
            .collect();
        assert_eq!(brokers, [1, 2, 3].map(|id| (id, rack(id))));
        for broker in seen.brokers {
            assert_eq!(broker.address, cluster.at(broker.broker_id).address());
            assert_eq!(broker.state(), BrokerState::Active);
        }
    }
}

#[tokio::test]
async fn bootstrap_waits_for_every_seed() {
    let mut cluster = Cluster::of(3);
    let seeds = cluster.seeds.clone();
    let mut first = cluster.members.remove(&1).unwrap();
    let mut second = cluster.members.remove(&2).unwrap();
    let two = tokio::spawn(async move {
        let (one, other) = tokio::join!(first.start(), second.start());
        one.unwrap();
        other.unwrap();
        (first, second)
    });
    // Each broker polls the seeds ten times a second. Both respond, and neither has bootstrapped.
    for iteration in 0..20 {
        for seed in &seeds[..2] {
            let response = until("the seed answers", async || status(seed).await.ok()).await;
            assert_eq!(response.founded, "", "round {iteration}");
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(!two.is_finished());
    let mut third = cluster.members.remove(&3).unwrap();
    third.start().await.unwrap();
    let (first, second) = two.await.unwrap();
    cluster
        .members
        .extend([(1, first), (2, second), (3, third)]);
    cluster.all_live().await;
    let ids: BTreeSet<String> = cluster.up().map(Member::cluster_id).collect();
    assert_eq!(ids.len(), 1);
}

#[tokio::test]
async fn a_waiting_broker_rejects_calls_immediately() {
    let mut cluster = Cluster::of(2);
    let missing = cluster.seeds[1].clone();
    let (grpc, http, kafka) = (free_peer(), free_peer(), free_peer());
    let mut waits = cluster.members.remove(&1).unwrap();
    waits.config.listen.grpc = grpc.parse().unwrap();
    waits.config.listen.http = http.parse().unwrap();
    waits.config.listen.kafka = Maybe(kafka.parse().ok());
    let waiting = tokio::spawn(async move {
        waits.start().await.unwrap();
        waits
    });
    let rejected = until("it listens and refuses", async || {
        let mut admin = AdminServiceClient::new(channel(&grpc));
        let rejected = admin.create_topic(create("t", 1, 1)).await.unwrap_err();
        (reason(&rejected) == "NO_CLUSTER").then_some(rejected)
    })
    .await;
    assert!(rejected.message().contains(&missing), "{rejected}");
    let mut stream = TcpStream::connect(&http).await.unwrap();
    let request = "GET /readyz HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains(&missing),
        "{response}"
    );
    // A response would keep the client from trying its other bootstrap addresses, and franz-go does
    // not retry after an orderly close.
    let metadata = [0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let versions_of_kafkajs = [0, 0, 0, 10, 0, 18, 0, 2, 0, 0, 0, 1, 0, 0];
    for request in [&metadata[..], &versions_of_kafkajs] {
        let mut stream = TcpStream::connect(&kafka).await.unwrap();
        stream.write_all(request).await.unwrap();
        let ended = stream.read(&mut [0]).await.map_err(|error| error.kind());
        assert_eq!(ended, Err(std::io::ErrorKind::ConnectionReset));
    }
    // The errors stop once the other seed starts.
    cluster.at_mut(2).start().await.unwrap();
    let waits = waiting.await.unwrap();
    cluster.members.insert(1, waits);
    cluster.all_live().await;
    cluster.topic("t", 1, 2).await;
}

#[tokio::test]
async fn broker_without_metadata_reports_the_missing_brokers() {
    let cluster = Cluster::start(3).await;
    let (missing, unreachable, grpc) = (free_peer(), free_peer(), free_peer());
    let seeds = [cluster.seeds[0].clone(), missing.clone()];
    let mut waits = Member::new(4, &rack(4), &free_peer(), &seeds);
    waits.config.listen.peer_advertise = unreachable.clone();
    waits.config.listen.grpc = grpc.parse().unwrap();
    let reported = until("it says what it waits for", async || {
        let mut admin = AdminServiceClient::new(channel(&grpc));
        let rejected = admin.create_topic(create("t", 1, 1)).await.unwrap_err();
        let message = rejected.message().to_owned();
        (reason(&rejected) == "NO_CLUSTER" && message.contains("metadata")).then_some(message)
    });
    let reported = tokio::select! {
        reported = reported => reported,
        started = waits.start() => panic!("it started without metadata: {started:?}"),
    };
    for named in [cluster.at(1).cluster_id(), unreachable, missing] {
        assert!(reported.contains(&named), "{named}: {reported}");
    }
}

#[tokio::test]
async fn a_fourth_broker_joins_through_one_seed_and_does_not_vote() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("before", 1, 3).await;
    cluster.join(4).await;
    let newcomer = cluster.at(4);
    assert_eq!(newcomer.cluster_id(), cluster.at(1).cluster_id());
    until("it knows the topics", async || {
        let topics = newcomer.metadata_view().await.topics;
        topics.iter().any(|one| one.name == "before").then_some(())
    })
    .await;
    // The new broker receives metadata changes and replicas.
    cluster.topic("wide", 4, 4).await;
    // Two initial brokers can still commit changes, which would be impossible with four voters.
    let controller = cluster.controller().await;
    let stopped = (1..=3).find(|id| *id != controller).unwrap();
    cluster.at_mut(4).crash(false).await;
    cluster.at_mut(stopped).crash(false).await;
    until("two founders are a majority", async || {
        let request = create("after", 1, 2);
        let made = cluster.at(controller).admin().create_topic(request).await;
        made.ok()
    })
    .await;
}

#[tokio::test]
async fn brokers_that_moved_are_found_again_although_no_seed_leads_to_them() {
    let mut cluster = Cluster::start(3).await;
    // The remaining broker is not a majority, so the new addresses cannot be committed until the
    // brokers reconnect.
    for id in [2, 3] {
        cluster.at_mut(id).crash(false).await;
        cluster.at_mut(id).config.listen.peer = free_peer().parse().unwrap();
    }
    cluster.start_all().await;
    cluster.topic("after", 3, 3).await;
}

#[tokio::test]
async fn a_full_restart_preserves_the_cluster_topics_and_records() {
    let mut cluster = Cluster::start(3).await;
    let before = cluster.at(1).cluster_id();
    let topic = cluster.topic("kept", 3, 3).await;
    let load = Load::start(&cluster, "kept", 0).await;
    load.await_acks(20).await;
    for power_loss in [false, true] {
        for member in cluster.members.values_mut() {
            member.crash(power_loss).await;
        }
        cluster.start_all().await;
        cluster.in_sync("kept", 3).await;
        load.brokers.lock().clone_from(&cluster.addresses());
        load.await_acks(20).await;
    }
    for member in cluster.up() {
        assert_eq!(member.cluster_id(), before);
        let topics = member.metadata_view().await.topics;
        assert_eq!(topics.len(), 1);
        assert_eq!(topics[0].topic_id, topic);
        assert_eq!(topics[0].partitions.len(), 3);
    }
    load.check(&cluster).await;
}

#[tokio::test]
async fn a_rolling_restart_does_not_affect_a_producer() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    for id in 1..=3 {
        load.await_acks(20).await;
        cluster.at_mut(id).stop().await;
        load.await_acks(20).await;
        cluster.at_mut(id).start().await.unwrap();
        cluster.all_live().await;
        cluster.in_sync("t", 3).await;
        load.brokers.lock().clone_from(&cluster.addresses());
    }
    load.check(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_report_has_each_brokers_own_log_and_health() {
    let mut cluster = Cluster::start(3).await;
    cluster.at_mut(3).stop().await;
    cluster.all_live().await;
    let report = timberline_test_support::failure_report();
    let parts = Vec::from_iter(report.split("── broker ").skip(1));
    assert_eq!(parts.len(), 6, "{report}");
    for (id, part) in (1..).zip(parts.chunks(2)) {
        let own = part[0].matches(&format!("broker{{id={id}}}")).count();
        assert!(
            own > 0 && own == part[0].matches("broker{id=").count(),
            "{report}"
        );
        assert_eq!(part[1].contains("ClusterHealth"), id != 3, "{report}");
    }
}
