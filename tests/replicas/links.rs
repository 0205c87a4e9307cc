//! Simulates saturated networks with round trips of up to 200 ms, using the real replication code.
//! A connection is an ordered byte queue (`network::BulkLink`).
//!
//! ```text
//! SIM_SEEDS=1000 cargo test --release -p timberline-tests --test replicas -- --nocapture links::seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test replicas -- --nocapture links::seeds   # figures
//! ```
//!
//! Producers saturate several partitions while a small writer uses its own. One follower sometimes
//! has a tenth of the bandwidth.
//!
//! **Checked.** Throughput is close to link capacity, entries are sent once, small writes see
//! little extra latency, and no election occurs.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::rng::Rng;
use timberline_consensus::bugs::Bug as ConsensusBug;
use timberline_consensus::{
    Body, ConfigEntry, Envelope, Group, GroupOptions, Member, NodeId, Timing,
};
use timberline_record::{Batch, BatchBuilder, Codec, TimestampType};
use timberline_replica::bugs::Bug as ReplicaBug;
use timberline_replica::{Now, Permit, Replicas, Settings, TICK, WriteOptions};
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    EntryKind, HardState, JOURNAL_BYTES_MIN, LogConfig, ReplicaId, ReplicaSpec, Store,
    StoreOptions, chain_seed,
};
use uuid::Uuid;

use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::host::{SimHost, Waiter, Waiting};
use crate::lifecycle::settle;
use crate::network::BulkLink;

/// The default number of seeds.
const SEEDS: u64 = 12;
/// The number of seeds within which an injected bug must be detected.
const INJECTED_BUG_SEEDS: u64 = 60;
const BROKERS: usize = 3;
/// The broker that leads all partitions.
const LEADER: usize = 0;
/// Warm-up time in ms.
const WARM_UP: u64 = 1_500;
/// Measurement time in ms.
const MEASURED: u64 = 4_000;
/// Interval between the low-rate producer's records, in ms.
const SMALL_EVERY: u64 = 50;
/// Maximum in-flight batches per partition, as in real clients.
const IN_FLIGHT_MAX: usize = 5;
/// Message size on a slow link.
const MESSAGE_BYTES: usize = 16 << 10;
/// Extra latency allowed for a sync and the shard's other work, in ms.
const SLACK: u64 = 15;

/// The network and load parameters derived from one seed.
#[derive(Clone, Copy, Debug)]
struct Plan {
    bytes_per_ms: u64,
    /// One-way latency, in ms.
    latency: u64,
    /// The number of partitions that producers saturate.
    large: usize,
    batch_bytes: usize,
    /// Whether the last broker's link has a tenth of the bandwidth.
    has_slow_follower: bool,
    /// Whether the priority connection has free send capacity.
    has_priority_capacity: bool,
}

impl Plan {
    fn of(rng: &mut Rng) -> Plan {
        let bytes_per_ms = rng.pick(&[500, 1_000, 2_000]);
        let latency = rng.pick(&[0, 0, 1, 15, 50, 100]);
        let large = rng.pick(&[1, 3, 6]);
        // Keep enough data in flight to saturate the link, and no less than real clients keep in
        // flight.
        let filled = bytes_per_ms * (4 * latency + 2 * SLACK + 40);
        let each = filled as usize / (large * IN_FLIGHT_MAX);
        Plan {
            bytes_per_ms,
            latency,
            large,
            batch_bytes: each.max(8 << 10),
            has_slow_follower: rng.chance(30),
            has_priority_capacity: rng.chance(50),
        }
    }

    fn bandwidth(&self, to: usize) -> u64 {
        match self.has_slow_follower && to == BROKERS - 1 {
            true => self.bytes_per_ms / 10,
            false => self.bytes_per_ms,
        }
    }
}

struct Broker {
    store: Store,
    replicas: Replicas<SimHost>,
    host: SimHost,
    /// The time at which the current sync completes, in ms.
    synced_at: u64,
}

