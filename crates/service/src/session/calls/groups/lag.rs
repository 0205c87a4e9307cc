//! Compares group offsets with partition offsets to compute lag, validate commits and resolve
//! resets.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::reset_offsets_item::To;
use timberline_proto::v1::{GroupPartition, ResetOffsetsItem, ResetOffsetsResult};
use timberline_replication::partition::Directory;
use timberline_replication::positions::{Position, PositionQuery, fetch_positions};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::groups::core::api::CommitItem;
use timberline_state::groups::error::Error;
use timberline_state::groups::limits::ITEMS_MAX;
use timberline_state::groups::parts::{TopicId, Tp};
use timberline_state::metadata::table::{id_bytes, topic_id};
use uuid::Uuid;

use super::convert;
use crate::node::Node;

/// Rejects items whose offset is past the partition's end. Queries the leader only if no local
/// replica has reached the offset. Accepts the item if the leader is unreachable: the client may
/// have read records that only the failed leader knew to be committed.
pub(super) async fn reject_beyond_end(
    node: &Arc<Node>,
    items: &mut [CommitItem],
    anywhere: &[bool],
) {
    let mut beyond_local_end = Vec::new();
    let mut queries = Vec::new();
    let requested = items.iter().zip(anywhere).enumerate();
    for (at, (item, _)) in requested.filter(|(_, (_, anywhere))| !**anywhere) {
        let topic = convert::uuid(item.tp.topic);
        let number = item.tp.partition as i32;
        let local_topic = node.directory.by_id(topic);
        let local_topic = local_topic.and_then(|topic| topic.local_partition(number));
        let known = local_topic.map_or(0, |partition| partition.ends().high_watermark);
        if item.offset > known {
            beyond_local_end.push(at);
            queries.push(position_query(topic, number));
        }
    }
    if beyond_local_end.is_empty() {
        return;
    }
    for (at, response) in beyond_local_end
        .into_iter()
        .zip(Box::pin(fetch_positions(&node.replicas, &queries)).await)
    {
        let item = &mut items[at];
        if let Ok(Position { end, .. }) = response
            && item.offset > end
        {
            let offset = item.offset;
            item.validation_error = Some(Error::BeyondEnd { offset, end });
        }
    }
}

fn position_query(topic: Uuid, partition: i32) -> PositionQuery {
    PositionQuery {
        topic,
        partition,
        age_of: None,
        time_ms: None,
        counts_aborted: false,
    }
}

/// Fills in end offsets and lag.
pub(super) async fn add(replicas: &LocalReplicas, partitions: &mut [GroupPartition]) {
    let queries: Vec<PositionQuery> = partitions
        .iter()
        .map(|entry| PositionQuery {
            // Without a committed offset, the whole partition counts as lag.
            age_of: Some(entry.committed_offset.unwrap_or(0)),
            ..position_query(
                topic_id(&entry.topic_id).unwrap_or_default(),
                entry.partition,
            )
        })
        .collect();
    for (entry, response) in partitions
        .iter_mut()
        .zip(fetch_positions(replicas, &queries).await)
    {
        match response {
            Ok(position) => {
                let lag = position.unread;
                entry.log_start_offset = Some(position.log_start);
                entry.end_offset = Some(position.end);
                if let Some(offset) = entry.committed_offset.filter(|at| *at > position.end) {
                    let end = position.end;
                    entry.error = Some(convert::error(&Error::BeyondEnd { offset, end }).to_item());
                    continue;
                }
                entry.lag = Some(lag);
                entry.lag_ms = position.age_of_backlog(lag);
            }
            Err(error) => entry.error = Some(error.to_item()),
        }
    }
}

