//! Applies the unclean recovery of a partition.
//!
//! ```text
//!  replicas {1,2,3}, 2 and 3 lost ── recover 1 as 9 ──► replicas {9}; 1, 2 and 3 retired
//! ```
//!
//! **Invariant.** A retired replica is not in the table, so it is never hosted or recreated and its
//! messages are ignored. It is not a tombstone, because it may hold the only copy of some records.

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::topic::recovery_from;
use super::{Effect, Ended, INDEX_UNKNOWN, OperationResult, Recovery, Rejected, Replica, Table};

impl Table {
    /// Makes the survivor the only replica, under a new ID.
    pub(super) fn recover(
        &mut self,
        index: u64,
        recover: &pb::RecoverPartition,
    ) -> Result<(Effect, Uuid), Rejected> {
        let number = recover.partition;
        let (id, partition) = self.partition(&recover.topic_id, number)?;
        if ![recover.revision, INDEX_UNKNOWN].contains(&partition.revision) {
            return Err(Rejected::PartitionChanged);
        }
        let recovery = recover.recovery.ok_or(Rejected::Malformed("recovery"))?;
        let recovery = Recovery {
            revision: index,
            ..recovery_from(recovery)
        };
        let retired: Vec<Replica> = partition.all().copied().collect();
        let mut surviving = retired.iter().filter(|replica| !replica.lost);
        let survivor = surviving.find(|replica| replica.id == recovery.survivor);
        let heir = Replica {
            id: recovery.replica,
            ..*survivor.ok_or(Rejected::PartitionChanged)?
        };
        let change = partition.reassign.as_ref();
        let operation = change.and_then(|change| change.operation);
        self.claim([heir].iter())?;
        let topic = self.change_partition(id, number, |partition| {
            partition.replicas = Box::new([heir]);
            partition.reassign = None;
            partition.revision = index;
            partition.bootstrap = false;
            partition.recovery = Some(recovery);
        })?;
        if let Some(operation) = operation {
            let ended = Ended::without_message(OperationResult::Superseded, recover.at_ms);
            self.end_move(operation, &ended);
        }
        let effect = Effect::Recovered {
            topic,
            partition: number,
            retired,
        };
        Ok((effect, id))
    }
}
