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
//! This crate assembles those below it, and exports only what the protocols may use. Each folder
//! uses only those above it in this list, which `tests/docs/arrows.rs` enforces:
//!
//! - `registry`: the schema registry's topic, API and validation.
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

mod exporter;
mod node;
mod registry;
mod server;
mod session;

pub use exporter::MetricsPage;
pub use node::canary::CanaryTopic;
pub use node::debug::{LogTail, config as shown_config, log as newest_log};
pub use node::{DISK_IS_FULL, Node};
pub use registry::Encoder as SchemaEncoder;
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
pub use timberline_base::addresses::OwnHost;
pub use timberline_base::clock::now_ms;
pub use timberline_base::connected::{ConnectedClient, CountedConnection};
pub use timberline_base::error::Error;
pub use timberline_base::lifecycle::{ActiveCall, Lifecycle, Phase, StaleProducer};
pub use timberline_base::listen::{Connection, Listener, Origin};
pub use timberline_base::log_limiter::LogLimiter;
pub use timberline_base::metrics::{Metrics, catalog::reference_markdown as metrics_reference};
pub use timberline_base::supervisor::propagate_panic;
pub use timberline_base::tasks::{Task, Tasks};
pub use timberline_base::version;
pub use timberline_base::warnings::{WarningSubject, Warnings};
pub use timberline_config as config;
pub use timberline_config::BrokerConfig;
pub use timberline_coordinators::queues::leader::Commit as QueueCommit;
pub use timberline_replication::ack::{AckSink, BatchAck};
pub use timberline_replication::live::Liveness;
pub use timberline_replication::partition::{Acked, Outcome, Signal};
pub use timberline_replication::positions::{Position, PositionQuery};
pub use timberline_state::transactions::api::{
    ListFilter as ListedTransactions, State as TransactionState, View as TransactionView,
};
pub use timberline_storage::{AbortedTransaction, OffsetBounds, ProducerView, wakeups};
