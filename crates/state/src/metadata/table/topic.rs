//! A topic, its partitions, and which replicas they have or are about to have.

use std::sync::Arc;

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Rejected, id_bytes, topic_id};
use crate::topic::config::Explicit;

/// A topic as recorded in the metadata log.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    pub id: Uuid,
    pub name: String,
    pub replication_factor: i32,
    pub config: Explicit,
    /// The partitions, indexed by partition number without gaps.
    pub partitions: Vec<Partition>,
    pub created_at_ms: i64,
    /// Set if the topic was created from a restore point.
    pub restore: Option<Arc<pb::TopicRestore>>,
}

/// One replica of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    pub id: u64,
    pub broker: i32,
    /// The broker returned with another directory. The replica must not be recreated under this ID
    /// (INV-6).
    pub lost: bool,
}

/// A partition's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The current voters. The first is the preferred leader.
    pub replicas: Box<[Replica]>,
    /// The log index of the last command that changed the current or target replicas, or 0
    /// (unknown) while that command is only proposed. Raft configuration entries include this
    /// revision.
    pub revision: u64,
    /// The reassignment in progress.
    pub reassign: Option<Reassign>,
    /// The replicas are the original ones in their original order, so they bootstrap the group.
    pub bootstrap: bool,
    /// The last unclean recovery. Cleared when the replicas change.
    pub recovery: Option<Recovery>,
}

/// An unclean recovery of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The replica whose log is kept.
    pub survivor: u64,
    /// The survivor's new replica ID.
    pub replica: u64,
    /// The first term after recovery.
    pub term: u64,
    /// The partition's revision at the time of the recovery.
    pub revision: u64,
}

/// A reassignment in progress: learners catch up, then the group passes through a joint
/// configuration. No replica becomes a tombstone until it finishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reassign {
    /// The replicas after the reassignment.
    pub target: Box<[Replica]>,
    /// Replicas added by a cancelled reassignment.
    pub abandoned: Box<[Replica]>,
    /// The operation that this reassignment belongs to.
    pub operation: Option<Uuid>,
}

impl Partition {
    /// The replicas after any reassignment in progress.
    pub fn target(&self) -> &[Replica] {
        self.reassign
            .as_ref()
            .map_or(&self.replicas, |reassign| &reassign.target)
    }

    /// The replicas that the ongoing reassignment adds.
    pub fn adding(&self) -> impl Iterator<Item = &Replica> {
        let target = self.reassign.iter().flat_map(|change| change.target.iter());
        target.filter(|new| self.replicas.iter().all(|old| old.id != new.id))
    }

    /// The replicas that are removed when the ongoing reassignment completes.
    pub fn removing(&self) -> impl Iterator<Item = &Replica> {
        let target = self.target();
        let stays = move |old: &&Replica| target.iter().all(|new| new.id != old.id);
        self.replicas.iter().filter(stays).chain(self.abandoned())
    }

    fn abandoned(&self) -> impl Iterator<Item = &Replica> {
        self.reassign
            .iter()
            .flat_map(|change| change.abandoned.iter())
    }

    /// All current, incoming and abandoned replicas, including lost ones.
    pub fn all(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .chain(self.adding())
            .chain(self.abandoned())
    }

    /// The replicas that a broker has to host. Seldom more than one.
    pub fn hosted_on(&self, broker: i32) -> impl Iterator<Item = &Replica> {
        self.all()
            .filter(move |replica| replica.broker == broker && !replica.lost)
    }

    /// Whether the ongoing reassignment targets exactly these replica IDs, in any order.
    pub(super) fn has_target(&self, ids: &[u64]) -> bool {
        self.reassign.as_ref().is_some_and(|change| {
            change.target.len() == ids.len() && change.target.iter().all(|r| ids.contains(&r.id))
        })
    }

    /// Marks the broker's replicas as lost. Returns whether it had any.
    pub(super) fn lose(&mut self, broker: i32) -> bool {
        let (target, abandoned) = match &mut self.reassign {
            Some(change) => (&mut change.target[..], &mut change.abandoned[..]),
            None => (&mut [][..], &mut [][..]),
        };
        let mut any = false;
        for replica in self.replicas.iter_mut().chain(target).chain(abandoned) {
            if replica.broker == broker && !replica.lost {
                replica.lost = true;
                any = true;
            }
        }
        any
    }
}

impl Topic {
    /// The ID under which the store and the restore points have the topic's logs.
    pub fn objects_id(&self) -> Uuid {
        let own = self
            .restore
            .as_ref()
            .and_then(|restore| super::topic_id(&restore.objects_id));
        own.unwrap_or(self.id)
    }

    /// Identifies the topic, its number of partitions and its configuration, on any broker.
    pub fn precondition(&self) -> String {
        let config = String::from_iter(
            self.config
                .iter()
                .map(|(key, value)| format!("{key}={value}\n")),
        );
        format!(
            "{}-{}-{:x}",
            self.id.simple(),
            self.partitions.len(),
            xxhash_rust::xxh3::xxh3_64(config.as_bytes())
        )
    }

