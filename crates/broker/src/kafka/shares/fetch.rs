//! ShareFetch and ShareAcknowledge.
//!
//! A fetch returns as soon as it has any record or the results of acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use timberline_kafka::messages::share_acknowledge::{
    self as acknowledge, LeaderIdAndEpoch, NodeEndpoint,
};
use timberline_kafka::messages::share_fetch as fetch;
use timberline_kafka::{Code, Records};
use timberline_proto::error::ApiError;
use timberline_service::{Flow, MetadataRetry, QueueFetch, QueueLimits, QueueWorker};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::acknowledgements::{self, Intent, acknowledgement_code, partition_code};
use super::sessions::{self, CLOSE_EPOCH, OPEN_EPOCH, Rejection, rejection};
use crate::kafka::fetch::throttle;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// Upper bounds on a request's `max_wait_ms` and `max_bytes`.
const WAIT_MAX: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// A throttled request is held at least this long, because some clients ignore the throttle time.
const THROTTLED_WAIT_MIN: Duration = Duration::from_millis(500);
/// The acquire mode in which `MaxRecords` is rounded up to whole batches.
const BATCH_OPTIMIZED: i8 = 0;
/// Maximum number of partitions that a request names.
const PARTITIONS_MAX: usize = 10_000;

/// The leaders that errors name.
#[derive(Default)]
struct Leaders(BTreeSet<i32>);

impl Leaders {
    fn hint(&mut self, cause: &ApiError, hint: &mut LeaderIdAndEpoch) {
        if let Some((leader_id, leader_epoch)) = error::leader_in(cause) {
            self.0.insert(leader_id);
            *hint = LeaderIdAndEpoch {
                leader_id,
                leader_epoch,
            };
        }
    }

    fn endpoints(self, client: &Client) -> Vec<NodeEndpoint> {
        let endpoints = self.0.into_iter().filter_map(|id| client.endpoint_of(id));
        let endpoints = endpoints.map(|endpoint| NodeEndpoint {
            node_id: endpoint.id,
            host: endpoint.host,
            port: endpoint.port,
            rack: endpoint.rack,
        });
        endpoints.collect()
    }
}

fn by_topic<P>(partitions: BTreeMap<(Uuid, i32), P>) -> BTreeMap<Uuid, Vec<P>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for ((topic, _), partition) in partitions {
        topics.entry(topic).or_default().push(partition);
    }
    topics
}

fn intent(epoch: i32, may_renew: bool) -> Intent {
    Intent {
        may_renew,
        closes: epoch == CLOSE_EPOCH,
    }
}

fn invalid(message: &str) -> Rejection {
    (Code::InvalidRequest, message.to_owned())
}

fn named(topics: &[acknowledge::AcknowledgeTopic]) -> Result<Vec<(Uuid, i32)>, Rejection> {
    let keys = topics.iter().flat_map(|topic| {
        topic
            .partitions
            .iter()
            .map(|at| (topic.topic_id, at.partition_index))
    });
    let keys: Vec<_> = keys.take(PARTITIONS_MAX + 1).collect();
    match keys.len() <= PARTITIONS_MAX {
        true => Ok(keys),
        false => Err(invalid("the request has too many partitions")),
    }
}

