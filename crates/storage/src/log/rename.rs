//! Reassigns a log to a new replica ID of the same partition, preserving its segments and state.
//!
//! A 17-byte journal record, written before any record with the new ID, makes the rename atomic
//! across crashes. Existing segment headers keep the old ID, because live segments are never
//! overwritten. The caller decides when a rename is allowed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Log, LogParts, LogState};
use crate::error::{Error, Result};
use crate::ids::{ReplicaId, ReplicaSpec};
use crate::shared::Queue;
use crate::store::Store;

impl Store {
    /// Reassigns the log of `old` to the unused ID `new`. Handles to the old log become read-only.
    /// The rename is durable with the new log's next entry or hard state.
    ///
    /// # Errors
    /// [`Error::InUse`] while writes are in flight; retry later. [`Error::Refused`] if `new`
    /// exists, `old` does not, or the log is unverified. [`Error::Poisoned`].
    pub fn rename_replica(&self, old: ReplicaId, new: ReplicaId) -> Result<Arc<Log>> {
        self.shared().check_poison()?;
        // The lock ensures that a checkpoint sees exactly one of the two IDs.
        let mut logs = self.inner.logs.write();
        if logs.contains_key(&new) {
            return Err(Error::Refused(format!("replica {new} exists")));
        }
        let log = logs.get(&old);
        let log = log.ok_or_else(|| Error::Refused(format!("there is no replica {old}")))?;
        let renamed = log.transfer_to(new)?;
        logs.remove(&old);
        logs.insert(new, renamed.clone());
        drop(logs);
        renamed.with_state(|state, _| renamed.enqueue(state));
        self.shared().compactors.notify();
        Ok(renamed)
    }
}

impl Log {
    /// Creates the log with the new ID. The old log is marked as removed, but still provides its
    /// state to a checkpoint in progress.
    fn transfer_to(self: &Arc<Self>, new: ReplicaId) -> Result<Arc<Log>> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        if let Some(reason) = &state.unverified {
            return Err(Error::Refused(reason.clone()));
        }
        let mut queue = self.shared.queue.lock();
        let is_this_log = |log: &Arc<Log>| Arc::ptr_eq(log, self);
        let seals = queue.seals.iter().chain(&queue.deferred_seals);
        let seals = seals.filter(|seal| is_this_log(&seal.log)).count();
        let staging = self.staging.load(Ordering::Acquire);
        if staging || seals != state.sealing.len() || !state.is_flushed() {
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
            log_start: self.log_start(),
            committed: state.committed,
            entries: std::mem::take(&mut state.entries),
            producers: state.producers.clone(),
            producers_committed: state.producers_committed.clone(),
            terms: state.terms.clone(),
            memberships: state.memberships.clone(),
            unverified: None,
            files: self.files.read().clone(),
            compaction: self.compaction(),
            dead: std::mem::take(&mut state.dead),
            broken: None,
        };
        let spec = ReplicaSpec {
            replica: new,
            ..self.spec
        };
        let config = (*self.config()).clone();
        let log = Arc::new(Log::new(self.shared.clone(), spec, config, parts));
        {
            let mut fresh = log.state.lock();
            fresh.commit_durable = state.commit_durable;
            fresh.renamed_from = Some(self.spec.replica);
            fresh.sealing = std::mem::take(&mut state.sealing);
            fresh.sealed = state.sealed.take();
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

impl LogState {
    /// Whether nothing is waiting for a group commit or sync.
    fn is_flushed(&self) -> bool {
        let nothing_new = self.pending.is_empty() && self.new_files.is_empty();
        let nothing_in_flight =
            self.pending_syncs.is_empty() && self.complete.is_empty() && self.install.is_none();
        let durable = self.durable == self.tail.index && self.hard_durable == self.hard_version;
        nothing_new
            && nothing_in_flight
            && durable
            && !self.create_pending
            && self.renamed_from.is_none()
    }
}
