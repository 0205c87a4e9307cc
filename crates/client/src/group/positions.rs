//! The group consumer's methods that report and move its positions. They commit nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use timberline_proto::error::Reason;
use timberline_proto::v1;

use super::transactional::Abandoned;
use super::{GroupConsumer, TopicPartition};
use crate::consumer::reader::{PartitionStart, Reader, Slot};
use crate::consumer::{Position, not_assigned};
use crate::error::Result;
use crate::ids::by_id;

impl GroupConsumer {
    pub(super) fn slots(&self) -> &[Slot] {
        self.reader.as_ref().map_or(&[], Reader::slots)
    }

    pub(super) fn slot(&self, topic: &str, partition: i32) -> Option<&Slot> {
        self.reader.as_ref()?.slot(topic, partition)
    }

    /// Returns the partitions being consumed. Updated by [`recv`](Self::recv).
    pub fn assignment(&self) -> Vec<TopicPartition> {
        let name = |slot: &Slot| TopicPartition::new(slot.topic.clone(), slot.partition);
        let mut all: Vec<TopicPartition> = self.slots().iter().map(name).collect();
        all.sort();
        all
    }

    /// Returns assigned partitions that are waiting for a start position from their leader or the
    /// listener. Updated by [`recv`](Self::recv).
    pub fn starting(&self) -> Vec<TopicPartition> {
        let mut all: Vec<TopicPartition> = self.starting.values().cloned().collect();
        all.sort();
        all
    }

    /// Returns the next offset to consume. `None` if the partition is not assigned or its position
    /// is unknown.
    pub fn position(&self, topic: &str, partition: i32) -> Option<i64> {
        Some(self.slot(topic, partition)?.position).filter(|&offset| offset >= 0)
    }

    /// Returns the last reported high watermark, or `None` before the first fetch response.
    pub fn high_watermark(&self, topic: &str, partition: i32) -> Option<i64> {
        self.slot(topic, partition)?.high_watermark()
    }

    /// Returns the last reported high watermark minus the position, or `None` if either is unknown.
    pub fn lag(&self, topic: &str, partition: i32) -> Option<i64> {
        self.slot(topic, partition)?.lag()
    }

    /// Moves to a new position, discards prefetched records and resumes the partition if paused.
    /// The position is committed as usual, even if it is below the committed offset. After a seek
    /// beyond the partition's end, `recv` returns [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) instead of starting
    /// again at the first record.
    ///
    /// Cancel-safe: a cancelled call changes nothing.
    ///
    /// # Errors
    /// [`Error::NotAssigned`](crate::Error::NotAssigned), or a request fails.
    pub async fn seek(&mut self, topic: &str, partition: i32, to: Position) -> Result<()> {
        if let (Position::Offset(offset), Some(slot)) = (to, self.slot(topic, partition)) {
            slot.progress.sought.store(offset, Ordering::Release);
        }
        self.move_to(topic, partition, to).await
    }

    async fn move_to(&mut self, topic: &str, partition: i32, to: Position) -> Result<()> {
        let slot = self.slot(topic, partition);
        let slot = slot.ok_or_else(|| not_assigned(topic, partition))?;
        let (topic, topic_id) = (slot.topic.clone(), slot.topic_id);
        let progress = slot.progress.clone();
        let from = match to {
            Position::Offset(_) => to,
            _ => {
                let timeout = self.client.options().request_timeout;
                let by = by_id(topic_id);
                let pending = self.client.offset_of(&topic, by, partition, to, timeout);
                Position::Offset(pending.await?)
            }
        };
        progress.rewound.store(true, Ordering::Release);
        self.reader()?.begin([PartitionStart {
            topic,
            topic_id,
            partition,
            from,
            progress,
        }]);
        Ok(())
    }

    /// Seeks all assigned partitions to their committed offsets, so that later records are
    /// redelivered. Use it after aborting a transaction that included the offsets.
    ///
    /// Cancel-safe, but a cancelled call may have rewound some partitions.
    ///
    /// # Errors
    /// `CONCURRENT_TRANSACTIONS` while an open transaction has offsets for these partitions, or a
    /// request fails.
    pub async fn rewind(&mut self) -> Result<()> {
        self.abandoned = Abandoned::default();
        let read: Vec<([u8; 16], Arc<str>, i32)> = self
            .slots()
            .iter()
            .map(|slot| (slot.topic_id, slot.topic.clone(), slot.partition))
            .collect();
        let mut topics: BTreeMap<[u8; 16], Vec<i32>> = BTreeMap::new();
        for (topic, _, partition) in &read {
            topics.entry(*topic).or_default().push(*partition);
        }
        if topics.is_empty() {
            return Ok(());
        }
        let topic = |(topic, partitions)| v1::FetchOffsetsTopic {
            topic: Some(by_id(topic)),
            partitions,
        };
        let request = v1::FetchOffsetsRequest {
            group_id: self.group.clone(),
            topics: topics.into_iter().map(topic).collect(),
            settled: true,
        };
        let pending = self.client.call("FetchOffsets", |connection| {
            let request = request.clone();
            async move { connection.group().fetch_offsets(request).await }
        });
        let response = match pending.await {
            // The group has never committed.
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Default::default(),
            response => response?,
        };
        for (id, topic, partition) in read {
            let is_match = |entry: &&v1::CommittedOffset| {
                entry.topic_id == id[..] && entry.partition == partition
            };
            let committed = response
                .offsets
                .iter()
                .find(is_match)
                .and_then(|entry| entry.offset);
            let to = committed.map_or(Position::Earliest, Position::Offset);
            self.move_to(&topic, partition, to).await?;
        }
        Ok(())
    }

    /// Pauses a partition until [`resume`](Self::resume) or until it is reassigned. Prefetched
    /// records are discarded to free buffer space, and fetched again on resume.
    ///
    /// # Errors
    /// [`Error::NotAssigned`](crate::Error::NotAssigned).
    pub fn pause(&mut self, topic: &str, partition: i32) -> Result<()> {
        match self.reader()?.pause(topic, partition) {
            true => Ok(()),
            false => Err(not_assigned(topic, partition)),
        }
    }

    /// Resumes a partition paused by [`pause`](Self::pause) or by an error. A partition without a
    /// position needs [`seek`](Self::seek) instead.
    ///
    /// # Errors
    /// [`Error::NotAssigned`](crate::Error::NotAssigned).
    pub fn resume(&mut self, topic: &str, partition: i32) -> Result<()> {
        match self.reader()?.resume(topic, partition) {
            true => Ok(()),
            false => Err(not_assigned(topic, partition)),
        }
    }

    /// Whether a partition is paused, by [`pause`](Self::pause) or by an error. `None` when it is
    /// not assigned.
    pub fn is_paused(&self, topic: &str, partition: i32) -> Option<bool> {
        self.reader.as_ref()?.is_paused(topic, partition)
    }
}
