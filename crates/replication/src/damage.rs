//! Tracks damaged replicas: local ones found by reads and scans, and remote ones reported to the
//! controller and to their leaders.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use timberline_base::backoff::Backoff;
use timberline_proto::internal as pb;
use timberline_runtime::sync::Mutex;
use timberline_storage::ReplicaId;
use tokio::sync::Notify;
use uuid::Uuid;

/// How long readers get a retriable error while a repair is pending.
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(30);
/// Backoff after a failed repair, doubled each time.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long a damage report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// Known replica damage, with at most one entry per replica.
#[derive(Default)]
pub struct Damage {
    local: Mutex<HashMap<ReplicaId, LocalDamage>>,
    detected: Notify,
    reported: Mutex<BTreeMap<(Uuid, i32, i32), Instant>>,
}

struct LocalDamage {
    since: Instant,
    /// Why no peer could supply the missing data.
    failure: Option<String>,
    /// Whether a repair that began after `since` has asked every replica, and all lack the data.
    is_final: bool,
    /// Whether the last repair failed because a peer has trimmed or compacted the entries.
    is_retained_elsewhere: bool,
    /// The live brokers with another replica, once they were looked up.
    sources: Option<Vec<i32>>,
    retry_at: Instant,
    backoff: Backoff,
    /// When to check again whether a read error has passed, if no peer can help.
    recheck_at: Instant,
    rechecks: Backoff,
}

impl LocalDamage {
    fn new() -> LocalDamage {
        let now = Instant::now();
        LocalDamage {
            since: now,
            failure: None,
            is_final: false,
            is_retained_elsewhere: false,
            sources: None,
            retry_at: now,
            backoff: Backoff::doubling(RETRY_BACKOFF, RETRY_BACKOFF_MAX),
            recheck_at: now,
            rechecks: Backoff::doubling(RETRY_BACKOFF, RETRY_BACKOFF_MAX),
        }
    }
}

impl Damage {
    /// Records damage in a local replica.
    pub fn record(&self, replica: ReplicaId) {
        self.local
            .lock()
            .entry(replica)
            .or_insert_with(LocalDamage::new);
        self.detected.notify_one();
    }

    /// Records damage that earlier attempts to repair the replica may not have covered.
    pub fn record_new(&self, replica: ReplicaId) {
        self.local.lock().insert(replica, LocalDamage::new());
        self.detected.notify_one();
    }

    /// Whether it is proven that no replica has the damaged data.
    pub fn is_final(&self, replica: ReplicaId) -> bool {
        (self.local.lock().get(&replica)).is_some_and(|damage| damage.is_final)
    }

    /// Records damage and returns whether a repair, or an intact leader, can be expected soon.
    pub(crate) fn expects_repair(&self, replica: ReplicaId) -> bool {
        self.record(replica);
        let mut local = self.local.lock();
        local.get_mut(&replica).is_some_and(|damage| {
            if damage.is_retained_elsewhere {
                // Each attempt first transfers the leadership.
                damage.retry_at = damage.retry_at.min(Instant::now() + RETRY_BACKOFF);
                return true;
            }
            damage.failure.is_none() && damage.since.elapsed() < REPAIR_WAIT_MAX
        })
    }

    /// Records that a peer cannot repair the replica, but can serve its retained records.
    pub fn mark_retained_elsewhere(&self, replica: ReplicaId) {
        if let Some(damage) = self.local.lock().get_mut(&replica) {
            damage.is_retained_elsewhere = true;
        }
    }

    /// Completes when damage is recorded.
    pub async fn wait_for_damage(&self) {
        self.detected.notified().await;
    }

    pub fn has(&self, replica: ReplicaId) -> bool {
        self.local.lock().contains_key(&replica)
    }

    /// Why the last repair of a replica failed.
    pub fn repair_failure(&self, replica: ReplicaId) -> Option<String> {
        self.local.lock().get(&replica)?.failure.clone()
    }

    /// Forgets the failed repairs if a broker has returned that they could not ask.
    pub fn update_sources(&self, replica: ReplicaId, sources: Vec<i32>) {
        let mut local = self.local.lock();
        let damage = local.entry(replica).or_insert_with(LocalDamage::new);
        let has_new = |known: &Vec<i32>| sources.iter().any(|broker| !known.contains(broker));
        if damage.sources.as_ref().is_some_and(has_new) {
            *damage = LocalDamage::new();
        }
        damage.sources = Some(sources);
    }

