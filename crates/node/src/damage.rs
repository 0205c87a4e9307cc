//! Tracks damaged replicas: local ones found by reads and scans, and remote ones reported to the
//! controller.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use timberline_proto::internal as pb;
use timberline_storage::ReplicaId;
use tokio::sync::Notify;
use uuid::Uuid;

/// How long readers get a retriable error while a repair is pending.
const HOPE_MAX: Duration = Duration::from_secs(30);
/// Backoff after a failed repair, doubled each time.
const TRY_AGAIN: Duration = Duration::from_secs(1);
const TRY_AGAIN_MAX: Duration = Duration::from_secs(60);
/// How long a damage report stays valid.
const TOLD_FOR: Duration = Duration::from_secs(5);

/// Known replica damage, with at most one entry per replica.
#[derive(Default)]
pub(crate) struct Damage {
    here: Mutex<HashMap<ReplicaId, Met>>,
    met: Notify,
    told: Mutex<BTreeMap<(Uuid, i32, i32), Instant>>,
}

struct Met {
    since: Instant,
    /// No peer could supply the missing data.
    hopeless: bool,
    try_at: Instant,
    pause: Duration,
}

impl Met {
    fn new() -> Met {
        let now = Instant::now();
        Met {
            since: now,
            hopeless: false,
            try_at: now,
            pause: TRY_AGAIN,
        }
    }
}

impl Damage {
    /// Records damage in a local replica.
    pub(crate) fn meet(&self, replica: ReplicaId) {
        self.here.lock().entry(replica).or_insert_with(Met::new);
        self.met.notify_one();
    }

    /// Records damage and returns whether a repair can be expected soon.
    pub(crate) fn is_hopeful(&self, replica: ReplicaId) -> bool {
        self.meet(replica);
        let here = self.here.lock();
        here.get(&replica)
            .is_some_and(|met| !met.hopeless && met.since.elapsed() < HOPE_MAX)
    }

    /// Completes when damage is recorded.
    pub(crate) async fn was_met(&self) {
        self.met.notified().await;
    }

    pub(crate) fn has(&self, replica: ReplicaId) -> bool {
        self.here.lock().contains_key(&replica)
    }

    /// Whether a repair attempt is due.
    pub(crate) fn is_due(&self, replica: ReplicaId) -> bool {
        let mut here = self.here.lock();
        let met = here.entry(replica).or_insert_with(Met::new);
        met.try_at <= Instant::now()
    }

    pub(crate) fn mended(&self, replica: ReplicaId) {
        self.here.lock().remove(&replica);
    }

    /// Postpones the repair because no peer is available.
    pub(crate) fn postpone(&self, replica: ReplicaId) {
        let mut here = self.here.lock();
        let met = here.entry(replica).or_insert_with(Met::new);
        met.try_at = Instant::now() + TRY_AGAIN;
    }

    pub(crate) fn can_not_be_mended(&self, replica: ReplicaId, why: &str) {
        let mut here = self.here.lock();
        let met = here.entry(replica).or_insert_with(Met::new);
        met.hopeless = true;
        tracing::warn!(%replica, why, again_in = ?met.pause, "a damaged replica cannot be repaired now");
        met.try_at = Instant::now() + met.pause;
        met.pause = (met.pause * 2).min(TRY_AGAIN_MAX);
    }

    /// Records a broker's damage report on the controller.
    pub(crate) fn hear(&self, damaged: pb::DamagedReplicas) {
        let now = Instant::now();
        let mut told = self.told.lock();
        told.retain(|(_, _, broker), at| {
            *broker != damaged.broker_id && now.duration_since(*at) < TOLD_FOR
        });
        for replica in damaged.replicas {
            if let Ok(topic) = Uuid::from_slice(&replica.topic_id) {
                told.insert((topic, replica.partition, damaged.broker_id), now);
            }
        }
    }

    /// Whether the broker reported its replica as damaged. Known only on the controller.
    pub(crate) fn is_told(&self, topic: Uuid, number: i32, broker: i32) -> bool {
        let told = self.told.lock();
        told.get(&(topic, number, broker))
            .is_some_and(|at| at.elapsed() < TOLD_FOR)
    }
}
