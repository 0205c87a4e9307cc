//! Applications that use Kafka's protocol, and treat its responses as Kafka's Java client does.
//!
//! Real clients cannot run in the simulation, so these send the requests themselves. `tests/kafka` runs the real ones.

mod consumer;
pub(super) mod records;
mod router;
pub(super) mod transactions;

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use timberline_kafka::Code;
use timberline_kafka::messages::{offset_fetch, produce};
use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};

use self::router::{Router, Target};
use super::context::{Attempt, pick, retry};

pub(super) const PORT: u16 = 9092;
const PARTITIONS: [i32; 2] = [0, 1];

/// The errors after which clients look for a partition's leader and try again.
const LEADER_ERRORS: &[Code] = &[
    Code::UnknownTopicOrPartition,
    Code::LeaderNotAvailable,
    Code::NotLeaderOrFollower,
    Code::RequestTimedOut,
    Code::NotEnoughReplicas,
    Code::KafkaStorageError,
    Code::FencedLeaderEpoch,
    Code::UnknownLeaderEpoch,
    Code::OffsetNotAvailable,
];
/// The errors after which clients look for a coordinator and try again.
const COORDINATOR_ERRORS: &[Code] = &[
    Code::UnknownTopicOrPartition,
    Code::RequestTimedOut,
    Code::CoordinatorLoadInProgress,
    Code::CoordinatorNotAvailable,
    Code::NotCoordinator,
    Code::ConcurrentTransactions,
    Code::UnstableOffsetCommit,
];

/// Fails the attempt after a retriable error, and the run after any other.
#[track_caller]
fn check(number: i16, retriable: &[Code]) -> Attempt {
    let code = *Code::ALL
        .iter()
        .find(|code| code.number() == number)
        .unwrap();
    if code == Code::None {
        return Ok(());
    }
    assert!(
        retriable.contains(&code),
        "a Kafka client must never get {code:?} here"
    );
    Err(format!("{code:?}").into())
}

fn batch(
    values: impl IntoIterator<Item = String>,
    stamp: ProducerStamp,
    transactional: bool,
) -> Bytes {
    let now = timberline_runtime::wall_time()
        .duration_since(UNIX_EPOCH)
        .unwrap();
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional,
        ..BatchOptions::default()
    });
    for (value, timestamp) in values.into_iter().zip(now.as_millis() as i64..) {
        builder
            .append(timestamp, None, Some(value.as_bytes()), &[])
            .unwrap();
    }
    builder.build(Some(stamp)).unwrap().into_bytes()
}

fn produce_request(
    topic: &str,
    batches: impl IntoIterator<Item = (i32, Bytes)>,
) -> produce::Request {
    let data = |(index, batch)| produce::PartitionProduceData {
        index,
        records: Some(batch),
    };
    produce::Request {
        transactional_id: None,
        acks: -1,
        timeout_ms: pick(&[250, 2000]),
        topic_data: vec![produce::TopicProduceData {
            name: topic.to_owned(),
            partition_data: batches.into_iter().map(data).collect(),
            ..Default::default()
        }],
    }
}

/// A group's offset for partition 0, once no transaction may change it. -1 if it has none.
async fn committed_offset(router: &mut Router<'_>, group: &str, topic: &str) -> i64 {
    let request = offset_fetch::Request {
        group_id: group.to_owned(),
        topics: Some(vec![offset_fetch::OffsetFetchRequestTopic {
            name: topic.to_owned(),
            partition_indexes: vec![0],
        }]),
        require_stable: true,
        ..Default::default()
    };
    retry("a Kafka client gets its offset", async || {
        let read = |response: offset_fetch::Response| {
            check(response.error_code, COORDINATOR_ERRORS)?;
            let partition = &response.topics[0].partitions[0];
            check(partition.error_code, COORDINATOR_ERRORS).map(|()| partition.committed_offset)
        };
        router.call(Target::Group(group), &request, 7, read).await
    })
    .await
}
