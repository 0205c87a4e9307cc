//! Returns dead letters to their queue or consumer group by reopening the original offsets, for that
//! group only. `owner` has what differs between the two.
//! A retry topic would need ACLs of its own, and could give one key to two members.
//!
//! The position in the dead-letter topic is stored after each page, so an interrupted redrive
//! repeats at most one page. A lease of the coordinator lets one page run at a time.

mod owner;

use std::collections::BTreeSet;

use timberline_coordinators::queues::leader::{KEY_BYTES_MAX, Origin};
use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, redrive_lease::Action};
use timberline_proto::v1::{
    self, MissingOriginal, RedriveQueueRequest, RedriveQueueResponse, RedriveSelectionRequest,
};
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_state::metadata::plan;
use timberline_state::metadata::table::id_bytes;
use timberline_state::redriven::{RANGES_MAX, Redriven};
use uuid::Uuid;

use self::owner::{Letter, Owner, OwnerKind};
use super::named;
use crate::session::calls::produce_once::checks::{check_record, validate};
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::{Operation, Session};

/// Maximum number of dead letters per page.
const PAGE_RECORDS: usize = 1_000;

/// The ID of the topic that has an original now, if a restore has given it a new one.
fn restored_id(session: &Session, origin: &Origin, offset: i64) -> Option<Uuid> {
    let table = session.node.metadata.table();
    let topic = table.topic_named(&origin.topic)?;
    let restore = topic.restore.as_ref()?;
    let partition = restore
        .partitions
        .get(usize::try_from(origin.partition).ok()?)?;
    let is_source = |source: &pb::RestoreOrigin| source.topic_id == id_bytes(origin.topic_id);
    (offset < partition.end
        && (restore.source_topic_id == id_bytes(origin.topic_id)
            || restore.origins.iter().any(is_source)))
    .then_some(topic.id)
}

