//! Sets up, finds and describes delay topics, and authorizes their use.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use timberline_coordinators::delays::Delays;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_replication::partition::TopicHandle;
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_state::metadata::plan::{self, delay_topic_of, delay_topics_of, delivery_target};
use timberline_state::metadata::table::Topic;
use timberline_state::topic::config::TopicConfig;
use timberline_state::topic::delivery::{DAY_MS, DELAY, DELAY_MS_MAX, TARGET, target_of};

use super::queues::named;
use crate::session::{Operation, Resource, Session};

const SUFFIX: &str = "-delayed";
const MAX_DELAY_DEFAULT_MS: i64 = 30 * DAY_MS;
const LISTED_MAX: u32 = 1_000;
const RETENTION: &str = "retention.ms";

/// A topic and its delay topic. A delay topic is its own.
fn look_up(session: &Session, name: &str) -> Result<(Arc<Topic>, Option<Arc<Topic>>), ApiError> {
    let table = session.node.metadata.table();
    let topic =
        plan::resolve(&table, Some(&named(name))).map_err(|error| {
            match delay_topic_of(&table, name) {
                Some(source) => error.with("delay_partitions", source.partitions.len()),
                None => error,
            }
        })?;
    let source = target_of(&topic.config)
        .map(|_| topic)
        .or_else(|| delay_topic_of(&table, name));
    Ok((Arc::clone(topic), source.cloned()))
}

fn config_of(session: &Session, topic: &Topic) -> TopicConfig {
    TopicConfig::resolve(&topic.config, &session.node.metadata.defaults())
}

fn summary(session: &Session, source: &Topic) -> v1::DelayTopic {
    let settings = config_of(session, source).delivery;
    v1::DelayTopic {
        name: source.name.clone(),
        target: settings.target.unwrap_or_default(),
        max_delay_ms: settings.max_delay_ms,
        is_paused: settings.is_paused,
    }
}

pub(in crate::session) async fn find(
    session: &Session,
    request: v1::FindDelayTopicRequest,
) -> Result<v1::DelayTopic, ApiError> {
    let name = &request.topic;
    let find = || {
        let flaw = match look_up(session, name)? {
            (_, None)
                if delay_topics_of(&session.node.metadata.table(), name)
                    .next()
                    .is_some() =>
            {
                return Err(ApiError::invalid(
                    "topic",
                    format!(
                        "`{name}` has only a restored delay topic, or several paused ones; resume one by its name, see `timberline delay show {name}`"
                    ),
                ));
            }
            (_, None) => "has no delay topic",
            (topic, Some(source)) if source.partitions.len() < topic.partitions.len() => {
                "has more partitions than its delay topic, so keys would reach the wrong ones"
            }
            (_, Some(source)) => return Ok(summary(session, &source)),
        };
        Err(ApiError::invalid(
            "topic",
            format!(
                "`{name}` {flaw}; run `timberline delay enable {name}`, or PUT /topics/{name}/delays"
            ),
        ))
    };
    match find() {
        Err(_) => session
            .node
            .controller
            .await_current_metadata()
            .await
            .and_then(|()| find()),
        found => found,
    }
}

