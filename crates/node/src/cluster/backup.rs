//! Takes restore points and expires them. See ADR 0048.
//!
//! ```text
//! controller   pause ─► resume ─► check coverage ─► save ─► write the point ─► commit it
//! brokers      stop and cut   confirm leadership    upload, write a pack
//! ```
//!
//! All brokers that lead a partition are paused at one moment, between the last response to `pause`
//! and the first `resume`. Each cut is therefore what its log had committed at that moment.
//!
//! `take` is the controller's part, `cuts` that of each broker, and `expiry` deletes. `horizon`
//! tells the sweeps what to keep.

pub(crate) mod cuts;
mod expiry;
pub(crate) mod horizon;
mod take;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use self::expiry::discard;
pub(crate) use self::take::{Options, take, why_disabled};
use crate::cluster::controller::Controller;
use crate::config::BrokerConfig;
use crate::log_limiter::LogLimiter;
use crate::replicas::LocalReplicas;
use crate::tier::TierStore;
use crate::warnings::WarningSubject;

/// Longest interval between checks whether a point is due, and the shortest pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this many failures in a row, the time between attempts doubles.
const QUICK_RETRIES: u32 = 4;
/// There is a warning if the newest point is older than this many intervals, plus the slack.
const WARNING_INTERVALS: u32 = 3;
const WARNING_SLACK: Duration = Duration::from_secs(60);

/// Whether restore points exist or are being taken, so that deletions must consider them.
pub(crate) fn has_points(replicas: &LocalReplicas) -> bool {
    replicas.backs_up() || !replicas.metadata.table().backup().points().is_empty()
}

/// Runs until the broker stops.
pub(crate) async fn run(
    controller: Arc<Controller>,
    replicas: Arc<LocalReplicas>,
    config: Arc<BrokerConfig>,
) {
    if let Some(store) = &replicas.tier.store {
        let expiry = expiry::run(
            &controller,
            &replicas,
            store,
            config.tier.delete_delay.duration(),
        );
        tokio::join!(schedule(&controller, &replicas), expiry);
    }
}

async fn schedule(controller: &Controller, replicas: &LocalReplicas) {
    let (backup, failures) = (&replicas.backup, LogLimiter::<()>::default());
    let interval = backup.settings.interval.duration();
    let (mut pause, mut failed) = (CHECK_INTERVAL, 0_u32);
    loop {
        tokio::time::sleep(pause).await;
        pause = CHECK_INTERVAL;
        let newest = controller
            .metadata
            .table()
            .backup()
            .points()
            .last()
            .copied();
        let now_ms = replicas.clock.now_ms();
        let (age, is_ours) = (
            backup.age(newest.as_ref(), now_ms),
            replicas.backs_up() && controller.metadata.is_controller(),
        );
        if !is_ours {
            replicas.tier.set_point_error(None);
        }
        // Other brokers warn too, because backup may be off on the controller.
        let limit = WARNING_INTERVALS * interval + WARNING_SLACK;
        let is_watching =
            is_ours || replicas.backs_up() && backup.started.elapsed() > WARNING_SLACK;
        let is_old = is_watching && age > limit;
        let warning =
            is_old.then(|| "restore points are overdue; see `timberline backup list`".to_owned());
        (controller.lifecycle.warnings).set(WarningSubject::Backup, warning);
        // A point from the future does not postpone the next one.
        let is_recent = age < interval
            && newest.is_some_and(|point| point.time_ms <= now_ms + interval.as_millis() as i64);
        if !is_ours || is_recent {
            pause = pause.min(if is_ours { interval - age } else { pause });
            continue;
        }
        if !replicas
            .tier
            .store
            .as_ref()
            .is_some_and(TierStore::is_probed)
        {
            continue;
        }
        let began = Instant::now();
        match take(controller, replicas, Options::default()).await {
            Ok(_) => (pause, failed) = (pause.min(interval / 2), 0),
            Err(error) => {
                // Each attempt delays writes, and compaction waits during it.
                failed = failed.saturating_add(1);
                let backoff = pause * (1 << failed.saturating_sub(QUICK_RETRIES).min(8));
                pause = backoff.min(interval / 4).max(pause).max(began.elapsed());
                if age > 2 * interval
                    && let Some(suppressed) = failures.due(())
                {
                    tracing::warn!(error = %error.message, suppressed, "could not take a restore point");
                }
            }
        }
    }
}
