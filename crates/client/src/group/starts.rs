//! Resolves the start offsets of newly assigned partitions.
//!
//! A partition starts at its committed offset. Without one, the reset policy applies to partitions
//! that existed when the member joined. Newer partitions are read from the log start, because all
//! their records are new to the group.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use timberline_proto::error::ApiError;
use timberline_proto::v1;
use tokio::sync::mpsc;

use super::core::{Committed, TopicIdPartition};
use super::listener::ListenerHandle;
use super::types::{AssignedPartition, TopicPartition};
use crate::backoff::Backoff;
use crate::client::{Client, OffsetLookup};
use crate::consumer::Position;
use crate::error::{Error, Result, is_not_found};
use crate::ids::{TopicId, by_id};
use crate::options::OffsetReset;

/// Delay between attempts once the client's own retries are exhausted.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long to retry an unknown topic or partition.
const NOT_FOUND_GRACE: Duration = Duration::from_secs(10);

/// The partition count of each topic when the member joined.
pub(crate) type PartitionCounts = HashMap<TopicId, i32>;

/// Fetches the partition counts of the subscribed topics, or of all topics for a pattern
/// subscription.
pub(crate) async fn partition_counts(
    client: &Client,
    topics: &[String],
    all: bool,
) -> Result<PartitionCounts> {
    let mut known = PartitionCounts::new();
    let mut add = |info: &v1::TopicInfo| {
        known.insert(info.id(), info.partitions.len() as i32);
    };
    if all {
        let listed = client.admin().list_topics(false).await?;
        listed.iter().for_each(&mut add);
        return Ok(known);
    }
    for topic in topics {
        match client.fetch_topic(topic).await {
            Ok(view) => add(&view.info),
            // If the error is not caused by a lagging broker, the coordinator reports it too.
            Err(error) if !error.is_retriable() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(known)
}

/// A partition's start offset, or the error from resolving it.
#[derive(Debug)]
pub(crate) struct ResolvedStart {
    pub(crate) tp: TopicIdPartition,
    pub(crate) topic: Arc<str>,
    pub(crate) committed: Option<i64>,
    pub(crate) offset: Result<i64>,
    /// Whether the reset policy chose this offset. Such an offset must be committed, or the
    /// partition's next owner would choose a different one.
    pub(crate) chosen_by_policy: bool,
}

pub(crate) struct Resolver {
    pub(crate) client: Client,
    pub(crate) group: String,
    pub(crate) policy: OffsetReset,
    pub(crate) partition_counts: Arc<PartitionCounts>,
    pub(crate) listener: Option<ListenerHandle>,
}

impl Resolver {
    /// Resolves start offsets without a deadline, and sends each as soon as it is known.
    pub(crate) async fn resolve(
        &self,
        parts: Vec<(TopicIdPartition, Arc<str>, Committed)>,
        sender: mpsc::Sender<Vec<ResolvedStart>>,
    ) {
        let mut parts = parts;
        if let Err(error) = self.fetch_missing_offsets(&mut parts).await {
            // The reset policy might skip or repeat records, so let the application decide.
            let _ = sender.send(unresolved(parts, &error)).await;
            return;
        }
        let requested = parts.iter().map(|(tp, topic, at)| AssignedPartition {
            partition: TopicPartition::new(topic.clone(), tp.partition),
            committed: committed(*at),
            start: None,
        });
        let mut requested: Vec<AssignedPartition> = requested.collect();
        if let Some(listening) = &self.listener {
            match listening.assigned(requested.clone()).await {
                Ok(received) => requested = received,
                // Ignoring the listener's start position could cause duplicates, so let the
                // application decide.
                Err(error) => {
                    let _ = sender.send(unresolved(parts, &error)).await;
                    return;
                }
            }
        }
        let mut found = Vec::with_capacity(parts.len());
        let mut open: BTreeMap<TopicId, (Arc<str>, Vec<PendingStart>)> = BTreeMap::new();
        for ((tp, topic, at), wanted) in parts.into_iter().zip(requested) {
            let committed = committed(at);
            let (from, chosen) = match (wanted.start, committed) {
                (Some(start), _) => (Some(start), false),
                (None, Some(offset)) => (Some(Position::Offset(offset)), false),
                (None, None) => (self.by_policy(&tp), true),
            };
            let beginning = |offset| ResolvedStart {
                tp,
                topic: topic.clone(),
                committed,
                offset,
                chosen_by_policy: chosen && from == Some(Position::Latest),
            };
            match from {
                Some(Position::Offset(offset)) => found.push(beginning(Ok(offset))),
                Some(position) => {
                    let (_, of_topic) = open
                        .entry(tp.topic)
                        .or_insert_with(|| (topic.clone(), Vec::new()));
                    of_topic.push((position, beginning(Ok(0))));
                }
                None => found.push(beginning(Err(Error::NoCommittedOffset {
                    group: self.group.clone(),
                    topic: topic.to_string(),
                    partition: tp.partition,
                }))),
            }
        }
        let _ = sender.send(found).await;
        let open = open.into_iter();
        let requested = open.map(|(id, (topic, open))| self.look_up(id, topic, open, &sender));
        join_all(requested).await;
    }

    /// Returns the start position for a partition without a commit, or `None` if the application
    /// must decide.
    fn by_policy(&self, tp: &TopicIdPartition) -> Option<Position> {
        let existed_at_join = self
            .partition_counts
            .get(&tp.topic)
            .is_some_and(|&count| tp.partition < count);
        match self.policy {
            OffsetReset::Latest if existed_at_join => Some(Position::Latest),
            OffsetReset::Error if existed_at_join => None,
            _ => Some(Position::Earliest),
        }
    }

    /// Queries a topic's partition leaders until all offsets are resolved.
    async fn look_up(
        &self,
        id: TopicId,
        topic: Arc<str>,
        open: Vec<PendingStart>,
        sender: &mpsc::Sender<Vec<ResolvedStart>>,
    ) {
        let items: Vec<_> = open
            .iter()
            .map(|(at, entry)| (entry.tp.partition, *at))
            .collect();
        let mut open: Vec<Option<ResolvedStart>> =
            open.into_iter().map(|(_, entry)| Some(entry)).collect();
        let options = self.client.options();
        let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
        let mut not_found = NotFoundTimer::default();
        let mut lookup = OffsetLookup::begin(&self.client, &topic, by_id(id.0), &items).await;
        loop {
            let mut found = Vec::new();
            let mut begins = |at: usize, result: Result<i64>| {
                found.extend(open[at].take().map(|entry| ResolvedStart {
                    chosen_by_policy: entry.chosen_by_policy && result.is_ok(),
                    offset: result,
                    ..entry
                }));
            };
            match &mut lookup {
                Ok(lookup) => {
                    for (at, result) in lookup.attempt().await {
                        match result {
                            Err(error) if not_found.should_retry(&error) => {
                                lookup.retry_item(at, error)
                            }
                            result => begins(at, result.map(|info| info.offset)),
                        }
                    }
                }
                Err(error) if not_found.should_retry(error) => {}
                Err(error) => (0..items.len()).for_each(|at| begins(at, Err(error.clone()))),
            }
            if !found.is_empty() {
                let _ = sender.send(found).await;
            }
            if open.iter().all(Option::is_none) {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
            lookup = match lookup {
                Ok(mut known) => known.refresh_leaders().await.map(|()| known),
                Err(_) => OffsetLookup::begin(&self.client, &topic, by_id(id.0), &items).await,
            };
        }
    }

    /// Fetches the committed offsets that the assignment did not include.
    ///
    /// # Errors
    /// The coordinator returns a non-retriable error.
    async fn fetch_missing_offsets(
        &self,
        parts: &mut [(TopicIdPartition, Arc<str>, Committed)],
    ) -> Result<()> {
        let is_open = |at: &Committed| *at == Committed::Unknown;
        let open = parts.iter().filter(|(_, _, at)| is_open(at));
        let topics: Vec<_> = super::stream::by_topic(&open.map(|(tp, ..)| *tp).collect::<Vec<_>>())
            .into_iter()
            .map(|entry| v1::FetchOffsetsTopic {
                topic: TopicId::from_wire(&entry.topic_id).map(|id| by_id(id.0)),
                partitions: entry.partitions,
            })
            .collect();
        if topics.is_empty() {
            return Ok(());
        }
        let request = v1::FetchOffsetsRequest {
            group_id: self.group.clone(),
            topics,
            settled: true,
        };
        let mut not_found = NotFoundTimer::default();
        let result = loop {
            let requested = self.client.call("FetchOffsets", |connection| {
                let request = request.clone();
                async move { connection.group().fetch_offsets(request).await }
            });
            match requested.await {
                Err(error) if not_found.should_retry(&error) => {}
                result => break result?,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let mut received = HashMap::new();
        for entry in result.offsets {
            if let Some(error) = &entry.error {
                tracing::debug!(error = %ApiError::from_item(error), "no committed offset");
            }
            if let Some(topic) = TopicId::from_wire(&entry.topic_id) {
                let partition = entry.partition;
                received.insert(TopicIdPartition { topic, partition }, entry.offset);
            }
        }
        for (tp, _, at) in parts.iter_mut().filter(|(_, _, at)| is_open(at)) {
            *at = match received.get(tp) {
                Some(Some(offset)) => Committed::At(*offset),
                _ => Committed::Nothing,
            };
        }
        Ok(())
    }
}

fn committed(at: Committed) -> Option<i64> {
    match at {
        Committed::At(offset) => Some(offset),
        Committed::Nothing | Committed::Unknown => None,
    }
}

/// Reports that the start offsets of these partitions cannot be resolved.
fn unresolved(
    parts: Vec<(TopicIdPartition, Arc<str>, Committed)>,
    error: &Error,
) -> Vec<ResolvedStart> {
    let beginning = |(tp, topic, at)| ResolvedStart {
        tp,
        topic,
        committed: committed(at),
        offset: Err(error.clone()),
        chosen_by_policy: false,
    };
    parts.into_iter().map(beginning).collect()
}

/// When a topic or partition was first reported as unknown. The coordinator may assign a partition
/// before other brokers know that it exists.
#[derive(Default)]
struct NotFoundTimer(Option<Instant>);

impl NotFoundTimer {
    /// Whether the request may still succeed.
    fn should_retry(&mut self, error: &Error) -> bool {
        let is_denied = matches!(error, Error::Api(error) if is_not_found(error));
        let since = |not_found: &mut NotFoundTimer| *not_found.0.get_or_insert_with(Instant::now);
        error.is_retriable() || is_denied && since(self).elapsed() < NOT_FOUND_GRACE
    }
}

/// A start position that needs an offset lookup.
type PendingStart = (Position, ResolvedStart);
