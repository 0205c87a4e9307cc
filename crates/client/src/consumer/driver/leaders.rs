//! Chooses the broker for each assignment: the leader, from metadata or leader hints, or a
//! same-rack replica.

use std::sync::Arc;
use std::time::Instant;

use timberline_proto::error::{ApiError, Reason};

use super::{
    Assignment, Driver, FetchState, LEADERLESS_OUTAGE_DELAY, LOCAL_REPLICA_RETRY_DELAY, Leaderless,
    Lookup, LookupResult, UnknownTopicPolicy, remove,
};
use crate::client::LeaderHint;
use crate::error::Error;
use crate::metadata::{LocalReplica, TopicView};

impl Driver {
    /// Falls back to the leader after any error from a same-rack replica. Only the leader's errors
    /// are authoritative.
    pub(super) fn fall_back_to_leader(&mut self, id: u64, hint: Option<LeaderHint>) {
        let known = self.assignments.get(&id).map_or(-1, |a| a.known_epoch);
        let hint = hint.filter(|hint| hint.epoch >= known);
        let hinted = hint.map(|hint| (self.route(&hint.address), hint.epoch));
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        if let Some((route, epoch)) = hinted {
            assignment.leader = Some(route);
            assignment.known_epoch = epoch;
        }
        assignment.uses_local_replica = false;
        assignment.local_replica_after = Instant::now() + LOCAL_REPLICA_RETRY_DELAY;
        assignment.recheck_at = Some(assignment.local_replica_after);
        assignment.route = assignment.leader;
        assignment.state = FetchState::Unsent;
        self.publish_outage();
        self.send(id);
    }