/// Locks records within the client's quota.
async fn acquire(
    client: &Client,
    worker: &mut QueueWorker,
    request: &fetch::Request,
    may_wait: bool,
) -> Result<QueueFetch, ApiError> {
    let (session, started) = (&client.session, Instant::now());
    let wait = Duration::from_millis(request.max_wait_ms.max(0) as u64).min(WAIT_MAX);
    let (wait, quota_wait) = match may_wait {
        true => (wait, wait.max(THROTTLED_WAIT_MIN)),
        false => (Duration::ZERO, Duration::ZERO),
    };
    // A client that holds records must be able to acknowledge them soon.
    // It sends acknowledgements only after its outstanding fetch has returned.
    let quota_wait = if worker.holds_records() {
        quota_wait.min(THROTTLED_WAIT_MIN)
    } else {
        quota_wait
    };
    if timeout(
        quota_wait,
        session.await_quota(Flow::Consume, client.name()),
    )
    .await
    .is_err()
    {
        return Ok(Vec::new());
    }
    let max_bytes = usize::try_from(request.max_bytes)
        .unwrap_or(0)
        .min(RESPONSE_BYTES_MAX);
    // As in Kafka, the first batch may exceed `max_bytes`, but a limit of zero returns no records.
    let max_records = if max_bytes > 0 {
        request.max_records
    } else {
        0
    };
    let mut retry = MetadataRetry::default();
    loop {
        let limits = QueueLimits {
            max_records: max_records.into(),
            completes_batches: request.share_acquire_mode == BATCH_OPTIMIZED,
            max_bytes: max_bytes.min(session.fetch_bytes_max(client.name())),
            wait: wait.saturating_sub(started.elapsed()),
        };
        let fetched = worker.fetch(session, limits).await?;
        let error = fetched
            .first()
            .and_then(|(_, result)| result.as_ref().err());
        let error = error.filter(|_| fetched.iter().all(|(_, result)| result.is_err()));
        match error.cloned() {
            Some(error) if retry.prepare(session, error.clone()).await.is_ok() => {}
            _ => return Ok(fetched),
        }
    }
}

async fn try_fetch(
    client: &Client,
    mut request: fetch::Request,
) -> Result<fetch::Response, Rejection> {
    let (session, epoch) = (&client.session, request.share_session_epoch);
    let key = sessions::key(session, request.group_id.take(), request.member_id.take())?;
    let limits = [
        request.max_wait_ms,
        request.min_bytes,
        request.max_bytes,
        request.max_records,
    ];
    if request.is_renew_ack && limits != [0; 4] {
        return Err(invalid("a fetch that renews locks must have zero limits"));
    }
    if !(0..=1).contains(&request.share_acquire_mode) {
        return Err(invalid("the acquire mode is unknown"));
    }
    let mut all = request.topics.iter().flat_map(|topic| &topic.partitions);
    let acknowledges = all.any(|partition| !partition.acknowledgement_batches.is_empty());
    let named = named(&request.topics)?;
    let mut share = match epoch {
        OPEN_EPOCH if acknowledges => {
            return Err(invalid("a new session cannot acknowledge records"));
        }
        OPEN_EPOCH => client.share_sessions.open(session, &key).await?,
        _ => client.share_sessions.resume(&key, epoch).await?,
    };
    let worker = &mut share.worker;
    let (mut partitions, mut leaders) = (
        BTreeMap::<_, fetch::PartitionData>::new(),
        Leaders::default(),
    );
    for key in named {
        worker.add(key.0, key.1).map_err(rejection)?;
        partitions.entry(key).or_default();
    }
    for topic in &request.forgotten_topics_data {
        topic
            .partitions
            .iter()
            .for_each(|number| worker.forget(topic.topic_id, *number));
    }
    for (key, result) in acknowledgements::apply(
        session,
        worker,
        &request.topics,
        intent(epoch, request.is_renew_ack),
    )
    .await
    {
        if let (Err(cause), Some(partition)) = (result, partitions.get_mut(&key)) {
            leaders.hint(&cause, &mut partition.current_leader);
            partition.acknowledge_error_code = acknowledgement_code(&cause).number();
            partition.acknowledge_error_message = Some(cause.message);
        }
    }
    let fetched = match epoch {
        CLOSE_EPOCH => {
            worker.close().await;
            Vec::new()
        }
        _ if request.is_renew_ack => Vec::new(),
        _ => acquire(client, worker, &request, !acknowledges)
            .await
            .map_err(rejection)?,
    };
    let mut bytes = 0;
    for (key, result) in fetched {
        let partition = partitions.entry(key).or_default();
        match result {
            Ok(locked) => {
                partition.records = Records(locked.batches());
                bytes += partition
                    .records
                    .0
                    .iter()
                    .map(|batch| batch.len())
                    .sum::<usize>();
                let ranges = locked.ranges().iter().map(|range| fetch::AcquiredRecords {
                    first_offset: range.offsets.start,
                    last_offset: range.offsets.end - 1,
                    delivery_count: i16::try_from(range.attempt).unwrap_or(i16::MAX),
                });
                partition.acquired_records = ranges.collect();
            }
            Err(cause) => {
                leaders.hint(&cause, &mut partition.current_leader);
                partition.error_code = partition_code(&cause).number();
                partition.error_message = Some(cause.message);
            }
        }
    }
    partitions
        .iter_mut()
        .for_each(|(key, partition)| partition.partition_index = key.1);
    session.count_bytes(0, bytes);
    let topics = by_topic(partitions).into_iter();
    Ok(fetch::Response {
        throttle_time_ms: throttle(session.charge_quota(Flow::Consume, client.name(), bytes)),
        acquisition_lock_timeout_ms: session.queue_settings(&key.0).lock_ms as i32,
        responses: topics
            .map(
                |(topic_id, partitions)| fetch::ShareFetchableTopicResponse {
                    topic_id,
                    partitions,
                },
            )
            .collect(),
        node_endpoints: leaders.endpoints(client),
        ..fetch::Response::default()
    })
}

