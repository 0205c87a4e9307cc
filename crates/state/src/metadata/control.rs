//! Computes the controller's next actions from the cluster metadata and soft state (leaders,
//! in-sync replicas and live brokers): repairs, moves, completed operations and leadership
//! transfers.
//!
//! Each action is planned again when proposed, and skipped if an earlier one made it obsolete. No
//! state is kept between reconciliation passes.

use std::collections::{BTreeSet, HashMap, HashSet};

use timberline_proto::internal::metadata_command::Command;
use uuid::Uuid;

use super::growth::{self, Growth};
use super::leaders::{self, LeaderMove};
use super::moves::{self, Move, MoveReason, View};
use super::plan;
use super::table::{OperationKind, Table};

/// The controller's view of the state that is not stored in the metadata log, such as in-sync
/// replicas.
pub struct SoftState<'a> {
    pub view: View<'a>,
    pub leaders: &'a HashMap<(Uuid, i32), i32>,
    /// Brokers whose replica of a partition is in sync.
    pub in_sync: &'a dyn Fn(Uuid, i32) -> Vec<i32>,
    /// Brokers whose vote counts in the metadata group.
    pub voters: &'a BTreeSet<i32>,
}

/// An action for the controller to propose.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Roll back a reassignment that cannot complete.
    RollBack { topic: Uuid, partition: i32 },
    /// Replace a replica, optionally as part of a long-running operation.
    Replace {
        planned: Move,
        operation: Option<Uuid>,
    },
    /// Add replicas to a partition of an internal topic.
    Grow(Growth),
    /// A group left its joint configuration with these voters, as reported by its leader.
    Finish {
        topic: Uuid,
        partition: i32,
        voters: Vec<u64>,
        revision: u64,
    },
    /// Change a partition's preferred leader. Holds the replica IDs in their new order.
    Prefer {
        topic: Uuid,
        partition: i32,
        order: Vec<u64>,
    },
    /// End an operation that has nothing left to do.
    FinishOperation(Box<Command>),
}

impl Action {
    /// Returns the command that applies this action to the given cluster metadata, or `None` if the
    /// action is obsolete.
    pub fn plan(&self, table: &Table, now_ms: i64) -> Option<Command> {
        match self {
            Action::RollBack { topic, partition } => {
                plan::roll_back(table, *topic, *partition, now_ms)
            }
            Action::Replace { planned, operation } => plan::replace(table, planned, *operation),
            Action::Grow(growth) => plan::grow(table, growth),
            Action::Finish {
                topic,
                partition,
                voters,
                revision,
            } => plan::finish_reassign(table, *topic, *partition, voters, *revision, now_ms),
            Action::Prefer {
                topic,
                partition,
                order,
            } => plan::prefer(table, *topic, *partition, order),
            Action::FinishOperation(command) => Some((**command).clone()),
        }
    }
}

/// The actions to propose, in order. Bounded by the reassignment and operation limits and, for
/// preferred leaders, by the partition count.
pub fn actions(table: &Table, soft: &SoftState<'_>, now_ms: i64) -> Vec<Action> {
    let stuck = moves::stuck(table, soft.view).into_iter();
    let mut actions: Vec<Action> = stuck
        .map(|(topic, partition)| Action::RollBack { topic, partition })
        .collect();
    let balance = open_balance(table);
    let mut plan = moves::repair_moves(table, soft.view);
    if balance.is_some() {
        let taken: HashSet<(Uuid, i32)> =
            plan.iter().map(|one| (one.topic, one.partition)).collect();
        let level = moves::balance(table, soft.view.live);
        let free = level
            .into_iter()
            .filter(|one| !taken.contains(&(one.topic, one.partition)));
        plan.extend(free);
    }
    let idle = plan.is_empty();
    let admitted = moves::admit(table, &plan).into_iter();
    actions.extend(admitted.map(|planned| Action::Replace {
        planned,
        operation: operation_of(table, &planned, balance),
    }));
    if idle {
        let growth = growth::growth(table, soft.view.live).into_iter();
        actions.extend(growth.map(Action::Grow));
    }
    if idle && balance.is_some() {
        let orders = leaders::balance_preferred(table).into_iter();
        actions.extend(orders.map(|(topic, partition, replicas)| Action::Prefer {
            topic,
            partition,
            order: replicas.iter().map(|replica| replica.id).collect(),
        }));
    }
    let ends = plan::finish_completed(table, soft.leaders, soft.view.live, soft.voters, now_ms);
    actions.extend(
        ends.into_iter()
            .map(|end| Action::FinishOperation(Box::new(end))),
    );
    actions
}

/// Leadership transfers to start now.
pub fn transfers(table: &Table, soft: &SoftState<'_>) -> Vec<LeaderMove> {
    leaders::leader_moves(table, soft.leaders, soft.in_sync, soft.view.live)
}

fn open_balance(table: &Table) -> Option<Uuid> {
    let mut open = table.operations().open();
    open.find(|one| one.kind == OperationKind::Balance)
        .map(|one| one.id)
}

/// The open operation that a move is part of.
fn operation_of(table: &Table, planned: &Move, balance: Option<Uuid>) -> Option<Uuid> {
    match planned.reason {
        MoveReason::Balance => balance,
        MoveReason::Decommission => {
            let mut open = table.operations().open();
            open.find(|one| one.broker == Some(planned.from))
                .map(|one| one.id)
        }
        MoveReason::Lost | MoveReason::Gone | MoveReason::Spread => None,
    }
}