    pub(super) fn locate(&mut self, topic: Arc<str>) {
        let now = Instant::now();
        let backoff = self.backoff();
        let lookup = self.lookups.entry(topic.clone()).or_insert(Lookup {
            running: false,
            not_before: now,
            backoff,
        });
        if lookup.running {
            return;
        }
        lookup.running = true;
        let pause = lookup.not_before.saturating_duration_since(now);
        lookup.not_before = now + pause + lookup.backoff.next_nominal_delay();
        let (client, reply) = (self.client.clone(), self.lookup_result_sender.clone());
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let view = client.fetch_topic(&topic).await;
            let _ = reply.send(LookupResult::Metadata(topic, view)).await;
        });
    }

    /// Schedules another metadata lookup while an assigned partition's leader is unknown or
    /// unreachable.
    pub(super) fn locate_if_leader_unavailable(&mut self, topic: &Arc<str>) {
        let stranded = |assignment: &Assignment| {
            let route = assignment.route.map(|route| &self.routes[route]);
            let reached = route.is_some_and(|route| route.requests.is_some());
            // A broker that has not been tried yet does not count as unreachable.
            let failed = route.is_none_or(|route| route.outage.is_some());
            assignment.state == FetchState::Unsent && !reached && failed
        };
        let mut of_topic = self.assignments.values();
        if of_topic.any(|assignment| assignment.requested.topic == *topic && stranded(assignment)) {
            self.locate(topic.clone());
        } else if let Some(lookup) = self.lookups.get_mut(topic) {
            lookup.backoff.reset();
        }
    }

    fn topic_assignments(&self, topic: &str) -> Vec<u64> {
        let of_topic = self
            .assignments
            .iter()
            .filter(|(_, a)| *a.requested.topic == *topic);
        of_topic.map(|(&id, _)| id).collect()
    }

    pub(super) fn on_lookup_failure(&mut self, topic: &Arc<str>, error: &Error) {
        tracing::debug!(%error, %topic, "metadata not available");
        for id in self.topic_assignments(topic) {
            if error.reason() == Some(Reason::UnknownTopic) {
                self.on_unknown_topic(id, error);
            } else {
                self.send(id);
            }
        }
    }

    /// Handles a topic that was deleted or is not known yet.
    pub(super) fn on_unknown_topic(&mut self, id: u64, error: &Error) {
        match self.unknown_topic_policy {
            UnknownTopicPolicy::Fail => self.fail_unless_paused(id, error),
            UnknownTopicPolicy::Retry => {
                if let Some(assignment) = self.assignments.get_mut(&id) {
                    let pause = assignment.backoff.next_delay();
                    assignment.state = FetchState::RetryAt(Instant::now() + pause);
                }
            }
        }
    }

    pub(super) fn fail_unless_paused(&mut self, id: u64, error: &Error) {
        if self
            .assignments
            .get(&id)
            .is_some_and(|assignment| assignment.state != FetchState::Paused)
        {
            self.fail(id, error.clone());
        }
    }

    pub(super) fn apply_leaders(&mut self, view: &TopicView) {
        for id in self.topic_assignments(&view.info.name) {
            let Some(assignment) = self.assignments.get(&id) else {
                continue;
            };
            if assignment.requested.topic_id != view.info.id().0 {
                let message = format!("topic {} was deleted and recreated", view.info.name);
                let error = ApiError::new(Reason::UnknownTopic, message).into();
                self.on_unknown_topic(id, &error);
                continue;
            }
            let number = assignment.requested.partition as usize;
            let reported = view.info.partitions.get(number);
            let epoch = reported.map_or(-1, |reported| reported.leader_epoch);
            if epoch < assignment.known_epoch {
                // The metadata is stale.
                self.send(id);
                continue;
            }
            let leader = view.leaders.get(number).cloned().flatten();
            let leader = leader.map(|address| self.route(&address));
            let near = self.local_replica_route(
                id,
                view.local_replicas
                    .get(number)
                    .unwrap_or(&LocalReplica::None),
            );
            let route = near.or(leader);
            let Some(assignment) = self.assignments.get_mut(&id) else {
                continue;
            };
            // A broker that is still serving the assignment in this epoch is the leader.
            let keeps_route = route.is_none()
                && epoch == assignment.known_epoch
                && assignment.state == FetchState::Sent;
            assignment.known_epoch = epoch;
            assignment.leader = leader;
            assignment.leaderless = match route.is_none() && !keeps_route {
                true => assignment.leaderless.or_else(|| {
                    let old = assignment.route.map(|old| &self.routes[old]);
                    let outage = old.and_then(|old| old.outage.as_ref());
                    let now = Instant::now();
                    Some(Leaderless {
                        since: outage.map_or(now, |outage| outage.since),
                        outage_at: outage
                            .map_or(now + LEADERLESS_OUTAGE_DELAY, |outage| outage.since),
                    })
                }),
                false => None,
            };
            if !keeps_route
                && (assignment.route != route || assignment.uses_local_replica != near.is_some())
            {
                let old = assignment.route;
                let was_sent = assignment.state == FetchState::Sent;
                let request = remove(assignment);
                assignment.route = route;
                assignment.uses_local_replica = near.is_some();
                if was_sent {
                    assignment.state = FetchState::Unsent;
                    self.send_request(old, request);
                }
            }
            self.send(id);
        }
        // An outage of a former leader no longer matters.
        self.publish_outage();
    }

    /// Returns the index of the stream to a same-rack replica, if the assignment should use such a
    /// replica.
    fn local_replica_route(&mut self, id: u64, reported: &LocalReplica) -> Option<usize> {
        let assignment = self.assignments.get_mut(&id)?;
        let now = Instant::now();
        match reported {
            LocalReplica::None => {
                assignment.recheck_at = None;
                None
            }
            // Keep the current replica; it reports an error if it cannot continue.
            _ if assignment.uses_local_replica && assignment.state == FetchState::Sent => {
                assignment.route
            }
            LocalReplica::At(address) if assignment.local_replica_after <= now => {
                assignment.recheck_at = None;
                Some(self.route(address))
            }
            _ => {
                assignment.recheck_at = assignment
                    .recheck_at
                    .or(Some(now + LOCAL_REPLICA_RETRY_DELAY));
                None
            }
        }
    }
}
