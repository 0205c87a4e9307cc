//! Applies committed metadata entries and reconciles the local logs with the cluster metadata.
//!
//! Runs on one thread. Only the backend creates and deletes replicas.
//!
//! - `host`: local replicas. `jump`: skipping missing entries with a snapshot. `injected`: bugs
//!   that the simulator must find.

mod host;
pub(super) mod injected;
mod jump;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use prost::Message;
use timberline_base::error::Error;
use timberline_base::events::MetadataBaseline;
use timberline_consensus::{NodeId, Timing};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_state::access::AclIndex;
use timberline_state::metadata::table::{Boot, Effect, Rejected, Topic};
use timberline_state::topic::config::Defaults;
use timberline_storage::{EntryKind, EntryRef, RaftLog, ReplicaId, Store};

use self::injected::Bug;
use super::committed::{Committed, delete_replica};
use super::group::{open_group, trust};
use super::restore;
use super::snapshots;
use super::waiting::RETRY_INTERVAL;
use crate::leadership::Topology;
use crate::partition::{Directory, METADATA_REPLICA, Partition};
use crate::shard::{LogGroup, OnCommit, Shards, Work};
use uuid::Uuid;

/// Starts and stops replicas.
pub trait ReplicaHost: Send + Sync {
    /// Starts a replica. `on_commit` receives its commit index.
    fn adopt(&self, group: LogGroup, partition: &Arc<Partition>, on_commit: Option<OnCommit>);

    /// Stops a replica and runs `then` after its last append. Drops `then` if the broker is
    /// shutting down.
    fn release(&self, replica: ReplicaId, then: Box<dyn FnOnce() + Send>);
}

impl ReplicaHost for Shards {
    fn adopt(&self, group: LogGroup, partition: &Arc<Partition>, on_commit: Option<OnCommit>) {
        let work = Work::Adopt {
            group: Box::new(group),
            partition: Arc::clone(partition),
            on_commit,
        };
        self.submit(partition.replica, work);
    }

    fn release(&self, replica: ReplicaId, then: Box<dyn FnOnce() + Send>) {
        self.submit(replica, Work::Release { replica, then });
    }
}

/// The metadata backend, before it is moved to its thread.
pub struct Backend {
    pub broker_id: i32,
    pub log: Arc<RaftLog>,
    pub store: Store,
    pub committed: Arc<Committed>,
    pub directory: Arc<Directory>,
    pub shards: Arc<dyn ReplicaHost>,
    pub topology: Arc<Topology>,
    /// Whether the cluster has, or may have, other brokers.
    pub has_peers: bool,
    pub timing: Timing,
    /// Those of this broker's file.
    pub defaults: Defaults,
    pub producer_expiry_ms: u64,
    /// Index of the next entry to apply.
    pub next_index: u64,
    /// Entries were skipped, so the next snapshot contains unapplied changes.
    pub skipped_entries: bool,
    /// The local metadata replica, until it joins its Raft group.
    pub joining: Option<Joining>,
    /// Whether replicas may be created ([`Committed::admit`]).
    pub is_admitted: bool,
    /// Missing replicas that may have existed in this directory before.
    pub possible_loss: Option<PossiblyLost>,
    pub injected_bug: Option<Bug>,
}

/// Replicas that the directory should have, and may have lost.
pub struct PossiblyLost {
    reason: Arc<str>,
    /// Replicas with this ID or higher are new.
    below: u64,
}

/// The local metadata replica and its node ID in the Raft group.
pub struct Joining {
    pub node: NodeId,
    pub partition: Arc<Partition>,
}

impl Backend {
    /// Replays the metadata log and reconciles the local logs with it. `found` lists the other
    /// replicas on disk.
    ///
    /// # Errors
    /// [`Error::Metadata`] if the log cannot be decoded, in which case nothing is served or
    /// deleted. If damage makes the rest of the log unreadable, that part is fetched from other
    /// brokers.
    pub fn recover(&mut self, found: Vec<Arc<RaftLog>>) -> Result<(), Error> {
        self.update_defaults();
        if self.is_only_member() {
            // The only voter is a majority, so every recovered entry is committed.
            self.log.commit_to(self.log.last_index());
        }
        let replayed = match snapshots::replay_start(&self.log)? {
            1 => self.replay(false),
            snapshot => self.replay_from(snapshot, false),
        };
        if !self.committed.waiting.record_replay(&replayed)
            && !matches!(&replayed, Err(error) if jump::is_missing(error))
        {
            return replayed;
        }
        let mut on_disk: HashMap<ReplicaId, Arc<RaftLog>> = found
            .into_iter()
            .map(|log| (log.spec().replica, log))
            .collect();
        self.restore_lost_partitions(&on_disk)?;
        for topic in self.topics() {
            self.host(&topic, &mut on_disk);
        }
        self.quarantine_unknown(&on_disk);
        self.topology
            .set_uncommitted_boots(self.uncommitted_boots());
        self.publish();
        Ok(())
    }

