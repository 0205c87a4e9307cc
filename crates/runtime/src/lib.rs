//! Threads, locks, sockets and the wall clock of brokers and clients (ADR 0070).
//!
//! Without the feature `simulation`, these are the types of the standard library, `parking_lot` and
//! tokio. With it, they are wrappers that behave in the same way until a simulation starts.
#![forbid(unsafe_code)]

mod past_bugs;
mod real;
mod reports;
#[cfg(feature = "simulation")]
pub mod simulation;

pub use past_bugs::PastBug;
#[cfg(not(feature = "simulation"))]
use real as selected;
pub use reports::{Promise, PromiseKind, RarePath};
pub use selected::{
    background_runtime, fault_point, net, read_proc_file, spawn_blocking_on, sync, thread,
    wall_time,
};
#[cfg(feature = "simulation")]
use simulation as selected;

/// A place in blocking code at which a simulation can add a delay or an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultPoint {
    /// Before a sync of the simulated disk.
    DiskSync,
    /// Before a request to a directory that serves as the object store.
    StoreRequest,
    /// After such a request has taken effect.
    StoreResponse,
}

thread_local! {
    /// Tokio never turns a thread of the blocking pool into a worker, except for `block_in_place`.
    static IS_IN_BLOCKING_POOL: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Whether this thread can wait without delaying asynchronous tasks.
pub fn may_block() -> bool {
    IS_IN_BLOCKING_POOL.get() || tokio::runtime::Handle::try_current().is_err()
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    spawn_blocking_on(&tokio::runtime::Handle::current(), work)
}
