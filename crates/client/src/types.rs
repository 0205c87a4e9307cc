//! Plain data types of the public API, which hide the generated protobuf types.

use std::collections::BTreeMap;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::ids::TopicId;
use crate::operations::{BrokerState, CriticalRack};
use crate::task_status::{TaskStatus, task_status};

/// The cluster and its brokers, as clients see them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The ID chosen when the cluster was bootstrapped.
    pub cluster_id: String,
    /// The broker that leads the metadata log, if known.
    pub controller_id: Option<i32>,
    /// All brokers.
    pub brokers: Vec<BrokerInfo>,
    /// The cluster's feature level, which all brokers support. An operator raises it.
    pub feature_level: u32,
}

/// One broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerInfo {
    /// The broker ID.
    pub broker_id: i32,
    /// The broker's rack, if configured.
    pub rack: Option<String>,
    /// The advertised HOST:PORT of the listener that this client uses.
    pub address: String,
    /// The broker's software version.
    pub version: String,
    /// The HOST:PORT that serves health probes and metrics, or empty if there is none.
    pub http_address: String,
    /// The advertised HOST:PORT of the Kafka listener, if there is one.
    pub kafka_address: Option<String>,
    /// The broker's lifecycle state.
    pub state: BrokerState,
    /// Whether the responding broker considers this broker connected.
    pub live: bool,
    /// The number of replicas on the broker.
    pub replicas: i32,
}

/// The cluster with the state of its brokers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// The cluster's identity and brokers.
    pub cluster: ClusterInfo,
    /// Number of topics.
    pub topics: i32,
    /// Number of partitions of all topics.
    pub partitions: i32,
    /// The status of each broker that responded.
    pub brokers: Vec<BrokerStatus>,
    /// The number of partitions without a leader.
    pub leaderless: i32,
    /// The number of partitions with replicas that are not in sync.
    pub under_replicated: i32,
    /// The number of partitions whose replicas could be spread better across racks.
    pub rack_violations: i32,
    /// Whether every partition would keep a majority after losing any one rack. A broker without a
    /// rack counts as its own rack.
    pub rack_loss_survivable: bool,
    /// The racks whose loss would leave a partition without a majority.
    pub critical_racks: Vec<CriticalRack>,
    /// Brokers whose host clock differs from cluster time by seconds or more.
    pub clocks_off: Vec<i32>,
    /// The inter-broker protocol version that all brokers support; 0 for a standalone broker.
    pub protocol: u32,
    /// The newest version that the responding broker supports. It exceeds `protocol` during an
    /// upgrade.
    pub protocol_newest: u32,
    /// Pairs of live brokers that are not connected to each other.
    pub unconnected: Vec<(i32, i32)>,
}

/// The state of one broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerStatus {
    /// The broker's identity and addresses.
    pub broker: BrokerInfo,
    /// Free bytes on the file system that holds the broker's data directory.
    pub disk_free_bytes: i64,
    /// Size in bytes of the file system that holds the broker's data directory.
    pub disk_total_bytes: i64,
    /// The total size of the broker's logs in bytes.
    pub log_size_bytes: i64,
    /// Time since the broker started.
    pub uptime: Duration,
    /// False after a failed sync. The broker then serves reads but rejects writes until it
    /// restarts.
    pub writable: bool,
    /// The number of local replicas that are missing acknowledged records; 0 if not reported.
    pub damaged_partitions: i32,
    /// Up to 100 groups on this coordinator that need
    /// [`Admin::repair_group`](crate::Admin::repair_group).
    pub damaged_groups: Vec<String>,
    /// Partitions of the internal groups topic that the broker leads but cannot read. Their groups
    /// have no coordinator.
    pub unreadable_group_partitions: Vec<i32>,
    /// The number of producers whose state was evicted early since startup, because a partition led
    /// by this broker had too many producers. They had been idle for 15 minutes. The value is 0 if
    /// the last eviction was over ten minutes ago.
    pub producers_evicted: i64,
    /// Why the running broker is not ready, such as a stuck thread.
    pub not_ready: Option<String>,
    /// Human-readable warnings about the broker's host, addresses, certificate or failing tasks.
    pub warnings: Vec<String>,
    /// The broker's background tasks.
    pub tasks: Vec<TaskStatus>,
}

