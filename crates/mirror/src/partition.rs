//! A partition and its copy: what was sent, and whether it arrived where it should.
//!
//! Here records go through a producer and are numbered anew; `at_offsets` is the way on which they keep their offsets.

mod at_offsets;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use timberline_client::{
    Admin, Client, ConfigChange, Delivery, Error as ClientError, OffsetCommit, Producer,
    ProducerRecord, Reason,
};
use timberline_kafka::messages::fetch::PartitionData;
use timberline_record::{BatchBuilder, BatchOptions, Codec, Limits, Record};
use tokio::time::{Instant, timeout_at};

use crate::Error;
use crate::copy::commit;
use crate::positions::Positions;
use crate::settings::{MESSAGE_BYTES, largest_message};
use crate::source::committed;
use crate::written::Written;

/// How long a round waits for what it has sent. A partition that is later has no leader here, and keeps the others waiting once.
pub(crate) const ARRIVE_WITHIN: Duration = Duration::from_secs(5);
/// Bytes of one partition on their way, and of all: beyond, only partitions that have nothing there get more. So those without a leader
/// leave room for the others.
const SENT_BYTES_MAX: usize = 1 << 20;
const BUFFERED_BYTES_MAX: usize = BUFFER_BYTES / 2;
/// Room for records on their way.
pub(crate) const BUFFER_BYTES: usize = 128 << 20;
/// Positions are stored again after this time: groups without members forget what is older than a week.
pub(crate) const STORE_AGAIN: Duration = Duration::from_secs(24 * 3600);
/// What a batch takes beside its records, and a record or header beside its bytes, at most.
const BATCH_OVERHEAD: usize = 61 + 32;
const HEADER_OVERHEAD: usize = 10;
/// How records are sent.
pub(crate) const CODEC: Codec = Codec::Lz4;
/// How often a record is sent again after the topic was changed for it: brokers may hear of that later.
const RESEND_MAX: u32 = 20;
const RESEND_PAUSE: Duration = Duration::from_millis(100);
/// Notes of one partition in a round; more are counted.
const NOTES_MAX: usize = 20;

/// The cluster here, as partitions need it.
pub(crate) struct Target<'a> {
    pub(crate) producer: &'a Producer,
    pub(crate) admin: Admin,
    /// The group in which checkpoints are stored.
    pub(crate) store: &'a str,
}

impl<'a> Target<'a> {
    pub(crate) fn new(producer: &'a Producer, client: &Client, store: &'a str) -> Target<'a> {
        Target {
            producer,
            admin: client.admin(),
            store,
        }
    }
}

/// Why a partition is not copied further.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    /// It is taken up again as soon as all that was sent has an outcome.
    Again(String),
    /// For as long as this mirror runs.
    ForGood(String),
}

pub(crate) struct Partition {
    pub(crate) topic: Arc<str>,
    pub(crate) number: i32,
    pub(crate) positions: Positions,
    pub(crate) copied: u64,
    pub(crate) missed: u64,
    /// Records that can't be copied, and were named.
    pub(crate) left_out: u64,
    /// Offset behind the last record at the source, once that is known.
    end: Option<i64>,
    written: Option<Written>,
    /// The log here is to begin at this offset, as it does there.
    log_start_due: Option<i64>,
    /// The topic's `max.message.bytes`.
    bytes_max: usize,
    /// Records on their way: the last of each batch of the source.
    sent: VecDeque<Sent>,
    /// What was sent did not arrive in its round.
    pub(crate) is_late: bool,
    /// The checkpoint that is stored, and since when.
    stored: (String, Instant),
    /// Why the source gave nothing in this round.
    pub(crate) refused: Option<i16>,
    pub(crate) halted: Option<Halt>,
    notes: Vec<String>,
    notes_more: usize,
}

struct Sent {
    /// The offset that it must get.
    here: i64,
    /// Tells the one that it got.
    delivery: Pin<Box<dyn Future<Output = Result<i64, ClientError>> + Send + Sync>>,
    /// Of it and those before it.
    bytes: usize,
}

