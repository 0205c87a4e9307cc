//! The consumer for manually assigned partitions.
//!
//! The `driver` task keeps a fetch stream to each leader, grants flow-control credit as the
//! application consumes, and validates and queues batches. The `reader` drains that queue for
//! [`Consumer::recv`] and the group consumer. If a stream fails, fetching resumes after the last
//! batch received, without gaps or duplicates. This module is independent of groups.

mod batch;
pub(crate) mod driver;
pub(crate) mod observer;
pub(crate) mod reader;
pub(crate) mod shared;
mod stream;
mod to_end;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::ids::by_id;
use crate::options::ConsumerOptions;
use driver::UnknownTopicPolicy;
use reader::{PartitionStart, Reader, Slot};

pub use batch::{BatchRecord, ConsumedRecord, RecordBatch};

pub use observer::ConsumerObserver;
pub use shared::Outage;
pub use to_end::TopicReader;

/// Where to read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The start of the log.
    Earliest,
    /// The end of the log. For a read-committed consumer, the start of the oldest open transaction
    /// if there is one.
    Latest,
    /// This offset.
    Offset(i64),
    /// The first record at or after this timestamp, in milliseconds since the Unix epoch.
    Timestamp(i64),
}

/// How long [`Consumer::assign`] waits for a leader; longer than an election. Consecutive calls
/// share one deadline.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A deadline for finding a leader that expired this long ago is assumed to belong to an earlier
/// election.
const LEADER_DEADLINE_EXPIRY: Duration = Duration::from_secs(10);

/// Reads manually assigned partitions. Dropping the consumer closes its streams.
pub struct Consumer {
    client: Client,
    reader: Reader,
    /// The deadline of the last unsuccessful wait for a leader.
    leader_deadline: Option<Instant>,
}

impl std::fmt::Debug for Consumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consumer")
            .field("assignment", &self.assignment())
            .finish_non_exhaustive()
    }
}

impl Consumer {
    pub(crate) fn start(client: Client, mut options: ConsumerOptions) -> Consumer {
        options.observer = client.observers(&options.observer, "");
        Consumer {
            reader: Reader::start(client.clone(), options, UnknownTopicPolicy::Fail),
            client,
            leader_deadline: None,
        }
    }

    /// Assigns a partition, or repositions one that is already assigned. A leaderless partition is
    /// assigned after a short wait and starts once it has a leader, without blocking other
    /// partitions.
    ///
    /// Cancel-safe: a cancelled call changes nothing.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, or a request fails.
    pub async fn assign(&mut self, topic: &str, partition: i32, from: Position) -> Result<()> {
        let view = self.client.topic_with_partition(topic, partition).await?;
        let topic_id = view.info.id().0;
        self.start_at(topic.into(), topic_id, partition, from).await
    }

    async fn start_at(
        &mut self,
        topic: Arc<str>,
        topic_id: [u8; 16],
        partition: i32,
        from: Position,
    ) -> Result<()> {
        let from = self
            .resolve_position(&topic, topic_id, partition, from)
            .await?;
        // There is no await after this point, so the change is atomic.
        self.reader.begin([PartitionStart {
            topic,
            topic_id,
            partition,
            from,
            progress: Arc::default(),
        }]);
        Ok(())
    }

    /// Resolves a position to an offset, or returns it unchanged if no leader is available.
    async fn resolve_position(
        &mut self,
        topic: &str,
        topic_id: [u8; 16],
        partition: i32,
        from: Position,
    ) -> Result<Position> {
        if matches!(from, Position::Offset(_)) {
            return Ok(from);
        }
        let now = Instant::now();
        let waited = self
            .leader_deadline
            .filter(|until| now < *until + LEADER_DEADLINE_EXPIRY);
        let until = waited.unwrap_or(now + LEADER_TIMEOUT);
        let (by, items) = (by_id(topic_id), [(partition, from)]);
        let timeout = until.saturating_duration_since(now);
        let lookup = self.client.offsets_each(topic, by, &items, timeout);
        match lookup.await?.pop() {
            Some(Ok(found)) => Ok(Position::Offset(found.offset)),
            Some(Err(error)) if !error.is_retriable() => Err(error),
            _ => {
                self.leader_deadline = Some(until);
                Ok(from)
            }
        }
    }

