//! Takes a restore point when one is due, and warns when none could be taken.

use std::time::{Duration, Instant};

use super::take::{Options, take};
use crate::backup::Backup;
use crate::base::backoff::Backoff;
use crate::base::log_limiter::LogLimiter;
use crate::base::warnings::WarningSubject;
use crate::cluster::controller::Controller;
use crate::replication::tier::TierStore;

/// Longest interval between checks whether a point is due, and the shortest pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this many failures in a row, the time between attempts doubles.
const QUICK_RETRIES: u32 = 4;
/// There is a warning if the newest point is older than this many intervals, plus the slack.
const WARNING_INTERVALS: u32 = 3;
const WARNING_SLACK: Duration = Duration::from_secs(60);

/// Runs until the broker stops.
pub(super) async fn run(controller: &Controller, backup: &Backup) {
    let replicas = &*backup.replicas;
    let failures = LogLimiter::<()>::default();
    let interval = backup.settings.interval.duration();
    let (mut pause, mut failed) = (CHECK_INTERVAL, 0_u32);
    let longest = (interval / 4).min(256 * CHECK_INTERVAL);
    let mut backoff = Backoff::doubling(longest.min(2 * CHECK_INTERVAL), longest);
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
            backup.is_on() && controller.metadata.is_controller(),
        );
        if !is_ours {
            replicas.tier.set_point_error(None);
        }
        // Other brokers warn too, because backup may be off on the controller.
        let limit = WARNING_INTERVALS * interval + WARNING_SLACK;
        let is_watching = is_ours || backup.is_on() && backup.started.elapsed() > WARNING_SLACK;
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
        match take(controller, backup, Options::default()).await {
            Ok(_) => {
                (pause, failed) = (pause.min(interval / 2), 0);
                backoff.reset();
            }
            Err(error) => {
                // Each attempt delays writes, and compaction waits during it.
                failed = failed.saturating_add(1);
                if failed > QUICK_RETRIES {
                    pause = pause.max(backoff.next());
                }
                pause = pause.max(began.elapsed());
                if age > 2 * interval
                    && let Some(suppressed) = failures.due(())
                {
                    tracing::warn!(error = %error.message, suppressed, "could not take a restore point");
                }
            }
        }
    }
}
