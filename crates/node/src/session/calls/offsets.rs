//! `ListOffsets`: start and end offsets, and lookups by timestamp.

use std::collections::BTreeMap;

use futures::future::join_all;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    ListOffsetsItem, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsResult,
    list_offsets_item::At,
};
use timberline_state::metadata::table::id_bytes;

use crate::refusals;
use crate::session::certain::denies;
use crate::session::hand_on::{LEADER_WAIT, leader_in};
use crate::session::{Operation, Session, blocking};

/// Maximum items per request.
const LIST_ITEMS_MAX: usize = 100_000;
/// Items in one blocking task. A lookup by time may read a segment, so a large request must release
/// its thread in between, and stop when it is cancelled.
const ITEMS_PER_TASK: usize = 256;

pub(super) async fn list(
    session: &Session,
    request: ListOffsetsRequest,
) -> Result<ListOffsetsResponse, ApiError> {
    let core = session.core();
    if request.items.len() > LIST_ITEMS_MAX {
        return Err(ApiError::invalid(
            "items",
            format!("a request can contain at most {LIST_ITEMS_MAX} items"),
        ));
    }
    let known = |item: &ListOffsetsItem| core.knows(item.topic.as_ref(), Some(item.partition));
    // Known partitions are served even if the metadata cannot be confirmed.
    let doubt = match request.items.iter().all(known) {
        true => None,
        false => core.certain().await.err(),
    };
    let unsure = session.unsure_ends(&request.items).await;
    let mut results = Vec::with_capacity(request.items.len());
    let mut items = request.items.clone().into_iter().zip(unsure).peekable();
    while items.peek().is_some() {
        let chunk: Vec<_> = items.by_ref().take(ITEMS_PER_TASK).collect();
        let (session, doubt) = (session.clone(), doubt.clone());
        let found = blocking(move || {
            let list = |(item, is_unsure)| list_one(&session, item, is_unsure, doubt.as_ref());
            chunk.into_iter().map(list).collect::<Vec<_>>()
        });
        results.extend(found.await?);
    }
    if !session.is_of_peer() {
        ask_leaders(session, &request.items, &mut results).await;
    }
    Ok(ListOffsetsResponse { results })
}

/// Forwards items to their leaders. An item keeps its error if its leader is unreachable.
async fn ask_leaders(
    session: &Session,
    items: &[ListOffsetsItem],
    results: &mut [ListOffsetsResult],
) {
    type Answered = (Vec<usize>, Result<ListOffsetsResponse, ApiError>);
    let mut led: BTreeMap<i32, (ApiError, Vec<usize>)> = BTreeMap::new();
    for (at, result) in results.iter().enumerate() {
        let Some(error) = result.error.as_ref().map(ApiError::from_item) else {
            continue;
        };
        if let Some(leader) = leader_in(&error) {
            let (_, places) = led.entry(leader).or_insert_with(|| (error, Vec::new()));
            places.push(at);
        }
    }
    let asked = led
        .into_iter()
        .map(|(leader, (refusal, places))| async move {
            let items = places.iter().map(|&at| items[at].clone()).collect();
            let request = ListOffsetsRequest { items };
            let answer = session
                .ask_leader((leader, &refusal), &request, LEADER_WAIT)
                .await;
            (places, answer)
        });
    let answered: Vec<Answered> = join_all(asked).await;
    for (places, answer) in answered {
        match answer {
            Ok(answer) if answer.results.len() == places.len() => {
                for (at, result) in places.into_iter().zip(answer.results) {
                    results[at] = result;
                }
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not fetch offsets from a leader"),
        }
    }
}

/// Looks up one item. Returns a retriable error if the result depends on leadership or metadata
/// that could not be confirmed.
fn list_one(
    session: &Session,
    item: ListOffsetsItem,
    is_unsure: bool,
    doubt: Option<&ApiError>,
) -> ListOffsetsResult {
    let number = item.partition;
    let found = match is_unsure {
        true => Err(refusals::end_unknown()),
        false => look_up(session, item),
    };
    found.unwrap_or_else(|error| ListOffsetsResult {
        partition: number,
        error: Some(doubt.filter(|_| denies(&error)).unwrap_or(&error).to_item()),
        ..ListOffsetsResult::default()
    })
}

fn look_up(session: &Session, item: ListOffsetsItem) -> Result<ListOffsetsResult, ApiError> {
    let topic = session.topic(Operation::Describe, item.topic.as_ref())?;
    let partition = session.core().readable(&topic, item.partition)?;
    let log = &partition.log;
    let ends = match item.at {
        Some(At::Earliest(true)) => partition.ends(),
        _ => partition.settled_ends()?,
    };
    let (offset, timestamp_ms) = match item.at {
        Some(At::Earliest(true)) => (ends.log_start, None),
        Some(At::Latest(true)) => (ends.high_watermark, None),
        Some(At::Stable(true)) => (ends.stable, None),
        Some(At::TimestampMs(time)) => log
            .offset_for_time(time)
            .map_err(|error| refusals::from_storage(&error))?
            .map_or_else(
                || (ends.high_watermark, None),
                |(offset, found)| (offset, Some(found)),
            ),
        Some(At::NewestTime(true)) => log
            .newest_time()
            .map_err(|error| refusals::from_storage(&error))?
            .map_or_else(
                || (ends.high_watermark, None),
                |(offset, found)| (offset, Some(found)),
            ),
        _ => {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "set one of earliest, latest, stable, timestamp_ms and newest_time",
            )
            .with_field("at"));
        }
    };
    Ok(ListOffsetsResult {
        topic_id: id_bytes(topic.id),
        partition: item.partition,
        offset,
        timestamp_ms,
        leader_epoch: partition.leader_epoch(),
        error: None,
    })
}
