//! Reassigns a log to a new replica ID of the same partition, preserving its segments and state.
//!
//! A 17-byte journal record, written before any record with the new ID, makes the rename atomic
//! across crashes. Existing segment headers keep the old ID, because live segments are never
//! overwritten. The caller decides when a rename is allowed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{LogParts, RaftLog};
use crate::error::{Error, Result};
use crate::ids::{ReplicaId, ReplicaSpec};
use crate::raft::scheduler::Queue;

impl RaftLog {
    /// Creates the log with the new ID. The old log is marked as removed, but still provides its
    /// state to a checkpoint in progress.
    pub(crate) fn transfer_to(self: &Arc<Self>, new: ReplicaId) -> Result<Arc<RaftLog>> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        if let Some(reason) = &state.unverified {
            return Err(Error::Refused(reason.clone()));
        }
        let mut queue = self.scheduler.queue.lock();
        let is_this_log = |log: &Arc<RaftLog>| Arc::ptr_eq(log, self);
        let seals = queue.seals.iter().chain(&queue.deferred_seals);
        let seals = seals.filter(|seal| is_this_log(&seal.log)).count();
        let staging = self.staging.load(Ordering::Acquire);
        if staging
            || seals != state.seals.sealing.len()
            || !state.seals.complete.is_empty()
            || !state.unsynced.is_flushed(state.tail.index)
        {
            let what = format!("the log of replica {}", self.spec.replica);
            return Err(Error::InUse { what });
        }
        let parts = LogParts {
            hard: state.hard,
            create_pending: false,
            tail: state.tail,
            // New entries must not go into segments that carry the old ID.
            tail_closed: true,
            may_reopen: false,
            log_start: self.segments().log_start(),
            committed: state.committed,
            entries: std::mem::take(&mut state.entries),
            producers: state.producers.clone(),
            terms: state.terms.clone(),
            memberships: state.memberships.clone(),
            unverified: None,
            files: self.segments.read().clone(),
            compaction: self.compaction(),
            tier: self.tier(),
            dead: std::mem::take(&mut state.dead),
            broken: None,
        };
        let spec = ReplicaSpec {
            replica: new,
            ..self.spec
        };
        let config = (*self.config()).clone();
        let log = Arc::new(RaftLog::new(
            &self.shared,
            &self.scheduler,
            spec,
            config,
            parts,
        ));
        {
            let mut fresh = log.state.lock();
            fresh.unsynced.commit_durable = state.unsynced.commit_durable;
            fresh.unsynced.renamed_from = Some(self.spec.replica);
            fresh.seals.sealing = std::mem::take(&mut state.seals.sealing);
            fresh.seals.sealed = state.seals.sealed.take();
            fresh.ages = state.ages;
            fresh.active_since_ms = state.active_since_ms;
        }
        let Queue {
            seals,
            deferred_seals: refused_seals,
            ..
        } = &mut *queue;
        let seals = seals.iter_mut().chain(refused_seals);
        for seal in seals.filter(|seal| is_this_log(&seal.log)) {
            seal.log = log.clone();
        }
        state.removed = true;
        Ok(log)
    }
}
