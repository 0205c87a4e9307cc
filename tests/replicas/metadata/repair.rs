//! Repairs damaged logs from another broker's copy, as real brokers do over the network.

use std::sync::Arc;

use timberline_storage::{Error, RaftLog, Store, check_file, repair_gap, verify_repaired};

use crate::checker::Check;
use crate::lifecycle::settle;
use crate::replicas::read_frames;
use crate::stats::Stats;

/// Finds a complete log of the same partition on another broker.
pub(super) fn whole(others: &[Arc<RaftLog>], log: &RaftLog, all: u64) -> Option<Arc<RaftLog>> {
    let is_whole = |other: &&Arc<RaftLog>| {
        let (one, two) = (other.spec(), log.spec());
        (one.topic, one.partition) == (two.topic, two.partition)
            && other.last_index() >= all
            && other.unverified().is_none()
            && other.broken().is_none()
            && other.segments().quarantined().is_empty()
    };
    others.iter().find(is_whole).cloned()
}

/// Returns the number of missing entries, or `None` if the source has trimmed some of them.
pub(super) fn repair(store: &Store, log: &Arc<RaftLog>, from: &Arc<RaftLog>) -> Check<Option<u64>> {
    let failed = |error: Error| format!("mending {}: {error}", log.spec().replica);
    let first = from.first_index();
    let frames =
        |first, last| read_frames(from, first, last, &mut Stats::default()).map_err(failed);
    let mut missing = 0;
    if log.broken().is_some() {
        if log.last_index() + 1 < first {
            return Ok(None);
        }
        let mut cut = false;
        while log.last_index() < from.last_index() {
            for (header, payload) in frames(log.last_index() + 1, from.last_index())? {
                match log.refill(&header, payload) {
                    Ok(()) => missing += 1,
                    Err(Error::Diverged { .. } | Error::Refused(_)) if !cut => {
                        cut = true;
                        log.drop_uncommitted().map_err(failed)?;
                        break;
                    }
                    Err(error) => return Err(failed(error)),
                }
            }
        }
        settle(store)?;
        log.finish_refill();
    }
    for file in log.segments().file_ids() {
        for mut gap in check_file(log, file, |_| {}).map_err(failed)? {
            if gap.from() < first {
                return Ok(None);
            }
            missing += gap.to() + 1 - gap.from();
            let frames = frames(gap.from(), gap.to())?;
            repair_gap(log, &mut gap, &frames, from.commit_index()).map_err(failed)?;
        }
        // A file check that finds no errors clears the recorded damage.
        check_file(log, file, |_| {}).map_err(failed)?;
    }
    if log.unverified().is_some() && !verify_repaired(log).map_err(failed)? {
        return Err(format!("{} can't be proven", log.spec().replica));
    }
    Ok(Some(missing))
}
