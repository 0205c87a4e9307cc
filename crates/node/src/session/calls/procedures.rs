//! Calls that consist of ordinary calls, each of which is authorized and audited.

use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::procedures::{self, Calls};
use timberline_proto::v1;
use timberline_state::metadata::plan;
use timberline_state::topic::config::TopicConfig;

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
                TopicConfig::resolve(&Default::default(), &self.node.metadata.bounds.defaults)
                    .retention_ms
            }
        };
        retention_ms.filter(|_| self.may(Operation::Describe, Resource::Topic(topic)))
    }

    fn dead_letter_sources<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Vec<Option<String>>> {
        let mut queues = Vec::from_iter(self.node.metadata.table().configured_groups().cloned());
        queues
            .retain(|queue| self.queue_settings(queue).dead_letter_topic.as_deref() == Some(topic));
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
    let precondition =
        plan::resolve(&session.node.metadata.table(), Some(&named(&request.topic)))?.precondition();
    let preview = Box::pin(procedures::preview_topic_change(session, request)).await?;
    Ok(v1::TopicPreview {
        precondition,
        ..preview
    })
}
