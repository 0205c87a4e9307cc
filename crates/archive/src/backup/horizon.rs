//! Decides which objects of a log the restore points need.
//!
//! Normally the oldest point bounds the deletions, because each later point needs only its objects
//! and newer ones. In two cases the log's own pointer does instead: if all points are pinned or
//! there is none, and if a full store has prevented points for longer than their retention. Such a
//! horizon holds only until another point is added.

use timberline_replication::partition::{Partition, TopicHandle};
use timberline_replication::tier::Saved;
use timberline_tier::Horizon;

use super::cuts::save_timeout;
use super::restore::command::{is_replayed, saved_config};
use crate::backup::Backup;
use crate::backup::{Needed, point_id};

/// The conditions under which a horizon that does not follow from the oldest point holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Basis {
    last_number: u64,
    /// Whether the last point loses the records that its log has deleted.
    shrinks_last_point: bool,
}

/// Whether the store is full, and the only point left would have expired if it had a successor.
pub fn is_last_point_outdated(backup: &Backup, needed: &Needed) -> bool {
    let replicas = &*backup.replicas;
    let (table, store) = (replicas.metadata.table(), replicas.tier.store.as_ref());
    let (catalog, retention_ms) = (table.backup(), backup.settings.retention.0);
    catalog.points().last().is_some_and(|last| {
        needed.selection.oldest == Some(point_id(last))
            && !catalog.is_kept(last)
            && replicas.clock.ages().is_over(last.time_ms, retention_ms)
            && store.is_some_and(|store| store.service.stats().is_full())
    })
}

/// The basis of the log's horizon, unless that follows from the oldest point.
pub fn basis(backup: &Backup, topic: &TopicHandle) -> Option<Basis> {
    let replicas = &*backup.replicas;
    let needed = backup.needed.load_full();
    let needed = needed.filter(|_| backup.has_points())?;
    // A restore of such a topic would fail as a whole. It uses the settings in the point.
    let must_stay_whole = || {
        let saved = needed.retained.oldest_topic(topic.objects_id);
        saved.is_some_and(|saved| is_replayed(&saved_config(replicas, saved), false))
    };
    let shrinks_last_point = is_last_point_outdated(backup, &needed) && !must_stay_whole();
    let last_number = replicas.metadata.table().backup().last_number();
    (shrinks_last_point || needed.selection.is_open_ended()).then_some(Basis {
        last_number,
        shrinks_last_point,
    })
}

/// What a sweep of the log must keep. `None` if that is everything, or not known yet.
pub fn horizon(backup: &Backup, partition: &Partition, basis: Option<Basis>) -> Option<Horizon> {
    let replicas = &*backup.replicas;
    let log = &partition.log;
    if !backup.has_points() {
        return Some(Horizon::of(log));
    }
    let needed = backup.needed.load_full()?;
    let Some(basis) = basis else {
        return needed
            .retained
            .horizon(partition.objects_id, log)
            .filter(|_| !needed.selection.is_open_ended());
    };
    if !needed.selection.covers(replicas.metadata.table().backup()) {
        return None;
    }
    let mut horizon = match basis.shrinks_last_point {
        true => (needed.retained).horizon_of_log(
            partition.objects_id,
            log,
            backup.settings.retention.0,
        )?,
        false => needed.retained.horizon(partition.objects_id, log)?,
    };
    let saved = replicas
        .tier
        .progress_of(partition, |progress| progress.saved);
    let may_be_added =
        |at: &Saved| at.number > basis.last_number && at.at.elapsed() < 2 * save_timeout(backup);
    if let Some(saved) = saved.filter(may_be_added) {
        horizon.oldest = saved.pointer;
    }
    Some(horizon)
}
