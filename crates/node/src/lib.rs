//! One broker of a cluster: leads and replicates partitions, coordinates groups and serves
//! [`Session`]s.
//!
//! ```text
//!  session ─ produce ─► shard (sequences, proposals) ─► group ─► storage ─► followers
//!     ▲                    │                              commit ◄── durable on a majority
//!     └─── responses ◄─────┴── high watermark ──► waiting readers
//!  directory ◄── metadata backend ◄── committed commands of the metadata log
//! ```
//!
//! Each folder uses only those above it in this list, which `tests/docs/arrows.rs` enforces:
//!
//! - `base`: configuration, time, lifecycle, tasks, listeners, metrics and errors.
//! - `access`: authorization and the audit trail. `peer`: connections between brokers.
//! - `replication`: the local replicas, their shards, leadership and the metadata log.
//! - `cluster`: discovery, the controller, and moving, repairing and compacting replicas.
//! - `coordinator`: the replicated state machines that the next three use.
//! - `groups`, `transactions`, `queues`, `delays`, `backup`, `tiering`, `registry`, `explain`: one
//!   feature each, with its state, tasks and metrics.
//! - `exporter`: the metrics endpoints. `node`: all components of a running broker.
//! - `session`: the only entry point for clients.
//! - `server`: startup, shutdown, calls from other brokers, and offline recovery.
//!
//! **Invariants.** A record is acknowledged only after it is durable on a majority of replicas
//! (INV-1, INV-5). Readers get nothing above the high watermark (INV-3). Every queue has a named
//! bound (INV-12).
//!
//! Client protocols and web pages belong to `broker`, file formats and syncing to `storage`, and
//! the rules for topics, replicas and groups to `state`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod access;
mod backup;
mod base;
mod cluster;
mod coordinator;
mod delays;
mod explain;
mod exporter;
mod groups;
mod node;
mod peer;
mod queues;
mod registry;
mod replication;
mod server;
mod session;
mod tiering;
mod transactions;

pub use base::addresses::OwnHost;
#[cfg(feature = "simulation")]
pub use base::clock::comparison as clocks;
pub use base::clock::now_ms;
pub use base::config;
pub use base::config::BrokerConfig;
pub use base::connected::{ConnectedClient, CountedConnection};
pub use base::error::Error;
pub use base::lifecycle::{ActiveCall, Lifecycle, Phase, StaleProducer};
pub use base::listen::{Connection, Listener, Origin};
pub use base::log_limiter::LogLimiter;
pub use base::metrics::{Metrics, catalog::reference_markdown as metrics_reference};
pub use base::supervisor::propagate_panic;
pub use base::tasks::{Task, Tasks};
pub use base::version;
pub use base::warnings::{WarningSubject, Warnings};
#[cfg(feature = "simulation")]
pub use cluster::simulated;
pub use exporter::MetricsPage;
pub use node::canary::CanaryTopic;
pub use node::debug::{LogTail, config as shown_config, log as newest_log};
pub use node::{DISK_IS_FULL, Node};
pub use queues::leader::Commit as QueueCommit;
pub use registry::Encoder as SchemaEncoder;
pub use replication::ack::{AckSink, BatchAck};
pub use replication::live::Liveness;
pub use replication::partition::{Acked, Outcome, Signal};
pub use replication::positions::{Position, PositionQuery};
pub use server::unclean_recovery;
pub use server::{Descriptors, RunningNode, Start, listener_tls};
pub use session::audit::Change as AuditedChange;
pub use session::{
    Call, Caller, Deferred, EpochEnd, Epochs, Flow, Isolation, LockedRecords, Member, MemberEvent,
    MetadataRetry, Next, Operation, OutgoingRecord, Overview, PendingScram, Prepared,
    ProducerIdentity, QueueFetch, QueueHeartbeat, QueueLimits, QueueWorker, QueuedCommit,
    ReadOptions, Reader, ReplyTo, Resource, Session, Submission, TransactionEnd, Via, Watch,
    WriteOrigin,
};
pub use timberline_state::transactions::api::{
    ListFilter as ListedTransactions, State as TransactionState, View as TransactionView,
};
pub use timberline_storage::{AbortedTransaction, OffsetBounds, ProducerView, wakeups};
