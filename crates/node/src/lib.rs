//! One broker's part of a cluster: it leads, replicates, coordinates groups, and answers [`Session`]s.
//!
//! ```text
//!  session ─ produce ─► shard (sequences, proposals) ─► group ─► storage ─► followers
//!     ▲                    │                              commit ◄── durable on a majority
//!     └──── answers ◄──────┴── high watermark ──► waiting readers
//!  directory ◄── metadata backend ◄── committed commands of the metadata log
//! ```
//!
//! From the ways in down to what they rest on; a room uses those below it:
//!
//! - `start`: from a configuration to a broker that could serve, and back. `reception`: what other brokers say to this one.
//! - `session`: the one way in for callers. `pages`: metrics, as scrapes get them. `live`, `debug`: for whoever looks for a fault.
//! - `coordinators`: consumer groups. `transactions`: what their coordinators and the leaders of partitions do for them. `machines`: what
//!   both rest on. `canary`: what the canary writes to. `positions`: where partitions end, asked of their leaders.
//! - `cluster`: finding each other, the controller's rounds, moving, copying and mending replicas.
//! - `core`: what a broker consists of. `metadata`: the cluster's own log, followed and changed.
//! - `shard`: threads that own the write side of partitions. `ack`: the way back to who wrote.
//! - `access`: who may do what, by the configuration and the metadata; the audit trail.
//! - `leadership`: who leads and who lives. `peer`: connections between brokers. `partition`: what all threads share of one.
//! - `addresses`, `metrics`, `events`, `trace`, `damage`, `clock`, `lifecycle`, `warnings`, `listen`, `refusals`, `quiet`, `config`: used by all of them.
//! - `last_resort`: a cluster whose metadata lost their majority for good, offline.
//!
//! **Invariants.** A record is acknowledged only after the stores of a majority say it is durable (INV-1, INV-5). Readers get
//! nothing above the high watermark (INV-3). Every queue has a bound with a name (INV-12).
//!
//! What it is not: it speaks no client's protocol and shows no page (`broker`), knows no file format and makes no sync
//! (`storage`), and has no rule of its own about topics, replicas and groups (`state`).
#![forbid(unsafe_code)]

mod access;
mod ack;
mod addresses;
mod canary;
mod clock;
mod cluster;
pub mod config;
mod connected;
mod coordinators;
mod core;
mod damage;
mod debug;
mod error;
mod events;
pub mod last_resort;
mod leadership;
mod lifecycle;
mod listen;
mod live;
mod machines;
mod metadata;
mod metrics;
mod node;
mod pages;
mod partition;
mod peer;
mod positions;
mod quiet;
mod reception;
mod refusals;
mod session;
mod shard;
mod start;
mod trace;
mod transactions;
mod warnings;

pub use ack::{AckSink, Answer};
pub use addresses::OwnHost;
pub use canary::CanaryTopic;
#[cfg(feature = "simulation")]
pub use clock::comparison as clocks;
pub use clock::now_ms;
pub use config::BrokerConfig;
pub use connected::{ConnectedClient, CountedConnection};
pub use debug::{LogTail, config as shown_config, log as newest_log};
pub use error::Error;
pub use lifecycle::{Active, Lifecycle, Phase, Unaware};
pub use listen::{Connection, Listener, Origin};
pub use live::Liveness;
#[cfg(feature = "simulation")]
pub use metadata::simulated;
pub use metrics::{Metrics, catalog::reference_markdown as metrics_reference};
pub use node::{DISK_IS_FULL, Node};
pub use pages::Which;
pub use partition::{Acked, Ends, Outcome, Signal};
pub use positions::{Position, Question};
pub use quiet::Quiet;
pub use refusals::MALFORMED;
pub use session::{
    AnswerTo, Asked, Call, Caller, Cold, Doubt, EpochEnd, Epochs, Flow, Isolation, Member, Next,
    Operation, Overview, ProducerIdentity, QueuedCommit, Reader, Reading, Resource, Said, Sending,
    Session, TransactionEnd, Via, Watch,
};
pub use start::{Descriptors, RunningNode, Start, takes};
pub use timberline_state::transactions::api::{
    Listed as ListedTransactions, State as TransactionState, View as TransactionView,
};
pub use timberline_storage::{AbortedTransaction, ProducerView};
pub use transactions::TIMED_OUT;
pub use warnings::{WarningSubject, Warnings};
