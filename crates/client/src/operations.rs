//! Types for broker states, replica and leader moves, and long-running operations.

use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::ids::TopicId;

/// Mirrors a protocol enum with readable names. Values from newer brokers map to `Unknown`.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident: $wire:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            /// A value that this client does not recognize.
            #[default]
            Unknown,
            $($(#[$vdoc])* $variant,)*
        }

        impl $name {
            /// The lowercase name.
            pub fn as_str(self) -> &'static str {
                match self {
                    $name::Unknown => "unknown",
                    $($name::$variant => $text,)*
                }
            }
        }

        impl From<v1::$wire> for $name {
            fn from(wire: v1::$wire) -> $name {
                match wire {
                    v1::$wire::Unspecified => $name::Unknown,
                    $(v1::$wire::$variant => $name::$variant,)*
                }
            }
        }
    };
}

named! {
    /// A broker's lifecycle state.
    BrokerState: BrokerState {
        /// The broker hosts replicas and leads partitions.
        Active = "active",
        /// The broker keeps its replicas, transfers its leaderships and receives no new ones.
        Draining = "draining",
        /// The broker's replicas are moving away so that it can be removed.
        Decommissioning = "decommissioning",
    }
}

named! {
    /// The kind of an operation.
    OperationKind: OperationKind {
        /// Transfers leadership away from a broker.
        Drain = "drain",
        /// Moves a broker's replicas to other brokers.
        Decommission = "decommission",
        /// Moves the replicas of one partition.
        Move = "move",
        /// Balances replicas across brokers.
        Balance = "balance",
        /// Adds or removes replicas of every partition of a topic.
        ReplicationFactor = "replication-factor",
        /// Restores topics from a restore point.
        Restore = "restore",
    }
}

named! {
    /// The state of an operation.
    OperationState: OperationState {
        /// In progress.
        Running = "running",
        /// Completed successfully.
        Done = "done",
        /// Cancelled by a user.
        Cancelled = "cancelled",
        /// Failed; the operation's message gives the reason.
        Failed = "failed",
        /// Replaced by another operation on the same broker.
        Superseded = "superseded",
    }
}

/// A long-running administrative operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operation {
    /// The operation's ID, a UUID.
    pub operation_id: String,
    /// The kind of operation.
    pub kind: OperationKind,
    /// The current state.
    pub state: OperationState,
    /// The affected broker, if any.
    pub broker_id: Option<i32>,
    /// The affected topic, if any.
    pub topic_id: Option<TopicId>,
    /// The affected partition of that topic, or `None` if the whole topic is affected.
    pub partition: Option<i32>,
    /// The start time in milliseconds since the Unix epoch.
    pub started_at_ms: i64,
    /// The end time; `None` while running.
    pub ended_at_ms: Option<i64>,
    /// The number of completed steps. A step is a leadership transfer in a drain, a moved replica
    /// in a decommission, a partition for a replication factor, a topic in a restore, and otherwise
    /// a move.
    pub done: i64,
    /// The total number of steps.
    pub total: i64,
    /// A human-readable status message.
    pub message: String,
}

/// The result of a leadership transfer.
#[derive(Clone, Debug, PartialEq)]
pub struct LeaderMove {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The previous leader's broker ID.
    pub from: i32,
    /// The target leader's broker ID.
    pub to: i32,
    /// The error, if the transfer failed.
    pub error: Option<ApiError>,
}

/// A move of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMove {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The source broker.
    pub from: i32,
    /// The destination broker.
    pub to: i32,
}

/// The moves that balance a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BalancePlan {
    /// `None` for a dry run, or if the cluster is balanced.
    pub operation: Option<Operation>,
    /// The first 1,000 moves.
    pub moves: Vec<ReplicaMove>,
    /// Their effect, if all brokers report their disks.
    pub estimate: Option<CopyEstimate>,
    /// Whether continuous balancing is on.
    pub is_continuous: bool,
    /// Why more moves may be needed than can be planned now, such as an offline broker.
    pub obstacle: Option<String>,
}

