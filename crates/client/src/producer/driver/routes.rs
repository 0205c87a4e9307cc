//! Manages produce streams: sends batches, handles responses and replaces unresponsive streams.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_proto::v1::produce_request::Kind as RequestKind;
use timberline_proto::v1::produce_response::Kind as ResponseKind;

use super::throughput::Throughput;
use super::{Driver, Route, RouteState};
use crate::backoff::Backoff;
use crate::client::{is_misdirected, leader_hint};
use crate::error::Error;
use crate::keepalive::ProgressMonitor;
use crate::producer::accumulator::batch::Wire;
use crate::producer::core::{Action, RouteId, SlotId};
use crate::producer::delivery::BatchAck;
use crate::producer::stream::{self, EventKind, StreamEvent};

/// If responses are overdue for this long, refresh metadata in case the broker lost leadership.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(500);
/// How long a refused login is retried, because a broker may not know of a new password yet.
const LOGIN_RETRY_TIME: Duration = Duration::from_secs(2);

impl Driver {
    pub(super) fn transmit(&mut self, route: RouteId, correlation_id: u64, wire: Wire) {
        let route = &mut self.routes[route as usize];
        let RouteState::Ready(_, requests) = &route.state else {
            return;
        };
        for observer in &self.shared.options.observer.0 {
            observer.batch_sent(&wire.info());
        }
        let request = v1::ProduceRequest {
            kind: Some(RequestKind::Batch(v1::ProduceBatch {
                correlation_id,
                topic_id: wire.partition.topic_id.clone(),
                partition: wire.partition.partition,
                batch: wire.bytes,
                transactional_id: self
                    .shared
                    .options
                    .transactional_id
                    .as_deref()
                    .unwrap_or_default()
                    .to_owned(),
            })),
        };
        route
            .timed
            .get_or_insert_with(|| (correlation_id, Instant::now()));
        // If the stream has closed, its end event triggers a resend.
        let _ = requests.send(request);
    }

    pub(super) fn connect(&mut self, id: RouteId) {
        let route = &mut self.routes[id as usize];
        if !matches!(route.state, RouteState::Idle) {
            return;
        }
        let pause = match route.generation {
            0 => Duration::ZERO,
            _ => route.backoff.next_delay(),
        };
        route.generation += 1;
        let task = tokio::spawn(stream::run(
            self.client.clone(),
            route.address.clone(),
            id,
            route.generation,
            pause,
            self.stream_event_sender.clone(),
        ));
        route.state = RouteState::Busy(task.abort_handle());
    }

    pub(super) fn route(&mut self, address: &str) -> RouteId {
        if let Some(&route) = self.by_address.get(address) {
            return route;
        }
        let address: Arc<str> = address.into();
        let options = self.client.options();
        let route = self.core.add_route();
        self.routes.push(Route {
            address: address.clone(),
            generation: 0,
            state: RouteState::Idle,
            is_down: false,
            backoff: Backoff::new(options.retry_backoff, options.retry_backoff_max),
            last_event_at: Instant::now(),
            watch: None,
            batch_bytes: 0,
            batch_bytes_max: usize::MAX,
            timed: None,
            min_latency: None,
            last_latency: Duration::ZERO,
            throughput: Throughput::new(Instant::now()),
            last_progress_at: Instant::now(),
        });
        self.by_address.insert(address, route);
        route
    }

