//! The [`Admin`] client, which manages topics, groups, brokers and users. Its resources are the messages of
//! [`v1`]. The types of this module can also be imported from the crate's root.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod delays;
pub(crate) mod groups;
pub(crate) mod health;
pub(crate) mod logs;
pub(crate) mod procedures;
pub(crate) mod queue_records;
pub(crate) mod queues;
pub(crate) mod redrive;
pub(crate) mod registry;
pub(crate) mod restore;
pub(crate) mod standby;
pub(crate) mod tier;
pub(crate) mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::unary::Unary;
use timberline_proto::v1;
use timberline_runtime::PastBug;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::client::{Call, Client};
use crate::connection::Connection;
use crate::consumer::Position;
use crate::error::{Error, Result, check_result_count, is_retriable};
use crate::ids::{TopicId, by_name};
use crate::options::Isolation;
pub use crate::types::{NewTopic, OffsetInfo};
pub use backup::{BACKUP_LEVEL, VERIFIED_BACKUP_LEVEL};
pub use delays::DELIVER_AT_HEADER;
pub use groups::types::{
    GroupDescription, GroupMember, GroupPartition, ResetTarget, ResetTo, TopicSelection,
};
pub use health::{ClusterHealth, CopyProgress, HealthProblem, RepairOutlook};
pub use logs::COMPACTION_LEVEL;
pub use procedures::{NewQueue, QueueSettings, TopicChange};
pub use queue_records::RecordFilter;
pub use queues::{DEAD_LETTER_TOPIC, QUEUE_OPERATIONS_LEVEL, QUEUES_LEVEL};
pub use redrive::{Redrive, RedriveOptions};
pub use registry::REGISTRY_LEVEL;
pub use restore::{PointChoice, RestoreRequest};
pub use tier::{STORE_LEVEL, TIER_LEVEL};
pub use timberline_proto::v1::{
    BrokerInfo, ClusterInfo, ConfigChange, ConfigEntry, ConfigSource, GroupState, PartitionInfo,
    TopicInfo,
};

/// Manages topics, configuration and offsets. Clones share state.
///
/// Connection failures and retriable errors are retried until the request timeout. Changes carry a
/// request ID, so retries are idempotent. All methods are cancel-safe, but a cancelled change may
/// or may not be applied. A method lists only its own errors; any request can fail or time out.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) client: Client,
    prepares_access: bool,
}

impl Admin {
    /// Returns a handle whose offset lookups use this isolation level. With
    /// [`Isolation::ReadCommitted`], [`Position::Latest`] is the last stable offset.
    #[must_use]
    pub fn with_isolation(&self, isolation: Isolation) -> Admin {
        Admin {
            client: self.client.with_isolation(isolation),
            ..*self
        }
    }

    pub(crate) fn new(client: Client) -> Admin {
        Admin {
            client,
            prepares_access: false,
        }
    }

