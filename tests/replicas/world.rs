//! The simulated world: brokers, network, clients, a clock and the event queue. The seed determines
//! the whole run.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use harness::rng::Rng;
use timberline_consensus::bugs::Bug as ConsensusBug;
use timberline_consensus::{Envelope, Membership, NodeId};
use timberline_record::Batch;
use timberline_replica::bugs::Bug as ReplicaBug;
use timberline_state::transactions::bugs::Bug as TransactionsBug;
use timberline_storage::bugs::Bug as StorageBug;
use timberline_storage::disk::FaultDisk;
use timberline_storage::{ReplicaId, ReplicaSpec, chain_seed};
use uuid::Uuid;

use crate::broker::Broker;
use crate::checker::{Check, Checker};
use crate::clients::Producer;
use crate::compaction::Compaction;
use crate::network::Network;
use crate::pipelined::{self, PipelinedProducer};
use crate::profile::Profile;
use crate::reuse::ReuseWatches;
use crate::stats::{Stats, Trace};
use crate::tiering::{TierEvent, Tiering};
use crate::transactions::{DriverBug, Step, Transactions};
use crate::transfer::TransferMessage;

/// The number of client operations per run.
pub(crate) const OPERATIONS: u64 = 2_000;
/// The minimum number of acknowledgements per run.
pub(crate) const ACKS: u64 = 100;
/// The initial append time, in ms.
const EPOCH_MS: i64 = 1_000_000;
/// Maximum number of events per run. Exceeding it indicates a livelock.
const EVENTS_MAX: u64 = 3_000_000;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    Storage(StorageBug),
    Consensus(ConsensusBug),
    Replica(ReplicaBug),
    Transactions(TransactionsBug),
    Tier(timberline_tier::bugs::Bug),
    Calls(DriverBug),
}

/// Options for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) injected_bug: Option<InjectedBug>,
    /// Whether the run includes transactional clients.
    pub(crate) transactions: bool,
    /// Whether records have keys and all partitions are compacted.
    pub(crate) compaction: bool,
    /// Whether all partitions are tiered.
    pub(crate) tiering: bool,
    /// Whether restore points are taken. Requires `tiering`.
    pub(crate) backup: bool,
    /// Whether all partitions belong to one topic and reuse each other's segment files.
    pub(crate) reuse: bool,
    /// Whether to keep a text trace of the run.
    pub(crate) words: bool,
}

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) stats: Stats,
    /// A hash of all events.
    pub(crate) hash: u64,
    pub(crate) failure: Option<String>,
    /// The numbers of committed and aborted transactions.
    pub(crate) transactions: (usize, usize),
    /// Compaction event counts.
    pub(crate) compaction: BTreeMap<&'static str, u64>,
    /// Tiering event counts.
    pub(crate) tiering: BTreeMap<&'static str, u64>,
    pub(crate) trace: Vec<String>,
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// A message from the first broker to the second.
    Deliver(usize, usize, Envelope),
    /// A snapshot chunk, or a request for one.
    Ship(TransferMessage),
    /// A shard heartbeat. The fields are the sending broker, the shard and the receiving broker.
    ShardHeartbeat(usize, usize, usize),
    /// A shard's tick. Broker events are ignored if the broker has restarted since they were
    /// scheduled.
    Tick(usize, u64, usize),
    Iteration(usize, u64),
    /// A shard has capacity to send entries.
    SendCapacity(usize, u64, usize),
    Flush(usize, u64),
    GroupCommit(usize, u64),
    Direct(usize, u64, u64),
    Checkpoint(usize, u64),
    Maintenance(usize, u64),
    /// The wait for one step of an incoming snapshot transfer has ended.
    Pull(usize, u64, NodeId, u64),
    Crash(usize, u64),
    Start(usize, u64),
    Client,
    /// A producer's request reaches the replica that the producer considered the leader.
    Request(pipelined::Connection, pipelined::RequestKey, Batch),
    /// A rejection reaches the producer.
    Rejected(pipelined::RequestKey),
    Fault,
    Heal,
    Free(usize),
    Transactions(Step),
    Tier(TierEvent),
}