    /// Collects the broker starts recorded in entries that are not known to be committed. The
    /// starts happened even if the entries never commit. They allow rejecting a rolled-back
    /// directory before its vote elects a leader that lacks the lost entries.
    fn uncommitted_boots(&self) -> BTreeMap<i32, (Uuid, Boot)> {
        let mut table = self.committed.table.read().clone();
        let read = self.log.replay_uncommitted(|entry| {
            if entry.kind == EntryKind::Command
                && let Ok(command) = pb::MetadataCommand::decode(entry.payload)
            {
                // Ignore commands that do not apply.
                let _ = table.apply(entry.index, &command);
            }
            Ok(())
        });
        if let Err(error) = read {
            tracing::warn!(%error, "the end of the metadata log cannot be read yet");
        }
        let brokers = table.brokers().iter();
        brokers
            .map(|(id, broker)| (*id, (broker.directory, broker.boot)))
            .collect()
    }

    /// Restores partitions that were lost from the cluster metadata through damage, if no peer has
    /// the metadata.
    fn restore_lost_partitions(
        &mut self,
        on_disk: &HashMap<ReplicaId, Arc<RaftLog>>,
    ) -> Result<(), Error> {
        if self.log.broken().is_some() {
            return Ok(());
        }
        // The snapshot must record the loss, because the next start does not see it again.
        let is_end_lost = self.committed.stale_reason().is_some() && self.is_alone();
        if is_end_lost {
            self.mark_entries_lost();
        }
        let snapshot = {
            let table = self.committed.table.read();
            // A newly bootstrapped metadata log lists no brokers.
            let is_lossy =
                table.brokers().is_empty() || self.committed.lacks_entries.load(Ordering::Relaxed);
            match is_lossy && self.is_only_member() {
                true => restore::rebuild_snapshot(&table, on_disk, self.broker_id, is_end_lost),
                false => None,
            }
        };
        let Some(mut snapshot) = snapshot else {
            return Ok(());
        };
        snapshot.lacks_entries = Some(self.committed.lacks_entries.load(Ordering::Relaxed));
        trust(&self.log);
        let command = pb::MetadataCommand {
            command: Some(Command::Image(snapshot)),
            request_id: String::new(),
        };
        let term = self.log.hard_state().term.max(self.log.last_term()).max(1);
        let time_ms = self.log.last_append_time_ms();
        let payload = command.encode_to_vec().into();
        let appended = self
            .log
            .append(term, EntryKind::Command, payload, time_ms)?;
        self.log.commit_to(appended.index);
        self.replay(false)
    }

    /// Quarantines replicas that belong to no known topic. The local metadata may be stale after a
    /// crash, so deletion and reporting wait until it is verified to be current
    /// ([`Committed::delete_obsolete`]).
    fn quarantine_unknown(&self, on_disk: &HashMap<ReplicaId, Arc<RaftLog>>) {
        for (replica, log) in on_disk {
            let spec = log.spec();
            tracing::debug!(%replica, topic = %spec.topic, partition = spec.partition,
                "a replica on disk is not in the metadata yet");
            self.committed.quarantined.lock().insert(*replica);
        }
        if self.has(Bug::DeleteUnknown) {
            for replica in on_disk.keys() {
                delete_replica(&self.store, &self.committed, *replica);
            }
        }
    }

    /// Creates missing replicas once this broker's assignment is known.
    pub(super) fn create_missing(&mut self) {
        if self.is_admitted || !self.committed.is_admitted() {
            return;
        }
        self.is_admitted = true;
        let below = self.committed.table.read().next_replica_id();
        let stale_reason = self.committed.stale_reason();
        self.possible_loss = stale_reason.map(|cause| PossiblyLost {
            reason: cause,
            below,
        });
        self.host_all();
    }