/// A topic and its partition placement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic name.
    pub name: String,
    /// The topic ID.
    pub topic_id: TopicId,
    /// The partitions, sorted by number.
    pub partitions: Vec<PartitionInfo>,
    /// The number of replicas per partition.
    pub replication_factor: i32,
    /// Whether this is an internal topic.
    pub internal: bool,
}

/// A partition's leader and replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionInfo {
    /// The partition number.
    pub partition: i32,
    /// The leader's broker ID, if known.
    pub leader_id: Option<i32>,
    /// Increases with every leader change.
    pub leader_epoch: i32,
    /// Broker IDs of the replicas.
    pub replicas: Vec<i32>,
    /// The in-sync replicas.
    pub in_sync: Vec<i32>,
    /// Replicas whose broker is disconnected or has lost its disk.
    pub offline: Vec<i32>,
    /// Replicas being added by a reassignment.
    pub adding: Vec<i32>,
    /// Replicas being removed by a reassignment.
    pub removing: Vec<i32>,
}

/// A topic to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewTopic {
    /// The topic name: 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'.
    pub name: String,
    /// Number of partitions, at least 1.
    pub partitions: i32,
    /// The number of replicas per partition, or 0 for the cluster default.
    pub replication_factor: i32,
    /// Topic configuration with Kafka's keys, such as `retention.ms`.
    pub config: BTreeMap<String, String>,
    /// Whether to validate the request without creating the topic.
    pub validate_only: bool,
}

impl NewTopic {
    /// A topic with the cluster's default replication and configuration.
    pub fn new(name: impl Into<String>, partitions: i32) -> NewTopic {
        NewTopic {
            name: name.into(),
            partitions,
            ..NewTopic::default()
        }
    }

    /// Sets the replication factor. 0 selects the cluster default.
    #[must_use]
    pub fn replication_factor(mut self, replicas: i32) -> NewTopic {
        self.replication_factor = replicas;
        self
    }

    /// Sets one configuration key.
    #[must_use]
    pub fn config(mut self, key: impl Into<String>, value: impl Into<String>) -> NewTopic {
        self.config.insert(key.into(), value.into());
        self
    }

    /// Validates the request without creating the topic.
    #[must_use]
    pub fn validate_only(mut self, yes: bool) -> NewTopic {
        self.validate_only = yes;
        self
    }
}

/// A topic with the state of its partitions and its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicDescription {
    /// The topic.
    pub topic: TopicInfo,
    /// The partition states, sorted by number.
    pub partitions: Vec<PartitionState>,
    /// The effective configuration.
    pub config: Vec<ConfigEntry>,
}

/// The state of one partition on its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionState {
    /// The partition number.
    pub partition: i32,
    /// The first retained offset.
    pub log_start_offset: i64,
    /// The last committed offset plus one.
    pub high_watermark: i64,
    /// Bytes on disk.
    pub size_bytes: i64,
    /// The number of segments.
    pub segments: i32,
    /// The leader epoch.
    pub leader_epoch: i32,
    /// Damaged ranges that are not served.
    pub quarantined: Vec<OffsetRange>,
    /// `None` if the topic is not compacted.
    pub compaction: Option<CompactionStatus>,
    /// `None` if the topic is not tiered.
    pub tier: Option<TierStatus>,
}

/// Offsets `[from, to)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffsetRange {
    /// The first offset.
    pub from: i64,
    /// The end offset (exclusive).
    pub to: i64,
}

/// Where a configuration value comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigSource {
    /// A source this client does not know.
    #[default]
    Unknown,
    /// The built-in default.
    Default,
    /// The broker's configuration.
    Broker,
    /// Set on the topic.
    Topic,
    /// A default for topics that an administrator has set.
    Cluster,
}