    /// Makes any unary call of [`v1`] on any broker, with retries. A request that has a `request_id`
    /// needs a unique one to be retried safely.
    ///
    /// # Errors
    /// Those of the call.
    pub fn call<R: Unary>(&self, request: R) -> BoxFuture<'_, Result<R::Response>> {
        self.call_about(None, request)
    }

    /// With a topic that the client has seen, a single `UNKNOWN_TOPIC` is not trusted.
    fn call_about<'a, R: Unary>(
        &'a self,
        topic: Option<&'a str>,
        request: R,
    ) -> BoxFuture<'a, Result<R::Response>> {
        let call = Call::long(R::PATH.rsplit('/').next().unwrap_or(R::PATH));
        let call = topic.map_or(call, |topic| call.for_topic(topic));
        let send = move |connection: Connection| connection.send(request.clone());
        Box::pin(self.client.make_call(call, send))
    }

    /// Creates a topic, or only validates the request.
    ///
    /// # Errors
    /// `TOPIC_EXISTS`, `INVALID_TOPIC_NAME`, `INVALID_CONFIG`, `INVALID_REPLICATION_FACTOR`.
    pub fn create_topic(&self, topic: NewTopic) -> BoxFuture<'_, Result<TopicInfo>> {
        Box::pin(async move {
            let request = v1::CreateTopicRequest {
                request_id: request_id(),
                name: topic.name,
                partitions: topic.partitions,
                replication_factor: topic.replication_factor,
                config: topic.config.into_iter().collect(),
                validate_only: topic.validate_only,
            };
            let made = self.call(request).await?.topic.unwrap_or_default();
            if !topic.validate_only {
                self.client.expect_topic(&made);
            }
            Ok(made)
        })
    }

    /// Deletes a topic and all its records.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub async fn delete_topic(&self, topic: &str, validate_only: bool) -> Result<TopicId> {
        let request = v1::DeleteTopicRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            validate_only,
            precondition: String::new(),
        };
        let response = self.call(request).await?;
        if !validate_only {
            self.client.evict_topic(topic);
        }
        Ok(TopicId::from_wire(&response.topic_id).unwrap_or_default())
    }

    /// Increases the number of partitions to `total`. This changes the mapping of keys to
    /// partitions.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or `INVALID_ARGUMENT` if `total` does not exceed the current number.
    pub async fn add_partitions(
        &self,
        topic: &str,
        total: i32,
        validate_only: bool,
    ) -> Result<TopicInfo> {
        let request = v1::AddPartitionsRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            total,
            validate_only,
        };
        let grown = self.call(request).await?.topic.unwrap_or_default();
        if !validate_only {
            self.client.invalidate_topic(topic);
            self.client.expect_topic(&grown);
        }
        Ok(grown)
    }

    /// Advances log start offsets, permanently deleting earlier records. Returns one outcome per
    /// target, in order. Follows leader changes.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or a leader does not respond.
    pub fn trim<'a>(
        &'a self,
        topic: &'a str,
        targets: &'a [v1::TrimPartition],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Vec<v1::TrimResult>>> {
        Box::pin(async move {
            let options = self.client.options();
            let deadline = Instant::now() + options.request_timeout;
            let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
            let mut outcomes: Vec<Option<v1::TrimResult>> = vec![None; targets.len()];
            loop {
                let view = self.client.fetch_topic(topic).await?;
                let mut by_leader: BTreeMap<Option<String>, Vec<usize>> = BTreeMap::new();
                for (at, target) in targets.iter().enumerate() {
                    if outcomes[at].as_ref().is_none_or(should_retry) {
                        let known = usize::try_from(target.partition).ok();
                        let leader = known.and_then(|at| view.leaders.get(at).cloned().flatten());
                        let leader = leader.map(|address| address.to_string());
                        by_leader.entry(leader).or_default().push(at);
                    }
                }
                let mut last_error = None;
                for (leader, requested) in by_leader {
                    let chosen: Vec<_> = requested.iter().map(|&at| targets[at]).collect();
                    match self
                        .trim_at(leader.as_deref(), topic, &chosen, validate_only)
                        .await
                    {
                        Ok(received) => {
                            for (outcome, &at) in received.into_iter().zip(&requested) {
                                outcomes[at] = Some(outcome);
                            }
                        }
                        Err(error) if !error.is_retriable() => return Err(error),
                        Err(error) => last_error = Some(error),
                    }
                }
                let wait = backoff.next_delay();
                let is_late = Instant::now() + wait >= deadline;
                match last_error {
                    Some(error) if is_late => return Err(error),
                    None if is_late || !outcomes.iter().flatten().any(should_retry) => {
                        return Ok(outcomes.into_iter().flatten().collect());
                    }
                    _ => tokio::time::sleep(wait).await,
                }
            }
        })
    }

    /// Sends the trim request to `leader`, or to any broker if `None`.
    async fn trim_at(
        &self,
        leader: Option<&str>,
        topic: &str,
        targets: &[v1::TrimPartition],
        validate_only: bool,
    ) -> Result<Vec<v1::TrimResult>> {
        let request = v1::TrimTopicRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            partitions: targets.to_vec(),
            validate_only,
        };
        let response = match leader {
            Some(address) => {
                let send = |connection: Connection| connection.send(request.clone());
                self.client.call_broker(address, send).await?
            }
            None => self.call(request).await?,
        };
        check_result_count(response.results.len(), targets.len())?;
        Ok(response.results)
    }

    /// Lists all topics, sorted by name.
    pub async fn list_topics(&self, include_internal: bool) -> Result<Vec<TopicInfo>> {
        let mut topics = self
            .call(v1::ListTopicsRequest { include_internal })
            .await?
            .topics;
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// Describes a topic, its partitions and its configuration. A partition's state is omitted if
    /// it has no leader or the leader does not respond in time.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub fn describe_topic<'a>(
        &'a self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<v1::DescribeTopicResponse>> {
        Box::pin(async move {
            let request = v1::DescribeTopicRequest {
                topic: Some(by_name(topic)),
            };
            let response = self.call_about(Some(topic), request.clone()).await?;
            let infos = &response.topic().partitions;
            let leaders = infos.iter().filter_map(|item| item.leader_id).collect();
            let mut partitions = Vec::new();
            for (broker, described) in self.call_each(leaders, request).await? {
                let Ok(described) = described else { continue };
                let led = |state: &v1::PartitionState| {
                    let info = infos.iter().find(|info| info.partition == state.partition);
                    info.is_some_and(|info| info.leader_id == Some(broker))
                };
                partitions.extend(described.partitions.into_iter().filter(led));
            }
            partitions.sort_by_key(|state| state.partition);
            Ok(v1::DescribeTopicResponse {
                partitions,
                ..response
            })
        })
    }

    /// Every configuration key of a topic.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub async fn describe_config(&self, topic: &str) -> Result<Vec<ConfigEntry>> {
        let request = v1::DescribeConfigRequest {
            topic: Some(by_name(topic)),
        };
        Ok(self.call_about(Some(topic), request).await?.entries)
    }

    /// Changes a topic's configuration atomically and returns the result.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `INVALID_CONFIG`.
    pub fn alter_config<'a>(
        &'a self,
        topic: &'a str,
        changes: &'a [ConfigChange],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Vec<ConfigEntry>>> {
        let request = v1::AlterConfigRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            changes: changes.to_vec(),
            validate_only,
            precondition: String::new(),
        };
        Box::pin(async move { Ok(self.call(request).await?.entries) })
    }

    /// Calls the given brokers concurrently, with a shorter timeout for brokers known to be down.
    async fn call_each<R: Unary>(
        &self,
        brokers: BTreeSet<i32>,
        request: R,
    ) -> Result<Vec<(i32, Result<R::Response>)>> {
        if brokers.is_empty() {
            return Ok(Vec::new());
        }
        let cluster = self.client.cluster().await?;
        let known = cluster.brokers.iter();
        let known = known.filter(|item| brokers.contains(&item.broker_id));
        let send = &|connection: Connection| connection.send(request.clone());
        let requested = known.map(|item| async move {
            let response = match item.live {
                true => self.client.call_live_broker(&item.address, send).await,
                false => self.client.call_broker(&item.address, send).await,
            };
            let response = response.inspect_err(|error| {
                tracing::debug!(broker = item.broker_id, %error, "request to broker failed");
            });
            (item.broker_id, response)
        });
        Ok(futures::future::join_all(requested).await)
    }

    /// Looks up one offset per item, in order. Follows leader changes and waits for leaderless
    /// partitions; [`offsets_now`](Self::offsets_now) does not wait.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC` or `UNKNOWN_PARTITION` for the first item that fails.
    pub fn list_offsets<'a>(
        &'a self,
        topic: &'a str,
        items: &'a [(i32, Position)],
    ) -> BoxFuture<'a, Result<Vec<OffsetInfo>>> {
        Box::pin(async move {
            let timeout = self.client.options().request_timeout;
            let found = self
                .client
                .offsets_of(topic, by_name(topic), items, timeout);
            found.await
        })
    }

    /// Like [`list_offsets`](Self::list_offsets), but does not wait for leaders. Each item has its
    /// own result, which is a [retriable](crate::Error::is_retriable) error if the partition has no
    /// leader.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, and the errors common to all calls.
    pub fn offsets_now<'a>(
        &'a self,
        topic: &'a str,
        items: &'a [(i32, Position)],
    ) -> BoxFuture<'a, Result<Vec<Result<OffsetInfo>>>> {
        Box::pin(async move {
            let by = by_name(topic);
            let found = self
                .client
                .offsets_each(topic, by, items, Duration::ZERO)
                .await?;
            let is_missing = |item: &Result<OffsetInfo>| {
                let reason = item.as_ref().err().and_then(Error::reason);
                reason == Some(Reason::UnknownTopic)
            };
            match found.iter().find(|item| is_missing(item)) {
                Some(Err(error)) => Err(error.clone()),
                _ => Ok(found),
            }
        })
    }
}

