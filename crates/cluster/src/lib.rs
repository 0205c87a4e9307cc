//! Cooperation between brokers. Each module has one concern:
//!
//! - `bootstrap`: creating and joining a cluster. `seeds`: distinguishing this broker from other
//!   seeds. `identity`: how the broker identifies itself. `clocks`: the cluster time.
//! - `control`: periodic reconciliation. `membership`: this broker's registration. `controller`:
//!   requests to the controller. `members`: metadata voters. `confirm`: whether local metadata is
//!   current. `level`: feature levels.
//!   `reach`: whether peers can reach this broker.
//! - `reassign`: replica reassignment.
//!   `repair`: repairing damaged replicas. `survivor`: recovering a
//!   partition that lost its majority. `cleanup`: removing obsolete metadata.
//! - `space`: free disk space.
//! - `compaction`: agreeing on compaction. `simulated`: entry points for the simulator.
#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "only the other crates of the broker use this one"
)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod bootstrap;
pub mod cleanup;
pub mod clocks;
pub mod compaction;
pub mod confirm;
pub mod control;
pub mod controller;
pub mod identity;
pub(crate) mod level;
mod links;
mod members;
pub mod membership;
mod reach;
pub mod reassign;
pub mod repair;
pub mod rollback;
mod seeds;
#[cfg(feature = "simulation")]
pub mod simulated;
pub mod space;
pub mod survivor;
