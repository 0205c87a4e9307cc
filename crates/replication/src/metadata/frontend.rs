//! Validates and proposes metadata changes, and responds once they are committed and applied
//! locally.
//!
//! Changes are pipelined so that many callers share a sync: each change is validated against a
//! speculative copy of the metadata that includes all earlier proposals. A rejected proposal may
//! invalidate later proposals, so the copy is rebuilt from the committed metadata when the pipeline
//! is empty. Snapshots are also taken only when the pipeline is empty, from the committed metadata.
//! A change's outcome is always looked up by request ID in the committed metadata.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use timberline_base::api_errors;
use timberline_base::clock;
use timberline_consensus::{ConfigEntry, Member};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_runtime::sync::Mutex;
use timberline_state::access::AclIndex;
use timberline_state::metadata::plan::{self, Bounds, PRODUCER_IDS_RESERVED};
use timberline_state::metadata::role;
use timberline_state::metadata::table::{INDEX_UNKNOWN, Table};
use timberline_state::topic::config::Defaults;
use timberline_storage::{RaftLog, ReplicaId, Store};
use tokio::sync::{Notify, Semaphore, oneshot};
use uuid::Uuid;

use super::committed::Committed;
use super::snapshots;
use crate::leadership::Topology;
use crate::partition::Directory;
use crate::partition::METADATA;
use crate::partition::METADATA_REPLICA;
use crate::shard::{Shards, Work};

/// How often, and at which interval, accepting lost entries waits for an idle controller.
const ACCEPT_ATTEMPTS: usize = 50;
const ACCEPT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of concurrent changes; further changes wait. Well below `REQUESTS_REMEMBERED`,
/// the number of recent requests whose outcomes can be looked up.
const CHANGES_MAX: usize = 1024;
/// A change fails with TIMEOUT if its outcome is still unknown after this long.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Producer IDs are based on the time. Otherwise rolled-back or truncated metadata would reissue
/// IDs, and new batches would be taken for duplicates. The IDs still fit JSON's 53 bits.
pub const PRODUCER_IDS_PER_MS: i64 = 1000;
/// How long a call waits for the local metadata to reflect a change made by another broker.
const REVISION_TIMEOUT: Duration = Duration::from_secs(5);

/// The lowest producer ID that a cluster reserves at this time.
pub fn producer_id_floor() -> i64 {
    clock::now_ms().saturating_mul(PRODUCER_IDS_PER_MS)
}

/// The only interface for reading and changing the metadata.
pub struct Frontend {
    committed: Arc<Committed>,
    topology: Arc<Topology>,
    log: Arc<RaftLog>,
    shards: Arc<Shards>,
    directory: Arc<Directory>,
    pub bounds: Bounds,
    snapshot_commands: usize,
    pipeline: Mutex<Pipeline>,
    /// Signaled whenever a change completes.
    ended: Notify,
    slots: Semaphore,
    producer_ids: tokio::sync::Mutex<std::ops::Range<i64>>,
}

struct Pipeline {
    /// The speculative metadata: the committed metadata with all pending proposals applied.
    speculative: Table,
    in_progress: usize,
    /// Set when a proposal was rejected, which invalidates the speculative metadata until it is
    /// rebuilt.
    stale: bool,
    /// The term in which the speculative metadata was built. Other leaders may have proposed
    /// changes since.
    term: u64,
}

impl Frontend {
    pub fn new(
        committed: Arc<Committed>,
        topology: Arc<Topology>,
        log: Arc<RaftLog>,
        shards: Arc<Shards>,
        directory: Arc<Directory>,
        bounds: Bounds,
        snapshot_commands: u64,
    ) -> Arc<Frontend> {
        let ahead = committed.table.read().clone();
        Arc::new(Frontend {
            committed,
            topology,
            log,
            shards,
            directory,
            bounds,
            snapshot_commands: snapshot_commands as usize,
            pipeline: Mutex::new(Pipeline {
                speculative: ahead,
                in_progress: 0,
                stale: false,
                term: 0,
            }),
            ended: Notify::new(),
            slots: Semaphore::new(CHANGES_MAX),
            producer_ids: tokio::sync::Mutex::new(0..0),
        })
    }