/// Consists of ordinary calls, which are authorized and audited.
pub(super) async fn enable(
    session: &Session,
    request: v1::EnableDelaysRequest,
) -> Result<v1::DelayTopic, ApiError> {
    if request
        .max_delay_ms
        .is_some_and(|ms| !(1_000..=DELAY_MS_MAX).contains(&ms))
    {
        return Err(ApiError::invalid(
            "max_delay_ms",
            "the longest delay must be from a second to ten years",
        ));
    }
    session.node.controller.await_current_metadata().await?;
    let (topic, source) = look_up(session, &request.topic)?;
    let partitions = topic.partitions.len() as i32;
    if let Some(source) = source {
        let target = target_of(&source.config).unwrap_or_default();
        let wanted = delivery_target(
            &session.node.metadata.table(),
            target,
            source.partitions.len(),
        )?
        .partitions
        .len();
        if source.partitions.len() < wanted {
            session
                .call(v1::AddPartitionsRequest {
                    topic: Some(named(&source.name)),
                    total: wanted as i32,
                    ..Default::default()
                })
                .await?;
        }
        if let Some(ms) = request.max_delay_ms {
            let changes = vec![v1::ConfigChange {
                key: RETENTION.to_owned(),
                value: Some(ms.to_string()),
            }];
            session
                .call(v1::AlterConfigRequest {
                    topic: Some(named(&source.name)),
                    changes,
                    ..Default::default()
                })
                .await?;
        }
    } else {
        let mut config = HashMap::from([
            (TARGET.to_owned(), topic.name.clone()),
            (
                RETENTION.to_owned(),
                request
                    .max_delay_ms
                    .unwrap_or(MAX_DELAY_DEFAULT_MS)
                    .to_string(),
            ),
        ]);
        // Records are checked against the target's limit, which may be raised later.
        let bytes_max = session.node.metadata.bounds.defaults.message_bytes_max;
        config.insert("max.message.bytes".to_owned(), bytes_max.to_string());
        let (name, replication_factor) = (
            format!("{}{SUFFIX}", topic.name),
            topic.min_replica_count() as i32,
        );
        let created = session
            .call(v1::CreateTopicRequest {
                name,
                partitions,
                replication_factor,
                config,
                ..Default::default()
            })
            .await;
        session.node.controller.await_current_metadata().await?;
        // Another caller may have been faster, or a restored delay topic may have the name.
        let has_source = delay_topics_of(&session.node.metadata.table(), &topic.name)
            .next()
            .is_some();
        match created {
            Err(error) if error.reason != Some(Reason::TopicExists) => return Err(error),
            Err(_) if !has_source => {
                let name = &topic.name;
                let (taken, _) = look_up(session, &format!("{name}{SUFFIX}"))?;
                let advice = match target_of(&taken.config) {
                    Some(_) => "It has another target, so".to_owned(),
                    None => format!(
                        "If its records were scheduled for `{name}`, set {TARGET}={name} on it again. Otherwise"
                    ),
                };
                return Err(ApiError::new(
                    Reason::TopicExists,
                    format!(
                        "`{name}{SUFFIX}` exists, but does not deliver to `{name}`. {advice} create the delay topic under another name: `timberline topic create NAME -p {partitions} -r {replication_factor} --config max.message.bytes={bytes_max} --config {TARGET}={name}`, and then repeat this call with the longest delay"
                    ),
                ));
            }
            _ => {}
        }
    }
    find(
        session,
        v1::FindDelayTopicRequest {
            topic: request.topic,
        },
    )
    .await
}

/// Gives a delay topic the new partitions of its target, so that keys keep reaching the right ones.
pub(super) async fn grow_with_target(session: &Session, name: &str) {
    let (node, Ok((target, Some(source)))) = (&session.node, look_up(session, name)) else {
        return;
    };
    if source.partitions.len() >= target.partitions.len() {
        return;
    }
    let live = node.topology.usable_brokers();
    let plan = |table: &_| {
        let source = plan::resolve(table, Some(&named(&source.name)))?;
        plan::more_partitions(
            table,
            source,
            target.partitions.len() as i32,
            &live,
            &node.metadata.bounds,
        )
    };
    match node.metadata.change("", plan).await {
        Ok(id) => node.controller.wait_for_leaders(id).await,
        Err(error) => {
            tracing::warn!(topic = source.name, %error, "could not add partitions to a delay topic")
        }
    }
}

