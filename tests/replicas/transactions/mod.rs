//! Simulates transactions on real replicas, with crashing clients and coordinator, and
//! read-committed consumers.
//!
//! The real coordinator runs on a modeled log. Its messages are lost, duplicated and delayed. Once
//! all transactions have ended, the checker in `history` verifies the
//! history.
//!
//! The actors are in `clients`, `coordinator`, `leaders` and `readers`; `injected` tests injected
//! bugs.

mod clients;
mod coordinator;
mod history;
mod injected;
mod leaders;
mod readers;

use std::collections::BTreeMap;

use harness::rng::Rng;
use timberline_state::transactions::api::{Input, TransactionResponse};

use self::clients::Client;
use self::coordinator::Coordinator;
use self::history::{Ending, History};
use self::leaders::{MarkerRequest, Sent};
pub(crate) use self::readers::values;
use crate::checker::{Check, ensure};
use crate::world::{self, Event, InjectedBug, Settings, World};

/// The number of clients. Some share a transactional ID.
const CLIENTS: usize = 6;
const IDS: usize = 5;
/// The interval between client actions, in ms.
const ACT_MS: u64 = 2;
const READ_MS: u64 = 15;
/// The minimum numbers of committed and aborted transactions per run.
const COMMITTED_MIN: usize = 12;
const ABORTED_MIN: usize = 2;

/// A bug injected into request handling or the coordinator's driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DriverBug {
    /// Responses are sent before their records are logged.
    RespondEarly,
    /// A leader accepts the first batch of a transaction without checking with the coordinator.
    SkipPermit,
    /// A marker ends any open transaction, even if their transaction numbers differ.
    ForgetNumber,
}

/// The sender of a request to the coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    /// A client's index and request number.
    Client(usize, u64),
    /// A partition leader that is holding the batch with this key until the coordinator responds.
    Leader(u64),
    Internal,
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Step {
    Act,
    Read,
    /// A coordinator tick. Coordinator events are ignored if the coordinator has restarted since
    /// they were scheduled.
    Wake(u64),
    Written(u64),
    Crash,
    Restart,
    /// A request reaches the coordinator.
    Request(Caller, Input),
    /// A response reaches the caller.
    Response(Caller, TransactionResponse),
    /// A client's batch reaches a leader.
    Batch(Sent),
    /// A request to write a transaction marker reaches a leader.
    End(MarkerRequest),
}

/// Transaction simulation state. It has no clients if transactions are disabled.
pub(crate) struct Transactions {
    rng: Rng,
    clients: Vec<Client>,
    coordinator: Coordinator,
    /// Batches that leaders hold until the coordinator admits them.
    held: BTreeMap<u64, Sent>,
    /// Markers that leaders accepted but have not acknowledged.
    pending_markers: BTreeMap<u64, MarkerRequest>,
    next_key: u64,
    history: History,
    /// The numbers of transactions that clients committed and aborted.
    pub(crate) ended: (usize, usize),
    /// The position of each partition's consumer.
    offsets: Vec<i64>,
}

impl Transactions {
    pub(crate) fn new(seed: u64, settings: &Settings) -> Transactions {
        let injected_bug = match settings.injected_bug {
            Some(InjectedBug::Transactions(bug)) => Some(bug),
            _ => None,
        };
        let count = if settings.transactions { CLIENTS } else { 0 };
        Transactions {
            rng: Rng::new(seed ^ 0x7A41),
            clients: (0..count).map(|at| Client::new(at % IDS)).collect(),
            coordinator: Coordinator::new(injected_bug),
            held: BTreeMap::new(),
            pending_markers: BTreeMap::new(),
            next_key: 0,
            history: History::default(),
            ended: (0, 0),
            offsets: Vec::new(),
        }
    }

    fn is_on(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Whether too few transactions were committed or aborted for a meaningful run.
    pub(crate) fn wants_more(&self) -> bool {
        let (committed, aborted) = self.ended;
        self.is_on() && (committed < COMMITTED_MIN || aborted < ABORTED_MIN)
    }

    fn key(&mut self) -> u64 {
        self.next_key += 1;
        self.next_key
    }
}

impl World {
    fn has_driver_bug(&self, bug: DriverBug) -> bool {
        self.settings.injected_bug == Some(InjectedBug::Calls(bug))
    }

    pub(crate) fn begin_transactions(&mut self) {
        if self.transactions.is_on() {
            self.transactions.offsets = vec![0; self.groups.len()];
            self.start_coordinator();
            for step in [Step::Act, Step::Read, Step::Crash] {
                self.after(5, Event::Transactions(step));
            }
        }
    }