/// Whether a retry, possibly on another broker, could succeed.
fn should_retry(outcome: &v1::TrimResult) -> bool {
    outcome.result().as_ref().is_err_and(is_retriable)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Generates the request ID for a change. Retries reuse the ID.
pub(crate) fn request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Builds a `ListOffsets` item. For an explicit offset it requests the log start, to check that the
/// partition exists.
pub(crate) fn offsets_item(
    topic: v1::TopicRef,
    partition: i32,
    at: Position,
    isolation: Isolation,
) -> v1::ListOffsetsItem {
    use v1::list_offsets_item::At;
    let at = match at {
        Position::Earliest | Position::Offset(_) => At::Earliest(true),
        Position::Latest
            if isolation == Isolation::ReadCommitted
                && !PastBug::StartInsideTransaction.is_injected() =>
        {
            At::Stable(true)
        }
        Position::Latest => At::Latest(true),
        Position::Timestamp(ms) => At::TimestampMs(ms),
    };
    v1::ListOffsetsItem {
        topic: Some(topic),
        partition,
        at: Some(at),
    }
}

/// Converts a `ListOffsets` result.
pub(crate) fn offset_info(result: v1::ListOffsetsResult, at: Position) -> Result<OffsetInfo> {
    if let Some(error) = &result.error {
        return Err(ApiError::from_item(error).into());
    }
    Ok(OffsetInfo {
        partition: result.partition,
        offset: match at {
            Position::Offset(offset) => offset,
            _ => result.offset,
        },
        timestamp_ms: result.timestamp_ms,
        leader_epoch: result.leader_epoch,
    })
}
