//! Copies one partition and verifies that records get the expected target offsets.
//!
//! This module has the state, the checkpoints and the writes in flight. `at_offsets` writes records
//! with their original offsets, and `renumbered` sends them through a producer.

mod at_offsets;
mod renumbered;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use timberline_client::{
    Admin, ConfigChange, Error as ClientError, OffsetCommit, Producer, Reason, TopicId,
};
use timberline_kafka::messages::fetch::PartitionData;
use timberline_record::{BatchBuilder, BatchOptions, Codec, Limits, Record};
use tokio::time::{Instant, timeout_at};

use crate::Error;
use crate::commit::commit;
use crate::deletion_watch::DeletionWatch;
use crate::notes::NoteSender;
use crate::positions::Positions;
use crate::settings::{MESSAGE_BYTES, largest_message};
use crate::source::{DecodedBatch, committed};
use crate::uncheckpointed::UncheckpointedRecords;

/// How long a pass of the main loop waits for acknowledgements. A partition that takes longer is
/// assumed to have no leader in the target, and delays the other partitions only once.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits on in-flight bytes, per partition and in total. Above these limits, only idle partitions
/// may send, so leaderless partitions cannot fill the buffer.
const SENT_BYTES_MAX: usize = 1 << 20;
const BUFFERED_BYTES_MAX: usize = BUFFER_BYTES / 2;
/// Buffer size for in-flight records.
pub(crate) const BUFFER_BYTES: usize = 128 << 20;
/// Interval for recommitting unchanged offsets, because an empty group's offsets expire after a
/// week.
pub(crate) const RECOMMIT_INTERVAL: Duration = Duration::from_hours(24);
/// Upper bounds on the encoding overhead of a single-record batch and of a header.
const BATCH_OVERHEAD: usize = 61 + 32;
const HEADER_OVERHEAD: usize = 10;
/// The compression used for the target.
pub(crate) const CODEC: Codec = Codec::Lz4;
/// Maximum resends while a topic change propagates to the brokers.
const RESEND_MAX: u32 = 20;
const RESEND_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of user notices per partition in one pass. Further notices are only counted.
const NOTES_MAX: usize = 20;
/// A timestamp that is ahead by less than this is attributed to the difference between clocks.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// Handles to the target cluster, for one pass.
pub(crate) struct Target<'a> {
    pub(crate) producer: &'a Producer,
    pub(crate) admin: &'a Admin,
    /// The group in which checkpoints are stored.
    pub(crate) checkpoint_group: &'a str,
    pub(crate) notes: NoteSender,
}

/// Why copying a partition has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    /// Copying resumes once all in-flight writes have an outcome.
    Temporary(String),
    /// Copying stays stopped until the mirror restarts.
    Permanent(String),
}

pub(crate) struct Partition {
    pub(crate) topic: Arc<str>,
    pub(crate) number: i32,
    /// The topic in the target to which `positions` refers.
    pub(crate) copy_id: TopicId,
    pub(crate) positions: Positions,
    pub(crate) copied: u64,
    /// How many of those the last offset-preserving write has yet to append. They may still be rejected.
    unwritten: Arc<AtomicU64>,
    pub(crate) missed: u64,
    /// The number of records that were skipped and reported because they cannot be copied.
    pub(crate) skipped: u64,
    /// The source's last stable offset and high watermark, once known.
    ends: Option<(i64, i64)>,
    pub(crate) deletions: DeletionWatch,
    uncheckpointed: Option<UncheckpointedRecords>,
    /// The offset to trim the target to, so that its log start matches the source's.
    log_start_due: Option<i64>,
    /// The topic's `max.message.bytes`.
    bytes_max: usize,
    /// In-flight writes, tracked by the last record of each source batch.
    sent: VecDeque<InFlightWrite>,
    /// Whether any writes were still unacknowledged at the end of the pass that sent them.
    pub(crate) has_overdue_writes: bool,
    /// The last stored checkpoint and when it was stored.
    stored: (String, Instant),
    /// The source's error code for this pass, if any.
    pub(crate) source_error: Option<i16>,
    pub(crate) halted: Option<Halt>,
    has_future_timestamps: bool,
    /// Whether records with old timestamps were read since the target was told to keep their ages.
    pub(crate) has_old_records: bool,
    /// The notes that are not reported yet.
    notes: Vec<String>,
    /// The number of notes in this pass, including reported and omitted ones.
    note_count: usize,
}

