//! `ListOffsets`: start and end offsets, and lookups by timestamp.

use std::collections::BTreeMap;

use futures::future::join_all;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::list_offsets_item::At;
use timberline_proto::v1::{
    ListOffsetsItem, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsResult,
};
use timberline_state::metadata::table::id_bytes;
use timberline_tier::TimeLookup;

use crate::base::api_errors;
use crate::replication::tier::Lookups;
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
    let known = |item: &ListOffsetsItem| {
        is_known(&node.directory, item.topic.as_ref(), Some(item.partition))
    };
    // Known partitions are served even if the broker cannot confirm that its metadata is current.
    let confirm_error = match request.items.iter().all(known) {
        true => None,
        false => node.controller.await_current_metadata().await.err(),
    };
    let unconfirmed = session.unconfirmed_ends(&request.items).await;
    let lookups = node.replicas.tier.lookups();
    let mut results = Vec::with_capacity(request.items.len());
    let mut by_time = Vec::new();
    let mut items = request
        .items
        .clone()
        .into_iter()
        .zip(unconfirmed)
        .peekable();
    while items.peek().is_some() {
        let chunk: Vec<_> = items.by_ref().take(ITEMS_PER_TASK).collect();
        let (session, confirm_error) = (session.clone(), confirm_error.clone());
        let lookups = lookups.clone();
        let found = blocking(move || {
            let list = |(item, is_unconfirmed)| {
                list_one(
                    &session,
                    &lookups,
                    item,
                    is_unconfirmed,
                    confirm_error.as_ref(),
                )
            };
            chunk.into_iter().map(list).collect::<Vec<_>>()
        });
        for (result, lookup) in found.await? {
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
    item: ListOffsetsItem,
    is_unconfirmed: bool,
    confirm_error: Option<&ApiError>,
) -> (ListOffsetsResult, Option<TimeLookup>) {
    let number = item.partition;
    let found = match is_unconfirmed {
        true => Err(api_errors::end_unknown()),
        false => look_up(session, lookups, item),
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
    item: ListOffsetsItem,
) -> Result<(ListOffsetsResult, Option<TimeLookup>), ApiError> {
    let topic = session.topic(Operation::Describe, item.topic.as_ref())?;
    let partition = session.node.replicas.readable(&topic, item.partition)?;
    let log = &partition.log;
    let ends = match item.at {
        Some(At::Earliest(true) | At::EarliestLocal(true)) => {
            partition.check_not_trimmed(log.segments().log_start())?;
            partition.ends()
        }
        _ => partition.authoritative_ends()?,
    };
    let (local_start, uploaded) = (log.segments().local_start(), log.tier().pointer.uploaded);
    let is_tiered = topic.config.load().tiering.is_enabled;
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
        Some(At::EarliestLocal(true)) => (local_start, None),
        // Uploads for backup are not tiering.
        Some(At::LatestTiered(true)) if !is_tiered && local_start == ends.log_start => (-1, None),
        Some(At::LatestTiered(true)) => (uploaded - 1, None),
        Some(At::EarliestPendingUpload(true)) => {
            let is_pending = is_tiered && local_start < ends.high_watermark;
            (
                if is_pending {
                    uploaded.max(ends.log_start)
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