pub(super) async fn describe(
    session: &Session,
    request: v1::DescribeDelaysRequest,
) -> Result<v1::DescribeDelaysResponse, ApiError> {
    session.confirm_metadata().await?;
    let (node, (topic, source)) = (&session.node, look_up(session, &request.topic)?);
    let mut response = v1::DescribeDelaysResponse::default();
    if let Some(source) = source {
        response = node
            .delays
            .status(&source, request.max_records.min(LISTED_MAX))
            .await;
        response.delay_topic = Some(summary(session, &source));
    }
    let shown = response.delay_topic.as_ref().map(|at| &at.name);
    response.other_delay_topics = delay_topics_of(&node.metadata.table(), &topic.name)
        .map(|at| at.name.clone())
        .filter(|name| Some(name) != shown)
        .collect();
    response.delay_ms = config_of(session, &topic).delivery.delay_ms;
    let query = |(partition, _)| PositionQuery {
        topic: topic.id,
        partition,
        age_of: Some(i64::MAX),
        time_ms: None,
        counts_aborted: true,
    };
    let queries = Vec::from_iter(
        topic
            .numbered()
            .filter(|_| response.delay_ms > 0)
            .map(query),
    );
    response.withheld = fetch_positions(&node.replicas, &queries)
        .await
        .into_iter()
        .map(|position| Some(position.ok()?.withheld))
        .sum();
    Ok(response)
}

/// Says which records of these topics a group cannot read yet, for `group explain`.
pub(super) async fn notes(session: &Session, topics: &BTreeSet<String>) -> Vec<String> {
    const TOPICS_MAX: usize = 10;
    let delayed = BTreeSet::from_iter(session.node.metadata.table().topics().filter_map(|topic| {
        let name = target_of(&topic.config).or(topic.config.get(DELAY).map(|_| &*topic.name))?;
        topics.get(name)
    }));
    let calls = delayed
        .into_iter()
        .take(TOPICS_MAX)
        .map(|topic| notes_on(session, topic));
    futures::future::join_all(calls).await.concat()
}

async fn notes_on(session: &Session, topic: &str) -> Vec<String> {
    let request = v1::DescribeDelaysRequest {
        topic: topic.to_owned(),
        max_records: 0,
    };
    let (found, mut notes) = (
        describe(session, request).await.unwrap_or_default(),
        Vec::new(),
    );
    let waiting: i64 = found.partitions.iter().filter_map(|at| at.waiting).sum();
    if let Some(at) = found.partitions.iter().find(|at| !at.problem.is_empty()) {
        notes.push(format!("Delayed records may not be reaching {topic}/{}: {}. See `timberline delay show {topic}`.", at.partition, at.problem));
    } else if waiting > 0 {
        notes.push(format!(
            "{waiting} record(s) are scheduled for {topic}, and do not count as lag."
        ));
    }
    if found.delay_ms > 0 {
        notes.push(format!("{topic} has {DELAY}={}, so newer records do not count as lag, and a record counts as written when it is released.", found.delay_ms));
    }
    notes
}

impl Session {
    /// Authorizes a setting that makes a topic deliver to another. It moves the existing records, and
    /// attracts the delayed records of the target's other producers.
    pub(super) fn allow_delivery(
        &self,
        source: Resource<'_>,
        target: Option<&String>,
    ) -> Result<(), ApiError> {
        let Some(target) = target.filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        self.allow(Operation::Read, source)?;
        self.allow(Operation::Write, Resource::Topic(target))?;
        self.allow(Operation::AlterConfigs, Resource::Topic(target))
    }

    /// The target of a delay topic to which the caller writes, or `None` for another topic.
    ///
    /// # Errors
    /// The caller may not write to the target, or the target cannot receive records.
    pub(in crate::session) fn target_of(
        &self,
        topic: &TopicHandle,
    ) -> Result<Option<Arc<TopicHandle>>, ApiError> {
        let config = topic.config.load();
        let Some(name) = &config.delivery.target else {
            return Ok(None);
        };
        self.allow(Operation::Write, Resource::Topic(name))?;
        let partitions = topic.partition_count();
        delivery_target(&self.node.metadata.table(), name, partitions)
            .map_err(|error| Delays::rejection(error.message).with_field("topic"))?;
        self.node.directory.resolve(Some(&named(name))).map(Some)
    }
}
