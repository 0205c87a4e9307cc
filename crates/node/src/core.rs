//! The components of a running broker that its coordinators and listeners share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_record::Limits;
use timberline_storage::Store;
use timberline_tls::BrokerTls;
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::access::AccessControl;
use crate::clock::Clock;
use crate::cluster::transfer::OutgoingSnapshots;
use crate::config::BrokerConfig;
use crate::connected::ConnectedClients;
use crate::damage::Damage;
use crate::leadership::Cluster;
use crate::lifecycle::Lifecycle;
use crate::metadata::frontend::Frontend;
use crate::metrics::Metrics;
use crate::partition::{Budget, Directory, Partition, TopicHandle};
use crate::shard::Shards;
use crate::trace::Tracing;
use timberline_state::metadata::table::{Boot, KafkaAddresses};
use timberline_state::topic::config::{Defaults, TopicConfig};

/// How long the creation of a topic waits for the first leaders of its partitions.
const LEADERS_WAIT: Duration = Duration::from_secs(2);

/// Retry delay for a read of damaged data, to allow for a leader change or repair.
const RETRY_DAMAGED: Duration = Duration::from_millis(100);

/// How long a broker remains ready without a known controller.
const CONTROLLER_GRACE: Duration = Duration::from_secs(5);

/// Maximum concurrent forwarded long polls.
pub(crate) const FORWARDED_POLLS_MAX: usize = 64;

/// The status message of a broker that no peer connects to.
pub(crate) const UNREACHED: &str = "this broker reaches other brokers, but none of them connects to it: see listen.peer_advertise, and this host's firewall";

/// The shared components of a running broker.
pub(crate) struct Core {
    pub(crate) config: BrokerConfig,
    pub(crate) defaults: Defaults,
    pub(crate) store: Store,
    pub(crate) shards: Arc<Shards>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) metadata: Arc<Frontend>,
    /// Partition leaders and broker liveness, which are not in the metadata log.
    pub(crate) cluster: Arc<Cluster>,
    /// The authentication, authorization and quota state.
    pub(crate) access: AccessControl,
    /// The broker's certificate, if any listener uses TLS.
    pub(crate) tls: Option<Arc<BrokerTls>>,
    /// The cluster ID, available even before it is recorded in the metadata.
    pub(crate) cluster_id: String,
    pub(crate) budget: Arc<Budget>,
    /// Identifies the current broker start (boot) on this data directory.
    pub(crate) boot: Boot,
    /// Whether the data directory has been checked against the metadata for a rollback since
    /// startup.
    pub(crate) boot_verified: AtomicBool,
    /// Whether peers respond to this broker but none of them connects to it.
    pub(crate) is_unreached: AtomicBool,
    /// The time of the last attempt to raise the feature level for groups.
    pub(crate) level_attempted_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    /// Damaged replicas.
    pub(crate) damage: Damage,
    /// Permits for forwarded long polls, each of which occupies a shared peer stream.
    pub(crate) forwarded_polls: Semaphore,
    /// Outgoing snapshot transfers.
    pub(crate) outgoing_snapshots: OutgoingSnapshots,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) tracing: Tracing,
    /// Connected Kafka clients.
    pub(crate) connected: Arc<ConnectedClients>,
    pub(crate) started: Instant,
    /// HOST:PORT advertised to clients.
    pub(crate) grpc_address: String,
    pub(crate) http_address: String,
    pub(crate) kafka_addresses: KafkaAddresses,
}

impl Core {
    /// The bounds on a batch for this topic.
    pub(crate) fn batch_limits(&self, topic: &TopicConfig) -> Limits {
        Limits {
            max_batch_bytes: topic.max_message_bytes,
            max_decompressed_bytes: self.config.limits.decompressed_bytes_max.as_usize(),
            ..Limits::default()
        }
    }

    /// Returns a partition that this broker leads.
    ///
    /// # Errors
    /// `UNKNOWN_PARTITION`, `UNKNOWN_TOPIC`, `NOT_LEADER`, `NO_LEADER`.
    pub(crate) fn led_partition(
        &self,
        topic: &TopicHandle,
        number: i32,
    ) -> Result<Arc<Partition>, ApiError> {
        match topic.local_partition(number) {
            Some(partition) => {
                self.check_led(&partition)?;
                Ok(partition)
            }
            None => {
                topic.check_number(number)?;
                Err(self.cluster.not_leader(topic.id, number, None))
            }
        }
    }

    /// Like [`Core::led_partition`], but for reads. Committed records remain readable from a
    /// read-only data directory or log as long as no other broker is the leader.
    ///
    /// # Errors
    /// Same as [`Core::led_partition`].
    pub(crate) fn readable(
        &self,
        topic: &TopicHandle,
        number: i32,
    ) -> Result<Arc<Partition>, ApiError> {
        match (
            self.led_partition(topic, number),
            topic.local_partition(number),
        ) {
            (Err(error), Some(partition)) if error.reason == Some(Reason::StoragePoisoned) => {
                partition.check_open()?;
                Ok(partition)
            }
            (led, _) => led,
        }
    }

