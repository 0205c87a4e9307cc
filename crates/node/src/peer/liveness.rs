//! Collects the heartbeats of local shards, so that peers receive them in one message.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::convert::ShardHeartbeats;

/// The time of each shard's last heartbeat. Recording one wakes no other thread.
pub(super) struct ShardLiveness {
    since: Instant,
    /// The time of each shard's last heartbeat, in milliseconds after `since`, starting at 1. Zero
    /// means never.
    heartbeat_at: Box<[AtomicU64]>,
}

impl ShardLiveness {
    pub(super) fn new(shards: u16) -> ShardLiveness {
        ShardLiveness {
            since: Instant::now(),
            heartbeat_at: (0..shards).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    pub(super) fn heartbeat(&self, shard: u16) {
        if let Some(at) = self.heartbeat_at.get(usize::from(shard)) {
            at.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    /// The shards with a heartbeat within `time`.
    pub(super) fn within(&self, time: Duration) -> ShardHeartbeats {
        let oldest = self.now_ms().saturating_sub(time.as_millis() as u64).max(1);
        let mut heartbeats = ShardHeartbeats::default();
        let count = self.heartbeat_at.len() as u16;
        for (shard, at) in (0..count).zip(&self.heartbeat_at) {
            if at.load(Ordering::Relaxed) >= oldest {
                heartbeats.set(shard, count);
            }
        }
        heartbeats
    }

    fn now_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64 + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_alive_while_its_heartbeat_is_recent() {
        let shards = ShardLiveness::new(3);
        assert!(shards.within(Duration::MAX).is_empty());
        shards.heartbeat(2);
        shards.heartbeat(7);
        let alive = |time| Vec::from_iter(shards.within(time).alive());
        assert_eq!(alive(Duration::from_secs(60)), [2]);
        while shards.now_ms() < 4 {
            std::hint::spin_loop();
        }
        shards.heartbeat(0);
        assert_eq!(alive(Duration::ZERO), [0]);
    }
}
