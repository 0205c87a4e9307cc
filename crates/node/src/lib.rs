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
//! The modules, from the entry points down. Each layer uses the layers below it:
//!
//! - `start`: startup and shutdown. `reception`: messages from other brokers.
//! - `session`: the only entry point for clients. `pages`: metrics pages. `live`, `debug`:
//!   diagnostics.
//! - `coordinators`: consumer groups. `transactions`: the coordinator and partition leader sides of
//!   transactions. `queues`: the same for share groups. `state_machines`: the replicated state
//!   machines that all three use. `canary`: the
//!   canary topic. `positions`: end offsets, fetched from partition leaders.
//! - `explain`: diagnoses consumer groups from the observations in `activity`.
//! - `cluster`: discovery, the controller's reconciliation, and moving, copying, repairing and
//!   tiering replicas.
//! - `replicas`: the local replicas. `tier`, `backup`: their tiered storage and restore points.
//!   `metadata`: applying and changing the metadata log.
//! - `shard`: threads that own the write side of partitions. `ack`: acknowledgements to producers.
//! - `access`: authorization, based on the configuration and the metadata, and the audit trail.
//! - `leadership`: partition leaders and broker liveness. `peer`: connections between brokers.
//!   `partition`: partition state shared by all threads.
//! - `addresses`, `metrics`, `events`, `trace`, `damage`, `clock`, `lifecycle`, `warnings`,
//!   `listen`, `api_errors`, `log_limiter`, `config`: used by all layers.
//! - `last_resort`: offline unclean recovery after the metadata log has permanently lost its
//!   majority.
//!
//! **Invariants.** A record is acknowledged only after it is durable on a majority of replicas
//! (INV-1, INV-5). Readers get nothing above the high watermark (INV-3). Every queue has a named
//! bound (INV-12).
//!
//! Client protocols and web pages belong to `broker`, file formats and syncing to `storage`, and
//! the rules for topics, replicas and groups to `state`.
#![forbid(unsafe_code)]

mod access;
mod ack;
mod activity;
mod addresses;
mod api_errors;
mod backup;
mod canary;
mod clock;
mod cluster;
pub mod config;
mod connected;
mod coordinators;
mod replicas;

mod damage;
mod debug;
mod error;
mod events;
mod explain;
pub mod last_resort;
mod leadership;
mod lifecycle;
mod listen;
mod live;
mod log_limiter;
mod metadata;
mod metrics;
mod node;
mod pages;
mod partition;
mod peer;
mod positions;
mod queues;
mod reception;
mod session;
mod shard;
mod start;
mod state_machines;
mod tier;
mod trace;
mod transactions;
mod warnings;

pub use ack::{AckSink, BatchAck};
pub use addresses::OwnHost;

pub use canary::CanaryTopic;
#[cfg(feature = "simulation")]
pub use clock::comparison as clocks;
pub use clock::now_ms;
pub use config::BrokerConfig;
pub use connected::{ConnectedClient, CountedConnection};
pub use debug::{LogTail, config as shown_config, log as newest_log};
pub use error::Error;
pub use lifecycle::{ActiveCall, Lifecycle, Phase, StaleProducer};
pub use listen::{Connection, Listener, Origin};
pub use live::Liveness;
pub use log_limiter::LogLimiter;
#[cfg(feature = "simulation")]
pub use metadata::simulated;
pub use metrics::{Metrics, catalog::reference_markdown as metrics_reference};
pub use node::{DISK_IS_FULL, Node};
pub use pages::MetricsPage;
pub use partition::{Acked, Outcome, Signal};
pub use positions::{Position, PositionQuery};
pub use queues::leader::Commit as QueueCommit;
pub use session::{
    Call, Caller, EpochEnd, Epochs, Flow, Isolation, LockedRecords, Member, MemberEvent,
    MetadataRetry, Next, Operation, Overview, PendingScram, Prepared, ProduceMode,
    ProducerIdentity, QueueFetch, QueueHeartbeat, QueueLimits, QueueWorker, QueuedCommit,
    ReadOptions, Reader, ReplyTo, Resource, Retry, Session, TransactionEnd, Via, Watch,
};
pub use start::{Descriptors, RunningNode, Start, listener_tls};
pub use timberline_state::transactions::api::{
    ListFilter as ListedTransactions, State as TransactionState, View as TransactionView,
};
pub use timberline_storage::{AbortedTransaction, OffsetBounds, ProducerView, wakeups};

pub use warnings::{WarningSubject, Warnings};
