//! The controller's part of a restore point: one attempt from the pause to the commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use prost::Message;
use timberline_base::api_errors::task_ended;
use timberline_cluster::controller::Controller;
use timberline_peer::calls::{self, Payload, PeerCall};
use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::internal_topics::is_backed_up;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::tier::origins;
use timberline_state::metadata::plan::{self, BACKUP_LEVEL};
use timberline_state::metadata::role;
use timberline_state::metadata::table::{Table, Topic, id_bytes};
use timberline_state::topic::defaults::inherited;
use timberline_tier::backup::{
    Archive, Barrier, BarrierFailure, PackRef, PointInfo, Resumed, SavedTopic,
};
use timberline_tier::{Error, Store as _};
use uuid::Uuid;

use super::cuts::{self, failed, save_timeout};
use crate::backup::Backup;
use crate::backup::{history, point_id, verify};

/// The timeout of a pause, beyond the round trip between the brokers. It doubles with each second
/// one that times out, up to [`Backup::pause_max`].
const PAUSE_TIMEOUT: Duration = Duration::from_millis(15);
/// The time that a call gets in addition to its work.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub pin: bool,
    /// Refer to no earlier pack.
    pub is_full: bool,
    /// The cluster is read-only, and the point must have everything that it will ever acknowledge.
    pub is_last: bool,
}

/// Why this broker's configuration turns backup off.
pub fn why_not_configured(backup: &Backup) -> Option<String> {
    let reason = match backup.replicas.tier.store {
        None => "backup needs a store; set tier.url on all brokers",
        Some(_) if !backup.settings.enable => "backup.enable is false",
        Some(_) => return None,
    };
    Some(reason.to_owned())
}

/// Why this cluster takes no restore points.
pub fn why_disabled(backup: &Backup) -> Option<String> {
    let (None, Some(store)) = (why_not_configured(backup), &backup.replicas.tier.store) else {
        return why_not_configured(backup);
    };
    if store.is_contested.load(Ordering::Relaxed) {
        return Some("a copy of this cluster uses the same tier.url".to_owned());
    }
    (!backup.is_on()).then(|| {
        format!("backup requires feature level {BACKUP_LEVEL}; see `timberline cluster level`")
    })
}

/// Makes one attempt to take a restore point. Runs on the controller.
///
/// # Errors
/// `BACKUP_FAILED`, or an error of the metadata change.
pub fn take<'a>(
    controller: &'a Controller,
    backup: &'a Backup,
    options: Options,
) -> BoxFuture<'a, Result<pb::PointRef, ApiError>> {
    Box::pin(async move {
        let taken = attempt(controller, backup, options).await;
        *backup.error.lock() = taken.as_ref().err().map(|error| error.message.clone());
        backup
            .failures
            .fetch_add(taken.is_err().into(), Ordering::Relaxed);
        taken
    })
}

