//! Stateful stream processing: keyed state, windows and timers that resume from snapshots.
//!
//! A [`Job`] says what to do with the records of a topic. A [`Worker`] runs it, alone or with
//! others that have the same job, and commits its [`Output`] exactly once.
//!
//! ```no_run
//! # async fn run(client: timberline_client::Client) -> Result<(), timberline_worker::Error> {
//! use timberline_client::ProducerRecord;
//! use timberline_worker::{Event, Job, Keyed, Options, Output, SnapshotStore, Worker};
//!
//! let job = Job::read("visits", "clicks", |record| Ok(Event::of(record, ()))).process(|key: &mut Keyed<'_, u64, _>, ()| {
//!     *key.state() += 1;
//!     let count = key.state().to_string();
//!     key.emit(ProducerRecord::keyed("counts", key.key().to_vec(), count));
//! });
//! let options = Options::new("state", SnapshotStore::open("snapshots")?);
//! Worker::new(job, Output::topics("clicks-dead"), options).run(&client, std::future::pending()).await
//! # }
//! ```
//!
//! **Architecture invariants.** Partitions share nothing. State, position and output of a partition
//! change in one commit, and every failure leads back to the last one. Nothing here knows the
//! broker's internals. `docs/adr/0038` has the protocol.
#![forbid(unsafe_code)]

mod entry;
mod error;
mod event;
mod io;
mod job;
mod keyed;
mod metrics;
mod options;
mod output;
mod runner;
mod scope;
mod snapshot;
mod state;
mod task;
#[cfg(test)]
mod tests;
mod value;
mod watermark;
mod window;
mod worker;

pub use crate::event::Event;
pub use error::{BoxError, Error, Result};
pub use job::Job;
pub use job::Source;
pub use keyed::Keyed;
pub use metrics::{Metrics, PartitionMetrics};
pub use object_store;
pub use options::Options;
pub use output::{Checkpoint, Commit, Database, DeadLetter, DeadLetterKind, Output};
pub use snapshot::SnapshotStore;
pub use timberline_client::BatchRecord as Record;
pub use value::{Json, State};
pub use window::{Window, Windows};
pub use worker::Worker;

/// Checks that the code in `crates/worker/README.md` compiles.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct WorkerPage;
