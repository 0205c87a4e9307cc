//! Scripted Raft scenarios with a few replicas.
//!
//! `world` provides replicas, in-memory logs and a network. Each script controls ticks, sync
//! completion and message delivery.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod caching;
mod elections;
mod hostile;
mod idle;
mod logs;
mod members;
mod quiescence;
mod readers;
mod real;
mod recovering;
mod snapshots;
mod world;
