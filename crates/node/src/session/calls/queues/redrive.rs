//! Returns dead letters to their queue by reopening the original offsets, for that group only.
//!
//! The position in the dead-letter topic is stored after each page, so an interrupted redrive
//! repeats at most one page.

use std::collections::{BTreeMap, BTreeSet};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_proto::v1::{self, MissingOriginal, RedriveQueueRequest, RedriveQueueResponse};
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::settings::DEAD_LETTER_TOPIC;
use uuid::Uuid;

use super::named;
use crate::queues::leader::Origin;
use crate::replication::positions::{PositionQuery, fetch_positions};
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::{Operation, Session};

/// Maximum number of dead letters per page.
const PAGE_RECORDS: usize = 1_000;

/// One of the group's dead letters, with its origin and original offset.
type Letter = (v1::Record, Origin, i64);
/// A topic, a partition and an offset.
type Original = (Uuid, i32, i64);

fn original((_, origin, offset): &Letter) -> Original {
    (origin.topic_id, origin.partition, *offset)
}

/// Runs at the partition's leader.
pub(in crate::session::calls) async fn reopen(
    session: &Session,
    request: pb::ReopenRequest,
) -> Result<pb::ReopenResponse, ApiError> {
    let topic = session.queue_topic(&request.topic_id)?;
    let error = match session.node.queues.led.reopen(&topic, &request).await {
        Ok(missing) => return Ok(pb::ReopenResponse { missing }),
        Err(error) => error,
    };
    match leader_in(&error).filter(|_| !session.is_from_peer()) {
        Some(leader) => {
            session
                .forward_to_leader((leader, &error), &request, LEADER_RESPONSE_TIMEOUT)
                .await
        }
        None => Err(error),
    }
}

/// Reopens the originals, or only checks that this is possible. Returns those that are missing.
async fn reopen_all(
    session: &Session,
    queue: &v1::DescribeQueueResponse,
    letters: &[Letter],
    validate_only: bool,
) -> Result<BTreeSet<Original>, ApiError> {
    let mut by_partition = BTreeMap::<(Uuid, i32), Vec<i64>>::new();
    for (topic, partition, offset) in letters.iter().map(original) {
        by_partition
            .entry((topic, partition))
            .or_default()
            .push(offset);
    }
    let mut missing = BTreeSet::new();
    for ((topic, partition), mut offsets) in by_partition {
        let is_read = |known: &v1::QueuePartition| {
            known.topic_id == id_bytes(topic) && known.partition == partition
        };
        if queue.partitions.iter().any(is_read) && session.node.directory.by_id(topic).is_some() {
            let request = pb::ReopenRequest {
                group_id: queue.group_id.clone(),
                topic_id: id_bytes(topic),
                partition,
                offsets,
                validate_only,
            };
            offsets = session.call(request).await?.missing;
        }
        missing.extend(offsets.into_iter().map(|offset| (topic, partition, offset)));
    }
    Ok(missing)
}

/// The record to append in place of a missing original, or the reason why there is none.
fn replacement(
    session: &Session,
    queue: &v1::DescribeQueueResponse,
    (letter, origin, _): &Letter,
) -> Result<v1::ProduceOnceRequest, &'static str> {
    let record = Origin::content(letter).ok_or("the dead letter does not have its content")?;
    // Anyone who can write the dead-letter topic can choose these headers.
    let topic = session.node.directory.by_name(&origin.topic);
    let topic = topic.filter(|topic| {
        queue
            .partitions
            .iter()
            .any(|known| known.topic_id == id_bytes(topic.id))
    });
    let topic = topic.ok_or("the queue does not read that topic")?;
    Ok(v1::ProduceOnceRequest {
        topic: Some(named(&topic.name)),
        partition: topic
            .check_number(origin.partition)
            .ok()
            .map(|()| origin.partition),
        records: vec![record],
        ..v1::ProduceOnceRequest::default()
    })
}

