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

/// Longest time between heartbeats to any broker. `sessions` suspects a stream after 3 s.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Decides which heartbeats one broker receives (ADR 0019).
pub(super) struct HeartbeatPace {
    /// Until when a Raft group on that broker may depend on heartbeats.
    needed_until: Instant,
    due_at: Instant,
    synced_group_commit: u64,
}

impl HeartbeatPace {
    pub(super) fn new(now: Instant) -> HeartbeatPace {
        HeartbeatPace {
            needed_until: now,
            due_at: now,
            synced_group_commit: 0,
        }
    }

    pub(super) fn need_until(&mut self, until: Instant) {
        self.needed_until = until;
    }

    /// Whether to send the heartbeat of the interval that starts `now`. A new journal position is
    /// always sent, because peers use it to detect a rollback.
    pub(super) fn should_send(
        &mut self,
        now: Instant,
        interval: Duration,
        synced_group_commit: u64,
    ) -> bool {
        let sends = now <= self.needed_until
            || now + interval > self.due_at
            || synced_group_commit != self.synced_group_commit;
        if sends {
            (self.due_at, self.synced_group_commit) = (now + IDLE_INTERVAL, synced_group_commit);
        }
        sends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unneeded_heartbeats_are_skipped() {
        let (start, interval) = (Instant::now(), Duration::from_millis(100));
        let mut pace = HeartbeatPace::new(start);
        pace.need_until(start + 3 * interval);
        let sent: Vec<u32> = (0..50)
            .filter(|n| pace.should_send(start + *n * interval, interval, u64::from(*n >= 26)))
            .collect();
        assert_eq!(sent, [0, 1, 2, 3, 23, 26, 46]);
    }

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
