//! Resolves positions to offsets. Leaders are queried concurrently, so a leaderless partition does
//! not delay the others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use timberline_proto::error::Reason;
use timberline_proto::v1;

use super::{Client, QUICK_CALL_TIMEOUT, is_misdirected, leader_hint, timed_out};
use crate::admin::{offset_info, offsets_item};
use crate::backoff::Backoff;
use crate::consumer::Position;
use crate::error::{Error, Result, is_not_found};
use crate::metadata::TopicView;
use crate::types::OffsetInfo;

/// Minimum attempts: one for the cached leader and one for its successor.
const ATTEMPTS_MIN: usize = 2;

/// An offset lookup in progress for one topic.
pub(crate) struct OffsetLookup<'a> {
    client: &'a Client,
    topic: &'a str,
    /// Identifies the topic in requests, by name or ID.
    topic_ref: v1::TopicRef,
    items: &'a [(i32, Position)],
    view: Arc<TopicView>,
    /// Indexes of unresolved items, each with its last error.
    pending: BTreeMap<usize, Option<Error>>,
    /// Leader hints by partition.
    hints: HashMap<i32, String>,
    /// Timeout for each request to a leader.
    timeout: Duration,
}

/// An item's index and its result.
pub(crate) type LocatedOffset = (usize, Result<OffsetInfo>);

impl<'a> OffsetLookup<'a> {
    /// Starts a lookup. `topic` is used to find the leaders, and `by` identifies the topic in
    /// requests.
    ///
    /// # Errors
    /// Fetching metadata fails.
    pub(crate) async fn begin(
        client: &'a Client,
        topic: &'a str,
        by: v1::TopicRef,
        items: &'a [(i32, Position)],
    ) -> Result<OffsetLookup<'a>> {
        Ok(OffsetLookup {
            view: client.topic(topic).await?,
            client,
            topic,
            topic_ref: by,
            items,
            pending: (0..items.len()).map(|at| (at, None)).collect(),
            hints: HashMap::new(),
            timeout: QUICK_CALL_TIMEOUT.min(client.options().request_timeout),
        })
    }

    /// Whether any item is unresolved.
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Requests all unresolved items and returns the final results.
    pub(crate) async fn attempt(&mut self) -> Vec<LocatedOffset> {
        let mut by_leader: BTreeMap<Option<String>, Vec<usize>> = BTreeMap::new();
        for &at in self.pending.keys() {
            let partition = self.items[at].0;
            let known = usize::try_from(partition).ok();
            let known = known.and_then(|number| self.view.leaders.get(number)?.as_deref());
            let hint = self.hints.get(&partition).map(String::as_str);
            // Without a leader, any broker can report the error.
            let leader = hint.or(known).map(str::to_owned);
            by_leader.entry(leader).or_default().push(at);
        }
        self.hints.clear();
        let this = &*self;
        let requested = by_leader.into_iter().map(|(leader, indexes)| async move {
            let response = this.request(leader.as_deref(), &indexes).await;
            (indexes, response)
        });
        let responses = join_all(requested).await;
        let mut found = Vec::new();
        let mut known = None;
        for (indexes, response) in responses {
            let results = match response {
                Ok(results) => results,
                Err(error) => vec![Err(error); indexes.len()],
            };
            for (at, result) in indexes.into_iter().zip(results) {
                if let Some(last) = self.final_result(at, result, &mut known).await {
                    self.pending.remove(&at);
                    found.push((at, last));
                }
            }
        }
        found
    }

    /// Returns the result if it is final. For `known`, see [`OffsetLookup::is_confirmed_missing`].
    async fn final_result(
        &mut self,
        at: usize,
        result: Result<OffsetInfo>,
        known: &mut Option<usize>,
    ) -> Option<Result<OffsetInfo>> {
        let error = match result {
            Ok(info) => return Some(Ok(info)),
            Err(error) => error,
        };
        let partition = self.items[at].0;
        let is_last = match &error {
            Error::Api(api) if is_not_found(api) => {
                self.is_confirmed_missing(partition, known).await
            }
            Error::Api(api) => {
                let hint = leader_hint(api);
                self.hints
                    .extend(hint.map(|hint| (partition, hint.address)));
                !error.is_retriable()
            }
            _ => !error.is_retriable(),
        };
        if is_last {
            return Some(Err(error));
        }
        self.pending.insert(at, Some(error));
        None
    }

    /// Checks the metadata to confirm that a partition does not exist, because the queried broker
    /// may be lagging. `known` caches the partition count for this attempt (0 if the topic is
    /// missing).
    async fn is_confirmed_missing(&self, partition: i32, known: &mut Option<usize>) -> bool {
        let number = usize::try_from(partition).unwrap_or(usize::MAX);
        match *known {
            Some(0) => return true,
            Some(count) if number < count => return false,
            _ => self.client.invalidate_topic(self.topic),
        }
        match self
            .client
            .topic_with_partition(self.topic, partition)
            .await
        {
            Ok(view) => {
                let is_other = matches!(&self.topic_ref.r#ref, Some(v1::topic_ref::Ref::Id(id)) if view.info.topic_id != id);
                *known = Some(if is_other { 0 } else { view.leaders.len() });
                is_other
            }
            Err(error) => {
                if error.reason() == Some(Reason::UnknownTopic) {
                    *known = Some(0);
                }
                !error.is_retriable()
            }
        }
    }

    /// Marks an item as unresolved again, despite a final error.
    pub(crate) fn retry_item(&mut self, at: usize, response: Error) {
        self.pending.insert(at, Some(response));
    }

    /// Refreshes the leaders for the next attempt.
    ///
    /// # Errors
    /// Fetching metadata fails.
    pub(crate) async fn refresh_leaders(&mut self) -> Result<()> {
        let is_slow = |error: &Option<Error>| matches!(error, Some(Error::Timeout { .. }));
        if self.pending.values().any(is_slow) {
            let longest = self.client.options().request_timeout;
            self.timeout = self.timeout.saturating_mul(2).min(longest);
        }
        if self.hints.is_empty() {
            self.view = self.client.fetch_topic(self.topic).await?;
        }
        Ok(())
    }

    /// Drains the unresolved items with their last errors.
    pub(crate) fn take_errors(&mut self) -> impl Iterator<Item = (usize, Error)> {
        let open = std::mem::take(&mut self.pending).into_iter();
        open.map(|(at, error)| {
            let nothing = || timed_out("ListOffsets", Duration::ZERO);
            (at, error.unwrap_or_else(nothing))
        })
    }

    /// Requests these items from `leader`, or from any broker if `None`.
    async fn request(
        &self,
        leader: Option<&str>,
        indexes: &[usize],
    ) -> Result<Vec<Result<OffsetInfo>>> {
        let client = self.client;
        let items = indexes.iter().map(|&at| self.items[at]);
        let queries = items.map(|(partition, at)| {
            offsets_item(self.topic_ref.clone(), partition, at, self.client.isolation)
        });
        let request = v1::ListOffsetsRequest {
            items: queries.collect(),
        };
        let call = async {
            let connection = match leader {
                Some(address) => client.leader(address).await?,
                None => client.control().await?,
            };
            match connection.consumer().list_offsets(request).await {
                Ok(response) => Ok((response.into_inner(), connection)),
                Err(status) => {
                    let error = Error::from_status(connection.address(), &status);
                    if error.is_retriable() {
                        client.discard_connection(&connection).await;
                    }
                    Err(error)
                }
            }
        };
        let Ok(response) = tokio::time::timeout(self.timeout, call).await else {
            if let Some(address) = leader {
                client.mark_failed(address);
                client.inner.leaders.lock().await.remove(address);
            }
            let at = leader.map(|address| format!(" at {address}"));
            let operation = format!("ListOffsets{}", at.unwrap_or_default());
            return Err(timed_out(&operation, self.timeout));
        };
        let (v1::ListOffsetsResponse { results, .. }, connection) = response?;
        if results.len() != indexes.len() {
            let (received, requested) = (results.len(), indexes.len());
            return Err(Error::Protocol {
                message: format!("received {received} results for {requested} offset lookups"),
            });
        }
        let of = |(result, &at): (_, &usize)| offset_info(result, self.items[at].1);
        let found: Vec<_> = results.into_iter().zip(indexes).map(of).collect();
        let address = connection.address();
        let is_wrong =
            |outcome: &_| matches!(outcome, Err(Error::Api(api)) if is_misdirected(api, address));
        if found.iter().any(is_wrong) {
            client.discard_connection(&connection).await;
        }
        Ok(found)
    }
}

