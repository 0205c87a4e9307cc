//! A broker's part of a restore point: it cuts the logs that it leads, and saves them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use timberline_base::api_errors::{draining, task_ended};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::internal_topics::{is_backed_up, is_state_log};
use timberline_replication::partition::{METADATA_REPLICA, Partition};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::{Gate, LogCut};
use timberline_replication::terms::confirm_leadership;
use timberline_replication::tier::{Saved, has_evicted};
use timberline_state::metadata::table::id_bytes;
use timberline_tier::Error;
use timberline_tier::backup::{Archive, Cut, PackRef, Pause};
use uuid::Uuid;

use crate::backup::{Attempt, Backup, point_id};

/// Interval between checks of an upload that a pack waits for.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A pack may take this many intervals, and at least the minimum.
const SAVE_INTERVALS: u32 = 5;
const SAVE_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Logs whose damage is examined at a time.
const CONCURRENT_CHECKS: usize = 8;
/// Damaged ranges that a broker reports with its pack.
const DAMAGE_MAX: usize = 256;

pub(super) fn failed(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::BackupFailed, message.into())
}

pub(super) fn save_timeout(backup: &Backup) -> Duration {
    SAVE_TIMEOUT_MIN.max(SAVE_INTERVALS * backup.settings.interval.duration())
}

/// Stops the shards, and returns once all have stopped.
///
/// # Errors
/// `BACKUP_FAILED` if this broker takes no restore points, `DRAINING`.
pub async fn pause(backup: &Backup, request: pb::PauseRequest) -> Result<(), ApiError> {
    let replicas = &*backup.replicas;
    // Deletions on this broker must already consider restore points.
    if !backup.is_on() {
        return Err(failed("backup is not enabled on it"));
    }
    let timeout = Duration::from_millis(request.timeout_ms.into());
    let round_trip = Duration::from_millis(request.round_trip_ms.into());
    let gate = Gate::new(timeout.min(backup.pause_max(round_trip)));
    *backup.attempt.lock() = Some(Attempt {
        nonce: request.nonce,
        began: Instant::now(),
        is_last: request.is_last,
        gate: Arc::clone(&gate),
        cuts: Vec::new(),
    });
    if backup.saving.load(Ordering::Relaxed) == 0 {
        backup.trimmed.lock().clear();
    }
    let cuts = replicas.shards.pause(&gate).await.ok_or_else(draining)?;
    with_attempt(backup, request.nonce, |attempt| attempt.cuts = cuts)
}

fn with_attempt<T>(
    backup: &Backup,
    nonce: u64,
    work: impl FnOnce(&mut Attempt) -> T,
) -> Result<T, ApiError> {
    let mut attempt = backup.attempt.lock();
    let attempt = attempt.as_mut().filter(|attempt| attempt.nonce == nonce);
    attempt
        .map(work)
        .ok_or_else(|| failed("another attempt has begun"))
}

/// Releases the shards, and keeps the cuts that no other leader can have overtaken. Also returns the
/// metadata log's commit index, if this broker leads it.
///
/// # Errors
/// `BACKUP_FAILED` if a partition is not ready for a restore point.
pub async fn resume(
    backup: &Backup,
    request: pb::ResumeRequest,
) -> Result<(pb::ResumeResponse, Option<u64>), ApiError> {
    let replicas = &*backup.replicas;
    let nonce = request.nonce;
    let take = |attempt: &mut Attempt| {
        let cuts = std::mem::take(&mut attempt.cuts);
        (Arc::clone(&attempt.gate), attempt.is_last, cuts)
    };
    let (gate, is_last, cuts) = with_attempt(backup, nonce, take)?;
    let (is_valid, paused) = gate.open();
    backup
        .pause_us
        .store(paused.as_micros() as u64, Ordering::Relaxed);
    let confirmed = match is_valid {
        true => confirm(replicas, gate.pause(), is_last, cuts).await,
        false => Ok(Vec::new()),
    };
    if !is_valid || confirmed.is_err() {
        abandon(backup, request);
    }
    let mut cuts = confirmed?;
    let metadata = cuts
        .iter()
        .position(|cut| cut.partition.replica == METADATA_REPLICA);
    let revision = metadata.map(|at| cuts.swap_remove(at).commit_index);
    let mut topics = BTreeMap::<Uuid, Vec<i32>>::new();
    for cut in &cuts {
        (topics.entry(cut.partition.topic).or_default()).push(cut.partition.number);
    }
    let topics = topics
        .into_iter()
        .map(|(id, partitions)| pb::CutPartitions {
            topic_id: id_bytes(id),
            partitions,
        });
    let response = pb::ResumeResponse {
        timed_out: !is_valid,
        topics: topics.collect(),
    };
    if is_valid {
        with_attempt(backup, nonce, |attempt| attempt.cuts = cuts)?;
    }
    Ok((response, revision))
}