/// A configuration key and its effective value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The key, such as `retention.ms`.
    pub key: String,
    /// The effective value.
    pub value: String,
    /// Where the value comes from.
    pub source: ConfigSource,
    /// The value that applies if the key is unset.
    pub default_value: String,
    /// A description of the key.
    pub documentation: String,
}

/// One change of a topic's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    /// The key, such as `retention.ms`.
    pub key: String,
    /// The new value, or `None` to restore the default.
    pub value: Option<String>,
}

impl ConfigChange {
    /// Sets a key.
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> ConfigChange {
        ConfigChange {
            key: key.into(),
            value: Some(value.into()),
        }
    }

    /// Resets a key to its default.
    pub fn reset(key: impl Into<String>) -> ConfigChange {
        ConfigChange {
            key: key.into(),
            value: None,
        }
    }
}

/// The result of an offset lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffsetInfo {
    /// The partition.
    pub partition: i32,
    /// The offset. For a timestamp after the last record, this is the high watermark.
    pub offset: i64,
    /// Timestamp of the record found, milliseconds since the Unix epoch.
    pub timestamp_ms: Option<i64>,
    /// The epoch of the responding leader.
    pub leader_epoch: i32,
}

/// The result of trimming one partition.
#[derive(Clone, Debug, PartialEq)]
pub struct TrimOutcome {
    /// The partition.
    pub partition: i32,
    /// The new log start offset, or the error.
    pub result: Result<i64, ApiError>,
}

impl From<v1::ClusterInfo> for ClusterInfo {
    fn from(info: v1::ClusterInfo) -> Self {
        ClusterInfo {
            cluster_id: info.cluster_id,
            controller_id: info.controller_id,
            brokers: info.brokers.into_iter().map(BrokerInfo::from).collect(),
            feature_level: info.feature_level,
        }
    }
}

impl From<v1::BrokerInfo> for BrokerInfo {
    fn from(info: v1::BrokerInfo) -> Self {
        BrokerInfo {
            state: info.state().into(),
            live: info.live,
            replicas: info.replicas,
            broker_id: info.broker_id,
            rack: Some(info.rack).filter(|rack| !rack.is_empty()),
            address: info.address,
            version: info.version,
            http_address: info.http_address,
            kafka_address: Some(info.kafka_address).filter(|address| !address.is_empty()),
        }
    }
}

impl From<v1::ClusterInfoResponse> for ClusterStatus {
    fn from(info: v1::ClusterInfoResponse) -> Self {
        ClusterStatus {
            cluster: info.cluster.unwrap_or_default().into(),
            topics: info.topics,
            partitions: info.partitions,
            brokers: info.brokers.into_iter().map(BrokerStatus::from).collect(),
            leaderless: info.leaderless,
            under_replicated: info.under_replicated,
            rack_violations: info.rack_violations,
            rack_loss_survivable: info.rack_loss_survivable,
            critical_racks: info.fragile.into_iter().map(CriticalRack::from).collect(),
            clocks_off: info.clocks_off,
            protocol: info.protocol,
            protocol_newest: info.protocol_newest,
            unconnected: info
                .unconnected
                .into_iter()
                .map(|pair| (pair.broker_id, pair.other_broker_id))
                .collect(),
        }
    }
}

impl From<v1::BrokerStatus> for BrokerStatus {
    fn from(status: v1::BrokerStatus) -> Self {
        BrokerStatus {
            broker: status.broker.unwrap_or_default().into(),
            disk_free_bytes: status.disk_free_bytes,
            disk_total_bytes: status.disk_total_bytes,
            log_size_bytes: status.log_size_bytes,
            uptime: Duration::from_millis(status.uptime_ms.max(0) as u64),
            writable: status.writable,
            damaged_partitions: status.damaged_partitions.unwrap_or(0),
            damaged_groups: status.damaged_groups,
            unreadable_group_partitions: status.unreadable_group_partitions,
            producers_evicted: status.producers_forgotten,
            not_ready: Some(status.not_ready).filter(|why| !why.is_empty()),
            warnings: status.warnings,
            tasks: status.tasks.into_iter().map(task_status).collect(),
        }
    }
}

