//! Detects recreated topics by comparing records, for sources without topic IDs (Kafka before 2.8).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_client::{Client, ConsumerOptions, Position};
use tokio::time::timeout;

use crate::positions::Positions;
use crate::{Error, Mirror};

/// Timeout for reading a record from the target.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How a source partition relates to its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The compared records show no difference.
    Same,
    /// The source topic was recreated.
    Recreated,
    /// The source has lost records that were already copied.
    Truncated,
}

impl Mirror {
    /// Compares copied records with the source records at the corresponding offsets, within the
    /// range that the target retains.
    ///
    /// # Errors
    /// A request to either cluster fails.
    pub(crate) async fn identify(
        &mut self,
        (topic, partition, leader): (&Arc<str>, i32, i32),
        positions: &Positions,
        target_range: Range<i64>,
    ) -> Result<Comparison, Error> {
        let source_range = self.source.range(topic, partition, leader).await?;
        let mut is_same = None;
        for (source, copy) in positions.sample_offsets() {
            if !source_range.contains(&source) || !target_range.contains(&copy) {
                continue;
            }
            let wanted = read(&self.client, topic, partition, copy).await?;
            let position = (Arc::clone(topic), partition, source);
            let found = self.source.record(leader, position).await?;
            // Compaction may have removed the record.
            let (Some(found), Some(wanted)) = (found, wanted) else {
                continue;
            };
            is_same = Some(wanted == (found.key, found.value));
            if is_same == Some(true) {
                break;
            }
        }
        let is_shorter = source_range.end < positions.source;
        Ok(match (is_same, is_shorter) {
            (Some(false), _) => Comparison::Recreated,
            (_, true) => Comparison::Truncated,
            _ => Comparison::Same,
        })
    }
}

/// Reads the key and value of the target record at `offset`, if any.
async fn read(
    client: &Client,
    topic: &str,
    partition: i32,
    offset: i64,
) -> Result<Option<(Option<Bytes>, Option<Bytes>)>, Error> {
    let mut consumer = client
        .consumer(ConsumerOptions::default().include_withheld(true))
        .await?;
    let from = Position::Offset(offset);
    consumer.assign(topic, partition, from).await?;
    match timeout(READ_TIMEOUT, consumer.recv_batch()).await {
        Err(_) => Ok(None),
        Ok(batch) => {
            let first = batch?.records().next().transpose()?;
            Ok(first
                .filter(|record| record.offset == offset)
                .map(|record| (record.key, record.value)))
        }
    }
}
