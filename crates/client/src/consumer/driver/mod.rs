//! The consumer's background task: keeps one fetch stream per broker and grants credit as data is
//! consumed.
//!
//! This module tracks assignments, `routes` manages streams, `received` handles responses, and
//! `leaders` chooses the broker to fetch from.

mod leaders;
mod received;
mod routes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_proto::v1;
use timberline_proto::v1::fetch_request::Kind as RequestKind;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::consumer::Position;
use crate::consumer::shared::{Credit, Item, Outage, RequestedPartition, Shared};
use crate::consumer::stream::{StreamEvent, StreamId};
use crate::error::{Error, Result};
use crate::ids::by_id;
use crate::metadata::TopicView;
use crate::options::ConsumerOptions;

/// Capacity of the driver's event queues. Granted credit bounds the data in them.
const QUEUE_CAPACITY: usize = 64;
/// How long a partition must be leaderless to count as an outage; longer than an election.
const LEADERLESS_OUTAGE_DELAY: Duration = Duration::from_secs(1);
/// How long to avoid a same-rack replica after it failed or lagged.
const LOCAL_REPLICA_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How to handle a topic that the brokers report as unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnknownTopicPolicy {
    /// Fail the partition. Used for manual assignment.
    Fail,
    /// Retry until the partition is revoked, because a coordinator may learn of a topic before
    /// other brokers do.
    Retry,
}

/// Results of the driver's background lookups.
enum LookupResult {
    Metadata(Arc<str>, Result<Arc<TopicView>>),
    /// The resolved start or reset offset of an assignment.
    Offset(u64, Result<i64>),
}

pub(crate) struct Driver {
    client: Client,
    options: Arc<ConsumerOptions>,
    unknown_topic_policy: UnknownTopicPolicy,
    shared: Arc<Shared>,
    items: mpsc::UnboundedSender<Item>,
    assignments: BTreeMap<u64, Assignment>,
    routes: Vec<Route>,
    by_address: HashMap<Arc<str>, usize>,
    lookups: HashMap<Arc<str>, Lookup>,
    stream_events: mpsc::Receiver<(StreamId, StreamEvent)>,
    stream_event_sender: mpsc::Sender<(StreamId, StreamEvent)>,
    lookup_results: mpsc::Receiver<LookupResult>,
    lookup_result_sender: mpsc::Sender<LookupResult>,
}

struct Assignment {
    requested: RequestedPartition,
    /// The last received offset plus one.
    next_offset: i64,
    /// The position to resolve while `next_offset` is unknown.
    from: Option<Position>,
    leader_epoch: Option<i32>,
    /// The highest known leader epoch. Metadata with a lower epoch is stale.
    known_epoch: i32,
    /// The index of the stream to the broker being fetched from.
    route: Option<usize>,
    /// The index of the stream to the last known leader.
    leader: Option<usize>,
    /// Set while the partition has no leader.
    leaderless: Option<Leaderless>,
    /// Whether fetching uses a same-rack replica, which may be a follower.
    uses_local_replica: bool,
    /// Until this time, fetch only from the leader.
    local_replica_after: Instant,
    /// When to check whether an unused same-rack replica has become usable.
    recheck_at: Option<Instant>,
    state: FetchState,
    backoff: Backoff,
}

#[derive(Clone, Copy)]
struct Leaderless {
    since: Instant,
    /// When the missing leader starts to count as an outage.
    outage_at: Instant,
}

#[derive(Clone, Copy, PartialEq)]
enum FetchState {
    /// The assignment will be sent when the stream to its broker is ready.
    Unsent,
    /// The assignment was sent to the broker.
    Sent,
    /// The broker rejected the assignment, which is retried at this time.
    RetryAt(Instant),
    /// The assignment is waiting for an offset lookup.
    Seeking,
    /// The assignment failed, and the error was reported to the application.
    Paused,
}

struct Route {
    address: Arc<str>,
    generation: u64,
    task: Option<AbortHandle>,
    requests: Option<mpsc::UnboundedSender<v1::FetchRequest>>,
    credit: Arc<Credit>,
    backoff: Backoff,
    /// Set from the time a stream ends until a new stream is ready.
    outage: Option<Outage>,
}