async fn attempt(
    controller: &Controller,
    backup: &Backup,
    options: Options,
) -> Result<pb::PointRef, ApiError> {
    let replicas = &*backup.replicas;
    if let Some(reason) = why_disabled(backup) {
        return Err(failed(reason));
    }
    if !options.is_last {
        role::check_writable(controller.metadata.table().role())?;
    }
    let of_tier = |error: Error| failed(error.to_string());
    // The brokers are not paused for a point that cannot be written.
    let identified = &replicas.tier.configured()?.identified;
    identified.confirm().await.map_err(of_tier)?;
    history::adopt_abandoned(controller, backup).await?;
    let timeouts = &mut *backup.taking.lock().await;
    let repairs = backup.repairs.lock().clone();
    let archive = Archive::own(&replicas.tier.bucket().map_err(of_tier)?);
    let newest = controller
        .metadata
        .table()
        .backup()
        .points()
        .last()
        .copied();
    let known = newest.map(|at| {
        controller
            .metadata
            .table()
            .backup()
            .state_or_default(at.number)
    });
    // Damage that no round has examined yet may be in a pack.
    let reported = backup.reported.lock().clone();
    let is_full = options.is_full
        || !reported.is_empty()
        || repairs.as_ref().is_some_and(|at| at.has_lost_pack)
        || known.as_ref().is_some_and(|state| state.has_lost_pack);
    // Only the packs of the last point are certain to be kept for the next one.
    let last_number = controller.metadata.table().backup().last_number();
    let previous = match newest.filter(|point| point.number == last_number && !is_full) {
        Some(point) => archive.info(point_id(&point)).await.map(|info| info.packs),
        None => Ok(Vec::new()),
    };
    let previous = match previous {
        Err(Error::BadObject(_)) => Vec::new(),
        packs => packs.map_err(of_tier)?,
    };
    let nonce = Uuid::new_v4().as_u64_pair().1;
    let cut = cut(controller, backup, (nonce, options.is_last), timeouts).await;
    if cut.is_err() {
        abandon(backup, pb::ResumeRequest { nonce }).await;
    }
    let (table, brokers, time_ms) = cut?;
    let point = pb::PointRef {
        number: last_number + 1,
        time_ms,
        nonce,
        pinned: options.pin,
    };
    // A leader that has restarted no longer knows the corruption that the newest point has.
    let corrupt = known
        .iter()
        .flat_map(verify::corruption_of)
        .chain(&reported);
    let suspects: Vec<_> = (repairs
        .iter()
        .flat_map(|at| &at.logs)
        .chain(corrupt)
        .cloned())
    .collect();
    let saves = brokers.iter().map(|broker| {
        let pack = previous.iter().find(|pack| pack.broker == *broker);
        let request = pb::SaveRequest {
            point: Some(point),
            previous_pack: pack.map(PackRef::encode_to_vec).unwrap_or_default().into(),
            repairs: suspects.clone(),
        };
        let local = cuts::save(backup, request.clone()).boxed();
        call(
            replicas,
            *broker,
            (&calls::SAVE, request),
            save_timeout(backup),
            local,
        )
    });
    let (mut packs, mut damage, mut written) = (Vec::new(), Vec::new(), Ok(()));
    let mut state = pb::PointState {
        number: point.number,
        ..pb::PointState::default()
    };
    for response in join_all(saves.collect::<Vec<_>>()).await {
        let pack = response.and_then(|response| {
            damage.extend(response.damage);
            PackRef::from_bytes(response.pack)
        });
        match pack {
            Ok(pack) => packs.push(pack),
            Err(error) => written = written.and(Err(error)),
        }
    }
    verify::record_damage(&mut state, &damage);
    if written.is_ok() {
        let others = (packs.iter()).filter(|pack| pack.broker != replicas.topology.me());
        let read = archive.check_packs(others.copied().collect()).await;
        written = read.map_err(of_tier);
    }
    if written.is_ok() {
        let (info, users) = describe(&table, &point, packs.clone(), backup);
        state.sources = info.sources(&replicas.tier.configured()?.location.url, archive.cluster());
        written = archive.publish(info, users).await.map_err(of_tier);
    }
    if written.is_err() && !packs.is_empty() {
        // If this fails too, the objects are deleted after the next point.
        let _ = archive.delete_attempt(point_id(&point), &packs).await;
    }
    let error = written.as_ref().err().map(|error| error.message.clone());
    replicas.tier.set_point_error(error);
    written?;
    let discovered = verify::added_damage(&known.unwrap_or_default(), &state);
    if options.is_last && options.pin {
        "it has the writes that the failover did not copy".clone_into(&mut state.pin_reason);
    }
    let has_state =
        state.damage.is_some() || !state.sources.is_empty() || !state.pin_reason.is_empty();
    let command = match has_state && replicas.has_point_states() {
        true => Command::UpdatePoints(pb::UpdatePoints {
            points: vec![point],
            last_number: point.number,
            states: vec![state],
            ..pb::UpdatePoints::default()
        }),
        false => Command::AddPoint(point),
    };
    let commit = controller.metadata.change("", |table| {
        plan::pin_point(table, 0, options.pin)?;
        match table.backup().last_number() == last_number {
            true => Ok(command),
            false => Err(failed("another controller has taken a point")),
        }
    });
    commit.await?;
    // Earlier points may need the same objects.
    verify::report_damage(backup, discovered);
    let is_done =
        |pending: &mut Arc<_>| repairs.as_ref().is_some_and(|at| Arc::ptr_eq(at, pending));
    backup.repairs.lock().take_if(is_done);
    Ok(point)
}