impl From<v1::TopicInfo> for TopicInfo {
    fn from(info: v1::TopicInfo) -> Self {
        let mut partitions: Vec<_> = info
            .partitions
            .into_iter()
            .map(PartitionInfo::from)
            .collect();
        partitions.sort_by_key(|partition| partition.partition);
        TopicInfo {
            name: info.name,
            topic_id: TopicId::from_wire(&info.topic_id).unwrap_or_default(),
            partitions,
            replication_factor: info.replication_factor,
            internal: info.internal,
        }
    }
}

impl From<v1::PartitionInfo> for PartitionInfo {
    fn from(info: v1::PartitionInfo) -> Self {
        PartitionInfo {
            partition: info.partition,
            leader_id: info.leader_id,
            leader_epoch: info.leader_epoch,
            replicas: info.replicas,
            in_sync: info.in_sync,
            offline: info.offline,
            adding: info.adding,
            removing: info.removing,
        }
    }
}

impl From<v1::PartitionState> for PartitionState {
    fn from(state: v1::PartitionState) -> Self {
        let range = |range: v1::OffsetRange| OffsetRange {
            from: range.from,
            to: range.to,
        };
        PartitionState {
            partition: state.partition,
            log_start_offset: state.log_start_offset,
            high_watermark: state.high_watermark,
            size_bytes: state.size_bytes,
            segments: state.segments,
            leader_epoch: state.leader_epoch,
            quarantined: state.quarantined.into_iter().map(range).collect(),
            compaction: state.compaction.map(CompactionStatus::from),
            tier: state.tier.map(TierStatus::from),
        }
    }
}

impl From<v1::ConfigEntry> for ConfigEntry {
    fn from(entry: v1::ConfigEntry) -> Self {
        let source = match entry.source() {
            v1::ConfigSource::Unspecified => ConfigSource::Unknown,
            v1::ConfigSource::Default => ConfigSource::Default,
            v1::ConfigSource::Broker => ConfigSource::Broker,
            v1::ConfigSource::Topic => ConfigSource::Topic,
            v1::ConfigSource::Cluster => ConfigSource::Cluster,
        };
        ConfigEntry {
            key: entry.key,
            value: entry.value,
            source,
            default_value: entry.default_value,
            documentation: entry.documentation,
        }
    }
}

/// A partition's compaction progress on its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionStatus {
    /// Below this offset each key has one record at most.
    pub compacted_offset: i64,
    /// The number of bytes at or after `compacted_offset`.
    pub dirty_bytes: i64,
    /// Total bytes removed by compaction.
    pub saved_bytes: i64,
    /// Whether a compaction has been scheduled but has not finished.
    pub pending: bool,
}

impl From<v1::CompactionStatus> for CompactionStatus {
    fn from(status: v1::CompactionStatus) -> Self {
        CompactionStatus {
            compacted_offset: status.compacted_offset,
            dirty_bytes: status.dirty_bytes,
            saved_bytes: status.saved_bytes,
            pending: status.pending,
        }
    }
}

/// Where a partition's records are stored, according to its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierStatus {
    /// The first offset on the leader's disk. Earlier records are only in the store.
    pub local_start_offset: i64,
    /// The first retained offset that is not in the store.
    pub uploaded_offset: i64,
    /// The total size of the segment objects.
    pub remote_bytes: i64,
    /// The number of segment objects.
    pub remote_segments: i64,
    /// Bytes of closed segments that wait for upload.
    pub pending_bytes: i64,
    /// How long closed segments have waited without progress.
    pub pending_for: std::time::Duration,
    /// Known damage, or why the leader's last attempt failed.
    pub error: Option<String>,
}

impl From<v1::TierStatus> for TierStatus {
    fn from(status: v1::TierStatus) -> Self {
        TierStatus {
            local_start_offset: status.local_start_offset,
            uploaded_offset: status.uploaded_offset,
            remote_bytes: status.remote_bytes,
            remote_segments: status.remote_segments,
            pending_bytes: status.pending_bytes,
            pending_for: std::time::Duration::from_millis(status.pending_ms.max(0) as u64),
            error: Some(status.error).filter(|error| !error.is_empty()),
        }
    }
}
