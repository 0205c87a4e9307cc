//! Reads the committed records of one partition from both clusters.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use timberline_client::{Client, Consumer, ConsumerOptions, Isolation, Position};
use tokio::time::{Instant, timeout};

use super::records::{Fingerprint, Logs};
use super::retention::Deleted;
use crate::Error;
use crate::source::Source;

/// How long a cluster may return nothing below the end offset.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The read position in one cluster.
struct Cursor {
    range: Range<i64>,
    next: i64,
    buffered: VecDeque<Fingerprint>,
    deleted: Deleted,
    /// Whether a record that retention explains becomes a tombstone, instead of being omitted.
    keeps_excused: bool,
}

impl Cursor {
    fn new((range, deleted): (Range<i64>, Deleted)) -> Cursor {
        Cursor {
            next: range.start,
            range,
            buffered: VecDeque::new(),
            deleted,
            keeps_excused: false,
        }
    }

    fn needs_fetch(&self) -> bool {
        self.buffered.is_empty() && self.next < self.range.end
    }

    /// Returns whether the record is compared.
    fn push(&mut self, record: Fingerprint) -> bool {
        if !(self.next..self.range.end).contains(&record.offset) {
            return false;
        }
        let is_excused = self.deleted.excuses(record.offset, record.timestamp);
        match is_excused {
            false => self.buffered.push_back(record),
            true if self.keeps_excused => self.buffered.push_back(record.into_tombstone()),
            true => {}
        }
        !is_excused
    }

    fn timed_out(&self, cluster: &str) -> Error {
        Error::Unreadable(format!(
            "the {cluster} returns no committed records from offset {}; a transaction or delivery.delay.ms may withhold them",
            self.next
        ))
    }
}

pub(super) struct Readers<'a> {
    source: &'a mut Source,
    leader: i32,
    client: &'a Client,
    consumer: Option<Consumer>,
    topic: &'a Arc<str>,
    partition: i32,
    in_source: Cursor,
    in_target: Cursor,
    /// The number of source records read, which is passed to `progress`.
    records: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl<'a> Readers<'a> {
    pub(super) fn new(
        (source, leader): (&'a mut Source, i32),
        client: &'a Client,
        (topic, partition): (&'a Arc<str>, i32),
        [in_source, in_target]: [(Range<i64>, Deleted); 2],
        progress: &'a mut dyn FnMut(u64),
    ) -> Readers<'a> {
        Readers {
            source,
            leader,
            client,
            consumer: None,
            topic,
            partition,
            in_source: Cursor::new(in_source),
            in_target: Cursor::new(in_target),
            records: 0,
            progress,
        }
    }

    /// For a compacted topic, where an expired record still supersedes the earlier ones of its key.
    pub(super) fn read_excused_as_tombstones(&mut self) {
        (self.in_source.keeps_excused, self.in_target.keeps_excused) = (true, true);
    }

    /// What was read in the source and in the target before the other's start.
    pub(super) fn into_deleted(self) -> [Deleted; 2] {
        [self.in_source.deleted, self.in_target.deleted]
    }
}

impl Logs for Readers<'_> {
    fn rewind(&mut self) {
        for cursor in [&mut self.in_source, &mut self.in_target] {
            (cursor.next, cursor.deleted.expired) = (cursor.range.start, 0);
            cursor.buffered.clear();
        }
        (self.consumer, self.records) = (None, 0);
    }

    async fn next_source(&mut self) -> Result<Option<Fingerprint>, Error> {
        let (cursor, mut stalled_since) = (&mut self.in_source, None);
        while cursor.needs_fetch() {
            if stalled_since.get_or_insert_with(Instant::now).elapsed() > READ_TIMEOUT {
                return Err(cursor.timed_out("source"));
            }
            let position = (Arc::clone(self.topic), self.partition, cursor.next);
            for batch in self.source.read(self.leader, position).await? {
                let unreadable = |reason| {
                    Error::Unreadable(format!(
                        "source offset {} cannot be read: {reason}",
                        batch.first_offset
                    ))
                };
                for record in batch.records.map_err(unreadable)? {
                    let headers = record
                        .headers
                        .iter()
                        .map(|header| (&header.key[..], header.value.as_deref()));
                    let is_compared = cursor.push(Fingerprint::new(
                        record.offset,
                        record.timestamp,
                        (&record.key, &record.value),
                        headers,
                    ));
                    self.records += u64::from(is_compared);
                }
                if batch.next_offset > cursor.next {
                    (cursor.next, stalled_since) = (batch.next_offset, None);
                }
            }
            (self.progress)(self.records);
        }
        Ok(cursor.buffered.pop_front())
    }

    async fn next_target(&mut self) -> Result<Option<Fingerprint>, Error> {
        let cursor = &mut self.in_target;
        while cursor.needs_fetch() {
            let consumer = match &mut self.consumer {
                Some(consumer) => consumer,
                unopened => {
                    let options = ConsumerOptions::default()
                        .include_withheld(true)
                        .isolation(Isolation::ReadCommitted);
                    let mut consumer = self.client.consumer(options).await?;
                    consumer
                        .assign(self.topic, self.partition, Position::Offset(cursor.next))
                        .await?;
                    unopened.insert(consumer)
                }
            };
            let batch = timeout(READ_TIMEOUT, consumer.recv_batch()).await;
            let batch = batch.map_err(|_| cursor.timed_out("target"))??;
            for record in batch.records() {
                let record = record?;
                cursor.push(Fingerprint::new(
                    record.offset,
                    record.timestamp_ms,
                    (&record.key, &record.value),
                    record.headers(),
                ));
            }
            cursor.next = batch.next_offset();
        }
        Ok(cursor.buffered.pop_front())
    }
}