    /// Pings the metadata thread.
    pub(crate) fn ping(&self, reply: oneshot::Sender<()>) {
        self.committed.ping(reply);
    }

    /// The committed cluster metadata. Hold the guard only briefly.
    pub fn table(&self) -> timberline_runtime::sync::RwLockReadGuard<'_, Table> {
        self.committed.table.read()
    }

    /// See [`Committed::admit`].
    pub fn admit(&self) {
        self.committed.admit();
    }

    /// Whether a check since startup has shown that this data directory is registered to this
    /// broker.
    pub fn is_admitted(&self) -> bool {
        self.committed.is_admitted()
    }

    /// See [`Committed::mark_possibly_stale`].
    pub fn mark_possibly_stale(&self, reason: &Arc<str>) {
        self.committed.mark_possibly_stale(Arc::clone(reason));
    }

    /// The defaults that apply to topics.
    pub fn defaults(&self) -> Arc<Defaults> {
        self.committed.defaults.load_full()
    }

    /// The committed feature level, without waiting for the table.
    pub fn feature_level(&self) -> u32 {
        self.committed
            .feature_level
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The committed ACLs.
    pub fn acls(&self) -> Arc<AclIndex> {
        self.committed.acls.load_full()
    }

    /// Subscribes to the revision of the committed metadata.
    pub fn revisions(&self) -> tokio::sync::watch::Receiver<u64> {
        self.committed.applied.subscribe()
    }

    /// Whether damage has destroyed commands, so that the table may lack topics or settings.
    pub fn lacks_entries(&self) -> bool {
        self.committed.lacks_entries.load(Ordering::Relaxed)
    }

    /// Whether this broker leads the metadata group and has committed in its term.
    pub fn is_controller(&self) -> bool {
        let leadership = self.topology.metadata_leadership();
        leadership.is_local && leadership.committed_in_term
    }

    /// Waits, up to a timeout, until the committed metadata reaches `revision`.
    pub async fn wait_for_revision(&self, revision: u64) {
        self.reaches_revision_within(revision, REVISION_TIMEOUT)
            .await;
    }

    /// Returns whether the committed metadata reaches this revision within the timeout.
    pub async fn reaches_revision_within(&self, revision: u64, timeout: Duration) -> bool {
        let mut applied = self.committed.applied.subscribe();
        let wait = applied.wait_for(|index| *index >= revision);
        matches!(tokio::time::timeout(timeout, wait).await, Ok(Ok(_)))
    }

    /// Deletes tombstoned replicas found at startup, if the metadata is confirmed to be current.
    pub async fn delete_obsolete(&self, store: &Store) {
        let current = self.topology.freshness().is_current();
        if !current || self.committed.quarantined.lock().is_empty() {
            return;
        }
        let (committed, store) = (Arc::clone(&self.committed), store.clone());
        let _ = timberline_runtime::spawn_blocking(move || committed.delete_obsolete(&store)).await;
    }

    /// Replicas on disk but not in the metadata. Empty without a controller, because the metadata
    /// may be stale.
    pub fn quarantined(&self) -> HashSet<ReplicaId> {
        match self.topology.metadata_leadership().leader {
            Some(_) => self.committed.quarantined.lock().clone(),
            None => HashSet::new(),
        }
    }

    /// Up to `max` of this broker's tombstones whose replicas are durably deleted.
    pub fn deleted_replicas(&self, store: &Store, max: usize) -> Vec<u64> {
        self.committed
            .deleted_replicas(self.topology.me(), store, max)
    }

    /// Whether the metadata log is long enough to be trimmed.
    pub fn is_long(&self) -> bool {
        snapshots::is_long(&self.log)
    }

    /// Number of replicas assigned to this broker that currently cannot participate in replication.
    pub fn waiting(&self) -> usize {
        self.committed.waiting.count()
    }

    /// The metadata group's voters. Holds both the old and the new set during a membership change.
    pub fn voters(&self) -> Vec<Vec<i32>> {
        let (_, payload) = self.log.last_membership();
        let Ok(entry) = ConfigEntry::decode(&payload) else {
            return Vec::new();
        };
        let brokers = |members: &[Member]| members.iter().map(|member| member.broker).collect();
        let membership = &entry.result;
        let groups = [&membership.voters, &membership.outgoing];
        let groups = groups.into_iter().filter(|group| !group.is_empty());
        groups.map(|group| brokers(group)).collect()
    }

    /// Returns the number of hosted partitions, and how many of them are missing acknowledged
    /// records.
    pub fn partition_counts(&self) -> (usize, usize) {
        let (mut hosted, mut damaged) = (0, 0);
        for topic in self.directory.topics() {
            for partition in topic.hosted() {
                hosted += 1;
                let log = &partition.log;
                damaged += usize::from(
                    !log.segments().quarantined().is_empty() || log.unverified().is_some(),
                );
            }
        }
        (hosted, damaged)
    }

    /// Plans a change on top of all pending proposals, proposes it, and waits until it is applied.
    /// Returns the affected topic. A request ID that was already applied is not planned again.
    ///
    /// # Errors
    /// Any error from `plan` or the log, or `TIMEOUT`, after which the outcome is unknown and the
    /// request may be retried.
    pub async fn change(
        self: &Arc<Self>,
        request_id: &str,
        plan: impl FnOnce(&Table) -> Result<Command, ApiError>,
    ) -> Result<Uuid, ApiError> {
        plan::check_request_id(request_id)?;
        let slot = self
            .slots
            .acquire()
            .await
            .map_err(|_| api_errors::task_ended())?;
        // Every change needs an ID, by which its outcome is looked up.
        let request = if request_id.is_empty() {
            Uuid::new_v4().to_string()
        } else {
            request_id.to_owned()
        };
        let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
        let work = self.attempt(&request, plan);
        let result = tokio::time::timeout_at(deadline, work).await;
        drop(slot);
        result.unwrap_or_else(|_| {
            Err(ApiError::new(
                Reason::Timeout,
                "the change was not committed in time; its outcome is unknown",
            ))
        })
    }

    async fn attempt(
        self: &Arc<Self>,
        request: &str,
        plan: impl FnOnce(&Table) -> Result<Command, ApiError>,
    ) -> Result<Uuid, ApiError> {
        let mut plan = Some(plan);
        loop {
            let leadership = self.topology.metadata_leadership();
            if !leadership.is_local || !leadership.committed_in_term {
                let (topic, number) = METADATA;
                return Err(self.topology.not_leader(topic, number, Some(leadership)));
            }
            if self.pipeline.lock().term != leadership.term {
                // Plans in a new term must build on everything committed in earlier terms.
                self.wait_for_revision(self.log.commit_index()).await;
                let mut pipeline = self.pipeline.lock();
                pipeline.stale |= pipeline.term != leadership.term;
                pipeline.term = leadership.term;
            }
            let ended = self.ended.notified();
            let reply = {
                let mut pipeline = self.pipeline.lock();
                let snapshot_due = self
                    .committed
                    .snapshots
                    .lock()
                    .is_due(self.snapshot_commands);
                let drained = pipeline.in_progress == 0;
                if drained && pipeline.stale {
                    pipeline.speculative = self.committed.table.read().clone();
                    pipeline.stale = false;
                }
                if drained && snapshot_due {
                    self.propose_snapshot(&mut pipeline, self.lacks_entries());
                }
                if !drained && (pipeline.stale || snapshot_due)
                    || pipeline.speculative.applied_request(request).is_some()
                {
                    if let Some(topic) = self.committed.table.read().applied_request(request) {
                        return Ok(topic);
                    }
                    None
                } else {
                    let Some(plan) = plan.take() else {
                        return Err(api_errors::task_ended());
                    };
                    let command = plan(&pipeline.speculative)?;
                    role::check_command(pipeline.speculative.role(), &command)?;
                    Some(self.propose(&mut pipeline, command, request)?)
                }
            };
            match reply {
                Some(reply) => return self.outcome(reply, request).await,
                // The same request is in progress, or the pipeline must drain. Check again when a
                // change completes.
                None => ended.await,
            }
        }
    }

    /// Applies the command to the speculative copy of the metadata and submits it to the log, so
    /// that both receive commands in the same order.
    fn propose(
        self: &Arc<Self>,
        pipeline: &mut Pipeline,
        command: Command,
        request: &str,
    ) -> Result<oneshot::Receiver<Result<u64, ApiError>>, ApiError> {
        let command = pb::MetadataCommand {
            command: Some(command),
            request_id: request.to_owned(),
        };
        pipeline
            .speculative
            .apply(INDEX_UNKNOWN, &command)
            .map_err(|reason| {
                ApiError::new(
                    Reason::Internal,
                    format!("the planned change cannot be applied: {reason}"),
                )
            })?;
        Ok(self.submit(pipeline, &command))
    }

    /// Takes a snapshot while the controller is idle, if it is worthwhile. Otherwise only a
    /// metadata change would trigger a snapshot, and every startup would replay the same commands.
    pub fn snapshot_if_idle(self: &Arc<Self>) {
        let mut pipeline = self.pipeline.lock();
        if self.is_idle(&pipeline) && self.committed.snapshots.lock().is_worthwhile(&self.log) {
            self.propose_snapshot(&mut pipeline, self.lacks_entries());
        }
    }

    fn is_idle(&self, pipeline: &Pipeline) -> bool {
        let leadership = self.topology.metadata_leadership();
        // The first change in a term ensures that all earlier entries are applied.
        leadership.is_local
            && leadership.committed_in_term
            && pipeline.term == leadership.term
            && pipeline.in_progress == 0
            && !pipeline.stale
    }

    /// Accepts the metadata as complete although entries were lost, which resumes retention.
    ///
    /// # Errors
    /// `NO_LEADER` if the controller does not become idle.
    pub async fn accept_lost_entries(self: &Arc<Self>) -> Result<(), ApiError> {
        let busy = || ApiError::new(Reason::NoLeader, "the controller is busy");
        // A change that fails still prepares the pipeline for this term.
        let _ = self.attempt("", |_| Err(busy())).await;
        for _ in 0..ACCEPT_ATTEMPTS {
            if !self.lacks_entries() {
                return Ok(());
            }
            {
                let mut pipeline = self.pipeline.lock();
                if self.is_idle(&pipeline) {
                    self.propose_snapshot(&mut pipeline, false);
                }
            }
            tokio::time::sleep(ACCEPT_INTERVAL).await;
        }
        Err(busy())
    }

    /// Proposes a snapshot of the committed metadata. No other proposals may be pending.
    fn propose_snapshot(self: &Arc<Self>, pipeline: &mut Pipeline, lacks_entries: bool) {
        self.committed.snapshots.lock().proposed();
        let snapshot = pb::MetadataImage {
            lacks_entries: Some(lacks_entries),
            ..self.committed.table.read().snapshot()
        };
        let snapshot = pb::MetadataCommand {
            command: Some(Command::Image(snapshot)),
            request_id: String::new(),
        };
        // Applying the broker's own snapshot should succeed. If it fails, the next change rebuilds
        // the speculative metadata.
        pipeline.stale |= pipeline
            .speculative
            .apply(INDEX_UNKNOWN, &snapshot)
            .is_err();
        drop(self.submit(pipeline, &snapshot));
    }

    /// Submits the command to the log. A separate task completes it even if the caller is
    /// cancelled.
    fn submit(
        self: &Arc<Self>,
        pipeline: &mut Pipeline,
        command: &pb::MetadataCommand,
    ) -> oneshot::Receiver<Result<u64, ApiError>> {
        let (reply, committed) = oneshot::channel();
        let (done, outcome) = oneshot::channel();
        self.shards.submit(
            METADATA_REPLICA,
            Work::Command {
                replica: METADATA_REPLICA,
                term: pipeline.term,
                payload: command.encode_to_vec().into(),
                reply,
            },
        );
        pipeline.in_progress += 1;
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let result = this.wait_until_applied(committed).await;
            {
                let mut pipeline = this.pipeline.lock();
                pipeline.in_progress -= 1;
                pipeline.stale |= result.is_err();
            }
            let _ = done.send(result);
            this.ended.notify_waiters();
        });
        outcome
    }

    /// Waits until the command is committed and applied to the local metadata.
    async fn wait_until_applied(
        &self,
        committed: oneshot::Receiver<crate::partition::Outcome>,
    ) -> Result<u64, ApiError> {
        let acked = committed
            .await
            .map_err(|_| api_errors::task_ended())?
            .map_err(|error| *error)?;
        let mut applied = self.committed.applied.subscribe();
        let wait = applied.wait_for(|index| *index >= acked.index);
        match tokio::time::timeout(CHANGE_TIMEOUT, wait).await {
            Ok(Ok(_)) => Ok(acked.index),
            _ => Err(api_errors::task_ended()),
        }
    }

    async fn outcome(
        &self,
        reply: oneshot::Receiver<Result<u64, ApiError>>,
        request: &str,
    ) -> Result<Uuid, ApiError> {
        reply.await.map_err(|_| api_errors::task_ended())??;
        self.table().applied_request(request).ok_or_else(|| {
            ApiError::new(
                Reason::Overloaded,
                "the change no longer applies because an earlier change was rejected; nothing was changed",
            )
            .with_retry_after(Duration::from_millis(100))
        })
    }

    /// Validates a change without applying it.
    ///
    /// # Errors
    /// Any error from `plan`.
    pub fn check_only(
        &self,
        plan: impl FnOnce(&Table) -> Result<Command, ApiError>,
    ) -> Result<(), ApiError> {
        let table = self.table();
        role::check_command(table.role(), &plan(&table)?)
    }

    /// Allocates an unused producer ID.
    ///
    /// # Errors
    /// Reserving a new range failed.
    pub async fn next_producer_id(self: &Arc<Self>) -> Result<i64, ApiError> {
        let mut ids = self.producer_ids.lock().await;
        let restored = self
            .table()
            .backup()
            .restored_from()
            .map(|from| from.fenced_below);
        if let Some(id) = ids.next().filter(|id| Some(*id) >= restored) {
            return Ok(id);
        }
        let (mut reserved, floor) = (0..0, producer_id_floor());
        let plan = |table: &Table| {
            let floor = floor + table.backup().producer_id_offset();
            let first = table.next_producer_id().max(floor);
            reserved = first..first + PRODUCER_IDS_RESERVED;
            Ok(Command::ReserveProducerIds(pb::ReserveProducerIds {
                next: reserved.end,
            }))
        };
        self.change("", plan).await?;
        *ids = reserved;
        ids.next().ok_or_else(api_errors::task_ended)
    }

    /// Grants the next epoch of a producer ID exclusively to this caller, or a new ID with epoch 0
    /// if the epochs are exhausted.
    ///
    /// # Errors
    /// Any error from [`plan::raise_epoch`] or from committing the change.
    pub async fn raise_epoch(
        self: &Arc<Self>,
        id: i64,
        epoch: i32,
    ) -> Result<(i64, i32), ApiError> {
        let possible = plan::raise_epoch(&self.table(), id, epoch)?.is_some();
        if !possible {
            return Ok((self.next_producer_id().await?, 0));
        }
        let plan = |table: &Table| {
            plan::raise_epoch(table, id, epoch)?.ok_or_else(|| {
                ApiError::new(
                    Reason::ProducerFenced,
                    format!("producer {id} has exhausted its epochs; request a new producer ID"),
                )
            })
        };
        self.change("", plan).await?;
        Ok((id, epoch + 1))
    }
}