impl Partition {
    pub(crate) fn new(
        (topic, number): (Arc<str>, i32),
        positions: Positions,
        written: Option<Written>,
        bytes_max: usize,
    ) -> Partition {
        Partition {
            topic,
            number,
            positions,
            copied: 0,
            missed: 0,
            left_out: 0,
            end: None,
            log_start_due: None,
            written,
            bytes_max,
            sent: VecDeque::new(),
            is_late: false,
            stored: (String::new(), Instant::now()),
            refused: None,
            halted: None,
            notes: Vec::new(),
            notes_more: 0,
        }
    }

    /// Where the source ends, without a record of it.
    pub(crate) fn set_end(&mut self, end: i64) {
        self.end = Some(end);
    }

    /// Records that are still to be copied; `None` before the source has said where it ends.
    pub(crate) fn behind(&self) -> Option<u64> {
        let behind = self.end? - self.positions.source;
        Some(behind.max(0) as u64)
    }

    /// Whether it has all that the source has, as far as that can be.
    pub(crate) fn is_done(&self) -> bool {
        let is_copied = self.halted.is_none() && !self.is_late && self.behind() == Some(0);
        is_copied && self.refused.is_none()
    }

    /// Whether nothing more of it is on its way.
    pub(crate) fn has_outcome(&self) -> bool {
        self.sent.is_empty()
    }

    /// Whether it may be copied on now. Without a checkpoint nobody would know these records after a kill.
    pub(crate) fn is_ready(&self) -> bool {
        self.refused.is_none() && self.halted.is_none() && !self.stored.0.is_empty()
    }

    /// Names something about it, for people.
    pub(crate) fn note(&mut self, what: &str) {
        match self.notes.len() < NOTES_MAX {
            true => self
                .notes
                .push(format!("{}/{}: {what}", self.topic, self.number)),
            false => self.notes_more += 1,
        }
    }

    pub(crate) fn take_notes(&mut self) -> Vec<String> {
        let more = std::mem::take(&mut self.notes_more);
        if more > 0 {
            let place = format!("{}/{}", self.topic, self.number);
            self.notes
                .push(format!("{place}: {more} more notes omitted"));
        }
        std::mem::take(&mut self.notes)
    }

    fn halt(&mut self, why: Halt) {
        // The first trouble is the cause of the next ones.
        self.halted.get_or_insert(why);
    }

    /// Somebody else writes there.
    fn not_a_copy(&mut self) {
        self.halt(Halt::ForGood(NOT_A_COPY.to_owned()));
    }

    /// Copies what a fetch brought.
    ///
    /// # Errors
    /// Those after which no partition can be copied.
    pub(crate) async fn take(
        &mut self,
        data: PartitionData,
        target: &Target<'_>,
    ) -> Result<(), Error> {
        let end = [data.last_stable_offset, data.high_watermark];
        let end = end.into_iter().find(|end| *end >= 0);
        if self.positions.keeps_offsets {
            // No mirror has written what the source never had.
            if self
                .written
                .as_ref()
                .is_some_and(|written| (0..written.end()).contains(&data.high_watermark))
            {
                self.not_a_copy();
            }
            self.end = end;
            return self.take_at_offsets(committed(data), target).await;
        }
        for part in committed(data) {
            let next = part.next_offset;
            let records = match part.records {
                Ok(records) => records,
                Err(_) if next <= self.positions.source => continue,
                Err(why) => {
                    let from = self.positions.source.max(part.first_offset);
                    let why = format!(
                        "offsets {from} to {} cannot be read in the source: {why}",
                        next - 1
                    );
                    if !self
                        .leave_out(next, (next - from) as u64, &why, target)
                        .await?
                    {
                        return Ok(());
                    }
                    continue;
                }
            };
            if !self.take_records(records, target).await? {
                return Ok(());
            }
            self.positions.passed(next);
            self.check_sent();
        }
        self.end = end;
        Ok(())
    }