    /// Runs until [`Committed::stop`] is called, regardless of errors.
    pub fn run(mut self) {
        let mut followed = MetadataBaseline::of(&self.committed.table.read());
        let mut next = match self.committed.waiting.is_replay_ok() {
            true => self.next_index,
            false => u64::MAX,
        };
        let mut again_at = Instant::now() + RETRY_INTERVAL;
        loop {
            let is_whole = next == self.next_index
                && self.joining.is_none()
                && self.committed.waiting.count() == 0;
            let until = (!is_whole).then_some(again_at);
            if !self.committed.wait(next, self.is_admitted, until) {
                return;
            }
            self.create_missing();
            if again_at <= Instant::now() {
                self.retry_pending();
                again_at = Instant::now() + RETRY_INTERVAL;
            }
            // A failed entry blocks all later ones, so new commits do not trigger a retry.
            next = match self.apply_committed() {
                true => self.next_index,
                false => u64::MAX,
            };
            followed.record_changes(&self.committed.table.read(), self.topology.events());
            self.publish();
        }
    }

    /// Retries pending work.
    pub(super) fn retry_pending(&mut self) {
        self.join();
        self.host_waiting();
    }

    /// Applies committed entries and their local effects. Returns whether all were applied.
    pub(super) fn apply_committed(&mut self) -> bool {
        let gave_up = !self.committed.waiting.is_replay_ok() && self.has(Bug::GiveUp);
        let replayed = match gave_up {
            true => return false,
            false => self.replay_or_jump(),
        };
        self.trim_if_needed();
        self.committed.waiting.record_replay(&replayed)
    }

    fn has(&self, bug: Bug) -> bool {
        bug.is_injected(self.injected_bug)
    }

    fn topics(&self) -> Vec<Arc<Topic>> {
        self.committed.table.read().topics().cloned().collect()
    }

    fn host_all(&self) {
        for topic in self.topics() {
            self.host(&topic, &mut HashMap::new());
        }
    }

    /// Adds the metadata replica to its Raft group, if its log is verified.
    pub fn join(&mut self) {
        let Some(joining) = &self.joining else { return };
        if self.is_alone() {
            trust(&self.log);
        }
        let opened = open_group(&self.log, joining.node, self.timing);
        let mut group = match opened {
            Ok(group) => group,
            Err(error) => {
                let (topic, number) = (joining.partition.topic, joining.partition.number);
                let waiting = &self.committed.waiting;
                return waiting.record_open_failure(topic, number, METADATA_REPLICA, &error);
            }
        };
        let membership = group.membership();
        let first = membership.voters.first();
        if self.log.last_index() <= 1 && first.is_some_and(|first| first.node == joining.node) {
            group.bootstrap();
        }
        let partition = &joining.partition;
        self.committed
            .waiting
            .opened(partition.topic, partition.number);
        let follow = Arc::clone(&self.committed);
        let on_commit: OnCommit = Arc::new(move |index| follow.committed(index));
        self.shards.adopt(group, partition, Some(on_commit));
        self.joining = None;
    }

    /// Retries replicas that could not be opened.
    fn host_waiting(&self) {
        for id in self.committed.waiting.topics() {
            let topic = self.committed.table.read().topic(id).cloned();
            match topic {
                Some(topic) => self.host(&topic, &mut HashMap::new()),
                None => self.committed.waiting.remove_topic(id),
            }
        }
    }

    pub(super) fn publish(&self) {
        let (access, inherited) = {
            let table = self.committed.table.read();
            self.topology.set_brokers(table.brokers());
            self.topology.role.store(Arc::clone(table.role()));
            (self.committed.feature_level)
                .store(table.feature_level(), std::sync::atomic::Ordering::Relaxed);
            (
                Arc::clone(table.access()),
                Arc::clone(table.inherited_acls()),
            )
        };
        let known = self.committed.acls.load();
        if !Arc::ptr_eq(known.access(), &access) || !Arc::ptr_eq(known.inherited(), &inherited) {
            let index = AclIndex::of(&access).inheriting(&inherited);
            self.committed.acls.store(Arc::new(index));
        }
        self.committed.applied.send_replace(self.next_index - 1);
    }

    /// Applies committed entries to the cluster metadata. With `reconcile`, also updates the local
    /// logs to match.
    fn replay(&mut self, reconcile: bool) -> Result<(), Error> {
        let commit = self.log.commit_index();
        if self.next_index > commit {
            return Ok(());
        }
        let log = Arc::clone(&self.log);
        let mut failed = None;
        let from = self.next_index;
        let mut next_index = from;
        let each = |entry: EntryRef| {
            if entry.kind == EntryKind::Command {
                let result = self.apply(entry.index, entry.payload);
                match result {
                    Ok(Some(effect)) if reconcile => self.reconcile(effect),
                    Ok(_) => {}
                    Err(error) => {
                        // This error only aborts the replay; the real error is returned separately.
                        let cause = timberline_storage::Error::Refused(error.to_string());
                        failed = Some(error);
                        return Err(cause);
                    }
                }
            }
            next_index = entry.index + 1;
            Ok(())
        };
        // Without peers to repair from, apply everything that is readable.
        let replayed = match self.is_alone() {
            true => log.replay_readable(from.max(log.first_stored_index()), each),
            false => log.replay(from, each).map(|()| true),
        };
        self.next_index = next_index;
        if let Some(error) = failed {
            return Err(error);
        }
        if !replayed? {
            self.mark_entries_lost();
        }
        self.next_index = self.next_index.max(commit + 1);
        Ok(())
    }

