//! Transactions, as Kafka's older clients write them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_broker::config::{ByteSize, Span};
use timberline_kafka::Code;
use timberline_kafka::messages::{
    describe_producers, describe_transactions, find_coordinator, list_transactions, produce,
};
use timberline_storage::disk::FaultDisk;
use timberline_test_cluster::until;

use super::client::Client;
pub(super) use super::client::transactions::ID;
use super::client::transactions::writing;
use crate::e2e::support::{TestBroker, batch};

pub(super) async fn start() -> (TestBroker, Client) {
    start_with(TestBroker::start().await).await
}

pub(super) async fn start_with(broker: TestBroker) -> (TestBroker, Client) {
    let client = connect(&broker).await;
    (broker, client)
}

/// Creates the topic, and waits for the coordinator.
pub(super) async fn connect(broker: &TestBroker) -> Client {
    broker.topic("t", 2, &[]).await;
    let mut client = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let find = find_coordinator::Request {
        key_type: 1,
        coordinator_keys: vec![ID.to_owned()],
        ..find_coordinator::Request::default()
    };
    while client.call(&find, 4).await.coordinators[0].error_code != 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    client
}

#[tokio::test]
async fn readers_of_committed_records_see_a_transaction_when_it_has_ended() {
    let (_broker, mut kafka) = start().await;
    let producer = kafka.begin_producer().await;
    let not_added = kafka.write(producer, 0).await;
    assert_ne!(not_added, 0, "a partition that no transaction has");
    assert_eq!(kafka.add(producer, 0).await, 0);
    assert_eq!(kafka.write(producer, 0).await, 0);
    assert_eq!(kafka.committed().await, (0, vec![], false));

    // The admin APIs list the transaction.
    let list = list_transactions::Request {
        state_filters: vec!["Ongoing".to_owned(), "Odd".to_owned()],
        ..list_transactions::Request::default()
    };
    let response = kafka.call(&list, 1).await;
    assert_eq!(response.unknown_state_filters, ["Odd"]);
    assert_eq!(response.transaction_states[0].transactional_id, ID);
    let describe = describe_transactions::Request {
        transactional_ids: vec![ID.to_owned(), "nobody".to_owned()],
    };
    let response = kafka.call(&describe, 0).await.transaction_states;
    let topics = &response[0].topics;
    assert_eq!(
        (topics[0].topic.as_str(), &topics[0].partitions),
        ("t", &vec![0])
    );
    assert_eq!(
        (response[0].producer_id, response[0].producer_epoch),
        producer
    );
    let unknown = Code::TransactionalIdNotFound.number();
    assert_eq!(response[1].error_code, unknown);

    assert_eq!(kafka.end(producer, true).await, 0);
    assert_eq!(kafka.committed().await, (2, vec![], true));
    let long = list_transactions::Request {
        duration_filter: 0,
        ..list_transactions::Request::default()
    };
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(kafka.call(&long, 1).await.transaction_states.len(), 1);
    let longer = list_transactions::Request {
        duration_filter: 3_600_000,
        ..long
    };
    assert_eq!(kafka.call(&longer, 1).await.transaction_states.len(), 0);

    // The next transaction is aborted, and fetch responses identify the records to skip.
    assert_eq!(kafka.add(producer, 0).await, 0);
    assert_eq!(kafka.write(producer, 1).await, 0);
    assert_eq!(kafka.end(producer, false).await, 0);
    assert_eq!(kafka.committed().await, (4, vec![2], true));
}

#[tokio::test]
async fn a_producer_that_was_replaced_can_do_nothing_more() {
    let (_broker, mut kafka) = start().await;
    let first = kafka.begin_producer().await;
    assert_eq!(kafka.add(first, 0).await, 0);
    assert_eq!(kafka.write(first, 0).await, 0);
    let second = kafka.begin_producer().await;
    assert!(second.0 != first.0 || second.1 > first.1);
    // The old producer's open transaction is aborted.
    assert_eq!(kafka.committed().await, (2, vec![0], true));
    let fenced = Code::ProducerFenced.number();
    assert_eq!(kafka.add(first, 0).await, fenced);
    assert_eq!(kafka.end(first, true).await, fenced);
    assert_ne!(kafka.write(first, 1).await, 0);
    assert_eq!(kafka.add(second, 1).await, 0);
    assert_eq!(kafka.end(second, true).await, 0);
}

