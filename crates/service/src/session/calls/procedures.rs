//! Calls that consist of ordinary calls, each of which is authorized and audited.

use futures::future::BoxFuture;
use timberline_coordinators::queues::defaults::set_native;
use timberline_proto::error::ApiError;
use timberline_proto::procedures::{self, Calls};
use timberline_proto::v1;
use timberline_state::metadata::plan;
use timberline_state::topic::config::{CLEANUP_POLICY, Explicit, TopicConfig, is_compact_policy};

use super::effects;
use super::queues::named;
use crate::session::{Call, Operation, Resource, Session};

/// Each topic takes several calls.
const QUEUE_TOPICS_MAX: usize = 1000;

macro_rules! in_session {
    ($($name:literal $service:ident $method:ident($request:ident) -> $response:ident;)*) => {
        $(fn $method(&self, request: v1::$request) -> BoxFuture<'_, Result<v1::$response, ApiError>> {
            request.call_boxed(self)
        })*
    };
}

impl Calls for Session {
    timberline_proto::with_procedure_calls!(in_session);

    fn may_describe_settings(&self, queue: &str) -> bool {
        self.may(Operation::DescribeConfigs, Resource::Group(queue))
    }

    fn retention_ms(&self, topic: &str) -> Option<u64> {
        let retention_ms = match self.node.directory.by_name(topic) {
            Some(topic) => topic.config.load().retention_ms,
            None => {
                TopicConfig::resolve(&Default::default(), &self.node.metadata.defaults())
                    .retention_ms
            }
        };
        retention_ms.filter(|_| self.may(Operation::Describe, Resource::Topic(topic)))
    }

    fn has_default_policy(&self) -> bool {
        (self.node.metadata.defaults().values).contains_key(CLEANUP_POLICY)
    }

    fn mark_native<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let may = |operation| self.may(operation, Resource::Group(queue));
            match may(Operation::Read) || may(Operation::AlterConfigs) {
                true => set_native(&self.node.controller, queue, true).await,
                false => Ok(()),
            }
        })
    }

    fn dead_letter_sources<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Vec<Option<String>>> {
        let queues = {
            let table = self.node.metadata.table();
            Vec::from_iter(table.dead_letter_queues_of(topic).into_iter().cloned())
        };
        let visible = queues
            .into_iter()
            .map(|queue| self.may_describe_settings(&queue).then_some(queue));
        Box::pin(std::future::ready(visible.collect()))
    }
}

pub(super) async fn create_queue(
    session: &Session,
    request: v1::CreateQueueRequest,
) -> Result<v1::QueueSetup, ApiError> {
    if request.topics.len() > QUEUE_TOPICS_MAX {
        return Err(ApiError::invalid(
            "topics",
            format!("a request can name at most {QUEUE_TOPICS_MAX} topics"),
        ));
    }
    for topic in &request.topics {
        timberline_state::topic::name::check(topic)?;
    }
    Box::pin(procedures::create_queue(session, request)).await
}

pub(super) async fn configure_queue(
    session: &Session,
    request: v1::ConfigureQueueRequest,
) -> Result<v1::QueueSetup, ApiError> {
    Box::pin(procedures::configure_queue(session, request)).await
}

pub(super) async fn preview(
    session: &Session,
    request: v1::PreviewTopicChangeRequest,
) -> Result<v1::TopicPreview, ApiError> {
    let operation = match request.changes.is_empty() {
        true => Operation::Describe,
        false => Operation::DescribeConfigs,
    };
    session.allow(operation, Resource::Topic(&request.topic))?;
    for change in &request.changes {
        timberline_state::topic::config::key(&change.key)?;
    }
    session.confirm_metadata().await?;
    // Taken first, so that a change during the preview makes it out of date.
    let topic =
        plan::resolve(&session.node.metadata.table(), Some(&named(&request.topic)))?.clone();
    let mut changed = topic.config.clone();
    for v1::ConfigChange { key, value } in request.changes.iter().cloned() {
        match value {
            Some(value) => changed.insert(key, value),
            None => changed.remove(&key),
        };
    }
    let defaults = session.node.metadata.defaults();
    let [before, after] = [&topic.config, &changed].map(|at| TopicConfig::resolve(at, &defaults));
    let mut all = effects::of_settings(&topic, &before, &after);
    all.extend(effects::of_new_partitions(&topic, &after).filter(|_| request.add_partitions));
    let mut messages = Vec::from_iter(all.iter().map(|effect| effect.message.clone()));
    let limits =
        |config: &Explicit| ["retention.ms", "retention.bytes"].map(|key| config.get(key).cloned());
    let only_compacts = (changed.iter()).any(|(key, value)| is_compact_policy(key, value));
    if only_compacts && limits(&changed) != limits(&topic.config) {
        messages.push(format!(
            "retention does not apply to {}, which is compacted; to delete old records too, set cleanup.policy=compact,delete",
            topic.name
        ));
    }
    let all = [(&*topic, all)];
    let is_harmless = effects::harmful(&session.node.replicas, &all)
        .await
        .is_empty();
    let is_destructive = !is_harmless || request.deleted_topics.contains(&topic.name);
    let mut preview = Box::pin(procedures::preview_topic_change(session, request)).await?;
    (preview.warnings).splice(..0, messages.into_iter().map(effects::warning));
    Ok(v1::TopicPreview {
        precondition: topic.precondition(),
        is_destructive: Some(is_destructive),
        ..preview
    })
}
