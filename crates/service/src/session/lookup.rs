//! Local lookups of brokers, topics and leader epochs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use timberline_base::api_errors;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{GetMetadataRequest, GetMetadataResponse, TopicRef, topic_ref};
use timberline_state::metadata::table::{Broker, KafkaAddresses};
use tokio::sync::watch;
use uuid::Uuid;

use super::calls::describe::metadata;
use super::{Operation, Resource, Session, blocking};
use crate::session::confirm::is_known;

impl Session {
    /// The caller's IP address and port.
    pub fn caller_address(&self) -> &str {
        &self.caller.address
    }

    /// Returns the local, possibly stale metadata, for clients that accept it while the cluster has
    /// no majority.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or an error if the response would be too large.
    pub fn local_metadata(
        &self,
        request: &GetMetadataRequest,
    ) -> Result<GetMetadataResponse, ApiError> {
        self.allow(Operation::Describe, Resource::Visible)?;
        metadata(self, &request.topics, request.no_topics)
    }

    /// Returns the controller's metadata, for a broker that no longer follows it.
    ///
    /// # Errors
    /// `NO_LEADER` without another broker as the controller, or any error from the call.
    pub async fn metadata_of_controller(
        &self,
        request: &GetMetadataRequest,
        timeout: Duration,
    ) -> Result<GetMetadataResponse, ApiError> {
        let topology = &self.node.topology;
        let controller = topology.controller().filter(|id| *id != topology.me());
        let controller = controller
            .ok_or_else(|| ApiError::new(Reason::NoLeader, "no other broker is the controller"))?;
        self.forward_to_broker(controller, request, timeout).await
    }

    /// The registered brokers.
    pub fn brokers(&self) -> Arc<BTreeMap<i32, Broker>> {
        self.node.topology.brokers()
    }

    /// Whether a broker is live.
    pub fn is_broker_live(&self, broker: i32) -> bool {
        self.node.topology.is_live(broker)
    }

    /// Whether a broker has reported that its disk hangs or accepts no writes.
    pub fn has_disk_failed(&self, broker: i32) -> bool {
        self.node.topology.has_disk_failed(broker)
    }

    /// Whether another broker has reported that it is shutting down.
    pub fn is_stopping(&self, broker: i32) -> bool {
        self.node.topology.is_stopping(broker)
    }

    /// This broker's ID and Kafka addresses, which may be newer than those in the metadata.
    pub fn local_broker(&self) -> (i32, &KafkaAddresses) {
        (self.node.topology.me(), &self.node.addresses.kafka)
    }

    /// Resolves one of this broker's addresses for the caller. An unspecified host becomes the
    /// address that the caller connected to.
    pub fn address_for_caller(&self, address: &str) -> String {
        self.caller.reachable_address(address)
    }

    /// Subscribes to leader and broker changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.node.topology.changes()
    }

    /// Looks up a topic's ID by name.
    pub fn topic_id(&self, name: &str) -> Option<Uuid> {
        Some(self.node.directory.by_name(name)?.id)
    }

    /// The IDs of the topics that no pattern matches: delay topics and default dead-letter topics.
    pub fn hidden_topics(&self) -> BTreeSet<Uuid> {
        let (mut hidden, table) = (
            self.node.directory.delay_topics(),
            self.node.metadata.table(),
        );
        let names = table.inherited_acls().keys();
        hidden.extend(names.filter_map(|name| Some(table.topic_named(name)?.id)));
        hidden
    }

    /// Looks up a topic's name by ID.
    pub fn topic_name(&self, id: Uuid) -> Option<String> {
        Some(self.node.directory.by_id(id)?.name.clone())
    }

    /// The partition's leader epoch, if this broker leads it.
    pub fn leader_epoch(&self, topic: &str, partition: i32) -> Option<i32> {
        let partition = self
            .node
            .directory
            .by_name(topic)?
            .local_partition(partition)?;
        let leads = partition.leader_state().is_local;
        leads.then(|| partition.leader_epoch())
    }

    /// Whether the topic's `cleanup.policy` is `compact` without `delete`.
    pub fn is_compact_only(&self, topic: &str) -> bool {
        let table = self.node.metadata.table();
        table.topic_named(topic).is_some_and(|topic| {
            let mut settings = topic.config.iter();
            settings.any(|(name, value)| {
                timberline_state::topic::config::is_compact_policy(name, value)
            })
        })
    }

    /// Another broker that leads a partition, or did when this one last heard of it.
    pub fn last_leader(&self, topic: Uuid, partition: i32) -> Option<i32> {
        let topology = &self.node.topology;
        let leader = topology.last_leader_of(topic, partition);
        leader.filter(|leader| *leader != topology.me())
    }

    /// The preferred read replica: another broker in the consumer's rack with an in-sync replica
    /// that is not damaged.
    pub fn preferred_read_replica(&self, topic: Uuid, partition: i32, rack: &str) -> Option<i32> {
        let brokers = self.brokers();
        let is_in_rack = |id: &i32| brokers.get(id).is_some_and(|broker| broker.rack == rack);
        let me = self.node.topology.me();
        if rack.is_empty() || is_in_rack(&me) {
            return None;
        }
        let topology = &self.node.topology;
        let in_sync = {
            let table = self.node.metadata.table();
            let known = table.topic(topic)?.partition(partition)?;
            topology.in_sync_of(topic, partition, known)
        };
        let usable = topology.usable_brokers();
        let damage = &self.node.replicas.damage;
        in_sync.into_iter().find(|id| {
            is_in_rack(id) && usable.contains(id) && !damage.is_reported(topic, partition, *id)
        })
    }
}

/// The end of a leader epoch in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The requested epoch, or the latest earlier one that has records.
    pub epoch: i32,
    /// The offset after the epoch's last record.
    pub offset: i64,
}

impl Session {
    /// The end offset of an epoch, or of the latest earlier one. `None` if it is no longer known or
    /// is in the future.
    ///
    /// # Errors
    /// See [`Session::read`].
    pub async fn end_of_epoch(
        &self,
        topic: &str,
        partition: i32,
        epoch: i32,
    ) -> Result<Option<EpochEnd>, ApiError> {
        let reference = TopicRef {
            r#ref: Some(topic_ref::Ref::Name(topic.to_owned())),
        };
        let node = &self.node;
        if !is_known(&node.directory, Some(&reference), Some(partition)) {
            node.controller.await_current_metadata().await?;
        }
        let topic = self.topic(Operation::Describe, Some(&reference))?;
        let partition = node.replicas.readable(&topic, partition)?;
        let Ok(term) = u64::try_from(epoch) else {
            return Ok(None);
        };
        if epoch > partition.leader_epoch() {
            return Ok(None);
        }
        // A leader that has not committed in its term may not know where earlier epochs end.
        if !partition.leader_state().committed_in_term {
            return Err(api_errors::end_unknown());
        }
        // The newest restored records have later terms than in the source, but have not changed.
        if let Some(restored) = &partition.restored
            && restored.is_recent_term_of_source(term)
        {
            let offset = restored.next;
            return Ok(Some(EpochEnd { epoch, offset }));
        }
        let history = node.replicas.tier.lookups().history(&partition);
        let end = blocking(move || history.end_of_term(term)).await?;
        let end = end.map_err(|error| api_errors::from_tier(&error))?;
        Ok(end.map(|(term, offset)| EpochEnd {
            epoch: i32::try_from(term).unwrap_or(i32::MAX),
            offset,
        }))
    }
}
