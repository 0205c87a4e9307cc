//! Watches the free disk space (ADR 0063).
//!
//! - `reclaim`: frees a full follower's disk.
//! - `survey`: collects the brokers' reports on the controller.
//! - `assess`: derives warnings and forecasts from them.
//! - `verify`: checks a replica before another one is deleted.
//! - `progress`: estimates how far moves and repairs are.

mod assess;
mod progress;
pub mod reclaim;
pub mod survey;
mod verify;

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::lifecycle::Lifecycle;
use timberline_base::supervisor::propagate_panic;
use timberline_base::tasks::Task;
use timberline_base::warnings::WarningSubject;
use timberline_replication::replicas::LocalReplicas;

/// The margin of free space must absorb what leaders accept within this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// A large cluster is surveyed less often, by this time for each partition, up to a limit.
const SURVEY_INTERVAL_PER_PARTITION: Duration = Duration::from_micros(300);
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(20);

/// Runs until aborted. Each part has its own loop, because a disk or a peer may hang.
pub async fn run(replicas: Arc<LocalReplicas>, lifecycle: Arc<Lifecycle>, task: Task) {
    let topology = &replicas.topology;
    let measurements = async {
        loop {
            let store = replicas.store.clone();
            propagate_panic(
                timberline_runtime::spawn_blocking(move || store.measure_space()).await,
            );
            let space = replicas.store.space();
            topology.set_disk_full(topology.me(), space.free_bytes < space.margin_bytes);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    let deletions = async {
        loop {
            tokio::time::sleep(RECLAIM_INTERVAL).await;
            reclaim::run_pass(&replicas).await;
        }
    };
    tokio::join!(
        measurements,
        deletions,
        verify::run(&replicas),
        surveys(&replicas, &lifecycle, &task)
    );
}

async fn surveys(replicas: &Arc<LocalReplicas>, lifecycle: &Lifecycle, task: &Task) {
    task.reports_every(CHECK_INTERVAL);
    let (topology, mut due) = (&replicas.topology, Instant::now());
    let mut progress = progress::Tracker::default();
    loop {
        task.works();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut warning = None;
        if !replicas.metadata.is_controller() {
            topology.space.survey.store(Arc::default());
            progress = progress::Tracker::default();
        } else if Instant::now() < due && topology.usage().awaited.is_empty() {
            continue;
        } else {
            survey::collect(replicas).await;
            let partitions = replicas.metadata.table().partition_count() as u32;
            let interval = SURVEY_INTERVAL + SURVEY_INTERVAL_PER_PARTITION * partitions;
            due = Instant::now() + interval.min(SURVEY_INTERVAL_MAX);
            let owned = Arc::clone(replicas);
            let assessed = timberline_runtime::spawn_blocking(move || assess::assess(&owned));
            if let Some((mut summary, text, remaining)) = propagate_panic(assessed.await) {
                if let Some(remaining) = remaining {
                    summary.progress = progress
                        .update(&replicas.metadata.table(), remaining)
                        .collect();
                }
                topology.space.set_summary(summary);
                warning = text;
            }
        }
        lifecycle
            .warnings
            .update(WarningSubject::Placement, warning);
    }
}
