//! The group consumer's background task, which executes the actions of the `core` state machine.
//!
//! This module has the event loop and the coordinator connection, `reading` starts and releases
//! partitions, `committing` sends commits, and `lag` serves the observer.
//!
//! Releasing partitions takes three steps: the application polls again or times out, the rebalance
//! listener returns or times out, and the final commits complete. The driver then notifies the
//! coordinator.

mod committing;
mod lag;
mod reading;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use timberline_proto::error::Reason;
use timberline_proto::v1;
use timberline_proto::v1::join_request::Kind as RequestKind;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use super::commits::Commits;
use super::core::{
    Action, CoordinatorMessage, Core, CoreConfig, JoinInfo, MemberMessage, TopicIdPartition,
};
use super::listener::ListenerHandle;
use super::options::GroupOptions;
use super::shared::{Command, Commands, Mailbox};
use super::starts::{self, PartitionCounts, ResolvedStart};
use super::stream::{self, StreamEvent};
use super::{Committer, MemberState};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::connection::hello;
use crate::consumer::shared::Progress;
use crate::error::{Error, Result};
use crate::ids::TopicId;
use crate::options::OffsetReset;

/// Capacity of the driver's event queues.
const QUEUE_CAPACITY: usize = 256;

/// Results of background tasks.
enum TaskResult {
    Located(Result<(Arc<str>, i64, Arc<PartitionCounts>)>),
    StartsResolved(u64, Vec<ResolvedStart>),
    ListenerDone(u64, Result<()>),
    Committed(Vec<TopicIdPartition>, Result<v1::CommitResponse>),
}

/// A partition assigned to this member.
struct HeldPartition {
    topic: Arc<str>,
    progress: Arc<Progress>,
    /// Identifies the pending start-offset lookup. The partition is not read while this is set.
    starting: Option<u64>,
}

enum ReleaseStep {
    /// Waiting until this deadline for the application to finish its current records.
    Stopping(Instant),
    AwaitingListener,
    Committing,
}

struct Release {
    ticket: u64,
    parts: Vec<TopicIdPartition>,
    until: Instant,
    step: ReleaseStep,
}

/// A call of `close` in progress.
struct Closing {
    reply: oneshot::Sender<Result<()>>,
    until: Instant,
    /// Why the listener has not finished a revocation.
    unfinished: Option<Error>,
}

struct Stream {
    requests: mpsc::Sender<v1::JoinRequest>,
    task: AbortHandle,
}

pub(crate) struct Driver {
    client: Client,
    options: GroupOptions,
    mailbox: Arc<Mailbox>,
    committer: Committer,
    state: tokio::sync::watch::Sender<MemberState>,
    listener: Option<ListenerHandle>,
    core: Core,
    /// The member ID to propose when next joining as a new member. Reused until a coordinator
    /// accepts or fences it.
    new_member_id: String,
    commits: Commits,
    reading: BTreeMap<TopicIdPartition, HeldPartition>,
    names: HashMap<TopicId, Arc<str>>,
    releases: Vec<Release>,
    partition_counts: Option<Arc<PartitionCounts>>,
    stream: Option<Stream>,
    generation: u64,
    coordinator: Option<Arc<str>>,
    next_ticket: u64,
    next_auto_commit: Option<Instant>,
    next_lag_measurement: Instant,
    polls_seen: u64,
    polled_at: Instant,
    /// The number of polls when a partition last moved away.
    polls_at_move: u64,
    closing: Option<Closing>,
    has_left: bool,
    commands: mpsc::UnboundedReceiver<Command>,
    stream_events: mpsc::Receiver<(u64, StreamEvent)>,
    stream_event_sender: mpsc::Sender<(u64, StreamEvent)>,
    task_results: mpsc::Receiver<TaskResult>,
    task_result_sender: mpsc::Sender<TaskResult>,
    /// Background tasks, which are aborted when the driver ends.
    tasks: tokio::task::JoinSet<()>,
}

fn new_member_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