/// The simulated cluster metadata for one Raft group.
pub(crate) struct Table {
    pub(crate) tag: u64,
    pub(crate) spec: (Uuid, u32),
    /// The newest membership known to be committed, and its index.
    pub(crate) members: (u64, Membership),
    pub(crate) revision: u64,
    pub(crate) producers: Vec<Producer>,
    /// Pipelining producers.
    pub(crate) pipelined: Vec<PipelinedProducer>,
    /// The times at which retention was enabled (true) or disabled (false).
    pub(crate) retentions: Vec<(u64, bool)>,
}

impl Table {
    /// Whether retention was enabled at `at`.
    pub(crate) fn retains_at(&self, at: u64) -> bool {
        let known = self.retentions.iter().rev().find(|(since, _)| *since <= at);
        known.is_some_and(|(_, retains)| *retains)
    }

    /// Whether retention was enabled at any time since `since`.
    pub(crate) fn retains_since(&self, since: u64) -> bool {
        let mut later = self.retentions.iter().filter(|(at, _)| *at >= since);
        self.retains_at(since) || later.any(|(_, retains)| *retains)
    }
}

/// A replica's location.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaLocation {
    pub(crate) group: usize,
    pub(crate) broker: usize,
    /// Whether the replica has ever been a member of its Raft group. If so, it is deleted when it
    /// leaves the group.
    pub(crate) joined: bool,
    /// The replica's last log index when its broker stopped.
    pub(crate) last: u64,
    /// The last index of the most recently installed snapshot.
    pub(crate) installed: u64,
}

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) profile: Profile,
    pub(crate) settings: Settings,
    pub(crate) now: u64,
    /// The instant of simulated time 0.
    pub(crate) epoch: Instant,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    pub(crate) brokers: Vec<Broker>,
    pub(crate) groups: Vec<Table>,
    pub(crate) replicas: BTreeMap<NodeId, ReplicaLocation>,
    pub(crate) next_node: NodeId,
    pub(crate) openings: u64,
    /// Counter that assigns an ID to each step that a snapshot transfer waits for.
    pub(crate) steps: u64,
    /// Counts the requests of pipelining producers.
    pub(crate) requests: u64,
    pub(crate) transactions: Transactions,
    pub(crate) compaction: Compaction,
    pub(crate) tiering: Tiering,
    pub(crate) reuse: ReuseWatches,
    pub(crate) network: Network,
    pub(crate) checker: Checker,
    pub(crate) stats: Stats,
    pub(crate) trace: Trace,
    /// Set in the second phase, which has no new operations and no faults.
    pub(crate) calm: bool,
}

/// Runs one seed. A panic of the code under test is a failure like any other.
pub(crate) fn run(seed: u64, settings: &Settings) -> Outcome {
    let mut world = World::new(seed, settings);
    let result = catch_unwind(AssertUnwindSafe(|| world.history()));
    let failure = match result {
        Ok(Ok(())) => None,
        Ok(Err(reason)) => Some(reason),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Some(format!("panic: {}", text.unwrap_or_default()))
        }
    };
    let outcome = Outcome {
        stats: world.stats,
        hash: world.trace.hash(),
        failure,
        transactions: world.transactions.ended,
        compaction: world.compaction.coverage.clone(),
        tiering: world.tiering.coverage.clone(),
        trace: world.trace.lines(),
    };
    if outcome.failure.is_some() {
        // Leak the simulation state, because dropping a broken store may panic again.
        std::mem::forget(world);
    }
    outcome
}

