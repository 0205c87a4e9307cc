//! Cluster metadata, built from the commands of the metadata log.
//!
//! - `table`: applies commands. `epochs`: granted producer epochs.
//! - `plan`: turns a request into a command or a typed error.
//! - `placement`: replica placement. `moves`: replica moves. `growth`: added replicas. `leaders`:
//!   leader balancing and availability checks. `leader_racks`: the racks that should lead.
//! - `space`: the use of disks. `balance`: moves that even it out. `forecast`: the effect of a plan.
//! - `role`: primary and standby clusters.
//! - `goals`: whether an operation is complete.
//! - `control`: the controller's next actions. `leadership`: soft state (leaders, in-sync replicas,
//!   liveness).

pub mod balance;
pub mod control;
mod epochs;
pub mod forecast;
pub mod goals;
pub mod growth;
pub mod leader_racks;
pub mod leaders;
pub mod leadership;
pub mod moves;
pub mod placement;
pub mod plan;
pub mod role;
pub mod space;
pub mod table;

#[cfg(test)]
mod tests;
