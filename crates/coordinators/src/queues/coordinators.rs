//! Sends commands to a queue's coordinator, on this or another broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use timberline_base::api_errors;
use timberline_config::BrokerConfig;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_proto::v1;
use timberline_runtime::sync::Mutex;
use timberline_state::groups::topic::config;
use timberline_state::metadata::plan;
use timberline_state::queues::coordinator::{Input, ShareGroups, unknown_queue};
use timberline_state::queues::{PARTITIONS, TOPIC};
use tokio::sync::oneshot;

use crate::coordinator::{Coordinator, Host, Location, Running, StateMachineTopic, Wait, moving};

/// The internal topic that stores queues.
pub const QUEUES_TOPIC: StateMachineTopic = StateMachineTopic {
    name: TOPIC,
    partitions: PARTITIONS,
    config,
    create: calls::CREATE_QUEUES,
};

/// The memory for all queue state on a broker. Beyond it, large queues read no new records.
const MEMORY_BYTES_MAX: usize = 256 << 20;
/// State of this size may grow until the broker is at twice its limit.
const SMALL_STATE_BYTES: usize = 1 << 20;
/// The memory for all read caches. Beyond it, they keep only what is needed next.
const CACHE_BYTES_MAX: usize = 128 << 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a consumer group's request waits to learn whether its ID is a queue's.
const EXISTS_TIMEOUT: Duration = Duration::from_millis(500);
/// A batch of writes ends once it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;
const MOVED: &str = "the queue's coordinator moved; the outcome is unknown";

pub(super) type Reply = Result<pb::QueueReply, ApiError>;

impl Coordinator for ShareGroups {
    type Response = pb::QueueReply;
    type Reply = Option<oneshot::Sender<pb::QueueReply>>;
    const ENTITY_NAME: &'static str = "the queue";
}

/// The writes that wait for one coordinator: at most one for each share partition.
#[derive(Default)]
struct Outbox {
    writes: Vec<(pb::QueueCommand, oneshot::Sender<Reply>)>,
    is_sending: bool,
}

/// The queue coordinators of this broker, and the way to the others.
pub struct QueueCoordinators {
    pub(super) host: Arc<Host>,
    pub(super) retention_ms: u64,
    pub(super) running: Running<ShareGroups>,
    outboxes: [Mutex<Outbox>; PARTITIONS as usize],
    /// The estimated memory of all local coordinators and share partitions.
    memory_bytes: Arc<AtomicUsize>,
    cache_bytes: Arc<AtomicUsize>,
    creating: tokio::sync::Mutex<()>,
}

/// One part's contribution to a sum of the broker's memory, until it is dropped.
pub(super) struct MemoryUse {
    total: Arc<AtomicUsize>,
    own: usize,
    limit: usize,
}

impl MemoryUse {
    pub(super) fn of_state(coordinators: &QueueCoordinators) -> MemoryUse {
        MemoryUse {
            total: Arc::clone(&coordinators.memory_bytes),
            own: 0,
            limit: MEMORY_BYTES_MAX,
        }
    }

    pub(super) fn of_cache(coordinators: &QueueCoordinators) -> MemoryUse {
        MemoryUse {
            total: Arc::clone(&coordinators.cache_bytes),
            own: 0,
            limit: CACHE_BYTES_MAX,
        }
    }

    /// Returns whether the broker is over its limit.
    pub(super) fn set(&mut self, bytes: usize) -> bool {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.own, bytes));
        let before = self.total.fetch_add(change, Ordering::Relaxed);
        before.wrapping_add(change) > self.limit
    }

    /// Whether this part is not the reason why the broker is over its limit.
    pub(super) fn is_small(&self) -> bool {
        self.own <= SMALL_STATE_BYTES && self.total.load(Ordering::Relaxed) <= 2 * self.limit
    }
}

