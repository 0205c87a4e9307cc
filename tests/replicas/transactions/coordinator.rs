//! Runs the real transaction coordinator on a simulated log. A batch in flight during a crash may
//! be lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_state::machine::{Now, Runner};
use timberline_state::transactions::Transactions as CoreConfig;
use timberline_state::transactions::api::{
    Call, Effect, EndOfTransaction, Input, Participant, Settings,
};
use timberline_state::transactions::bugs::Bug;
use timberline_storage::Marker;

use super::leaders::MarkerRequest;
use super::{Caller, DriverBug, Step};
use crate::checker::Check;
use crate::world::{Event, World};

/// Tick interval in ms.
const WAKE_MS: u64 = 10;
/// Marker retry interval in ms.
const MARKER_RETRY_MS: u64 = 60;
/// The first transactional producer ID.
const FIRST_ID: i64 = 1 << 40;

pub(super) struct Coordinator {
    settings: Arc<Settings>,
    incarnation: u64,
    runner: Option<Runner<CoreConfig>>,
    /// The records in the coordinator's log.
    log: Vec<Vec<u8>>,
    in_flight: Option<Vec<Vec<u8>>>,
    callers: BTreeMap<Call, Caller>,
    next_call: Call,
    next_id: i64,
    endings: Vec<EndOfTransaction>,
    notified_at: u64,
}

impl Coordinator {
    pub(super) fn new(injected_bug: Option<Bug>) -> Coordinator {
        let mut settings = Settings::new(60_000, i64::MAX);
        settings.bug = injected_bug;
        Coordinator {
            settings: Arc::new(settings),
            incarnation: 0,
            runner: None,
            log: Vec::new(),
            in_flight: None,
            callers: BTreeMap::new(),
            next_call: 0,
            next_id: FIRST_ID,
            endings: Vec::new(),
            notified_at: 0,
        }
    }

    fn replay(&self) -> CoreConfig {
        let mut state = CoreConfig::new(Arc::clone(&self.settings));
        for record in &self.log {
            // An injected bug may leave inconsistent records.
            let _ = state.replay(record);
        }
        state
    }

    pub(super) fn unconverged(&mut self) -> Option<String> {
        let Some(runner) = &mut self.runner else {
            return Some("the coordinator is down".to_owned());
        };
        let (busy, _) = runner.machine().busy();
        (busy > 0).then(|| format!("{busy} transactions have not ended: {:?}", self.endings))
    }
}

impl World {
    fn now_of_coordinator(&self) -> Now {
        Now {
            mono_ms: self.now,
            wall_ms: 1_000_000 + self.now as i64,
            ..Now::default()
        }
    }

    /// The participants of the transactions that the log has decided to commit.
    pub(crate) fn committing(&self) -> Vec<(i64, Participant)> {
        self.transactions
            .coordinator
            .replay()
            .committing()
            .collect()
    }

    /// Starts a coordinator by replaying the log.
    pub(super) fn start_coordinator(&mut self) {
        let now = self.now_of_coordinator();
        let coordinator = &mut self.transactions.coordinator;
        let mut state = coordinator.replay();
        state.activate(now);
        coordinator.incarnation += 1;
        coordinator.runner = Some(Runner::new(state, 0, 0));
        let life = coordinator.incarnation;
        self.after(0, Event::Transactions(Step::Wake(life)));
    }

    pub(super) fn crash_coordinator(&mut self) -> Check {
        let rng = &mut self.transactions.rng;
        let (next, back) = (rng.within(300, 4_000), rng.within(1, 600));
        let is_written = rng.chance(50);
        if self.calm {
            return Ok(());
        }
        self.after(next, Event::Transactions(Step::Crash));
        let coordinator = &mut self.transactions.coordinator;
        if coordinator.runner.take().is_none() {
            return Ok(());
        }
        let flying = coordinator.in_flight.take().filter(|_| is_written);
        coordinator.log.extend(flying.into_iter().flatten());
        coordinator.callers.clear();
        coordinator.endings.clear();
        coordinator.incarnation += 1;
        self.after(back, Event::Transactions(Step::Restart));
        Ok(())
    }

