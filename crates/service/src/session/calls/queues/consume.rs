//! `Receive` and `Acknowledge`, which any broker forwards to the partitions' leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use rand::seq::SliceRandom;
use timberline_base::api_errors;
use timberline_base::lifecycle::Phase;
use timberline_peer::CALL_BYTES_MAX;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    AcknowledgeRequest, AcknowledgeResponse, AcknowledgeResult, AcknowledgeType, Acknowledgement,
    FetchOnceRequest, ReceiveRequest, ReceiveResponse,
};
use timberline_state::metadata::plan::QUEUE_OPERATIONS_LEVEL;
use timberline_state::metadata::table::topic_id;
use timberline_state::queues::delivery::{Holder, NotHeld, Outcome};
use timberline_state::queues::settings::DELAY_MS_MAX;
use tokio::time::Instant;
use uuid::Uuid;

use super::{check_id, named};
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::outcomes::Outcomes;
use crate::session::queue_worker::not_held;
use crate::session::{Flow, MetadataRetry, Operation, QueueLimits, Session};

const RECORDS_MAX: i32 = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// A larger response does not fit into a peer call.
const FORWARDED_BYTES_MAX: usize = CALL_BYTES_MAX - (1 << 10);
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How long a call waits at one of several leaders before it tries the next.
const TURN: Duration = Duration::from_millis(200);
const ACKNOWLEDGEMENTS_MAX: usize = 10_000;

