//! Keeps the catalog and the store in agreement about which restore points exist.
//!
//! A rollback from a copy of the data directories, or an unclean recovery, makes the metadata forget
//! points. Each new controller therefore lists the store first, and adds the later points to the
//! catalog as *abandoned*. They expire like the others, and their numbers are not used again (INV-22).
//!
//! A history ID in each object's name would instead let one history delete the common ancestors
//! that the other still needs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_cluster::controller::Controller;
use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_state::metadata::table::Catalog;
use timberline_tier::backup::{Archive, CorruptRange, PointList, PointStatus};

use super::cuts::failed;
use super::verify::{corruption_of, report_damage};
use super::{Backup, point_id, point_ref};

const CONFIRM_WAIT: Duration = Duration::from_secs(5);
/// How long a call waits until its change is in the store too.
const PUBLISH_WAIT: Duration = Duration::from_secs(3);

/// The term, the store and whether the catalog had states when the points were last listed.
pub(crate) type Checked = (u64, Option<String>, bool);

/// The statuses in the store.
pub(crate) struct Published {
    history: Option<Checked>,
    catalog: Arc<Catalog>,
    statuses: Vec<PointStatus>,
}

pub fn status_of(catalog: &Catalog, point: &pb::PointRef) -> PointStatus {
    let state = catalog.state_or_default(point.number);
    let corrupt = corruption_of(&state).map(|at| CorruptRange {
        topic_id: at.topic_id.clone(),
        partition: at.partition,
        from: at.from,
        to: at.to,
    });
    let pin_reason = match state.pin_reason.as_str() {
        _ if catalog.is_handover(point.number) => {
            timberline_state::metadata::role::handovers::REASON
        }
        _ if !point.pinned => "",
        "" => "an operator or a rollback has pinned it",
        reason => reason,
    };
    PointStatus {
        id: point_id(point),
        is_pinned: !pin_reason.is_empty(),
        pin_reason: pin_reason.to_owned(),
        corrupt: corrupt.collect(),
        verified_ms: state.verified_ms,
        abandoned_ms: state.abandoned_ms,
        damage: state.damage.unwrap_or_default().what,
        sources: state.sources,
        reinstated_ms: state.reinstated_ms,
        needed_points: Vec::new(),
    }
}

/// This cluster's points.
pub fn list(catalog: &Catalog) -> PointList {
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
    // The point of an attempt that failed before its commit cannot be told from a forgotten one.
    if !stored.points.iter().any(is_forgotten) {
        return None;
    }
    let (mut update, mut points) = (pb::UpdatePoints::default(), stored.points.clone());
    // Of the attempts with one number, the last has succeeded.
    points.sort_by_key(|point| (point.id.number, !point.is_pinned, -point.id.time_ms));
    points.dedup_by_key(|point| point.id.number);
    let needed: BTreeSet<_> = points.iter().flat_map(|at| &at.needed_points).collect();
    let is_kept =
        |at: &&PointStatus| is_forgotten(at) || at.is_pinned || needed.contains(&at.id.number);
    for point in points.iter().filter(is_kept) {
        let number = point.id.number;
        update
            .holds
            .extend(point.needed_points.iter().map(|source| pb::PointHold {
                point: *source,
                first_point: number,
                last_point: Some(number),
                ..pb::PointHold::default()
            }));
        update.points.push(pb::PointRef {
            pinned: point.is_pinned || catalog.point(number).is_some_and(|own| own.pinned),
            ..point_ref(point.id)
        });
        if is_forgotten(point) {
            // Below feature level 10, the cluster may have continued since the rollback.
            let mut times = catalog.points().iter().map(|own| own.time_ms);
            let continued_ms = times.find(|ms| *ms > point.id.time_ms);
            let known_ms = Some(point.abandoned_ms).filter(|ms| *ms > 0);
            let mut state = pb::PointState {
                number: point.id.number,
                abandoned_ms: known_ms.or(continued_ms).unwrap_or(now_ms),
                sources: point.sources.clone(),
                ..pb::PointState::default()
            };
            adopt_corruption(&mut state, point);
            update.states.push(state);
            // The gap tells expiry that the next point does not continue this one.
            update.last_number = point.id.number + 1;
        }
    }
    for point in points.iter().filter(|point| !is_forgotten(point)) {
        let mut state = catalog.state_or_default(point.id.number);
        if !point.corrupt.is_empty() {
            adopt_corruption(&mut state, point);
            update.states.push(state);
        }
    }
    Some(update)
}

/// Copies the corruption from a stored status, because verification would not find it again.
fn adopt_corruption(state: &mut pb::PointState, status: &PointStatus) {
    let mut ranges = status.corrupt.iter().map(|at| pb::PointDamage {
        topic_id: at.topic_id.clone(),
        partition: at.partition,
        from: at.from,
        to: at.to,
        ..pb::PointDamage::default()
    });
    state.damage = ranges.next().map(|first| pb::PointDamage {
        what: status.damage.clone(),
        corrupt: true,
        ..first
    });
    state.other_damage = ranges.collect();
}