struct InFlightWrite {
    /// The expected target offset.
    target_offset: i64,
    /// Resolves to the offset at which the record was written in the target.
    delivery: Pin<Box<dyn Future<Output = Result<i64, ClientError>> + Send + Sync>>,
    /// The size of the records that this entry covers.
    bytes: usize,
}

impl Partition {
    pub(crate) fn new(
        (topic, number): (Arc<str>, i32),
        copy_id: TopicId,
        positions: Positions,
        written: Option<UncheckpointedRecords>,
        bytes_max: usize,
    ) -> Partition {
        Partition {
            topic,
            number,
            copy_id,
            positions,
            copied: 0,
            unwritten: Arc::default(),
            missed: 0,
            skipped: 0,
            ends: None,
            deletions: DeletionWatch::default(),
            log_start_due: None,
            uncheckpointed: written,
            bytes_max,
            sent: VecDeque::new(),
            has_overdue_writes: false,
            stored: (String::new(), Instant::now()),
            source_error: None,
            halted: None,
            has_future_timestamps: false,
            has_old_records: false,
            notes: Vec::new(),
            note_count: 0,
        }
    }

    /// Records the source's end offsets. Negative values are unknown.
    pub(crate) fn set_ends(&mut self, stable: i64, high_watermark: i64) {
        let stable = if stable < 0 { high_watermark } else { stable };
        self.ends = (stable >= 0).then_some((stable, high_watermark.max(stable)));
    }

    /// Whether everything before the source's open transactions has been read.
    pub(crate) fn has_read_stable(&self) -> bool {
        self.ends
            .is_some_and(|(stable, _)| self.positions.source >= stable)
    }

    /// Whether an open transaction keeps the remaining records from being read.
    pub(crate) fn awaits_transaction(&self) -> bool {
        self.has_read_stable() && self.lag() > Some(0)
    }

    /// Returns the number of offsets left to copy, or `None` if the source's end is unknown.
    pub(crate) fn lag(&self) -> Option<u64> {
        let behind = self.ends?.1 - self.positions.source;
        Some(behind.max(0) as u64)
    }

    /// Whether the copy has caught up with the source, as far as open transactions allow.
    pub(crate) fn is_done(&self) -> bool {
        let is_copied = self.halted.is_none() && !self.has_overdue_writes && self.has_read_stable();
        is_copied && self.source_error.is_none()
    }

    /// Whether no writes are in flight.
    pub(crate) fn all_writes_completed(&self) -> bool {
        self.sent.is_empty()
    }

    /// Whether copying may proceed. A checkpoint must exist first, so that the copied records are
    /// recognized after a crash.
    pub(crate) fn is_ready(&self) -> bool {
        self.source_error.is_none() && self.halted.is_none() && !self.stored.0.is_empty()
    }

    /// Adds a note for the user.
    pub(crate) fn note(&mut self, message: &str) {
        self.note_count += 1;
        if self.note_count <= NOTES_MAX {
            self.notes
                .push(format!("{}/{}: {message}", self.topic, self.number));
        }
    }

    /// Reports the notes at once. This precedes any write or checkpoint that passes over records,
    /// because a run that resumes after a crash could not tell that they are missing.
    pub(crate) async fn report_notes(&mut self, target: &Target<'_>) {
        target.notes.report(std::mem::take(&mut self.notes)).await;
    }

