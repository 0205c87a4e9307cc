//! Tracks viewers and runs the sampling task while there are any.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_runtime::sync::Mutex;
use uuid::Uuid;

use super::Console;
use super::brokers::status;
use super::history::{GROUPS_MAX, POLL_INTERVAL, POLLS_PER_SAMPLE, TOPICS_MAX};
use timberline_service::{Overview, PositionQuery, Task};

/// Timeout for fetching a broker's events. Short, because viewers wait for it.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(400);
/// Delay after a poll triggered by an event.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// How long a page waits for the first sample.
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long sampling continues after the last viewer leaves.
const SAMPLING_IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long a single request counts as an active viewer.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(10);
/// A stream is closed if its client reads nothing for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum partitions queried per sample.
const PARTITIONS_MAX: usize = 10_000;
/// Maximum groups described per sample; later samples cover the rest.
const DESCRIBED_MAX: usize = 50;

/// The streams that are open.
#[derive(Default)]
pub(super) struct Watchers {
    running: AtomicBool,
    next: AtomicU64,
    /// When each stream began waiting for its client to read; `None` if it has nothing to send.
    streams: Mutex<HashMap<u64, Option<Instant>>>,
    /// Time of the last request.
    touched: Mutex<Option<Instant>>,
}

impl Watchers {
    /// Evicts stalled streams.
    fn sweep(&self) {
        let stalled = |since: Instant| since.elapsed() > STALL_TIMEOUT;
        self.streams
            .lock()
            .retain(|_, since| !since.is_some_and(stalled));
    }

    pub(super) fn count(&self) -> usize {
        self.streams.lock().len()
    }

    fn idle_for(&self) -> Duration {
        let touched = *self.touched.lock();
        touched.map_or(Duration::MAX, |at| at.elapsed())
    }
}

/// The registration of an open stream.
pub(super) struct OpenStream {
    console: Arc<Console>,
    number: u64,
}

impl OpenStream {
    /// Records whether an event is waiting to be read. Returns false if the stream was evicted.
    pub(super) fn set_pending(&self, pending: bool) -> bool {
        let mut streams = self.console.watchers.streams.lock();
        match streams.get_mut(&self.number) {
            Some(since) => {
                *since = pending.then(Instant::now);
                true
            }
            None => false,
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.console.watchers.streams.lock().remove(&self.number);
    }
}

impl Console {
    /// Registers a new stream.
    ///
    /// # Errors
    /// `OVERLOADED` if `max` streams are open.
    pub(super) fn watch(self: &Arc<Self>, max: usize) -> Result<OpenStream, ApiError> {
        let watchers = &self.watchers;
        watchers.sweep();
        let number = watchers.next.fetch_add(1, Ordering::Relaxed);
        {
            let mut streams = watchers.streams.lock();
            if streams.len() >= max {
                let mut error = ApiError::new(
                    Reason::Overloaded,
                    format!(
                        "{max} live pages are already open; close one, or raise `console.streams_max`"
                    ),
                );
                error.code = tonic::Code::Unavailable;
                return Err(error);
            }
            streams.insert(number, None);
        }
        self.touch();
        Ok(OpenStream {
            console: Arc::clone(self),
            number,
        })
    }

    /// Records viewer activity and starts sampling if necessary.
    pub(super) fn touch(self: &Arc<Self>) {
        *self.watchers.touched.lock() = Some(Instant::now());
        if !self.watchers.running.swap(true, Ordering::SeqCst) {
            self.lifecycle.spawn_once("console", |task| {
                Arc::clone(self).sample_while_watched(task)
            });
        }
    }

    async fn sample_while_watched(self: Arc<Self>, task: Task) {
        let mut polls = 0;
        let mut tick = tokio::time::interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Hold no reference to the node while waiting, so that it can stop.
        let newest = || Some(self.cluster().ok()?.events());
        while let Some(mut newest) = newest() {
            let due = tokio::select! {
                _ = tick.tick() => true,
                // After a local event, other brokers probably have new events too.
                _ = newest.changed() => false,
            };
            self.watchers.sweep();
            if self.watchers.count() > 0 {
                *self.watchers.touched.lock() = Some(Instant::now());
            }
            let idle = self.watchers.idle_for();
            let Some(cluster) = self.cluster().ok().filter(|_| idle < SAMPLING_IDLE_TIMEOUT) else {
                break;
            };
            if idle < ACTIVITY_WINDOW {
                self.fetch_events(&cluster).await;
            }
            if !due {
                // Coalesce a burst of events into one poll.
                tokio::time::sleep(POLL_PAUSE).await;
                continue;
            }
            if polls % POLLS_PER_SAMPLE == 0 {
                self.sample(&cluster).await;
                task.works();
            }
            polls += 1;
        }
        *self.history.lock() = super::History::default();
        self.watchers.running.store(false, Ordering::SeqCst);
        // A viewer may have arrived just before `running` was cleared.
        if self.watchers.idle_for() < ACTIVITY_WINDOW && self.slot.load().is_some() {
            self.touch();
        }
    }

