//! What a topic has scheduled, for its page.

use serde_json::Value;
use timberline_json as json;
use timberline_proto::v1::DescribeDelaysRequest;
use timberline_service::Overview;

/// `None` if the topic has no delays, or the visitor may not describe it.
pub(super) async fn of_topic(cluster: &Overview, name: &str) -> Option<Value> {
    if !cluster.may(
        timberline_service::Operation::Describe,
        timberline_service::Resource::Topic(name),
    ) {
        return None;
    }
    let delays = cluster
        .call(DescribeDelaysRequest {
            topic: name.to_owned(),
            max_records: 10,
        })
        .await
        .ok()?;
    (delays.delay_ms > 0 || delays.delay_topic.is_some()).then(|| json::of(&delays))
}
