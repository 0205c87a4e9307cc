//! Deterministic simulated runs with random member failures, lost commits and responses, topic
//! growth, coordinator crashes and partial snapshots.
//!
//! No two members may consume a partition at once, and no acknowledged offset may be lost. After
//! faults stop, the group must become balanced and stable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use super::world::*;
use crate::groups::core::api::*;
use crate::groups::parts::{PartitionSet, Tp};
use crate::groups::subscription::Subscription;
use crate::machine::StateMachine;

pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

const SESSION_MS: u64 = 5_000;
const HEARTBEAT_MS: u64 = 1_000;

#[derive(Default)]
struct Client {
    name: String,
    instance: Option<String>,
    member: Option<String>,
    epoch: i64,
    link: Option<Link>,
    /// The partitions that the client consumes.
    reads: BTreeSet<Tp>,
    positions: BTreeMap<Tp, i64>,
    /// An assignment received but not yet applied.
    received: Option<(i64, PartitionSet, Vec<Start>)>,
    /// Whether the client has applied an assignment on this connection.
    applied: bool,
    reports_changes_only: bool,
    heartbeat_at: u64,
    /// The send times of heartbeats that have no response yet.
    pending_heartbeats: VecDeque<u64>,
    /// The client may consume until this time.
    lease_until: u64,
    silent_until: u64,
    gone: bool,
    /// Another member has taken this instance ID.
    replaced: bool,
}

impl Client {
    fn stop(&mut self) {
        *self = Client {
            name: std::mem::take(&mut self.name),
            instance: self.instance.take(),
            silent_until: self.silent_until,
            ..Client::default()
        };
    }

    fn disconnect(&mut self) {
        self.link = None;
        self.received = None;
        self.applied = false;
        self.reports_changes_only = false;
        self.pending_heartbeats.clear();
    }
}

struct Sim {
    rng: Rng,
    world: World,
    clients: Vec<Client>,
    acked: BTreeMap<Tp, i64>,
    /// In-flight commits, with the offsets that each response will confirm.
    commits: BTreeMap<Call, (usize, Vec<(Tp, i64)>)>,
    partitions: usize,
    names: u64,
    coverage: BTreeMap<&'static str, usize>,
}

impl Sim {
    fn new(seed: u64) -> Sim {
        let mut world = World::new(topics(1, &[("t", 1, 7), ("u", 2, 4)]));
        world.now.mono_ms = 1_000;
        Sim {
            rng: Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            world,
            clients: Vec::new(),
            acked: BTreeMap::new(),
            commits: BTreeMap::new(),
            partitions: 11,
            names: 0,
            coverage: BTreeMap::new(),
        }
    }

