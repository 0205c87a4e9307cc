//! What a simulator needs to drive the metadata backend and reassignments.

use timberline_consensus::{Change, NodeId, View};
use timberline_state::metadata::table::Partition as Replicas;

use super::reassign;
pub use timberline_replication::metadata::simulated::*;

/// A leader's next step toward the replica assignment in the metadata.
#[derive(Debug)]
pub enum Step {
    /// No action is possible yet.
    Wait,
    /// Transfers leadership to this broker.
    TransferLeadership(i32),
    /// Changes the membership.
    Change(Vec<Change>),
    /// Reports that the reassignment is complete.
    Done,
}

/// The next step for replica `leader`, using the same logic as a real broker.
pub fn next_step(view: &View, leader: NodeId, partition: &Replicas) -> Step {
    match reassign::next_step(view, leader, partition, |_| true) {
        reassign::Step::Wait => Step::Wait,
        reassign::Step::TransferLeadership(broker) => Step::TransferLeadership(broker),
        reassign::Step::Change(changes) => Step::Change(changes),
        reassign::Step::Done => Step::Done,
    }
}
