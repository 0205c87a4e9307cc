//! Takes a restore point when one is due, and reports when none can be taken.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::backoff::Backoff;
use timberline_base::tasks::Task;
use timberline_cluster::controller::Controller;
use timberline_replication::tier::TierStore;

use super::take::{Options, take, why_disabled};
use crate::backup::{Backup, age_of, restore};

/// Longest interval between checks whether a point is due, and the shortest pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this many failures in a row, the time between attempts doubles.
const QUICK_RETRIES: u32 = 4;
/// There is a warning if the newest point is older than this many intervals, plus the slack.
const WARNING_INTERVALS: u32 = 3;
const WARNING_SLACK: Duration = Duration::from_secs(60);

/// How long failed attempts are tolerated. Most are due to an election or a change of the metadata.
const FAILURE_TOLERANCE: Duration = Duration::from_secs(10);
/// A new cluster reaches its feature level within this time.
const STARTUP: Duration = Duration::from_secs(5);

/// Runs until the broker stops.
pub(super) async fn run(controller: &Controller, backup: &Backup, task: &Task) {
    // An attempt may wait for uploads for several intervals.
    let reports = async {
        let (mut failing_since, mut primary_since) = (None, None);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            report(backup, task, &mut failing_since, &mut primary_since);
        }
    };
    tokio::join!(take_when_due(controller, backup), reports);
}

/// All brokers report overdue points, because backup may be off on the controller.
fn report(
    backup: &Backup,
    task: &Task,
    failing_since: &mut Option<Instant>,
    primary_since: &mut Option<Instant>,
) {
    let (replicas, uptime) = (&backup.replicas, backup.started.elapsed());
    let catalog = Arc::clone(replicas.metadata.table().backup());
    let newest = catalog.newest_intact();
    let age = backup.age(&catalog, replicas.clock.now_ms());
    let (interval, is_controller) = (
        backup.settings.interval.duration(),
        replicas.metadata.is_controller(),
    );
    let error = backup
        .error
        .lock()
        .clone()
        .filter(|_| is_controller && (newest.is_none() || age >= interval));
    *failing_since = error
        .as_ref()
        .map(|_| failing_since.unwrap_or_else(Instant::now));
    let is_overdue = age > WARNING_INTERVALS * interval + WARNING_SLACK;
    if !backup.is_primary() {
        *primary_since = Some(Instant::now());
        return task.works();
    }
    let uptime = primary_since.map_or(uptime, |since| since.elapsed());
    // The points from before a promotion are old by design.
    let is_overdue = is_overdue && (primary_since.is_none() || uptime > WARNING_SLACK);
    if let Some(reason) = why_disabled(backup).filter(|_| uptime > STARTUP) {
        task.fails(format!("no restore points are taken: {reason}"));
    } else if is_overdue && (is_controller || uptime > WARNING_SLACK) {
        let cause = error.unwrap_or_else(|| "see `timberline backup list`".to_owned());
        task.fails(format!("restore points are overdue; {cause}"));
    } else if let Some((error, since)) = error.zip(*failing_since)
        && since.elapsed() > FAILURE_TOLERANCE
    {
        task.fails(format!("cannot take a restore point: {error}"));
    } else if newest.is_some() && backup.is_on() && !is_overdue {
        task.works();
    } else {
        task.waits();
    }
}

async fn take_when_due(controller: &Controller, backup: &Backup) {
    let replicas = &*backup.replicas;
    let interval = backup.settings.interval.duration();
    let (mut pause, mut failed) = (CHECK_INTERVAL, 0_u32);
    let longest = (interval / 4).min(256 * CHECK_INTERVAL);
    let mut backoff = Backoff::doubling(longest.min(2 * CHECK_INTERVAL), longest);
    loop {
        tokio::time::sleep(pause).await;
        pause = CHECK_INTERVAL;
        let newest = controller.metadata.table().backup().newest().copied();
        let now_ms = replicas.clock.now_ms();
        let (age, is_ours) = (
            newest.map_or(Duration::ZERO, |point| age_of(&point, now_ms)),
            backup.is_on() && backup.is_primary() && controller.metadata.is_controller(),
        );
        if !is_ours {
            replicas.tier.set_point_error(None);
        }
        // A point from the future does not postpone the next one.
        let first_point = controller.metadata.table().role().first_point;
        let is_recent = age < interval
            && newest.is_some_and(|point| point.number >= first_point)
            && newest.is_some_and(|point| point.time_ms <= now_ms + interval.as_millis() as i64);
        let is_wanted = || backup.repairs.lock().is_some() || restore::wants_point(backup);
        if !is_ours || is_recent && !is_wanted() {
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
            Err(_) => {
                // Each attempt delays writes, and compaction waits during it.
                failed = failed.saturating_add(1);
                if failed > QUICK_RETRIES {
                    pause = pause.max(backoff.next_delay());
                }
                pause = pause.max(began.elapsed());
            }
        }
    }
}
