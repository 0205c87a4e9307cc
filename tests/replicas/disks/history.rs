//! One simulation run: rounds of faults, including a lost disk, and the invariant checks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Instant;

use harness::rng::Rng;
use timberline_cluster::simulated::{Bug, Step, next_step};
use timberline_consensus::Envelope;
use timberline_record::{Batch, BatchBuilder, Codec, Limits, TimestampType};
use timberline_replica::{Now, SendCapacity, TICK, WriteOptions};
use timberline_state::metadata::control::{self, Action, SoftState};
use timberline_state::metadata::moves::View;
use timberline_state::metadata::plan::{self, Bounds, NewTopic};
use timberline_state::topic::config::Defaults;
use timberline_storage::ReplicaId;
use timberline_storage::disk::FaultDisk;
use uuid::Uuid;

use super::broker::{Broker, PartitionKey};
use super::decided::Decided;
use crate::checker::{Check, ensure};
use crate::lifecycle::End;

const ROUNDS: u64 = 4;
const TOPICS: u128 = 2;
const PARTITIONS: i32 = 3;
const REPLICAS: usize = 3;
/// The duration of a round of faults, in ticks.
const FAULTS: u64 = 240;
/// Number of ticks (4 s) within which each partition must have a leader once all brokers are
/// running. This allows for several split elections, which are likely when a joint configuration
/// with a lost disk needs every remaining vote.
const LEADER_WITHIN_TICKS: u64 = 160;
/// Number of ticks within which all replicas must be back in sync.
const IN_SYNC_WITHIN_TICKS: u64 = 4_000;
/// Ticks between reconciliation passes of leaders and the controller.
const RECONCILE_TICKS: u64 = 4;
/// The read size for the final check, in bytes.
const READ_BYTES: usize = 1 << 20;

/// Event counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stats {
    records: u64,
    kills: u64,
    power_losses: u64,
    hangs: u64,
    disks_lost: u64,
    disks_put_back: u64,
    moves: u64,
    changes: u64,
}

impl Stats {
    fn all(&mut self) -> [&mut u64; 8] {
        [
            &mut self.records,
            &mut self.kills,
            &mut self.power_losses,
            &mut self.hangs,
            &mut self.disks_lost,
            &mut self.disks_put_back,
            &mut self.moves,
            &mut self.changes,
        ]
    }

    pub(super) fn add(&mut self, other: &Stats) {
        let mut other = *other;
        for (sum, one) in self.all().into_iter().zip(other.all()) {
            *sum += *one;
        }
    }

    pub(super) fn is_full(mut self) -> bool {
        self.all().iter().all(|met| **met > 0)
    }
}

/// A reachable partition leader.
struct Leader {
    broker: usize,
    replica: ReplicaId,
    term: u64,
    in_sync: Vec<i32>,
}

pub(super) struct History {
    rng: Rng,
    /// The current simulated time in ticks.
    now: u64,
    epoch: Instant,
    decided: Decided,
    brokers: Vec<Broker>,
    /// Messages in transit, ordered by arrival time.
    network: BTreeMap<(u64, u64), (usize, usize, Envelope)>,
    sent: u64,
    disks: u128,
    /// The partition and offset of each acknowledged record, by record number.
    acked: BTreeMap<u64, (PartitionKey, i64)>,
    records: u64,
    /// The data directory in which each replica was created.
    homes: BTreeMap<ReplicaId, Uuid>,
    /// Whether fault injection and writes have stopped.
    calm: bool,
    pub(super) stats: Stats,
    verbose: bool,
}

impl History {
    pub(super) fn new(seed: u64, injected_bug: Option<Bug>, verbose: bool) -> History {
        let mut rng = Rng::new(seed);
        let count = rng.pick(&[5, 5, 6, 7]);
        let disk = |id: i32| FaultDisk::new(seed.wrapping_mul(43) + id as u64);
        History {
            rng,
            now: 0,
            epoch: Instant::now(),
            decided: Decided::new(count),
            brokers: (0..count)
                .map(|id| Broker::new(id, disk(id), injected_bug))
                .collect(),
            network: BTreeMap::new(),
            sent: 0,
            disks: 0,
            acked: BTreeMap::new(),
            records: 0,
            homes: BTreeMap::new(),
            calm: true,
            stats: Stats::default(),
            verbose,
        }
    }