#[tokio::test]
async fn partitions_of_one_request_join_a_transaction_together() {
    let (_broker, mut kafka) = start().await;
    let producer = kafka.begin_producer().await;
    let mut request = writing(producer, 0);
    let data = &mut request.topic_data[0].partition_data;
    // The topic has no partition 2.
    for index in [1, 2] {
        let records = data[0].records.clone();
        data.push(produce::PartitionProduceData { index, records });
    }
    assert_eq!(kafka.add(producer, 0).await, 0);
    let unknown = Code::UnknownTopicOrPartition.number();
    // Only the newer Produce version adds partition 1 to the transaction implicitly.
    for (version, code) in [(11, Code::TransactionAbortable.number()), (12, 0)] {
        let response = kafka.call(&request, version).await;
        let response = response.responses[0].partition_responses.iter();
        let codes: Vec<i16> = response.map(|entry| entry.error_code).collect();
        assert_eq!(codes, [code, code, unknown]);
    }
    let describe = describe_transactions::Request {
        transactional_ids: vec![ID.to_owned()],
    };
    let response = kafka.call(&describe, 0).await.transaction_states;
    assert_eq!(response[0].topics[0].partitions, [0, 1]);
    assert_eq!(kafka.end(producer, true).await, 0);
    assert_eq!(kafka.committed().await, (2, vec![], true));
}

#[tokio::test]
async fn more_transactions_time_out_than_are_aborted_at_once() {
    const IDS: i64 = 700;
    let (mut broker, mut kafka) = start().await;
    for number in 0..IDS {
        let id = number.to_string();
        let producer = kafka.begin_as(&id, 3_000).await;
        assert_eq!(kafka.add_as(&id, producer, 0).await, 0);
    }
    drop(kafka);
    broker.restart().await;
    until("a marker of each", async || {
        (broker.offsets("t").await == (0, IDS)).then_some(())
    })
    .await;
}

/// Fills the disk and partition 0's reserved space.
async fn fill_partition(disk: &FaultDisk, kafka: &mut Client) {
    disk.set_capacity(Some(0));
    while kafka.put("t", batch(&[""], None)).await.0 == 0 {}
}

/// Fills the disk and a coordinator log's reserved space, using one of that coordinator's
/// transactional IDs.
async fn fill_coordinator(disk: &FaultDisk, kafka: &mut Client, id: &str) {
    disk.set_capacity(Some(0));
    while kafka.init(id, 60_000).await.error_code == 0 {}
    // The coordinator replays its log.
    let describe = describe_transactions::Request {
        transactional_ids: vec![id.to_owned()],
    };
    succeeds(async || kafka.call(&describe, 0).await.transaction_states[0].error_code).await;
}