impl World {
    fn new(seed: u64, settings: &Settings) -> World {
        let mut rng = Rng::new(seed);
        let mut profile = Profile::of(&mut rng);
        if seed % 4 == 3 || settings.reuse {
            profile.store.pool_bytes = 128 << 10;
            profile.store.pool_step_bytes = 2 << 10;
            profile.store.follower_cache_bytes = Some(1 << 10);
        }
        if let Some(InjectedBug::Storage(bug)) = settings.injected_bug {
            profile.store.bug = Some(bug);
        }
        if settings.transactions {
            // Trimmed records cannot be compared with the written records.
            profile
                .groups
                .iter_mut()
                .for_each(|group| group.trims = false);
            // Inject faults less often, because a transaction takes longer than a single write.
            profile.fault_ms *= 2;
        }
        if settings.backup {
            // A restore point needs a leader for every partition.
            profile.fault_ms *= 2;
        }
        if settings.reuse {
            profile.segment_bytes = 16 << 10;
            for group in &mut profile.groups {
                group.trims = true;
            }
        }
        if settings.compaction {
            profile.store.compaction_memory_bytes = rng.pick(&[200, 1 << 20]);
        }
        let brokers = (0..profile.brokers()).map(|at| {
            let disk = FaultDisk::new(seed.wrapping_mul(31) + at as u64);
            Broker::new(disk, profile.store_options(at), at as i64 * 13)
        });
        World {
            brokers: brokers.collect(),
            rng,
            profile,
            settings: *settings,
            now: 0,
            epoch: Instant::now(),
            events: BTreeMap::new(),
            sequence: 0,
            groups: Vec::new(),
            replicas: BTreeMap::new(),
            next_node: 1,
            openings: 0,
            steps: 0,
            requests: 0,
            transactions: Transactions::new(seed, settings),
            compaction: Compaction::default(),
            tiering: Tiering::new(seed, settings),
            reuse: ReuseWatches::default(),
            network: Network::default(),
            checker: Checker::default(),
            stats: Stats::default(),
            trace: Trace::new(settings.words),
            calm: false,
        }
    }

    fn history(&mut self) -> Check {
        for at in 0..self.profile.groups.len() {
            let topic = if self.settings.reuse { 0 } else { at };
            let spec = (Uuid::from_u128(7 + topic as u128), at as u32);
            let tag = chain_seed(spec.0, spec.1);
            self.checker.bootstrap(at, tag);
            self.checker.history(at).compacted = self.settings.compaction.then(Default::default);
            let producers = self.profile.groups[at].producers;
            self.groups.push(Table {
                tag,
                spec,
                members: (0, Membership::default()),
                revision: 0,
                producers: (0..producers).map(|n| Producer::new(n as i64)).collect(),
                pipelined: (0..2).map(PipelinedProducer::new).collect(),
                retentions: vec![(0, self.profile.groups[at].trims)],
            });
        }
        self.bootstrap()?;
        self.begin_transactions();
        self.begin_tiering();
        self.after(5, Event::Client);
        self.after(self.profile.fault_ms, Event::Fault);
        // If faults prevent most operations, extend the run until enough operations have succeeded.
        while self.stats.operations < OPERATIONS
            || self.stats.acks < ACKS && self.stats.operations < 8 * OPERATIONS
            || self.transactions.wants_more() && self.stats.operations < 4 * OPERATIONS
        {
            self.step()?;
        }
        self.converge()
    }