    /// Records that entries were permanently lost, now or before the last snapshot.
    fn mark_entries_lost(&self) {
        if !self.committed.lacks_entries.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "entries of the metadata log are damaged or may be lost, and no other broker has them: topics may be missing or outdated, and retention deletes nothing"
            );
        }
    }

    fn is_all_readable(&self) -> Result<bool, Error> {
        let first = self.log.first_stored_index();
        Ok(self.log.replay_readable(first, |_| Ok(()))?)
    }

    /// Applies a change of the cluster's defaults to all topics.
    fn update_defaults(&self) {
        let defaults = (self.committed.table.read().topic_defaults()).with_file(&self.defaults);
        if **self.committed.defaults.load() != defaults {
            self.committed.defaults.store(Arc::new(defaults));
            self.topics().iter().for_each(|topic| self.configure(topic));
        }
    }

    /// Applies one command. A command that is invalid in the current state has no effect.
    fn apply(&self, index: u64, payload: Bytes) -> Result<Option<Effect>, Error> {
        let bytes = payload.len();
        let command = pb::MetadataCommand::decode(payload)
            .map_err(|error| Error::Metadata(format!("entry {index}: {error}")))?;
        if let Some(Command::Image(snapshot)) = &command.command {
            let lacks = match snapshot.lacks_entries {
                Some(lacks) => lacks,
                // Snapshots from older versions lack this flag, so any damage to the log counts as
                // lost entries.
                None => self.is_alone() && !self.is_all_readable()?,
            };
            if lacks {
                self.mark_entries_lost();
            } else if snapshot.lacks_entries.is_some()
                && self.committed.lacks_entries.swap(false, Ordering::Relaxed)
            {
                // An operator has resumed retention.
                self.topics().iter().for_each(|topic| self.configure(topic));
            }
        }
        let applied = self.committed.table.write().apply(index, &command);
        if let Some(Command::RegisterBroker(_) | Command::SetTopicDefaults(_) | Command::Image(_)) =
            &command.command
        {
            self.update_defaults();
        }
        let is_snapshot = applied == Ok(Effect::Replaced);
        self.committed
            .snapshots
            .lock()
            .record_entry(index, bytes, is_snapshot);
        match applied {
            Ok(effect) => Ok(Some(effect)),
            Err(Rejected::UnknownKind) => Err(Error::Metadata(format!(
                "entry {index} is of a kind this version does not know; run the newer version"
            ))),
            Err(why) => {
                tracing::debug!(index, %why, "a metadata command had no effect");
                Ok(None)
            }
        }
    }

    fn reconcile(&self, effect: Effect) {
        match effect {
            Effect::None => {}
            Effect::Replaced if self.skipped_entries => self.reconcile_all_replicas(),
            // A snapshot may include changes that this broker never saw: stop retired replicas and
            // create newly assigned ones.
            Effect::Replaced => {
                self.retire_unknown();
                self.host_all();
            }
            Effect::Recovered {
                topic,
                partition,
                retired,
            } => {
                for replica in retired
                    .iter()
                    .filter(|entry| entry.broker == self.broker_id)
                {
                    self.retire(&topic, partition, ReplicaId(replica.id));
                }
                self.host(&topic, &mut HashMap::new());
            }
            Effect::Broker { lost, .. } => {
                for topic in lost {
                    self.host(&topic, &mut HashMap::new());
                }
            }
            Effect::Replicas {
                topic,
                partition,
                tombstoned: buried,
            } => {
                for replica in buried.iter().filter(|entry| entry.broker == self.broker_id) {
                    self.release(&topic, partition, ReplicaId(replica.id));
                }
                self.host(&topic, &mut HashMap::new());
            }
            Effect::Grown(topic) => self.host(&topic, &mut HashMap::new()),
            Effect::Restored { replaced, topics } => {
                replaced.iter().for_each(|topic| self.drop_topic(topic));
                for topic in topics {
                    self.host(&topic, &mut HashMap::new());
                    self.configure(&topic);
                }
            }
            Effect::Configured(topic) => self.configure(&topic),
            Effect::Deleted(topic) => self.drop_topic(&topic),
        }
    }
}