impl Driver {
    pub(crate) fn new(
        client: Client,
        options: GroupOptions,
        mailbox: Arc<Mailbox>,
        committer: Committer,
        commands: mpsc::UnboundedReceiver<Command>,
        listening: Option<ListenerHandle>,
        state: tokio::sync::watch::Sender<MemberState>,
    ) -> Driver {
        let now = Instant::now();
        let (stream_event_sender, event) = mpsc::channel(QUEUE_CAPACITY);
        let (task_result_sender, task_results) = mpsc::channel(QUEUE_CAPACITY);
        let of_client = client.options();
        let backoff = Backoff::new(of_client.retry_backoff, of_client.retry_backoff_max);
        Driver {
            core: Core::new(now, CoreConfig { backoff }),
            new_member_id: new_member_id(),
            commits: Commits::new(backoff),
            next_auto_commit: options.auto_commit.map(|every| now + every),
            client,
            options,
            mailbox,
            committer,
            state,
            listener: listening,
            reading: BTreeMap::new(),
            names: HashMap::new(),
            releases: Vec::new(),
            partition_counts: None,
            stream: None,
            generation: 0,
            coordinator: None,
            next_ticket: 0,
            next_lag_measurement: now,
            polls_seen: 0,
            polled_at: now,
            polls_at_move: 0,
            closing: None,
            has_left: false,
            commands,
            stream_events: event,
            stream_event_sender,
            task_results,
            task_result_sender,
            tasks: tokio::task::JoinSet::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            self.run_actions();
            if self.has_left {
                break;
            }
            let wake = self.next_wake();
            tokio::select! {
                Some(command) = self.commands.recv() => self.on_command(command),
                Some((generation, event)) = self.stream_events.recv() => self.on_stream_event(generation, event),
                Some(result) = self.task_results.recv() => self.on_task_result(result),
                Some(_) = self.tasks.join_next() => {}
                () = sleep_until(wake) => self.on_timer(),
            }
        }
        self.disconnect();
        if let Some(closing) = self.closing.take() {
            let finished = match &self.listener {
                Some(listener) => listener.finish(closing.until).await,
                None => Ok(()),
            };
            let failure = closing.unfinished.or(self.commits.lost.first().cloned());
            let _ = closing.reply.send(failure.map_or(finished, Err));
        }
    }

    /// Executes pending actions until no more progress is possible.
    fn run_actions(&mut self) {
        loop {
            while let Some(action) = self.core.next_action() {
                self.act(action);
            }
            self.send_commits();
            if !self.finish_releases() {
                return self.publish();
            }
        }
    }

