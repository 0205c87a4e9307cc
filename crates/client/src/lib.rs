//! The client library for applications: producer, consumer and admin client.
//!
//! A [`Client`] is a cheap handle to a cluster. It creates the following:
//! - A [`Producer`] batches records per partition, sends them in order, retries them with the same
//!   sequence numbers, and resolves a [`Delivery`] per record.
//! - A [`Consumer`] reads manually assigned partitions, with a byte limit on prefetching.
//! - A [`GroupConsumer`] reads the partitions that the group coordinator assigns to it and commits
//!   offsets.
//! - A [`QueueConsumer`] shares partitions with other workers and acknowledges individual records.
//! - An [`Admin`] manages topics, configuration, offsets and groups.
//!
//! ```no_run
//! # async fn run() -> Result<(), timberline_client::Error> {
//! use timberline_client::{Client, ClientOptions, ConsumerOptions, Position, ProducerOptions, ProducerRecord};
//!
//! let client = Client::connect(ClientOptions::default().bootstrap(["127.0.0.1:7071"])).await?;
//! let producer = client.producer(ProducerOptions::default()).await?;
//! let delivery = producer.send(ProducerRecord::value("events", "hello")).await?;
//! let stored = delivery.await?;
//!
//! let mut consumer = client.consumer(ConsumerOptions::default()).await?;
//! consumer.assign("events", stored.partition, Position::Offset(stored.offset)).await?;
//! assert_eq!(consumer.recv().await?.value.as_deref(), Some(&b"hello"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! **Architecture invariants.** This crate depends only on `/proto` and the record batch format,
//! not on broker internals. No generated type is part of the public API. Every buffer is bounded by
//! an option. Every async function documents its cancel safety: the effect of dropping its future
//! before completion.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod admin;
mod backoff;
mod builders;
mod client;
mod connection;
mod consumer;
mod error;
mod group;
mod ids;
mod keepalive;
mod login;
mod metadata;
mod operations;
mod options;
mod producer;
mod queue;
mod rejection;
mod transaction;
mod types;

pub use crate::admin::groups::types::CommittedOffset;
pub use crate::admin::groups::types::Coordinator;
pub use crate::admin::groups::types::GroupDescription;
pub use crate::admin::groups::types::GroupList;
pub use crate::admin::groups::types::GroupMember;
pub use crate::admin::groups::types::GroupPartition;
pub use crate::admin::groups::types::GroupRepair;
pub use crate::admin::groups::types::GroupState;
pub use crate::admin::groups::types::GroupSummary;
pub use crate::admin::groups::types::OffsetOutcome;
pub use crate::admin::groups::types::ResetOutcome;
pub use crate::admin::groups::types::ResetTarget;
pub use crate::admin::groups::types::ResetTo;
pub use crate::admin::groups::types::TopicSelection;
pub use crate::ids::TopicId;
pub use crate::types::CompactionStatus;
pub use admin::access::{AccessDecision, Acl, AclOperation, AclResource, Quota, UsageLimits};
pub use admin::backup::{
    BACKUP_LEVEL, BackupDamage, BackupReport, RestorePoint, RestorePoints, VERIFIED_BACKUP_LEVEL,
};
pub use admin::delays::{
    DELIVER_AT_HEADER, DelayPartition, DelayStatus, DelayTopic, ScheduledRecord,
};
pub use admin::explain::{AffectedPartition, GroupExplanation, GroupFinding};
pub use admin::health::{
    ClusterHealth, CopyProgress, HealthProblem, RepairOutlook, TaskState, TaskStatus,
};
pub use admin::logs::COMPACTION_LEVEL;
pub use admin::procedures::{NewQueue, QueueSettings, QueueSetup, TopicChange, TopicPreview};
pub use admin::queue_records::{RecordAction, RecordFilter, RecordState, UnfinishedRecord};
pub use admin::queues::{
    DEAD_LETTER_TOPIC, QUEUE_OPERATIONS_LEVEL, QUEUES_LEVEL, QueueDescription, QueueList,
    QueueMember, QueuePartition, QueueSummary,
};
pub use admin::redrive::{DeadLetter, MissingOriginal, Redrive, RedriveOptions};
pub use admin::registry::{REGISTRY_LEVEL, RegistryResponse, RegistryRole, RegistryStatus};
pub use admin::restore::{
    ClusterRestore, PlannedTopic, PointChoice, Restore, RestorePlan, RestoreRequest, RestoreStatus,
    Rollback, SavedPosition, SavedPositions, TopicRestore,
};
pub use admin::tier::{
    AdoptedStore, BrokerStoreReport, STORE_LEVEL, StoreCheck, StoreReport, TIER_LEVEL, TierDamage,
    TierReport,
};
pub use admin::transactions::{TransactionList, TransactionPhase, TransactionSummary};
pub use admin::{Admin, TopicStorage, TrimTarget};
pub use client::Client;
pub use consumer::{BatchRecord, ConsumedRecord, Consumer, Outage, Position, RecordBatch};
pub use error::{Error, Result, TransportCause};
pub use group::{
    AssignedPartition, Assignor, Committer, GroupConsumer, GroupOptions, ListenerFuture,
    MemberState, OffsetCommit, PendingCommit, RebalanceListener, Revocation, TopicPartition,
};
pub use login::Login;
pub use operations::{
    BalancePlan, BrokerState, CanStop, CopyEstimate, CriticalRack, DiskEstimate, ForcedRecovery,
    FragileRack, LeaderMove, Operation, OperationKind, OperationState, PartitionAtRisk,
    Reassignment, ReplicaMove, SurvivingReplica,
};
pub use options::{ClientOptions, Codec, ConsumerOptions, Isolation, OffsetReset, ProducerOptions};
pub use producer::{
    BatchInfo, Delivery, Observer, Partitioner, Partitioning, Producer, ProducerObserver,
    ProducerRecord, RecordMetadata, TraceSource, TrySendError,
};
pub use queue::{QueueConsumer, QueueOptions, QueueRecord};
pub use timberline_proto::causes::Cause as ErrorCause;
pub use timberline_proto::error::{ApiError, Reason};
pub use timberline_proto::internal_topics::is_internal as is_internal_topic;
pub use timberline_record::{NoTraceParent, TraceParent};
pub use timberline_tls::{ClientTls, Error as TlsError, TLS_FAILED, TLS_ONLY};
pub use transaction::{Transaction, TransactionOptions, TransactionalProducer};
pub use types::BrokerInfo;
pub use types::BrokerStatus;
pub use types::ClusterInfo;
pub use types::ClusterStatus;
pub use types::ConfigChange;
pub use types::ConfigEntry;
pub use types::ConfigSource;
pub use types::NewTopic;
pub use types::OffsetInfo;
pub use types::OffsetRange;
pub use types::PartitionInfo;
pub use types::PartitionState;
pub use types::TierStatus;
pub use types::TopicDescription;
pub use types::TopicInfo;
pub use types::TrimOutcome;

/// Checks that the code in `crates/client/README.md` compiles.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ClientsPage;

/// Checks that the code in `docs/using/queues.md` compiles.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/using/queues.md")]
struct QueuesPage;