/// Appends the replacements, with one request for each partition.
async fn republish(
    session: &Session,
    requests: Vec<v1::ProduceOnceRequest>,
) -> Result<(), ApiError> {
    let mut merged: Vec<v1::ProduceOnceRequest> = Vec::new();
    for request in requests {
        match merged
            .iter_mut()
            .find(|known| (&known.topic, known.partition) == (&request.topic, request.partition))
        {
            Some(known) => known.records.extend(request.records),
            None => merged.push(request),
        }
    }
    for request in merged {
        let results = session.call(request).await?.results;
        if let Some(error) = results.iter().find_map(|result| result.error.as_ref()) {
            return Err(ApiError::from_item(error));
        }
    }
    Ok(())
}

pub(in crate::session::calls) async fn redrive(
    session: &Session,
    request: RedriveQueueRequest,
) -> Result<RedriveQueueResponse, ApiError> {
    let (group, partition) = (&request.group_id, request.partition);
    session.confirm_metadata().await?;
    let queue = session
        .queue_command(group, Some(Kind::Describe(true)))
        .await?;
    let queue = queue.description.unwrap_or_default();
    let Some(name) = session.queue_settings(group).dead_letter_topic.clone() else {
        let message = format!("the queue has no dead-letter topic; see {DEAD_LETTER_TOPIC}");
        return Err(ApiError::new(Reason::InvalidConfig, message));
    };
    let topic = session.topic(Operation::Read, Some(&named(&name)))?;
    topic.check_number(partition)?;
    let query = PositionQuery {
        topic: topic.id,
        partition,
        age_of: None,
        time_ms: None,
        counts_aborted: false,
    };
    let ends = fetch_positions(&session.node.replicas, &[query])
        .await
        .remove(0)?;
    let mut position = v1::RedrivePosition {
        topic_id: id_bytes(topic.id),
        partition,
        offset: 0,
    };
    let stored = queue
        .redriven
        .iter()
        .find(|at| (&at.topic_id, at.partition) == (&position.topic_id, partition));
    let offset = stored.map_or(0, |at| at.offset).max(ends.log_start);
    let end_offset = request.end_offset.unwrap_or(ends.end).min(ends.end);
    let mut response = RedriveQueueResponse {
        next_offset: end_offset,
        end_offset,
        ..RedriveQueueResponse::default()
    };
    if offset >= end_offset {
        return Ok(response);
    }
    let page = session.call(v1::FetchOnceRequest {
        topic: Some(named(&name)),
        partition,
        offset,
        max_records: PAGE_RECORDS as i32,
        ..v1::FetchOnceRequest::default()
    });
    let page = page.await?;
    response.next_offset = page.next_offset.min(end_offset);
    let records = page
        .records
        .into_iter()
        .filter(|record| record.offset < end_offset);
    let letters = records.filter_map(|record| {
        let (origin, offset) = Origin::of(&record).filter(|(origin, _)| origin.group == *group)?;
        Some((record, origin, offset))
    });
    let mut letters: Vec<Letter> = letters.collect();
    let (missing, mut replacements) = (
        reopen_all(session, &queue, &letters, true).await?,
        Vec::new(),
    );
    for letter in letters
        .iter()
        .filter(|letter| missing.contains(&original(letter)))
    {
        let cause = match (request.missing(), replacement(session, &queue, letter)) {
            (MissingOriginal::Skip, _) => continue,
            (MissingOriginal::Stop, _) => String::new(),
            (MissingOriginal::Republish, Err(cause)) => format!(", and {cause}"),
            (MissingOriginal::Republish, Ok(request)) => {
                replacements.push(request);
                continue;
            }
        };
        let (record, origin, offset) = letter;
        let topic: String = origin.topic.chars().take(249).collect();
        response.stopped = format!(
            "offset {offset} is no longer in partition {} of {topic:?}{cause}",
            origin.partition
        );
        response.next_offset = record.offset;
        break;
    }
    letters.retain(|(record, ..)| record.offset < response.next_offset);
    // This can fail permanently, so it precedes the reopening, which every attempt would repeat.
    response.republished = replacements.len() as i64;
    republish(session, replacements).await?;
    // A record may have been deleted since the check.
    let missing = reopen_all(session, &queue, &letters, false).await?;
    let lacking = letters
        .iter()
        .filter(|letter| missing.contains(&original(letter)))
        .count() as i64;
    response.reopened = letters.len() as i64 - lacking;
    response.skipped = lacking - response.republished;
    position.offset = response.next_offset;
    session
        .queue_command(group, Some(Kind::Redriven(position)))
        .await?;
    Ok(response)
}