    fn note(&self, description: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:6}  {}", self.now, description());
        }
    }

    fn time(&self) -> Now {
        let at = self.epoch + TICK * self.now as u32;
        Now {
            began: at,
            at,
            ms: 1_000_000 + (TICK.as_millis() as u64 * self.now) as i64,
        }
    }

    pub(super) fn run(&mut self) -> Check {
        for at in 0..self.brokers.len() {
            self.start(at)?;
        }
        self.step()?;
        self.make_topics()?;
        self.converge()?;
        for round in 1..=ROUNDS {
            self.note(|| format!("round {round}"));
            self.calm = false;
            let lost_at = self.now + self.rng.below(FAULTS);
            let victim = self.pick_broker();
            for _ in 0..FAULTS {
                if self.now == lost_at {
                    self.lose_disk(victim);
                } else if self.rng.chance(4) {
                    self.fault();
                }
                self.step()?;
            }
            self.calm = true;
            for broker in &mut self.brokers {
                (broker.hangs_until, broker.down_until) = (0, 0);
            }
            self.converge()?;
        }
        self.check_records()
    }

    fn pick_broker(&mut self) -> usize {
        self.rng.below(self.brokers.len() as u64) as usize
    }

    fn make_topics(&mut self) -> Check {
        let live: BTreeSet<i32> = self.brokers.iter().map(|broker| broker.id).collect();
        for id in 1..=TOPICS {
            let new = NewTopic {
                assignments: &[],
                name: &format!("t{id}"),
                partitions: PARTITIONS,
                replication_factor: REPLICAS as i32,
                config: &HashMap::new(),
                live: &live,
                id: Uuid::from_u128(id),
                now_ms: self.time().ms,
            };
            let bounds = Bounds {
                has_tier: false,
                topic_partitions_max: 100,
                partitions_max: 1_000,
                defaults: Defaults::default(),
            };
            let made = plan::create_topic(self.decided.table(), &new, &bounds);
            self.decided
                .decide(made.map_err(|error| error.to_string())?);
        }
        Ok(())
    }

    // Fault injection.

    fn fault(&mut self) {
        let at = self.pick_broker();
        let whole = self.rng.pick(&[10, 60, FAULTS]);
        let until = self.now + self.rng.within(1, whole);
        match self.rng.below(4) {
            0 | 1 if self.brokers[at].running.is_some() => self.kill(at, until),
            2 if self.brokers[at].running.is_some() => {
                self.note(|| format!("b{at} hangs until {until}"));
                self.stats.hangs += 1;
                self.brokers[at].hangs_until = until;
            }
            3 => self.move_replicas(),
            _ => {}
        }
    }

    fn kill(&mut self, at: usize, until: u64) {
        let end = self.rng.pick(&[End::Kill, End::PowerLoss]);
        match end {
            End::Kill => self.stats.kills += 1,
            End::PowerLoss => self.stats.power_losses += 1,
        }
        self.note(|| format!("b{at}: {end:?}, down until {until}"));
        let broker = &mut self.brokers[at];
        broker.end(end);
        broker.down_until = until;
        // Connections to a host that lost power are not reset until the host restarts.
        if matches!(end, End::Kill) {
            self.disconnect(at);
        }
    }

    /// Closes the connections to a broker. Some peers detect that it is no longer listening.
    fn disconnect(&mut self, at: usize) {
        for other in &mut self.brokers {
            if let Some(running) = &mut other.running {
                match self.rng.chance(50) {
                    true => running.shard.broker_lost(at as i32),
                    false => running.shard.unreachable(at as i32),
                }
            }
        }
    }

    /// Kills a broker and replaces its disk with an empty disk or one of its previous disks.
    fn lose_disk(&mut self, at: usize) {
        let until = self.now + self.rng.pick(&[0, 1, 20, 200]);
        self.kill(at, until);
        let seed = self.rng.next();
        let broker = &mut self.brokers[at];
        let put_back = !broker.old_disks.is_empty() && self.rng.chance(40);
        let next = match put_back {
            true => {
                let index = self.rng.below(broker.old_disks.len() as u64) as usize;
                broker.old_disks.swap_remove(index)
            }
            false => FaultDisk::new(seed),
        };
        let lost = std::mem::replace(&mut broker.disk, next);
        broker.old_disks.push(lost);
        match put_back {
            true => self.stats.disks_put_back += 1,
            false => self.stats.disks_lost += 1,
        }
        self.note(|| format!("b{at} loses its disk; an old one is put back: {put_back}"));
    }

    fn move_replicas(&mut self) {
        if !self.has_majority() {
            return;
        }
        let table = self.decided.table().clone();
        let topics: Vec<_> = table.topics().collect();
        let topic = topics[self.rng.below(topics.len() as u64) as usize];
        let mut brokers: Vec<i32> = (0..self.brokers.len() as i32).collect();
        while brokers.len() > REPLICAS {
            let at = self.rng.below(brokers.len() as u64) as usize;
            brokers.remove(at);
        }
        let request = plan::MovePartition {
            topic,
            partition: self.rng.below(PARTITIONS as u64) as i32,
            brokers: &brokers,
            operation: Uuid::from_u128(u128::from(self.rng.next()) | 1),
            now_ms: self.time().ms,
        };
        if let Ok(command) = plan::move_partition(&table, &request) {
            self.note(|| {
                format!(
                    "partition {} of {} moves to {brokers:?}",
                    request.partition, topic.name
                )
            });
            self.stats.moves += 1;
            self.decided.decide(command);
        }
    }

    // Broker actions.

    fn has_majority(&self) -> bool {
        let awake = self.brokers.iter().filter(|one| one.is_awake(self.now));
        awake.count() > self.brokers.len() / 2
    }

    fn start(&mut self, at: usize) -> Check {
        self.disks += 1;
        let new = Uuid::from_u128(self.disks << 64);
        let now = self.time();
        self.brokers[at].start(new, now)?;
        self.note(|| format!("b{at} starts on {:?}", self.brokers[at].directory()));
        // The new process's streams replace those of the previous process.
        self.network.retain(|_, (from, _, _)| *from != at);
        for other in self
            .brokers
            .iter_mut()
            .filter(|other| other.id != at as i32)
        {
            if let Some(running) = &mut other.running {
                running.shard.unreachable(at as i32);
                running.shard.broker_reconnected(at as i32);
            }
        }
        self.serve(at)
    }

    /// Handles the backend's requests to the shard, and checks that no replica is created on two
    /// disks.
    fn serve(&mut self, at: usize) -> Check {
        let broker = &mut self.brokers[at];
        let Some(directory) = broker.directory() else {
            return Ok(());
        };
        let Some(running) = &mut broker.running else {
            return Ok(());
        };
        for replica in running.serve() {
            let home = *self.homes.entry(replica).or_insert(directory);
            ensure!(
                home == directory,
                "b{at}: {replica} was made on {home} and is made again on {directory}"
            );
        }
        let table = running.follower.table();
        for (replica, (topic, number)) in &running.parts {
            let partition = table.topic(*topic).and_then(|one| one.partition(*number));
            let mut known = partition.into_iter().flat_map(|partition| partition.all());
            ensure!(
                !known.any(|one| one.id == replica.0 && one.lost),
                "b{at}: {replica} counts as lost and takes part"
            );
        }
        Ok(())
    }

    /// Advances all clocks by one tick.
    fn step(&mut self) -> Check {
        self.now += 1;
        for at in 0..self.brokers.len() {
            if self.brokers[at].running.is_none() && self.brokers[at].down_until <= self.now {
                self.start(at)?;
            }
        }
        for at in 0..self.brokers.len() {
            self.follow(at)?;
        }
        self.bursts()?;
        if self.now.is_multiple_of(RECONCILE_TICKS) {
            self.lead()?;
            self.control();
        }
        match self.calm {
            true => Ok(()),
            false => self.write(),
        }
    }

    /// Delivers metadata entries to a broker, which applies them.
    fn follow(&mut self, at: usize) -> Check {
        if !self.brokers[at].is_awake(self.now) {
            return Ok(());
        }
        let has_majority = self.has_majority();
        let directory = self.brokers[at].directory().unwrap_or_default();
        let registered = has_majority && self.decided.register(at as i32, directory);
        let hears = has_majority && (self.calm || self.rng.chance(50));
        let count = self.rng.pick(&[1, 3, 1_000]);
        let confirms = self.calm || self.rng.chance(50);
        let Some(running) = &mut self.brokers[at].running else {
            return Ok(());
        };
        running.host.is_current &= has_majority;
        if registered && hears {
            self.decided.replicate_to(&running.log, count)?;
        }
        ensure!(
            running.follower.apply_committed(),
            "b{at} can't follow the metadata"
        );
        if registered && confirms && running.follower.applied() == self.decided.last() {
            running.follower.confirm();
            (running.host.may_vote, running.host.is_current) = (true, true);
        }
        self.serve(at)
    }

    fn bursts(&mut self) -> Check {
        let later = self.network.split_off(&(self.now + 1, 0));
        let arrived = std::mem::replace(&mut self.network, later);
        let mut inboxes: Vec<Vec<(i32, Envelope)>> = vec![Vec::new(); self.brokers.len()];
        for (key, (from, to, envelope)) in arrived {
            if self.brokers[to].is_awake(self.now) {
                inboxes[to].push((from as i32, envelope));
            } else if self.brokers[to].running.is_some() {
                let again = (self.brokers[to].hangs_until, key.1);
                self.network.insert(again, (from, to, envelope));
            }
        }
        let now = self.time();
        let mut heartbeats = Vec::new();
        for (at, inbox) in inboxes.into_iter().enumerate() {
            if !self.brokers[at].is_awake(self.now) {
                continue;
            }
            let syncs = self.calm || self.rng.chance(70);
            let Some(running) = &mut self.brokers[at].running else {
                continue;
            };
            running.burst(now, inbox)?;
            if syncs {
                running.sync()?;
            }
            ensure!(!running.host.offered, "b{at}: a snapshot of a short log");
            if running.shard.take_heartbeat() {
                heartbeats.push(at);
            }
            let capacity = SendCapacity {
                bytes: usize::MAX,
                priority: 0,
            };
            let mut entries = Vec::new();
            for to in running.shard.brokers_with_backlog() {
                entries.push((
                    to,
                    running.shard.take_entries(to, capacity, &mut running.host),
                ));
            }
            let messages = running.shard.take_messages();
            let acked = std::mem::take(&mut running.host.acked);
            let acked = acked.into_iter().filter_map(|(replica, number, offset)| {
                Some((number, (*running.parts.get(&replica)?, offset)))
            });
            self.acked.extend(acked);
            // Log entries are sent over a connection that loses no messages while it stays open.
            let entries = entries.into_iter().map(|(to, all)| (to, all, 100));
            let arriving = if self.calm { 100 } else { 98 };
            let messages = messages.into_iter().map(|(to, all)| (to, all, arriving));
            for (to, envelopes, arriving) in messages.chain(entries) {
                for envelope in envelopes {
                    if self.rng.chance(arriving) {
                        let slowest = if self.calm { 2 } else { 10 };
                        let arrives = self.now + self.rng.pick(&[1, 1, 1, 2, slowest]);
                        self.sent += 1;
                        let packet = (at, to as usize, envelope);
                        self.network.insert((arrives, self.sent), packet);
                    }
                }
            }
        }
        for from in heartbeats {
            for (to, broker) in self.brokers.iter_mut().enumerate() {
                let hears = from != to && broker.is_awake(self.now);
                if let Some(running) = broker.running.as_mut().filter(|_| hears) {
                    running
                        .shard
                        .receive_shard_heartbeats(from as i32, 1, [0], now.at);
                }
            }
        }
        Ok(())
    }

    /// The reachable leaders. Each broker serves requests from one replica per partition.
    fn leaders(&self) -> BTreeMap<PartitionKey, Leader> {
        let mut leaders: BTreeMap<PartitionKey, Leader> = BTreeMap::new();
        for (at, broker) in self.brokers.iter().enumerate() {
            let Some(running) = broker
                .running
                .as_ref()
                .filter(|_| broker.is_awake(self.now))
            else {
                continue;
            };
            for (&replica, &key) in &running.parts {
                let leadership = running
                    .host
                    .leads
                    .get(&replica)
                    .copied()
                    .unwrap_or_default();
                let is_reached = running.follower.hosted(key.0, key.1) == Some(replica);
                let before = leaders.get(&key).map_or(0, |leader| leader.term);
                if leadership.is_local
                    && leadership.committed_in_term
                    && is_reached
                    && leadership.term > before
                {
                    let in_sync = running.host.in_sync.get(&replica);
                    let leader = Leader {
                        broker: at,
                        replica,
                        term: leadership.term,
                        in_sync: in_sync.cloned().unwrap_or_default(),
                    };
                    leaders.insert(key, leader);
                }
            }
        }
        leaders
    }

    /// Has the leaders advance their reassignments by one step.
    fn lead(&mut self) -> Check {
        let has_majority = self.has_majority();
        for ((topic, number), leader) in self.leaders() {
            let now_ms = self.time().ms;
            let Some(running) = &mut self.brokers[leader.broker].running else {
                continue;
            };
            let table = running.follower.table();
            let partition = table.topic(topic).and_then(|topic| topic.partition(number));
            let Some(partition) = partition.filter(|partition| partition.reassign.is_some()) else {
                continue;
            };
            let Some(view) = running.shard.view(leader.replica) else {
                continue;
            };
            match next_step(&view, leader.replica.0, partition) {
                Step::Wait => {}
                Step::TransferLeadership(broker) => {
                    let (shard, outside) = (&mut running.shard, &mut running.host);
                    let _ = shard.transfer(leader.replica, Some(broker), outside);
                }
                Step::Change(changes) => {
                    self.stats.changes += 1;
                    let (shard, outside) = (&mut running.shard, &mut running.host);
                    let _ =
                        shard.change_members(leader.replica, partition.revision, changes, outside);
                }
                Step::Done if has_majority => {
                    let target = partition.target().iter();
                    let done = Action::Finish {
                        topic,
                        partition: number,
                        voters: target.map(|replica| replica.id).collect(),
                        revision: partition.revision,
                    };
                    if let Some(command) = done.plan(self.decided.table(), now_ms) {
                        self.decided.decide(command);
                    }
                }
                Step::Done => {}
            }
        }
        Ok(())
    }

    /// Runs the controller, which replaces lost replicas and transfers leadership to preferred
    /// leaders.
    fn control(&mut self) {
        if !self.has_majority() {
            return;
        }
        let known = self.decided.table().brokers().clone();
        let lives = |broker: &&Broker| {
            let registered = known.get(&broker.id).map(|known| known.directory);
            broker.is_awake(self.now) && registered == broker.directory()
        };
        let live: BTreeSet<i32> = self
            .brokers
            .iter()
            .filter(lives)
            .map(|one| one.id)
            .collect();
        let leaders = self.leaders();
        let led_by = leaders.iter();
        let led_by: HashMap<PartitionKey, i32> = led_by
            .map(|(key, leader)| (*key, leader.broker as i32))
            .collect();
        let in_sync = |topic: Uuid, number: i32| {
            let leader = leaders.get(&(topic, number));
            leader
                .map(|leader| leader.in_sync.clone())
                .unwrap_or_default()
        };
        let voters = known.keys().copied().collect();
        let soft = SoftState {
            view: View {
                live: &live,
                gone: &BTreeSet::new(),
                usage: &Default::default(),
            },
            leaders: &led_by,
            in_sync: &in_sync,
            voters: &voters,
            may_balance: false,
        };
        let now_ms = self.time().ms;
        let table = self.decided.table().clone();
        for action in control::actions(&table, &soft, now_ms) {
            if let Some(command) = action.plan(self.decided.table(), now_ms) {
                self.decided.decide(command);
            }
        }
        for one in control::transfers(&table, &soft) {
            let leader = &leaders[&(one.topic, one.partition)];
            if let Some(running) = &mut self.brokers[leader.broker].running {
                let (shard, outside) = (&mut running.shard, &mut running.host);
                let _ = shard.transfer(leader.replica, Some(one.to), outside);
            }
        }
    }

    /// Writes records to the leaders.
    fn write(&mut self) -> Check {
        for (_, leader) in self.leaders() {
            if !self.rng.chance(30) {
                continue;
            }
            self.records += 1;
            let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
            let value = self.records.to_le_bytes();
            let appended = builder.append(1, None, Some(&value), &[]);
            appended.map_err(|error| error.to_string())?;
            let batch = builder.build(None).map_err(|error| error.to_string())?;
            if let Some(running) = &mut self.brokers[leader.broker].running {
                let (shard, outside) = (&mut running.shard, &mut running.host);
                let options = WriteOptions::default();
                let _ = shard.write(leader.replica, batch, options, self.records, outside);
            }
        }
        Ok(())
    }

    // Invariant checks.

    /// With all brokers up, waits for leaders and then for all replicas to be in sync.
    fn converge(&mut self) -> Check {
        let started = self.now;
        let mut led: BTreeSet<PartitionKey> = BTreeSet::new();
        loop {
            self.step()?;
            let leaders = self.leaders();
            led.extend(leaders.keys());
            let passed = self.now - started;
            let all = self.decided.table().partitions();
            let mut silent = all.filter(|(topic, number, _)| !led.contains(&(topic.id, *number)));
            let silent = silent
                .next()
                .map(|(topic, number, _)| (topic.name.clone(), number));
            ensure!(
                passed < LEADER_WITHIN_TICKS || silent.is_none(),
                "nobody who can be reached leads {silent:?} after {passed} ticks: {}",
                self.describe()
            );
            let unrest = self.unconverged(&leaders);
            match unrest {
                None => break,
                Some(reason) => ensure!(
                    passed < IN_SYNC_WITHIN_TICKS,
                    "{reason} after {passed} ticks: {}",
                    self.describe()
                ),
            }
        }
        self.note(|| format!("at rest after {} ticks", self.now - started));
        Ok(())
    }

    fn unconverged(&self, leaders: &BTreeMap<PartitionKey, Leader>) -> Option<String> {
        for (topic, number, partition) in self.decided.table().partitions() {
            let description = format!("partition {number} of {}", topic.name);
            if partition.reassign.is_some() || partition.replicas.iter().any(|one| one.lost) {
                return Some(format!("{description} is {partition:?}"));
            }
            let mut wanted: Vec<i32> = partition.replicas.iter().map(|one| one.broker).collect();
            wanted.sort_unstable();
            let in_sync = leaders
                .get(&(topic.id, number))
                .map(|leader| &leader.in_sync);
            if in_sync != Some(&wanted) {
                return Some(format!(
                    "{description} is in sync on {in_sync:?}, not on {wanted:?}"
                ));
            }
        }
        self.unreached()
    }

    /// Finds an active replica to which no requests are routed. Such a replica could become leader
    /// unnoticed.
    fn unreached(&self) -> Option<String> {
        self.brokers.iter().find_map(|broker| {
            let running = broker.running.as_ref()?;
            let mut parts = running.parts.iter();
            let (replica, (topic, number)) = parts
                .find(|&(replica, key)| running.follower.hosted(key.0, key.1) != Some(*replica))?;
            Some(format!(
                "b{}: {replica} of partition {number} of {topic} takes part unreached",
                broker.id
            ))
        })
    }

    fn describe(&self) -> String {
        let of = |broker: &Broker| {
            let running = broker.running.as_ref();
            let parts = running.iter().flat_map(|running| {
                let views = running.parts.iter();
                views.map(|(replica, (topic, number))| {
                    let view = running.shard.view(*replica);
                    let view = view.map(|view| {
                        let membership = view.membership;
                        let members = [
                            &membership.voters,
                            &membership.outgoing,
                            &membership.learners,
                        ];
                        let members =
                            members.map(|all| all.iter().map(|m| m.node).collect::<Vec<_>>());
                        (
                            view.role,
                            view.term,
                            view.last_index,
                            members,
                            view.withheld,
                            view.stopped,
                        )
                    });
                    format!("{replica} of {}/{number}: {view:?}", topic.as_u128())
                })
            });
            format!(
                "\n  b{}: {}",
                broker.id,
                parts.collect::<Vec<_>>().join("\n      ")
            )
        };
        self.brokers.iter().map(of).collect()
    }

    fn check_records(&mut self) -> Check {
        let mut read: BTreeMap<u64, (PartitionKey, i64)> = BTreeMap::new();
        for (key, leader) in self.leaders() {
            let Some(running) = &self.brokers[leader.broker].running else {
                continue;
            };
            let failed =
                |error: &dyn std::fmt::Display| format!("reading {}: {error}", leader.replica);
            let log = running.store.log(leader.replica);
            let log = log.ok_or_else(|| failed(&"it is gone"))?;
            let mut cursor = log.records().cursor(log.segments().log_start());
            while cursor.offset() < log.records().high_watermark() {
                let batches = log.records().read_blocking(&mut cursor, READ_BYTES);
                let batches = batches.map_err(|error| failed(&error))?;
                ensure!(!batches.is_empty(), "{}", failed(&"nothing comes"));
                for batch in batches {
                    let batch = Batch::parse(batch).map_err(|error| failed(&error))?;
                    let offset = batch.header().base_offset;
                    let mut records = batch.records(&Limits::default()).map_err(|e| failed(&e))?;
                    let record = records.next().and_then(Result::ok);
                    let value = record.and_then(|record| record.value);
                    let number = value
                        .and_then(|value| Some(u64::from_le_bytes(value[..].try_into().ok()?)));
                    read.insert(
                        number.ok_or_else(|| failed(&"a strange record"))?,
                        (key, offset),
                    );
                }
            }
        }
        self.stats.records += self.acked.len() as u64;
        let lost: Vec<_> = self
            .acked
            .iter()
            .filter(|(number, at)| read.get(number) != Some(at))
            .collect();
        ensure!(
            lost.is_empty(),
            "{} of {} acknowledged records are lost, the first {:?}",
            lost.len(),
            self.acked.len(),
            lost[0]
        );
        Ok(())
    }
}
