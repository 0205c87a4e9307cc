//! The queue coordinator's part of the coordinator task.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::internal as pb;
use timberline_state::machine::{Now, Runner, StateMachine};
use timberline_state::metadata::plan::QUEUE_OPERATIONS_LEVEL;
use timberline_state::queues::coordinator::{Call, Effect, Input, ShareGroups};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::coordinators::{MemoryUse, QUEUES_TOPIC, QueueCoordinators};
use crate::coordinator::renewed_ids;
use crate::coordinator::{
    Driver, Envelope, Handle, Host, Replay, Running, Service, StateMachineTopic,
};

/// Interval between searches for deleted topics.
const CLEANUP_INTERVAL_MS: u64 = 5_000;
/// Interval between estimates of the coordinator's memory.
const MEASURE_INTERVAL_MS: u64 = 100;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The queues of one partition while its log is being read.
pub(super) struct QueueReplay {
    state: ShareGroups,
    bytes: u64,
    /// Why records were first skipped.
    flaw: Option<&'static str>,
    is_restored: bool,
}

impl Replay for QueueReplay {
    fn apply(&mut self, record: &[u8]) {
        self.bytes += record.len() as u64;
        if let Err(cause) = self.state.replay(record) {
            self.skip(cause);
        }
    }

    fn skip(&mut self, cause: &'static str) {
        self.state.replay_loss();
        self.flaw.get_or_insert(cause);
    }

    fn restored(&mut self, restore: &pb::TopicRestore, now_ms: i64) {
        self.is_restored = true;
        self.state.replay_restore(now_ms);
        self.state.renew_topics(&renewed_ids(restore));
    }
}

pub(super) struct QueueService {
    shared: Arc<QueueCoordinators>,
    handle: Handle<ShareGroups>,
    calls: HashMap<Call, oneshot::Sender<pb::QueueReply>>,
    memory: MemoryUse,
    measure_ms: u64,
    cleanup_ms: u64,
}

impl QueueService {
    /// Removes the state of topics that current metadata does not have.
    fn clean_up(&self, groups: &ShareGroups) {
        let mut unknown = groups.unknown_topics();
        if unknown.is_empty() {
            return;
        }
        let (controller, handle) = (
            Arc::clone(&self.shared.host.controller),
            self.handle.clone(),
        );
        tokio::spawn(async move {
            if controller.confirm(CONFIRM_TIMEOUT).await.is_ok() {
                unknown.retain(|id| {
                    controller
                        .metadata
                        .table()
                        .topic(Uuid::from_u128(id.0))
                        .is_none()
                });
                handle.notify(Input::TopicsDeleted(unknown)).await;
            }
        });
    }
}

impl Service for QueueService {
    type Shared = QueueCoordinators;
    type Machine = ShareGroups;
    type Replay = QueueReplay;
    const TOPIC: StateMachineTopic = QUEUES_TOPIC;

    fn host(shared: &QueueCoordinators) -> &Arc<Host> {
        &shared.host
    }

    fn running(shared: &QueueCoordinators) -> &Running<ShareGroups> {
        &shared.running
    }

    fn begin_replay(shared: &QueueCoordinators, _: i32) -> QueueReplay {
        QueueReplay {
            state: ShareGroups::new(shared.retention_ms),
            bytes: 0,
            flaw: None,
            is_restored: false,
        }
    }

    fn start(
        shared: &Arc<QueueCoordinators>,
        partition: i32,
        replay: QueueReplay,
        handle: Handle<ShareGroups>,
        now: Now,
    ) -> (QueueService, Runner<ShareGroups>) {
        let mut state = replay.state;
        state.reset_timeouts(now);
        let mut snapshot_bytes = 0;
        state.snapshot(&mut |record| snapshot_bytes += record.len() as u64);
        let since_snapshot = replay.bytes.saturating_sub(snapshot_bytes);
        let mut runner = Runner::new(state, since_snapshot, snapshot_bytes);
        if let Some(cause) = replay.flaw {
            tracing::warn!(
                partition,
                cause,
                "skipped records of the queues' log; some finished records will be delivered again"
            );
        }
        if replay.flaw.is_some() || replay.is_restored {
            runner.force_snapshot();
        }
        let service = QueueService {
            shared: Arc::clone(shared),
            handle,
            calls: HashMap::new(),
            memory: MemoryUse::of_state(shared),
            measure_ms: 0,
            cleanup_ms: 0,
        };
        (service, runner)
    }

    fn has_timeouts(groups: &ShareGroups) -> bool {
        !groups.is_empty()
    }

    fn refresh(&mut self, driver: &mut Driver<ShareGroups>) {
        let now_ms = driver.mono_ms();
        let groups = driver.runner.machine();
        groups.topics = self.shared.host.topics();
        let level = self.shared.host.controller.metadata.table().feature_level();
        groups.remembers_topics = level >= QUEUE_OPERATIONS_LEVEL;
        if now_ms >= self.measure_ms || groups.is_empty() {
            self.measure_ms = now_ms + MEASURE_INTERVAL_MS;
            groups.lacks_memory = self.memory.set(groups.memory_bytes());
        }
        if now_ms >= self.cleanup_ms {
            self.cleanup_ms = now_ms + CLEANUP_INTERVAL_MS;
            self.clean_up(groups);
        }
    }

    fn handle(&mut self, driver: &mut Driver<ShareGroups>, request: Envelope<ShareGroups>) {
        if let (Input::Command(call, _), Some(reply)) = (&request.input, request.reply) {
            self.calls.insert(*call, reply);
        }
        driver.input(request.input);
    }

    fn perform(&mut self, _: &mut Driver<ShareGroups>, effects: Vec<Effect>) {
        for Effect(call, reply) in effects {
            if let Some(caller) = self.calls.remove(&call) {
                // The caller may have disconnected.
                let _ = caller.send(*reply);
            }
        }
    }
}
