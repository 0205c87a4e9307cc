//! Queues through gRPC and the Rust client. `dead_letters` tests copies and redrives, `faults`
//! brokers and disks that fail, and `maintenance` planned leader changes.
//! `tests/kafka/queues` has the tests with Kafka's clients.

mod dead_letters;
mod faults;
mod maintenance;

use std::time::Duration;

use bytes::Bytes;
use timberline_client::v1::{QueuePartition, TrimPartition};
use timberline_client::{
    Admin, Client, ClientOptions, ConfigChange, ProducerOptions, ProducerRecord, QueueConsumer,
    QueueOptions, QueueRecord, Reason, ResetTarget, ResetTo, TransactionOptions,
};
use timberline_proto::error::ApiError;
use timberline_proto::v1::queue_service_client::QueueServiceClient;
use timberline_proto::v1::{self, AcknowledgeType};
use timberline_test_cluster::*;
use tokio::time::timeout;

/// A cluster with the topic `t`, whose queue is `q`.
struct Site {
    cluster: Cluster,
    client: Client,
    admin: Admin,
}

pub(super) async fn connect(cluster: &Cluster) -> Client {
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    Client::connect(options).await.unwrap()
}

pub(super) async fn worker(client: &Client, group: &str) -> QueueConsumer {
    let options = QueueOptions::new(group, "t");
    client.queue_consumer(options).await.unwrap()
}

pub(super) async fn next(worker: &QueueConsumer) -> QueueRecord {
    timeout(TEST_TIMEOUT, worker.next()).await.unwrap().unwrap()
}

/// Waits until the first partition of `q` satisfies a condition.
pub(super) async fn progress(
    admin: &Admin,
    holds: impl Fn(&QueuePartition) -> bool,
) -> QueuePartition {
    until("the queue makes progress", async || {
        let partitions = admin.describe_queue("q").await.ok()?.partitions;
        partitions.into_iter().next().filter(&holds)
    })
    .await
}

async fn try_receive(
    broker: &Member,
    group: &str,
    topic: &str,
    max_wait_ms: i64,
) -> Result<Vec<v1::QueueRecord>, ApiError> {
    let request = v1::ReceiveRequest {
        group_id: group.to_owned(),
        topic: topic.to_owned(),
        max_records: 1,
        max_wait_ms,
    };
    let mut service = QueueServiceClient::new(broker.channel()).max_decoding_message_size(8 << 20);
    let response = service.receive(request).await;
    Ok(response
        .map_err(|status| ApiError::from_status(&status))?
        .into_inner()
        .records)
}

/// Locks one record through the unary call.
pub(super) async fn receive(broker: &Member, group: &str, topic: &str) -> v1::QueueRecord {
    let attempt = async || try_receive(broker, group, topic, 1_000).await.ok()?.pop();
    until("a record is delivered", attempt).await
}

/// Returns the reason of a failure.
async fn acknowledge(broker: &Member, receipt: &Bytes, kind: AcknowledgeType) -> Option<Reason> {
    let request = v1::AcknowledgeRequest {
        group_id: "q".to_owned(),
        acknowledgements: vec![v1::Acknowledgement {
            receipt: receipt.clone(),
            r#type: kind.into(),
            ..v1::Acknowledgement::default()
        }],
    };
    until("the acknowledgement has a final result", async || {
        let mut service = QueueServiceClient::new(broker.channel());
        let response = service.acknowledge(request.clone()).await.ok()?;
        let error = response.into_inner().results.remove(0).error;
        let reason = error.and_then(|error| ApiError::from_item(&error).reason);
        (!reason.is_some_and(Reason::is_retriable)).then_some(reason)
    })
    .await
}

impl Site {
    async fn start(brokers: i32, settings: &[(&str, &str)]) -> Site {
        Site::start_with(brokers, settings, |_| {}).await
    }

    async fn start_with(
        brokers: i32,
        settings: &[(&str, &str)],
        tweak: fn(&mut timberline_broker::BrokerConfig),
    ) -> Site {
        let mut cluster = Cluster::of(brokers);
        (cluster.members.values_mut()).for_each(|member| tweak(&mut member.config));
        cluster.start_all().await;
        let client = connect(&cluster).await;
        for topic in ["t", "dead"] {
            cluster.topic(topic, 1, brokers.min(3)).await;
            cluster.in_sync(topic, brokers.min(3) as usize).await;
        }
        let changes = settings
            .iter()
            .map(|(key, value)| ConfigChange::set(*key, *value));
        let (admin, changes) = (client.admin(), Vec::from_iter(changes));
        admin.alter_queue_config("q", &changes).await.unwrap();
        Site {
            cluster,
            client,
            admin,
        }
    }

