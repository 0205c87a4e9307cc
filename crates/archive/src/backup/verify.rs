//! Checks on the controller that the restore points can be restored (INV-21).
//!
//! Each round lists the store once, and checks the points that are new, pinned or damaged, or whose
//! last check is old. New damage makes it check all of them. If the newest point is damaged, the next
//! one is taken at once, and has the leaders upload again what they still have.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_base::api_errors::from_tier;
use timberline_base::tasks::Task;
use timberline_cluster::controller::Controller;
use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_runtime::sync::Mutex;
use timberline_state::metadata::table::{Catalog, id_bytes, topic_id};
use timberline_tier::Store as _;
use timberline_tier::backup::{Archive, Inventory, Loss};

use super::{Backup, Repairs, history, point_id};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A point is checked again after this many intervals, and at least once a day.
const RECHECK_INTERVALS: u32 = 10;
const DAY: Duration = Duration::from_hours(24);
/// A round that fails is repeated after this fraction of the interval.
const RETRY_FRACTION: u32 = 16;
/// The longest pause after a round has failed, or the statuses could not be written.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How long the check of a new point may delay the response.
const NEW_POINT_TIMEOUT: Duration = Duration::from_secs(4);
/// Limits of one metadata command, of one repair, and of the damage that waits for a round.
const STATES_MAX: usize = 1024;
const REPAIRS_MAX: usize = 2048;
const REPORTED_MAX: usize = 256;
/// The corrupt objects that a point's state names in addition to the first.
const OTHER_DAMAGE_MAX: usize = 32;

/// What a round has found.
#[derive(Default)]
struct Round {
    states: Vec<pb::PointState>,
    /// What the newest point lacks.
    newest: Vec<Loss>,
    /// Why a point could not be checked.
    error: Option<String>,
}

fn interval(backup: &Backup) -> Duration {
    let settings = &backup.settings;
    (settings.verify_interval.duration()).min(settings.retention.duration() / 2)
}

/// Has the next round read these offsets, and begin now.
pub fn report_damage(backup: &Backup, damage: Vec<pb::PointDamage>) {
    let mut reported = backup.reported.lock();
    for damage in damage {
        if reported.len() < REPORTED_MAX && !reported.contains(&damage) {
            reported.push(damage);
        }
    }
}

/// Checks a new point as far as time permits, and returns its first loss. Starts the repair.
pub async fn check_new(backup: &Backup, point: &pb::PointRef) -> Option<String> {
    let inventory = Inventory::on_demand(&Archive::own(&backup.replicas.tier.bucket().ok()?));
    let check = inventory.check(point_id(point), &|_| true, true);
    let (_, losses) = tokio::time::timeout(NEW_POINT_TIMEOUT, check)
        .await
        .ok()?
        .ok()?;
    report_damage(backup, losses.iter().map(damage_of).collect());
    losses.into_iter().next().map(|loss| loss.what)
}