    /// Processes the next event.
    pub(crate) fn step(&mut self) -> Check {
        let Some(((at, _), event)) = self.events.pop_first() else {
            return Err("nothing is to happen any more".into());
        };
        if self.sequence > EVENTS_MAX {
            return Err(format!("{EVENTS_MAX} events and no end"));
        }
        self.now = self.now.max(at);
        if let Some((broker, incarnation)) = of_broker(&event) {
            let broker = &self.brokers[broker];
            if broker.incarnation != incarnation || broker.running.is_none() {
                return Ok(());
            }
            if broker.paused_until > self.now && !matches!(event, Event::Crash(..)) {
                self.at(broker.paused_until, event);
                return Ok(());
            }
        }
        match event {
            Event::Deliver(from, to, envelope) => self.deliver(from, to, envelope),
            Event::Ship(parcel) => self.unpack(parcel),
            Event::ShardHeartbeat(from, shard, to) => {
                self.receive_shard_heartbeat(from, shard, to);
                Ok(())
            }
            Event::Tick(broker, _, shard) => self.tick(broker, shard),
            Event::Iteration(broker, _) => self.run_scheduled(broker),
            Event::SendCapacity(broker, _, shard) => self.on_send_capacity(broker, shard),
            Event::Flush(broker, _) => self.flush(broker),
            Event::GroupCommit(broker, _) => self.step_group_commit(broker),
            Event::Direct(broker, _, id) => self.step_direct(broker, id),
            Event::Checkpoint(broker, _) => self.step_checkpoint(broker),
            Event::Maintenance(broker, _) => self.maintenance(broker),
            Event::Pull(broker, _, node, step) => self.step_pull(broker, node, step),
            Event::Crash(broker, _) => self.crash(broker, None),
            Event::Start(broker, incarnation) => {
                match self.brokers[broker].incarnation == incarnation {
                    true => self.start(broker),
                    false => Ok(()),
                }
            }
            Event::Client => self.client(),
            Event::Request(to, request, batch) => self.arrive(to, request, batch),
            Event::Rejected(request) => {
                self.receive_rejection(request);
                Ok(())
            }
            Event::Fault => self.fault(),
            Event::Heal => {
                self.network.heal();
                Ok(())
            }
            Event::Free(broker) => {
                self.lift_capacity(broker);
                Ok(())
            }
            Event::Transactions(step) => self.transact(step),
            Event::Tier(event) => self.tier(event),
        }
    }

    pub(crate) fn at(&mut self, when: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((when, self.sequence), event);
    }

    pub(crate) fn after(&mut self, ms: u64, event: Event) {
        self.at(self.now + ms, event);
    }

    /// Returns a broker's wall-clock time in ms.
    pub(crate) fn clock(&self, broker: usize) -> i64 {
        EPOCH_MS + self.now as i64 + self.brokers[broker].skew_ms
    }

    pub(crate) fn spec(&self, node: NodeId) -> ReplicaSpec {
        let (topic, partition) = self.groups[self.replicas[&node].group].spec;
        ReplicaSpec {
            replica: ReplicaId(node),
            topic,
            partition,
        }
    }

    /// Assigns a replica to a broker, which must then create it.
    pub(crate) fn assign_replica(&mut self, group: usize, broker: usize) -> NodeId {
        let node = self.next_node;
        self.next_node += 1;
        self.replicas.insert(
            node,
            ReplicaLocation {
                group,
                broker,
                joined: false,
                last: 0,
                installed: 0,
            },
        );
        node
    }

    /// Sends a message over the simulated network.
    pub(crate) fn send(&mut self, from: usize, to: usize, envelope: Envelope) {
        for delay in self.delays(from, to) {
            self.after(delay, Event::Deliver(from, to, envelope.clone()));
        }
    }

    /// The delivery delay of each copy of a message between two brokers, in ms.
    pub(crate) fn delays(&mut self, from: usize, to: usize) -> Vec<u64> {
        self.network
            .send(&mut self.rng, &self.profile, &mut self.stats, (from, to))
    }
}

fn of_broker(event: &Event) -> Option<(usize, u64)> {
    match *event {
        Event::Tick(broker, incarnation, _)
        | Event::Iteration(broker, incarnation)
        | Event::SendCapacity(broker, incarnation, _)
        | Event::Flush(broker, incarnation)
        | Event::GroupCommit(broker, incarnation)
        | Event::Direct(broker, incarnation, _)
        | Event::Checkpoint(broker, incarnation)
        | Event::Maintenance(broker, incarnation)
        | Event::Pull(broker, incarnation, ..)
        | Event::Crash(broker, incarnation) => Some((broker, incarnation)),
        _ => None,
    }
}