pub(in crate::session::calls) async fn receive(
    session: &Session,
    request: ReceiveRequest,
) -> Result<ReceiveResponse, ApiError> {
    let (0.., Ok(wait_ms)) = (request.max_records, u64::try_from(request.max_wait_ms)) else {
        return Err(ApiError::invalid(
            "max_records",
            "max_records and max_wait_ms must not be negative",
        ));
    };
    let wait = Duration::from_millis(wait_ms).min(WAIT_MAX);
    if session.is_from_peer() {
        return receive_locally(session, &request, wait).await;
    }
    session.await_quota(Flow::Consume, "").await;
    session
        .open_queue(&request.group_id, std::slice::from_ref(&request.topic))
        .await?;
    let (topology, deadline) = (&session.node.topology, Instant::now() + wait);
    // The first round does not wait, so that an idle leader does not hide another's records.
    let mut is_first_round = true;
    loop {
        let topic = session.topic(Operation::Read, Some(&named(&request.topic)))?;
        let numbers = 0..topic.partition_count() as i32;
        let leaders = numbers.filter_map(|number| topology.leader_of(topic.id, number));
        // A broker that leads more partitions comes first more often.
        let (mut leaders, mut seen) = (Vec::from_iter(leaders.map(|at| at.1)), BTreeSet::new());
        leaders.shuffle(&mut rand::rng());
        leaders.retain(|leader| seen.insert(*leader));
        let mut failure = Some(topology.not_leader(topic.id, 0, None));
        for &leader in &leaders {
            let left = deadline.saturating_duration_since(Instant::now());
            let wait = match leaders.len() {
                1 => left,
                _ if is_first_round => Duration::ZERO,
                _ => left.min(TURN),
            };
            match receive_at(session, leader, &request, wait).await {
                Ok(response) if response.records.is_empty() => failure = None,
                Ok(response) => {
                    session.charge_quota(Flow::Consume, "", response.encoded_len());
                    return Ok(response);
                }
                Err(error) if error.reason.is_some_and(Reason::is_retriable) => {
                    failure = failure.and(Some(error));
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(error) = failure {
            return Err(error);
        }
        if Instant::now() >= deadline {
            return Ok(ReceiveResponse::default());
        }
        drop(session.begin()?);
        is_first_round = false;
    }
}

async fn receive_at(
    session: &Session,
    leader: i32,
    request: &ReceiveRequest,
    wait: Duration,
) -> Result<ReceiveResponse, ApiError> {
    let node = &session.node;
    if leader == node.topology.me() {
        return receive_locally(session, request, wait).await;
    }
    // Without a permit for a long poll, the call waits here instead.
    let permit = node.forwarded_polls.try_acquire().ok();
    let forwarded = ReceiveRequest {
        max_wait_ms: permit.as_ref().map_or(0, |_| wait.as_millis() as i64),
        ..request.clone()
    };
    let mut response = tokio::select! {
        response = session.forward_to_broker(leader, &forwarded, wait + LEADER_RESPONSE_TIMEOUT) => response?,
        () = node.lifecycle.reached(Phase::Draining) => return Err(api_errors::draining()),
    };
    for large in response.records.iter_mut().filter(|at| at.record.is_none()) {
        let receipt = pb::Receipt::decode(large.receipt.clone()).unwrap_or_default();
        let fetch = FetchOnceRequest {
            topic: Some(named(&large.topic)),
            partition: large.partition,
            offset: receipt.offset,
            // The job is already locked, even if the topic's delay has grown since.
            include_withheld: true,
            isolation: timberline_proto::v1::Isolation::ReadUncommitted.into(),
            ..FetchOnceRequest::default()
        };
        let record = session
            .record_in_parts(leader, fetch, LEADER_RESPONSE_TIMEOUT)
            .await?;
        large.record = record.filter(|record| record.offset == receipt.offset);
    }
    // The lock of a record that was deleted meanwhile expires.
    response.records.retain(|at| at.record.is_some());
    if permit.is_none() && response.records.is_empty() {
        tokio::time::sleep(wait.min(TURN)).await;
    }
    Ok(response)
}

async fn receive_locally(
    session: &Session,
    request: &ReceiveRequest,
    wait: Duration,
) -> Result<ReceiveResponse, ApiError> {
    let mut worker = session.worker_for(&request.group_id, "", vec![request.topic.clone()])?;
    worker.keep_locks();
    worker.start_at_random();
    let limits = QueueLimits {
        max_records: request.max_records.clamp(1, RECORDS_MAX).into(),
        completes_batches: false,
        max_bytes: BYTES_MAX.min(session.fetch_bytes_max("")),
        wait,
    };
    let records = worker.receive(session, limits).await?;
    let mut response = ReceiveResponse { records };
    if !session.is_from_peer() || response.encoded_len() <= FORWARDED_BYTES_MAX {
        return Ok(response);
    }
    if session.node.metadata.table().feature_level() >= QUEUE_OPERATIONS_LEVEL {
        // Only the first record may exceed the limit on bytes. The caller fetches it in parts.
        response
            .records
            .iter_mut()
            .take(1)
            .for_each(|large| large.record = None);
        return Ok(response);
    }
    let returned = response.records.into_iter().map(|record| Acknowledgement {
        receipt: record.receipt,
        r#type: AcknowledgeType::Return.into(),
        ..Acknowledgement::default()
    });
    let request = AcknowledgeRequest {
        group_id: request.group_id.clone(),
        acknowledgements: returned.collect(),
    };
    Box::pin(acknowledge(session, request)).await?;
    let message = format!(
        "the next record is too large to be forwarded; call Receive at broker {}, or use Consume",
        session.node.topology.me()
    );
    Err(ApiError::new(Reason::RecordTooLarge, message))
}

fn parse(acknowledgement: &Acknowledgement) -> Result<(Uuid, pb::Receipt, Outcome), ApiError> {
    let receipt = pb::Receipt::decode(acknowledgement.receipt.clone()).ok();
    let receipt = receipt.filter(|receipt| (0..i64::MAX).contains(&receipt.offset));
    let receipt = receipt.and_then(|receipt| Some((topic_id(&receipt.topic_id)?, receipt)));
    let (topic, receipt) =
        receipt.ok_or_else(|| ApiError::invalid("receipt", "the receipt is malformed"))?;
    let outcome = match (acknowledgement.r#type(), acknowledgement.delay_ms) {
        (AcknowledgeType::Accept, _) => Outcome::Accept,
        (AcknowledgeType::Release, None) if acknowledgement.is_interrupted => Outcome::Abandon,
        (AcknowledgeType::Release, Some(ms)) if !(0..=DELAY_MS_MAX.into()).contains(&ms) => {
            return Err(ApiError::invalid(
                "delay_ms",
                "the delay must be from 0 to 7 days",
            ));
        }
        (AcknowledgeType::Release, delay_ms) => {
            Outcome::release(delay_ms.map(|ms| ms as u32), &acknowledgement.reason)
        }
        (AcknowledgeType::Reject, _) => Outcome::reject(&acknowledgement.reason),
        (AcknowledgeType::Renew, _) => Outcome::Renew,
        (AcknowledgeType::Return, _) => Outcome::Return,
        (AcknowledgeType::Unspecified, _) => {
            return Err(ApiError::invalid("type", "the acknowledgement has no type"));
        }
    };
    Ok((topic, receipt, outcome))
}

/// An acknowledgement's index in the request, its receipt and its outcome.
type Item = (usize, pb::Receipt, Outcome);

pub(in crate::session::calls) async fn acknowledge(
    session: &Session,
    request: AcknowledgeRequest,
) -> Result<AcknowledgeResponse, ApiError> {
    check_id(&request.group_id)?;
    if request.acknowledgements.len() > ACKNOWLEDGEMENTS_MAX {
        let message = format!("a request can have at most {ACKNOWLEDGEMENTS_MAX} acknowledgements");
        return Err(ApiError::invalid("acknowledgements", message));
    }
    let mut outcomes = Outcomes::new(request.acknowledgements.len());
    let mut by_partition = BTreeMap::<(Uuid, i32), Vec<Item>>::new();
    for (index, acknowledgement) in request.acknowledgements.iter().enumerate() {
        match parse(acknowledgement) {
            Ok((topic, receipt, outcome)) => {
                let items = by_partition.entry((topic, receipt.partition)).or_default();
                items.push((index, receipt, outcome));
            }
            Err(error) => outcomes.fail(&[index], &error),
        }
    }
    let request = &request;
    let calls = by_partition.iter().map(|(key, items)| async move {
        let error = match acknowledge_locally(session, &request.group_id, *key, items).await {
            Ok(results) => return Ok(results),
            Err(error) => error,
        };
        let Some(leader) = leader_in(&error).filter(|_| !session.is_from_peer()) else {
            return Err(error);
        };
        let selected = items
            .iter()
            .map(|(index, ..)| request.acknowledgements[*index].clone());
        let forwarded = AcknowledgeRequest {
            group_id: request.group_id.clone(),
            acknowledgements: selected.collect(),
        };
        let response =
            session.forward_to_leader((leader, &error), &forwarded, LEADER_RESPONSE_TIMEOUT);
        Ok(response.await?.results)
    });
    for (items, response) in by_partition.values().zip(join_all(calls).await) {
        let indexes = Vec::from_iter(items.iter().map(|(index, ..)| *index));
        let decided = |result: AcknowledgeResult| result.error.map_or(Ok(result.is_dropped), Err);
        match response {
            Ok(results) => outcomes.set(&indexes, results.into_iter().map(decided)),
            Err(error) => outcomes.fail(&indexes, &error),
        }
    }
    let results = outcomes.finish().map(|outcome| AcknowledgeResult {
        is_dropped: outcome.as_ref().ok().copied().flatten(),
        error: outcome.err(),
    });
    Ok(AcknowledgeResponse {
        results: results.collect(),
    })
}

async fn acknowledge_locally(
    session: &Session,
    group: &str,
    (topic, partition): (Uuid, i32),
    items: &[Item],
) -> Result<Vec<AcknowledgeResult>, ApiError> {
    let group: Arc<str> = group.into();
    let open = || {
        session
            .node
            .queues
            .led
            .open(&group, &session.queue_topic(topic.as_bytes())?, partition)
    };
    let share = MetadataRetry::default().run(session, open).await?;
    // A new leader can tell whether a repeated acknowledgement had already been committed.
    if !share.is_loaded() {
        share.synchronize().await?;
    }
    let mut refusals = BTreeMap::new();
    for (index, receipt, outcome) in items {
        if let Outcome::Release(Some(delay_ms)) | Outcome::Fail(Some(delay_ms), _) = outcome
            && let Err(error) = share.check_delay(receipt.offset, *delay_ms).await
        {
            refusals.insert(*index, error);
        }
    }
    let (outcomes, commit) = share.change(|delivery, now| {
        let apply = |(index, receipt, outcome): &Item| {
            if refusals.contains_key(index) {
                return Ok(());
            }
            let one = [(receipt.offset..receipt.offset + 1, outcome.clone())];
            delivery.acknowledge(now, Holder::Token(receipt.token), &one)
        };
        items.iter().map(apply).collect::<Vec<_>>()
    })?;
    let committed = commit.wait().await;
    let result = |(outcome, (index, ..)): (Result<(), NotHeld>, &Item)| {
        let depends_on_commit = matches!(outcome, Ok(()) | Err(NotHeld::Finished(_)));
        let error = committed.clone().err().filter(|_| depends_on_commit);
        let error = refusals
            .remove(index)
            .or(error)
            .or_else(|| outcome.err().map(not_held));
        AcknowledgeResult {
            is_dropped: error.is_none().then_some(false),
            error: error.map(|error| error.to_item()),
        }
    };
    Ok(outcomes.into_iter().zip(items).map(result).collect())
}
