//! Calls that consist of other calls, so that every interface shares their rules.
//!
//! A broker runs them in the caller's session.

mod backoff;
mod preview;
mod queue;

use std::time::Duration;

use futures::future::BoxFuture;

pub use self::preview::preview_topic_change;
pub use self::queue::{configure_queue, create_queue, loop_warning};
use crate::error::{ApiError, Reason};
use crate::v1;

/// The setting that names a queue's dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// The setting for a queue's number of attempts.
pub const ATTEMPTS: &str = "share.delivery.count.limit";
/// The setting for the delays between a queue's attempts.
pub const BACKOFF: &str = "share.retry.backoff.ms";
/// How long the search for one warning may take. An unavailable broker must not hold up a change.
const WARNING_TIMEOUT: Duration = Duration::from_secs(4);

/// Passes the list of [`Calls`] to a macro: the name, the service, the method and the messages of each.
#[macro_export]
macro_rules! with_procedure_calls {
    ($apply:ident) => {
        $apply! {
            "GetMetadata" metadata get_metadata(GetMetadataRequest) -> GetMetadataResponse;
            "CreateTopic" admin create_topic(CreateTopicRequest) -> CreateTopicResponse;
            "DescribeTopic" admin describe_topic(DescribeTopicRequest) -> DescribeTopicResponse;
            "DescribeConfig" admin describe_config(DescribeConfigRequest) -> DescribeConfigResponse;
            "DescribeGroup" group describe_group(DescribeGroupRequest) -> DescribeGroupResponse;
            "EnableDelays" delays enable_delays(EnableDelaysRequest) -> DelayTopic;
            "DescribeDelays" delays describe_delays(DescribeDelaysRequest) -> DescribeDelaysResponse;
            "ListQueues" queue list_queues(ListQueuesRequest) -> ListQueuesResponse;
            "DescribeQueue" queue describe_queue(DescribeQueueRequest) -> DescribeQueueResponse;
            "DescribeQueueConfig" queue describe_queue_config(DescribeQueueConfigRequest) -> DescribeConfigResponse;
            "AlterQueueConfig" queue alter_queue_config(AlterQueueConfigRequest) -> AlterQueueConfigResponse;
            "ResetQueue" queue reset_queue(ResetQueueRequest) -> ResetOffsetsResponse;
            "RedriveSelection" queue redrive_selection(RedriveSelectionRequest) -> RedriveQueueResponse;
        }
    };
}

macro_rules! declare {
    ($($name:literal $service:ident $method:ident($request:ident) -> $response:ident;)*) => {
        $(#[doc = $name]
        fn $method(&self, request: v1::$request) -> BoxFuture<'_, Result<v1::$response, ApiError>>;)*
    };
}

/// The calls of which procedures consist.
pub trait Calls: Sync {
    with_procedure_calls!(declare);

    /// False if `DescribeQueueConfig` is known to be denied. An attempt would be recorded as a denial.
    fn may_describe_settings(&self, queue: &str) -> bool;

    /// A topic's `retention.ms`, or the default if it is missing. `None` if it is unlimited or unknown.
    fn retention_ms(&self, topic: &str) -> Option<u64>;

    /// Whether the cluster has a default `cleanup.policy` for new topics.
    fn has_default_policy(&self) -> bool;

    /// Gives a queue Timberline's default back-off instead of Kafka's, if the caller may change the queue.
    fn mark_native<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<(), ApiError>>;

    /// The queues that have this dead-letter topic, with `None` for each that the caller may not see.
    fn dead_letter_sources<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Vec<Option<String>>>;
}

fn named(topic: &str) -> Option<v1::TopicRef> {
    Some(v1::TopicRef {
        r#ref: Some(v1::topic_ref::Ref::Name(topic.to_owned())),
    })
}

fn warning(message: String, advice: &str) -> v1::Warning {
    v1::Warning {
        message,
        advice: advice.to_owned(),
    }
}

/// Treats one kind of error as the absence of a result.
pub fn unless<T>(reason: Reason, result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if error.reason == Some(reason) => Ok(None),
        result => result.map(Some),
    }
}

/// The result of a call that only serves a warning, or an empty one.
async fn if_available<T: Default>(call: impl Future<Output = Result<T, ApiError>>) -> T {
    let result = tokio::time::timeout(WARNING_TIMEOUT, call).await;
    result.ok().and_then(Result::ok).unwrap_or_default()
}

async fn list_queues(calls: &(impl Calls + ?Sized)) -> Vec<v1::QueueSummary> {
    if_available(calls.list_queues(v1::ListQueuesRequest {}))
        .await
        .queues
}

async fn describe_delays(
    calls: &dyn Calls,
    topic: &str,
) -> Result<v1::DescribeDelaysResponse, ApiError> {
    calls
        .describe_delays(v1::DescribeDelaysRequest {
            topic: topic.to_owned(),
            max_records: 0,
        })
        .await
}

/// Empty if the caller may not describe them.
async fn queue_settings(
    calls: &(impl Calls + ?Sized),
    queue: &str,
) -> Result<Vec<v1::ConfigEntry>, ApiError> {
    if !calls.may_describe_settings(queue) {
        return Ok(Vec::new());
    }
    let request = v1::DescribeQueueConfigRequest {
        group_id: queue.to_owned(),
    };
    let settings = unless(
        Reason::PermissionDenied,
        calls.describe_queue_config(request).await,
    )?;
    Ok(settings.unwrap_or_default().entries)
}

fn dead_letter_topic(settings: &[v1::ConfigEntry]) -> Option<&str> {
    let entry = settings
        .iter()
        .find(|entry| entry.key == DEAD_LETTER_TOPIC)?;
    Some(entry.value.as_str()).filter(|name| !name.is_empty())
}

/// The error of a redrive for a consumer group whose dead-letter topic is unknown.
pub fn no_dead_letter_topic_of_group() -> ApiError {
    let message = "no member of the group has named a dead-letter topic that you may describe; members do that when they start, from feature level 22";
    ApiError::new(crate::error::Reason::InvalidConfig, message)
}
