//! Last heartbeat times of remote shards, for reporting only. Failure detection uses ticks
//! (`ShardLiveness`).

use std::collections::BTreeMap;
use std::time::Instant;

use timberline_consensus::shard_for_replica;

/// The last heartbeat time of each remote shard, indexed by broker and shard.
#[derive(Default)]
pub(crate) struct ShardHeartbeats(BTreeMap<i32, Vec<Option<Instant>>>);

impl ShardHeartbeats {
    /// Records a heartbeat from the `alive` shards of a broker that has `count` shards.
    pub(crate) fn note(
        &mut self,
        broker: i32,
        count: usize,
        alive: impl IntoIterator<Item = usize>,
        at: Instant,
    ) {
        let shards = self.0.entry(broker).or_default();
        if shards.len() != count {
            *shards = vec![None; count];
        }
        for shard in alive {
            if let Some(last_heartbeat) = shards.get_mut(shard) {
                *last_heartbeat = Some(at);
            }
        }
    }

    /// The last heartbeat of the shard that hosts a broker's replica.
    pub(crate) fn at(&self, broker: i32, replica: u64) -> Option<Instant> {
        let shards = self.0.get(&broker).filter(|shards| !shards.is_empty())?;
        shards[shard_for_replica(replica, shards.len())]
    }
}