    /// Returns the remaining notes at the end of a pass.
    pub(crate) fn take_notes(&mut self) -> Vec<String> {
        let more = std::mem::take(&mut self.note_count).saturating_sub(NOTES_MAX);
        if more > 0 {
            let label = format!("{}/{}", self.topic, self.number);
            self.notes
                .push(format!("{label}: {more} more notes omitted"));
        }
        std::mem::take(&mut self.notes)
    }

    fn halt(&mut self, reason: Halt) {
        // Keep the first problem, which causes the later ones.
        self.halted.get_or_insert(reason);
    }

    /// Stops permanently because another producer writes to the target partition.
    fn halt_on_foreign_records(&mut self) {
        self.halt(Halt::Permanent(NOT_A_COPY.to_owned()));
    }

    /// Copies the records of a fetch response.
    ///
    /// # Errors
    /// Only errors that affect all partitions.
    pub(crate) async fn copy_fetched(
        &mut self,
        data: PartitionData,
        target: &Target<'_>,
    ) -> Result<(), Error> {
        self.set_ends(data.last_stable_offset, data.high_watermark);
        for note in self.deletions.check(&self.topic, &data, &self.positions) {
            self.note(&note);
        }
        self.report_notes(target).await;
        let (high_watermark, parts) = (data.high_watermark, committed(data));
        self.check_timestamps(&parts);
        if self.positions.preserves_offsets {
            // Target records beyond the source's end cannot have come from a mirror.
            if self
                .uncheckpointed
                .as_ref()
                .is_some_and(|written| (0..written.end()).contains(&high_watermark))
            {
                self.halt_on_foreign_records();
            }
            return self.copy_at_offsets(parts, target).await;
        }
        self.copy_renumbered(parts, target).await
    }

    /// Notes old timestamps. Warns once of future ones, which Kafka's retention follows and the target's does not.
    fn check_timestamps(&mut self, parts: &[DecodedBatch]) {
        let limit = (SystemTime::now() + CLOCK_TOLERANCE).duration_since(UNIX_EPOCH);
        let limit_ms = limit.unwrap_or_default().as_millis() as i64;
        let mut records = parts.iter().flat_map(|part| part.records.iter().flatten());
        let old = 0..limit_ms - 2 * CLOCK_TOLERANCE.as_millis() as i64;
        self.has_old_records |= (records.clone()).any(|record| old.contains(&record.timestamp));
        if !self.has_future_timestamps
            && let Some(record) = records.find(|record| record.timestamp > limit_ms)
        {
            self.has_future_timestamps = true;
            self.note(&format!(
                "the record at source offset {} has a future timestamp. The target counts the retention of such records from now, so it may delete them before the source does; raise its retention.ms to keep them",
                record.offset
            ));
        }
    }

    /// Finishes matching the records that an earlier mirror wrote.
    fn finish_matching(&mut self) {
        if let Some(written) = self.uncheckpointed.take() {
            self.positions.target = written.end();
        }
    }

    /// Raises the topic's size limit for a record if needed. Returns the reason if the record
    /// cannot fit.
    async fn ensure_record_fits(
        &mut self,
        record: &Record,
        target: &Target<'_>,
    ) -> Result<Option<String>, Error> {
        // Check the size first, because a request that exceeds the brokers' own limit gets no
        // response.
        let packed = match compressed_len(record) {
            Ok(packed) if packed <= self.bytes_max => return Ok(None),
            Ok(packed) => packed,
            Err(reason) => return Ok(Some(reason.to_string())),
        };
        let possible = self.raise_size_limit(record.offset, packed, target).await?;
        Ok((possible < packed).then(|| {
            format!("its size is {packed} bytes, but the target limits {MESSAGE_BYTES} to {possible} (limits.message_bytes_max of the brokers)")
        }))
    }