/// Runs until the broker stops.
pub(super) async fn run(controller: &Controller, backup: &Backup, task: &Task) {
    let Some(store) = &backup.replicas.tier.store else {
        return;
    };
    let has_work = || {
        controller.metadata.is_controller()
            && !controller.metadata.table().backup().points().is_empty()
            && !store.is_contested.load(Ordering::Relaxed)
    };
    // `None` before the first round.
    let problem = Mutex::new(None::<Option<String>>);
    let rounds = async {
        let (mut due, mut is_after_repair) = (None, false);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !has_work() {
                (due, *problem.lock(), *backup.repairs.lock()) = (None, None, None);
                continue;
            }
            let at = *due.get_or_insert_with(|| first_round(backup, &problem));
            let is_repaired = is_after_repair && backup.repairs.lock().is_none();
            let is_due = Instant::now() >= at || is_repaired || !backup.reported.lock().is_empty();
            if !is_due || !store.is_readable() {
                continue;
            }
            let (began, reported) = (Instant::now(), backup.reported.lock().clone());
            let result = verify(controller, backup, &reported, !is_repaired).await;
            let has_failed = result.is_err();
            is_after_repair = backup.repairs.lock().is_some();
            due = Some(match &result {
                Ok(_) => began + interval(backup),
                Err(_) => Instant::now() + interval(backup) / RETRY_FRACTION,
            });
            *problem.lock() = Some(result.unwrap_or_else(|error| {
                Some(format!(
                    "cannot verify the restore points: {}",
                    error.message
                ))
            }));
            // Reported damage is kept until a round has recorded it.
            match has_failed {
                true => tokio::time::sleep(RETRY_PAUSE.min(interval(backup))).await,
                false => drop(backup.reported.lock().drain(..reported.len())),
            }
        }
    };
    let reports = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !has_work() {
                task.waits();
            } else if !store.is_available() {
                match store.is_probed() {
                    true => task.fails_in_consequence("the store is unavailable"),
                    false => task.waits(),
                }
            } else if let Err(error) = history::publish(controller, backup).await {
                task.fails(format!(
                    "cannot record the points' status: {}",
                    error.message
                ));
                tokio::time::sleep(RETRY_PAUSE.min(interval(backup))).await;
            } else {
                let catalog = Arc::clone(controller.metadata.table().backup());
                let recorded = describe_damage(&catalog, |number| catalog.state(number));
                match recorded.map(Some).or_else(|| problem.lock().clone()) {
                    Some(problem) => task.report(problem),
                    None => task.waits(),
                }
            }
        }
    };
    task.tolerates(Duration::from_secs(2));
    tokio::join!(rounds, reports);
}

/// A new controller continues the schedule of the previous one.
fn first_round(backup: &Backup, problem: &Mutex<Option<Option<String>>>) -> Instant {
    let (table, now_ms) = (
        backup.replicas.metadata.table(),
        backup.replicas.clock.now_ms(),
    );
    let states = (table.backup().points().iter()).filter_map(|at| table.backup().state(at.number));
    let last_ms = states.map(|state| state.verified_ms).max().unwrap_or(0);
    let age = Duration::from_millis(now_ms.abs_diff(last_ms));
    // The previous controller may not have completed its repair.
    let newest = (table.backup().newest()).and_then(|at| table.backup().state(at.number));
    let wait = match newest.is_some_and(|state| state.damage.is_some()) {
        true => Duration::ZERO,
        false => interval(backup).saturating_sub(age),
    };
    *problem.lock() = (!wait.is_zero()).then_some(None);
    Instant::now() + wait
}

/// The damage that needs an operator: that of the newest point, or of a pinned one.
fn describe_damage<'a>(
    catalog: &Catalog,
    state: impl Fn(u64) -> Option<&'a pb::PointState>,
) -> Option<String> {
    let damage =
        |point: &pb::PointRef| Some((point.number, &state(point.number)?.damage.as_ref()?.what));
    let newest = catalog.newest().and_then(damage).map(|(number, what)| {
        format!("the newest restore point, {number}, is damaged: {what}; see `timberline explain BackupOld`")
    });
    let mut pinned = catalog.points().iter().filter(|point| point.pinned);
    newest.or_else(|| {
        let (number, what) = pinned.find_map(damage)?;
        Some(format!("the pinned restore point {number} is damaged: {what}; put the object back, or unpin the point"))
    })
}

fn damage_of(loss: &Loss) -> pb::PointDamage {
    pb::PointDamage {
        what: loss.what.clone(),
        corrupt: loss.is_corrupt,
        several_logs: false,
        topic_id: loss.log.map(|log| id_bytes(log.0)).unwrap_or_default(),
        partition: loss.log.map_or(0, |log| log.1),
        from: loss.offsets.start,
        to: loss.offsets.end,
    }
}

/// The corrupt objects that are recorded for a point.
pub(crate) fn corruption_of(state: &pb::PointState) -> impl Iterator<Item = &pb::PointDamage> {
    let first = state.damage.iter().filter(|at| at.is_corruption());
    first.chain(&state.other_damage)
}