/// A broker that misses this call drops its cuts after a few seconds.
async fn abandon(backup: &Backup, request: pb::ResumeRequest) {
    let replicas = &*backup.replicas;
    let calls = replicas
        .topology
        .connected_brokers()
        .into_iter()
        .map(|broker| {
            let local = async move {
                cuts::abandon(backup, request);
                Ok(())
            };
            call(
                replicas,
                broker,
                (&calls::ABANDON, request),
                Duration::ZERO,
                local.boxed(),
            )
        });
    join_all(calls.collect::<Vec<_>>()).await;
}

/// Calls a broker, or runs `local` for this one.
async fn call<Q: Message, R: Payload>(
    replicas: &LocalReplicas,
    broker: i32,
    (call, request): (&PeerCall<Q, R>, Q),
    timeout: Duration,
    local: BoxFuture<'_, Result<R, ApiError>>,
) -> Result<R, ApiError> {
    let topology = &replicas.topology;
    let response = match topology.peers().filter(|_| broker != topology.me()) {
        Some(peers) => {
            peers
                .call(broker, call, &request, timeout + CALL_TIMEOUT)
                .await
        }
        None => local.await,
    };
    response.map_err(|error| failed(format!("broker {broker}: {}", error.message)))
}

fn partitions(table: &Table) -> impl Iterator<Item = (&Topic, i32)> {
    let topics = table.topics().filter(|topic| is_backed_up(&topic.name));
    topics.flat_map(|topic| (0..topic.partitions.len() as i32).map(|number| (&**topic, number)))
}

/// The round trip to each broker that responds in time. The quicker of two calls counts, because a
/// busy broker is not a distant one.
async fn round_trips(backup: &Backup) -> BTreeMap<i32, Duration> {
    let topology = &backup.replicas.topology;
    let measure = |broker| async move {
        let peers = topology.peers().filter(|_| broker != topology.me())?;
        let mut times = Vec::new();
        for _ in 0..2 {
            let sent = Instant::now();
            let call = peers.call(broker, &calls::WHY_NO_BACKUP, &(), backup.round_trip_max);
            times.extend(call.await.ok().map(|_| sent.elapsed()));
        }
        Some((broker, times.into_iter().min()?))
    };
    let measured = join_all(Vec::from_iter(
        topology.connected_brokers().into_iter().map(measure),
    ));
    measured.await.into_iter().flatten().collect()
}

/// Pauses the brokers. Returns the metadata, the brokers that have cuts, and the time.
async fn cut(
    controller: &Controller,
    backup: &Backup,
    (nonce, is_last): (u64, bool),
    timeouts: &mut u32,
) -> Result<(Table, Vec<i32>, i64), ApiError> {
    let replicas = &*backup.replicas;
    let round_trips = round_trips(backup).await;
    // In this order, the table has at least this revision. It has no later one if the log has none.
    let revision = *controller.metadata.revisions().borrow();
    let table = controller.metadata.table().clone();
    let (topology, me) = (&replicas.topology, replicas.topology.me());
    let leaderless = |(topic, number)| {
        let topic = table.topic(topic).map_or("", |topic| &topic.name);
        failed(format!("{topic}/{number} has no stable leader"))
    };
    let logs: BTreeSet<_> =
        (partitions(&table).map(|(topic, number)| (topic.id, number))).collect();
    let mut brokers = BTreeSet::from([me]);
    for log in &logs {
        let leader = topology.leader_of(log.0, log.1);
        brokers.insert(leader.ok_or_else(|| leaderless(*log))?.1);
    }
    let mut barrier = Barrier::new(brokers.clone(), logs, revision, None);
    let round_trip = brokers.iter().filter_map(|id| round_trips.get(id)).max();
    let round_trip = round_trip.copied().unwrap_or_default();
    let timeout = round_trip + PAUSE_TIMEOUT * (1 << (*timeouts / 2).min(8));
    let timeout = timeout.min(backup.pause_max(round_trip));
    let request = pb::PauseRequest {
        nonce,
        timeout_ms: timeout.as_millis() as u32,
        round_trip_ms: round_trip.as_millis() as u32,
        is_last,
    };
    let pauses = brokers.iter().map(|broker| {
        let local = cuts::pause(backup, request).boxed();
        call(replicas, *broker, (&calls::PAUSE, request), timeout, local)
    });
    let paused = join_all(pauses.collect::<Vec<_>>()).await;
    let mut responses = brokers.iter().zip(paused);
    let resuming = responses.find_map(|(broker, response)| {
        barrier.paused(*broker, response.map_err(|error| error.message))
    });
    let (time_ms, resuming) = (replicas.clock.now_ms(), resuming.unwrap_or_default());
    let resumes = resuming.iter().map(|broker| resume(backup, *broker, nonce));
    let resumed = join_all(resumes.collect::<Vec<_>>()).await;
    let mut responses = resuming.iter().zip(resumed);
    let outcome = responses.find_map(|(broker, response)| {
        barrier.resumed(*broker, response.map_err(|error| error.message))
    });
    let outcome = outcome.ok_or_else(task_ended)?;
    *timeouts = match outcome {
        Err(BarrierFailure::Broker(_)) => *timeouts,
        Err(BarrierFailure::TimedOut) => timeouts.saturating_add(1).min(16),
        _ => timeouts.saturating_sub(2),
    };
    let brokers = outcome.map_err(|failure| match failure {
        BarrierFailure::Broker(error) => failed(error),
        BarrierFailure::TimedOut => failed(format!(
            "the brokers could not be paused together within {timeout:?}; see backup.pause_max"
        )),
        BarrierFailure::MetadataChanged => failed("the metadata changed during the pause"),
        BarrierFailure::Uncut(log) => leaderless(log),
    })?;
    Ok((table, brokers, time_ms))
}