    /// Tries to raise the topic's size limit to `size`, and returns the attainable limit.
    async fn raise_size_limit(
        &mut self,
        source: i64,
        size: usize,
        target: &Target<'_>,
    ) -> Result<usize, Error> {
        let topic = Arc::clone(&self.topic);
        let entries = target.admin.describe_config(&topic).await?;
        let now = entries.iter().find(|item| item.key == MESSAGE_BYTES);
        let now = now.and_then(|item| item.value.parse().ok()).unwrap_or(0);
        // Another partition may already have raised the limit.
        if now >= size {
            self.bytes_max = now;
            return Ok(now);
        }
        let possible = largest_message(target.admin, &topic, size).await?;
        if possible >= size {
            let change = ConfigChange::set(MESSAGE_BYTES, size.to_string());
            target.admin.alter_config(&topic, &[change], false).await?;
            self.bytes_max = size;
            self.note(&format!(
                "{MESSAGE_BYTES} of the topic is raised from {now} to {size}, for the record at source offset {source}"
            ));
        }
        Ok(possible)
    }

    /// Skips and reports records that cannot be copied. Returns false if this must be retried.
    ///
    /// After a crash, target records past the checkpoint are matched one by one against the source,
    /// so the skip is checkpointed before any later record is written.
    async fn skip_records(
        &mut self,
        next: i64,
        count: u64,
        reason: &str,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        self.await_acks(Instant::now() + ACK_TIMEOUT).await;
        if !self.sent.is_empty() || self.halted.is_some() {
            return Ok(false);
        }
        self.finish_matching();
        self.note(reason);
        self.report_notes(target).await;
        let mut positions = self.positions.clone();
        positions.skip_to(next);
        let text = positions.to_text();
        let checkpoint = self.checkpoint(&positions, &text);
        match commit(target.admin, target.checkpoint_group, &[checkpoint]).await {
            Ok(refused) if refused.is_empty() => {}
            Ok(refused) => {
                tracing::warn!(?refused, "a checkpoint was not stored");
                return Ok(false);
            }
            Err(error) if error.is_retriable() => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        self.stored = (text, Instant::now());
        self.positions = positions;
        self.skipped += count;
        Ok(true)
    }

    fn checkpoint(&self, positions: &Positions, text: &str) -> OffsetCommit {
        let target_offset = positions.target;
        OffsetCommit::new(Arc::clone(&self.topic), self.number, target_offset).metadata(text)
    }

    /// Returns the checkpoint to store, if one is due. A partition with overdue deliveries keeps
    /// its previous checkpoint.
    pub(crate) fn due_checkpoint(&self) -> Option<(OffsetCommit, String)> {
        let text = self.positions.to_text();
        let (stored, since) = &self.stored;
        let is_due = text != *stored || since.elapsed() >= RECOMMIT_INTERVAL;
        let is_confirmed =
            self.sent.is_empty() && !self.has_overdue_writes && self.halted.is_none();
        (is_due && is_confirmed).then(|| (self.checkpoint(&self.positions, &text), text))
    }

    pub(crate) fn set_stored(&mut self, text: String) {
        self.stored = (text, Instant::now());
    }

    /// Checks the writes that have completed.
    pub(crate) fn check_sent(&mut self) {
        while let Some(sent) = self.sent.front_mut() {
            let Some(done) = sent.delivery.as_mut().now_or_never() else {
                break;
            };
            let target_offset = sent.target_offset;
            self.sent.pop_front();
            self.verify_write(done, target_offset);
        }
    }

    /// Checks a write's result against its expected offset.
    fn verify_write(&mut self, done: Result<i64, ClientError>, target_offset: i64) {
        if done
            .as_ref()
            .is_err_and(|error| error.reason().is_some() && !error.is_retriable())
        {
            self.copied -= self.unwritten.swap(0, Ordering::Relaxed);
        }
        match done {
            Ok(at) if at == target_offset => {}
            Ok(at) if at > target_offset => self.halt_on_foreign_records(),
            // An earlier record after the last checkpoint was not written.
            Ok(_) => self.halt(Halt::Temporary("a record was not written".to_owned())),
            // Resuming the partition determines whether this mirror wrote those records.
            Err(error) if error.reason() == Some(Reason::OffsetMismatch) => {
                self.halt(Halt::Temporary(error.to_string()))
            }
            Err(error) if error.reason().is_some_and(|item| !item.is_retriable()) => {
                self.halt(Halt::Permanent(format!(
                    "the target cluster rejects its records: {error}"
                )));
            }
            Err(error) => self.halt(Halt::Temporary(error.to_string())),
        }
    }

    /// Whether the in-flight limits allow sending more records.
    pub(crate) fn can_send(&self, producer: &Producer) -> bool {
        let bytes: usize = self.sent.iter().map(|sent| sent.bytes).sum();
        let fits = bytes < SENT_BYTES_MAX && producer.buffered_bytes() < BUFFERED_BYTES_MAX;
        self.sent.is_empty() || fits && !self.has_overdue_writes
    }

    /// Waits for in-flight writes, unless the partition's acknowledgements are already overdue.
    pub(crate) async fn await_acks(&mut self, until: Instant) {
        while let Some(sent) = self.sent.front_mut() {
            let until = if self.has_overdue_writes {
                Instant::now()
            } else {
                until
            };
            let Ok(done) = timeout_at(until, &mut sent.delivery).await else {
                self.has_overdue_writes = true;
                return;
            };
            let target_offset = sent.target_offset;
            self.sent.pop_front();
            self.verify_write(done, target_offset);
        }
        self.has_overdue_writes = false;
    }

    /// Handles an out-of-range fetch: the next records were deleted, or the source log does not
    /// start at 0.
    pub(crate) fn resume_at_log_start(&mut self, log_start: i64) {
        let next = self.positions.source;
        let deleted = log_start - next;
        if deleted <= 0 && self.positions.topic_id == 0 {
            // On resume, comparing records shows whether the topic was recreated.
            self.halt(Halt::Temporary(
                "the source offsets have restarted".to_owned(),
            ));
            return;
        }
        if deleted <= 0 {
            self.halt(Halt::Permanent(truncated_message(next)));
            return;
        }
        if self.positions.has_copied_records() {
            // An earlier mirror may have copied some of them after its checkpoint.
            let written = self
                .uncheckpointed
                .as_ref()
                .filter(|_| self.positions.preserves_offsets);
            let (first, last) = (
                written.map_or(next, |written| written.end().max(next)),
                log_start - 1,
            );
            if first <= last {
                self.missed += (log_start - first) as u64;
                self.note(&format!(
                    "offsets {first} to {last} were deleted in the source before they were copied"
                ));
            }
        } else if self.positions.preserves_offsets {
            let copied_from = self
                .uncheckpointed
                .as_ref()
                .and_then(UncheckpointedRecords::next_record);
            self.log_start_due = Some(copied_from.map_or(log_start, |from| from.min(log_start)));
        }
        self.positions.skip_to(log_start);
    }
}

/// Builds the message for a source partition that now ends before `next`.
pub(crate) fn truncated_message(next: i64) -> String {
    format!(
        "the source lost records and ends before offset {next}, up to which it was copied. Delete the target topic to copy it again"
    )
}

/// The message for a target topic that other producers have written to.
pub(crate) const NOT_A_COPY: &str =
    "the target has records that this mirror did not copy: the target topic must be new or empty";

/// Returns the compressed size of a batch containing only this record.
fn compressed_len(record: &Record) -> Result<usize, timberline_record::Error> {
    let mut batch = BatchBuilder::with_options(BatchOptions {
        codec: CODEC,
        limits: Limits::stored(),
        ..BatchOptions::default()
    });
    batch.append_record(record)?;
    Ok(batch.build(None)?.bytes().len())
}

/// Returns an upper bound on the uncompressed size of a batch containing only this record.
fn size_of(record: &Record) -> usize {
    let len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let headers = record.headers.iter();
    let headers = headers.map(|item| item.key.len() + len(&item.value) + HEADER_OVERHEAD);
    BATCH_OVERHEAD + len(&record.key) + len(&record.value) + headers.sum::<usize>()
}
