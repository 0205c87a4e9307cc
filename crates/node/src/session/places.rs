//! Where things are: what is told to everybody who may connect, and costs no call.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_proto::error::ApiError;
use timberline_proto::v1::{GetMetadataRequest, GetMetadataResponse, TopicRef, topic_ref};
use timberline_state::metadata::table::{Broker, KafkaAddresses};
use tokio::sync::watch;
use uuid::Uuid;

use super::calls::describe::metadata;
use super::{Operation, Resource, Session, blocking};
use crate::refusals;

impl Session {
    /// The metadata as this broker has them, which nobody has confirmed: for clients that take what there is while the cluster has no majority.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`; more than is told at a time.
    pub fn metadata_here(
        &self,
        asked: &GetMetadataRequest,
    ) -> Result<GetMetadataResponse, ApiError> {
        self.allow(Operation::Describe, Resource::Visible)?;
        metadata(self, &asked.topics, asked.no_topics)
    }

    /// The brokers as the metadata has them.
    pub fn brokers(&self) -> Arc<BTreeMap<i32, Broker>> {
        self.core().cluster.brokers()
    }

    /// Whether a broker lives.
    pub fn lives(&self, broker: i32) -> bool {
        self.core().cluster.lives(broker)
    }

    /// This broker, and where it listens for Kafka's protocol: it knows that before the metadata do.
    pub fn here(&self) -> (i32, &KafkaAddresses) {
        (self.core().cluster.me(), &self.core().kafka_addresses)
    }

    /// An address of this broker, as the caller reaches it: one that names no host has that by which the caller came.
    pub fn as_reached(&self, address: &str) -> String {
        self.caller.reaches(address)
    }

    /// Rung whenever a leader or a broker comes or goes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.core().cluster.changes()
    }

    /// The id of the topic that has this name.
    pub fn topic_id(&self, name: &str) -> Option<Uuid> {
        Some(self.core().directory.by_name(name)?.id)
    }

    /// The name of the topic with this id.
    pub fn topic_name(&self, id: Uuid) -> Option<String> {
        Some(self.core().directory.by_id(id)?.name.clone())
    }

    /// The epoch in which a partition is led here, if it is.
    pub fn leader_epoch(&self, topic: &str, partition: i32) -> Option<i32> {
        let partition = self
            .core()
            .directory
            .by_name(topic)?
            .hosted_here(partition)?;
        let leads = partition.lead().here;
        leads.then(|| partition.leader_epoch())
    }

    /// Whether the topic's `cleanup.policy` is `compact` without `delete`.
    pub fn is_compact_only(&self, topic: &str) -> bool {
        let table = self.core().metadata.table();
        table.topic_named(topic).is_some_and(|topic| {
            let mut settings = topic.config.iter();
            settings.any(|(name, value)| timberline_state::topic::config::keeps_all(name, value))
        })
    }

    /// Another broker in this rack with a replica that is in sync, for a reader that asked the leader.
    pub fn nearer(&self, topic: Uuid, partition: i32, rack: &str) -> Option<i32> {
        let brokers = self.brokers();
        let is_there = |id: &i32| brokers.get(id).is_some_and(|broker| broker.rack == rack);
        let me = self.core().cluster.me();
        if rack.is_empty() || is_there(&me) {
            return None;
        }
        let cluster = &self.core().cluster;
        let in_sync = {
            let table = self.core().metadata.table();
            let known = table.topic(topic)?.partition(partition)?;
            cluster.in_sync_of(topic, partition, known)
        };
        let live = cluster.live_brokers();
        in_sync
            .into_iter()
            .find(|id| is_there(id) && live.contains(id))
    }
}

/// Where the records of a leader's epoch end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// That epoch, or the one before it that has records.
    pub epoch: i32,
    /// Behind its last record.
    pub offset: i64,
}

impl Session {
    /// Where the records of an epoch end, or those of the latest before it. `None`: nobody knows any more, or it is still to come.
    ///
    /// # Errors
    /// As [`Session::read`].
    pub async fn end_of_epoch(
        &self,
        topic: &str,
        partition: i32,
        epoch: i32,
    ) -> Result<Option<EpochEnd>, ApiError> {
        let reference = TopicRef {
            r#ref: Some(topic_ref::Ref::Name(topic.to_owned())),
        };
        let core = self.core();
        if !core.knows(Some(&reference), Some(partition)) {
            core.certain().await?;
        }
        let topic = self.topic(Operation::Describe, Some(&reference))?;
        let partition = core.readable(&topic, partition)?;
        let Ok(term) = u64::try_from(epoch) else {
            return Ok(None);
        };
        if epoch > partition.leader_epoch() {
            return Ok(None);
        }
        // A leader that has committed nothing yet may not know how far its predecessors came.
        if !partition.lead().settled {
            return Err(refusals::end_unknown());
        }
        let end = blocking(move || partition.log.end_of_term(term)).await?;
        let end = end.map_err(|error| refusals::from_storage(&error))?;
        Ok(end.map(|(term, offset)| EpochEnd {
            epoch: i32::try_from(term).unwrap_or(i32::MAX),
            offset,
        }))
    }
}
