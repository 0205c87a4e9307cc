//! Copies records from one source leader and stores checkpoints.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use timberline_client::Admin;
use timberline_kafka::Code;
use tokio::time::Instant;

use crate::Error;
use crate::commit::commit_each;
use crate::partition::{ACK_TIMEOUT, Halt, Partition, Target};
use crate::source::{Connection, End, fetch_from, offset_of};

/// Delay when none of a leader's partitions is ready.
const NOT_READY_DELAY: Duration = Duration::from_millis(200);
/// Delay while the send buffer is full.
const BUFFER_FULL_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of checkpoints per request. Each checkpoint may be several kilobytes.
const CHECKPOINTS_PER_REQUEST: usize = 256;

/// Copies one broker's partitions until the deadline passes or no partition is ready. If `ends` is
/// set, also stops once the copy has caught up.
pub(crate) async fn from_leader(
    mut leader: Connection,
    mut partitions: Vec<&mut Partition>,
    target: &Target<'_>,
    (until, ends): (Instant, bool),
    stop: &AtomicBool,
) -> Result<Connection, Error> {
    let key = |item: &Partition| (item.topic.to_string(), item.number);
    let indexes: HashMap<(String, i32), usize> = partitions
        .iter()
        .enumerate()
        .map(|(at, item)| (key(item), at))
        .collect();
    partitions
        .iter_mut()
        .for_each(|item| item.source_error = None);
    if stop.load(Ordering::Relaxed) {
        // When stopping, only refresh the end offsets so that the reported lag is accurate.
        for item in partitions.iter_mut().filter(|item| item.is_ready()) {
            let position = (&*item.topic, item.number);
            let ends = async {
                let end = offset_of(&mut leader, position, End::HighWatermark).await?;
                Ok((offset_of(&mut leader, position, End::Last).await?, end))
            };
            match ends.await {
                Ok((stable, end)) => item.set_ends(stable, end),
                Err(Error::Rejected { code, .. }) => item.source_error = code.map(Code::number),
                Err(error) => return Err(error),
            }
        }
        return Ok(leader);
    }
    let mut has_fetched = false;
    // Rotate which partition is listed first, because a fetch response may fill up before it
    // reaches the last partition.
    for first in (0..partitions.len()).cycle() {
        if !partitions.iter().any(|item| item.is_ready()) {
            tokio::time::sleep(NOT_READY_DELAY).await;
            break;
        }
        partitions.iter_mut().for_each(|item| item.check_sent());
        let is_idle = |item: &&mut Partition| {
            !item.is_ready() || item.has_overdue_writes || item.has_read_stable()
        };
        // The end offsets of an earlier pass are stale.
        let is_at_end = ends && has_fetched && partitions.iter().all(is_idle);
        let must_log_in = has_fetched && !leader.is_fresh();
        if is_at_end || must_log_in || Instant::now() >= until || stop.load(Ordering::Relaxed) {
            break;
        }
        let wanted = partitions[first..].iter().chain(&partitions[..first]);
        let wanted = wanted.filter(|item| item.is_ready() && item.can_send(target.producer));
        let wanted =
            wanted.map(|item| (Arc::clone(&item.topic), item.number, item.positions.source));
        let wanted: Vec<_> = wanted.collect();
        has_fetched = true;
        if wanted.is_empty() {
            tokio::time::sleep(BUFFER_FULL_DELAY).await;
            continue;
        }
        let response = fetch_from(&mut leader, wanted).await?;
        for topic in response.responses {
            for data in topic.partitions {
                let index = indexes.get(&(topic.topic.clone(), data.partition_index));
                let Some(partition) = index.map(|at| &mut *partitions[*at]) else {
                    continue;
                };
                match data.error_code {
                    0 => match partition.copy_fetched(data, target).await {
                        // A retriable error from the target cluster.
                        Err(error) if error.is_retriable() => {
                            partition.halted = Some(Halt::Temporary(error.to_string()));
                        }
                        taken => taken?,
                    },
                    code if code == Code::OffsetOutOfRange.number() => {
                        let index = (&*partition.topic, partition.number);
                        match offset_of(&mut leader, index, End::First).await {
                            Err(Error::Rejected { .. }) => partition.source_error = Some(code),
                            start => partition.resume_at_log_start(start?),
                        }
                        partition.report_notes(target).await;
                    }
                    // Retry in the next pass, possibly with another leader.
                    code => partition.source_error = Some(code),
                }
            }
        }
    }
    Ok(leader)
}

/// Waits for outstanding writes and stores checkpoints.
pub(crate) async fn checkpoint(
    partitions: &mut BTreeMap<(Arc<str>, i32), Partition>,
    admin: &Admin,
    group: &str,
) -> Result<(), Error> {
    let until = Instant::now() + ACK_TIMEOUT;
    for partition in partitions.values_mut() {
        partition.await_acks(until).await;
    }
    let due = partitions.values_mut().filter_map(|partition| {
        let (commit, text) = partition.due_checkpoint()?;
        Some((partition, commit, text))
    });
    let mut due: Vec<_> = due.collect();
    for chunk in due.chunks_mut(CHECKPOINTS_PER_REQUEST) {
        let commits: Vec<_> = chunk.iter().map(|(_, commit, _)| commit.clone()).collect();
        match commit_each(admin, group, &commits).await {
            Ok(response) => {
                for ((partition, _, text), rejection) in chunk.iter_mut().zip(response) {
                    match rejection {
                        None => partition.set_stored(std::mem::take(text)),
                        Some(error) if error.reason.is_none_or(|item| item.is_retriable()) => {
                            tracing::warn!(%error, "could not store a checkpoint");
                        }
                        Some(error) => {
                            let reason = format!("its checkpoint cannot be stored: {error}");
                            partition.halted = Some(Halt::Permanent(reason));
                        }
                    }
                }
            }
            // An old checkpoint is safe, because records written after it are detected on restart.
            Err(error) if error.is_retriable() => {
                tracing::warn!(%error, "could not store checkpoints");
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
