//! What brokers do for each other, with the whole broker at hand. Each file has one concern:
//!
//! - `found`: how a cluster begins, and how a broker finds it. `seeds`: which of them it must not take for itself.
//!   `identity`: what it says of itself. `clocks`: the time they agree on.
//! - `control`: rounds of looking after everything. `controller`: how any broker has the controller do something. `members`: who
//!   votes on the metadata. `confirm`: whether what is known here is current. `terms`: whether
//!   partitions are still led here. `level`: what older brokers can't read keeps them out. `reach`: whether others reach this broker.
//! - `handover`: leaderships that move. `reassign`: replicas that become others. `transfer`: sealed segments for followers. `mend`: what
//!   damaged replicas lack. `survivor`: what is left of a partition whose majority is lost. `tidy`: what the metadata need not remember.

pub(crate) mod clocks;
pub(crate) mod compaction;
pub(crate) mod confirm;
pub(crate) mod control;
pub(crate) mod controller;
pub(crate) mod found;
pub(crate) mod handover;
pub(crate) mod identity;
pub(crate) mod level;
mod links;
mod members;
pub(crate) mod mend;
mod reach;
pub(crate) mod reassign;
pub(crate) mod rollback;
mod seeds;
pub(crate) mod survivor;
pub(crate) mod terms;
pub(crate) mod tidy;
pub(crate) mod transfer;
