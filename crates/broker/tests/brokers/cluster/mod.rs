//! Multi-broker clusters on loopback, including broker failures.
//!
//! Each broker has its own runtime and disk, so a test can crash it like a process: its sockets
//! close, its threads stop, and its disk keeps the state at the crash. Tests wait for conditions
//! with a deadline.

pub(crate) mod support;

mod copies;
mod currency;
mod cut;
mod damage;
mod failover;
mod founding;
mod groups;
mod last_resort;
mod loss;
mod metadata;
mod metrics;
mod nearby;
mod operations;
mod refused;
mod transactions;
