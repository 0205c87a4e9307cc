//! The records that a queue's worker has locked, in the forms of both protocols.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use timberline_coordinators::queues::leader::Locked;
use timberline_proto::{internal as pb, v1};
use timberline_record::Limits;
use timberline_replication::partition::TopicHandle;
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::delivery::Acquired;

use super::calls::fetch_once::plain_record;

/// Records that were locked in one partition.
pub struct LockedRecords {
    pub(super) topic: Arc<TopicHandle>,
    pub(super) partition: i32,
    pub(super) token: u64,
    pub(super) locked: Locked,
}

impl LockedRecords {
    /// The locked offsets. Each has a record.
    pub fn ranges(&self) -> &[Acquired] {
        &self.locked.ranges
    }

    pub(super) fn count(&self) -> i64 {
        let ranges = self.ranges().iter();
        ranges
            .map(|range| range.offsets.end - range.offsets.start)
            .sum()
    }

    /// Batches with the records, and possibly with others.
    pub fn batches(&self) -> Vec<Bytes> {
        let batches = self.locked.batches.iter();
        batches
            .map(|(batch, ranges)| batch.select_or_stored(ranges).into_bytes())
            .collect()
    }

    /// The records with their receipts.
    pub(super) fn records(&self) -> Result<Vec<v1::QueueRecord>, timberline_record::Error> {
        let mut attempts = (self.ranges().iter())
            .flat_map(|range| range.offsets.clone().map(|_| i32::from(range.attempt)));
        let mut receipt = pb::Receipt {
            topic_id: id_bytes(self.topic.id),
            partition: self.partition,
            offset: 0,
            token: self.token,
        };
        let (settings, mut records) =
            (self.locked.settings.clone().unwrap_or_default(), Vec::new());
        for (batch, ranges) in &self.locked.batches {
            for record in batch.select(ranges).records(&Limits::stored())? {
                let record = plain_record(record?);
                receipt.offset = record.offset;
                let delivery_count = attempts.next().unwrap_or(1);
                records.push(v1::QueueRecord {
                    topic: self.topic.name.clone(),
                    partition: self.partition,
                    record: Some(record),
                    delivery_count,
                    lock_ms: settings.lock_ms.into(),
                    is_final_attempt: delivery_count >= settings.delivery_limit.into(),
                    drops_failures: false,
                    receipt: receipt.encode_to_vec().into(),
                });
            }
        }
        Ok(records)
    }
}