/// The expected effect of adding and removing replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyEstimate {
    /// The disks of the live brokers.
    pub disks: Vec<DiskEstimate>,
    /// The bytes to copy.
    pub bytes: i64,
    /// The time that this takes at `cluster.transfer_rate`.
    pub duration: Duration,
}

/// A broker's disk before and after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskEstimate {
    /// The broker.
    pub broker_id: i32,
    /// Its rack, if configured.
    pub rack: Option<String>,
    /// The size of the file system.
    pub total_bytes: i64,
    /// The used bytes before and after.
    pub used_bytes: (i64, i64),
    /// The bytes per second that are written to the broker's replicas, before and after.
    pub write_rate: (i64, i64),
}

impl From<v1::CopyEstimate> for CopyEstimate {
    fn from(wire: v1::CopyEstimate) -> CopyEstimate {
        let disk = |disk: v1::DiskEstimate| DiskEstimate {
            broker_id: disk.broker_id,
            rack: Some(disk.rack).filter(|rack| !rack.is_empty()),
            total_bytes: disk.total_bytes,
            used_bytes: (disk.used_bytes_before, disk.used_bytes_after),
            write_rate: (disk.write_rate_before, disk.write_rate_after),
        };
        CopyEstimate {
            disks: wire.disks.into_iter().map(disk).collect(),
            bytes: wire.bytes,
            duration: Duration::from_millis(wire.duration_ms.unsigned_abs()),
        }
    }
}

/// A partition reassignment in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reassignment {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// Broker IDs of the current replicas.
    pub replicas: Vec<i32>,
    /// Broker IDs of the target replicas.
    pub target: Vec<i32>,
    /// The ID of the operation that this reassignment belongs to; `None` for an automatic repair.
    pub operation_id: Option<String>,
}

/// Whether a broker can stop without a partition losing its majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CanStop {
    /// Whether stopping the broker is safe.
    pub can_stop: bool,
    /// The first 1,000 partitions that would lose their majority.
    pub at_risk: Vec<PartitionAtRisk>,
    /// The total number of partitions at risk.
    pub at_risk_count: i32,
}

/// A partition that would be without a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionAtRisk {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The number of in-sync voters that would remain.
    pub left: i32,
    /// The number of voters needed for a majority.
    pub needed: i32,
}

/// A rack whose loss would leave partitions without a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CriticalRack {
    /// The rack, or `None` for a single broker without a rack.
    pub rack: Option<String>,
    /// The broker, if it has no rack.
    pub broker_id: i32,
    /// The number of affected partitions.
    pub partitions: i32,
}

impl From<v1::Operation> for Operation {
    fn from(wire: v1::Operation) -> Operation {
        Operation {
            kind: wire.kind().into(),
            state: wire.state().into(),
            operation_id: wire.operation_id,
            broker_id: wire.broker_id,
            topic_id: wire
                .partition
                .as_ref()
                .and_then(|at| TopicId::from_wire(&at.topic_id)),
            // The protocol names a whole topic as its partition -1.
            partition: wire
                .partition
                .map(|at| at.partition)
                .filter(|partition| *partition >= 0),
            started_at_ms: wire.started_at_ms,
            ended_at_ms: wire.ended_at_ms,
            done: wire.done,
            total: wire.total,
            message: wire.message,
        }
    }
}

impl From<v1::LeaderMove> for LeaderMove {
    fn from(wire: v1::LeaderMove) -> LeaderMove {
        LeaderMove {
            error: wire.error.as_ref().map(ApiError::from_item),
            topic: wire.topic,
            partition: wire.partition,
            from: wire.from,
            to: wire.to,
        }
    }
}

impl From<v1::ReplicaMove> for ReplicaMove {
    fn from(wire: v1::ReplicaMove) -> ReplicaMove {
        ReplicaMove {
            topic: wire.topic,
            partition: wire.partition,
            from: wire.from,
            to: wire.to,
        }
    }
}