/// Drops the cuts of a failed attempt, for which compaction would otherwise wait.
pub fn abandon(backup: &Backup, request: pb::ResumeRequest) {
    let mut attempt = backup.attempt.lock();
    attempt.take_if(|attempt| attempt.nonce == request.nonce);
}

async fn confirm(
    replicas: &LocalReplicas,
    pause: Pause,
    is_last: bool,
    mut cuts: Vec<LogCut>,
) -> Result<Vec<LogCut>, ApiError> {
    cuts.retain(|cut| {
        let topic = replicas.directory.by_id(cut.partition.topic);
        cut.partition.replica == METADATA_REPLICA
            || topic.is_some_and(|topic| is_backed_up(&topic.name))
    });
    for LogCut {
        partition,
        bounds,
        is_settled,
        ..
    } in &cuts
    {
        if is_last && !is_settled && partition.replica != METADATA_REPLICA {
            let name = replicas.topology.topic_name(partition.topic);
            let number = partition.number;
            return Err(failed(format!("{name}/{number} is still being written")));
        }
        let Some(restored) = &partition.restored else {
            continue;
        };
        // A coordinator's restored records are valid only with this restore's decisions.
        let name = replicas.topology.topic_name(partition.topic);
        let kept_from = if is_state_log(&name) {
            restored.end
        } else {
            restored.log_start
        };
        if bounds.stable < restored.end || bounds.log_start < kept_from {
            return Err(failed(format!(
                "{name}/{} is being restored",
                partition.number
            )));
        }
    }
    let partitions: Vec<_> = cuts.iter().map(|cut| Arc::clone(&cut.partition)).collect();
    let confirmed = confirm_leadership(&replicas.topology, &partitions).await;
    let holds = |(cut, is_confirmed): (LogCut, bool)| {
        let confirmed = is_confirmed.then(|| cut.partition.leader_state().term);
        pause.is_cut_valid(cut.term, confirmed).then_some(cut)
    };
    Ok(cuts.into_iter().zip(confirmed).filter_map(holds).collect())
}

struct Saving<'a>(&'a Backup);