    pub(crate) fn transact(&mut self, step: Step) -> Check {
        match step {
            Step::Act => {
                self.after(ACT_MS, Event::Transactions(Step::Act));
                self.act()
            }
            Step::Read => {
                self.after(READ_MS, Event::Transactions(Step::Read));
                self.read_committed()
            }
            Step::Wake(life) => self.wake(life),
            Step::Written(life) => self.written(life),
            Step::Crash => self.crash_coordinator(),
            Step::Restart => {
                self.start_coordinator();
                Ok(())
            }
            Step::Request(caller, input) => {
                let now = self.now;
                self.trace.note(now, "coordinator", || {
                    format!("  {caller:?} asks {input:?}")
                });
                self.reach_coordinator(caller, input)
            }
            Step::Response(caller, response) => {
                let now = self.now;
                self.trace.note(now, "answer", || {
                    format!("  {caller:?} is told {response:?}")
                });
                self.receive_coordinator_response(caller, response)
            }
            Step::Batch(sent) => self.take_batch(sent, None),
            Step::End(request) => self.handle_marker_request(request),
        }
    }

    /// Sends a message between clients, leaders and the coordinator. With `strays`, it may be
    /// delayed or duplicated.
    fn transmit(&mut self, strays: bool, make: impl Fn() -> Step) {
        let calm = self.calm;
        let (loss, doubled, late) = match calm {
            true => (0, 0, 0),
            false if strays => (self.profile.loss.min(10), 5, 3),
            false => (self.profile.loss.min(10), 0, 0),
        };
        let latency = self.profile.latency_ms;
        let rng = &mut self.transactions.rng;
        if rng.chance(loss) {
            return;
        }
        let copies = 1 + u64::from(rng.chance(doubled));
        let mut delays = Vec::new();
        for _ in 0..copies {
            delays.push(match rng.chance(late) {
                true => rng.below(2_000),
                false => rng.within(0, latency),
            });
        }
        for delay in delays {
            self.after(delay, Event::Transactions(make()));
        }
    }

    /// Describes unfinished transactions.
    pub(crate) fn open_transactions(&mut self) -> Option<String> {
        if !self.transactions.is_on() {
            return None;
        }
        let clients = self.transactions.clients.iter();
        if let Some(busy) = clients.clone().find(|client| client.is_busy()) {
            return Some(format!("a client is busy: {busy:?}"));
        }
        self.transactions.coordinator.unconverged()
    }

    /// Checks that all replicas return the same committed records and that the history is valid.
    pub(crate) fn check_transactions(&mut self) -> Check {
        if !self.transactions.is_on() {
            return Ok(());
        }
        for group in 0..self.groups.len() {
            let values = self.committed_at_all(group)?;
            let last = &mut self.transactions.history.last;
            last.insert(group as u32, values);
        }
        let anomalies = self.transactions.history.anomalies();
        ensure!(anomalies.is_empty(), "transactions: {anomalies:?}");
        // A restore point may lack any transaction, but not a part of one.
        let (mut history, all) = (
            self.transactions.history.clone(),
            &self.transactions.history.last,
        );
        history.live.clear();
        for transaction in &mut history.transactions {
            if transaction.ending == Ending::Committed {
                transaction.ending = Ending::Unknown;
            }
        }
        for restored in self.restored_values() {
            history.last.clone_from(restored);
            let anomalies = history.anomalies();
            ensure!(
                anomalies.is_empty(),
                "a restore point: {anomalies:?} (INV-15)"
            );
            for (group, values) in restored {
                let aborted = values.iter().find(|value| !all[group].contains(value));
                ensure!(
                    aborted.is_none(),
                    "a restore point commits {aborted:?} (INV-15)"
                );
            }
        }
        Ok(())
    }
}

/// The default number of seeds.
const SEEDS: u64 = 25;

#[test]
fn transactions() {
    let settings = Settings {
        transactions: true,
        ..Settings::default()
    };
    if let Some(seed) = crate::env("SIM_SEED") {
        return crate::run_one(seed, settings);
    }
    let from = crate::env("SIM_FROM").unwrap_or(0);
    let count = crate::env("SIM_SEEDS").unwrap_or(SEEDS);
    let outcomes = crate::on_all_threads(from..from + count, |seed| {
        let outcome = world::run(seed, &settings);
        (seed, outcome.transactions, outcome.failure)
    });
    let sum =
        |of: fn(&(usize, usize)) -> usize| outcomes.iter().map(|one| of(&one.1)).sum::<usize>();
    eprintln!(
        "{count} histories, {} transactions committed, {} aborted",
        sum(|one| one.0),
        sum(|one| one.1)
    );
    let is_hollow = |one: &&(u64, (usize, usize), _)| one.1.0 < COMMITTED_MIN;
    let hollow = outcomes.iter().filter(is_hollow).count();
    assert!(
        hollow <= outcomes.len() / 4,
        "{hollow} histories have hardly a transaction"
    );
    let failures = outcomes.into_iter();
    let failures = failures.filter_map(|(seed, _, failure)| Some((seed, failure?)));
    let failures: Vec<(u64, String)> = failures.collect();
    assert!(
        failures.is_empty(),
        "{} seeds failed: {failures:.2000?}",
        failures.len()
    );
}