impl From<v1::Reassignment> for Reassignment {
    fn from(wire: v1::Reassignment) -> Reassignment {
        Reassignment {
            topic: wire.topic,
            partition: wire.partition,
            replicas: wire.replicas,
            target: wire.target,
            operation_id: Some(wire.operation_id).filter(|id| !id.is_empty()),
        }
    }
}

impl From<v1::CanStopResponse> for CanStop {
    fn from(wire: v1::CanStopResponse) -> CanStop {
        let at_risk = |risk: v1::PartitionAtRisk| PartitionAtRisk {
            topic: risk.topic,
            partition: risk.partition,
            left: risk.left,
            needed: risk.needed,
        };
        CanStop {
            can_stop: wire.can_stop,
            at_risk: wire.at_risk.into_iter().map(at_risk).collect(),
            at_risk_count: wire.at_risk_count,
        }
    }
}

impl From<v1::FragileRack> for CriticalRack {
    fn from(wire: v1::FragileRack) -> CriticalRack {
        CriticalRack {
            rack: Some(wire.rack).filter(|rack| !rack.is_empty()),
            broker_id: wire.broker_id,
            partitions: wire.partitions,
        }
    }
}

/// A surviving replica of a partition that has lost its majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SurvivingReplica {
    /// The broker ID.
    pub broker_id: i32,
    /// The replica ID.
    pub replica_id: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The term of the last log entry. Replicas are ranked by term, then index.
    pub last_term: u64,
    /// The highest index that the replica knows to be committed.
    pub commit_index: u64,
    /// The log start offset.
    pub log_start: i64,
    /// The first offset not known to be committed.
    pub high_watermark: i64,
    /// The log end offset.
    pub end_offset: i64,
    /// The total size of the segments, in bytes.
    pub bytes: i64,
    /// The hash chain over all entries.
    pub chain: u64,
    /// Why the replica cannot be used for recovery; empty if it can.
    pub unverified: String,
    /// The number of damaged offset ranges.
    pub damaged_ranges: i32,
    /// The index up to which entries were read and verified.
    pub checked_index: u64,
}

/// The result of an unclean recovery or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForcedRecovery {
    /// The surviving replicas, most complete first. Empty if the request retried a recovery that
    /// was already applied.
    pub survivors: Vec<SurvivingReplica>,
    /// The broker whose replica is used for recovery.
    pub taken_broker_id: i32,
    /// The first leader epoch after recovery, higher than all earlier epochs.
    pub leader_epoch: i32,
    /// The brokers whose replicas are abandoned.
    pub lost: Vec<i32>,
    /// The offset below which at least one surviving replica knows all records to be committed.
    pub known_committed: i64,
    /// Any records at or after this offset are lost, and their offsets will be reused.
    pub end_offset: i64,
    /// Whether the last leader considered the chosen replica in sync.
    pub was_in_sync: bool,
}

impl From<v1::ForceRecoverPartitionResponse> for ForcedRecovery {
    fn from(wire: v1::ForceRecoverPartitionResponse) -> ForcedRecovery {
        let survivors = wire.survivors.into_iter();
        let survivors = survivors.map(|survivor| SurvivingReplica {
            broker_id: survivor.broker_id,
            replica_id: survivor.replica_id,
            last_index: survivor.last_index,
            last_term: survivor.last_term,
            commit_index: survivor.commit_index,
            log_start: survivor.log_start,
            high_watermark: survivor.high_watermark,
            end_offset: survivor.end_offset,
            bytes: survivor.bytes,
            chain: survivor.chain,
            unverified: survivor.unproven,
            damaged_ranges: survivor.damaged_ranges,
            checked_index: survivor.checked_index,
        });
        ForcedRecovery {
            survivors: survivors.collect(),
            taken_broker_id: wire.taken_broker_id,
            leader_epoch: wire.leader_epoch,
            lost: wire.lost,
            known_committed: wire.known_committed,
            end_offset: wire.end_offset,
            was_in_sync: wire.was_in_sync,
        }
    }
}
