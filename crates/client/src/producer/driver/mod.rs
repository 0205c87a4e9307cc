//! The task behind a producer: takes batches out of the partitions, feeds events to the rules in `core`, and does
//! what they ask for. It is woken once or twice per batch, never per record.
//!
//! - here: the loop, the partitions (slots) and when each is served. `routes`: the streams. `leaders`: who leads what. `epochs`: the
//!   producer's id. `throughput`: the rate of a stream.

mod epochs;
mod leaders;
mod routes;
mod throughput;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use self::throughput::Throughput;
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::Result;
use crate::keepalive::Watch;
use crate::metadata::TopicView;
use crate::producer::accumulator::Partition;
use crate::producer::batch::ClosedBatch;
use crate::producer::core::{Action, Core, Epoch, Payload, RouteId, Rules, SlotId};
use crate::producer::delivery::{BatchAck, Completion};
use crate::producer::shared::Shared;
use crate::producer::stream::StreamEvent;

/// Commands and answers that wait for the driver; senders wait beyond.
const QUEUE: usize = 1024;
/// How often silent streams are looked for, and topics in use are checked for their age.
const HOUSEKEEPING: Duration = Duration::from_millis(250);
/// Events handled before batches are looked after.
const EVENTS_AT_ONCE: usize = 64;
/// While an answer is outstanding, records gather for at least so long: one by one they cost a broker as much each as whole batches do.
const GATHER_MIN: Duration = Duration::from_millis(10);

/// What reaches the driver from producers' handles and from tasks that asked something for it.
pub(crate) enum Command {
    /// A topic was looked up by a sender.
    Seen(Arc<TopicView>),
    /// A topic that the driver wanted was looked up.
    Located(Arc<str>, Result<Arc<TopicView>>),
    /// `InitProducer` was answered.
    Initialized(Option<Epoch>, Result<Epoch>),
    /// Close all batches and say which ones are under way.
    Flush(oneshot::Sender<Vec<Arc<Completion>>>),
    /// Give up all that has no outcome, and go on under this epoch.
    BeginTransaction(Epoch, oneshot::Sender<()>),
}

pub(crate) fn commands() -> (mpsc::Sender<Command>, mpsc::Receiver<Command>) {
    mpsc::channel(QUEUE)
}

/// A broker and the stream to it.
struct Route {
    address: Arc<str>,
    /// Streams opened so far: news of an older one is ignored.
    generation: u64,
    state: RouteState,
    /// From the end of a stream until another one is ready.
    is_away: bool,
    backoff: Backoff,
    heard_at: Instant,
    /// The newest stream's connection, and when bytes were last seen to come through while it was silent.
    watch: Option<Watch>,
    moved_at: Instant,
    /// Bytes of a batch that fit the distance and the rate; 0 before it is known.
    batch_bytes: usize,
    /// The largest batch that the broker takes.
    batch_bytes_max: usize,
    /// The batch whose answer is timed, and when it was sent.
    timed: Option<(u64, Instant)>,
    /// The quickest answer to a batch on this stream: the way to the leader and from there to its followers.
    quickest: Option<Duration>,
    /// What the last timed answer took.
    answer_time: Duration,
    throughput: Throughput,
}

enum RouteState {
    Idle,
    /// Connecting, or ending after a go-away.
    Busy(AbortHandle),
    Ready(AbortHandle, mpsc::UnboundedSender<v1::ProduceRequest>),
}

/// Looking up a topic.
struct Lookup {
    /// The question under way.
    task: Option<AbortHandle>,
    not_before: Instant,
    backoff: Backoff,
}

pub(crate) struct Driver {
    shared: Arc<Shared>,
    client: Client,
    core: Core<ClosedBatch>,
    slots: Vec<Slot>,
    routes: Vec<Route>,
    by_address: HashMap<Arc<str>, RouteId>,
    lookups: HashMap<Arc<str>, Lookup>,
    /// When slots want to be served without an event.
    timers: BTreeSet<(Instant, SlotId)>,
    commands: mpsc::Receiver<Command>,
    to_self: mpsc::Sender<Command>,
    news: mpsc::Receiver<StreamEvent>,
    news_sender: mpsc::Sender<StreamEvent>,
    init_backoff: Backoff,
    actions: Vec<Action<ClosedBatch>>,
}