struct History {
    plan: Plan,
    now: u64,
    epoch: Instant,
    brokers: Vec<Broker>,
    links: BTreeMap<(usize, usize), BulkLink>,
    /// Messages in transit, by arrival time and sequence number.
    wire: BTreeMap<(u64, u64), (usize, usize, Envelope)>,
    sent: u64,
    /// The highest entry index sent to each follower.
    highest: BTreeMap<NodeId, u64>,
    /// The write times of unacknowledged batches, by partition.
    waiting: Vec<Vec<u64>>,
    batch: Batch,
    small: Batch,
    measurements: Measurements,
}

#[derive(Clone, Copy, Debug, Default)]
struct Measurements {
    acked_bytes: u64,
    /// The low-rate producer's maximum latency in ms.
    longest_wait: u64,
    small_acked: u64,
    /// The number of entries sent, and how many of them were retransmissions.
    entries: u64,
    retransmitted: u64,
}

fn node(group: usize, broker: usize) -> NodeId {
    (group * 10 + broker + 1) as NodeId
}

fn batch_of(bytes: usize) -> Batch {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    let value = vec![7; bytes];
    builder
        .append(0, None, Some(&value), &[])
        .expect("a record fits an empty batch");
    builder.build(None).expect("it holds a record")
}

impl History {
    fn new(seed: u64, injected_bug: InjectedBug) -> Result<History, String> {
        let mut rng = Rng::new(seed);
        let plan = Plan::of(&mut rng);
        let epoch = Instant::now();
        let mut history = History {
            plan,
            now: 0,
            epoch,
            brokers: Vec::new(),
            links: BTreeMap::new(),
            wire: BTreeMap::new(),
            sent: 0,
            highest: BTreeMap::new(),
            waiting: vec![Vec::new(); plan.large + 1],
            batch: batch_of(plan.batch_bytes),
            small: batch_of(200),
            measurements: Measurements::default(),
        };
        for broker in 0..BROKERS {
            let disk = Arc::new(FaultDisk::new(seed + broker as u64)) as Arc<dyn Disk>;
            let options = StoreOptions {
                directory_id: Some(Uuid::from_u128(1 + broker as u128)),
                journal_bytes: JOURNAL_BYTES_MIN,
                sync_threads: 1,
                ..StoreOptions::default()
            };
            let opened = Store::open(disk, Path::new(DIR), options).map_err(|e| e.to_string())?;
            let mut settings = Settings::new(broker as i32, Timing::default());
            if let InjectedBug::Replica(bug) = injected_bug {
                settings.bug = Some(bug);
            }
            history.brokers.push(Broker {
                store: opened.store,
                replicas: Replicas::new(settings, history.time()),
                host: SimHost::default(),
                synced_at: 0,
            });
        }
        for group in 0..=plan.large {
            history.bootstrap(group, injected_bug)?;
        }
        Ok(history)
    }

    fn time(&self) -> Now {
        let at = self.epoch + Duration::from_millis(self.now);
        Now {
            began: at,
            at,
            ms: self.now as i64,
        }
    }

    fn bootstrap(&mut self, group: usize, injected_bug: InjectedBug) -> Check {
        let topic = Uuid::from_u128(7 + group as u128);
        let members = (0..BROKERS).map(|broker| Member {
            node: node(group, broker),
            broker: broker as i32,
        });
        let founding = ConfigEntry::bootstrap(members.collect());
        for (at, broker) in self.brokers.iter_mut().enumerate() {
            let spec = ReplicaSpec {
                replica: ReplicaId(node(group, at)),
                topic,
                partition: 0,
            };
            let failed = |error: timberline_storage::Error| error.to_string();
            let made = broker.store.create_replica(spec, LogConfig::default());
            let log = made.map_err(failed)?;
            log.append(1, EntryKind::Config, founding.encode(), 0)
                .map_err(failed)?;
            log.set_hard_state(HardState {
                term: 1,
                ..HardState::default()
            });
            settle(&broker.store)?;
            log.commit_to(1);
            let options = GroupOptions {
                node: node(group, at),
                tag: chain_seed(topic, 0),
                seed: 1,
                timing: Timing::default(),
            };
            let opened = match injected_bug {
                InjectedBug::Consensus(bug) => Group::open_with_injected_bug(options, log, bug),
                _ => Group::open(options, log),
            };
            let mut opened = opened.map_err(|error| error.to_string())?;
            if at == LEADER {
                opened.bootstrap();
            }
            broker.replicas.adopt(opened, node(group, at));
        }
        Ok(())
    }

