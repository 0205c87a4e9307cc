//! Prepares share partitions for a planned change of their leader, so that no running job is repeated.
//!
//! Delivery pauses. Kafka clients discard their acknowledgements once they learn of a new leader, so
//! they get time to finish. The remaining locks are stored, and their receipts work at the next leader.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use timberline_base::lifecycle::Phase;
use timberline_replication::handover::{Participant, Prepared, Scope};
use timberline_state::metadata::plan::QUEUE_OPERATIONS_LEVEL;
use tokio::time::{Instant, sleep};

use super::{Key, SharePartition, SharePartitions};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn covers(scope: Scope, (_, topic, number): &Key) -> bool {
    scope.is_none_or(|scope| scope == (*topic, *number))
}

/// Pauses delivery until it is dropped.
struct Pause(Arc<SharePartitions>, Scope);

impl Drop for Pause {
    fn drop(&mut self) {
        // A broker that stops keeps serving the partitions that have no other replica for a moment.
        if self.0.coordinators.host.controller.lifecycle.phase() < Phase::HandingOver {
            self.0.change_pauses(self.1, |pauses| {
                if let Some(index) = pauses.iter().position(|scope| *scope == self.1) {
                    pauses.swap_remove(index);
                }
            });
        }
    }
}

impl SharePartitions {
    pub(super) fn is_paused(&self, key: &Key) -> bool {
        self.pauses.lock().iter().any(|scope| covers(*scope, key))
    }

    /// Whether a queue has a lock from an earlier leader with such a token, or may be loading one.
    pub(crate) fn may_have_inherited(&self, group: &str, selects: impl Fn(u64) -> bool) -> bool {
        let loaded = self.loaded.lock();
        let mut shares = loaded
            .values()
            .filter(|share| &*share.group == group && share.is_current());
        shares.any(|share| {
            let inner = share.inner.lock();
            !inner.is_loaded || inner.delivery.has_inherited(&selects)
        })
    }

    /// Returns the share partitions of the scope.
    fn change_pauses(
        &self,
        scope: Scope,
        change: impl FnOnce(&mut Vec<Scope>),
    ) -> Vec<Arc<SharePartition>> {
        let loaded = self.loaded.lock();
        change(&mut self.pauses.lock());
        let covered = loaded.iter().filter(|(key, _)| covers(scope, key));
        let apply = |(key, share): (&Key, &Arc<SharePartition>)| {
            share.set_paused(self.is_paused(key));
            Arc::clone(share)
        };
        covered.map(apply).collect()
    }
}

impl Participant for SharePartitions {
    fn prepare(self: Arc<Self>, scope: Scope, limit: Duration) -> BoxFuture<'static, Prepared> {
        Box::pin(async move {
            let shares = self.change_pauses(scope, |pauses| pauses.push(scope));
            let level = self
                .coordinators
                .host
                .controller
                .metadata
                .table()
                .feature_level();
            let (pause, deadline) = (Pause(self, scope), Instant::now() + limit);
            let may_store = level >= QUEUE_OPERATIONS_LEVEL;
            let mut busy = shares.clone();
            loop {
                busy.retain(|share| share.locks_to_drain(may_store) > 0);
                if busy.is_empty() || Instant::now() >= deadline {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
            if let Some(share) = busy.first() {
                tracing::warn!(
                    group = &*share.group,
                    topic = share.topic.name,
                    partitions = busy.len(),
                    "workers did not finish before the leader change, so their records will be delivered again; see shutdown.drain_timeout"
                );
            }
            join_all(shares.iter().map(|share| share.hand_over(may_store))).await;
            Box::new(pause) as Prepared
        })
    }
}

impl SharePartition {
    fn set_paused(&self, is_paused: bool) {
        let is_current = self.is_current();
        self.edit(|inner, _| {
            inner.delivery.is_paused = is_paused;
            inner.has_handed_over &= is_paused || !is_current;
        });
    }

    /// The number of locked records whose acknowledgements the next leader would not get.
    fn locks_to_drain(&self, may_store: bool) -> i64 {
        let inner = self.inner.lock();
        let held = |worker| inner.delivery.holdings(worker).records;
        match may_store {
            true => inner.kafka_workers().map(held).sum(),
            false => inner.delivery.locked(),
        }
    }

    /// Stores the locks, and waits until the coordinator has every change.
    async fn hand_over(&self, may_store: bool) {
        let kafka_workers = Vec::from_iter(self.inner.lock().kafka_workers());
        let changed = self.change(|delivery, now| {
            // A Kafka client's lock can only expire, but until then it preserves the order of its key.
            let is_ordered = delivery.settings().is_ordered;
            delivery.store_locks(now, |worker| {
                may_store && (is_ordered || !kafka_workers.contains(&worker))
            });
        });
        if let Ok(((), commit)) = changed
            && commit.wait().await.is_ok()
        {
            self.inner.lock().has_handed_over = may_store;
        }
    }

    /// Whether the next leader gets the locks of gRPC workers.
    pub fn has_handed_over(&self) -> bool {
        self.inner.lock().has_handed_over
    }
}
