//! Reports the failures of uploads and deletions, for as long as they last.

use timberline_base::tasks::Task;
use timberline_base::warnings::{WarningSubject, Warnings};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::tier::{TierStore, has_evicted};

use crate::backup::Backup;

const FULL: &str = "the store is full. Add capacity, lower the retention of topics or delete some";
const FULL_WITH_POINTS: &str =
    ". Restore points keep deleted records in the store; `timberline backup discard` gives them up";
/// The probe has the warning.
pub(super) const UNAVAILABLE: &str = "the store is unavailable";

/// Describes some failures by their number and the first of them.
fn summary(what: &str, failures: &[String]) -> Option<String> {
    let first = failures.iter().min()?;
    Some(match failures.len() - 1 {
        0 => format!("{what}: {first}"),
        more => format!("{what}: {first}, and {more} more"),
    })
}

/// The topics that need a store on this broker.
fn tiered_topics(replicas: &LocalReplicas) -> Vec<String> {
    let mut topics = replicas.directory.topics();
    topics.retain(|topic| {
        let is_tiered = topic.config.load().tiering.is_enabled;
        (topic.hosted().iter()).any(|partition| is_tiered || has_evicted(partition))
    });
    topics.iter().map(|topic| topic.name.clone()).collect()
}

/// The partitions that this broker leads, and whose objects are known to be lost or corrupt.
fn damaged_partitions(replicas: &LocalReplicas) -> Vec<String> {
    let mut damaged = Vec::new();
    for topic in replicas.directory.topics() {
        for partition in topic.hosted() {
            let is_damaged = || {
                replicas
                    .tier
                    .remote(&partition)
                    .is_ok_and(|at| at.damage().is_some())
            };
            if partition.log.tier().pointer.has_objects()
                && partition.leader_state().is_local
                && is_damaged()
            {
                damaged.push(format!("{}/{}", topic.name, partition.number));
            }
        }
    }
    damaged
}

/// Reports for the task that uploads and evicts. Blocking.
pub(super) fn uploads(backup: &Backup, warnings: &Warnings, task: &Task) {
    let replicas = &*backup.replicas;
    let Some(store) = &replicas.tier.store else {
        let what = "this broker has no tier.url, so it cannot upload or read the tiered records of a topic";
        return task.report(summary(what, &tiered_topics(replicas)));
    };
    let is_full = store.is_readable() && store.service.stats().is_full();
    let points = if backup.has_points() {
        FULL_WITH_POINTS
    } else {
        ""
    };
    warnings.set(
        WarningSubject::TierFull,
        is_full.then(|| format!("{FULL}{points}")),
    );
    let what = "objects are lost or corrupt (see `timberline explain TierDamaged`)";
    warnings.update(
        WarningSubject::TierDamage,
        summary(what, &damaged_partitions(replicas)),
    );
    match summary(
        "uploads or evictions fail",
        &replicas.tier.failing_uploads(),
    ) {
        _ if !store.is_probed() => task.waits(),
        Some(failure) if store.is_readable() => task.fails(failure),
        _ if !store.is_available() => task.fails_in_consequence(UNAVAILABLE),
        _ => task.works(),
    }
}

/// Reports for the task that deletes objects.
pub(super) fn deletions(replicas: &LocalReplicas, store: &TierStore, task: &Task, has_run: bool) {
    let what = "the store grows, because deletions fail";
    match summary(what, &replicas.tier.failing_deletions()) {
        _ if store.is_probed() && !store.is_readable() => task.fails_in_consequence(UNAVAILABLE),
        Some(failure) => task.fails(failure),
        None if store
            .is_contested
            .load(std::sync::atomic::Ordering::Relaxed) =>
        {
            task.fails_in_consequence("a copy of this cluster uses the store");
        }
        None if has_run => task.works(),
        None => task.waits(),
    }
}
