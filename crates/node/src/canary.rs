//! The canary's internal topic, created on demand with one partition per broker.
//!
//! Each broker is the preferred leader of one partition, its *home* partition. The canary itself
//! connects as an ordinary client.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use prometheus::{Counter, Histogram};
use timberline_proto::error::{ApiError, Reason};
use uuid::Uuid;

use crate::core::Core;
use crate::node::Node;
use timberline_state::metadata::plan::{self, NewTopic};
use timberline_state::metadata::table::{Broker, Table, Topic};
use timberline_state::topic::name::CANARY;

/// The canary topic's configuration. Records are read immediately, so retention is short.
const CONFIG: [(&str, &str); 3] = [
    ("retention.ms", "600000"),
    ("segment.bytes", "1048576"),
    ("segment.ms", "300000"),
];

/// Internal RPC that makes the controller create the canary topic or add partitions to it.
pub(crate) const CREATE_CANARY: &str = "internal.MakeCanary";

/// The canary's access to its topic and metrics.
#[derive(Clone)]
pub struct CanaryTopic(Arc<Core>);

impl CanaryTopic {
    /// Creates the handle for this broker.
    pub fn of(node: &Node) -> CanaryTopic {
        CanaryTopic(Arc::clone(&node.core))
    }

    /// Ensures that there is a partition for every broker.
    ///
    /// # Errors
    /// The metadata change failed.
    pub async fn ensure(&self) -> Result<(), ApiError> {
        ensure(&self.0).await
    }

    /// This broker's ID.
    pub fn me(&self) -> i32 {
        self.0.cluster.me()
    }

    /// The IDs of all brokers.
    pub fn brokers(&self) -> BTreeSet<i32> {
        self.0.cluster.brokers().keys().copied().collect()
    }

    /// The partition whose preferred leader is `broker`, or else a deterministic fallback.
    pub fn home(&self, broker: i32) -> Option<(Uuid, i32)> {
        home(&self.0.metadata.table(), broker)
    }

    /// The gRPC address (HOST:PORT) of a partition's leader.
    ///
    /// # Errors
    /// `NO_LEADER`.
    pub fn leader(&self, topic: Uuid, partition: i32) -> Result<String, ApiError> {
        self.led_by(topic, partition, |broker| broker.grpc.clone())
    }

    /// Like [`CanaryTopic::leader`], but returns the Kafka address.
    ///
    /// # Errors
    /// `NO_LEADER`.
    pub fn kafka_leader(&self, topic: Uuid, partition: i32) -> Result<String, ApiError> {
        self.led_by(topic, partition, |broker| broker.kafka.main.clone())
    }

    fn led_by(
        &self,
        topic: Uuid,
        partition: i32,
        address: impl Fn(&Broker) -> String,
    ) -> Result<String, ApiError> {
        let cluster = &self.0.cluster;
        let none = || cluster.not_leader(topic, partition, None);
        let (_, leader) = cluster.leader_of(topic, partition).ok_or_else(none)?;
        let brokers = cluster.brokers();
        Ok(address(brokers.get(&leader).ok_or_else(none)?))
    }

    /// A broker's canary metrics: round-trip times and seconds of unavailability.
    pub fn metrics(&self, broker: i32) -> (Histogram, Counter) {
        self.0.metrics.canary(broker)
    }

    /// Drops the metrics of a removed broker.
    pub fn remove_metrics(&self, broker: i32) {
        self.0.metrics.remove_canary(broker);
    }
}

/// Whether there is a partition for every broker.
fn is_large_enough(table: &Table) -> bool {
    let topic = table.topic_named(CANARY);
    topic.is_some_and(|topic| topic.partitions.len() >= table.brokers().len())
}

/// Ensures that there is a partition for every broker.
///
/// # Errors
/// The metadata change failed.
async fn ensure(core: &Core) -> Result<(), ApiError> {
    if is_large_enough(&core.metadata.table()) {
        return Ok(());
    }
    if core.metadata.is_controller() {
        return create_or_grow(core).await;
    }
    let made = core.to_controller(CREATE_CANARY, Bytes::new());
    made.await.map(drop)
}

/// Creates the topic or adds partitions. Runs on the controller.
///
/// # Errors
/// The metadata change failed.
pub(crate) async fn create_or_grow(core: &Core) -> Result<(), ApiError> {
    let live = core.cluster.live_brokers();
    let config = CONFIG.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let config = HashMap::from(config);
    let id = Uuid::new_v4();
    let bounds = &core.metadata.bounds;
    let plan = |table: &Table| {
        let wanted = i32::try_from(table.brokers().len()).unwrap_or(i32::MAX);
        match table.topic_named(CANARY) {
            None => {
                let new = NewTopic {
                    assignments: &[],
                    name: CANARY,
                    partitions: wanted,
                    replication_factor: 0,
                    config: &config,
                    live: &live,
                    id,
                    now_ms: core.clock.now_ms(),
                };
                plan::create_topic(table, &new, bounds)
            }
            Some(topic) => plan::more_partitions(table, topic, wanted, &live, bounds),
        }
    };
    // Another broker's canary may have just requested the same change.
    let idle = |error: &ApiError| error.reason == Some(Reason::TopicExists);
    match core.metadata.change("", plan).await {
        Err(error) if !idle(&error) && !is_large_enough(&core.metadata.table()) => Err(error),
        _ => Ok(()),
    }
}

/// The partition whose preferred leader is `broker`, or else a deterministic fallback.
fn home(table: &Table, broker: i32) -> Option<(Uuid, i32)> {
    let topic = table.topic_named(CANARY)?;
    let number = preferred(topic, broker).or_else(|| {
        let rank = table.brokers().keys().position(|id| *id == broker)?;
        i32::try_from(rank % topic.partitions.len().max(1)).ok()
    })?;
    Some((topic.id, number))
}

fn preferred(topic: &Topic, broker: i32) -> Option<i32> {
    let mut numbered = topic.numbered();
    let home_partition = numbered.find(|(_, partition)| {
        let first = partition.replicas.first();
        first.is_some_and(|replica| replica.broker == broker)
    });
    home_partition.map(|(number, _)| number)
}