    /// Whether all were taken: the others come again.
    async fn take_records(
        &mut self,
        records: Vec<Record>,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        let (mut last, mut bytes) = (None, 0);
        let mut is_whole = true;
        for record in records {
            if record.offset < self.positions.source {
                continue;
            }
            let source = record.offset;
            let known = self.written.as_mut().map(|written| written.take(&record));
            if let Some(Some(here)) = known {
                self.positions.here = here;
                self.positions.copied(source);
                continue;
            }
            self.found_all();
            if record
                .headers
                .iter()
                .any(|one| str::from_utf8(&one.key).is_err())
            {
                self.note(&format!(
                    "the record at source offset {source} has a header name that is not UTF-8; the invalid bytes are replaced"
                ));
            }
            let size = size_of(&record);
            if size > self.bytes_max {
                self.push_sent(last.take(), &mut bytes);
                is_whole = self.take_large(record, size, target).await?;
            } else {
                bytes += size;
                match target.producer.send(self.record(record)).await {
                    Ok(delivery) => last = Some((self.positions.here, delivery)),
                    Err(error) => {
                        self.push_sent(last.take(), &mut bytes);
                        is_whole = self.refuse(source, error, target).await?;
                    }
                }
                if last.is_some() {
                    self.copied += 1;
                    self.positions.copied(source);
                }
            }
            if !is_whole || self.halted.is_some() {
                is_whole = false;
                break;
            }
        }
        self.push_sent(last, &mut bytes);
        Ok(is_whole)
    }

    fn push_sent(&mut self, last: Option<(i64, Delivery)>, bytes: &mut usize) {
        let bytes = std::mem::take(bytes);
        self.sent.extend(last.map(|(here, delivery)| Sent {
            here,
            delivery: Box::pin(delivery.map(|done| done.map(|at| at.offset))),
            bytes,
        }));
    }

    /// All that an earlier mirror wrote was found.
    fn found_all(&mut self) {
        if let Some(written) = self.written.take() {
            self.positions.here = written.end();
        }
    }

    /// Writes a record that may be too large, with nothing behind it. False: not yet.
    async fn take_large(
        &mut self,
        record: Record,
        size: usize,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        let (source, until) = (record.offset, Instant::now() + ARRIVE_WITHIN);
        self.arrive(until).await;
        if !self.sent.is_empty() || self.halted.is_some() {
            return Ok(false);
        }
        if let Some(why) = self.make_room_for(&record, target).await? {
            let why = format!("the record at source offset {source} is not copied: {why}");
            return self.leave_out(source + 1, 1, &why, target).await;
        }
        for _ in 0..RESEND_MAX {
            let error = match target.producer.send(self.record(record.clone())).await {
                Ok(mut delivery) => match timeout_at(until, &mut delivery).await {
                    Ok(Err(error)) => error,
                    done => {
                        let here = self.positions.here;
                        self.copied += 1;
                        self.positions.copied(source);
                        match done {
                            Ok(done) => self.judge(done.map(|at| at.offset), here),
                            Err(_) => {
                                let mut bytes = size;
                                self.push_sent(Some((here, delivery)), &mut bytes);
                                self.is_late = true;
                            }
                        }
                        return Ok(true);
                    }
                },
                Err(error) => error,
            };
            if error.reason() != Some(Reason::RecordTooLarge) {
                return self.refuse(source, error, target).await;
            }
            // Brokers hear of the change one after the other.
            tokio::time::sleep(RESEND_PAUSE).await;
        }
        Ok(false)
    }

