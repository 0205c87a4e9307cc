//! Deterministic simulation of `core` against a model coordinator. Faults include broken streams,
//! crashed or hung coordinators, and killed, evicted or slow members.
//!
//! It checks that no partition has two readers, that a released partition is stopped and committed,
//! that new owners (including static members) start at the committed offset, and that all
//! partitions are consumed again once the faults stop.

mod coordinator;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use timberline_proto::error::Reason;

use super::core::{
    Action, Committed, CoordinatorMessage, Core, CoreConfig, JoinInfo, MemberMessage,
    TopicIdPartition,
};
use crate::backoff::Backoff;
use crate::error::Error;
use crate::ids::TopicId;
use coordinator::{Coordinator, PARTITIONS, REBALANCE};

const MEMBERS: usize = 4;
const STEPS: usize = 3_000;

fn tp(partition: i32) -> TopicIdPartition {
    TopicIdPartition {
        topic: TopicId([3; 16]),
        partition,
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[derive(Debug)]
enum Request {
    Hello(JoinInfo),
    RequestKind(MemberMessage),
}

struct Stream {
    id: u64,
    /// The term of the connected coordinator.
    term: i64,
    to_coordinator: VecDeque<Request>,
    to_member: VecDeque<CoordinatorMessage>,
    /// Set when the coordinator has closed its side of the stream; true if it closed gracefully.
    ended: Option<bool>,
}

/// A set of partitions that the application is in the process of releasing.
struct Release {
    parts: Vec<TopicIdPartition>,
    stops_at: Instant,
    until: Instant,
}

/// A simulated process: the state machine and an application that executes its actions.
struct Process {
    core: Core,
    instance: Option<String>,
    stream: Option<Stream>,
    locate_at: Option<Instant>,
    /// The position in each partition being read.
    reading: BTreeMap<TopicIdPartition, i64>,
    /// Partitions that are stopped but whose offsets are not committed yet.
    stopped: BTreeMap<TopicIdPartition, i64>,
    releases: Vec<Release>,
    leaving: bool,
    has_ended: bool,
}

struct World {
    random: SmallRng,
    now: Instant,
    coordinator: Coordinator,
    /// The time until which the coordinator is down or unresponsive.
    down_until: Option<Instant>,
    hangs_until: Option<Instant>,
    processes: Vec<Process>,
    next_stream: u64,
    faults: bool,
    read: BTreeMap<TopicIdPartition, BTreeSet<i64>>,
    coverage: BTreeMap<&'static str, u32>,
    began: Instant,
    traced: bool,
}

impl Process {
    fn new(now: Instant, instance: Option<String>) -> Process {
        let backoff = Backoff::new(ms(5), ms(80));
        Process {
            core: Core::new(now, CoreConfig { backoff }),
            instance,
            stream: None,
            locate_at: None,
            reading: BTreeMap::new(),
            stopped: BTreeMap::new(),
            releases: Vec::new(),
            leaving: false,
            has_ended: false,
        }
    }
}

impl World {
    fn new(seed: u64) -> World {
        let now = Instant::now();
        let instance = |at: usize| (at == 0).then(|| "static".to_owned());
        World {
            random: SmallRng::seed_from_u64(seed),
            now,
            coordinator: Coordinator::default(),
            down_until: None,
            hangs_until: None,
            processes: (0..MEMBERS)
                .map(|at| Process::new(now, instance(at)))
                .collect(),
            next_stream: 0,
            faults: true,
            read: BTreeMap::new(),
            coverage: BTreeMap::new(),
            began: now,
            traced: std::env::var_os("SIM_SEED").is_some(),
        }
    }

    fn record_coverage(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    /// Prints an event when a single seed is run.
    fn trace(&self, at: usize, event: &dyn std::fmt::Debug) {
        if self.traced {
            let since = self.now - self.began;
            println!("{:>6} ms  {at}  {event:?}", since.as_millis());
        }
    }

    fn chance(&mut self, one_in: u32) -> bool {
        self.random.random_ratio(1, one_in)
    }

    // State machine actions.

    fn act(&mut self, at: usize) {
        while let Some(action) = self.processes[at].core.next_action() {
            let now = self.now;
            self.trace(at, &action);
            match action {
                Action::Locate { pause } => {
                    self.processes[at].locate_at = Some(now + pause + ms(1));
                }
                Action::Connect {
                    join_info: greeting,
                    ..
                } => {
                    self.disconnect(at);
                    self.next_stream += 1;
                    self.processes[at].stream = Some(Stream {
                        id: self.next_stream,
                        term: self.coordinator.term,
                        to_coordinator: VecDeque::from([Request::Hello(greeting)]),
                        to_member: VecDeque::new(),
                        ended: None,
                    });
                }
                Action::Send(up) => {
                    if let Some(stream) = &mut self.processes[at].stream {
                        stream.to_coordinator.push_back(Request::RequestKind(up));
                    }
                }
                Action::Disconnect => self.disconnect(at),
                Action::Release { parts, until } => {
                    let slow = self.faults && self.chance(40);
                    let takes = match slow {
                        true => REBALANCE * 2,
                        false => ms(self.random.random_range(0..200)),
                    };
                    for tp in &parts {
                        let process = &self.processes[at];
                        assert!(process.reading.contains_key(tp), "released, and not read");
                    }
                    self.record_coverage(if slow { "slow release" } else { "release" });
                    self.processes[at].releases.push(Release {
                        parts,
                        stops_at: now + takes,
                        until,
                    });
                }
                Action::Start(starts) => {
                    for (tp, committed) in starts {
                        let from = match committed {
                            Committed::At(offset) => offset,
                            Committed::Nothing => 0,
                            Committed::Unknown => {
                                self.record_coverage("unknown start");
                                let known = self.coordinator.committed.get(&tp);
                                known.copied().unwrap_or(0)
                            }
                        };
                        self.start(at, tp, from);
                    }
                }
                Action::Lost { parts, .. } => {
                    self.record_coverage("lost");
                    let process = &mut self.processes[at];
                    for tp in &parts {
                        process.reading.remove(tp);
                        process.stopped.remove(tp);
                    }
                    process.releases.clear();
                }
                Action::Ended(error) => {
                    let reason = error.reason();
                    assert!(
                        matches!(reason, Some(Reason::PollTimeout | Reason::InstanceFenced)),
                        "{error}"
                    );
                    self.record_coverage("ended");
                    self.processes[at].has_ended = true;
                }
                Action::Left => {
                    self.record_coverage("left");
                    self.processes[at].has_ended = true;
                }
            }
        }
    }

    fn start(&mut self, at: usize, tp: TopicIdPartition, from: i64) {
        for (other, process) in self.processes.iter().enumerate() {
            let reads = process.reading.contains_key(&tp);
            assert!(!reads, "{tp:?} is read by {other} and started by {at}");
        }
        let read = self.read.entry(tp).or_default();
        let end = read.last().map_or(0, |last| last + 1);
        assert!(from <= end, "{tp:?} starts at {from}, read up to {end}");
        self.processes[at].reading.insert(tp, from);
        self.record_coverage("start");
    }

    fn disconnect(&mut self, at: usize) {
        if let Some(stream) = self.processes[at].stream.take() {
            self.coordinator.on_disconnect(stream.id);
        }
    }

    // Simulated events.

    /// Advances time, firing each timer when it is due.
    fn advance_time(&mut self, span: Duration) {
        let until = self.now + span;
        loop {
            let timers = self.processes.iter();
            let timers = timers.filter(|process| !process.has_ended);
            let timers = timers.flat_map(|process| [process.core.next_wake(), process.locate_at]);
            let coordinator = self.coordinator_wake();
            let next = timers.chain([coordinator]).flatten().min();
            let Some(next) = next.filter(|&next| next <= until) else {
                break;
            };
            self.now = self.now.max(next);
            // Fire the members' timers first, so that a session never expires at the coordinator
            // earlier than at the member.
            for at in 0..self.processes.len() {
                self.fire_timers(at);
            }
            if self.coordinator_wake().is_some_and(|wake| wake <= self.now) {
                self.coordinator.tick(self.now);
                self.drain_coordinator_output();
            }
        }
        self.now = until;
        if self.down_until.is_some_and(|until| until <= self.now) {
            self.down_until = None;
            self.coordinator.fail_over(self.now);
        }
        if self.hangs_until.is_some_and(|until| until <= self.now) {
            self.hangs_until = None;
        }
    }

    /// A coordinator that is down fires no timers.
    fn coordinator_wake(&self) -> Option<Instant> {
        match self.down_until {
            Some(_) => None,
            None => self.coordinator.next_wake(),
        }
    }

    fn fire_timers(&mut self, at: usize) {
        let now = self.now;
        let process = &mut self.processes[at];
        if process.has_ended {
            return;
        }
        if process.locate_at.is_some_and(|due| due <= now) {
            process.locate_at = None;
            let found = match self.down_until {
                Some(_) => Err(Error::Timeout {
                    what: "FindCoordinator".to_owned(),
                    after: ms(1),
                }),
                None => Ok(("here".into(), self.coordinator.term)),
            };
            process.core.located(now, found);
        }
        if process.core.next_wake().is_some_and(|wake| wake <= now) {
            process.core.tick(now);
        }
        self.act(at);
    }

    /// Queues the coordinator's messages and checks the partition releases that members have
    /// acknowledged.
    fn drain_coordinator_output(&mut self) {
        for (id, parts) in std::mem::take(&mut self.coordinator.acked) {
            let processes = self.processes.iter();
            let mut processes = processes.filter(|process| {
                process
                    .core
                    .identity()
                    .is_some_and(|(known, _)| known == id)
            });
            if let Some(process) = processes.next() {
                for tp in parts {
                    assert!(
                        !process.reading.contains_key(&tp),
                        "{tp:?} let go, and read"
                    );
                    assert!(
                        !process.stopped.contains_key(&tp),
                        "{tp:?} is not committed"
                    );
                }
            }
        }
        for (link, down) in std::mem::take(&mut self.coordinator.outbox) {
            for process in &mut self.processes {
                if let Some(stream) = process
                    .stream
                    .as_mut()
                    .filter(|candidate| candidate.id == link)
                {
                    let last = matches!(down, CoordinatorMessage::Failure(_));
                    stream.to_member.push_back(down.clone());
                    if last {
                        stream.ended = Some(true);
                    }
                }
            }
        }
    }

    /// Delivers one message to the coordinator.
    fn deliver_to_coordinator(&mut self, at: usize) {
        let now = self.now;
        let Process {
            stream, instance, ..
        } = &mut self.processes[at];
        let Some(stream) = stream
            .as_mut()
            .filter(|candidate| candidate.ended.is_none())
        else {
            return;
        };
        if self.down_until.is_some() || stream.term != self.coordinator.term {
            stream.ended = Some(false);
            return;
        }
        if self.hangs_until.is_some() {
            return;
        }
        let Some(request) = stream.to_coordinator.pop_front() else {
            return;
        };
        let link = stream.id;
        let traced = self.traced.then(|| format!("{request:?}"));
        match request {
            Request::Hello(greeting) => {
                let instance = instance.as_deref();
                self.coordinator.hello(now, link, &greeting, instance);
            }
            Request::RequestKind(MemberMessage::Heartbeat { applied }) => {
                self.coordinator.heartbeat(now, link, applied)
            }
            Request::RequestKind(MemberMessage::Leave { .. }) => {
                self.coordinator.leave(now, link);
                stream.ended = Some(true);
            }
            Request::RequestKind(MemberMessage::Subscription) => {}
        }
        if let Some(request) = traced {
            self.trace(at, &request);
        }
        self.drain_coordinator_output();
    }

    /// Delivers one message to the member.
    fn deliver_to_member(&mut self, at: usize) {
        let now = self.now;
        if self.traced
            && let Some(Some(down)) = self.processes[at]
                .stream
                .as_ref()
                .map(|candidate| candidate.to_member.front())
        {
            self.trace(at, down);
        }
        let Process { stream, core, .. } = &mut self.processes[at];
        let Some(open) = stream else { return };
        match open.to_member.pop_front() {
            Some(down) => core.on_message(now, down),
            None => {
                if let Some(in_order) = open.ended {
                    let id = open.id;
                    *stream = None;
                    self.coordinator.on_disconnect(id);
                    core.on_stream_end(in_order);
                }
            }
        }
        self.act(at);
    }

    fn consume(&mut self, at: usize) {
        let process = &self.processes[at];
        let count = process.reading.len();
        if count == 0 {
            return;
        }
        let chosen = self.random.random_range(0..count);
        let process = &mut self.processes[at];
        if let Some((tp, position)) = process.reading.iter_mut().nth(chosen) {
            self.read.entry(*tp).or_default().insert(*position);
            *position += 1;
            let (tp, position) = (*tp, *position);
            assert!(process.core.holds(&tp), "{tp:?} is read and not held");
            if self.random.random_ratio(1, 3) {
                self.commit(at, tp, position);
            }
        }
    }

    /// Returns whether the commit was accepted, or `None` if there is no response.
    fn commit(&mut self, at: usize, tp: TopicIdPartition, offset: i64) -> Option<bool> {
        if self.down_until.is_some() || self.hangs_until.is_some() {
            return None;
        }
        let (member, epoch) = self.processes[at].core.identity()?;
        let member = member.to_owned();
        let taken = self.coordinator.commit(&member, epoch, tp, offset);
        self.trace(at, &("commit", tp.partition, offset, taken));
        Some(taken)
    }

    /// Advances the application's work on releasing revoked partitions.
    fn advance_releases(&mut self, at: usize) {
        let now = self.now;
        let process = &mut self.processes[at];
        let due = |candidate: &Release| candidate.stops_at.min(candidate.until) <= now;
        let Some(ready) = process.releases.iter().position(due) else {
            return;
        };
        for tp in process.releases[ready].parts.clone() {
            if let Some(position) = process.reading.remove(&tp) {
                process.stopped.insert(tp, position);
            }
        }
        let parts = process.releases[ready].parts.clone();
        for tp in &parts {
            let Some(position) = self.processes[at].stopped.get(tp).copied() else {
                continue;
            };
            if self.commit(at, *tp, position).is_none() {
                return;
            }
            self.processes[at].stopped.remove(tp);
        }
        let process = &mut self.processes[at];
        process.releases.remove(ready);
        process.core.released(now, &parts);
        self.act(at);
    }

    fn step(&mut self) {
        let at = self.random.random_range(0..self.processes.len());
        if self.processes[at].has_ended {
            return self.replace(at);
        }
        match self.random.random_range(0..100) {
            0..=24 => self.deliver_to_coordinator(at),
            25..=54 => self.deliver_to_member(at),
            55..=69 => self.consume(at),
            70..=79 => self.advance_releases(at),
            80..=97 => {
                let span = ms(self.random.random_range(0..30));
                self.advance_time(span);
            }
            _ if self.faults => self.fault(at),
            _ => {}
        }
    }

    fn fault(&mut self, at: usize) {
        let now = self.now;
        match self.random.random_range(0..12) {
            0..=4 => {
                if let Some(stream) = &mut self.processes[at].stream {
                    let retained = self.random.random_range(0..=stream.to_member.len());
                    stream.to_member.truncate(retained);
                    stream.ended = Some(self.random.random());
                    let id = stream.id;
                    self.coordinator.on_disconnect(id);
                    self.record_coverage("broken stream");
                }
            }
            5 => {
                self.down_until = Some(now + ms(self.random.random_range(10..1_500)));
                self.hangs_until = None;
                self.record_coverage("coordinator killed");
            }
            6 => {
                self.hangs_until = Some(now + ms(self.random.random_range(10..1_200)));
                self.record_coverage("coordinator hangs");
            }
            7 => {
                if let Some(stream) = &mut self.processes[at].stream {
                    stream.to_member.push_back(CoordinatorMessage::GoAway);
                    self.record_coverage("go away");
                }
            }
            8 => {
                self.disconnect(at);
                self.record_coverage("killed");
                self.processes[at].has_ended = true;
                self.processes[at].reading.clear();
            }
            9 => {
                if !self.processes[at].leaving {
                    self.processes[at].leaving = true;
                    self.processes[at].core.leave(now + ms(4_000), false);
                    self.act(at);
                }
            }
            _ => {
                let link = self.processes[at]
                    .stream
                    .as_ref()
                    .map(|candidate| candidate.id);
                let reason = match self.chance(3) {
                    true => Reason::PollTimeout,
                    false => Reason::MemberFenced,
                };
                if let Some(link) = link.filter(|_| self.down_until.is_none()) {
                    self.record_coverage("put out");
                    self.coordinator.evict(now, link, reason);
                    self.drain_coordinator_output();
                }
            }
        }
    }

    /// Replaces a process that has ended.
    fn replace(&mut self, at: usize) {
        assert!(
            self.processes[at].reading.is_empty(),
            "over, and still reads"
        );
        let instance = self.processes[at].instance.clone();
        self.disconnect(at);
        self.processes[at] = Process::new(self.now, instance);
        self.act(at);
    }

    fn all_partitions_are_read(&self) -> bool {
        let reading: Vec<TopicIdPartition> = self
            .processes
            .iter()
            .flat_map(|process| process.reading.keys().copied())
            .collect();
        reading.len() == PARTITIONS as usize
    }

    fn run(&mut self) {
        for at in 0..self.processes.len() {
            self.act(at);
        }
        for _ in 0..STEPS {
            self.step();
        }
        self.faults = false;
        let end = self.now + Duration::from_secs(20);
        let quiet = |world: &World| {
            let settled = world.processes.iter().all(|process| {
                process.releases.is_empty() && (process.has_ended || process.core.is_joined())
            });
            world.all_partitions_are_read() && settled
        };
        while !quiet(self) {
            assert!(self.now < end, "not whole again: {:?}", self.coverage);
            self.step();
        }
        // No record was skipped.
        for (tp, read) in &self.read {
            let end = read.last().map_or(0, |last| last + 1);
            assert_eq!(read.len() as i64, end, "{tp:?} has gaps");
        }
    }
}

#[test]
fn seeds() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let (from, count) = match number("SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (0, number("SIM_SEEDS").unwrap_or(300)),
    };
    let mut met: BTreeMap<&'static str, u32> = BTreeMap::new();
    for seed in from..from + count {
        let outcome = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            world.run();
            world.coverage
        });
        match outcome {
            Ok(more) => more.into_iter().for_each(|(event, count)| {
                *met.entry(event).or_default() += count;
            }),
            Err(cause) => {
                eprintln!("seed {seed} fails: run it with SIM_SEED={seed}");
                std::panic::resume_unwind(cause);
            }
        }
    }
    println!("met: {met:?}");
    if count >= 300 {
        let rare = [
            "unknown start",
            "slow release",
            "lost",
            "ended",
            "left",
            "coordinator killed",
            "coordinator hangs",
            "go away",
            "killed",
        ];
        for event in rare {
            assert!(met.contains_key(event), "no history has: {event}");
        }
    }
}