struct Slot {
    partition: Arc<Partition>,
    timer: Option<Instant>,
    /// The newest epoch of a leader heard of. What is told of older ones is out of date.
    leader_epoch: i32,
}

impl Driver {
    pub(crate) fn new(shared: Arc<Shared>, commands: mpsc::Receiver<Command>) -> Driver {
        let (news_sender, news) = mpsc::channel(QUEUE);
        let (to_self, _) = mpsc::channel(1);
        let backoff = Backoff::new(
            shared.options.retry_backoff,
            shared.options.retry_backoff_max,
        );
        let rules = Rules {
            max_in_flight: shared.options.max_in_flight_per_partition,
            idempotent: shared.options.idempotent,
            transactional: shared.options.transactional_id.is_some(),
            backoff,
        };
        Driver {
            client: shared.client.clone(),
            shared,
            core: Core::new(rules),
            slots: Vec::new(),
            routes: Vec::new(),
            by_address: HashMap::new(),
            lookups: HashMap::new(),
            timers: BTreeSet::new(),
            commands,
            to_self,
            news,
            news_sender,
            init_backoff: backoff,
            actions: Vec::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let (to_self, mut answers) = mpsc::channel(QUEUE);
        self.to_self = to_self;
        let mut housekeeping = tokio::time::interval(HOUSEKEEPING);
        housekeeping.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut ready = Vec::new();
        let mut closing = false;
        let shared = self.shared.clone();
        loop {
            let timer = self.timers.first().map(|&(at, _)| at);
            let busy = self.core.batch_count() > 0 || !self.slots.is_empty();
            tokio::select! {
                () = shared.wake.notified() => {}
                Some(event) = self.news.recv() => {
                    self.on_news(event);
                    for _ in 1..EVENTS_AT_ONCE {
                        let Ok(event) = self.news.try_recv() else { break };
                        self.on_news(event);
                    }
                }
                Some(command) = self.commands.recv() => self.on_command(command),
                Some(command) = answers.recv() => self.on_command(command),
                () = sleep_until(timer) => {}
                _ = housekeeping.tick(), if busy => self.keep_house(),
            }
            self.learn_slots();
            shared.take_ready(&mut ready);
            for slot in ready.drain(..) {
                self.serve(slot, false);
            }
            self.run_timers();
            if shared.is_closing() && !closing {
                closing = true;
                self.close_all();
            }
            if closing && self.core.batch_count() == 0 {
                break;
            }
        }
        // Dropping the queues ends the streams.
        for route in &self.routes {
            if let RouteState::Busy(task) = &route.state {
                task.abort();
            }
        }
        shared.set_closed();
    }

    /// Takes in partitions that were made known since the last time.
    fn learn_slots(&mut self) {
        let known = self.slots.len();
        let shared = self.shared.clone();
        let slots = shared.slots.read();
        for partition in slots.iter().skip(known) {
            self.core.add_slot();
            self.slots.push(Slot {
                partition: partition.clone(),
                timer: None,
                leader_epoch: -1,
            });
        }
    }

    /// Takes what is due out of a partition and lets the rules work. With `force` the open batch is due.
    fn serve(&mut self, slot: SlotId, force: bool) {
        let Some(partition) = self
            .slots
            .get(slot as usize)
            .map(|slot| slot.partition.clone())
        else {
            return;
        };
        let now = Instant::now();
        let found = partition.collect();
        for batch in found.full {
            self.enqueue(slot, batch);
        }
        let mut open = found.open;
        let is_due = |open: &mut _| force || self.closes_at(slot, *open) <= now;
        if open.take_if(is_due).is_some() {
            for batch in partition.take() {
                self.enqueue(slot, batch);
            }
        }
        self.core.service(slot, now, &mut self.actions);
        self.act();
        let closes = open.map(|open| self.closes_at(slot, open));
        let rules = self.core.wake_at(slot, now);
        self.set_timer(slot, closes.into_iter().chain(rules).min());
    }

    /// When an open batch is closed, unless an answer comes first. Past its deadline the rules fail it, even if it could not be sent.
    fn closes_at(&self, slot: SlotId, (since, timeout): (Instant, Duration)) -> Instant {
        // Whoever wants it soon does not wait for company.
        let gathers = self.gathers_for(slot);
        since + gathers.map_or(timeout, |time| time.min(timeout / 2))
    }

    /// How long a batch that is not full stays open. Where answers are slow, such batches leave at even intervals that fill the window, so
    /// that a record does not wait for the answer to the batch before it and then for its own (ADR 0040). `None`: until there is an answer.
    fn gathers_for(&self, slot: SlotId) -> Option<Duration> {
        let options = &self.shared.options;
        if self.core.is_idle(slot) {
            return Some(options.linger);
        }
        let route = self.core.route_of(slot);
        let route = route.filter(|_| self.core.takes_small_batch(slot))?;
        let intervals = options.max_in_flight_per_partition.saturating_sub(1).max(1);
        let interval = self.routes[route as usize].answer_time / intervals as u32;
        Some(interval.max(GATHER_MIN).max(options.linger))
    }

    fn enqueue(&mut self, slot: SlotId, batch: ClosedBatch) {
        let (begun, timeout) = (batch.begun(), batch.timeout());
        self.core.enqueue(slot, batch, begun, timeout);
    }

    fn serve_all(&mut self, force: bool) {
        for slot in 0..self.slots.len() {
            self.serve(slot as SlotId, force);
        }
    }

    fn set_timer(&mut self, slot: SlotId, at: Option<Instant>) {
        let state = &mut self.slots[slot as usize];
        if state.timer == at {
            return;
        }
        if let Some(old) = state.timer.take() {
            self.timers.remove(&(old, slot));
        }
        if let Some(at) = at {
            self.timers.insert((at, slot));
        }
        state.timer = at;
    }

    fn run_timers(&mut self) {
        let now = Instant::now();
        while let Some(&(at, slot)) = self.timers.first() {
            if at > now {
                break;
            }
            self.timers.pop_first();
            self.slots[slot as usize].timer = None;
            self.serve(slot, false);
        }
    }

    fn close_all(&mut self) {
        self.learn_slots();
        for slot in &self.slots {
            slot.partition.close();
        }
        self.serve_all(true);
    }

    fn act(&mut self) {
        let mut actions = std::mem::take(&mut self.actions);
        for action in actions.drain(..) {
            match action {
                Action::Send {
                    route,
                    correlation_id,
                    wire,
                } => self.transmit(route, correlation_id, wire),
                Action::Complete { batch, outcome } => {
                    if let Err(error) = &outcome {
                        tracing::debug!(%error, records = batch.records(), "batch failed");
                        self.shared.note_failure(error);
                    }
                    self.observe(&batch, &outcome);
                    self.shared.release(batch.reserved());
                    batch.complete(outcome);
                }
                Action::InitProducer { bump } => self.init_producer(bump, Duration::ZERO),
                Action::Connect { route } => self.connect(route),
                Action::Locate { slot } => {
                    let topic = self.slots[slot as usize].partition.topic_name.clone();
                    self.locate(topic);
                }
            }
        }
        // Keeps the allocation.
        self.actions = actions;
    }

    fn observe(&self, batch: &ClosedBatch, outcome: &Result<BatchAck>) {
        if let Some(observer) = &self.shared.options.observer.0 {
            match outcome {
                Ok(_) => observer.batch_acknowledged(&batch.info(), batch.begun().elapsed()),
                Err(error) => observer.batch_failed(&batch.info(), error),
            }
        }
    }

    fn on_command(&mut self, command: Command) {
        self.learn_slots();
        match command {
            Command::Seen(view) => self.apply_leaders(&view),
            Command::Located(topic, view) => self.on_located(&topic, view),
            Command::Initialized(_, Ok(epoch)) => {
                tracing::debug!(
                    producer_id = epoch.producer_id,
                    epoch = epoch.epoch,
                    "producer epoch"
                );
                self.init_backoff.reset();
                self.core.epoch_granted(epoch);
                self.serve_all(false);
            }
            Command::Initialized(bump, Err(error)) => self.on_not_initialized(bump, &error),
            Command::Flush(reply) => {
                self.serve_all(true);
                let completions = self
                    .core
                    .batches()
                    .map(|batch| batch.completion().clone())
                    .collect();
                // A caller that is gone needs no answer.
                let _ = reply.send(completions);
            }
            Command::BeginTransaction(epoch, reply) => {
                for slot in 0..self.slots.len() {
                    let partition = self.slots[slot].partition.clone();
                    for batch in partition.take() {
                        self.enqueue(slot as SlotId, batch);
                    }
                }
                self.core.begin_epoch(epoch, &mut self.actions);
                self.act();
                self.serve_all(false);
                let _ = reply.send(());
            }
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