    /// Whether a repair attempt is due.
    pub fn is_due(&self, replica: ReplicaId) -> bool {
        let mut local = self.local.lock();
        let damage = local.entry(replica).or_insert_with(LocalDamage::new);
        damage.retry_at <= Instant::now()
    }

    /// Whether to read the damaged segments again. If so, schedules the next check.
    pub fn is_recheck_due(&self, replica: ReplicaId) -> bool {
        let mut local = self.local.lock();
        let damage = local.entry(replica).or_insert_with(LocalDamage::new);
        let is_due = damage.recheck_at <= Instant::now();
        if is_due {
            damage.recheck_at = Instant::now() + damage.rechecks.next_delay();
        }
        is_due
    }

    pub fn mark_repaired(&self, replica: ReplicaId) {
        self.local.lock().remove(&replica);
    }

    /// Postpones the repair because no peer is available.
    pub fn postpone(&self, replica: ReplicaId) {
        let mut local = self.local.lock();
        let damage = local.entry(replica).or_insert_with(LocalDamage::new);
        damage.retry_at = Instant::now() + RETRY_BACKOFF;
    }

    /// `proven_at` is the start of the repair, if it has shown that no replica has the data.
    pub fn mark_repair_failed(&self, replica: ReplicaId, why: &str, proven_at: Option<Instant>) {
        let mut local = self.local.lock();
        let damage = local.entry(replica).or_insert_with(LocalDamage::new);
        damage.failure = Some(why.to_owned());
        damage.is_final = proven_at >= Some(damage.since);
        damage.is_retained_elsewhere = false;
        let again_in = damage.backoff.next_delay();
        tracing::warn!(%replica, why, ?again_in, "a damaged replica cannot be repaired now");
        damage.retry_at = Instant::now() + again_in;
    }

    /// Records a broker's damage report.
    pub fn record_report(&self, damaged: pb::DamagedReplicas) {
        let now = Instant::now();
        let mut reported = self.reported.lock();
        reported.retain(|(_, _, broker), at| {
            *broker != damaged.broker_id && now.duration_since(*at) < REPORT_TTL
        });
        for replica in damaged.replicas {
            if let Ok(topic) = Uuid::from_slice(&replica.topic_id) {
                reported.insert((topic, replica.partition, damaged.broker_id), now);
            }
        }
    }

    /// Whether the broker reported its replica as damaged. Known only on the controller and on the
    /// partition's leader.
    pub fn is_reported(&self, topic: Uuid, number: i32, broker: i32) -> bool {
        let reported = self.reported.lock();
        reported
            .get(&(topic, number, broker))
            .is_some_and(|at| at.elapsed() < REPORT_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_final_only_after_a_later_repair_has_proven_it() {
        let (damage, replica) = (Damage::default(), ReplicaId(1));
        let before = Instant::now() - Duration::from_millis(1);
        damage.record(replica);
        for (proven_at, is_final) in [
            (None, false),
            (Some(before), false),
            (Some(Instant::now()), true),
        ] {
            damage.mark_repair_failed(replica, "lost", proven_at);
            assert_eq!(damage.is_final(replica), is_final);
        }
        damage.record_new(replica);
        assert!(!damage.is_final(replica));
    }

    #[test]
    fn a_replica_that_returns_is_asked_at_once() {
        let (damage, replica) = (Damage::default(), ReplicaId(1));
        damage.update_sources(replica, vec![2]);
        damage.mark_repair_failed(replica, "damaged", None);
        damage.update_sources(replica, vec![2]);
        assert!(!damage.expects_repair(replica));
        damage.update_sources(replica, vec![2, 3]);
        assert!(damage.expects_repair(replica) && damage.is_due(replica));
    }

    #[test]
    fn readers_wait_while_a_peer_has_the_retained_records() {
        let (damage, replica) = (Damage::default(), ReplicaId(1));
        damage.mark_repair_failed(replica, "trimmed", None);
        assert!(!damage.expects_repair(replica));
        damage.mark_retained_elsewhere(replica);
        assert!(damage.expects_repair(replica));
    }
}