    pub(super) fn on_stream_event(&mut self, event: StreamEvent) {
        let route = &mut self.routes[event.route as usize];
        if route.generation != event.generation {
            return;
        }
        route.last_event_at = Instant::now();
        match event.kind {
            EventKind::Ready(ready) => {
                let RouteState::Busy(task) = &route.state else {
                    return;
                };
                route.state = RouteState::Ready(task.clone(), ready.requests);
                route.is_down = false;
                route.watch = Some(ready.watch);
                route.backoff.reset();
                self.refused_since = None;
                let hello = ready.hello;
                let bound = |bytes: i64| usize::try_from(bytes).ok().filter(|&bytes| bytes > 0);
                let largest = bound(hello.max_batch_bytes);
                if let Some(bytes) = largest {
                    self.shared.limit_batches(bytes);
                }
                route.batch_bytes_max = largest.unwrap_or(usize::MAX);
                (route.timed, route.min_latency) = (None, None);
                route.last_latency = ready.round_trip;
                route.throughput = Throughput::new(route.last_event_at);
                let batch_bytes = self.shared.options.batch_bytes_for(ready.round_trip, 0.0);
                route.batch_bytes = batch_bytes.min(route.batch_bytes_max);
                let max_bytes = bound(hello.max_in_flight_bytes).unwrap_or(usize::MAX);
                self.core.route_up(event.route, max_bytes);
                self.publish_route_to_slots(event.route);
                self.serve_all(false);
            }
            EventKind::Message(message) => self.on_message(event.route, message),
            EventKind::Ended(error) => self.on_ended(event.route, &error),
        }
    }

    fn on_message(&mut self, route: RouteId, message: ResponseKind) {
        let now = Instant::now();
        let (correlation_id, response) = match message {
            ResponseKind::Ack(ack) => (
                ack.correlation_id,
                Ok(BatchAck {
                    base_offset: ack.base_offset,
                    log_append_time_ms: ack.log_append_time_ms,
                    duplicate: ack.duplicate,
                }),
            ),
            ResponseKind::Failure(failure) => {
                let error = ApiError::from_item(&failure.error.unwrap_or_default());
                (failure.correlation_id, Err(error))
            }
            ResponseKind::LeaderMoved(moved) => return self.on_moved(route, &moved),
            ResponseKind::GoAway(reason) => {
                tracing::info!(reason = reason.reason, "broker is draining");
                return self.drain(route);
            }
            ResponseKind::Hello(_) => return,
        };
        let (is_written, outstanding) = (response.is_ok(), self.core.outstanding_bytes(route));
        let address = &self.routes[route as usize].address;
        if matches!(&response, Err(error) if is_misdirected(error, address))
            && self.core.is_up(route)
        {
            self.drain(route);
        }
        let largest = response.as_ref().err().and_then(batch_size_limit);
        let hint = response.as_ref().err().and_then(leader_hint);
        let slot = self
            .core
            .on_response(correlation_id, response, now, &mut self.actions);
        let bytes = outstanding - self.core.outstanding_bytes(route);
        self.record_response(route, correlation_id, is_written.then_some(bytes), now);
        if let (Some(slot), Some(bytes)) = (slot, largest) {
            self.slots[slot as usize].partition.limit_batches(bytes);
        }
        if let (Some(slot), Some(hint)) = (slot, hint)
            && self.follow_hint(slot, route, &hint)
        {
            self.core.retry_now(slot);
            self.actions
                .retain(|action| !matches!(action, Action::Locate { .. }));
        }
        self.act();
        if let Some(slot) = slot {
            self.serve(slot, false);
        }
        for slot in self.core.take_throttled(route) {
            self.serve(slot, false);
        }
    }

    /// Adapts the batch size to acknowledgement latency and throughput. `written` is the batch's
    /// size, or `None` if it was rejected.
    fn record_response(
        &mut self,
        id: RouteId,
        correlation_id: u64,
        written: Option<usize>,
        now: Instant,
    ) {
        let route = &mut self.routes[id as usize];
        let timed = route.timed.take_if(|(timed, _)| *timed == correlation_id);
        let Some(bytes) = written else {
            return;
        };
        route.throughput.count(bytes, now);
        let Some((_, sent)) = timed else {
            return;
        };
        let latency = now.duration_since(sent);
        let quickest = route
            .min_latency
            .map_or(latency, |quickest| quickest.min(latency));
        (route.last_latency, route.min_latency) = (latency, Some(quickest));
        let rate = route.throughput.bytes_per_second;
        let batch_bytes = self.shared.options.batch_bytes_for(quickest, rate);
        let batch_bytes = batch_bytes.min(route.batch_bytes_max);
        if std::mem::replace(&mut route.batch_bytes, batch_bytes) != batch_bytes {
            self.publish_route_to_slots(id);
        }
    }