    /// Turns a damage error into a retriable one if another replica may have the data.
    pub(crate) fn retriable_if_repairable(
        &self,
        partition: &Partition,
        error: ApiError,
    ) -> ApiError {
        if error.reason != Some(Reason::DataDamaged) {
            return error;
        }
        let has_others = {
            let table = self.metadata.table();
            let known = table.topic(partition.topic);
            let known = known.and_then(|topic| topic.partition(partition.number));
            known.is_some_and(|known| known.replicas.len() > 1)
        };
        if !(has_others && self.damage.expects_repair(partition.replica)) {
            return error;
        }
        let message = "the record is damaged in the leader's replica and is being fetched from another replica";
        ApiError::new(Reason::NoLeader, message).with_retry_after(RETRY_DAMAGED)
    }

    /// Checks that consumers may keep reading the partition from this broker.
    ///
    /// # Errors
    /// Same as [`Core::led_partition`].
    pub(crate) fn check_readable(&self, partition: &Partition) -> Result<(), ApiError> {
        match self.check_led(partition) {
            Err(error) if error.reason == Some(Reason::StoragePoisoned) => Ok(()),
            led => led,
        }
    }

    fn check_led(&self, partition: &Partition) -> Result<(), ApiError> {
        let led = self.cluster.check_leads(partition);
        led.map_err(|error| match partition.read_only() {
            Some(message) if error.reason == Some(Reason::NoLeader) => {
                ApiError::new(Reason::StoragePoisoned, message.clone())
            }
            _ => self.prefer_storage_error(error),
        })
    }

    /// Replaces `NO_LEADER` with `STORAGE_POISONED` if local storage has failed, because an
    /// election would not help.
    pub(crate) fn prefer_storage_error(&self, error: ApiError) -> ApiError {
        match self.store.poisoned() {
            Some(message) if error.reason == Some(Reason::NoLeader) => {
                ApiError::new(Reason::StoragePoisoned, message)
            }
            _ => error,
        }
    }

    /// Whether a partition has a leader, or enough live replicas to elect one.
    pub(crate) fn can_elect_leader(&self, topic: &str, number: i32) -> bool {
        let live = self.cluster.live_brokers();
        let table = self.metadata.table();
        let partition = table
            .topic_named(topic)
            .and_then(|topic| topic.partition(number));
        partition.is_some_and(|partition| {
            let remaining = partition.replicas.iter().filter(|replica| !replica.lost);
            let remaining = remaining.filter(|replica| live.contains(&replica.broker));
            remaining.count() * 2 > partition.replicas.len()
        })
    }

    /// Waits, up to a timeout, until this broker knows a leader for every partition of a topic.
    pub(crate) async fn wait_for_leaders(&self, topic: Uuid) {
        let mut changes = self.cluster.changes();
        let all = changes.wait_for(|_| {
            let table = self.metadata.table();
            let known = table.topic(topic);
            known.is_none_or(|topic| {
                let mut numbers = topic.numbered();
                numbers.all(|(number, _)| self.cluster.leader_of(topic.id, number).is_some())
            })
        });
        let _ = tokio::time::timeout(LEADERS_WAIT, all).await;
    }

    /// Returns a message if this broker has been without a controller for longer than an election
    /// takes.
    pub(crate) fn missing_controller(&self) -> Option<String> {
        let missed = self.cluster.without_controller_for();
        let missed = missed.filter(|span| *span >= CONTROLLER_GRACE)?;
        Some(format!(
            "no controller is known for {} s: the metadata group has no majority, or this broker cannot reach it",
            missed.as_secs()
        ))
    }

    /// The reason, if any, why a serving, writable broker is not ready.
    pub(crate) fn not_ready_while_serving(&self) -> Option<String> {
        match self.is_unreached.load(Ordering::Relaxed) {
            true => Some(UNREACHED.to_owned()),
            false => self
                .lifecycle
                .stalled()
                .or_else(|| self.missing_controller()),
        }
    }

    /// The reason, if any, why the broker is not ready.
    pub(crate) fn not_ready(&self) -> Option<String> {
        use crate::lifecycle::Phase;
        match self.lifecycle.phase() {
            Phase::Starting => Some("starting".to_owned()),
            Phase::Serving => match self.store.poisoned() {
                Some(message) => Some(format!("read-only until a restart: {message}")),
                None => self.not_ready_while_serving(),
            },
            Phase::HandingOver | Phase::Draining | Phase::Stopped => Some("draining".to_owned()),
        }
    }
}
