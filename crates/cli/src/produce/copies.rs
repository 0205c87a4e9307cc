//! Partitioning of records copied from another topic.
//!
//! A record keeps its source partition if both topics have the same partition count. Otherwise it
//! is partitioned by key, so that copied and new records with the same key share a partition.

use std::io::{self, Write};
use std::sync::Arc;

use timberline_client::{Client, Error, Partitioning, ProducerRecord, Reason};
use tokio::runtime::Handle;

pub(super) struct CopyPartitioner {
    pub(super) client: Client,
    pub(super) topic: Arc<str>,
    /// The number of partitions in the target topic.
    pub(super) partitions: usize,
    /// Always keep the partition specified in the JSON.
    pub(super) keep: bool,
    /// The topic that the last record was read from, with that topic's partition count if known.
    source: Option<(String, Option<usize>)>,
    warned: bool,
}

impl CopyPartitioner {
    pub(super) fn new(
        client: Client,
        topic: &str,
        partitions: usize,
        keep: bool,
    ) -> CopyPartitioner {
        CopyPartitioner {
            client,
            topic: topic.into(),
            partitions,
            keep,
            source: None,
            warned: false,
        }
    }

    /// Selects the partition for a record from topic `source`. May block.
    #[allow(
        clippy::result_large_err,
        reason = "the client's error is only propagated, so boxing would add an allocation"
    )]
    pub(super) fn assign_partition(
        &mut self,
        source: &str,
        record: &mut ProducerRecord,
    ) -> Result<(), Error> {
        let Some(named) = record.partition.filter(|_| !self.keep) else {
            return Ok(());
        };
        let known = self.partitions_of(source)?;
        if known == Some(self.partitions) {
            return Ok(());
        }
        let named = usize::try_from(named).unwrap_or(usize::MAX);
        let Some(key) = &record.key else {
            let keeps_partition = known.is_none() && named < self.partitions;
            record.partition = record.partition.filter(|_| keeps_partition);
            return Ok(());
        };
        record.partition = None;
        let by_key = Partitioning::of_key(key, self.partitions);
        if known.is_none() && by_key != named && !self.warned {
            self.warned = true;
            let _ = writeln!(
                io::stderr(),
                "warning: partitioning records by key (for example to partition {by_key} and not to {named}) because the source topic's partition count is unknown; use --keep-partitions to preserve partitions"
            );
        }
        Ok(())
    }

    /// Returns the source topic's partition count, or `None` if it is unknown. A source topic with
    /// the same name as the target may belong to another cluster.
    #[allow(clippy::result_large_err, reason = "as above")]
    fn partitions_of(&mut self, source: &str) -> Result<Option<usize>, Error> {
        if let Some((name, partitions)) = &self.source
            && name == source
        {
            return Ok(*partitions);
        }
        let partitions = match source {
            "" => None,
            same if *same == *self.topic => None,
            other => match Handle::current().block_on(self.client.metadata(other)) {
                Ok(topic) => Some(topic.partitions.len()),
                Err(error)
                    if matches!(
                        error.reason(),
                        Some(Reason::UnknownTopic | Reason::PermissionDenied)
                    ) =>
                {
                    None
                }
                Err(error) => return Err(error),
            },
        };
        self.source = Some((source.to_owned(), partitions));
        Ok(partitions)
    }
}
