//! Load generation, measurement and verification of a cluster from the outside.
//!
//! - [`Pump`]: sends records as fast as the producer accepts them and tracks every outcome.
//! - [`mod@bench`]: the produce, consume and end-to-end benchmarks of `timberline bench`.
//! - [`Ledger`]: compares acknowledged and consumed records to detect loss, duplication and
//!   corruption.
//! - [`Cluster`]: broker processes on loopback that can be killed, stopped, paused and restarted.
//! - [`drill`]: injects a failure under load and measures its impact.
//! - [`demo`]: sends a file through three brokers, kills one midway and reads the file back.
//!
//! **Invariants.** Measurements are conservative: latency starts at a record's scheduled time, or
//! before it is sent, and ends after its acknowledgement is observed. Every unacknowledged record
//! counts as an error.
//!
//! Load is generated through the client library and the Kafka protocol. This crate prints nothing;
//! `cli` does.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "only the CLI and the tests use this crate")]

pub mod bench;
mod cluster;
pub mod demo;
pub mod drill;
mod error;
mod identity;
mod latency;
mod ledger;
mod link;
pub mod observer;
mod payload;
mod ports;
mod process;
mod pump;
pub mod relay;
pub mod scrape;

pub use cluster::{BROKERS_MAX, Cluster, ClusterOptions};
pub use error::{Error, Result, tail_of};
pub use identity::{ProcessIdentity, ProcessState};
pub use latency::{Latencies, LatencySummary};
pub use ledger::{Digest, Ledger, Verdict};
pub use link::LinkShape;
pub use payload::Payloads;
pub use ports::{BASE_PORT, BrokerAddresses};
pub use process::{BrokerProcess, BrokerSpec, REMOVED_EXIT_CODE, administrator, open_log};
pub use pump::{Ack, FAILURES_MAX, FailedRecord, Outcomes, Pump, PumpOptions, Tally};

/// A callback for progress events. The callback and the workloads' futures are boxed so that the
/// workloads are compiled in this crate instead of in every caller.
pub type OnEvent<'a, Event> = Box<dyn FnMut(Event) + Send + 'a>;
