//! Follower lag for the partitions that this broker leads.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_replication::partition::Directory;
use timberline_replication::partition::{Partition, Progress};
use timberline_storage::{Error, FramesOutcome, RaftLog};

/// Maximum number of ranges verified during one position lookup.
const COLD_MAX: usize = 16;
const LOCK_WAIT: std::time::Duration = std::time::Duration::from_millis(200);

/// Replication lag, summed over all partitions that this broker leads.
#[derive(Default)]
pub(super) struct Lags {
    /// Lag in records for each peer that hosts a replica of these partitions.
    pub(super) records: BTreeMap<i32, i64>,
    /// Total learner lag in bytes.
    pub(super) learner_gap_bytes: u64,
}

/// Computes the replication lag of each broker. Blocking.
pub(super) fn of_brokers(directory: &Directory) -> Lags {
    let mut lags = Lags::default();
    for topic in directory.topics() {
        for partition in topic.hosted() {
            for (broker, records) in lags_of(&partition, &mut lags.learner_gap_bytes) {
                *lags.records.entry(broker).or_default() += records;
            }
        }
    }
    lags
}

/// A partition's replication lag by broker. Empty unless this broker is the leader. Blocking.
pub(super) fn lags(partition: &Partition) -> Vec<(i32, i64)> {
    lags_of(partition, &mut 0)
}

fn lags_of(partition: &Partition, learner_gap_bytes: &mut u64) -> Vec<(i32, i64)> {
    let Some(progress) = partition.progress() else {
        return Vec::new();
    };
    let log = &partition.log;
    let last_index = progress.last_index;
    let is_idle = progress
        .followers
        .iter()
        .all(|at| at.voter && at.matched >= last_index);
    // The lag is unknown while the log's writer waits for a disk that hangs.
    if !is_idle && !log.responds_within(LOCK_WAIT) {
        return Vec::new();
    }
    let followers = progress.followers.iter();
    let lags = followers.filter_map(|follower| {
        if !follower.voter {
            *learner_gap_bytes += log.bytes_after(follower.matched);
        }
        let records = records_after(log, &progress, follower.matched)?;
        Some((follower.broker, records))
    });
    lags.collect()
}

/// The number of records that followed the given entry when the leader last checked replication
/// progress, if known.
fn records_after(log: &Arc<RaftLog>, progress: &Progress, matched: u64) -> Option<i64> {
    if matched >= progress.last_index {
        return Some(0);
    }
    let next = matched + 1;
    for _ in 0..COLD_MAX {
        match log.frames(next, next, 1) {
            Ok(FramesOutcome::Frames(frames)) => {
                let (header, _) = frames.first()?;
                return Some((progress.end_offset - header.base_offset).max(0));
            }
            Ok(FramesOutcome::Cold(cold)) => cold.run().ok()?,
            // The follower needs trimmed entries, so it lacks the whole log.
            Err(Error::IndexOutOfRange { .. }) if next < log.first_index() => {
                return Some((progress.end_offset - log.segments().log_start()).max(0));
            }
            Err(_) => return None,
        }
    }
    None
}