    /// Fetches new events from every live broker.
    pub(super) async fn fetch_events(&self, cluster: &Overview) {
        let live = cluster.live_brokers();
        let requests = live.into_iter().map(|broker| {
            let request = self.timeline.lock().request(broker);
            async move { cluster.call_at(broker, request, EVENTS_TIMEOUT).await }
        });
        for response in join_all(requests).await {
            match response {
                Ok(response) => self.timeline.lock().add(response),
                Err(error) => tracing::debug!(%error, "could not fetch a broker's events"),
            }
        }
        self.mark_polled();
    }

    async fn sample(&self, cluster: &Overview) {
        tokio::join!(
            self.sample_brokers(cluster),
            self.sample_topics(cluster),
            async {
                self.sample_groups(cluster).await;
                self.history.lock().has_sampled_groups = true;
            }
        );
    }

    /// Waits briefly for the first sample of the groups, before which there would seem to be none.
    pub(super) async fn await_groups(&self) {
        let deadline = Instant::now() + FIRST_SAMPLE_TIMEOUT;
        while !self.history.lock().has_sampled_groups && Instant::now() < deadline {
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    async fn sample_brokers(&self, cluster: &Overview) {
        let live = cluster.live_brokers();
        let requests = live.into_iter().map(|broker| async move {
            let status = status(cluster, broker, false).await;
            (broker, status)
        });
        let responses = join_all(requests).await;
        let now = Instant::now();
        let known = cluster.brokers();
        let mut history = self.history.lock();
        for (broker, response) in responses {
            match response {
                Ok(status) => history.brokers.entry(broker).or_default().add(now, status),
                Err(error) => tracing::debug!(broker, %error, "could not fetch a broker's status"),
            }
        }
        history.brokers.retain(|id, _| known.contains_key(id));
    }

    async fn sample_topics(&self, cluster: &Overview) {
        let mut topics: Vec<(Uuid, usize)> = Vec::new();
        let mut questions = Vec::new();
        {
            let table = cluster.table();
            for topic in table.topics().take(TOPICS_MAX) {
                if questions.len() + topic.partitions.len() > PARTITIONS_MAX {
                    continue;
                }
                topics.push((topic.id, topic.partitions.len()));
                questions.extend(topic.numbered().map(|(partition, _)| PositionQuery {
                    topic: topic.id,
                    partition,
                    age_of: None,
                    time_ms: None,
                    counts_aborted: false,
                }));
            }
        }
        let responses = cluster.positions(&questions).await;
        let mut responses = responses.into_iter().map(Result::ok);
        let now = Instant::now();
        let mut history = self.history.lock();
        let mut retained = HashMap::with_capacity(topics.len());
        for (id, partitions) in topics {
            let mut topic = history.topics.remove(&id).unwrap_or_default();
            let own: Vec<_> = responses.by_ref().take(partitions).collect();
            topic.add(now, &own);
            retained.insert(id, topic);
        }
        history.topics = retained;
    }

    async fn sample_groups(&self, cluster: &Overview) {
        let listed = cluster.call(v1::ListGroupsRequest::default());
        let listed = match listed.await {
            Ok(listed) => listed,
            Err(error) => return self.history.lock().group_errors = vec![error.message],
        };

        // Select the least recently described groups.
        let due = {
            let mut history = self.history.lock();
            history.group_ids = listed.groups.into_iter().map(|one| one.group_id).collect();
            history
                .requested_groups
                .retain(|_, at| at.elapsed() < ACTIVITY_WINDOW);
            let ids: Vec<String> = history
                .group_ids
                .iter()
                .enumerate()
                .filter(|(at, id)| *at < GROUPS_MAX || history.requested_groups.contains_key(*id))
                .map(|(_, id)| id.clone())
                .collect();
            history.group_errors = listed.errors.into_iter().map(|one| one.message).collect();
            // The list omits the groups of unresponsive coordinators. Keep those groups' samples
            // unless too many groups are tracked.
            if history.group_errors.is_empty() || history.groups.len() > GROUPS_MAX {
                history.groups.retain(|id, _| ids.binary_search(id).is_ok());
            }
            let mut ids: Vec<(i64, String)> = ids
                .into_iter()
                .map(|id| {
                    let unsampled = -i64::from(history.requested_groups.contains_key(&id));
                    (
                        history.groups.get(&id).map_or(unsampled, |one| one.at_ms),
                        id,
                    )
                })
                .collect();
            ids.sort();
            ids.truncate(DESCRIBED_MAX);
            ids
        };
        let described = due
            .into_iter()
            .map(|(_, group_id)| super::lag::describe(cluster, group_id));
        for response in join_all(described).await.into_iter().flatten() {
            let mut history = self.history.lock();
            let group = history.groups.entry(response.group_id.clone()).or_default();
            group.add(response);
        }
    }
}