    fn cover(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn now(&self) -> u64 {
        self.world.now.mono_ms
    }

    fn connect(&mut self, at: usize) {
        let link = self.world.fresh();
        self.names += 1;
        let now = self.now();
        let is_short = self.rng.one_in(2);
        let client = &mut self.clients[at];
        if let Some(member) = client.member.clone()
            && is_short
            && client.epoch > 0
            && client.received.is_none()
        {
            // The client keeps its previous state and reports only changes.
            client.disconnect();
            client.reports_changes_only = true;
            client.link = Some(link);
            client.heartbeat_at = now + HEARTBEAT_MS;
            client.pending_heartbeats.push_back(now);
            let resume = Box::new(Resume {
                group: "g".into(),
                member: member.as_str().into(),
                epoch: Some(client.epoch),
                address: "".into(),
                owned: None,
            });
            self.world.input(Input::Resume { link, resume });
            return self.cover("resumed");
        }
        let mut join = join("g", &format!("m{}", self.names), "t");
        let pattern = at.is_multiple_of(3).then(|| "[tu]".to_owned());
        let named = vec!["t".to_owned(), "u".to_owned()];
        join.subscription =
            Subscription::new(if pattern.is_some() { vec![] } else { named }, pattern).unwrap();
        join.session_ms = SESSION_MS as i64;
        join.rebalance_ms = 8_000;
        join.instance = client.instance.as_deref().map(Into::into);
        if let Some(member) = &client.member {
            join.returning = Some((member.as_str().into(), client.epoch));
            join.owned = client.reads.iter().copied().collect();
        }
        client.disconnect();
        client.replaced &= client.member.is_some();
        client.link = Some(link);
        client.heartbeat_at = now + HEARTBEAT_MS;
        client.pending_heartbeats.push_back(now);
        if join.returning.is_none() && join.instance.is_some() {
            for other in &mut self.clients {
                other.replaced |= other.instance == join.instance.as_deref().map(str::to_owned)
                    && other.link != Some(link);
            }
        }
        let join = Box::new(join);
        self.world.input(Input::Join { link, join });
    }

    fn act(&mut self, at: usize, calm: bool) {
        let now = self.now();
        let client = &mut self.clients[at];
        if client.gone || client.silent_until > now {
            return;
        }
        // By the client's own clock, other members may now consume its partitions.
        if client.member.is_some() && client.lease_until <= now {
            client.stop();
        }
        let Some(link) = client.link else {
            if calm || self.rng.one_in(3) {
                self.connect(at);
            }
            return;
        };
        let mut ended = false;
        for message in self.world.take(link) {
            let client = &mut self.clients[at];
            match message {
                Message::Welcome { member, .. } => {
                    client.member = Some(member.to_string());
                    if let Some(sent) = client.pending_heartbeats.pop_front() {
                        client.lease_until = sent + SESSION_MS;
                    }
                }
                Message::Heartbeat => {
                    if let Some(sent) = client.pending_heartbeats.pop_front() {
                        client.lease_until = sent + SESSION_MS;
                    }
                }
                Message::Assignment {
                    epoch,
                    partitions: parts,
                    starts,
                } => {
                    let is_one = client.received.is_none() || client.reports_changes_only;
                    assert!(is_one, "two assignments at a time");
                    client.received = Some((epoch, parts, starts));
                }
                Message::Left => ended = true,
                Message::End(error) => {
                    ended = true;
                    let event = match error {
                        crate::groups::error::Error::Fenced(_) => "fenced",
                        crate::groups::error::Error::InstanceFenced => "instance fenced",
                        other => panic!("{other}"),
                    };
                    self.cover(event);
                }
            }
        }
        if ended {
            self.clients[at].stop();
            return;
        }
        self.apply(at, calm);
        let now = self.now();
        let client = &mut self.clients[at];
        if client.heartbeat_at <= now && client.member.is_some() {
            client.heartbeat_at = now + HEARTBEAT_MS;
            client.pending_heartbeats.push_back(now);
            let applied = client.applied.then_some(client.epoch);
            self.world.input(Input::Heartbeat {
                link,
                applied,
                since_poll_ms: 0,
            });
        }
        if calm || self.rng.one_in(2) {
            self.read_and_commit(at);
        }
    }

    /// Stops consuming revoked partitions, commits their offsets and starts consuming new
    /// partitions. Sometimes delays doing so.
    fn apply(&mut self, at: usize, calm: bool) {
        let wait = !calm && !self.rng.one_in(3);
        let client = &mut self.clients[at];
        let Some((epoch, parts, starts)) = client.received.take() else {
            return;
        };
        if wait {
            client.received = Some((epoch, parts, starts));
            return;
        }
        client.reads.retain(|tp| parts.contains(*tp));
        client.epoch = epoch;
        client.applied = true;
        // Acknowledge immediately instead of at the next heartbeat.
        client.heartbeat_at = 0;
        for start in &starts {
            assert!(parts.contains(start.tp));
            client.reads.insert(start.tp);
            let offset = start.committed.map_or(0, |(offset, _)| offset);
            client.positions.insert(start.tp, offset);
        }
        if client.reports_changes_only {
            // The client applies the whole assignment and fetches the start offsets.
            for tp in parts
                .iter()
                .filter(|tp| !client.reads.contains(tp))
                .collect::<Vec<_>>()
            {
                client.reads.insert(tp);
                let committed = self.acked.get(&tp).copied();
                client.positions.insert(tp, committed.unwrap_or(0));
            }
        }
        let reads: PartitionSet = client.reads.iter().copied().collect();
        assert_eq!(reads, parts, "{} at {epoch}", client.name);
        for start in starts {
            let offset = start.committed.map_or(0, |(offset, _)| offset);
            let acked = self.acked.get(&start.tp).copied().unwrap_or(0);
            assert!(offset >= acked, "{:?} moved back", start.tp);
        }
        if !parts.is_empty() {
            self.cover("assigned");
        }
    }

    fn read_and_commit(&mut self, at: usize) {
        let call = self.world.fresh();
        let client = &mut self.clients[at];
        let Some(member) = client.member.clone() else {
            return;
        };
        let mut items = Vec::new();
        for tp in client.reads.clone() {
            let by = self.rng.below(3) as i64;
            let position = client.positions.entry(tp).or_default();
            *position += by;
            items.push((tp, *position));
        }
        // Some commits arrive late and carry earlier offsets.
        if self.rng.one_in(10) {
            for (_, offset) in &mut items {
                *offset = (*offset - 5).max(0);
            }
        }
        let epoch = client.epoch;
        self.commits.insert(call, (at, items.clone()));
        let items = items.into_iter().map(|(tp, offset)| item(tp, offset));
        self.world.input(Input::Commit {
            call,
            group: "g".into(),
            member: Some((member.as_str().into(), epoch)),
            items: items.collect(),
        });
    }

    fn handle_responses(&mut self) {
        for (call, response) in std::mem::take(&mut self.world.responses) {
            let Some((_, items)) = self.commits.remove(&call) else {
                if let GroupResponse::Offsets(offsets) = response {
                    let offsets: BTreeMap<Tp, i64> = offsets
                        .into_iter()
                        .filter_map(|(tp, one)| Some((tp, one?.offset)))
                        .collect();
                    for (tp, acked) in &self.acked {
                        assert!(offsets.get(tp).is_some_and(|offset| offset >= acked));
                    }
                    self.cover("read");
                }
                continue;
            };
            if let GroupResponse::Items(results) = response {
                for (result, (tp, offset)) in results.into_iter().zip(items) {
                    match result {
                        Ok(_) => {
                            let acked = self.acked.entry(tp).or_default();
                            *acked = offset.max(*acked);
                            self.cover("committed");
                        }
                        Err(_) => self.cover("commit refused"),
                    }
                }
            }
        }
    }

    fn check(&self) {
        let mut readers: BTreeMap<Tp, &str> = BTreeMap::new();
        for client in &self.clients {
            if client.gone || client.replaced || client.lease_until <= self.now() {
                continue;
            }
            for tp in &client.reads {
                let other = readers.insert(*tp, &client.name);
                assert_eq!(other, None, "{} and another read {tp:?}", client.name);
            }
        }
    }

    fn fault(&mut self) {
        let now = self.now();
        let some = (!self.clients.is_empty()).then(|| self.rng.below(self.clients.len() as u64));
        let some = some.map(|at| at as usize);
        match (self.rng.below(60), some) {
            (0..=4, _) if self.clients.len() < 9 => {
                let instance = self
                    .rng
                    .one_in(6)
                    .then(|| format!("i{}", self.rng.below(3)));
                let name = format!("c{}", self.clients.len());
                self.clients.push(Client {
                    name,
                    instance,
                    ..Client::default()
                });
            }
            (5, Some(at)) => {
                // The client crashes, and another process may replace it.
                self.clients[at].stop();
                self.clients[at].gone = self.rng.one_in(4);
                self.cover("crash");
            }
            (6 | 7, Some(at)) => {
                let for_ms = self.rng.below(3 * SESSION_MS);
                self.clients[at].silent_until = now + for_ms;
                self.cover("silence");
            }
            (8 | 9, Some(at)) => {
                if let Some(link) = self.clients[at].link {
                    self.clients[at].disconnect();
                    self.world.input(Input::Disconnected { link });
                    self.cover("broken");
                }
            }
            (10, Some(at)) => {
                if let Some(link) = self.clients[at].link {
                    let will_return = self.rng.one_in(2);
                    self.clients[at].reads.clear();
                    self.world.input(Input::Leave { link, will_return });
                    self.clients[at].stop();
                    self.cover("leave");
                }
            }
            (11, _) if self.rng.one_in(2) => self.fail_over(),
            (15, _) => {
                self.world.commit();
                self.handle_responses();
                let keep = self.rng.one_in(2).then(|| self.rng.below(20) as usize);
                self.world.write_snapshot(keep);
                if keep.is_some() {
                    // The snapshot was interrupted because its leader failed.
                    self.fail_over();
                }
                self.cover("image");
            }
            (16, _) if self.partitions < 20 => {
                self.partitions += 1;
                let revision = self.partitions as u64;
                let grown = topics(revision, &[("t", 1, self.partitions - 4), ("u", 2, 4)]);
                self.world.topics = grown.clone();
                self.world.input(Input::Topics(grown));
            }
            (17, _) => {
                let call = self.world.fresh();
                self.world.input(Input::Fetch {
                    call,
                    group: "g".into(),
                    selection: OffsetSelection::All,
                });
            }
            _ => {}
        }
    }

    /// Commits an arbitrary prefix of the appended records without notifying clients. The rest is
    /// lost.
    fn fail_over(&mut self) {
        let rng = &mut self.rng;
        self.world.crash(|of| rng.below(of as u64 + 1) as usize);
        self.commits.clear();
        for client in &mut self.clients {
            client.disconnect();
        }
        self.cover("failover");
    }

    fn pass(&mut self) {
        let ms = self.rng.below(300) + 1;
        self.world.move_on(ms);
        self.world.core.tick(self.world.now);
        self.world.collect();
    }

    fn run(mut self) -> BTreeMap<&'static str, usize> {
        for _ in 0..600 {
            self.fault();
            for at in 0..self.clients.len() {
                self.act(at, false);
            }
            if self.rng.one_in(3) {
                self.world.commit();
                self.handle_responses();
            }
            self.pass();
            self.check();
            if self.rng.one_in(20) {
                self.world.check_log();
            }
        }
        // Faults stop.
        self.clients.retain(|client| !client.gone);
        for client in &mut self.clients {
            client.silent_until = 0;
            // Two clients with the same instance ID would fence each other forever.
            client.instance = None;
            client.stop();
        }
        for _ in 0..300 {
            for at in 0..self.clients.len() {
                self.act(at, true);
            }
            self.world.commit();
            self.handle_responses();
            self.pass();
            self.check();
        }
        self.settled();
        self.coverage
    }

