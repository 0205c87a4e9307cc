//! Multi-broker clusters on loopback, including broker failures.
//!
//! Each broker has its own runtime and disk, so a test can crash it like a process: its sockets
//! close, its threads stop, and its disk keeps the state at the crash. Tests wait for conditions
//! with a deadline.

pub(crate) mod support;

mod backup;
mod bootstrap;
mod copies;
mod damage;
mod delays;
mod disks;
mod failover;
mod follower_reads;
mod groups;
mod loss;
mod metadata;
mod metadata_snapshots;
mod metrics;
mod operations;
mod queues;
mod rejections;
mod space;
mod stale_metadata;
mod tiering;
mod transactions;
mod unclean_recovery;
