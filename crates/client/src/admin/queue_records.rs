//! [`Admin`] methods for single records of a queue.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::admin::queues::call;
use crate::connection::Connection;
use crate::error::{Result, check_result_count};

/// Maximum number of records per request.
const PAGE_RECORDS: usize = 1_000;

/// The state of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordState {
    /// The queue has not reached it yet.
    Unread,
    /// It waits for a worker.
    Ready,
    /// A worker holds it.
    Locked,
    /// It is in back-off.
    Retrying,
    /// It waits for an earlier record with its key.
    Blocked,
    /// It waits to be copied to the dead-letter topic.
    Dead,
    /// A state that this version does not know.
    Unknown,
}

const STATES: [(RecordState, v1::QueueRecordState, &str); 6] = [
    (RecordState::Unread, v1::QueueRecordState::Unread, "unread"),
    (RecordState::Ready, v1::QueueRecordState::Ready, "ready"),
    (RecordState::Locked, v1::QueueRecordState::Locked, "locked"),
    (
        RecordState::Retrying,
        v1::QueueRecordState::Retrying,
        "retrying",
    ),
    (
        RecordState::Blocked,
        v1::QueueRecordState::Blocked,
        "blocked",
    ),
    (RecordState::Dead, v1::QueueRecordState::Dead, "dead"),
];

impl RecordState {
    /// The state's name in lower case.
    pub fn as_str(self) -> &'static str {
        let known = STATES.iter().find(|(state, ..)| *state == self);
        known.map_or("unknown", |(.., name)| name)
    }

    /// The inverse of [`as_str`](Self::as_str).
    pub fn named(name: &str) -> Option<RecordState> {
        let known = STATES.iter().find(|(.., known)| *known == name);
        known.map(|(state, ..)| *state)
    }
}

/// A record that a queue has not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnfinishedRecord {
    /// The record's offset.
    pub offset: i64,
    /// What the record waits for.
    pub state: RecordState,
    /// The attempts so far, including one in progress.
    pub attempts: u32,
    /// The first 256 bytes of the key.
    pub key: Option<Bytes>,
    /// The length of the whole key.
    pub key_bytes: usize,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: Option<i64>,
    /// Describes the worker that holds the lock.
    pub holder: Option<String>,
    /// The time until the lock expires, or until the back-off ends.
    pub remaining: Option<Duration>,
    /// The offset of the record with the same key that must finish first.
    pub blocked_by: Option<i64>,
    /// Why the key and the timestamp are unknown.
    pub problem: Option<String>,
}

impl From<v1::UnfinishedRecord> for UnfinishedRecord {
    fn from(record: v1::UnfinishedRecord) -> UnfinishedRecord {
        let state = STATES.iter().find(|(_, state, _)| *state == record.state());
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        UnfinishedRecord {
            offset: record.offset,
            state: state.map_or(RecordState::Unknown, |(state, ..)| *state),
            attempts: record.attempts.unsigned_abs(),
            key: record.key,
            key_bytes: record.key_bytes.unsigned_abs() as usize,
            timestamp_ms: record.timestamp_ms,
            holder: non_empty(record.holder),
            remaining: (record.remaining_ms).map(|ms| Duration::from_millis(ms.unsigned_abs())),
            blocked_by: record.blocked_by,
            problem: non_empty(record.problem),
        }
    }
}

/// Which unfinished records to list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordFilter {
    /// The first offset to consider.
    pub from_offset: i64,
    /// Only records in this state.
    pub state: Option<RecordState>,
    /// Only records with this key, and those whose key cannot be read.
    pub key: Option<Bytes>,
}

/// What to do with an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordAction {
    /// Ends its back-off. The attempts so far still count.
    Retry,
    /// Finishes it without a dead letter.
    Discard,
    /// Makes it a dead letter.
    DeadLetter,
}

impl Admin {
    /// Lists up to `limit` unfinished records of a queue in a topic's partition, in order.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`, `PERMISSION_DENIED`; `UNKNOWN_PARTITION` if the queue has not
    /// begun to read the partition.
    pub fn list_queue_records<'a>(
        &'a self,
        group: &'a str,
        (topic, partition): (&'a str, i32),
        filter: &'a RecordFilter,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<UnfinishedRecord>>> {
        Box::pin(async move {
            let state = STATES
                .iter()
                .find(|(state, ..)| Some(*state) == filter.state);
            let (mut records, mut next) = (Vec::new(), Some(filter.from_offset));
            while let Some(from_offset) = next.filter(|_| records.len() < limit) {
                let request = v1::ListQueueRecordsRequest {
                    group_id: group.to_owned(),
                    topic: topic.to_owned(),
                    partition,
                    from_offset,
                    max_records: match filter.key {
                        Some(_) => PAGE_RECORDS,
                        None => (limit - records.len()).min(PAGE_RECORDS),
                    } as i32,
                    state: state.map_or(0, |(_, state, _)| (*state).into()),
                    key: filter.key.clone(),
                };
                let page = call!(self, "ListQueueRecords", list_queue_records, request).await?;
                records.extend(page.records.into_iter().map(UnfinishedRecord::from));
                next = page.next_offset;
            }
            records.truncate(limit);
            Ok(records)
        })
    }

    /// Applies an action to unfinished records, and returns a result for each offset. With `force`,
    /// workers lose their locks on these records.
    ///
    /// # Errors
    /// Those of [`list_queue_records`](Self::list_queue_records); `INVALID_CONFIG` without a
    /// dead-letter topic; `NOT_SUPPORTED` for discarding below
    /// [`QUEUE_OPERATIONS_LEVEL`](crate::QUEUE_OPERATIONS_LEVEL).
    pub fn alter_queue_records<'a>(
        &'a self,
        group: &'a str,
        (topic, partition): (&'a str, i32),
        offsets: &'a [i64],
        action: RecordAction,
        force: bool,
    ) -> BoxFuture<'a, Result<Vec<std::result::Result<(), ApiError>>>> {
        Box::pin(async move {
            let action = match action {
                RecordAction::Retry => v1::QueueRecordAction::Retry,
                RecordAction::Discard => v1::QueueRecordAction::Discard,
                RecordAction::DeadLetter => v1::QueueRecordAction::DeadLetter,
            };
            let mut results = Vec::new();
            for offsets in offsets.chunks(PAGE_RECORDS) {
                let request = v1::AlterQueueRecordsRequest {
                    group_id: group.to_owned(),
                    topic: topic.to_owned(),
                    partition,
                    offsets: offsets.to_vec(),
                    action: action.into(),
                    force,
                };
                let page = call!(self, "AlterQueueRecords", alter_queue_records, request).await?;
                check_result_count(page.results.len(), offsets.len())?;
                let errors = page.results.iter().map(|result| result.error.as_ref());
                results
                    .extend(errors.map(|error| error.map(ApiError::from_item).map_or(Ok(()), Err)));
            }
            Ok(results)
        })
    }
}