pub(super) async fn succeeds(mut call: impl AsyncFnMut() -> i16) {
    until("an answer without an error", async || {
        (call().await == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn each_step_that_finds_the_disk_full_can_be_repeated() {
    let disk = FaultDisk::new(1);
    let (broker, mut kafka) = start_with(crate::e2e::disk::on(&disk).await).await;
    kafka.await_coordinator("g").await;
    // The low bits of a producer ID identify its coordinator.
    let coordinator = kafka.begin_producer().await.0 % 16;
    let mut other = 0;
    while kafka.begin_as(&other.to_string(), 60_000).await.0 % 16 != coordinator {
        other += 1;
    }
    let other = other.to_string();
    let again = Code::CoordinatorNotAvailable.number();

    fill_coordinator(&disk, &mut kafka, &other).await;
    assert_eq!(kafka.init(ID, 60_000).await.error_code, again);
    disk.set_capacity(None);
    let producer = kafka.begin_producer().await;

    fill_coordinator(&disk, &mut kafka, &other).await;
    assert_eq!(kafka.add(producer, 0).await, again);
    disk.set_capacity(None);
    succeeds(async || kafka.add(producer, 0).await).await;

    fill_partition(&disk, &mut kafka).await;
    let (_, first) = broker.offsets("t").await;
    assert_eq!(
        kafka.write(producer, 0).await,
        Code::KafkaStorageError.number()
    );
    disk.set_capacity(None);
    assert_eq!(kafka.write(producer, 0).await, 0);

    succeeds(async || kafka.commit_offset_of(producer).await).await;
    disk.set_capacity(Some(0));
    let mut rejected = 0;
    while rejected == 0 {
        rejected = kafka.commit_offset_of(producer).await;
    }
    assert_eq!(rejected, again);
    disk.set_capacity(None);
    succeeds(async || kafka.commit_offset_of(producer).await).await;

    // The disk is full when the decision is logged.
    fill_coordinator(&disk, &mut kafka, &other).await;
    assert_eq!(kafka.end(producer, true).await, again);
    assert_eq!(kafka.committed().await.0, first);
    disk.set_capacity(None);
    kafka.begin_as(&other, 60_000).await;

    // The disk is full when the marker is written: the decision stands, and readers wait.
    fill_partition(&disk, &mut kafka).await;
    let (_, marker) = broker.offsets("t").await;
    assert_eq!(kafka.end(producer, true).await, 0);
    assert_eq!(kafka.committed().await.0, first);
    disk.set_capacity(None);
    succeeds(async || kafka.add(producer, 1).await).await;
    assert_eq!(kafka.committed().await, (marker + 1, vec![], true));
}

#[tokio::test]
async fn an_end_need_not_wait_for_its_markers() {
    /// Half of the time that a response is delayed when a transaction marker cannot be written.
    const PROMPT_RESPONSE_MAX: Duration = Duration::from_millis(500);
    let disk = FaultDisk::new(1);
    let broker = TestBroker::on(Arc::new(disk.clone()), "/data".into(), None, |config| {
        config.storage.journal_bytes = ByteSize(4 << 20);
        config.log.housekeeping_interval = Span(200);
        config.kafka.wait_for_markers = false;
    });
    let (broker, mut kafka) = start_with(broker.await).await;
    let producer = kafka.begin_producer().await;
    assert_eq!(kafka.add(producer, 0).await, 0);
    let mut sequence = 0;
    // Retry, because a busy machine may occasionally be this slow.
    until("an answer that was not held", async || {
        let (_, first) = broker.offsets("t").await;
        assert_eq!(kafka.write(producer, sequence).await, 0);
        sequence += 1;
        fill_partition(&disk, &mut kafka).await;
        let (_, marker) = broker.offsets("t").await;
        let started_at = Instant::now();
        assert_eq!(kafka.end(producer, true).await, 0);
        let elapsed = started_at.elapsed();
        assert_eq!(kafka.committed().await.0, first);
        disk.set_capacity(None);
        // The next transaction begins after the marker.
        succeeds(async || kafka.add(producer, 0).await).await;
        assert_eq!(kafka.committed().await, (marker + 1, vec![], true));
        (elapsed < PROMPT_RESPONSE_MAX).then_some(())
    })
    .await;
}

/// The expected codes are those of Kafka 4.3.1.
#[tokio::test]
async fn a_timeout_fences_the_producer() {
    let (broker, mut kafka) = start().await;
    let producer = kafka.begin_as(ID, 1).await;
    assert_eq!(kafka.add(producer, 0).await, 0);
    until("the abort marker", async || {
        (broker.offsets("t").await == (0, 1)).then_some(())
    })
    .await;
    for version in [7, 11, 12] {
        let response = kafka.call(&writing(producer, 0), version).await;
        let code = response.responses[0].partition_responses[0].error_code;
        assert_eq!(code, Code::InvalidProducerEpoch.number(), "v{version}");
    }
    assert_eq!(kafka.add(producer, 1).await, Code::ProducerFenced.number());
    assert_eq!(
        kafka.end(producer, true).await,
        Code::ProducerFenced.number()
    );
}

#[tokio::test]
async fn a_producer_continues_after_its_state_in_a_partition_expired() {
    let broker = TestBroker::with(|config| {
        config.log.producer_expiry = Span(1_000);
        config.log.housekeeping_interval = Span(100);
    });
    let (_broker, mut kafka) = start_with(broker.await).await;
    let producer = kafka.begin_producer().await;
    let describe = describe_producers::Request {
        topics: vec![describe_producers::TopicRequest {
            name: "t".to_owned(),
            partition_indexes: vec![0],
        }],
    };
    for sequence in 0..2 {
        until("no producer state", async || {
            let response = kafka.call(&describe, 0).await;
            let producers = &response.topics[0].partitions[0].active_producers;
            producers.is_empty().then_some(())
        })
        .await;
        assert_eq!(kafka.add(producer, 0).await, 0);
        assert_eq!(kafka.write(producer, sequence).await, 0);
        assert_eq!(kafka.end(producer, true).await, 0);
    }
    assert_eq!(kafka.committed().await, (4, vec![], true));
}