    async fn send(&self, records: impl IntoIterator<Item = ProducerRecord>) {
        let options = ProducerOptions::default().linger(Duration::ZERO);
        let producer = self.client.producer(options).await.unwrap();
        for record in records {
            producer.send(record).await.unwrap().await.unwrap();
        }
    }

    async fn write(&self, values: &[&'static str]) {
        self.send(
            values
                .iter()
                .map(|value| ProducerRecord::value("t", *value)),
        )
        .await;
    }

    async fn worker(&self) -> QueueConsumer {
        worker(&self.client, "q").await
    }

    async fn leader(&self) -> i32 {
        self.cluster.leader("t", 0).await.leader_id.unwrap()
    }

    async fn trim(&self, offset: i64) {
        let targets = [TrimPartition {
            partition: 0,
            before_offset: Some(offset),
        }];
        self.admin.trim("t", &targets, false).await.unwrap();
    }
}

/// Accepts the next record, which must have this value and attempt.
async fn accept(worker: &QueueConsumer, value: &'static str, attempt: u32) {
    let record = next(worker).await;
    assert_eq!(
        (record.value.clone(), record.delivery_count),
        (Some(value.into()), attempt)
    );
    record.accept().await.unwrap();
}

#[apply(scenario!)]
async fn native_queues_deliver_records_sent_before_the_first_fetch() {
    let site = Site::start(1, &[]).await;
    site.write(&["a", "b"]).await;
    let worker = site.worker().await;
    drop(next(&worker).await);
    progress(&site.admin, |queue| queue.locked == 0).await;
    let mut delivered = Vec::new();
    for _ in 0..2 {
        let record = next(&worker).await;
        delivered.push((record.offset, record.delivery_count));
        record.accept().await.unwrap();
    }
    delivered.sort_unstable();
    assert_eq!(delivered, [(0, 2), (1, 1)]);
}

#[apply(scenario!)]
async fn lag_is_known_immediately_after_a_reset() {
    let site = Site::start(3, &[]).await;
    site.write(&["a", "b", "c"]).await;
    let targets = [ResetTarget {
        topic: "t".to_owned(),
        partitions: Vec::new(),
        to: ResetTo::Offset(1),
    }];
    site.admin.reset_queue("q", &targets, false).await.unwrap();
    let queue = site.admin.describe_queue("q").await.unwrap();
    assert_eq!(queue.partitions[0].lag, Some(2));
    let worker = site.worker().await;
    accept(&worker, "b", 1).await;
    let rejected = site.admin.reset_queue("q", &targets, false).await;
    assert_eq!(rejected.unwrap_err().reason(), Some(Reason::GroupNotEmpty));
    worker.close().await;
    site.admin.reset_queue("q", &targets, false).await.unwrap();
    accept(&site.worker().await, "b", 1).await;
}

#[apply(scenario!)]
async fn queue_state_outlives_all_its_records() {
    let mut site = Site::start(1, &[]).await;
    site.write(&["a", "b", "c"]).await;
    let worker = site.worker().await;
    accept(&worker, "a", 1).await;
    worker.close().await;
    site.trim(3).await;
    site.cluster.at_mut(1).crash(true).await;
    site.cluster.start_all().await;
    site.client = connect(&site.cluster).await;
    let queue = progress(&site.client.admin(), |queue| queue.totals().lost == 2).await;
    assert_eq!(
        (queue.start_offset, queue.totals().accepted, queue.lag),
        (3, 1, Some(0))
    );
    site.write(&["d"]).await;
    accept(&site.worker().await, "d", 1).await;
}

#[apply(scenario!)]
async fn markers_and_aborted_records_leave_no_lag() {
    let site = Site::start(1, &[("share.isolation.level", "read_committed")]).await;
    let worker = site.worker().await;
    let producer = site
        .client
        .transactional_producer("p", TransactionOptions::default());
    let mut producer = producer.await.unwrap();
    for (value, commits) in [("aborted", false), ("committed", true), ("aborted", false)] {
        let transaction = producer.transaction().await.unwrap();
        transaction
            .send(ProducerRecord::value("t", value))
            .await
            .unwrap();
        transaction.flush().await.unwrap();
        match commits {
            true => transaction.commit().await.unwrap(),
            false => transaction.abort().await.unwrap(),
        }
    }
    accept(&worker, "committed", 1).await;
    let queue = progress(&site.admin, |queue| queue.start_offset == 6).await;
    assert_eq!(
        (queue.lag, queue.totals().accepted, queue.totals().skipped),
        (Some(0), 1, 5)
    );
}

#[apply(scenario!)]
async fn a_recreated_topic_inherits_no_state() {
    let site = Site::start(3, &[]).await;
    site.write(&["a", "b"]).await;
    let first = receive(site.cluster.at(1), "q", "t").await;
    let second = receive(site.cluster.at(1), "q", "t").await;
    assert_eq!(
        acknowledge(site.cluster.at(1), &first.receipt, AcknowledgeType::Accept).await,
        None
    );
    site.admin.delete_topic("t", false).await.unwrap();
    site.cluster.topic("t", 1, 3).await;
    let site = Site {
        client: connect(&site.cluster).await,
        ..site
    };
    site.write(&["c", "d"]).await;
    let stale = acknowledge(site.cluster.at(1), &second.receipt, AcknowledgeType::Accept).await;
    assert_eq!(stale, Some(Reason::UnknownTopic));
    let worker = site.worker().await;
    accept(&worker, "c", 1).await;
    accept(&worker, "d", 1).await;
    assert_eq!(progress(&site.admin, |_| true).await.totals().accepted, 2);
}

#[apply(scenario!)]
async fn a_receipt_works_at_any_broker_and_only_for_its_lock() {
    use AcknowledgeType::{Accept, Release, Renew};
    let site = Site::start(3, &[]).await;
    site.write(&["a"]).await;
    let at = |id| site.cluster.at(id);
    let first = receive(at(1), "q", "t").await.receipt;
    for id in 1..=3 {
        assert_eq!(acknowledge(at(id), &first, Renew).await, None);
    }
    let deleted = site.admin.delete_queue("q", &[]).await;
    assert_eq!(deleted.unwrap_err().reason(), Some(Reason::GroupNotEmpty));
    assert_eq!(acknowledge(at(2), &first, Release).await, None);
    let second = receive(at(3), "q", "t").await;
    assert_eq!(second.delivery_count, 2);
    assert_eq!(
        acknowledge(at(1), &first, Accept).await,
        Some(Reason::LockLost)
    );
    let malformed = Bytes::from_static(b"receipt");
    assert_eq!(
        acknowledge(at(1), &malformed, Accept).await,
        Some(Reason::InvalidArgument)
    );
    assert_eq!(acknowledge(at(2), &second.receipt, Accept).await, None);
    let repeated = acknowledge(at(3), &second.receipt, Accept).await;
    assert_eq!(repeated, Some(Reason::AlreadyFinished));
}

#[apply(scenario!)]
async fn a_record_too_large_to_forward_is_received_at_any_broker() {
    let site = Site::start(3, &[]).await;
    let options = ProducerOptions::default().codec(timberline_client::Codec::Zstd);
    let producer = site.client.producer(options).await.unwrap();
    let record = ProducerRecord::value("t", vec![b'x'; 5 << 20]);
    producer.send(record).await.unwrap().await.unwrap();
    let received = receive(site.cluster.at(site.leader().await % 3 + 1), "q", "t").await;
    let size = received.record.unwrap().value.unwrap().len();
    assert_eq!((size, received.delivery_count), (5 << 20, 1));
}

#[apply(scenario!)]
async fn an_isolated_attempt_keeps_the_records_of_other_brokers_from_its_worker() {
    let site = Site::start(
        3,
        &[
            ("share.delivery.count.limit", "1"),
            ("share.record.lock.duration.ms", "1000"),
        ],
    )
    .await;
    site.cluster.topic("u", 1, 3).await;
    site.cluster.in_sync("u", 3).await;
    transfer(&site.cluster, "u", site.leader().await % 3 + 1).await;
    site.write(&["suspect"]).await;
    // The lock expires, which does not prove that the record is the cause.
    receive(site.cluster.at(1), "q", "t").await;
    let lock = [ConfigChange::set("share.record.lock.duration.ms", "60000")];
    site.admin.alter_queue_config("q", &lock).await.unwrap();
    let options = QueueOptions::new("q", "").topics(["t", "u"]);
    let worker = site.client.queue_consumer(options).await.unwrap();
    let suspect = next(&worker).await;
    site.send([ProducerRecord::value("u", "good")]).await;
    // This outlasts a reservation that is not renewed.
    assert!(
        timeout(Duration::from_secs(4), worker.next())
            .await
            .is_err()
    );
    suspect.accept().await.unwrap();
    accept(&worker, "good", 1).await;
}

#[apply(scenario!)]
async fn records_that_no_worker_has_seen_are_counted_in_new_partitions_and_topics() {
    let site = Site::start(1, &[]).await;
    site.write(&["a"]).await;
    let worker = site.worker().await;
    accept(&worker, "a", 1).await;
    worker.close().await;
    site.admin.delete_topic("t", false).await.unwrap();
    site.cluster.topic("t", 1, 1).await;
    let site = Site {
        client: connect(&site.cluster).await,
        ..site
    };
    site.write(&["b", "c", "d"]).await;
    site.trim(1).await;
    progress(&site.admin, |queue| {
        (queue.totals().lost, queue.lag) == (1, Some(2))
    })
    .await;
}

#[apply(scenario!)]
async fn a_slow_final_attempt_does_not_block_a_concurrent_worker() {
    let site = Site::start(1, &[("share.delivery.count.limit", "2")]).await;
    site.write(&["slow"]).await;
    let worker = site.worker().await;
    next(&worker).await.release().await.unwrap();
    let slow = next(&worker).await;
    site.write(&["next"]).await;
    accept(&worker, "next", 1).await;
    slow.accept().await.unwrap();
}

#[apply(scenario!)]
async fn a_call_that_was_not_polled_for_a_while_still_gets_its_record() {
    let site = Site::start(1, &[]).await;
    let worker = site.worker().await;
    let mut waiting = std::pin::pin!(worker.next());
    assert!(futures::poll!(&mut waiting).is_pending());
    site.write(&["a"]).await;
    // The client returns a record that stays in its buffer.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let record = timeout(TEST_TIMEOUT, waiting).await.unwrap().unwrap();
    assert_eq!((record.offset, record.delivery_count), (0, 1));
}

#[apply(scenario!)]
async fn a_call_whose_record_another_call_took_gets_the_next() {
    let site = Site::start(1, &[]).await;
    let worker = site.worker().await;
    let mut waiting = std::pin::pin!(worker.next());
    assert!(futures::poll!(&mut waiting).is_pending());
    site.write(&["a"]).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let held = next(&worker).await;
    site.write(&["b"]).await;
    let record = timeout(TEST_TIMEOUT, waiting).await.unwrap().unwrap();
    assert_eq!((held.offset, record.offset), (0, 1));
}

#[apply(scenario!)]
async fn a_queue_and_a_consumer_group_never_get_the_same_id() {
    let site = Site::start(3, &[]).await;
    let (admin, targets) = (
        &site.admin,
        [ResetTarget {
            topic: "t".to_owned(),
            partitions: Vec::new(),
            to: ResetTo::Earliest,
        }],
    );
    for number in 0..40 {
        let id = format!("both-{number}");
        let (queue, group) = tokio::join!(
            admin.reset_queue(&id, &targets, false),
            admin.reset_group_offsets(&id, &targets, false)
        );
        let errors = [queue.err(), group.err()].into_iter().flatten();
        let reasons: Vec<_> = errors.map(|error| error.reason()).collect();
        assert_eq!(reasons, [Some(Reason::WrongGroupType)], "{id}");
    }
}

#[apply(scenario!)]
async fn a_page_that_always_differs_is_sent_with_pauses() {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    let site = Site::start(1, &[]).await;
    site.write(&["a", "b"]).await;
    let worker = site.worker().await;
    // The page has this record's age in milliseconds.
    let _locked = next(&worker).await;
    let address = site.cluster.at(1).broker().http_addr();
    let mut stream = tcp(address).await.unwrap();
    let request = format!("GET /console/api/live/queues/q HTTP/1.1\r\nHost: {address}\r\n\r\n");
    let began = std::time::Instant::now();
    stream.write_all(request.as_bytes()).await.unwrap();
    let (mut lines, mut pages) = (BufReader::new(stream).lines(), 0);
    while pages < 6 {
        let line = timeout(TEST_TIMEOUT, lines.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        pages += usize::from(line.starts_with("event: page"));
    }
    // A lower bound holds on a machine of any speed.
    assert!(began.elapsed() >= Duration::from_secs(1));
}

#[apply(scenario!)]
async fn every_console_exports_a_large_record() {
    let site = Site::start(3, &[]).await;
    let limit = [ConfigChange::set("max.message.bytes", "10000000")];
    site.admin.alter_config("t", &limit, false).await.unwrap();
    let value = "a".repeat(5_000_000);
    until("the leader accepts the record", async || {
        let producer = site
            .client
            .producer(ProducerOptions::default())
            .await
            .ok()?;
        producer
            .send(ProducerRecord::value("t", value.clone()))
            .await
            .ok()?
            .await
            .ok()
    })
    .await;
    for broker in site.cluster.up() {
        let (status, body) = broker.http("/console/api/topics/t/records/0/0").await;
        assert!(status == 200 && body.len() > value.len(), "{body:.200}");
    }
}