    fn on_moved(&mut self, from: RouteId, moved: &v1::LeaderMoved) {
        let found = self.slots.iter().position(|slot| {
            slot.partition.partition == moved.partition && slot.partition.topic_id == moved.topic_id
        });
        let Some(slot) = found.map(|slot| slot as SlotId) else {
            return;
        };
        self.core.on_leader_change(slot, from);
        let to = Some(moved.leader_address.as_str()).filter(|address| !address.is_empty());
        self.set_leader(slot, to, moved.leader_epoch);
        self.core.retry_now(slot);
        self.serve(slot, false);
    }

    /// Half-closes a stream. The broker closes it after its last response.
    pub(super) fn drain(&mut self, id: RouteId) {
        self.core.route_draining(id);
        let route = &mut self.routes[id as usize];
        if let RouteState::Ready(task, _) = &route.state {
            route.state = RouteState::Busy(task.clone());
        }
        self.restart_lookups(id);
        self.locate_route_topics(id);
    }

    fn on_ended(&mut self, id: RouteId, error: &Error) {
        tracing::debug!(%error, "produce stream ended");
        let before = std::mem::replace(&mut self.routes[id as usize].state, RouteState::Idle);
        if matches!(before, RouteState::Ready(..)) {
            self.restart_lookups(id);
        }
        self.core.route_down(id, &error.to_string());
        self.routes[id as usize].is_down = true;
        self.publish_route_to_slots(id);
        self.check_login(error);
        self.locate_route_topics(id);
        self.serve_all(false);
    }

    /// Fails the records that need a new connection, if `error` shows that none can log in.
    pub(super) fn check_login(&mut self, error: &Error) {
        if error.reason() != Some(Reason::Unauthenticated)
            || self
                .refused_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                < LOGIN_RETRY_TIME
        {
            return;
        }
        for slot in 0..self.slots.len() as SlotId {
            if self
                .core
                .route_of(slot)
                .is_some_and(|route| self.core.is_up(route))
            {
                continue;
            }
            for batch in self.slots[slot as usize].partition.take() {
                self.enqueue(slot, batch);
            }
            self.core
                .fail_stranded(slot, error, Instant::now(), &mut self.actions);
            self.act();
        }
    }

    fn publish_route_to_slots(&self, route: RouteId) {
        for slot in 0..self.slots.len() as SlotId {
            if self.core.route_of(slot) == Some(route) {
                self.publish_route_state(slot);
            }
        }
    }

    pub(super) fn run_housekeeping(&mut self) {
        let timeout = self.client.options().request_timeout;
        for id in 0..self.routes.len() as RouteId {
            let route = &mut self.routes[id as usize];
            let silent_for = route.last_event_at.elapsed();
            if !self.core.is_waiting(id) {
                route.last_event_at = Instant::now();
                continue;
            }
            if silent_for < UNRESPONSIVE_AFTER {
                continue;
            }
            // On a slow link, replacing the stream would restart a large batch forever.
            if route.watch.as_mut().is_some_and(ProgressMonitor::is_slow) {
                route.last_progress_at = Instant::now();
            }
            if silent_for.min(route.last_progress_at.elapsed()) <= timeout {
                self.locate_route_topics(id);
            } else {
                if let RouteState::Busy(task) | RouteState::Ready(task, _) = &route.state {
                    task.abort();
                }
                route.generation += 1;
                let error = Error::Timeout {
                    what: format!("the produce stream to {}", route.address),
                    after: timeout,
                };
                self.on_ended(id, &error);
            }
        }
        self.probe_skipped_partitions();
        let age = self.client.options().metadata_max_age;
        for topic in self.shared.topic_names() {
            if self.client.is_stale(&topic, age) {
                self.locate(topic);
            }
        }
    }
}

/// Extracts the topic's batch size limit from a `RECORD_TOO_LARGE` error.
fn batch_size_limit(error: &ApiError) -> Option<usize> {
    let limit = error.metadata.get("max_message_bytes");
    let limit = limit.filter(|_| error.reason == Some(Reason::RecordTooLarge))?;
    limit.parse().ok()
}
