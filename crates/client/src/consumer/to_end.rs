//! Reads a topic up to the end offsets that its partitions had at the start.
//!
//! **Invariant.** The end is reported only when every partition's position has reached its end offset. The last
//! offsets need not be records, so positions are compared, not the offsets of records.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, try_unfold};
use timberline_record::Records;

use super::driver::UnknownTopicPolicy;
use super::reader::{PartitionStart, Reader};
use super::{ConsumedRecord, Position, RecordBatch};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::ids::by_id;
use crate::options::{ConsumerOptions, Isolation};

/// While no batch arrives, the interval between checks for outages and for positions that were reset.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Client {
    /// Reads all partitions of a topic from a position up to their current end. It needs no group and commits
    /// nothing. With read-committed isolation, the end is the start of the oldest open transaction, which
    /// is logged and is in [`TopicReader::held_back`].
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::InvalidOption`], `UNKNOWN_TOPIC`, or a partition has no leader until the request timeout.
    pub async fn read_to_end(
        &self,
        topic: &str,
        from: Position,
        options: ConsumerOptions,
    ) -> Result<TopicReader> {
        options.check()?;
        let client = self.with_isolation(options.isolation);
        let timeout = client.options().request_timeout;
        let view = client.fetch_topic(topic).await?;
        let topic_id = view.info.id().0;
        let offsets = async |client: &Client, position| {
            let items =
                Vec::from_iter((0..view.leaders.len() as i32).map(|number| (number, position)));
            let found =
                Box::pin(client.offsets_of(topic, by_id(topic_id), &items, timeout)).await?;
            Ok::<_, Error>(Vec::from_iter(found.iter().map(|found| found.offset)))
        };
        let starts = match from {
            Position::Offset(offset) => vec![offset; view.leaders.len()],
            _ => offsets(&client, from).await?,
        };
        let uncommitted = self.with_isolation(Isolation::ReadUncommitted);
        let written = offsets(&uncommitted, Position::Latest).await?;
        let ends = match options.isolation {
            Isolation::ReadCommitted => offsets(&client, Position::Latest).await?,
            Isolation::ReadUncommitted => written.clone(),
        };
        let ends = BTreeMap::from_iter((0..).zip(ends));
        let held_back = (ends.iter().zip(written)).filter(|((_, end), written)| *end < written);
        let held_back = Vec::from_iter(held_back.map(|((partition, _), _)| *partition));
        if !held_back.is_empty() {
            tracing::warn!(topic, partitions = ?held_back, "the read ends before an open transaction");
        }
        let topic: Arc<str> = topic.into();
        let observer = client.observers(&options.observer, "");
        let options = ConsumerOptions {
            observer,
            ..options
        };
        let mut reader = Reader::start(client, options, UnknownTopicPolicy::Fail);
        let unread = (0..)
            .zip(starts)
            .filter(|(partition, start)| ends.get(partition) > Some(start));
        reader.begin(unread.map(|(partition, start)| PartitionStart {
            topic: Arc::clone(&topic),
            topic_id,
            partition,
            from: Position::Offset(start),
            progress: Arc::default(),
        }));
        Ok(TopicReader {
            topic,
            topic_id,
            reader,
            ends,
            held_back,
            outage_timeout: timeout,
            current: None,
            failure: None,
        })
    }
}

/// The records of a topic up to a fixed end, from [`Client::read_to_end`]. Each partition's records are in order.
pub struct TopicReader {
    topic: Arc<str>,
    topic_id: [u8; 16],
    /// Reads the partitions that have not reached their end.
    reader: Reader,
    ends: BTreeMap<i32, i64>,
    held_back: Vec<i32>,
    outage_timeout: Duration,
    current: Option<(RecordBatch, Records)>,
    /// A partition cannot be read to its end.
    failure: Option<Error>,
}

impl fmt::Debug for TopicReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicReader")
            .field("topic", &self.topic)
            .field("ends", &self.ends)
            .finish_non_exhaustive()
    }
}

impl TopicReader {
    /// The partitions in which the read ends early, at an open transaction.
    pub fn held_back(&self) -> &[i32] {
        &self.held_back
    }

    /// Returns the next record, or `None` when all partitions have been read to their end.
    ///
    /// Cancel-safe: no record is lost when the future is dropped.
    ///
    /// # Errors
    /// - The errors of [`Consumer::recv`](crate::Consumer::recv), which every later call returns too.
    /// - A [retriable](Error::is_retriable) error if a partition has been unavailable for the request timeout.
    ///   The next call continues to wait.
    pub async fn recv(&mut self) -> Result<Option<ConsumedRecord>> {
        loop {
            if let Some(error) = &self.failure {
                return Err(error.clone());
            }
            match self.next_of_batch() {
                Some(Ok(record)) => return Ok(Some(record)),
                Some(Err(error)) => self.failure = Some(error),
                None if self.reader.is_empty() => return Ok(None),
                None => match tokio::time::timeout(CHECK_INTERVAL, self.reader.take_next()).await {
                    Ok(batch) => self.failure = batch.and_then(|batch| self.open(batch)).err(),
                    Err(_) => self.check_idle()?,
                },
            }
        }
    }

    /// Returns the records as a stream, which ends after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<ConsumedRecord>> {
        let next = |mut reader: TopicReader| async move {
            Ok(reader.recv().await?.map(|record| (record, reader)))
        };
        try_unfold(self, next).boxed()
    }

    fn open(&mut self, batch: RecordBatch) -> Result<()> {
        self.stop_at_end(batch.partition);
        if !batch.ends_transaction() {
            let records = batch.open()?;
            self.current = Some((batch, records));
        }
        Ok(())
    }

    fn next_of_batch(&mut self) -> Option<Result<ConsumedRecord>> {
        let (batch, records) = self.current.as_mut()?;
        let wanted = batch.from..*self.ends.get(&batch.partition)?;
        for record in records {
            match record {
                Ok(record) if !wanted.contains(&record.offset) => {}
                Ok(record) => {
                    let partition = batch.partition;
                    return Some(Ok(ConsumedRecord::decoded(
                        &self.topic,
                        self.topic_id,
                        partition,
                        record,
                    )));
                }
                Err(error) => return Some(Err(batch.corrupt(&error))),
            }
        }
        self.current = None;
        None
    }

    fn stop_at_end(&mut self, partition: i32) {
        let slot = self.reader.slot(&self.topic, partition);
        if slot.is_some_and(|slot| Some(&slot.position) >= self.ends.get(&partition)) {
            self.reader.remove([(&*self.topic, partition)]);
        }
    }

    fn check_idle(&mut self) -> Result<()> {
        for partition in Vec::from_iter(self.reader.slots().iter().map(|slot| slot.partition)) {
            self.stop_at_end(partition);
        }
        match self.reader.outages().borrow().clone() {
            Some(outage)
                if !self.reader.is_empty() && outage.since.elapsed() >= self.outage_timeout =>
            {
                Err(outage.error)
            }
            _ => Ok(()),
        }
    }
}