pub(in crate::kafka) async fn fetch(
    client: &Client,
    request: fetch::Request,
    _: i16,
) -> HandlerResult<fetch::Response> {
    Ok(try_fetch(client, request)
        .await
        .unwrap_or_else(|(code, message)| fetch::Response {
            error_code: code.number(),
            error_message: Some(message),
            ..fetch::Response::default()
        }))
}

async fn try_acknowledge(
    client: &Client,
    request: acknowledge::Request,
) -> Result<acknowledge::Response, Rejection> {
    let (session, epoch) = (&client.session, request.share_session_epoch);
    let key = sessions::key(session, request.group_id, request.member_id)?;
    let success = |key: (Uuid, i32)| {
        let partition = acknowledge::PartitionData {
            partition_index: key.1,
            ..acknowledge::PartitionData::default()
        };
        (key, partition)
    };
    let mut partitions: BTreeMap<_, _> = named(&request.topics)?.into_iter().map(success).collect();
    let mut share = client.share_sessions.resume(&key, epoch).await?;
    let mut leaders = Leaders::default();
    for (key, result) in acknowledgements::apply(
        session,
        &share.worker,
        &request.topics,
        intent(epoch, request.is_renew_ack),
    )
    .await
    {
        if let (Err(cause), Some(partition)) = (result, partitions.get_mut(&key)) {
            leaders.hint(&cause, &mut partition.current_leader);
            partition.error_code = acknowledgement_code(&cause).number();
            partition.error_message = Some(cause.message);
        }
    }
    if epoch == CLOSE_EPOCH {
        share.worker.close().await;
    }
    let topics = by_topic(partitions).into_iter();
    Ok(acknowledge::Response {
        acquisition_lock_timeout_ms: session.queue_settings(&key.0).lock_ms as i32,
        responses: topics
            .map(
                |(topic_id, partitions)| acknowledge::ShareAcknowledgeTopicResponse {
                    topic_id,
                    partitions,
                },
            )
            .collect(),
        node_endpoints: leaders.endpoints(client),
        ..acknowledge::Response::default()
    })
}

pub(in crate::kafka) async fn acknowledge(
    client: &Client,
    request: acknowledge::Request,
    _: i16,
) -> HandlerResult<acknowledge::Response> {
    Ok(try_acknowledge(client, request)
        .await
        .unwrap_or_else(|(code, message)| acknowledge::Response {
            error_code: code.number(),
            error_message: Some(message),
            ..acknowledge::Response::default()
        }))
}
