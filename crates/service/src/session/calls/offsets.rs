//! `ListOffsets`: start and end offsets, and lookups by timestamp.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use timberline_base::api_errors;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::list_offsets_item::At;
use timberline_proto::v1::{
    ListOffsetsItem, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsResult,
};
use timberline_replication::partition::TopicHandle;
use timberline_replication::tier::Lookups;
use timberline_state::metadata::table::id_bytes;
use timberline_tier::TimeLookup;

use crate::session::confirm::{is_known, may_be_stale};
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::{Operation, Session, blocking};

/// Maximum items per request.
const LIST_ITEMS_MAX: usize = 100_000;
/// Maximum number of items per blocking task. A lookup by time may read a segment, so a large
/// request must release its thread between tasks and stop when it is cancelled.
const ITEMS_PER_TASK: usize = 256;

pub(super) async fn list(
    session: &Session,
    request: ListOffsetsRequest,
) -> Result<ListOffsetsResponse, ApiError> {
    let node = &session.node;
    if request.items.len() > LIST_ITEMS_MAX {
        return Err(ApiError::invalid(
            "items",
            format!("a request can contain at most {LIST_ITEMS_MAX} items"),
        ));
    }
    let by_topic = || request.items.chunk_by(|a, b| a.topic == b.topic);
    let is_known = |items: &[ListOffsetsItem]| {
        let numbers = || items.iter().map(|item| item.partition);
        let known = |number| is_known(&node.directory, items[0].topic.as_ref(), number);
        known(numbers().min()) && known(numbers().max())
    };
    // Known partitions are served even if the broker cannot confirm that its metadata is current.
    let confirm_error = match by_topic().all(is_known) {
        true => None,
        false => node.controller.await_current_metadata().await.err(),
    };
    let mut topics = Vec::with_capacity(request.items.len());
    for items in by_topic() {
        let topic = session.topic(Operation::Describe, items[0].topic.as_ref());
        topics.extend(std::iter::repeat_n(topic.map_err(Box::new), items.len()));
    }
    let unconfirmed = session.unconfirmed_ends(&request.items, &topics).await;
    let mut topics = topics
        .into_iter()
        .zip(unconfirmed)
        .map(|(topic, is_unconfirmed)| match is_unconfirmed {
            true => Err(Box::new(api_errors::end_unknown())),
            false => topic,
        });
    let lookups = node.replicas.tier.lookups();
    let mut results = Vec::with_capacity(request.items.len());
    let mut by_time = Vec::new();
    let request = Arc::new(request);
    for start in (0..request.items.len()).step_by(ITEMS_PER_TASK) {
        let topics: Vec<_> = topics.by_ref().take(ITEMS_PER_TASK).collect();
        let range = start..start + topics.len();
        let reads_records = request.items[range.clone()]
            .iter()
            .any(|item| matches!(item.at, Some(At::TimestampMs(_) | At::NewestTime(_))));
        let (session, confirm_error) = (session.clone(), confirm_error.clone());
        let (lookups, request) = (lookups.clone(), Arc::clone(&request));
        let list = move || {
            let list =
                |(item, topic)| list_one(&session, &lookups, item, topic, confirm_error.as_ref());
            let items = request.items[range].iter().zip(topics);
            items.map(list).collect::<Vec<_>>()
        };
        let found = match reads_records {
            true => blocking(list).await?,
            false => list(),
        };
        tokio::task::coop::consume_budget().await;
        for (result, lookup) in found {
            by_time.extend(lookup.map(|lookup| (results.len(), lookup)));
            results.push(result);
        }
    }
    let (indexes, by_time): (Vec<_>, Vec<_>) = by_time.into_iter().unzip();
    let found = node.replicas.tier.finish_lookups(by_time).await;
    for (at, found) in indexes.into_iter().zip(found) {
        let result = &mut results[at];
        match found {
            Ok(Some((offset, time))) => (result.offset, result.timestamp_ms) = (offset, Some(time)),
            Ok(None) => {}
            Err(error) => *result = failed(result.partition, &api_errors::from_tier(&error)),
        }
    }
    if !session.is_from_peer() {
        forward_to_leaders(session, &request.items, &mut results).await;
    }
    Ok(ListOffsetsResponse { results })
}