impl Drop for MemoryUse {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn checked(reply: pb::QueueReply) -> Reply {
    match &reply.error {
        Some(error) => Err(ApiError::from_item(error)),
        None => Ok(reply),
    }
}

/// A command that does not create its group.
pub(super) fn command(group: &str, kind: Kind) -> pb::QueueCommand {
    pb::QueueCommand {
        group_id: group.to_owned(),
        create: false,
        kind: Some(kind),
    }
}

impl QueueCoordinators {
    pub(super) fn new(config: &BrokerConfig, host: &Arc<Host>) -> Arc<Self> {
        Arc::new(QueueCoordinators {
            host: Arc::clone(host),
            retention_ms: config.groups.offsets_retention.0,
            running: Running::default(),
            outboxes: Default::default(),
            memory_bytes: Arc::default(),
            cache_bytes: Arc::default(),
            creating: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Whether the cluster has ever had a queue, according to the local metadata.
    pub(crate) fn is_in_use(&self) -> bool {
        QUEUES_TOPIC.find(&self.host.controller.metadata).is_some()
    }

    /// Handles commands for a local coordinator.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `OVERLOADED`; `TIMEOUT` if the outcome is unknown.
    pub async fn respond(&self, request: pb::QueueCommands) -> Result<pb::QueueReplies, ApiError> {
        let handle = self.running.at(request.partition);
        let handle = handle.ok_or_else(moving::<ShareGroups>)?;
        let kinds = || {
            request
                .commands
                .iter()
                .filter_map(|command| command.kind.as_ref())
        };
        let deletes = kinds().any(|kind| matches!(kind, Kind::Delete(_)));
        let reads_state =
            deletes || kinds().any(|kind| matches!(kind, Kind::List(true) | Kind::Describe(true)));
        let mut queued = Vec::with_capacity(request.commands.len());
        for command in request.commands {
            queued.push(
                handle
                    .queue(|call| Input::Command(call, Box::new(command)))
                    .await?,
            );
        }
        let mut replies = Vec::with_capacity(queued.len());
        for call in queued {
            replies.push(call.response().await?);
        }
        let (host, number) = (&self.host, request.partition);
        if reads_state
            && !host
                .is_coordinator(&QUEUES_TOPIC, number, handle.term)
                .await
        {
            return Err(match deletes {
                true => ApiError::new(Reason::Timeout, MOVED),
                false => moving::<ShareGroups>(),
            });
        }
        Ok(pb::QueueReplies { replies })
    }

    /// Sends commands once.
    async fn send(&self, request: pb::QueueCommands) -> Result<Vec<pb::QueueReply>, ApiError> {
        let (controller, number) = (&self.host.controller, request.partition);
        let topic = QUEUES_TOPIC.find(&controller.metadata);
        let (topic, _) = topic.ok_or_else(moving::<ShareGroups>)?;
        let topology = &controller.topology;
        let broker = match (self.running).locate(&controller.store, topology, topic, number)? {
            Location::Local(_) => return Ok(self.respond(request).await?.replies),
            Location::Remote(broker) => broker.id,
        };
        let peers = topology.peers().ok_or_else(moving::<ShareGroups>)?;
        let mut changes = topology.changes();
        // A coordinator that hangs would never respond.
        let has_moved = |_: &u64| {
            let leader = topology.leader_of(topic, number);
            leader.is_some_and(|(_, leader)| leader != broker)
        };
        tokio::select! {
            biased;
            response = peers.call(broker, &calls::QUEUE, &request, CALL_TIMEOUT) => {
                Ok(response?.replies)
            }
            _ = changes.wait_for(has_moved) => {
                Err(ApiError::new(Reason::Timeout, MOVED))
            }
        }
    }

    async fn send_one(&self, partition: i32, command: pb::QueueCommand) -> Reply {
        let commands = vec![command];
        let replies = self
            .send(pb::QueueCommands {
                partition,
                commands,
            })
            .await?;
        checked(
            replies
                .into_iter()
                .next()
                .ok_or_else(api_errors::task_ended)?,
        )
    }

    /// Sends a command once.
    pub(super) async fn try_call(&self, command: pb::QueueCommand) -> Reply {
        let partition = StateMachineTopic::partition_of(&command.group_id, PARTITIONS);
        self.send_one(partition, command).await
    }

    /// Repeats a command for a while, as long as it has no coordinator.
    async fn send_when_ready(&self, partition: i32, command: pb::QueueCommand) -> Reply {
        let wait = Wait::of_client();
        loop {
            let reply = self.send_one(partition, command.clone()).await;
            if !wait.retries(reply.as_ref().err()).await {
                return reply;
            }
        }
    }

    /// Sends a client's command. Creates the internal topic if the command may create a group.
    ///
    /// # Errors
    /// `NOT_SUPPORTED`, `UNKNOWN_GROUP`, `NO_COORDINATOR`, or the coordinator's rejection.
    pub async fn call(&self, command: pb::QueueCommand) -> Reply {
        let controller = &self.host.controller;
        if !self.is_in_use() {
            controller.await_current_metadata().await?;
            if command.create {
                plan::check_queues_enabled(&controller.metadata.table())?;
                let _guard = self.creating.lock().await;
                QUEUES_TOPIC.ensure(controller).await?;
            } else if !self.is_in_use() {
                return Err(unknown_queue(&command.group_id));
            }
        }
        let partition = StateMachineTopic::partition_of(&command.group_id, PARTITIONS);
        self.send_when_ready(partition, command).await
    }

    /// Whether a queue has this ID, if its coordinator responds soon.
    pub async fn exists(&self, group: &str) -> Option<bool> {
        if !self.is_in_use() {
            return Some(false);
        }
        let command = pb::QueueCommand {
            group_id: group.to_owned(),
            ..pb::QueueCommand::default()
        };
        let reply = tokio::time::timeout(EXISTS_TIMEOUT, Box::pin(self.try_call(command)));
        match reply.await.ok()? {
            Ok(_) => Some(true),
            Err(error) => (error.reason == Some(Reason::UnknownGroup)).then_some(false),
        }
    }

    /// Lists the queues of the given coordinators.
    pub async fn list(
        &self,
        partitions: impl Iterator<Item = i32>,
    ) -> Vec<Result<Vec<v1::QueueSummary>, ApiError>> {
        let list = |partition| async move {
            let reply = self.send_when_ready(partition, command("", Kind::List(true)));
            Ok(reply.await?.queues)
        };
        join_all(partitions.filter(|_| self.is_in_use()).map(list)).await
    }

    /// Sends a leader's write once. Writes for the same coordinator share a peer call.
    pub(super) async fn write(self: &Arc<Self>, group: &str, write: pb::WriteDelivery) -> Reply {
        let partition = StateMachineTopic::partition_of(group, PARTITIONS);
        let command = command(group, Kind::Write(write));
        if self.running.at(partition).is_some() {
            return self.send_one(partition, command).await;
        }
        let (sender, reply) = oneshot::channel();
        {
            let mut outbox = self.outboxes[partition as usize].lock();
            outbox.writes.push((command, sender));
            if !std::mem::replace(&mut outbox.is_sending, true) {
                tokio::spawn(Arc::clone(self).drain(partition));
            }
        }
        reply.await.map_err(|_| api_errors::task_ended())?
    }

    async fn drain(self: Arc<Self>, partition: i32) {
        loop {
            let (commands, senders): (Vec<_>, Vec<_>) = {
                let mut outbox = self.outboxes[partition as usize].lock();
                let mut bytes = 0;
                let fitting = outbox.writes.iter().take_while(|(command, _)| {
                    let before = bytes;
                    bytes += command.encoded_len();
                    before < BATCH_BYTES
                });
                let count = fitting.count();
                outbox.is_sending = count > 0;
                outbox.writes.drain(..count).unzip()
            };
            if commands.is_empty() {
                return;
            }
            let replies = self
                .send(pb::QueueCommands {
                    partition,
                    commands,
                })
                .await;
            let mut replies = replies.map(Vec::into_iter);
            for sender in senders {
                let reply = replies.as_mut().map_err(|error| error.clone());
                let reply = reply.and_then(|all| all.next().ok_or_else(api_errors::task_ended));
                let _ = sender.send(reply.and_then(checked));
            }
        }
    }
}
