//! The task of a share partition: its timers, and its writes to the coordinator.

use std::sync::Arc;
use std::time::Duration;

use timberline_access::AccessControl;
use timberline_base::api_errors;
use timberline_base::lifecycle::Phase;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::partition::Signal;
use timberline_state::metadata::table::id_bytes;
use tokio::time::{Instant, sleep};

use super::BACKOFF;
use super::expiry::watch_retention;
use super::fill::fill;
use super::forwarder::forward;
use super::load::{load, settings_of};
use super::partition::{SharePartition, Source, reloaded};
use crate::coordinator::leads;
use crate::queues::coordinators::{MemoryUse, QueueCoordinators};

/// Maximum number of changes per write.
const WRITE_CHANGES_MAX: usize = 4_096;
/// The interval of housekeeping, and the delay before a changed status is reported.
const TICK: Duration = Duration::from_secs(1);
/// Interval between reports of an unchanged status.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// A share partition without workers, locks or pending work is dropped after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves a share partition, and returns why that ended.
pub(super) async fn serve(
    share: Arc<SharePartition>,
    coordinators: Arc<QueueCoordinators>,
    access: Arc<AccessControl>,
) -> ApiError {
    tokio::select! {
        reason = keep_time(&share, &coordinators) => reason,
        reason = Box::pin(load_and_write(&share, &coordinators)) => reason,
        never = fill(&share, Source::Local) => match never {},
        never = fill(&share, Source::Store) => match never {},
        never = watch_retention(&share) => match never {},
        never = Box::pin(forward(&share, &access)) => match never {},
        () = share.host.controller.lifecycle.reached(Phase::Stopped) => api_errors::draining(),
    }
}

/// Applies appends, new settings and the passage of time, until the leadership ends or the share
/// partition is idle.
async fn keep_time(share: &SharePartition, coordinators: &Arc<QueueCoordinators>) -> ApiError {
    let (replicas, partition) = (&share.host.replicas, &share.partition);
    let mut revisions = replicas.metadata.revisions();
    let mut memory = MemoryUse::of_state(coordinators);
    let mut cache_memory = MemoryUse::of_cache(coordinators);
    let (signal, mut used_at) = (Signal::new(), Instant::now());
    partition.waiters().register(&signal, 0);
    loop {
        if let Err(error) = replicas.led_partition(&share.topic, partition.number) {
            return error;
        }
        if !leads(partition, share.term) {
            return reloaded();
        }
        let settings = settings_of(share);
        let pause = share.edit(|inner, now| {
            if !inner.is_idle() {
                used_at = Instant::now();
            } else if used_at.elapsed() >= IDLE_TIMEOUT && inner.end_if_idle() {
                return None;
            }
            if !Arc::ptr_eq(&settings, inner.delivery.settings()) {
                inner.delivery.configure(settings);
                inner.cache.clear();
            }
            inner.cache.evict(&inner.delivery);
            inner.cache.is_tight = cache_memory.set(inner.cache.memory_bytes());
            inner.broker_lacks_memory =
                memory.set(inner.delivery.memory_bytes()) && !memory.is_small();
            inner.timer_ms = inner
                .delivery
                .deadline_ms()
                .min(now.mono_ms + TICK.as_millis() as u64);
            Some(Duration::from_millis(
                inner.timer_ms.saturating_sub(now.mono_ms),
            ))
        });
        let Some(pause) = pause else {
            return reloaded();
        };
        tokio::select! {
            () = signal.wait() => partition.waiters().register(&signal, 0),
            changed = revisions.changed() => if changed.is_err() { return api_errors::draining() },
            () = share.timer.notified() => {}
            () = sleep(pause) => {}
        }
    }
}

/// Ends when the coordinator no longer accepts this load's writes.
async fn load_and_write(share: &SharePartition, coordinators: &Arc<QueueCoordinators>) -> ApiError {
    let mut backoff = BACKOFF;
    let (delivery, lease) = loop {
        match load(share, coordinators).await {
            Ok(loaded) => break loaded,
            Err(error) if error.reason == Some(Reason::UnknownGroup) => {
                if share.inner.lock().end_if_idle() {
                    return error;
                }
            }
            Err(error) => tracing::debug!(group = &*share.group, %error, "cannot load a queue"),
        }
        backoff.wait().await;
    };
    share.edit(|inner, _| inner.install(delivery));
    let mut reported: Option<(pb::LeaderStatus, Instant)> = None;
    loop {
        let next = {
            let mut inner = share.inner.lock();
            let (update, status) = (inner.delivery.next_write(WRITE_CHANGES_MAX), inner.status());
            let is_report_due = reported.as_ref().is_none_or(|(before, at)| {
                at.elapsed()
                    >= if *before == status {
                        STATUS_INTERVAL
                    } else {
                        TICK
                    }
            });
            let is_due = update.is_some() || inner.requested > inner.begun || is_report_due;
            inner.begun += u64::from(is_due);
            is_due.then_some((update, status))
        };
        let Some((update, status)) = next else {
            let _ = tokio::time::timeout(TICK, share.writer.notified()).await;
            continue;
        };
        reported = Some((status.clone(), Instant::now()));
        let write = pb::WriteDelivery {
            topic_id: id_bytes(share.topic.id),
            partition: share.partition.number,
            lease,
            update,
            status: Some(status),
        };
        let Some(is_full) = commit(share, coordinators, write).await else {
            return reloaded();
        };
        let (committed, synchronized) = share.edit(|inner, now| {
            inner.delivery.write_committed(now);
            inner.delivery.lacks_memory = is_full || inner.broker_lacks_memory;
            inner.cache.evict(&inner.delivery);
            inner.completed = inner.begun;
            (inner.delivery.committed(), inner.completed)
        });
        (share.progress)
            .send_modify(|at| (at.committed, at.synchronized) = (committed, synchronized));
    }
}

/// Repeats a write until it commits, and returns whether the coordinator lacks memory. Returns
/// `None` if the lease has ended.
async fn commit(
    share: &SharePartition,
    coordinators: &Arc<QueueCoordinators>,
    write: pb::WriteDelivery,
) -> Option<bool> {
    let mut backoff = BACKOFF;
    loop {
        match coordinators.write(&share.group, write.clone()).await {
            Ok(reply) => return (!reply.is_fenced).then_some(reply.is_full),
            Err(error) if error.reason == Some(Reason::UnknownGroup) => return None,
            Err(error) => {
                tracing::debug!(group = &*share.group, %error, "cannot write a queue's state")
            }
        }
        backoff.wait().await;
    }
}