impl Client {
    /// Resolves one position. `topic` is used to find the leader, and `by` identifies the topic in
    /// the request.
    ///
    /// # Errors
    /// See [`Client::offsets_of`].
    pub(crate) async fn offset_of(
        &self,
        topic: &str,
        by: v1::TopicRef,
        partition: i32,
        at: Position,
        timeout: Duration,
    ) -> Result<i64> {
        let items = [(partition, at)];
        let found = self.offsets_of(topic, by, &items, timeout).await?;
        let first = found.first().map(|info| info.offset);
        first.ok_or_else(|| Error::Protocol {
            message: "the offset lookup returned no result".to_owned(),
        })
    }

    /// Resolves positions to offsets, in order, retrying until the timeout.
    ///
    /// # Errors
    /// The first non-retriable error, or else the last error of an unresolved partition.
    pub(crate) async fn offsets_of(
        &self,
        topic: &str,
        by: v1::TopicRef,
        items: &[(i32, Position)],
        timeout: Duration,
    ) -> Result<Vec<OffsetInfo>> {
        let outcomes = self.find_offsets(topic, by, items, timeout, true);
        outcomes.await?.into_iter().collect()
    }

    /// Like [`Client::offsets_of`], with a separate result per item.
    ///
    /// # Errors
    /// Fetching metadata fails.
    pub(crate) async fn offsets_each(
        &self,
        topic: &str,
        by: v1::TopicRef,
        items: &[(i32, Position)],
        timeout: Duration,
    ) -> Result<Vec<Result<OffsetInfo>>> {
        self.find_offsets(topic, by, items, timeout, false).await
    }

    /// Runs an offset lookup. If `all` is set, stops at the first permanent error and returns only
    /// that error.
    async fn find_offsets(
        &self,
        topic: &str,
        by: v1::TopicRef,
        items: &[(i32, Position)],
        timeout: Duration,
        all: bool,
    ) -> Result<Vec<Result<OffsetInfo>>> {
        let options = self.options();
        let deadline = Instant::now() + timeout;
        let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
        let mut outcomes = vec![Ok(OffsetInfo::default()); items.len()];
        let mut lookup = OffsetLookup::begin(self, topic, by, items).await?;
        let mut attempts = 0;
        loop {
            for (at, found) in lookup.attempt().await {
                if all && found.is_err() {
                    return Ok(vec![found]);
                }
                outcomes[at] = found;
            }
            attempts += 1;
            let pause = backoff.next_delay();
            if attempts >= ATTEMPTS_MIN && Instant::now() + pause >= deadline {
                for (at, error) in lookup.take_errors() {
                    outcomes[at] = Err(error);
                }
            }
            if !lookup.is_pending() {
                return Ok(outcomes);
            }
            tokio::time::sleep(pause).await;
            lookup.refresh_leaders().await?;
        }
    }
}
