//! The parts of the coordinator task that are specific to consumer groups.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_base::metrics::Metrics;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::core::api::{Effect, GroupResponse, Input, Message};
use timberline_state::groups::core::{Groups, Replay};
use timberline_state::groups::topic::PARTITIONS;
use timberline_state::groups::topics::Topics;
use timberline_state::machine::{Now, Runner};
use tokio::sync::oneshot;

use super::log::GroupReplay;
use super::{Envelope, GROUPS_TOPIC, GroupCoordinators, Handle, LinkSender, Reply};
use crate::coordinator::{Driver, Host, Running, Service, StateMachineTopic};

/// How often committed offsets are sampled for `group explain`, and the limits per coordinator.
const SAMPLE_INTERVAL_MS: u64 = 2000;
const SAMPLED_GROUPS_MAX: usize = 128;
const SAMPLED_OFFSETS_MAX: usize = 10_000;

/// Logs inconsistencies found during replay. Returns whether there were any.
fn log_inconsistencies(metrics: &Metrics, partition: i32, replay: &Replay) -> bool {
    let (first, count) = replay.inconsistencies();
    for inconsistency in first {
        let group = inconsistency.group.as_deref();
        tracing::warn!(
            partition,
            group,
            what = inconsistency.description,
            "the groups' log is inconsistent"
        );
    }
    metrics.group_log_inconsistencies.inc_by(count as u64);
    count > 0
}

pub(super) struct GroupService {
    coordinators: Arc<GroupCoordinators>,
    topics: Arc<Topics>,
    partition: i32,
    next_sample_ms: u64,
    /// The senders for the group members' open streams.
    links: HashMap<u64, LinkSender>,
    /// Pending calls.
    calls: HashMap<u64, oneshot::Sender<GroupResponse>>,
}

impl GroupService {
    fn update_histories(&mut self, driver: &mut Driver<Groups>) {
        let (histories, now_ms) = (&self.coordinators.histories, driver.mono_ms());
        let groups = driver.runner.machine();
        for event in groups.take_events() {
            histories.record_event(event);
        }
        for group in groups.take_aborted() {
            let cause = "its transaction was aborted, for example because it exceeded transaction.timeout.ms";
            histories.record_failed_commit(
                &group,
                &ApiError::new(Reason::InvalidTransactionState, cause),
            );
        }
        if now_ms >= self.next_sample_ms
            && let GroupResponse::Measured { groups, .. } =
                groups.measure(SAMPLED_GROUPS_MAX, SAMPLED_OFFSETS_MAX)
        {
            self.next_sample_ms = now_ms + SAMPLE_INTERVAL_MS;
            histories.record_offsets(self.partition, groups);
        }
    }
}

impl Drop for GroupService {
    fn drop(&mut self) {
        self.coordinators
            .histories
            .record_offsets(self.partition, Vec::new());
    }
}

impl Service for GroupService {
    type Shared = GroupCoordinators;
    type Machine = Groups;
    type Replay = GroupReplay;
    const TOPIC: StateMachineTopic = GROUPS_TOPIC;

    fn host(shared: &GroupCoordinators) -> &Arc<Host> {
        &shared.host
    }

    fn running(shared: &GroupCoordinators) -> &Running<Groups> {
        &shared.running
    }

    fn begin_replay(shared: &GroupCoordinators, partition: i32) -> GroupReplay {
        let topic = GROUPS_TOPIC.find(&shared.host.controller.metadata);
        let count = topic.map_or(PARTITIONS, |(_, count)| count);
        GroupReplay::new(Arc::clone(&shared.settings), partition, count)
    }

    fn required_revision(replay: &GroupReplay) -> u64 {
        replay.state.revision()
    }

    fn start(
        shared: &Arc<GroupCoordinators>,
        partition: i32,
        replay: GroupReplay,
        _: Handle,
        now: Now,
    ) -> (GroupService, Runner<Groups>) {
        let is_inconsistent =
            log_inconsistencies(&shared.host.replicas.metrics, partition, &replay.state);
        let topics = shared.host.topics();
        let groups = replay.state.finish(now, Arc::clone(&topics));
        shared.set_damaged(partition, groups.damaged());
        let mut runner = Runner::new(groups, replay.bytes, replay.snapshot_bytes);
        if is_inconsistent || replay.is_restored {
            runner.force_snapshot();
        }
        let service = GroupService {
            coordinators: Arc::clone(shared),
            topics,
            links: HashMap::new(),
            partition,
            next_sample_ms: 0,
            calls: HashMap::new(),
        };
        (service, runner)
    }

    fn has_timeouts(groups: &Groups) -> bool {
        groups.count() > 0
    }

    fn refresh(&mut self, driver: &mut Driver<Groups>) {
        let keeps_generations = driver.host.controller.persists_generations();
        driver
            .runner
            .machine()
            .persist_generations(keeps_generations);
        let topics = self.coordinators.host.topics();
        if !Arc::ptr_eq(&topics, &self.topics) {
            self.topics = Arc::clone(&topics);
            driver.input(Input::Topics(topics));
        }
    }

    fn handle(&mut self, driver: &mut Driver<Groups>, request: Envelope) {
        match (request.reply, &request.input) {
            (Reply::Link(stream), Input::Join { link, .. } | Input::Resume { link, .. }) => {
                self.links.insert(*link, stream);
            }
            (Reply::Call(call), input) => {
                if let Some(id) = input.call() {
                    self.calls.insert(id, call);
                }
            }
            _ => {}
        }
        if let Input::Disconnected { link } = &request.input {
            self.links.remove(link);
        }
        let repairs = matches!(
            request.input,
            Input::Repair { .. } | Input::DeleteGroup { .. }
        );
        driver.input(request.input);
        if repairs {
            let damaged = driver.runner.machine().damaged();
            self.coordinators
                .set_damaged(driver.partition.number, damaged);
        }
    }

    fn perform(&mut self, driver: &mut Driver<Groups>, effects: Vec<Effect>) {
        self.update_histories(driver);
        let mut slow = Vec::new();
        for effect in effects {
            match effect {
                Effect::Respond { call, response } => {
                    // The caller may have disconnected.
                    self.calls.remove(&call).map(|call| call.send(response));
                }
                Effect::Send { link, message } => {
                    let last = matches!(message, Message::End(_) | Message::Left);
                    let Some(stream) = self.links.get(&link) else {
                        continue;
                    };
                    if !stream.send(message) && !last {
                        slow.push(link);
                    }
                    if last {
                        self.links.remove(&link);
                    }
                }
            }
        }
        // Disconnect members that do not read their streams. Their sessions continue.
        for link in slow {
            if self.links.remove(&link).is_some() {
                driver.input(Input::Disconnected { link });
            }
        }
    }
}