    fn publish(&self) {
        let epoch = self.core.identity();
        let now = MemberState {
            member_id: epoch.map(|(member, _)| member.to_owned()),
            epoch: epoch.map_or(0, |(_, epoch)| epoch),
            connected: self.core.is_joined(),
        };
        self.state.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    fn next_wake(&self) -> Option<Instant> {
        let release = |release: &Release| match release.step {
            ReleaseStep::Stopping(until) => Some(until),
            ReleaseStep::AwaitingListener | ReleaseStep::Committing => None,
        };
        let releases = self.releases.iter().filter_map(release).min();
        let auto = self.next_auto_commit.filter(|_| !self.reading.is_empty());
        let commits = self.commits.next_wake(self.core.is_joined());
        [self.core.next_wake(), releases, auto, commits]
            .into_iter()
            .flatten()
            .min()
    }

    fn on_timer(&mut self) {
        let now = Instant::now();
        self.core.tick(now);
        let timed_out = Error::Timeout {
            what: "a commit".to_owned(),
            after: self.client.options().request_timeout,
        };
        self.commits.expire(now, &timed_out);
        if self.next_auto_commit.is_some_and(|at| at <= now) {
            self.next_auto_commit = self.options.auto_commit.map(|every| now + every);
            let all: Vec<TopicIdPartition> = self.reading.keys().copied().collect();
            self.commit_processed(&all);
        }
        let late = self.releases.iter().filter(|release| match release.step {
            ReleaseStep::Stopping(until) => until <= now,
            ReleaseStep::AwaitingListener | ReleaseStep::Committing => false,
        });
        let late: Vec<u64> = late.map(|release| release.ticket).collect();
        for ticket in late {
            self.mailbox
                .put(|mail| mail.tickets.retain(|known| *known != ticket));
            self.call_revoked_listener(ticket);
        }
    }

    // State machine actions.

    fn act(&mut self, action: Action) {
        match action {
            Action::Locate { pause } => self.locate(pause),
            Action::Connect {
                address,
                join_info: greeting,
            } => self.connect(address, greeting),
            Action::Send(up) => self.send_message(up),
            Action::Disconnect => self.disconnect(),
            Action::Release { parts, until } => self.release(parts, until),
            Action::Start(parts) => self.start(parts),
            Action::Lost { parts, error: why } => self.lose(&parts, &why),
            Action::Ended(error) => {
                tracing::warn!(%error, group = self.options.group, "group membership ended");
                self.mailbox.put(|mail| mail.ended = Some(error));
            }
            Action::Left => self.has_left = true,
        }
    }

    fn locate(&mut self, pause: Duration) {
        let (client, reply) = (self.client.clone(), self.task_result_sender.clone());
        let group = self.options.group.clone();
        let (topics, all) = (
            self.options.topics.clone(),
            self.options.topic_pattern.is_some(),
        );
        let known = self.partition_counts.clone();
        let policy = self.options.offset_reset;
        let pause = pause.mul_f64(rand::rng().random_range(0.5..=1.0));
        self.tasks.spawn(async move {
            tokio::time::sleep(pause).await;
            let find = async {
                let known = match known {
                    Some(known) => known,
                    // With this policy, old and new partitions both start at the log start.
                    None if policy == OffsetReset::Earliest => Arc::default(),
                    None => Arc::new(starts::partition_counts(&client, &topics, all).await?),
                };
                let request = v1::FindCoordinatorRequest { group_id: group };
                let found = client.quick_call("FindCoordinator", |connection| {
                    let request = request.clone();
                    async move { connection.group().find_coordinator(request).await }
                });
                let found = found.await?;
                Ok((found.address.into(), found.coordinator_epoch, known))
            };
            let found = find.await;
            let _ = reply.send(TaskResult::Located(found)).await;
        });
    }

    fn connect(&mut self, address: Arc<str>, greeting: JoinInfo) {
        self.disconnect();
        self.generation += 1;
        let (up, requests) = mpsc::channel(stream::OUTGOING_MAX);
        let hello = RequestKind::Hello(self.hello(greeting));
        // The queue is empty, so the message fits.
        let _ = up.try_send(v1::JoinRequest { kind: Some(hello) });
        let task = tokio::spawn(stream::run(
            self.client.clone(),
            address.clone(),
            requests,
            self.generation,
            self.stream_event_sender.clone(),
        ));
        self.coordinator = Some(address);
        self.stream = Some(Stream {
            requests: up,
            task: task.abort_handle(),
        });
    }

    fn hello(&self, greeting: JoinInfo) -> v1::JoinHello {
        let options = &self.options;
        let millis = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
        let (member_id, member_epoch) = greeting.member.unzip();
        let new_member_id = member_id.is_none().then(|| self.new_member_id.clone());
        v1::JoinHello {
            hello: Some(hello(self.client.options())),
            group_id: options.group.clone(),
            member_id,
            member_epoch,
            instance_id: options.instance_id.clone(),
            subscription: Some(self.subscription()),
            assignor: options.assignor.name().to_owned(),
            session_timeout_ms: millis(options.session_timeout),
            rebalance_timeout_ms: millis(options.rebalance_timeout),
            max_poll_interval_ms: millis(options.max_poll_interval),
            client_id: self.client.options().client_id.clone(),
            owned: stream::by_topic(&greeting.owned),
            new_member_id,
        }
    }

    fn subscription(&self) -> v1::Subscription {
        v1::Subscription {
            topics: self.options.topics.clone(),
            topic_pattern: self.options.topic_pattern.clone(),
            wait_for_topics: false,
        }
    }

    fn send_message(&mut self, up: MemberMessage) {
        if matches!(up, MemberMessage::Heartbeat { .. }) {
            self.forget_moved_partitions();
            self.measure_lag();
        }
        let kind = match up {
            MemberMessage::Heartbeat { applied } => RequestKind::Heartbeat(v1::JoinHeartbeat {
                applied_epoch: applied,
                since_poll_ms: self.since_poll().as_millis() as i64,
            }),
            MemberMessage::Subscription => RequestKind::Subscription(self.subscription()),
            MemberMessage::Leave { will_return } => {
                RequestKind::Leave(v1::JoinLeave { will_return })
            }
        };
        let request = v1::JoinRequest { kind: Some(kind) };
        let taken = self.stream.as_ref();
        // The heartbeat timeout detects a blocked stream.
        if taken.is_some_and(|stream| stream.requests.try_send(request).is_err()) {
            tracing::debug!("the stream to the group coordinator is full or closed");
        }
    }

    fn note_move(&mut self) {
        self.polls_at_move = self.mailbox.polls.count();
    }

    /// Called while the member is in its group; see `lost_commits`.
    fn forget_moved_partitions(&mut self) {
        let polls = &self.mailbox.polls;
        if self.closing.is_none() && (polls.is_waiting() || polls.count() != self.polls_at_move) {
            self.commits.lost.forget_moved();
        }
    }

    /// Returns the time since the application last polled, accurate to one heartbeat interval.
    fn since_poll(&mut self) -> Duration {
        let polls = &self.mailbox.polls;
        let now = Instant::now();
        if polls.is_waiting() || polls.count() != self.polls_seen || self.closing.is_some() {
            self.polls_seen = polls.count();
            self.polled_at = now;
        }
        now - self.polled_at
    }

    fn disconnect(&mut self) {
        if let Some(stream) = self.stream.take() {
            // Messages still queued are no longer needed.
            stream.task.abort();
        }
    }

    fn on_stream_event(&mut self, generation: u64, event: StreamEvent) {
        if generation != self.generation || self.stream.is_none() {
            return;
        }
        match event {
            StreamEvent::Names(names) => {
                let named = names.into_iter().filter(|(_, name)| !name.is_empty());
                let named: HashMap<_, _> = named.collect();
                // Keep an unassigned topic's name only while the member still owns one of its
                // partitions.
                let reading = &self.reading;
                self.names
                    .retain(|topic, _| reading.keys().any(|tp| tp.topic == *topic));
                self.names.extend(named);
            }
            StreamEvent::Message(message) => {
                // Keep the proposed member ID after errors other than fencing, because the
                // responding broker may not know of an earlier successful join.
                let is_used = match &message {
                    CoordinatorMessage::Welcome(_) => true,
                    CoordinatorMessage::Failure(error) => {
                        error.reason == Some(Reason::MemberFenced)
                    }
                    _ => false,
                };
                if is_used {
                    self.new_member_id = new_member_id();
                }
                self.core.on_message(Instant::now(), message);
            }
            StreamEvent::Ended(graceful) => {
                self.stream = None;
                self.core.on_stream_end(graceful);
            }
        }
    }

    // Commands and task results.

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Commit { items, reply } => self.commit(items, reply),
            Command::Subscribe { topics, pattern } => {
                self.options.topics = topics;
                self.options.topic_pattern = pattern;
                self.core.on_subscription_change();
            }
            Command::Stopped(ticket) => {
                let stopping = |release: &Release| {
                    release.ticket == ticket && matches!(release.step, ReleaseStep::Stopping(_))
                };
                if self.releases.iter().any(stopping) {
                    self.call_revoked_listener(ticket);
                }
            }
            Command::Rejoin => {
                self.polled_at = Instant::now();
                self.core.rejoin();
            }
            Command::Close { reply } => self.close(reply),
        }
    }

    fn close(&mut self, reply: oneshot::Sender<Result<()>>) {
        if self.closing.is_some() {
            return;
        }
        let until = Instant::now() + self.options.leave_timeout;
        self.closing = Some(Closing {
            reply,
            until,
            unfinished: None,
        });
        let stopping: Vec<u64> = self
            .releases
            .iter()
            .filter(|release| matches!(release.step, ReleaseStep::Stopping(_)))
            .map(|release| release.ticket)
            .collect();
        for ticket in stopping {
            self.call_revoked_listener(ticket);
        }
        let will_return = self.options.instance_id.is_some();
        self.core.leave(until, will_return);
    }

    fn on_task_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::Located(Ok((address, epoch, known))) => {
                self.partition_counts = Some(known);
                self.core.located(Instant::now(), Ok((address, epoch)));
            }
            TaskResult::Located(Err(error)) => {
                tracing::debug!(%error, "no coordinator found");
                self.core.located(Instant::now(), Err(error));
            }
            TaskResult::StartsResolved(number, found) => self.begin(number, found),
            TaskResult::ListenerDone(ticket, result) => {
                // Commits that the listener has not awaited must precede the release.
                for _ in 0..self.commands.len() {
                    if let Ok(command) = self.commands.try_recv() {
                        self.on_command(command);
                    }
                }
                if let (Some(closing), Err(error)) = (&mut self.closing, result) {
                    closing.unfinished.get_or_insert(error);
                }
                let listening = |release: &Release| {
                    release.ticket == ticket
                        && matches!(release.step, ReleaseStep::AwaitingListener)
                };
                if self.releases.iter().any(listening) {
                    self.commit_release(ticket);
                }
            }
            TaskResult::Committed(parts, result) => self.on_committed(parts, result),
        }
    }
}

/// Creates the command channel used by the consumer and its committers.
pub(crate) fn commands() -> (Commands, mpsc::UnboundedReceiver<Command>) {
    mpsc::unbounded_channel()
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
