//! Which replicas are damaged: here, as readers and looks at files met it, and elsewhere, as their brokers tell the controller.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use timberline_proto::internal as pb;
use timberline_storage::ReplicaId;
use tokio::sync::Notify;
use uuid::Uuid;

/// How long a reader is told to ask again, because what it wants is being mended.
const HOPE_MAX: Duration = Duration::from_secs(30);
/// The pause before what could not be mended is tried again, doubled each time.
const TRY_AGAIN: Duration = Duration::from_secs(1);
const TRY_AGAIN_MAX: Duration = Duration::from_secs(60);
/// What a broker told of itself counts for so long.
const TOLD_FOR: Duration = Duration::from_secs(5);

/// What is known of damage. One entry for each replica at most.
#[derive(Default)]
pub(crate) struct Damage {
    here: Mutex<HashMap<ReplicaId, Met>>,
    met: Notify,
    told: Mutex<BTreeMap<(Uuid, i32, i32), Instant>>,
}

struct Met {
    since: Instant,
    /// Nobody could give what is missing.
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
    /// Somebody met damage in a replica here.
    pub(crate) fn meet(&self, replica: ReplicaId) {
        self.here.lock().entry(replica).or_insert_with(Met::new);
        self.met.notify_one();
    }

    /// Whether whoever met it may expect to find it mended soon.
    pub(crate) fn is_hopeful(&self, replica: ReplicaId) -> bool {
        self.meet(replica);
        let here = self.here.lock();
        here.get(&replica)
            .is_some_and(|met| !met.hopeless && met.since.elapsed() < HOPE_MAX)
    }

    /// Ends when damage is met that may not be known.
    pub(crate) async fn was_met(&self) {
        self.met.notified().await;
    }

    pub(crate) fn has(&self, replica: ReplicaId) -> bool {
        self.here.lock().contains_key(&replica)
    }

    /// Whether it is time to try to mend it.
    pub(crate) fn is_due(&self, replica: ReplicaId) -> bool {
        let mut here = self.here.lock();
        let met = here.entry(replica).or_insert_with(Met::new);
        met.try_at <= Instant::now()
    }

    pub(crate) fn mended(&self, replica: ReplicaId) {
        self.here.lock().remove(&replica);
    }

    /// Nobody is there who could help.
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

    /// What a broker tells the controller.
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

    /// Whether a broker said of its replica that it is damaged. Known at the controller.
    pub(crate) fn is_told(&self, topic: Uuid, number: i32, broker: i32) -> bool {
        let told = self.told.lock();
        told.get(&(topic, number, broker))
            .is_some_and(|at| at.elapsed() < TOLD_FOR)
    }
}