    fn settled(&mut self) {
        if self.clients.is_empty() {
            return;
        }
        let counts: Vec<usize> = self.clients.iter().map(|one| one.reads.len()).collect();
        assert_eq!(counts.iter().sum::<usize>(), self.partitions, "{counts:?}");
        let (min, max) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        assert!(max - min <= 1, "{counts:?}");
        let response = self.world.call(|call| Input::Describe {
            call,
            group: "g".into(),
        });
        let GroupResponse::Description(described) = response else {
            panic!("{response:?}");
        };
        assert_eq!(described.summary.state, GroupPhase::Stable);
        assert_eq!(described.members.len(), self.clients.len());
        let offsets = self.world.fetch("g").unwrap_or_default();
        for (tp, acked) in &self.acked {
            assert!(offsets[tp] >= *acked, "{tp:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn random_histories() {
    let seeds = std::env::var("GROUPS_SEEDS").ok();
    let seeds = seeds.and_then(|seeds| seeds.parse().ok()).unwrap_or(500);
    let next = AtomicU64::new(0);
    let run = || {
        let mut met: BTreeMap<&str, usize> = BTreeMap::new();
        while let Some(seed) =
            Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds)
        {
            let seen = std::panic::catch_unwind(|| Sim::new(seed).run());
            for (event, times) in seen.unwrap_or_else(|_| panic!("seed {seed}")) {
                *met.entry(event).or_default() += times;
            }
        }
        met
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut met: BTreeMap<&str, usize> = BTreeMap::new();
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        for (event, times) in running.into_iter().flat_map(|one| one.join().unwrap()) {
            *met.entry(event).or_default() += times;
        }
    });
    // Together, the seeds must cover every event.
    for event in [
        "assigned",
        "committed",
        "commit refused",
        "fenced",
        "instance fenced",
        "failover",
        "image",
        "read",
        "resumed",
    ] {
        assert!(met.get(event).is_some_and(|times| *times > 10), "{met:?}");
    }
}