async fn resume(
    backup: &Backup,
    broker: i32,
    nonce: u64,
) -> Result<Resumed<(Uuid, i32)>, ApiError> {
    let (replicas, request) = (&*backup.replicas, pb::ResumeRequest { nonce });
    let (response, revision) = if broker == replicas.topology.me() {
        cuts::resume(backup, request).await?
    } else {
        let (request, local) = ((&calls::RESUME, request), std::future::pending().boxed());
        (
            call(replicas, broker, request, Duration::ZERO, local).await?,
            None,
        )
    };
    let logs = response.topics.iter().flat_map(|topic| {
        let id = Uuid::from_slice(&topic.topic_id).unwrap_or_default();
        topic.partitions.iter().map(move |number| (id, *number))
    });
    Ok(Resumed {
        timed_out: response.timed_out,
        logs: logs.collect(),
        revision,
    })
}

/// A factor that a small standby had to lower returns with the next promotion of a larger one.
fn saved_factor(topic: &Topic) -> i32 {
    let actual = topic.min_replica_count() as i32;
    let lowered = (topic.restore.as_deref()).filter(|restore| restore.granted_factor == actual);
    lowered.map_or(actual, |restore| restore.wanted_factor.max(actual))
}

/// The point's own object, and the users.
fn describe(
    table: &Table,
    point: &pb::PointRef,
    packs: Vec<PackRef>,
    backup: &Backup,
) -> (PointInfo, Option<bytes::Bytes>) {
    let topics = table.topics().filter(|topic| is_backed_up(&topic.name));
    let topics = topics.map(|topic| SavedTopic {
        id: id_bytes(topic.objects_id()),
        known_id: match topic.objects_id() == topic.id {
            true => bytes::Bytes::new(),
            false => id_bytes(topic.id),
        },
        name: topic.name.clone(),
        partitions: topic.partitions.len() as u32,
        replication_factor: saved_factor(topic) as u32,
        config: topic.config.clone().into_iter().collect(),
        origins: (topic.restore.as_deref().filter(|restore| !restore.copied))
            .map(origins)
            .unwrap_or_default(),
    });
    let image = table.snapshot();
    let settings = pb::MetadataImage {
        feature_level: table.feature_level(),
        next_producer_id: image.next_producer_id,
        acls: image.acls,
        quotas: image.quotas,
        group_configs: image.group_configs,
        topic_defaults: image.topic_defaults,
        retired_schema_id: image.retired_schema_id,
        producer_id_offset: table.backup().producer_id_offset(),
        ..pb::MetadataImage::default()
    };
    let users = pb::MetadataImage {
        users: image.users,
        ..pb::MetadataImage::default()
    };
    let info = PointInfo {
        id: point_id(point),
        interval_ms: backup.settings.interval.0,
        packs,
        topics: topics.collect(),
        settings: settings.into_bytes(),
        secrets_crc: None,
        defaults: inherited(&backup.replicas.metadata.defaults()),
    };
    (info, (!users.users.is_empty()).then(|| users.into_bytes()))
}