struct Lookup {
    running: bool,
    not_before: Instant,
    backoff: Backoff,
}

impl Driver {
    pub(crate) fn new(
        client: Client,
        options: Arc<ConsumerOptions>,
        gone: UnknownTopicPolicy,
        shared: Arc<Shared>,
        items: mpsc::UnboundedSender<Item>,
    ) -> Driver {
        let (stream_event_sender, event) = mpsc::channel(QUEUE_CAPACITY);
        let (lookup_result_sender, lookup_results) = mpsc::channel(QUEUE_CAPACITY);
        Driver {
            client,
            options,
            unknown_topic_policy: gone,
            shared,
            items,
            assignments: BTreeMap::new(),
            routes: Vec::new(),
            by_address: HashMap::new(),
            lookups: HashMap::new(),
            stream_events: event,
            stream_event_sender,
            lookup_results,
            lookup_result_sender,
        }
    }

    pub(crate) async fn run(mut self) {
        let shared = self.shared.clone();
        while !shared.closed.load(Ordering::Acquire) {
            let retry = self.assignments.values().flat_map(|assignment| {
                let later = match assignment.state {
                    FetchState::RetryAt(at) => Some(at),
                    _ => None,
                };
                later.into_iter().chain(assignment.recheck_at)
            });
            let retry = retry.min();
            tokio::select! {
                () = shared.wake.notified() => {}
                Some((id, event)) = self.stream_events.recv() => self.on_stream_event(id, event),
                Some(result) = self.lookup_results.recv() => self.on_lookup_result(result),
                () = sleep_until(retry) => self.retry(),
            }
            if shared.requested_changed.swap(false, Ordering::AcqRel) {
                self.reconcile();
                self.publish_outage();
            }
            self.grant();
        }
        for route in &self.routes {
            if let Some(task) = &route.task {
                task.abort();
            }
        }
    }

    fn backoff(&self) -> Backoff {
        let options = self.client.options();
        Backoff::new(options.retry_backoff, options.retry_backoff_max)
    }

    /// Reconciles the assignments with those that the application requested.
    fn reconcile(&mut self) {
        let wanted = self.shared.requested.lock().clone();
        let gone = self
            .assignments
            .keys()
            .filter(|&id| !wanted.contains_key(id))
            .copied();
        for id in gone.collect::<Vec<_>>() {
            let Some(assignment) = self.assignments.remove(&id) else {
                continue;
            };
            // Another assignment of the same partition may be sent to another broker.
            if assignment.state == FetchState::Sent {
                self.send_request(assignment.route, remove(&assignment));
            }
        }
        let mut new_of_topics = BTreeSet::new();
        for (id, wanted) in wanted {
            if self.assignments.contains_key(&id) {
                continue;
            }
            new_of_topics.insert(wanted.topic.clone());
            let (next_offset, from) = match wanted.from {
                Position::Offset(offset) => (offset, None),
                position => (-1, Some(position)),
            };
            let assignment = Assignment {
                next_offset,
                from,
                requested: wanted,
                leader_epoch: None,
                known_epoch: -1,
                route: None,
                leader: None,
                leaderless: None,
                uses_local_replica: false,
                local_replica_after: Instant::now(),
                recheck_at: None,
                state: FetchState::Unsent,
                backoff: self.backoff(),
            };
            self.assignments.insert(id, assignment);
        }
        for topic in new_of_topics {
            match self.client.cached_topic(&topic) {
                Some(view) => self.apply_leaders(&view),
                None => self.locate(topic),
            }
        }
    }

