//! The canary's internal topic, created on demand with one partition per broker.
//!
//! Each broker is the preferred leader of one partition, its *home* partition. The canary itself
//! connects as an ordinary client.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use prometheus::{Counter, Histogram};
use timberline_base::metrics::Metrics;
use timberline_cluster::controller::Controller;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::metadata::plan::{self, NewTopic};
use timberline_state::metadata::table::{Broker, Table, Topic};
use timberline_state::topic::name::CANARY;
use uuid::Uuid;

use crate::node::Node;

/// The canary topic's configuration. Records are read immediately, so retention is short.
const CONFIG: [(&str, &str); 3] = [
    ("retention.ms", "600000"),
    ("segment.bytes", "1048576"),
    ("segment.ms", "300000"),
];

/// The canary's access to its topic and metrics.
#[derive(Clone)]
pub struct CanaryTopic {
    controller: Arc<Controller>,
    metrics: Arc<Metrics>,
}

impl CanaryTopic {
    /// Creates the handle for this broker.
    pub fn of(node: &Node) -> CanaryTopic {
        CanaryTopic {
            controller: Arc::clone(&node.controller),
            metrics: Arc::clone(&node.metrics),
        }
    }

    /// Ensures that there is a partition for every broker.
    ///
    /// # Errors
    /// The metadata change failed.
    pub async fn ensure(&self) -> Result<(), ApiError> {
        if is_large_enough(&self.controller.metadata.table()) {
            return Ok(());
        }
        self.controller
            .call(&calls::CREATE_CANARY, (), |()| {
                create_or_grow(&self.controller)
            })
            .await
    }

    /// This broker's ID.
    pub fn me(&self) -> i32 {
        self.controller.topology.me()
    }

    /// The IDs of all brokers.
    pub fn brokers(&self) -> BTreeSet<i32> {
        self.controller.topology.brokers().keys().copied().collect()
    }

    /// The partition whose preferred leader is `broker`, or else a deterministic fallback.
    pub fn home(&self, broker: i32) -> Option<(Uuid, i32)> {
        home(&self.controller.metadata.table(), broker)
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
        let topology = &self.controller.topology;
        let none = || topology.not_leader(topic, partition, None);
        let (_, leader) = topology.leader_of(topic, partition).ok_or_else(none)?;
        let brokers = topology.brokers();
        Ok(address(brokers.get(&leader).ok_or_else(none)?))
    }

    /// A broker's canary metrics: round-trip times and seconds of unavailability.
    pub fn metrics(&self, broker: i32) -> (Histogram, Counter) {
        self.metrics.canary(broker)
    }

    /// Drops the metrics of a removed broker.
    pub fn remove_metrics(&self, broker: i32) {
        self.metrics.remove_canary(broker);
    }
}

/// Whether there is a partition for every broker.
fn is_large_enough(table: &Table) -> bool {
    let topic = table.topic_named(CANARY);
    topic.is_some_and(|topic| topic.partitions.len() >= table.brokers().len())
}

/// Creates the topic or adds partitions. Runs on the controller.
///
/// # Errors
/// The metadata change failed.
pub(crate) async fn create_or_grow(controller: &Controller) -> Result<(), ApiError> {
    let live = controller.topology.usable_brokers();
    let config = CONFIG.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let config = HashMap::from(config);
    let id = Uuid::new_v4();
    let bounds = &controller.metadata.bounds;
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
                    now_ms: controller.clock.now_ms(),
                };
                plan::create_topic(table, &new, bounds)
            }
            Some(topic) => plan::more_partitions(table, topic, wanted, &live, bounds),
        }
    };
    // Another broker's canary may have just requested the same change.
    let idle = |error: &ApiError| error.reason == Some(Reason::TopicExists);
    match controller.metadata.change("", plan).await {
        Err(error) if !idle(&error) && !is_large_enough(&controller.metadata.table()) => Err(error),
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
