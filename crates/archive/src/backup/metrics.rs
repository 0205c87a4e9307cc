//! Backup and restore metrics.

use std::sync::atomic::Ordering;

use timberline_base::metrics::catalog::{
    BACKUP_AGE, BACKUP_DAMAGED, BACKUP_FAILURES, BACKUP_INTERVAL, BACKUP_PAUSE, BACKUP_POINTS,
    RESTORE_LOADING, RESTORE_PENDING_BYTES,
};
use timberline_base::metrics::text::Text;

use crate::backup::Backup;
use crate::backup::restore::local_progress;

pub fn write(backup: &Backup, text: &mut Text) {
    let replicas = &*backup.replicas;
    if replicas.tier.store.is_some() {
        let partitions = local_progress(backup).partitions;
        text.unlabeled(
            &RESTORE_LOADING,
            partitions.iter().filter(|at| at.loading).count(),
        );
        text.unlabeled(
            &RESTORE_PENDING_BYTES,
            partitions.iter().map(|at| at.pending_bytes).sum::<u64>(),
        );
    }
    super::standby::write_metrics(backup, text);
    if !backup.is_on() || !backup.is_primary() {
        return;
    }
    let catalog = std::sync::Arc::clone(replicas.metadata.table().backup());
    let age = backup.age(&catalog, replicas.clock.now_ms());
    text.unlabeled(&BACKUP_AGE, age.as_secs_f64());
    text.unlabeled(
        &BACKUP_INTERVAL,
        backup.settings.interval.duration().as_secs_f64(),
    );
    text.unlabeled(&BACKUP_POINTS, catalog.points().len());
    if replicas.has_point_states() {
        let states = (catalog.points().iter()).filter_map(|point| catalog.state(point.number));
        let damaged = states.filter(|state| state.damage.is_some());
        text.unlabeled(&BACKUP_DAMAGED, damaged.count());
    }
    text.unlabeled(&BACKUP_FAILURES, backup.failures.load(Ordering::Relaxed));
    text.unlabeled(
        &BACKUP_PAUSE,
        backup.pause_us.load(Ordering::Relaxed) as f64 / 1e6,
    );
}