    /// Sends an assignment if its stream is ready; otherwise starts the lookup or connection that
    /// it needs.
    fn send(&mut self, id: u64) {
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        if assignment.state != FetchState::Unsent {
            return;
        }
        let Some(route) = assignment.route else {
            let topic = assignment.requested.topic.clone();
            return self.locate(topic);
        };
        let Some(requests) = &self.routes[route].requests else {
            return self.connect(route);
        };
        if let Some(from) = assignment.from {
            return self.seek(id, from);
        }
        let request = RequestKind::Assign(v1::FetchAssign {
            topic_id: assignment.requested.topic_id.to_vec().into(),
            partition: assignment.requested.partition,
            offset: assignment.next_offset,
            assignment_id: id,
            leader_epoch: assignment.leader_epoch,
            any_replica: assignment.uses_local_replica,
        });
        // If the stream has closed, its end event triggers a resend.
        let _ = requests.send(v1::FetchRequest {
            kind: Some(request),
        });
        assignment.state = FetchState::Sent;
    }

    fn send_request(&self, route: Option<usize>, kind: RequestKind) {
        let requests = route.and_then(|route| self.routes[route].requests.as_ref());
        if let Some(requests) = requests {
            let _ = requests.send(v1::FetchRequest { kind: Some(kind) });
        }
    }

    fn retry(&mut self) {
        let now = Instant::now();
        let due = |state| matches!(state, FetchState::RetryAt(at) if at <= now);
        let ids: Vec<_> = self
            .assignments
            .iter()
            .filter(|(_, a)| due(a.state))
            .map(|(&id, _)| id)
            .collect();
        for id in ids {
            if let Some(assignment) = self.assignments.get_mut(&id) {
                assignment.state = FetchState::Unsent;
            }
            self.send(id);
        }
        let mut topics = BTreeSet::new();
        for assignment in self.assignments.values_mut() {
            if assignment.recheck_at.is_some_and(|at| at <= now) {
                assignment.recheck_at = Some(now + LOCAL_REPLICA_RETRY_DELAY);
                topics.insert(assignment.requested.topic.clone());
            }
        }
        for topic in topics {
            self.locate(topic);
        }
    }

    fn on_lookup_result(&mut self, result: LookupResult) {
        match result {
            LookupResult::Offset(id, found) => {
                let seeking = self.assignments.get_mut(&id);
                let Some(assignment) = seeking.filter(|a| a.state == FetchState::Seeking) else {
                    return;
                };
                match found {
                    Ok(offset) => {
                        (assignment.next_offset, assignment.from) = (offset, None);
                        assignment.state = FetchState::Unsent;
                        let _ = self.items.send(Item::Moved {
                            assignment: id,
                            offset,
                        });
                        self.send(id);
                    }
                    Err(error) if error.is_retriable() => {
                        let pause = assignment.backoff.next_delay();
                        assignment.state = FetchState::RetryAt(Instant::now() + pause);
                    }
                    Err(error) => self.fail(id, error),
                }
            }
            LookupResult::Metadata(topic, view) => {
                if let Some(lookup) = self.lookups.get_mut(&topic) {
                    lookup.running = false;
                }
                match view {
                    Ok(view) => self.apply_leaders(&view),
                    Err(error) => self.on_lookup_failure(&topic, &error),
                }
                self.locate_if_leader_unavailable(&topic);
            }
        }
    }

    /// Resolves an assignment's position in the background.
    fn seek(&mut self, id: u64, from: Position) {
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        (assignment.state, assignment.from) = (FetchState::Seeking, Some(from));
        let wanted = &assignment.requested;
        let (name, number) = (wanted.topic.clone(), wanted.partition);
        let topic = by_id(wanted.topic_id);
        let (client, reply) = (self.client.clone(), self.lookup_result_sender.clone());
        tokio::spawn(async move {
            let timeout = client.options().request_timeout;
            let offset = client.offset_of(&name, topic, number, from, timeout).await;
            let _ = reply.send(LookupResult::Offset(id, offset)).await;
        });
    }

    fn fail(&mut self, id: u64, error: Error) {
        if let Some(assignment) = self.assignments.get_mut(&id) {
            assignment.state = FetchState::Paused;
            let _ = self.items.send(Item::Failed {
                assignment: id,
                error,
            });
        }
    }
}

fn remove(assignment: &Assignment) -> RequestKind {
    RequestKind::Remove(v1::FetchRemove {
        topic_id: assignment.requested.topic_id.to_vec().into(),
        partition: assignment.requested.partition,
    })
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
