//! The real coordinator on a modeled log, which commits in order and loses its tail in a crash.

use std::collections::{HashMap, VecDeque};

use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_proto::v1;
use timberline_state::machine::{Now, Output, StateMachine};
use timberline_state::queues::bugs::Bug;
use timberline_state::queues::coordinator::{Call, Effect, Input, ShareGroups};

use super::{Caller, Message, World};
use crate::checker::Check;

pub(super) struct Coordinator {
    state: ShareGroups,
    committed: Vec<Vec<u8>>,
    uncommitted: VecDeque<Output<Effect>>,
    callers: HashMap<Call, Caller>,
    next_call: Call,
}

pub(super) fn command(kind: Kind) -> Box<pb::QueueCommand> {
    Box::new(pb::QueueCommand {
        group_id: "queue".to_owned(),
        create: true,
        kind: Some(kind),
    })
}

impl Coordinator {
    pub(super) fn new(bug: Option<Bug>) -> Coordinator {
        let mut state = ShareGroups::new(u64::MAX);
        state.bug = bug;
        Coordinator {
            state,
            committed: Vec::new(),
            uncommitted: VecDeque::new(),
            callers: HashMap::new(),
            next_call: 0,
        }
    }

    pub(super) fn input(&mut self, now: Now, caller: Caller, command: Box<pb::QueueCommand>) {
        self.next_call += 1;
        self.callers.insert(self.next_call, caller);
        (self.state).input(now, Input::Command(self.next_call, command));
        self.uncommitted.push_back(self.state.take_output());
    }

    pub(super) fn describe(&mut self, now: Now) -> v1::QueuePartition {
        let describe = command(Kind::Describe(false));
        self.state.input(now, Input::Command(0, describe));
        let Some(Effect(_, reply)) = self.state.take_output().effects.pop() else {
            panic!("the coordinator did not respond");
        };
        let partitions = reply.description.unwrap_or_default().partitions;
        partitions.into_iter().next().unwrap_or_default()
    }
}

impl World {
    /// Commits the oldest output, and returns its effects.
    fn commit_records(&mut self) -> Result<Vec<Effect>, String> {
        let Some(output) = self.coordinator.uncommitted.pop_front() else {
            return Ok(Vec::new());
        };
        for (record, _) in output.records {
            self.checker.committed(&record)?;
            self.coordinator.committed.push(record);
        }
        Ok(output.effects)
    }

    pub(super) fn commit(&mut self) -> Check {
        for Effect(call, reply) in self.commit_records()? {
            if let Some(caller) = self.coordinator.callers.remove(&call) {
                self.send(Message::Reply(caller, reply));
            }
        }
        if self.coordinator.uncommitted.is_empty()
            && self.rng.chance(5)
            && !self.coordinator.state.is_empty()
        {
            let described = self.coordinator.describe(self.now());
            self.checker.check_totals(&described)?;
        }
        Ok(())
    }

    /// Some records commit without their responses. If all do, a snapshot may follow, which is
    /// either incomplete or replaces the log.
    pub(super) fn crash_coordinator(&mut self) -> Check {
        let pending = self.coordinator.uncommitted.len() as u64;
        for _ in 0..self.rng.below(pending + 1) {
            self.commit_records()?;
        }
        let before = &mut self.coordinator;
        let mut log = std::mem::take(&mut before.committed);
        if before.uncommitted.is_empty() && self.rng.chance(60) {
            let mut snapshot = Vec::new();
            before.state.snapshot(&mut |record| snapshot.push(record));
            match self.rng.chance(50) {
                true => log.clear(),
                false => snapshot.truncate(self.rng.below(snapshot.len() as u64) as usize),
            }
            log.extend(snapshot);
        }
        let mut after = Coordinator::new(before.state.bug);
        log.iter()
            .try_for_each(|record| after.state.replay(record))?;
        after.committed = log;
        self.coordinator = after;
        self.checker.count("coordinator crashes");
        Ok(())
    }
}