    /// Stops reading a partition and discards its prefetched records.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn unassign(&mut self, topic: &str, partition: i32) -> Result<()> {
        self.assigned(topic, partition)?;
        self.reader.remove([(topic, partition)]);
        Ok(())
    }

    /// Moves to a new position, discards prefetched records and resumes the partition if paused.
    ///
    /// Cancel-safe: a cancelled call changes nothing.
    ///
    /// # Errors
    /// [`Error::NotAssigned`], or a request fails.
    pub async fn seek(&mut self, topic: &str, partition: i32, to: Position) -> Result<()> {
        let slot = self.assigned(topic, partition)?;
        let (topic, topic_id) = (slot.topic.clone(), slot.topic_id);
        self.start_at(topic, topic_id, partition, to).await
    }

    /// Pauses a partition until [`resume`](Self::resume). Prefetched records are discarded to free
    /// buffer space, and fetched again on resume.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn pause(&mut self, topic: &str, partition: i32) -> Result<()> {
        self.assigned(topic, partition)?;
        self.reader.pause(topic, partition);
        Ok(())
    }

    /// Resumes a partition paused by [`pause`](Self::pause) or by an error.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn resume(&mut self, topic: &str, partition: i32) -> Result<()> {
        self.assigned(topic, partition)?;
        self.reader.resume(topic, partition);
        Ok(())
    }

    /// Whether a partition is paused, by [`pause`](Self::pause) or by an error. `None` when it is
    /// not assigned.
    pub fn is_paused(&self, topic: &str, partition: i32) -> Option<bool> {
        self.reader.is_paused(topic, partition)
    }

    /// Waits for the next record from any assigned partition.
    ///
    /// Cancel-safe: no record is lost when the future is dropped.
    ///
    /// # Errors
    /// [`Error::NothingAssigned`], [`Error::OffsetOutOfRange`], [`Error::DataDamaged`],
    /// [`Error::CorruptBatch`] and non-retriable broker errors. The affected partition is paused
    /// until [`seek`](Self::seek); other partitions continue.
    pub async fn recv(&mut self) -> Result<ConsumedRecord> {
        loop {
            if let Some(next) = self.reader.next_record() {
                return next;
            }
            self.ensure_any_assigned()?;
            self.reader.open_next().await?;
        }
    }

    /// Waits for the next batch from any assigned partition. Its records are read in place, without
    /// an allocation per record. If [`recv`](Self::recv) has consumed part of a batch, the
    /// remainder is returned first.
    ///
    /// Cancel-safe: no record is lost when the future is dropped.
    ///
    /// # Errors
    /// The same as for [`recv`](Self::recv).
    pub async fn recv_batch(&mut self) -> Result<RecordBatch> {
        if let Some(rest) = self.reader.rest_of_batch() {
            return Ok(rest);
        }
        self.ensure_any_assigned()?;
        self.reader.take_next().await
    }

    fn ensure_any_assigned(&self) -> Result<()> {
        match self.reader.is_empty() {
            true => Err(Error::NothingAssigned),
            false => Ok(()),
        }
    }

    /// Returns the next offset to consume. `None` if the partition is not assigned or its start
    /// position is not resolved yet.
    pub fn position(&self, topic: &str, partition: i32) -> Option<i64> {
        Some(self.reader.slot(topic, partition)?.position).filter(|&offset| offset >= 0)
    }

    /// Returns the last reported high watermark, or `None` before the first fetch response.
    pub fn high_watermark(&self, topic: &str, partition: i32) -> Option<i64> {
        self.reader.slot(topic, partition)?.high_watermark()
    }

    /// Returns the last reported high watermark minus the position, or `None` if either is unknown.
    pub fn lag(&self, topic: &str, partition: i32) -> Option<i64> {
        self.reader.slot(topic, partition)?.lag()
    }

    /// Watches the longest current outage: an unreachable broker or a leaderless partition. The
    /// consumer keeps reading other partitions and retries indefinitely. To enforce a timeout,
    /// watch this alongside [`recv`](Self::recv).
    pub fn outages(&self) -> watch::Receiver<Option<Outage>> {
        self.reader.outages()
    }

    /// The assigned partitions.
    pub fn assignment(&self) -> Vec<(String, i32)> {
        let name = |slot: &Slot| (slot.topic.to_string(), slot.partition);
        self.reader.slots().iter().map(name).collect()
    }

    fn assigned(&self, topic: &str, partition: i32) -> Result<&Slot> {
        let slot = self.reader.slot(topic, partition);
        slot.ok_or_else(|| not_assigned(topic, partition))
    }
}

pub(crate) fn not_assigned(topic: &str, partition: i32) -> Error {
    Error::NotAssigned {
        topic: topic.to_owned(),
        partition,
    }
}