impl Drop for Saving<'_> {
    fn drop(&mut self) {
        self.0.saving.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Uploads the large tails of the cut logs, and writes the pack.
///
/// # Errors
/// `BACKUP_FAILED`.
pub async fn save(backup: &Backup, request: pb::SaveRequest) -> Result<pb::SaveResponse, ApiError> {
    let replicas = &*backup.replicas;
    let tier = &replicas.tier;
    let (point, deadline) = (
        point_id(&request.point.unwrap_or_default()),
        Instant::now() + save_timeout(backup),
    );
    backup.saving.fetch_add(1, Ordering::Relaxed);
    let _saving = Saving(backup);
    let attempt = backup
        .attempt
        .lock()
        .take_if(|attempt| attempt.nonce == point.nonce);
    let attempt = attempt.ok_or_else(|| failed("another attempt has begun"))?;
    let of_tier = |error: Error| failed(error.to_string());
    let mut cuts = Vec::new();
    for LogCut {
        partition,
        term,
        bounds,
        ..
    } in attempt.cuts
    {
        // The previous attempt has ended, and this one refers to this pointer or a later one.
        let saved = Saved {
            number: point.number,
            pointer: partition.log.tier().pointer,
            at: Instant::now(),
        };
        tier.update_progress(&partition, |progress| progress.saved = Some(saved));
        let cut = Cut {
            remote: tier.remote(&partition).map_err(of_tier)?,
            term,
            bounds,
            is_state_log: is_state_log(&replicas.topology.topic_name(partition.topic)),
        };
        cuts.push((partition, cut));
    }
    examine(replicas, &cuts, &request.repairs)
        .await
        .map_err(of_tier)?;
    let logs: Vec<_> = (cuts.iter())
        .map(|(partition, cut)| (Arc::clone(partition), cut.remote.clone()))
        .collect();
    let uploader = Arc::clone(tier);
    let cuts = timberline_runtime::spawn_blocking(move || {
        let (mut small, large): (Vec<_>, Vec<_>) =
            cuts.into_iter().partition(|(_, cut)| cut.is_uploaded());
        for (partition, cut) in &large {
            uploader.update_progress(partition, |progress| {
                (progress.wanted_below, progress.is_awaited) = (cut.bounds.stable, true)
            });
        }
        // Coordinators' logs come first, because they may be trimmed soon.
        small.sort_by_key(|(_, cut)| !cut.is_state_log);
        small.into_iter().chain(large)
    });
    let cuts = cuts.await.map_err(|_| task_ended())?;
    tier.wake.notify_one();
    let cuts = stream::iter(cuts).then(|(partition, mut cut)| async move {
        await_upload(replicas, &partition, &cut, deadline).await?;
        // Omit what retention has deleted since the cut, or a busy log could prevent every point.
        let log_start = partition.ends().log_start.min(cut.bounds.high_watermark);
        let is_trimmed = cut.is_state_log
            || backup.trimmed.lock().contains(&partition.replica)
            || partition.leader_state().term != cut.term;
        if !is_trimmed {
            cut.bounds.log_start = log_start;
        }
        Ok(cut)
    });
    let previous = PackRef::decode(request.previous_pack)
        .ok()
        .filter(|pack| pack.bytes > 0);
    let archive = Archive::own(&tier.bucket().map_err(of_tier)?);
    let pack = archive.write_pack((point, replicas.topology.me()), previous, cuts.boxed());
    let pack = pack.await.map_err(of_tier)?.encode_to_vec().into();
    let damage = logs.iter().flat_map(|(partition, remote)| {
        let all = remote.all_damage().into_iter();
        all.map(move |damage| (partition, damage))
    });
    let damage = damage.take(DAMAGE_MAX).map(|(partition, damage)| {
        let topic = replicas.topology.topic_name(partition.topic);
        let offsets = if damage.is_manifest {
            0..0
        } else {
            damage.offsets
        };
        pb::PointDamage {
            what: format!("{topic}/{}: {}", partition.number, damage.what),
            topic_id: id_bytes(partition.objects_id),
            partition: partition.number.unsigned_abs(),
            from: offsets.start,
            to: offsets.end,
            corrupt: damage.is_corrupt,
            several_logs: false,
        }
    });
    let damage = damage.collect();
    Ok(pb::SaveResponse { pack, damage })
}

/// Has the leaders look at damage in earlier points, so that they repair what they can.
async fn examine(
    replicas: &LocalReplicas,
    cuts: &[(Arc<Partition>, Cut)],
    damage: &[pb::PointDamage],
) -> Result<(), Error> {
    let mut offsets = HashMap::<_, BTreeSet<_>>::new();
    for at in damage {
        let ranges = offsets.entry((&at.topic_id[..], at.partition));
        ranges.or_default().insert((at.from, at.to));
    }
    let checks = cuts.iter().filter_map(|(partition, cut)| {
        let log = (
            &partition.objects_id.as_bytes()[..],
            partition.number.unsigned_abs(),
        );
        let offsets = offsets.get(&log)?.clone();
        Some(async move {
            for (from, to) in offsets {
                cut.remote.examine(from..to).await?;
            }
            // Verification names only the first missing object of a log.
            cut.remote.examine_listing().await?;
            (replicas.tier).update_progress(partition, |progress| {
                (progress.checked, progress.is_awaited) = (None, true)
            });
            Ok(())
        })
    });
    let checks = stream::iter(checks.collect::<Vec<_>>()).buffered(CONCURRENT_CHECKS);
    checks.boxed().try_collect().await
}

async fn await_upload(
    replicas: &LocalReplicas,
    partition: &Partition,
    cut: &Cut,
    deadline: Instant,
) -> Result<(), Error> {
    // A new leader or an adopted store may lack the objects.
    let checked = Some((cut.term, replicas.store_id()));
    let is_checked = || {
        !partition.log.tier().pointer.has_objects()
            || (replicas.tier).progress_of(partition, |progress| progress.checked == checked)
    };
    // A restored copy of a topic that is no longer compacted would keep superseded values.
    let is_outdated = || {
        let (log, topic) = (&partition.log, replicas.directory.by_id(partition.topic));
        let uploaded = (replicas.tier).progress_of(partition, |progress| progress.compacted_below);
        uploaded < log.compaction().reached.goal.compact_below
            && log.tier().pointer.has_objects()
            && !has_evicted(partition)
            && topic.is_some_and(|topic| topic.config.load().compaction.is_none())
    };
    // Another rewrite can take long, so the tail goes into the pack meanwhile.
    while !is_checked()
        || cut.remote.needs_repair()
        || is_outdated()
        || !cut.is_uploaded() && !replicas.tier.is_rewriting(partition)
    {
        let state = partition.leader_state();
        let problem = match replicas.tier.progress_of(partition, |progress| {
            progress.error.clone().filter(|_| !progress.is_awaited)
        }) {
            _ if !state.is_local || state.term != cut.term => "has a new leader".to_owned(),
            Some(error) => format!("cannot be uploaded: {error}"),
            None if Instant::now() > deadline => "is still being uploaded".to_owned(),
            None => {
                tokio::time::sleep(UPLOAD_POLL_INTERVAL).await;
                continue;
            }
        };
        let topic = replicas.topology.topic_name(partition.topic);
        return Err(Error::Unavailable(format!(
            "{topic}/{} {problem}",
            partition.number
        )));
    }
    Ok(())
}