/// Records the first loss, and the corrupt objects, because a listing does not show those again.
pub(super) fn record_damage(state: &mut pb::PointState, damage: &[pb::PointDamage]) {
    let mut corrupt = damage.iter().filter(|at| at.is_corruption());
    let Some(mut first) = corrupt.next().or(damage.first()).cloned() else {
        state.damage = None;
        return state.other_damage.clear();
    };
    if (damage.iter()).any(|at| (&at.topic_id, at.partition) != (&first.topic_id, first.partition))
    {
        first.set_several_logs(true);
    }
    let others = corrupt.take(OTHER_DAMAGE_MAX).map(pb::PointDamage::range);
    (state.damage, state.other_damage) = (Some(first), others.collect());
}

/// The damaged ranges of `new` that `old` does not have.
pub(super) fn added_damage(old: &pb::PointState, new: &pb::PointState) -> Vec<pb::PointDamage> {
    let ranges = |state: &pb::PointState| {
        let all = state.damage.iter().chain(&state.other_damage);
        Vec::from_iter(all.map(pb::PointDamage::range))
    };
    let (known, mut added) = (ranges(old), ranges(new));
    added.retain(|range| !known.contains(range));
    added
}

/// The recorded corruption that other `damage` has kept a round from reading again.
fn unexamined(state: &pb::PointState, damage: &[pb::PointDamage]) -> Vec<pb::PointDamage> {
    let hides = |new: &pb::PointDamage, old: &pb::PointDamage| {
        let is_same_log = (&new.topic_id, new.partition) == (&old.topic_id, old.partition);
        let is_missing = !new.is_corruption() && new.from < old.to && old.from < new.to;
        new.topic_id.is_empty() || is_same_log && (new.from == new.to || is_missing)
    };
    let is_hidden =
        |old: &&pb::PointDamage| old.from < old.to && damage.iter().any(|new| hides(new, old));
    let hidden = corruption_of(state)
        .filter(is_hidden)
        .cloned()
        .map(|mut old| {
            if old.what.is_empty() {
                old.what = format!("the object with offset {} is corrupt", old.from);
            }
            old.corrupt = true;
            old.set_several_logs(false);
            old
        });
    hidden.collect()
}

/// Performs a round and records its results. Returns a problem that the catalog does not show.
async fn verify(
    controller: &Controller,
    backup: &Backup,
    reported: &[pb::PointDamage],
    may_repair: bool,
) -> Result<Option<String>, ApiError> {
    let replicas = &*backup.replicas;
    history::adopt_abandoned(controller, backup).await?;
    let (checked, began_ms) = (
        Arc::clone(controller.metadata.table().backup()),
        replicas.clock.now_ms(),
    );
    // The statuses are written again, in case their object is lost or corrupt.
    *backup.published.lock().await = None;
    let mut round = check(backup, &checked, reported, began_ms).await?;
    // Points have expired or were abandoned meanwhile.
    let catalog = Arc::clone(controller.metadata.table().backup());
    round
        .states
        .retain(|state| catalog.point(state.number).is_some());
    let is_new = |state: &&pb::PointState| {
        state.damage.is_some() && (checked.state(state.number)).is_none_or(|at| at.damage.is_none())
    };
    if let Some(first) = round.states.iter().find(is_new) {
        let (points, cause) = (
            round.states.iter().filter(is_new).count(),
            first.damage.clone(),
        );
        tracing::error!(points, cause = %cause.unwrap_or_default().what, "restore points are damaged");
    }
    // The objects of a point that was discarded meanwhile are not lost.
    let is_retained = checked
        .newest()
        .is_some_and(|point| catalog.point(point.number).is_some());
    if may_repair && is_retained && !round.newest.is_empty() && backup.is_on() {
        let of_objects = (round.newest.iter()).filter(|loss| loss.log.is_some() && !loss.is_pack);
        *backup.repairs.lock() = Some(Arc::new(Repairs {
            has_lost_pack: round.newest.iter().any(|loss| loss.is_pack),
            logs: of_objects.take(REPAIRS_MAX).map(damage_of).collect(),
        }));
    }
    if !replicas.has_point_states() {
        let state = |number| round.states.iter().find(|state| state.number == number);
        return Ok(describe_damage(&checked, state).or(round.error));
    }
    for states in round.states.chunks(STATES_MAX) {
        let command = controller.metadata.change("", |table| {
            let current = |state: &pb::PointState| pb::PointState {
                verified_ms: state.verified_ms,
                sources: state.sources.clone(),
                damage: state.damage.clone(),
                other_damage: state.other_damage.clone(),
                has_lost_pack: state.has_lost_pack,
                ..table.backup().state_or_default(state.number)
            };
            Ok(Command::UpdatePoints(pb::UpdatePoints {
                states: states.iter().map(current).collect(),
                ..pb::UpdatePoints::default()
            }))
        });
        command.await?;
    }
    Ok(round.error)
}