    fn run(&mut self) -> Result<Measurements, String> {
        let mut terms = Vec::new();
        while self.now < WARM_UP + MEASURED {
            if self.now == WARM_UP {
                self.measurements = Measurements::default();
                terms = self.terms()?;
            }
            self.step()?;
            self.now += 1;
        }
        ensure!(self.terms()? == terms, "somebody was elected under load");
        self.check_measurements()?;
        Ok(self.measurements)
    }

    /// Each partition's term on its leader.
    fn terms(&self) -> Result<Vec<u64>, String> {
        let replicas = &self.brokers[LEADER].replicas;
        let term = |group| {
            let replica = replicas.get(ReplicaId(node(group, LEADER)))?;
            let group = replica.group();
            group.is_caught_up().then(|| group.term())
        };
        let all = (0..=self.plan.large).map(|group| {
            term(group).ok_or_else(|| format!("b{LEADER} does not lead g{group} at {}", self.now))
        });
        all.collect()
    }

    /// Advances time by one millisecond.
    fn step(&mut self) -> Check {
        while let Some(first) = self.wire.first_entry()
            && first.key().0 <= self.now
        {
            let (from, to, envelope) = first.remove();
            let (now, replica) = (self.time(), ReplicaId(envelope.to));
            let broker = &mut self.brokers[to];
            broker.replicas.begin(now);
            let messages = [envelope];
            broker
                .replicas
                .step(replica, from as i32, messages, &mut broker.host);
        }
        self.write()?;
        for at in 0..BROKERS {
            let now = self.time();
            let broker = &mut self.brokers[at];
            broker.host.now = self.now;
            broker.host.confirmed_at = Some(self.now);
            broker.replicas.begin(now);
            if self.now >= broker.synced_at {
                settle(&broker.store)?;
                broker.synced_at = self.now + 2;
                for group in 0..=self.plan.large {
                    broker.replicas.touch(ReplicaId(node(group, at)));
                }
            }
            if self.now.is_multiple_of(TICK.as_millis() as u64 / 5) {
                broker.replicas.tick(now.at, &mut broker.host);
            }
            while let Some(replica) = broker.replicas.next_scheduled() {
                broker.replicas.run_iteration(replica, &mut broker.host);
            }
            self.send(at);
            self.handle_responses(at)?;
        }
        Ok(())
    }

    fn put(&mut self, at: u64, from: usize, to: usize, envelope: Envelope) {
        self.sent += 1;
        self.wire.insert((at, self.sent), (from, to, envelope));
    }

    fn send(&mut self, from: usize) {
        let lacking = self.brokers[from].replicas.brokers_with_backlog();
        for to in lacking.into_iter().map(|to| to as usize) {
            let bandwidth = self.plan.bandwidth(to);
            let link = self.links.entry((from, to)).or_default();
            let mut capacity = link.capacity(self.now, bandwidth);
            if !self.plan.has_priority_capacity {
                capacity.priority = 0;
            }
            let broker = &mut self.brokers[from];
            let entries = broker
                .replicas
                .take_entries(to as i32, capacity, &mut broker.host);
            for envelope in entries {
                let bytes = envelope.payload_bytes();
                let link = self.links.entry((from, to)).or_default();
                let waits = link.take(self.now, bytes, bandwidth);
                self.count(&envelope);
                let at = self.now + waits + self.plan.latency;
                self.put(at, from, to, envelope);
            }
        }
        let broker = &mut self.brokers[from];
        let heartbeat_due = broker.replicas.take_heartbeat();
        for (to, messages) in broker.replicas.take_messages() {
            for envelope in messages {
                self.count(&envelope);
                let at = self.now + self.plan.latency;
                self.put(at, from, to as usize, envelope);
            }
        }
        if heartbeat_due {
            let at = self.time().at;
            for to in (0..BROKERS).filter(|to| *to != from) {
                let others = &mut self.brokers[to].replicas;
                others.receive_shard_heartbeats(from as i32, 1, [0], at);
            }
        }
    }

