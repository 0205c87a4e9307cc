//! Keeps the catalog and the store in agreement about which restore points exist.
//!
//! A rollback from a copy of the data directories, or an unclean recovery, makes the metadata forget
//! points. Each new controller therefore lists the store first, and adds the later points to the
//! catalog as *abandoned*. They expire like the others, and their numbers are not used again (INV-22).

use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_state::metadata::table::Catalog;
use timberline_tier::backup::{Archive, PointList, PointStatus};

use super::cuts::failed;
use super::{Backup, point_id, point_ref};
use crate::cluster::controller::Controller;

const CONFIRM_WAIT: Duration = Duration::from_secs(5);

pub(crate) fn status_of(catalog: &Catalog, point: &pb::PointRef) -> PointStatus {
    let state = catalog.state_or_default(point.number);
    PointStatus {
        id: point_id(point),
        is_pinned: point.pinned,
        verified_ms: state.verified_ms,
        abandoned_ms: state.abandoned_ms,
        damage: state.damage.unwrap_or_default().what,
        sources: state.sources,
    }
}

/// This cluster's points.
pub(crate) fn list(catalog: &Catalog) -> PointList {
    let points = catalog.points().iter();
    PointList {
        points: points.map(|point| status_of(catalog, point)).collect(),
        has_status: true,
    }
}

/// The change that adds the points which the metadata has forgotten, and their pins.
fn adoption(catalog: &Catalog, stored: &PointList, now_ms: i64) -> Option<pb::UpdatePoints> {
    let last_number = catalog.last_number();
    let is_forgotten = |point: &PointStatus| point.id.number > last_number;
    // An attempt that failed before its commit leaves a point with the next number.
    let is_proof = |point: &PointStatus| point.id.number > last_number + 1 || point.is_pinned;
    let mut forgotten = stored.points.iter().filter(|point| is_forgotten(point));
    if !forgotten.any(is_proof) {
        return None;
    }
    let (mut update, mut points) = (pb::UpdatePoints::default(), stored.points.clone());
    // Of the attempts with one number, the last has succeeded.
    points.sort_by_key(|point| (point.id.number, !point.is_pinned, -point.id.time_ms));
    points.dedup_by_key(|point| point.id.number);
    for point in points.iter().filter(|at| is_forgotten(at) || at.is_pinned) {
        update.points.push(pb::PointRef {
            pinned: point.is_pinned,
            ..point_ref(point.id)
        });
        if is_forgotten(point) {
            // Below feature level 10, the cluster may have continued since the rollback.
            let mut times = catalog.points().iter().map(|own| own.time_ms);
            let continued_ms = times.find(|ms| *ms > point.id.time_ms);
            let known_ms = Some(point.abandoned_ms).filter(|ms| *ms > 0);
            update.states.push(pb::PointState {
                number: point.id.number,
                abandoned_ms: known_ms.or(continued_ms).unwrap_or(now_ms),
                sources: point.sources.clone(),
                ..pb::PointState::default()
            });
            // The gap tells expiry that the next point does not continue this one.
            update.last_number = point.id.number + 1;
        }
    }
    Some(update)
}

/// Must precede the controller's first point and first deletion in a term. Does nothing below
/// feature level 10.
///
/// # Errors
/// `BACKUP_FAILED`, or an error of the metadata change.
pub(super) async fn adopt_abandoned(
    controller: &Controller,
    backup: &Backup,
) -> Result<(), ApiError> {
    let replicas = &*backup.replicas;
    let term = replicas.topology.metadata_leadership().term;
    let current = Some((term, replicas.store_id()));
    if *backup.history.lock() == current || !replicas.has_point_states() {
        return Ok(());
    }
    let _no_attempt = backup.taking.lock().await;
    let archive = Archive::own(&replicas.tier.configured()?.bucket);
    let stored = archive.list(replicas.clock.now_ms()).await;
    let stored = stored.map_err(|error| failed(error.to_string()))?;
    controller.confirm(CONFIRM_WAIT).await?;
    let catalog = Arc::clone(controller.metadata.table().backup());
    if let Some(update) = adoption(&catalog, &stored, replicas.clock.now_ms()) {
        let points = update.states.len();
        let command = |_: &_| Ok(Command::UpdatePoints(update));
        controller.metadata.change("", command).await?;
        tracing::warn!(
            points,
            "the cluster was rolled back; its later restore points are kept as abandoned until they expire"
        );
    }
    *backup.history.lock() = current;
    Ok(())
}

/// Copies the statuses to the store when they change. `written` is the last copy.
///
/// # Errors
/// `BACKUP_FAILED`.
pub(super) async fn publish(
    controller: &Controller,
    backup: &Backup,
    written: &mut Option<Vec<PointStatus>>,
) -> Result<(), ApiError> {
    let replicas = &*backup.replicas;
    if !replicas.has_point_states() {
        return Ok(());
    }
    // The old copy has the pins of abandoned points.
    adopt_abandoned(controller, backup).await?;
    let catalog = Arc::clone(controller.metadata.table().backup());
    let mut statuses = list(&catalog).points;
    statuses.retain(|status| *status != PointStatus::of(status.id));
    if let Some(written) = written {
        // Expiry alone needs no request.
        let has = |number| {
            catalog
                .points()
                .binary_search_by_key(&number, |at| at.number)
        };
        written.retain(|status| has(status.id.number).is_ok());
    }
    if written.as_ref() != Some(&statuses) {
        let archive = Archive::own(&replicas.tier.configured()?.bucket);
        let result = archive.write_statuses(statuses.clone()).await;
        result.map_err(|error| failed(error.to_string()))?;
        *written = Some(statuses);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use timberline_state::metadata::table::Table;
    use timberline_tier::backup::PointId;

    use super::*;

    fn stored(number: u64, is_pinned: bool) -> PointStatus {
        PointStatus {
            is_pinned,
            ..PointStatus::of(PointId {
                number,
                time_ms: number as i64,
                nonce: 0,
            })
        }
    }

    /// The adopted points and the new last number, in a cluster that knows only point 1.
    fn adopt(points: Vec<PointStatus>) -> Option<(Vec<(u64, bool)>, u64)> {
        let (mut table, has_status) = (Table::default(), true);
        let command = pb::MetadataCommand {
            command: Some(Command::AddPoint(point_ref(stored(1, false).id))),
            ..pb::MetadataCommand::default()
        };
        table.apply(1, &command).unwrap();
        let update = adoption(table.backup(), &PointList { points, has_status }, 100)?;
        let points = update.points.iter().map(|at| (at.number, at.pinned));
        Some((points.collect(), update.last_number))
    }

    #[test]
    fn a_failed_attempt_is_no_rollback() {
        assert_eq!(adopt(vec![stored(1, true), stored(2, false)]), None);
    }

    #[test]
    fn forgotten_points_and_pins_are_adopted() {
        assert_eq!(adopt(vec![stored(2, true)]), Some((vec![(2, true)], 3)));
        assert_eq!(
            adopt(vec![stored(1, true), stored(2, false), stored(3, false)]),
            Some((vec![(1, true), (2, false), (3, false)], 4))
        );
    }
}
