//! A log goes on as another replica of the same partition: its files, entries and state stay where they are, its replica id
//! is another one.
//!
//! One journal record of 17 bytes says so, in a cycle before anything that is told under the new id. Until that cycle is
//! synced a crash finds the log under the old id, afterwards under the new one; never under both, and never half of it.
//! Headers of files that it had keep the old id: no position in a live file is ever given new content.
//!
//! Not here: why. Who may take a log over from whom is the caller's.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Log, LogParts, LogState};
use crate::error::{Error, Result};
use crate::ids::{ReplicaId, ReplicaSpec};
use crate::shared::Queue;
use crate::store::Store;

impl Store {
    /// Makes the log of `old` that of `new`, which nobody had. What held the old one reads on and writes nothing any more.
    /// It is durable when the next entry or hard state of the new one is.
    ///
    /// # Errors
    /// [`Error::InUse`]: something of the log is on its way to the disk; retry when that is done. [`Error::Refused`] for an
    /// id that exists, for one that does not, and for a log that can't prove what it has. [`Error::Poisoned`].
    pub fn rename_replica(&self, old: ReplicaId, new: ReplicaId) -> Result<Arc<Log>> {
        self.shared().check_poison()?;
        // A checkpoint sees either the one or the other.
        let mut logs = self.inner.logs.write();
        if logs.contains_key(&new) {
            return Err(Error::Refused(format!("replica {new} exists")));
        }
        let log = logs.get(&old);
        let log = log.ok_or_else(|| Error::Refused(format!("there is no replica {old}")))?;
        let renamed = log.hand_on(new)?;
        logs.remove(&old);
        logs.insert(new, renamed.clone());
        drop(logs);
        renamed.with_state(|state, _| renamed.enqueue(state));
        self.shared().compactors.notify();
        Ok(renamed)
    }
}

impl Log {
    /// The same log under another id. This one is removed then, and keeps its row for a checkpoint that has begun.
    fn hand_on(self: &Arc<Self>, new: ReplicaId) -> Result<Arc<Log>> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        if let Some(why) = &state.unproven {
            return Err(Error::Refused(why.clone()));
        }
        let mut queue = self.shared.queue.lock();
        let mine = |log: &Arc<Log>| Arc::ptr_eq(log, self);
        let seals = queue.seals.iter().chain(&queue.refused_seals);
        let seals = seals.filter(|seal| mine(&seal.log)).count();
        let staging = self.staging.load(Ordering::Acquire);
        if staging || seals != state.sealing.len() || !state.is_settled() {
            let what = format!("the log of replica {}", self.spec.replica);
            return Err(Error::InUse { what });
        }
        let parts = LogParts {
            hard: state.hard,
            unborn: false,
            tail: state.tail,
            // Files of the old id get no entries of the new one.
            tail_closed: true,
            may_reopen: false,
            log_start: self.log_start(),
            committed: state.committed,
            entries: std::mem::take(&mut state.entries),
            producers: state.producers.clone(),
            producers_committed: state.producers_committed.clone(),
            terms: state.terms.clone(),
            memberships: state.memberships.clone(),
            unproven: None,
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
            refused_seals,
            ..
        } = &mut *queue;
        let seals = seals.iter_mut().chain(refused_seals);
        for seal in seals.filter(|seal| mine(&seal.log)) {
            seal.log = log.clone();
        }
        state.removed = true;
        Ok(log)
    }
}

impl LogState {
    /// Nothing waits for a cycle or a sync.
    fn is_settled(&self) -> bool {
        let nothing_new = self.pending.is_empty() && self.new_files.is_empty();
        let nothing_under_way =
            self.marks.is_empty() && self.complete.is_empty() && self.install.is_none();
        let told = self.durable == self.tail.index && self.hard_durable == self.hard_version;
        nothing_new && nothing_under_way && told && !self.unborn && self.renamed_from.is_none()
    }
}
