//! Probes: `/livez` detects stalled event loops, and gRPC health checks match `/readyz`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::v1::*;
use timberline_storage::disk::FaultDisk;
use timberline_test_cluster::stall::{Gate, StallDisk};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::e2e::support::*;

/// Timeout for detecting a stall; well above the stall threshold.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Probes until `status` is returned with `text`. Every probe must respond promptly.
async fn probe_until(broker: &TestBroker, status: u16, text: &str) -> String {
    let begun = Instant::now();
    loop {
        let probe = tokio::time::timeout(Duration::from_secs(3), broker.http("/livez"));
        let (found, body) = probe.await.expect("a probe is answered at once");
        if found == status && body.contains(text) {
            return body;
        }
        assert!(
            begun.elapsed() < DETECTION_TIMEOUT,
            "{text}: {found}: {body}"
        );
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Sends the requests that an operator and Prometheus would.
async fn observe(broker: &TestBroker) {
    for page in ["/metrics", "/metrics/detailed", "/metrics/kafka"] {
        assert_eq!(broker.http(page).await.0, 200, "{page}");
    }
    let mut admin = broker.admin();
    let info = admin.cluster_info(ClusterInfoRequest::default()).await;
    assert!(info.unwrap().into_inner().brokers[0].log_size_bytes > 0);
}

/// Stalls one thread on a disk operation, then releases it.
async fn check_stalled_thread(thread: &'static str, name: &str) {
    let gate = Arc::new(Gate::default());
    let disk = StallDisk {
        inner: FaultDisk::new(1),
        gate: Arc::clone(&gate),
    };
    let broker = TestBroker::on(Arc::new(disk), PathBuf::from("/data"), None, |config| {
        config.broker.shards = 1;
        config.storage.journal_bytes = timberline_broker::config::ByteSize(4 << 20);
    })
    .await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut producing = broker.produce().await;
    producing.put(&topic, batch(&["a"], None)).await.ack();
    assert_eq!(broker.http("/livez").await.0, 200, "{thread}");
    let held = gate.hold(thread);
    let mut admin = broker.admin();
    let creating = tokio::spawn(async move {
        let request = CreateTopicRequest {
            name: "u".to_owned(),
            partitions: 1,
            ..Default::default()
        };
        admin.create_topic(request).await
    });
    producing.send(&topic, 0, batch(&["b"], None)).await;
    // A flusher that hangs while it runs a shard stalls that shard too, whose limit is shorter.
    probe_until(&broker, 503, name).await;
    let (ready, message) = broker.http("/readyz").await;
    assert!(
        ready == 503 && message.contains(name),
        "{thread}: {message}"
    );
    let observed = tokio::time::timeout(DETECTION_TIMEOUT, observe(&broker)).await;
    observed.expect("whoever asks does not wait for the disk");
    drop(held);
    probe_until(&broker, 200, "").await;
    assert_eq!(broker.http("/readyz").await.0, 200, "{thread}");
    producing.next_response().await.ack();
    creating.await.unwrap().unwrap();
    broker.broker().shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn a_stalled_loop_is_reported_until_it_resumes() {
    tokio::join!(
        // An idle flusher appends in place of the shard's thread.
        check_stalled_thread("shard-|flusher", "shard 0 has been stalled for "),
        check_stalled_thread("metadata", "the metadata thread has been stalled for "),
        check_stalled_thread("flusher", "the flusher has been stalled for "),
    );
}

#[tokio::test]
async fn a_blocked_worker_is_reported() {
    let broker = TestBroker::start().await;
    assert_eq!(broker.http("/livez").await.0, 200);
    let (free, held) = std::sync::mpsc::channel::<()>();
    let (begins, begun) = tokio::sync::oneshot::channel();
    let held_up = broker.runtime.spawn(async move {
        begins.send(()).unwrap();
        held.recv()
    });
    // Other tokio workers cannot steal a worker's most recently woken task. Probing any earlier
    // could make that the listener's task.
    begun.await.unwrap();
    // The blocked worker may have been polling sockets and timers. Wake another worker to take
    // over.
    broker.runtime.spawn(async {});
    let body = probe_until(&broker, 503, "").await;
    assert!(body.starts_with("worker "), "{body}");
    free.send(()).unwrap();
    held_up.await.unwrap().unwrap();
    probe_until(&broker, 200, "").await;
}

async fn health_of(broker: &TestBroker, service: &str) -> ServingStatus {
    let request = HealthCheckRequest {
        service: service.to_owned(),
    };
    let mut health = HealthClient::new(broker.channel.clone());
    health.check(request).await.unwrap().into_inner().status()
}

#[tokio::test]
async fn health_checks_follow_readiness() {
    let disk = FaultDisk::new(7);
    let broker = TestBroker::on(
        Arc::new(disk.clone()),
        PathBuf::from("/data"),
        None,
        |config| {
            config.storage.journal_bytes = timberline_broker::config::ByteSize(4 << 20);
        },
    )
    .await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut producing = broker.produce().await;
    for service in ["", "timberline.v1.GroupService"] {
        assert_eq!(health_of(&broker, service).await, ServingStatus::Serving);
    }
    disk.fail_next_sync("");
    producing.put(&topic, batch(&["lost"], None)).await.error();
    assert_eq!(broker.http("/readyz").await.0, 503);
    let begun = Instant::now();
    for service in ["", "timberline.v1.GroupService"] {
        while health_of(&broker, service).await != ServingStatus::NotServing {
            assert!(begun.elapsed() < DETECTION_TIMEOUT, "{service}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    // The broker stays live: the operator decides whether to restart it.
    assert_eq!(broker.http("/livez").await.0, 200);
}

#[tokio::test]
async fn health_watchers_see_a_drain_before_streams_end() {
    let broker = TestBroker::start().await;
    let mut health = HealthClient::new(broker.channel.clone());
    let request = HealthCheckRequest::default();
    let mut watch = health.watch(request).await.unwrap().into_inner();
    let first = watch.message().await.unwrap().unwrap().status();
    assert_eq!(first, ServingStatus::Serving);
    // This client stays connected until the broker notifies it of the shutdown.
    let mut producing = broker.produce().await;
    let shutdown = broker.broker().shutdown();
    let watching = async {
        let next = watch.message().await.unwrap().unwrap().status();
        assert_eq!(next, ServingStatus::NotServing);
        let (ready, message) = broker.http("/readyz").await;
        assert_eq!((ready, message.as_str()), (503, "draining\n"));
        assert_eq!(broker.http("/livez").await.0, 200);
        drop(watch);
        while producing.receiver.message().await.unwrap().is_some() {}
    };
    let (stopped, ()) = tokio::join!(shutdown, watching);
    stopped.unwrap();
}