async fn check(
    backup: &Backup,
    catalog: &Catalog,
    reported: &[pb::PointDamage],
    began_ms: i64,
) -> Result<Round, ApiError> {
    let store = backup.replicas.tier.configured()?;
    let (archive, of_tier) = (Archive::own(&store.bucket), |error| from_tier(&error));
    let mut inventory = Inventory::of_cluster(&archive).await.map_err(of_tier)?;
    let states = (catalog.points().iter()).filter_map(|point| catalog.state(point.number));
    for damage in states
        .flat_map(|state| state.damage.iter().chain(&state.other_damage))
        .chain(reported)
    {
        if let Some(topic) = topic_id(&damage.topic_id) {
            inventory.suspect((topic, damage.partition), damage.from..damage.to);
        }
    }
    let (interval, has_states) = (interval(backup), backup.replicas.has_point_states());
    let recheck_ms = (RECHECK_INTERVALS * interval)
        .min(DAY - interval)
        .as_millis() as u64;
    let is_due = |point: &&pb::PointRef| {
        let state = catalog.state_or_default(point.number);
        let is_stale = state.damage.is_some() || began_ms.abs_diff(state.verified_ms) >= recheck_ms;
        point.pinned || catalog.newest() == Some(point) || has_states && is_stale
    };
    let (due, others): (Vec<&pb::PointRef>, Vec<&pb::PointRef>) =
        catalog.points().iter().partition(is_due);
    let (mut round, mut checks_all) = (Round::default(), !reported.is_empty());
    for (at, point) in due.iter().chain(&others).enumerate() {
        if at >= due.len() && !(checks_all && has_states) {
            break;
        }
        let mut state = catalog.state_or_default(point.number);
        let (opened, losses) = match inventory.check(point_id(point), &|_| true, true).await {
            Ok(checked) => checked,
            // Another cluster's store must not keep the other points from being checked.
            Err(error) if !state.sources.is_empty() => {
                round.error = Some(format!(
                    "cannot verify restore point {}: {error}",
                    point.number
                ));
                continue;
            }
            Err(error) => return Err(of_tier(error)),
        };
        if let Some(opened) = opened {
            state.sources = opened
                .info()
                .sources(&store.location.url, archive.cluster());
        }
        checks_all |= state.damage.is_none() && !losses.is_empty();
        let mut damage = Vec::from_iter(losses.iter().map(damage_of));
        damage.extend(unexamined(&state, &damage));
        record_damage(&mut state, &damage);
        state.has_lost_pack = losses.iter().any(|loss| loss.is_pack);
        if state.damage.is_none() {
            state.verified_ms = began_ms;
        } else if catalog.newest() == Some(point) {
            round.newest = losses;
        }
        round.states.push(state);
    }
    // An unmounted directory lacks every object.
    store.identified.confirm().await.map_err(of_tier)?;
    Ok(round)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_kept_while_it_cannot_be_read_again() {
        let damage = |what: &str, (from, to)| pb::PointDamage {
            what: what.to_owned(),
            topic_id: vec![1; 16].into(),
            from,
            to,
            ..Default::default()
        };
        let mut state = pb::PointState::default();
        record_damage(&mut state, &[damage("a is corrupt", (5, 9))]);
        for (what, offsets, kept) in [
            ("the root is missing", (0, 0), 1),
            ("a is missing", (5, 9), 1),
            ("a is corrupt", (5, 9), 0),
            ("b is missing", (0, 5), 0),
        ] {
            let unexamined = unexamined(&state, &[damage(what, offsets)]);
            assert_eq!(unexamined.len(), kept, "{what}");
        }
    }
}