/// Runs at the partition's leader.
pub(in crate::session::calls) async fn reopen(
    session: &Session,
    request: pb::ReopenRequest,
) -> Result<pb::ReopenResponse, ApiError> {
    let topic = session.queue_topic(&request.topic_id)?;
    let error = match session.node.queues.led.reopen(&topic, &request).await {
        Ok(response) => return Ok(response),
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

/// The record to append in place of a missing original, or the reason why there is none.
async fn replacement(
    session: &Session,
    owner: &Owner,
    (letter, origin, _): &Letter,
) -> Result<v1::ProduceOnceRequest, String> {
    let record = Origin::content(letter).ok_or("the dead letter does not have its content")?;
    // Anyone who can write the dead-letter topic can choose these headers.
    let topic = session.node.directory.by_name(&origin.topic);
    let topic = topic.filter(|topic| owner.reads_topic(topic.id));
    let topic =
        topic.ok_or_else(|| format!("the {} does not read that topic", owner.kind.noun()))?;
    // Otherwise every attempt would fail, after appending the page's other records again.
    let refused =
        |error: ApiError| format!("the topic does not accept the copy: {}", error.message);
    check_record(&session.node, &topic, &record).map_err(refused)?;
    validate(&session.node, &topic, std::slice::from_ref(&record))
        .await
        .map_err(refused)?;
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

fn matches(selection: &RedriveSelectionRequest, letter: &Letter) -> bool {
    (selection.key.as_ref()).is_none_or(|key| letter.0.key.as_ref() == Some(key))
        && matches_origin(selection, letter)
}

/// Checks the conditions that do not depend on a dead letter's content.
fn matches_origin(selection: &RedriveSelectionRequest, (record, origin, offset): &Letter) -> bool {
    Origin::reason(record).contains(&selection.reason)
        && selection
            .since_ms
            .is_none_or(|since| record.timestamp_ms >= since)
        && selection
            .until_ms
            .is_none_or(|until| record.timestamp_ms < until)
        && (selection.source_topic.is_empty() || selection.source_topic == origin.topic)
        && selection
            .source_partition
            .is_none_or(|number| number == origin.partition)
        && (selection.source_offsets.is_empty() || selection.source_offsets.contains(offset))
}

fn summary((record, origin, offset): &Letter) -> v1::DeadLetterSummary {
    let excerpt = |text: &str| text.chars().take(KEY_BYTES_MAX).collect();
    v1::DeadLetterSummary {
        topic: excerpt(&origin.topic),
        partition: origin.partition,
        offset: *offset,
        key: (record.key.as_ref()).map(|key| key.slice(..key.len().min(KEY_BYTES_MAX))),
        reason: excerpt(Origin::reason(record)),
        timestamp_ms: record.timestamp_ms,
    }
}

/// One page of a dead-letter partition.
struct Page {
    owner: Owner,
    /// The dead-letter topic and its partition.
    source: (Uuid, i32),
    redriven: Redriven,
    /// The offset at which the page begins.
    start: i64,
    selected: Vec<Letter>,
    /// The offsets of the owner's other dead letters that await a redrive.
    kept: Vec<i64>,
    response: RedriveQueueResponse,
}

async fn read_page(
    session: &Session,
    kind: OwnerKind,
    request: &RedriveQueueRequest,
    selection: &RedriveSelectionRequest,
) -> Result<Page, ApiError> {
    let (group, partition) = (&request.group_id, request.partition);
    session.confirm_metadata().await?;
    let owner = Owner::describe(session, kind, group).await?;
    let name = owner.dead_letter_topic.clone();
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
    let mut redriven = Redriven::of(&owner.redriven, topic.id, partition);
    redriven.add(0..ends.log_start);
    let end_offset = request.end_offset.unwrap_or(ends.end).min(ends.end);
    let mut page = Page {
        owner,
        source: (topic.id, partition),
        start: redriven.next(selection.from_offset.max(0)),
        redriven,
        selected: Vec::new(),
        kept: Vec::new(),
        response: RedriveQueueResponse {
            next_offset: end_offset,
            end_offset,
            ..RedriveQueueResponse::default()
        },
    };
    if page.start >= end_offset {
        return Ok(page);
    }
    let fetched = session.call(v1::FetchOnceRequest {
        topic: Some(named(&name)),
        partition,
        offset: page.start,
        max_records: PAGE_RECORDS as i32,
        // Dead letters are written outside transactions, so none of them has to wait for one.
        isolation: v1::Isolation::ReadUncommitted.into(),
        ..v1::FetchOnceRequest::default()
    });
    let fetched = fetched.await?;
    page.response.next_offset = fetched.next_offset.min(end_offset);
    let awaits =
        |record: &v1::Record| record.offset < end_offset && !page.redriven.contains(record.offset);
    let letters = fetched
        .records
        .into_iter()
        .filter(awaits)
        .filter_map(|record| {
            let (mut origin, offset) =
                Origin::of(&record).filter(|(origin, _)| origin.group == *group)?;
            origin.topic_id = restored_id(session, &origin, offset).unwrap_or(origin.topic_id);
            Some((record, origin, offset))
        });
    let (selected, kept): (Vec<Letter>, Vec<Letter>) =
        letters.partition(|letter| matches(selection, letter));
    let limit = usize::try_from(selection.max_records)
        .ok()
        .filter(|limit| *limit > 0);
    if let Some((first_excess, ..)) = limit.and_then(|limit| selected.get(limit)) {
        page.response.next_offset = first_excess.offset;
    }
    let has_unknown_key = |letter: &&Letter| {
        letter.0.offset < page.response.next_offset
            && matches_origin(selection, letter)
            && Origin::content(&letter.0).is_none()
    };
    page.response.unknown_keys = kept.iter().filter(has_unknown_key).count() as i64;
    (page.selected, page.kept) = (
        selected,
        kept.iter().map(|(record, ..)| record.offset).collect(),
    );
    page.end_before(page.response.next_offset);
    Ok(page)
}

impl Page {
    fn end_before(&mut self, offset: i64) {
        self.response.next_offset = offset;
        self.selected.retain(|(record, ..)| record.offset < offset);
        self.kept.retain(|kept| *kept < offset);
    }

    /// Ends the page before the first missing original that stops the redrive. Returns the records
    /// that replace the earlier ones.
    async fn replace_missing(
        &mut self,
        session: &Session,
        missing: &BTreeSet<i64>,
        policy: MissingOriginal,
    ) -> Vec<v1::ProduceOnceRequest> {
        let mut replacements = Vec::new();
        for letter in self
            .selected
            .iter()
            .filter(|letter| missing.contains(&letter.0.offset))
        {
            let cause = match policy {
                MissingOriginal::Skip => continue,
                MissingOriginal::Stop => String::new(),
                MissingOriginal::Republish => match replacement(session, &self.owner, letter).await
                {
                    Err(cause) => format!(", and {cause}"),
                    Ok(request) => {
                        replacements.push(request);
                        continue;
                    }
                },
            };
            let (record, origin, offset) = letter;
            let topic: String = origin.topic.chars().take(249).collect();
            let exists = session.node.directory.by_id(origin.topic_id).is_some();
            self.response.stopped = match exists && !self.owner.reads_topic(origin.topic_id) {
                true if self.owner.kind == OwnerKind::Group => {
                    format!("the group no longer reads {topic:?}")
                }
                true => format!(
                    "the queue no longer reads {topic:?}; add it again with `timberline queue create QUEUE --topic TOPIC --from end`"
                ),
                false if !exists && session.node.directory.by_name(&topic).is_some() => format!(
                    "the original at offset {offset} belongs to another topic named {topic:?}, which was deleted or is in the cluster that this one was mirrored from{cause}. After a mirror, dead letters that were redriven there count again; trim them first"
                ),
                false => format!(
                    "the original at offset {offset} is no longer in partition {} of {topic:?}{cause}",
                    origin.partition
                ),
            };
            self.end_before(record.offset);
            break;
        }
        replacements
    }

    /// The position after this page.
    fn position(&mut self) -> Result<v1::RedrivePosition, ApiError> {
        let mut from = self.start;
        for kept in self.kept.iter().chain([&self.response.next_offset]) {
            self.redriven.add(from..*kept);
            from = kept + 1;
        }
        let position = self.redriven.position();
        if position.handled.len() > RANGES_MAX {
            let message = format!(
                "selective redrives have left {RANGES_MAX} gaps among the dead letters; redrive or trim the oldest ones first"
            );
            return Err(ApiError::invalid("redrive", message));
        }
        Ok(position)
    }
}

async fn redrive_page(
    session: &Session,
    kind: OwnerKind,
    selection: RedriveSelectionRequest,
    lease_id: u64,
) -> Result<RedriveQueueResponse, ApiError> {
    let request = selection.redrive.clone().unwrap_or_default();
    let mut page = read_page(session, kind, &request, &selection).await?;
    if page.start >= page.response.end_offset {
        return Ok(page.response);
    }
    let missing = page.owner.find_missing(session, &page.selected).await?;
    let replacements = page
        .replace_missing(session, &missing, request.missing())
        .await;
    let position = page.position()?;
    kind.lease(session, &request.group_id, lease_id, Action::Renew)
        .await?;
    // This can fail permanently, so it precedes the reopening, which every attempt would repeat.
    let Page {
        owner,
        source,
        selected,
        mut response,
        ..
    } = page;
    response.republished = replacements.len() as i64;
    republish(session, replacements).await?;
    let (present, absent): (Vec<Letter>, Vec<Letter>) =
        (selected.into_iter()).partition(|letter| !missing.contains(&letter.0.offset));
    let reopened = owner
        .reopen(session, (source, &present), position, lease_id)
        .await?;
    response.reopened = reopened.count;
    response.skipped = absent.len() as i64 + reopened.missing - response.republished;
    Ok(response)
}

async fn redrive_alone(
    session: &Session,
    group: &str,
    selection: RedriveSelectionRequest,
) -> Result<RedriveQueueResponse, ApiError> {
    let (id, kind) = (rand::random(), OwnerKind::of(session, group).await?);
    kind.lease(session, group, id, Action::Acquire).await?;
    let response = Box::pin(redrive_page(session, kind, selection, id)).await;
    // The lease also ends by itself.
    let _ = kind.lease(session, group, id, Action::Release).await;
    response
}

pub(in crate::session::calls) async fn redrive(
    session: &Session,
    request: RedriveQueueRequest,
) -> Result<RedriveQueueResponse, ApiError> {
    let all = RedriveSelectionRequest {
        redrive: Some(request.clone()),
        ..RedriveSelectionRequest::default()
    };
    redrive_alone(session, &request.group_id, all).await
}

pub(in crate::session::calls) async fn redrive_selection(
    session: &Session,
    selection: RedriveSelectionRequest,
) -> Result<RedriveQueueResponse, ApiError> {
    if selection.source_offsets.len() > PAGE_RECORDS {
        let message = format!("a request can have at most {PAGE_RECORDS} offsets");
        return Err(ApiError::invalid("source_offsets", message));
    }
    let request = selection.redrive.clone().unwrap_or_default();
    if selection.validate_only {
        let kind = OwnerKind::of(session, &request.group_id).await?;
        let mut page = read_page(session, kind, &request, &selection).await?;
        page.response.selected = page.selected.iter().map(summary).collect();
        return Ok(page.response);
    }
    session.confirm_metadata().await?;
    plan::check_queue_operations_enabled(&session.node.metadata.table(), "a selective redrive")?;
    redrive_alone(session, &request.group_id, selection).await
}

impl Session {
    /// See [`crate::Overview::predict_redrive`].
    pub(in crate::session) async fn predict_redrive(
        &self,
        selection: RedriveSelectionRequest,
    ) -> Result<RedriveQueueResponse, ApiError> {
        let request = selection.redrive.clone().unwrap_or_default();
        self.allow(Operation::Read, crate::Resource::Group(&request.group_id))?;
        let kind = OwnerKind::of(self, &request.group_id).await?;
        let mut page = read_page(self, kind, &request, &selection).await?;
        let missing = page.owner.find_missing(self, &page.selected).await?;
        let republished = page
            .replace_missing(self, &missing, request.missing())
            .await
            .len();
        let lacking = missing.range(..page.response.next_offset).count();
        Ok(RedriveQueueResponse {
            reopened: (page.selected.len() - lacking) as i64,
            republished: republished as i64,
            skipped: (lacking - republished) as i64,
            selected: page.selected.iter().map(summary).collect(),
            ..page.response
        })
    }
}
