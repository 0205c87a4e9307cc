//! Manages one fetch stream per broker, opened on demand, and its flow-control credit.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_proto::v1::fetch_request::Kind as RequestKind;
use timberline_proto::v1::fetch_response::Kind as ResponseKind;
use tokio::sync::mpsc;

use super::{Driver, FetchState, Route};
use crate::consumer::shared::Outage;
use crate::consumer::stream::{self, StreamEvent, StreamId};
use crate::error::Error;

impl Driver {
    pub(super) fn route(&mut self, address: &str) -> usize {
        if let Some(&route) = self.by_address.get(address) {
            return route;
        }
        let address: Arc<str> = address.into();
        self.routes.push(Route {
            address: address.clone(),
            generation: 0,
            task: None,
            requests: None,
            credit: Arc::default(),
            backoff: self.backoff(),
            outage: None,
        });
        self.by_address.insert(address, self.routes.len() - 1);
        self.routes.len() - 1
    }

    pub(super) fn connect(&mut self, id: usize) {
        let route = &mut self.routes[id];
        if route.task.is_some() {
            return;
        }
        let pause = match route.generation {
            0 => Duration::ZERO,
            _ => route.backoff.next_delay(),
        };
        route.generation += 1;
        let stream = StreamId {
            route: id,
            generation: route.generation,
        };
        let task = tokio::spawn(stream::run(
            self.client.clone(),
            self.options.clone(),
            route.address.clone(),
            stream,
            pause,
            self.stream_event_sender.clone(),
        ));
        route.task = Some(task.abort_handle());
    }

    /// Grants credit for the bytes that the application has dequeued.
    pub(super) fn grant(&mut self) {
        for route in &self.routes {
            let returned = match route.requests {
                Some(_) => route.credit.returned.swap(0, Ordering::Relaxed),
                None => 0,
            };
            if let Some(requests) = route.requests.as_ref().filter(|_| returned > 0) {
                let kind = Some(RequestKind::GrantBytes(returned as i64));
                let _ = requests.send(v1::FetchRequest { kind });
            }
        }
    }

    pub(super) fn on_stream_event(&mut self, id: StreamId, event: StreamEvent) {
        if self.routes[id.route].generation != id.generation {
            return;
        }
        match event {
            StreamEvent::Ready(requests) => self.on_ready(id.route, requests),
            StreamEvent::Message(ResponseKind::Data(data)) => self.on_data(id.route, data),
            StreamEvent::Message(ResponseKind::Failure(failure)) => {
                self.on_failure(id.route, failure)
            }
            StreamEvent::Message(ResponseKind::Progress(progress)) => {
                if let Some(assignment) = self.assignments.get(&progress.assignment_id) {
                    assignment
                        .requested
                        .progress
                        .high_watermark
                        .store(progress.high_watermark, Ordering::Relaxed);
                }
            }
            StreamEvent::Message(ResponseKind::GoAway(reason)) => {
                tracing::info!(reason = reason.reason, "broker is draining");
                let error = Error::unreachable(
                    &self.routes[id.route].address,
                    format!("the broker is closing the stream: {}", reason.reason),
                );
                self.on_ended(id.route, error);
            }
            StreamEvent::Message(ResponseKind::Hello(_)) => {}
            StreamEvent::Ended(error) => {
                tracing::debug!(%error, "fetch stream ended");
                if !error.is_retriable() {
                    self.fail_assignments(id.route, &error);
                }
                self.on_ended(id.route, error);
            }
        }
    }

    fn on_ready(&mut self, id: usize, requests: mpsc::UnboundedSender<v1::FetchRequest>) {
        let route = &mut self.routes[id];
        route.backoff.reset();
        route.outage = None;
        // Data queued by an earlier stream counts against the prefetch limit.
        route.credit.returned.store(0, Ordering::Relaxed);
        let queued = route.credit.queued.load(Ordering::Relaxed);
        let granted = self.options.prefetch_bytes.saturating_sub(queued);
        route.credit.returned.fetch_add(granted, Ordering::Relaxed);
        route.requests = Some(requests);
        self.publish_outage();
        self.send_assignments(id);
    }

    fn send_assignments(&mut self, route: usize) {
        let on_route = self
            .assignments
            .iter()
            .filter(|(_, assignment)| assignment.route == Some(route));
        for id in on_route.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.send(id);
        }
    }

    /// Fails all assignments on a stream after a permanent stream error, such as an unsupported
    /// version or an oversized message.
    fn fail_assignments(&mut self, route: usize, error: &Error) {
        let on_route = self.assignments.iter().filter(|(_, assignment)| {
            assignment.route == Some(route) && !assignment.uses_local_replica
        });
        for id in on_route.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.fail_unless_paused(id, error);
        }
    }

    /// Replaces an unusable stream and ignores its remaining events.
    pub(super) fn reconnect(&mut self, id: usize, error: Error) {
        self.routes[id].generation += 1;
        self.on_ended(id, error);
    }

    fn on_ended(&mut self, id: usize, error: Error) {
        let route = &mut self.routes[id];
        let since = route
            .outage
            .as_ref()
            .map_or_else(Instant::now, |outage| outage.since);
        route.outage = Some(Outage { since, error });
        if let Some(task) = route.task.take() {
            task.abort();
        }
        route.requests = None;
        let mut topics = Vec::new();
        let mut near = Vec::new();
        let on_route = self.assignments.iter_mut();
        for (&of, assignment) in on_route.filter(|(_, entry)| entry.route == Some(id)) {
            if assignment.uses_local_replica
                && matches!(assignment.state, FetchState::Sent | FetchState::Unsent)
            {
                near.push(of);
            } else if assignment.state == FetchState::Sent {
                assignment.state = FetchState::Unsent;
            }
            topics.push(assignment.requested.topic.clone());
        }
        topics.sort();
        topics.dedup();
        for assignment in near {
            self.fall_back_to_leader(assignment, None);
        }
        self.publish_outage();
        for topic in topics {
            self.locate(topic);
        }
        self.send_assignments(id);
    }

    /// Publishes the longest current outage (a required broker is unreachable, or a partition has
    /// no leader) to the application.
    pub(super) fn publish_outage(&self) {
        let wanted = || {
            let all = self.assignments.values();
            all.filter(|assignment| assignment.state != FetchState::Paused)
        };
        let outages = self.routes.iter().enumerate();
        let outages = outages
            .filter_map(|(at, route)| Some((at, route.outage.as_ref()?)))
            .filter(|(at, _)| wanted().any(|assignment| assignment.route == Some(*at)))
            .map(|(_, outage)| outage.clone());
        let now = Instant::now();
        let leaderless = wanted().filter_map(|assignment| {
            let without = assignment.leaderless;
            let counts =
                without.filter(|entry| assignment.route.is_none() && entry.outage_at <= now);
            Some((counts?.since, &assignment.requested))
        });
        let leaderless = leaderless.min_by_key(|(since, _)| *since);
        let leaderless = leaderless.map(|(since, wanted)| {
            let message = format!("{}/{} has no leader", wanted.topic, wanted.partition);
            let error = ApiError::new(Reason::NoLeader, message).into();
            Outage { since, error }
        });
        let longest = outages.chain(leaderless).min_by_key(|outage| outage.since);
        self.shared.outage.send_if_modified(|now| {
            let since = |outage: &Option<Outage>| outage.as_ref().map(|outage| outage.since);
            let changed = since(now) != since(&longest);
            *now = longest;
            changed
        });
    }
}
