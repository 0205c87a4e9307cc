//! Which partition a record goes to that was read from a topic.
//!
//! The `partition` in its JSON is one of the topic it was read from. Here it counts if that topic has as many partitions: then the
//! copy has every record where the original has it. Otherwise a record goes by its key, so that old and new ones of a key meet.

use std::io::{self, Write};
use std::sync::Arc;

use timberline_client::{Client, Error, Partitioning, ProducerRecord, Reason};
use tokio::runtime::Handle;

pub(super) struct Copies {
    pub(super) client: Client,
    pub(super) topic: Arc<str>,
    /// How many partitions the topic has.
    pub(super) partitions: usize,
    /// The JSON's `partition` counts whatever the record was read from.
    pub(super) keep: bool,
    /// The topic that the last record was read from, and how many partitions it has, if that is known.
    source: Option<(String, Option<usize>)>,
    warned: bool,
}

impl Copies {
    pub(super) fn new(client: Client, topic: &str, partitions: usize, keep: bool) -> Copies {
        Copies {
            client,
            topic: topic.into(),
            partitions,
            keep,
            source: None,
            warned: false,
        }
    }

    /// Chooses for a record that was read from the topic `source`; its partition is that of its JSON. To be called from a thread
    /// that may block.
    #[allow(
        clippy::result_large_err,
        reason = "the client's error is only propagated, so boxing would add an allocation"
    )]
    pub(super) fn place(&mut self, source: &str, record: &mut ProducerRecord) -> Result<(), Error> {
        let Some(named) = record.partition.filter(|_| !self.keep) else {
            return Ok(());
        };
        let known = self.partitions_of(source)?;
        if known == Some(self.partitions) {
            return Ok(());
        }
        let named = usize::try_from(named).unwrap_or(usize::MAX);
        let Some(key) = &record.key else {
            let is_kept = known.is_none() && named < self.partitions;
            record.partition = record.partition.filter(|_| is_kept);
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

    /// `None`: nobody here knows. A topic of the same name may be this one or another cluster's.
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
                Err(error) if error.reason() == Some(Reason::UnknownTopic) => None,
                Err(error) => return Err(error),
            },
        };
        self.source = Some((source.to_owned(), partitions));
        Ok(partitions)
    }
}