/// Resolves each partition's target offset. An invalid item yields an error without a partition.
///
/// # Errors
/// `INVALID_ARGUMENT` for too many partitions.
pub(in crate::session::calls) async fn resolve_reset(
    node: &Arc<Node>,
    items: &[ResetOffsetsItem],
    before: &HashMap<Tp, i64>,
    allows_any_offset: bool,
) -> Result<Vec<(Option<Tp>, ResetOffsetsResult)>, ApiError> {
    let mut results = Vec::new();
    let mut requested: Vec<(usize, To, PositionQuery)> = Vec::new();
    for item in items {
        match targets(&node.directory, item) {
            Err(error) => {
                let result = ResetOffsetsResult {
                    partition: item.partitions.first().copied().unwrap_or(0),
                    error: Some(error.to_item()),
                    ..ResetOffsetsResult::default()
                };
                results.push((None, result));
            }
            Ok((topic, name, to, numbers)) => {
                for partition in numbers {
                    let topic_id = TopicId(topic.as_u128());
                    let tp = Tp {
                        topic: topic_id,
                        partition,
                    };
                    let time_ms = match &to {
                        To::TimestampMs(time) => Some(*time),
                        _ => None,
                    };
                    let number = partition as i32;
                    let query = PositionQuery {
                        time_ms,
                        // Also reports the oldest open transaction.
                        age_of: matches!(to, To::Latest(_)).then_some(i64::MAX),
                        ..position_query(topic, number)
                    };
                    requested.push((results.len(), to, query));
                    let result = ResetOffsetsResult {
                        topic_id: id_bytes(topic),
                        topic: name.clone(),
                        partition: number,
                        offset_before: before.get(&tp).copied(),
                        ..ResetOffsetsResult::default()
                    };
                    results.push((Some(tp), result));
                    if results.len() > ITEMS_MAX {
                        let message =
                            format!("a request can contain at most {ITEMS_MAX} partitions");
                        return Err(ApiError::invalid("items", message));
                    }
                }
            }
        }
    }
    let queries: Vec<PositionQuery> = requested.iter().map(|(.., query)| *query).collect();
    let responses = fetch_positions(&node.replicas, &queries).await;
    for ((at, to, _), response) in requested.into_iter().zip(responses) {
        let result = &mut results[at].1;
        let target = match to {
            To::Offset(offset) if allows_any_offset => Ok(offset),
            _ => response.and_then(|position| target_offset(&to, &position, result.offset_before)),
        };
        match target {
            Ok(offset) => result.offset = offset,
            Err(error) => result.error = Some(error.to_item()),
        }
    }
    Ok(results)
}

type Targets = (Uuid, String, To, Vec<u32>);

fn targets(directory: &Directory, item: &ResetOffsetsItem) -> Result<Targets, ApiError> {
    let topic = directory.resolve(item.topic.as_ref())?;
    let Some(to) = item
        .to
        .filter(|to| !matches!(to, To::Earliest(false) | To::Latest(false)))
    else {
        return Err(ApiError::invalid(
            "to",
            "set one of earliest, latest, timestamp_ms, offset and shift_by",
        ));
    };
    for number in &item.partitions {
        topic.check_number(*number)?;
    }
    let numbers = match item.partitions.is_empty() {
        true => (0..topic.partition_count() as u32).collect(),
        false => item
            .partitions
            .iter()
            .map(|number| *number as u32)
            .collect(),
    };
    Ok((topic.id, topic.name.clone(), to, numbers))
}

fn target_offset(to: &To, position: &Position, before: Option<i64>) -> Result<i64, ApiError> {
    let (low, high) = (position.log_start, position.end);
    match to {
        To::Earliest(_) => Ok(low),
        // A position inside a transaction would deliver a part of it.
        To::Latest(_) => {
            Ok((position.open_transaction.as_ref())
                .map_or(high, |open| open.offset.clamp(low, high)))
        }
        To::TimestampMs(_) => Ok(position.at_time.unwrap_or(high)),
        To::Offset(offset) if (low..=high).contains(offset) => Ok(*offset),
        To::Offset(offset) => Err(ApiError::new(
            Reason::OffsetOutOfRange,
            format!("offset {offset} is not within {low}..{high}"),
        )
        .with("log_start", low)
        .with("high_watermark", high)),
        To::ShiftBy(by) => match before {
            Some(before) => Ok(before.saturating_add(*by).clamp(low, high)),
            None => Err(ApiError::new(
                Reason::InvalidArgument,
                "there is no committed offset to shift; specify an offset, earliest or latest",
            )
            .with_field("to")),
        },
    }
}