/// Must precede the controller's first point and first deletion in a term.
///
/// # Errors
/// `BACKUP_FAILED`, or an error of the metadata change.
pub(super) async fn adopt_abandoned(
    controller: &Controller,
    backup: &Backup,
) -> Result<(), ApiError> {
    let replicas = &*backup.replicas;
    let term = replicas.topology.metadata_leadership().term;
    let current = Some((term, replicas.store_id(), replicas.has_point_states()));
    if *backup.history.lock() == current {
        return Ok(());
    }
    let _no_attempt = backup.taking.lock().await;
    let archive = Archive::own(&replicas.tier.configured()?.bucket);
    if !replicas.has_point_states() {
        // Statuses are left if the cluster was rolled back to before this feature level.
        controller.confirm(CONFIRM_WAIT).await?;
        if !replicas.has_point_states() && archive.delete_statuses().await.is_ok() {
            *backup.history.lock() = current;
        }
        return Ok(());
    }
    let stored = archive.list(replicas.clock.now_ms()).await;
    let stored = stored.map_err(|error| failed(error.to_string()))?;
    controller.confirm(CONFIRM_WAIT).await?;
    let catalog = Arc::clone(controller.metadata.table().backup());
    if let Some(update) = adoption(&catalog, &stored, replicas.clock.now_ms()) {
        let points = (update.points.iter())
            .filter(|at| at.number > catalog.last_number())
            .count();
        let corruption = update
            .states
            .iter()
            .flat_map(corruption_of)
            .cloned()
            .collect();
        let command = |_: &_| Ok(Command::UpdatePoints(update));
        controller.metadata.change("", command).await?;
        // The logs may refer to those objects again.
        report_damage(backup, corruption);
        tracing::warn!(
            points,
            "the cluster was rolled back; its later restore points are kept as abandoned until they expire"
        );
    }
    *backup.history.lock() = current;
    Ok(())
}

/// The statuses that differ from the default.
fn statuses(catalog: &Catalog) -> Vec<PointStatus> {
    let (mut statuses, dependencies) = (list(catalog).points, catalog.dependencies());
    for status in &mut statuses {
        let number = status.id.number;
        let needed = dependencies
            .iter()
            .filter(|(_, first, last)| (first..=last).contains(&&number));
        status.needed_points = needed.map(|(source, ..)| *source).collect();
        status.needed_points.dedup();
    }
    statuses.retain(|status| *status != PointStatus::of(status.id));
    statuses
}

/// Copies the statuses to the store if they have changed. Runs on the controller.
///
/// # Errors
/// `BACKUP_FAILED`.
pub(super) async fn publish(controller: &Controller, backup: &Backup) -> Result<(), ApiError> {
    let replicas = &*backup.replicas;
    if !replicas.has_point_states() {
        return Ok(());
    }
    // The old copy has the pins of abandoned points.
    adopt_abandoned(controller, backup).await?;
    let mut published = backup.published.lock().await;
    let history = backup.history.lock().clone();
    let catalog = Arc::clone(controller.metadata.table().backup());
    let last = published.take().filter(|last| last.history == history);
    if last
        .as_ref()
        .is_some_and(|last| Arc::ptr_eq(&last.catalog, &catalog))
    {
        *published = last;
        return Ok(());
    }
    // Expiry alone needs no request.
    let is_retained = |status: &&PointStatus| {
        (catalog
            .points()
            .binary_search_by_key(&status.id.number, |at| at.number))
        .is_ok()
    };
    let statuses = statuses(&catalog);
    if last.is_none_or(|last| last.statuses.iter().filter(is_retained).ne(&statuses)) {
        let archive = Archive::own(&replicas.tier.configured()?.bucket);
        let result = archive.write_statuses(statuses.clone()).await;
        result.map_err(|error| failed(error.to_string()))?;
    }
    *published = Some(Published {
        history,
        catalog,
        statuses,
    });
    Ok(())
}

/// Writes a pin or a rollback to the store before its call returns. After a failure, `verify` does.
pub async fn publish_now(controller: &Controller, backup: &Backup) {
    let store = backup.replicas.tier.store.as_ref();
    if store
        .is_some_and(|store| store.is_available() && !store.is_contested.load(Ordering::Relaxed))
    {
        let _ = tokio::time::timeout(PUBLISH_WAIT, Box::pin(publish(controller, backup))).await;
    }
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
    fn nothing_is_adopted_without_a_later_point() {
        assert_eq!(adopt(vec![stored(1, true)]), None);
    }

    #[test]
    fn an_adopted_point_holds_the_points_that_it_was_copying() {
        let mut copying = stored(3, true);
        copying.needed_points = vec![2];
        let (points, has_status) = (vec![stored(2, false), copying], true);
        let update = adoption(&Catalog::default(), &PointList { points, has_status }, 100);
        let mut table = Table::default();
        let expire = || Command::ExpirePoints(pb::ExpirePoints { last: 9 });
        for command in [Command::UpdatePoints(update.unwrap()), expire(), expire()] {
            let (command, request_id) = (Some(command), String::new());
            table
                .apply(
                    1,
                    &pb::MetadataCommand {
                        command,
                        request_id,
                    },
                )
                .unwrap();
        }
        assert_eq!(table.backup().points().len(), 2);
    }

    #[test]
    fn corruption_is_adopted_with_its_offsets() {
        let mut point = stored(2, false);
        point.damage = "t/0: the object is corrupt".to_owned();
        point.corrupt = [0, 9]
            .map(|from| CorruptRange {
                topic_id: vec![1; 16].into(),
                partition: 0,
                from,
                to: from + 5,
            })
            .into();
        let (points, has_status) = (vec![point.clone()], true);
        let update = adoption(&Catalog::default(), &PointList { points, has_status }, 100);
        let (mut table, command) = (
            Table::default(),
            pb::MetadataCommand {
                command: update.map(Command::UpdatePoints),
                ..pb::MetadataCommand::default()
            },
        );
        table.apply(1, &command).unwrap();
        assert_eq!(list(table.backup()).points[0].corrupt, point.corrupt);
    }

    #[test]
    fn forgotten_points_and_pins_are_adopted() {
        assert_eq!(adopt(vec![stored(2, false)]), Some((vec![(2, false)], 3)));
        assert_eq!(
            adopt(vec![stored(1, true), stored(2, false), stored(3, false)]),
            Some((vec![(1, true), (2, false), (3, false)], 4))
        );
    }
}