    /// # Errors
    /// `INVALID_ARGUMENT` unless `expected` is empty or the current precondition.
    pub fn check_precondition(
        &self,
        expected: &str,
    ) -> Result<(), timberline_proto::error::ApiError> {
        if expected.is_empty() || expected == self.precondition() {
            return Ok(());
        }
        let message = "the preview is out of date, so nothing was changed; preview again";
        Err(timberline_proto::error::ApiError::invalid(
            "precondition",
            message,
        ))
    }

    /// The partition with this number.
    pub fn partition(&self, number: i32) -> Option<&Partition> {
        self.partitions.get(usize::try_from(number).ok()?)
    }

    /// The minimum number of replicas per partition: the replication factor, or more if replicas
    /// were added.
    pub fn min_replica_count(&self) -> usize {
        let partitions = self.partitions.iter();
        let min = partitions.map(|partition| partition.target().len()).min();
        let made_with = usize::try_from(self.replication_factor).unwrap_or(0);
        min.unwrap_or(0).max(made_with)
    }

    /// Partitions with their numbers.
    pub fn numbered(&self) -> impl Iterator<Item = (i32, &Partition)> {
        (0..).zip(&self.partitions)
    }
}

/// Returns a mutable reference to the partition with this number.
pub(super) fn partition_mut(
    topic: &mut Arc<Topic>,
    number: i32,
) -> Result<&mut Partition, Rejected> {
    let at = usize::try_from(number).map_err(|_| Rejected::UnknownPartition)?;
    if at >= topic.partitions.len() {
        return Err(Rejected::UnknownPartition);
    }
    Arc::make_mut(topic)
        .partitions
        .get_mut(at)
        .ok_or(Rejected::UnknownPartition)
}

/// Decodes replicas. Only snapshots carry the `lost` flag.
pub(super) fn replicas_from(replicas: &[pb::Replica], in_snapshot: bool) -> Box<[Replica]> {
    replicas
        .iter()
        .map(|replica| Replica {
            id: replica.replica_id,
            broker: replica.broker_id,
            lost: in_snapshot && replica.lost,
        })
        .collect()
}

fn replicas_to(replicas: &[Replica]) -> Vec<pb::Replica> {
    replicas
        .iter()
        .map(|replica| pb::Replica {
            replica_id: replica.id,
            broker_id: replica.broker,
            lost: replica.lost,
        })
        .collect()
}

/// Decodes a partition from a snapshot.
pub(super) fn partition_from(partition: &pb::Partition) -> Result<Partition, Rejected> {
    let reassign = if partition.target.is_empty() {
        None
    } else {
        Some(Reassign {
            target: replicas_from(&partition.target, true),
            abandoned: replicas_from(&partition.abandoned, true),
            operation: optional_id(&partition.operation_id)?,
        })
    };
    Ok(Partition {
        replicas: replicas_from(&partition.replicas, true),
        revision: partition.revision,
        reassign,
        bootstrap: partition.founding,
        recovery: partition.recovery.map(recovery_from),
    })
}

pub(super) fn recovery_from(recovery: pb::Recovery) -> Recovery {
    Recovery {
        survivor: recovery.survivor,
        replica: recovery.replica_id,
        term: recovery.term,
        revision: recovery.revision,
    }
}

/// Encodes a recovery.
pub fn recovery_to(recovery: &Recovery) -> pb::Recovery {
    pb::Recovery {
        survivor: recovery.survivor,
        replica_id: recovery.replica,
        term: recovery.term,
        revision: recovery.revision,
    }
}

fn partition_to(number: i32, partition: &Partition) -> pb::Partition {
    let reassign = partition.reassign.as_ref();
    pb::Partition {
        partition: number,
        replicas: replicas_to(&partition.replicas),
        revision: partition.revision,
        founding: partition.bootstrap,
        recovery: partition.recovery.as_ref().map(recovery_to),
        target: reassign.map_or_else(Vec::new, |change| replicas_to(&change.target)),
        abandoned: reassign.map_or_else(Vec::new, |change| replicas_to(&change.abandoned)),
        operation_id: reassign
            .and_then(|change| change.operation)
            .map(id_bytes)
            .unwrap_or_default(),
    }
}

/// Decodes an optional ID.
pub(super) fn optional_id(bytes: &[u8]) -> Result<Option<Uuid>, Rejected> {
    if bytes.is_empty() {
        return Ok(None);
    }
    topic_id(bytes).map(Some).ok_or(Rejected::Malformed("id"))
}

/// Encodes a topic for a snapshot.
pub(super) fn topic_to(topic: &Topic) -> pb::CreateTopic {
    pb::CreateTopic {
        name: topic.name.clone(),
        topic_id: id_bytes(topic.id),
        partitions: topic
            .numbered()
            .map(|(number, partition)| partition_to(number, partition))
            .collect(),
        replication_factor: topic.replication_factor,
        config: topic.config.clone().into_iter().collect(),
        created_at_ms: topic.created_at_ms,
        restore: topic.restore.as_deref().cloned(),
    }
}
