//! Commands that change which replicas a partition has.
//!
//! ```text
//! {1,2,3} ── Reassign to {1,2,4} ──► 4 is created and catches up as a learner
//!   ├─ joint configuration ── Finish ──► {1,2,4}, tombstone for 3
//!   └─ Cancel ──► target {1,2,3} again, 4 abandoned ── Finish ──► {1,2,3}, tombstone for 4
//! ```

use std::collections::HashSet;
use std::sync::Arc;

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::operation::operation_from;
use super::topic::{optional_id, partition_mut, replicas_from};
use super::{
    Effect, Ended, OperationKind, OperationResult, Partition, Reassign, Rejected, Replica, Table,
    Topic, topic_id,
};

impl Table {
    pub(super) fn partition(
        &self,
        topic: &[u8],
        number: i32,
    ) -> Result<(Uuid, &Partition), Rejected> {
        let id = topic_id(topic).ok_or(Rejected::Malformed("topic id"))?;
        let topic = self.topics.get(&id).ok_or(Rejected::UnknownTopic)?;
        let partition = topic.partition(number).ok_or(Rejected::UnknownPartition)?;
        Ok((id, partition))
    }

    /// Modifies an existing partition and returns its topic.
    pub(super) fn change_partition(
        &mut self,
        id: Uuid,
        number: i32,
        change: impl FnOnce(&mut Partition),
    ) -> Result<Arc<Topic>, Rejected> {
        let topic = self.topics.get_mut(&id).ok_or(Rejected::UnknownTopic)?;
        change(partition_mut(topic, number)?);
        Ok(Arc::clone(topic))
    }

    /// Starts a reassignment. Reordering the same replicas takes effect immediately.
    pub(super) fn reassign(
        &mut self,
        index: u64,
        reassign: &pb::ReassignPartition,
    ) -> Result<(Effect, Uuid), Rejected> {
        let number = reassign.partition;
        let (id, partition) = self.partition(&reassign.topic_id, number)?;
        if partition.reassign.is_some() {
            return Err(Rejected::ChangeInFlight);
        }
        let (target, new) = target_of(partition, &reassign.target)?;
        let removes = target.len() - new.len() < partition.replicas.len();
        let operation = reassign
            .operation
            .as_ref()
            .map(operation_from)
            .transpose()?;
        if let Some(operation) = &operation {
            self.operations.check(operation, 0)?;
        }
        let belongs_to = match &operation {
            Some(operation) => Some(operation.id),
            None => optional_id(&reassign.operation_id)?,
        };
        self.claim(new.iter())?;
        let affected_id = operation.as_ref().map_or(id, |one| one.id);
        let at_once = new.is_empty() && !removes;
        if let Some(mut operation) = operation {
            if at_once {
                let at_ms = operation.started_at_ms;
                operation.ended = Some(Ended::without_message(OperationResult::Done, at_ms));
            }
            self.operations.push(operation);
        }
        let topic = self.change_partition(id, number, |partition| {
            if at_once {
                partition.replicas = target;
                partition.bootstrap = false;
                return;
            }
            partition.revision = index;
            partition.bootstrap = false;
            partition.reassign = Some(Reassign {
                target,
                abandoned: Box::default(),
                operation: belongs_to,
            });
        })?;
        let effect = Effect::Replicas {
            topic,
            partition: number,
            tombstoned: Vec::new(),
        };
        Ok((effect, affected_id))
    }

    /// Makes the target the current replica set.
    pub(super) fn finish_reassign(
        &mut self,
        index: u64,
        finish: &pb::FinishReassign,
    ) -> Result<Effect, Rejected> {
        let number = finish.partition;
        let (id, partition) = self.partition(&finish.topic_id, number)?;
        let late = finish.revision != 0
            && ![finish.revision, super::INDEX_UNKNOWN].contains(&partition.revision);
        if late || !partition.has_target(&finish.replica_ids) {
            return Err(Rejected::ChangeNotInFlight);
        }
        let tombstoned: Vec<Replica> = partition.removing().copied().collect();
        self.add_tombstones(tombstoned.iter());
        let mut operation = None;
        let topic = self.change_partition(id, number, |partition| {
            if let Some(change) = partition.reassign.take() {
                partition.replicas = change.target;
                operation = change.operation;
            }
            partition.revision = index;
            partition.bootstrap = false;
            partition.recovery = None;
        })?;
        if let Some(operation) = operation {
            let done = Ended::without_message(OperationResult::Done, finish.at_ms);
            self.end_move(operation, &done);
        }
        Ok(Effect::Replicas {
            topic,
            partition: number,
            tombstoned,
        })
    }

    /// Resets the target to the current replica set.
    pub(super) fn cancel_reassign(
        &mut self,
        index: u64,
        cancel: &pb::CancelReassign,
    ) -> Result<Effect, Rejected> {
        let number = cancel.partition;
        let (id, partition) = self.partition(&cancel.topic_id, number)?;
        let adds = partition.adding().next().is_some();
        let removes = partition.removing().next().is_some();
        if !partition.has_target(&cancel.replica_ids) || !(adds || removes) {
            return Err(Rejected::ChangeNotInFlight);
        }
        let abandoned: Vec<Replica> = partition.adding().copied().collect();
        let mut operation = None;
        let topic = self.change_partition(id, number, |partition| {
            partition.revision = index;
            partition.bootstrap = false;
            if let Some(change) = &mut partition.reassign {
                change.target = partition.replicas.clone();
                change.abandoned = change.abandoned.iter().copied().chain(abandoned).collect();
                operation = change.operation.take();
            }
        })?;
        if let Some(operation) = operation {
            let ended = Ended::without_message(OperationResult::Cancelled, cancel.at_ms);
            self.end_move(operation, &ended);
        }
        Ok(Effect::Replicas {
            topic,
            partition: number,
            tombstoned: Vec::new(),
        })
    }

    /// A partition move ends with its reassignment. Other kinds of operation span several
    /// reassignments.
    pub(super) fn end_move(&mut self, id: Uuid, ended: &Ended) {
        let this = |operation: &super::Operation| {
            operation.id == id && operation.kind == OperationKind::Move
        };
        self.operations.end(this, ended);
    }

    /// Counts the ongoing reassignments that belong to an operation.
    pub fn changes_of(&self, operation: Uuid) -> usize {
        let of = |partition: &Partition| {
            let change = partition.reassign.as_ref();
            change.is_some_and(|change| change.operation == Some(operation))
        };
        self.partitions()
            .filter(|(_, _, partition)| of(partition))
            .count()
    }
}

/// Returns a reassignment's target replicas and the subset that is new. Retained replicas are
/// copied from the cluster metadata.
fn target_of(
    partition: &Partition,
    target: &[pb::Replica],
) -> Result<(Box<[Replica]>, Vec<Replica>), Rejected> {
    if target.is_empty() {
        return Err(Rejected::Malformed("target"));
    }
    let mut target = replicas_from(target, false);
    let mut new = Vec::new();
    let mut brokers = HashSet::new();
    for replica in &mut target {
        let mut old = partition.replicas.iter();
        match old.find(|old| old.id == replica.id) {
            Some(old) => *replica = *old,
            None => new.push(*replica),
        }
        if !brokers.insert(replica.broker) {
            return Err(Rejected::Malformed("target"));
        }
    }
    Ok((target, new))
}