/// Forwards items to their leaders. An item keeps its error if its leader is unreachable.
async fn forward_to_leaders(
    session: &Session,
    items: &[ListOffsetsItem],
    results: &mut [ListOffsetsResult],
) {
    type IndexedResponse = (Vec<usize>, Result<ListOffsetsResponse, ApiError>);
    let mut led: BTreeMap<i32, (ApiError, Vec<usize>)> = BTreeMap::new();
    for (at, result) in results.iter().enumerate() {
        let Some(error) = result.error.as_ref().map(ApiError::from_item) else {
            continue;
        };
        if let Some(leader) = leader_in(&error) {
            let (_, indexes) = led.entry(leader).or_insert_with(|| (error, Vec::new()));
            indexes.push(at);
        }
    }
    let requests = led
        .into_iter()
        .map(|(leader, (redirect, indexes))| async move {
            let items = indexes.iter().map(|&at| items[at].clone()).collect();
            let request = ListOffsetsRequest { items };
            let response = session
                .forward_to_leader((leader, &redirect), &request, LEADER_RESPONSE_TIMEOUT)
                .await;
            (indexes, response)
        });
    let responses: Vec<IndexedResponse> = join_all(requests).await;
    for (indexes, response) in responses {
        match response {
            Ok(response) if response.results.len() == indexes.len() => {
                for (at, result) in indexes.into_iter().zip(response.results) {
                    results[at] = result;
                }
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not fetch offsets from a leader"),
        }
    }
}

/// Looks up one item. Returns a retriable error if the result depends on leadership or metadata
/// that may be stale.
fn list_one(
    session: &Session,
    lookups: &Lookups,
    item: &ListOffsetsItem,
    topic: Result<Arc<TopicHandle>, Box<ApiError>>,
    confirm_error: Option<&ApiError>,
) -> (ListOffsetsResult, Option<TimeLookup>) {
    let number = item.partition;
    let found = match topic {
        Ok(topic) => look_up(session, lookups, &topic, item),
        Err(error) => Err(*error),
    };
    found.unwrap_or_else(|error| {
        let unconfirmed = confirm_error.filter(|_| may_be_stale(&error));
        (failed(number, unconfirmed.unwrap_or(&error)), None)
    })
}

fn failed(partition: i32, error: &ApiError) -> ListOffsetsResult {
    ListOffsetsResult {
        partition,
        error: Some(error.to_item()),
        ..ListOffsetsResult::default()
    }
}

/// For a lookup by time, the result is the one that applies if no record matches.
fn look_up(
    session: &Session,
    lookups: &Lookups,
    topic: &TopicHandle,
    item: &ListOffsetsItem,
) -> Result<(ListOffsetsResult, Option<TimeLookup>), ApiError> {
    let partition = session.node.replicas.readable(topic, item.partition)?;
    let log = &partition.log;
    let ends = match item.at {
        Some(At::Earliest(true) | At::EarliestLocal(true)) => {
            partition.check_not_trimmed(log.segments().log_start())?;
            partition.ends()
        }
        _ => partition.authoritative_ends()?,
    };
    let (local_start, uploaded) = (
        || log.segments().local_start(),
        || log.tier().pointer.uploaded,
    );
    let is_tiered = || topic.config.load().tiering.is_enabled;
    let by_time = |time_ms| {
        let lookup = lookups.history(&partition).begin_time_lookup(time_ms);
        (ends.high_watermark, Some(lookup))
    };
    let (offset, lookup) = match item.at {
        Some(At::Earliest(true)) => (ends.log_start, None),
        Some(At::Latest(true)) => (ends.high_watermark, None),
        Some(At::Stable(true)) => (ends.stable, None),
        Some(At::TimestampMs(time)) => by_time(Some(time)),
        Some(At::NewestTime(true)) => by_time(None),
        Some(At::EarliestLocal(true)) => (local_start(), None),
        // Uploads for backup are not tiering.
        Some(At::LatestTiered(true)) if !is_tiered() && local_start() == ends.log_start => {
            (-1, None)
        }
        Some(At::LatestTiered(true)) => (uploaded() - 1, None),
        Some(At::EarliestPendingUpload(true)) => {
            let is_pending = is_tiered() && local_start() < ends.high_watermark;
            (
                if is_pending {
                    uploaded().max(ends.log_start)
                } else {
                    -1
                },
                None,
            )
        }
        _ => {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "set one of earliest, latest, stable, timestamp_ms and newest_time, or a tiered position",
            )
            .with_field("at"));
        }
    };
    let result = ListOffsetsResult {
        topic_id: id_bytes(topic.id),
        partition: item.partition,
        offset,
        timestamp_ms: None,
        leader_epoch: partition.leader_epoch(),
        error: None,
    };
    Ok((result, lookup))
}