    pub(super) fn reach_coordinator(&mut self, caller: Caller, mut input: Input) -> Check {
        let now = self.now_of_coordinator();
        let coordinator = &mut self.transactions.coordinator;
        let Some(runner) = &mut coordinator.runner else {
            return Ok(());
        };
        coordinator.next_call += 1;
        let number = coordinator.next_call;
        if let Input::Init { call, .. }
        | Input::Add { call, .. }
        | Input::End { call, .. }
        | Input::Register { call, .. } = &mut input
        {
            *call = number;
            coordinator.callers.insert(number, caller);
        }
        if let Input::Ended {
            name,
            number,
            participants: parts,
        } = &input
        {
            for ending in &mut coordinator.endings {
                if ending.name == *name && ending.number == *number {
                    ending.participants.retain(|part| !parts.contains(part));
                }
            }
            coordinator
                .endings
                .retain(|ending| !ending.participants.is_empty());
        }
        runner.input(now, input);
        self.run_coordinator()
    }

    pub(super) fn wake(&mut self, life: u64) -> Check {
        if self.transactions.coordinator.incarnation != life {
            return Ok(());
        }
        self.after(WAKE_MS, Event::Transactions(Step::Wake(life)));
        self.run_coordinator()?;
        let coordinator = &mut self.transactions.coordinator;
        if coordinator.notified_at + MARKER_RETRY_MS <= self.now {
            coordinator.notified_at = self.now;
            self.send_markers();
        }
        Ok(())
    }

    /// Handles the completed write of the coordinator's batch.
    pub(super) fn written(&mut self, life: u64) -> Check {
        let is_early = self.has_driver_bug(DriverBug::RespondEarly);
        let coordinator = &mut self.transactions.coordinator;
        if coordinator.incarnation != life {
            return Ok(());
        }
        let (Some(batch), Some(runner)) = (coordinator.in_flight.take(), &mut coordinator.runner)
        else {
            return Ok(());
        };
        let offset = coordinator.log.len() as i64;
        coordinator.log.extend(batch);
        if !is_early {
            runner.batch_committed(offset);
        }
        self.run_coordinator()
    }

    fn run_coordinator(&mut self) -> Check {
        let now = self.now_of_coordinator();
        let is_early = self.has_driver_bug(DriverBug::RespondEarly);
        let coordinator = &mut self.transactions.coordinator;
        let life = coordinator.incarnation;
        let Some(runner) = &mut coordinator.runner else {
            return Ok(());
        };
        runner.tick(now);
        let mut takes = None;
        if coordinator.in_flight.is_none()
            && let Some(batch) = runner.next_batch()
        {
            coordinator.in_flight = Some(batch);
            if is_early {
                runner.batch_committed(coordinator.log.len() as i64);
            }
            takes = Some(self.transactions.rng.within(1, 15));
        }
        let released = self.transactions.coordinator.runner.as_mut();
        let released = released.map(|runner| runner.released().collect::<Vec<_>>());
        if let Some(ms) = takes {
            self.after(ms, Event::Transactions(Step::Written(life)));
        }
        for effect in released.unwrap_or_default() {
            self.perform(effect);
        }
        Ok(())
    }

    fn perform(&mut self, effect: Effect) {
        let coordinator = &mut self.transactions.coordinator;
        match effect {
            Effect::Respond { call, response } => {
                if let Some(caller) = coordinator.callers.remove(&call) {
                    self.transmit(true, || Step::Response(caller, response.clone()));
                }
            }
            Effect::End(ending) => {
                coordinator.endings.push(ending);
                self.send_markers();
            }
            Effect::RequestIds(count) => {
                let from = coordinator.next_id;
                coordinator.next_id += count as i64;
                let ids: Vec<i64> = (from..coordinator.next_id).collect();
                let step = Step::Request(Caller::Internal, Input::Ids(ids));
                self.after(5, Event::Transactions(step));
            }
            Effect::Decided { .. } | Effect::TimedOut(_) => {}
        }
    }

    /// Sends markers to the leaders of the remaining participants.
    fn send_markers(&mut self) {
        for ending in self.transactions.coordinator.endings.clone() {
            for part in &ending.participants {
                let Some(group) = self.group_of(part) else {
                    continue;
                };
                let Some((broker, node)) = self.leader(group) else {
                    continue;
                };
                let request = MarkerRequest {
                    name: Arc::clone(&ending.name),
                    participant: *part,
                    marker: Marker {
                        producer_id: ending.producer.id,
                        epoch: ending.producer.epoch,
                        number: ending.number,
                        commits: ending.commits,
                    },
                    broker,
                    incarnation: self.brokers[broker].incarnation,
                    node,
                };
                self.transmit(true, || Step::End(request.clone()));
            }
        }
    }
}
