//! Hanging transactions. Clients cannot cause one, so the test directly calls a node without
//! listeners.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use timberline_proto::v1::CreateTopicRequest;
use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};
use timberline_service::config::Span;
use timberline_service::{
    Caller, Lifecycle, Metrics, OwnHost, Phase, ReplyTo, RunningNode, Session, Start, Submission,
    WriteOrigin,
};
use timberline_state::metadata::table::KafkaAddresses;
use timberline_storage::disk::RealDisk;
use timberline_test_support::until;
use tokio::sync::oneshot;

use crate::e2e::support::config;

const TIMEOUT_MS: i32 = 1000;

async fn start_node(directory: &Path) -> RunningNode {
    let mut config = config(directory);
    config.transactions.max_timeout = Span(TIMEOUT_MS as u64);
    let lifecycle = Lifecycle::new();
    let start = Start {
        journal_dir: None,
        own_host: OwnHost::find(&config).await.unwrap(),
        grpc_address: config.listen.grpc.to_string(),
        http_address: config.listen.http.to_string(),
        kafka_addresses: KafkaAddresses::default(),
        tls: None,
        config,
        disk: Arc::new(RealDisk::new()),
        lifecycle: Arc::clone(&lifecycle),
        metrics: Arc::new(Metrics::new().unwrap()),
        started: Instant::now(),
    };
    let running = RunningNode::start(start).await.unwrap();
    lifecycle.enter(Phase::Serving);
    running
}

#[tokio::test]
async fn a_transaction_that_no_coordinator_knows_is_aborted() {
    let directory = tempfile::tempdir().unwrap();
    let running = start_node(directory.path()).await;
    let session = Session::new(running.node(), Caller::client(None));
    let request = CreateTopicRequest {
        name: "t".to_owned(),
        partitions: 1,
        ..CreateTopicRequest::default()
    };
    session.call(request).await.unwrap();
    let producer = until("a producer's identity", async || {
        session.transaction_coordinator("lost").await.ok()?;
        session.begin_producer("lost", TIMEOUT_MS, None).await.ok()
    });
    let producer = producer.await;
    let mut batch = BatchBuilder::with_options(BatchOptions {
        transactional: true,
        ..BatchOptions::default()
    });
    batch.append(1000, None, Some(b"v"), &[]).unwrap();
    let stamp = ProducerStamp {
        id: producer.id,
        epoch: producer.epoch,
        base_sequence: 0,
    };
    let batch = batch.build(Some(stamp)).unwrap().into_bytes();
    let topic = session.topic_id("t").unwrap();
    let (reply, written) = oneshot::channel();
    // Simulate a coordinator that logged the participant and then lost that record.
    let origin = WriteOrigin::InTransaction(1);
    let taken = session.produce(topic.as_bytes(), 0, batch, origin, ReplyTo::Call(reply));
    assert!(matches!(taken, Ok(Submission::Submitted)));
    written.await.unwrap().unwrap();
    let open = || session.producers("t", 0).unwrap()[0].open_since;
    assert_eq!(open(), Some(0));
    until("its end", async || open().is_none().then_some(())).await;
    running.stop().await.unwrap();
}