    fn count(&mut self, envelope: &Envelope) {
        let Body::Append(append) = &envelope.body else {
            return;
        };
        let highest = self.highest.entry(envelope.to).or_default();
        for frame in &append.frames {
            self.measurements.entries += 1;
            self.measurements.retransmitted += u64::from(frame.header.index <= *highest);
            *highest = frame.header.index.max(*highest);
        }
    }

    /// Has the clients write up to their in-flight limits.
    fn write(&mut self) -> Check {
        let now = self.time();
        for group in 0..=self.plan.large {
            let is_small = group == self.plan.large;
            let (batch, limit) = match is_small {
                true => (&self.small, 1_000),
                false => (&self.batch, IN_FLIGHT_MAX),
            };
            if is_small && !self.now.is_multiple_of(SMALL_EVERY) {
                continue;
            }
            let replica = ReplicaId(node(group, LEADER));
            let broker = &mut self.brokers[LEADER];
            broker.replicas.begin(now);
            let leads = broker.replicas.get(replica);
            if !leads.is_some_and(|replica| replica.group().is_caught_up()) {
                continue;
            }
            while self.waiting[group].len() < limit {
                self.waiting[group].push(self.now);
                let waiting = Waiting {
                    waiter: Waiter::NoClient,
                    stamp: None,
                    crc: None,
                };
                let options = WriteOptions::default();
                let written = broker.replicas.write(
                    replica,
                    batch.clone(),
                    options,
                    waiting,
                    &mut broker.host,
                );
                ensure!(written.is_ok(), "g{group} is not there");
                if is_small {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Processes the output of a broker's replicas.
    fn handle_responses(&mut self, at: usize) -> Check {
        let output = self.brokers[at].host.take();
        for (node, _, outcome) in output.responses {
            let group = (node as usize - 1) / 10;
            outcome.map_err(|why| format!("g{group} refuses a batch: {why:?}"))?;
            let written = self.waiting[group].remove(0);
            if group == self.plan.large {
                let waited = self.now - written;
                self.measurements.small_acked += 1;
                self.measurements.longest_wait = self.measurements.longest_wait.max(waited);
            } else {
                self.measurements.acked_bytes += self.plan.batch_bytes as u64;
            }
        }
        ensure!(output.faults.is_empty(), "b{at}: {:?}", output.faults);
        for request in output.permits {
            let broker = &mut self.brokers[at];
            broker.replicas.grant(
                request.replica,
                request.node,
                Permit::new(2 << 20, ()),
                &mut broker.host,
            );
        }
        for (node, follower, cold) in output.cold {
            cold.run().map_err(|error| error.to_string())?;
            let broker = &mut self.brokers[at];
            let replica = ReplicaId(node);
            broker
                .replicas
                .cold_done(replica, follower, &mut broker.host);
        }
        Ok(())
    }

    fn check_measurements(&self) -> Check {
        let (plan, figures) = (&self.plan, &self.measurements);
        let carried = plan.bytes_per_ms * MEASURED;
        ensure!(
            figures.acked_bytes * 10 >= carried * 8,
            "{} of {carried} bytes that the link carries are acknowledged: {plan:?} {figures:?}",
            figures.acked_bytes
        );
        ensure!(
            figures.retransmitted * 50 <= figures.entries,
            "{} of {} entries are sent again: {plan:?}",
            figures.retransmitted,
            figures.entries
        );
        // The latency bound covers a round trip, a full send queue plus one excess message, and the
        // preceding and following messages.
        let message = plan.batch_bytes.max(MESSAGE_BYTES) as u64 / plan.bytes_per_ms;
        let bound = 2 * plan.latency + 20 + 4 * message + SLACK;
        ensure!(
            figures.small_acked > 0 && figures.longest_wait <= bound,
            "a small record waits for {} ms, not {bound}: {plan:?} {figures:?}",
            figures.longest_wait
        );
        Ok(())
    }
}

/// An injected bug.
#[derive(Clone, Copy, Debug)]
enum InjectedBug {
    Nothing,
    Consensus(ConsensusBug),
    Replica(ReplicaBug),
}

fn run(seed: u64, injected_bug: InjectedBug) -> Result<(Plan, Measurements), String> {
    let mut history = History::new(seed, injected_bug)?;
    let figures = history.run()?;
    Ok((history.plan, figures))
}

#[test]
fn seeds() {
    let only = crate::env("SIM_SEED");
    let from = only.or(crate::env("SIM_FROM")).unwrap_or(0);
    let count = only.map_or(crate::env("SIM_SEEDS").unwrap_or(SEEDS), |_| 1);
    let mut failures = Vec::new();
    for seed in from..from + count {
        match run(seed, InjectedBug::Nothing) {
            Ok((plan, figures)) => eprintln!("seed {seed}: {plan:?} {figures:?}"),
            Err(error) => failures.push(format!("seed {seed}: {error}")),
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Uses only seeds that pass when no bug is injected.
#[test]
fn injected_bugs_are_detected() {
    let consensus = ConsensusBug::SLOW
        .iter()
        .copied()
        .map(InjectedBug::Consensus);
    let replica = ReplicaBug::SLOW.iter().copied().map(InjectedBug::Replica);
    for injected_bug in consensus.chain(replica) {
        let found =
            (0..INJECTED_BUG_SEEDS).find_map(|seed| Some((seed, run(seed, injected_bug).err()?)));
        let Some((seed, failure)) = found else {
            panic!("{injected_bug:?}: missed");
        };
        eprintln!("{injected_bug:?}: seed {seed}: {failure}");
    }
}

/// Returns a cluster with established leaders.
fn warmed_up() -> History {
    let mut history = History::new(0, InjectedBug::Nothing).expect("the cluster starts");
    while history.now < WARM_UP {
        history.step().expect("no fault is injected");
        history.now += 1;
    }
    history
}

#[test]
fn a_shard_with_late_ticks_sends_a_heartbeat_at_each() {
    let broker = &mut warmed_up().brokers[LEADER];
    let mut heartbeats = |delay| {
        let ticks = (0..8).filter(|_| {
            let due = broker.replicas.next_tick().unwrap();
            broker.replicas.tick(due + delay, &mut broker.host);
            broker.replicas.take_heartbeat()
        });
        ticks.count()
    };
    assert_eq!([heartbeats(Duration::ZERO), heartbeats(TICK)], [2, 8]);
}

#[test]
fn a_backlog_of_small_entries_is_sent_over_several_iterations() {
    const ENTRIES: usize = 5_000;
    let mut history = warmed_up();
    let (broker, replica) = (&mut history.brokers[LEADER], ReplicaId(node(0, LEADER)));
    for _ in 0..ENTRIES {
        let waiting = Waiting {
            waiter: Waiter::NoClient,
            stamp: None,
            crc: None,
        };
        let (batch, options) = (history.small.clone(), WriteOptions::default());
        assert!(
            broker
                .replicas
                .write(replica, batch, options, waiting, &mut broker.host)
                .is_ok()
        );
    }
    broker.replicas.run_iteration(replica, &mut broker.host);
    let capacity = timberline_replica::SendCapacity {
        bytes: usize::MAX,
        priority: 0,
    };
    let mut sent = 0;
    while broker.replicas.has_backlog(1) {
        let messages = broker.replicas.take_entries(1, capacity, &mut broker.host);
        let entries: usize = messages.iter().map(Envelope::entry_count).sum();
        assert!(entries < ENTRIES / 2, "{entries}");
        sent += entries;
    }
    assert!(sent >= ENTRIES, "{sent}");
}