    /// Has the topic take a large record, or says why it can't.
    async fn make_room_for(
        &mut self,
        record: &Record,
        target: &Target<'_>,
    ) -> Result<Option<String>, Error> {
        // Nobody answers a call that is larger than brokers take at all.
        let packed = match packed_len(record) {
            Ok(packed) if packed <= self.bytes_max => return Ok(None),
            Ok(packed) => packed,
            Err(why) => return Ok(Some(why.to_string())),
        };
        let possible = self.raise(record.offset, packed, target).await?;
        Ok((possible < packed).then(|| {
            format!("its size is {packed} bytes, but the target limits {MESSAGE_BYTES} to {possible} (limits.message_bytes_max of the brokers)")
        }))
    }

    /// Has the topic take a record of this size, and gives the largest that it may take.
    async fn raise(
        &mut self,
        source: i64,
        size: usize,
        target: &Target<'_>,
    ) -> Result<usize, Error> {
        let topic = Arc::clone(&self.topic);
        let entries = target.admin.describe_config(&topic).await?;
        let now = entries.iter().find(|one| one.key == MESSAGE_BYTES);
        let now = now.and_then(|one| one.value.parse().ok()).unwrap_or(0);
        // Another partition may have needed it before.
        if now >= size {
            self.bytes_max = now;
            return Ok(now);
        }
        let possible = largest_message(&target.admin, &topic, size).await?;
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

    /// A record is refused. False: it comes again.
    async fn refuse(
        &mut self,
        source: i64,
        error: ClientError,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        match error {
            ClientError::Closed => Err(error.into()),
            ClientError::InvalidRecord { message } => {
                let why = format!("the record at source offset {source} is not copied: {message}");
                self.leave_out(source + 1, 1, &why, target).await
            }
            _ => {
                self.halt(Halt::Again(error.to_string()));
                Ok(false)
            }
        }
    }

    /// Passes what can't be copied, and names it. False: it comes again.
    ///
    /// What stands here behind a checkpoint is held against the records of the source one by one. So this is stored before anything behind
    /// it is written.
    async fn leave_out(
        &mut self,
        next: i64,
        count: u64,
        why: &str,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        self.arrive(Instant::now() + ARRIVE_WITHIN).await;
        if !self.sent.is_empty() || self.halted.is_some() {
            return Ok(false);
        }
        self.found_all();
        let mut positions = self.positions.clone();
        positions.passed(next);
        let text = positions.to_text();
        let checkpoint = self.checkpoint(&positions, &text);
        match commit(&target.admin, target.store, &[checkpoint]).await {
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
        self.left_out += count;
        self.note(why);
        Ok(true)
    }

    fn checkpoint(&self, positions: &Positions, text: &str) -> OffsetCommit {
        let here = positions.here;
        OffsetCommit::new(Arc::clone(&self.topic), self.number, here).metadata(text)
    }

    /// The checkpoint that is to be stored, if there is a new one. A partition that is late keeps its last one.
    pub(crate) fn due_checkpoint(&self) -> Option<(OffsetCommit, String)> {
        let text = self.positions.to_text();
        let (stored, since) = &self.stored;
        let is_due = text != *stored || since.elapsed() >= STORE_AGAIN;
        let is_sure = self.sent.is_empty() && !self.is_late && self.halted.is_none();
        (is_due && is_sure).then(|| (self.checkpoint(&self.positions, &text), text))
    }

    pub(crate) fn set_stored(&mut self, text: String) {
        self.stored = (text, Instant::now());
    }

    fn record(&self, record: Record) -> ProducerRecord {
        let name = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let headers = record.headers.iter();
        ProducerRecord {
            partition: Some(self.number),
            key: record.key,
            value: record.value,
            headers: headers
                .map(|one| (name(&one.key), one.value.clone()))
                .collect(),
            timestamp_ms: (record.timestamp >= 0).then_some(record.timestamp),
            ..ProducerRecord::new(Arc::clone(&self.topic))
        }
    }

    /// Looks at those that have arrived.
    pub(crate) fn check_sent(&mut self) {
        while let Some(sent) = self.sent.front_mut() {
            let Some(done) = sent.delivery.as_mut().now_or_never() else {
                break;
            };
            let here = sent.here;
            self.sent.pop_front();
            self.judge(done, here);
        }
    }

    /// Looks at what became of a record that must get this offset.
    fn judge(&mut self, done: Result<i64, ClientError>, here: i64) {
        match done {
            Ok(at) if at == here => {}
            Ok(at) if at > here => self.not_a_copy(),
            // One before it was not written, and is behind the last checkpoint.
            Ok(_) => self.halt(Halt::Again("a record was not written".to_owned())),
            // Whose records those are shows when it is taken up again.
            Err(error) if error.reason() == Some(Reason::OffsetMismatch) => {
                self.halt(Halt::Again(error.to_string()))
            }
            Err(error) if error.reason().is_some_and(|one| !one.is_retriable()) => {
                self.halt(Halt::ForGood(format!(
                    "the target cluster rejects its records: {error}"
                )));
            }
            Err(error) => self.halt(Halt::Again(error.to_string())),
        }
    }

    /// Whether more may be sent.
    pub(crate) fn has_room(&self, producer: &Producer) -> bool {
        let bytes: usize = self.sent.iter().map(|sent| sent.bytes).sum();
        let fits = bytes < SENT_BYTES_MAX && producer.buffered_bytes() < BUFFERED_BYTES_MAX;
        self.sent.is_empty() || fits && !self.is_late
    }

    /// Waits for what was sent, and not again for what was late before.
    pub(crate) async fn arrive(&mut self, until: Instant) {
        while let Some(sent) = self.sent.front_mut() {
            let until = if self.is_late { Instant::now() } else { until };
            let Ok(done) = timeout_at(until, &mut sent.delivery).await else {
                self.is_late = true;
                return;
            };
            let here = sent.here;
            self.sent.pop_front();
            self.judge(done, here);
        }
        self.is_late = false;
    }

    /// What comes next was deleted at the source, or its log never began with 0.
    pub(crate) fn go_on_at(&mut self, log_start: i64) {
        let next = self.positions.source;
        let deleted = log_start - next;
        if deleted <= 0 && self.positions.topic_id == 0 {
            // Its records tell whether it is another topic.
            self.halt(Halt::Again("the source offsets have restarted".to_owned()));
            return;
        }
        if deleted <= 0 {
            self.halt(Halt::ForGood(shorter(next)));
            return;
        }
        if self.positions.has_any() {
            self.missed += deleted as u64;
            let last = log_start - 1;
            self.note(&format!(
                "offsets {next} to {last} were deleted in the source before they were copied"
            ));
        } else if self.positions.keeps_offsets {
            let copied_from = self.written.as_ref().and_then(Written::next_record);
            self.log_start_due = Some(copied_from.map_or(log_start, |from| from.min(log_start)));
        }
        self.positions.passed(log_start);
    }
}

/// Said of a partition that was copied up to `next`.
pub(crate) fn shorter(next: i64) -> String {
    format!(
        "the source lost records and ends before offset {next}, up to which it was copied. Delete the target topic to copy it again"
    )
}

/// Said of a topic that others write to.
pub(crate) const NOT_A_COPY: &str =
    "the target has records that this mirror did not copy: the target topic must be new or empty";

/// Bytes of a batch with this record alone, as it is sent.
fn packed_len(record: &Record) -> Result<usize, timberline_record::Error> {
    let mut batch = BatchBuilder::with_options(BatchOptions {
        codec: CODEC,
        limits: Limits::stored(),
        ..BatchOptions::default()
    });
    batch.append_record(record)?;
    Ok(batch.build(None)?.bytes().len())
}

/// The same without compression, at most.
fn size_of(record: &Record) -> usize {
    let len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let headers = record.headers.iter();
    let headers = headers.map(|one| one.key.len() + len(&one.value) + HEADER_OVERHEAD);
    BATCH_OVERHEAD + len(&record.key) + len(&record.value) + headers.sum::<usize>()
}
