//! Lists and changes the unfinished records of a share partition, for operators.

use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, QueueRecordState};
use timberline_state::queues::delivery::{Intervention, NotAltered, Unfinished};
use tokio::time::{Instant, sleep};

use super::load::settings_of;
use super::partition::SharePartition;
use super::read::{LogReader, with_log};

/// Maximum number of records per request.
pub const RECORDS_MAX: usize = 1_000;
/// A longer key is truncated in listings.
pub const KEY_BYTES_MAX: usize = 256;
/// How long a listing waits for the keys of an ordered queue, and how often it checks.
const KEYS_WAIT: Duration = Duration::from_millis(500);
const KEYS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Adds keys and timestamps, and removes the records that do not match and the offsets that have none.
fn add_keys(log: &mut LogReader, records: &mut Vec<v1::UnfinishedRecord>, wanted: Option<&[u8]>) {
    // A store that fails may take long each time, so it is asked once.
    let mut store_failure: Option<String> = None;
    records.retain_mut(|listed| {
        let is_evicted = log.is_evicted(listed.offset);
        let read = match store_failure.as_ref().filter(|_| is_evicted) {
            Some(cause) => Err(cause.clone()),
            None => log.record_at(listed.offset).map_err(|error| error.message),
        };
        match read {
            Ok(Some(record)) => {
                let key = record.key.as_deref();
                listed.key = key.map(|key| key[..key.len().min(KEY_BYTES_MAX)].to_vec().into());
                listed.key_bytes = key.map_or(0, <[u8]>::len) as i32;
                listed.timestamp_ms = Some(record.timestamp);
                wanted.is_none_or(|wanted| key == Some(wanted))
            }
            Ok(None) if listed.attempts > 0 || listed.state() == QueueRecordState::Dead => {
                listed.problem = "the record is no longer in its topic".to_owned();
                true
            }
            Ok(None) => false,
            Err(cause) => {
                store_failure = store_failure.take().or(is_evicted.then(|| cause.clone()));
                listed.problem = cause;
                true
            }
        }
    });
}

fn not_altered(offset: i64, cause: NotAltered) -> ApiError {
    let (reason, flaw) = match cause {
        NotAltered::Finished => (Reason::AlreadyFinished, "is already finished".to_owned()),
        NotAltered::Absent => (
            Reason::OffsetOutOfRange,
            "has no record of this queue".to_owned(),
        ),
        NotAltered::TooFarAhead => (
            Reason::InvalidArgument,
            "is too far ahead of the queue; see share.partition.max.unfinished.records".to_owned(),
        ),
        NotAltered::Locked => (
            Reason::InvalidArgument,
            "is locked by a worker, unless you force the change".to_owned(),
        ),
        NotAltered::Blocked(first) => (
            Reason::InvalidArgument,
            format!("waits for offset {first}, which has the same key"),
        ),
        NotAltered::Dead => (
            Reason::InvalidArgument,
            "is being copied to the dead-letter topic".to_owned(),
        ),
        NotAltered::Changing => (
            Reason::Overloaded,
            "is changing its state; try again".to_owned(),
        ),
    };
    ApiError::new(reason, format!("offset {offset} {flaw}"))
}

impl SharePartition {
    /// # Errors
    /// See [`Commit::wait`](super::Commit::wait).
    pub async fn list(
        &self,
        request: v1::ListQueueRecordsRequest,
    ) -> Result<v1::ListQueueRecordsResponse, ApiError> {
        self.synchronize().await?;
        let began = Instant::now();
        while self.edit(|inner, _| inner.delivery.has_unread_keys()) && began.elapsed() < KEYS_WAIT
        {
            sleep(KEYS_POLL_INTERVAL).await;
        }
        let wanted = usize::try_from(request.max_records)
            .ok()
            .filter(|count| *count > 0);
        let limit = wanted.unwrap_or(RECORDS_MAX).min(RECORDS_MAX);
        let only = Some(request.state()).filter(|state| *state != QueueRecordState::Unspecified);
        let mut records = self
            .edit(|inner, now| {
                let describe = |record: Unfinished| v1::UnfinishedRecord {
                    offset: record.offset,
                    state: record.state.into(),
                    attempts: record.attempts.into(),
                    holder: match (record.state, record.worker) {
                        (QueueRecordState::Locked, Some(worker)) => {
                            inner.name_of(worker).unwrap_or("a Receive call")
                        }
                        (QueueRecordState::Locked, None) => "a worker of an earlier leader",
                        _ => "",
                    }
                    .to_owned(),
                    remaining_ms: (record.until_ms).map(|at| at.saturating_sub(now.mono_ms) as i64),
                    blocked_by: record.blocked_by,
                    ..v1::UnfinishedRecord::default()
                };
                let listed = inner
                    .delivery
                    .list(request.from_offset.max(0), limit + 1, only);
                (inner.is_loaded).then(|| Vec::from_iter(listed.into_iter().map(describe)))
            })
            .ok_or_else(super::partition::reloaded)?;
        let next_offset = records.get(limit).map(|next| next.offset);
        records.truncate(limit);
        let hides_aborted = settings_of(self).read_committed;
        with_log(self, move |log| {
            log.hides_aborted = hides_aborted;
            add_keys(log, &mut records, request.key.as_deref());
            Ok(v1::ListQueueRecordsResponse {
                records,
                next_offset,
            })
        })
        .await
    }

    /// Returns a result for each offset.
    ///
    /// # Errors
    /// See [`Commit::wait`](super::Commit::wait).
    pub async fn alter(
        &self,
        offsets: Vec<i64>,
        intervention: Intervention,
        force: bool,
    ) -> Result<Vec<Result<(), ApiError>>, ApiError> {
        self.synchronize().await?;
        // An offset that was never delivered may be a marker, which must not be counted as a record.
        let unattempted: Vec<i64> = {
            let inner = self.inner.lock();
            let is_unattempted = |offset: &i64| inner.delivery.is_unattempted(*offset);
            offsets.iter().copied().filter(is_unattempted).collect()
        };
        let hides_aborted = settings_of(self).read_committed;
        // A record that the store does not provide must remain possible to discard.
        let mut has_store_failed = self.inner.lock().delivery.first_postponed().is_some();
        let gaps = with_log(self, move |log| {
            log.hides_aborted = hides_aborted;
            let is_gap = |offset: &i64| {
                let is_evicted = log.is_evicted(*offset);
                if is_evicted && has_store_failed {
                    return false;
                }
                let found = log.batch_with(*offset).map(|batch| batch.is_none());
                has_store_failed |= is_evicted && found.is_err();
                found.unwrap_or(false)
            };
            Ok(Vec::from_iter(unattempted.into_iter().filter(is_gap)))
        });
        let gaps = gaps.await?;
        let records = offsets
            .iter()
            .map(|offset| if gaps.contains(offset) { -1 } else { *offset });
        let records = Vec::from_iter(records);
        let (results, commit) =
            self.change(|delivery, now| delivery.intervene(now, &records, intervention, force))?;
        commit.wait().await?;
        let results = results.into_iter().zip(offsets);
        Ok(results
            .map(|(result, offset)| result.map_err(|cause| not_altered(offset, cause)))
            .collect())
    }
}
