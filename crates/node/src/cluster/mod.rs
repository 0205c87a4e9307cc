//! Cooperation between brokers. Each module has one concern:
//!
//! - `bootstrap`: creating and joining a cluster. `seeds`: distinguishing this broker from other
//!   seeds. `identity`: how the broker identifies itself. `clocks`: the cluster time.
//! - `control`: periodic reconciliation. `membership`: this broker's registration. `controller`:
//!   requests to the controller. `members`: metadata voters. `confirm`: whether local metadata is
//!   current. `level`: feature levels.
//!   `reach`: whether peers can reach this broker.
//! - `leader_transfer`: leadership transfer. `reassign`: replica reassignment.
//!   `repair`: repairing damaged replicas. `survivor`: recovering a
//!   partition that lost its majority. `cleanup`: removing obsolete metadata.
//! - `space`: free disk space.
//! - `compaction`: agreeing on compaction. `simulated`: entry points for the simulator.

pub(crate) mod bootstrap;
pub(crate) mod cleanup;
pub(crate) mod clocks;
pub(crate) mod compaction;
pub(crate) mod confirm;
pub(crate) mod control;
pub(crate) mod controller;
pub(crate) mod identity;
pub(crate) mod leader_transfer;
pub(crate) mod level;
mod links;
mod members;
pub(crate) mod membership;
mod reach;
pub(crate) mod reassign;
pub(crate) mod repair;
pub(crate) mod rollback;
mod seeds;
#[cfg(feature = "simulation")]
pub mod simulated;
pub(crate) mod space;
pub(crate) mod survivor;
