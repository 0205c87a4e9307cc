//! Clusters of several brokers on loopback, and what happens when some of them go.
//!
//! Each broker has a runtime and a disk of its own, so that it can be ended as a crash ends a process: its sockets close, its
//! threads stop, its disk is what the crash left. All tests wait for conditions with a deadline; none looks at how long
//! anything took.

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
