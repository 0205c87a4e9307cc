//! What a topic has scheduled, for its page and for the HTTP API.

use serde_json::{Value, json};
use timberline_node::Overview;
use timberline_proto::v1::{DescribeDelaysRequest, DescribeDelaysResponse};

pub(crate) fn delays_json(delays: &DescribeDelaysResponse) -> Value {
    let source = delays.delay_topic.as_ref();
    let partitions = delays.partitions.iter().map(|at| {
        json!({
            "partition": at.partition,
            "waiting": at.waiting,
            "next_ms": at.next_ms,
            "overdue_ms": at.overdue_ms,
            "problem": Some(&at.problem).filter(|text| !text.is_empty()),
        })
    });
    let records = delays.records.iter().map(|at| json!({"partition": at.partition, "offset": at.offset, "deliver_at": at.deliver_at_ms}));
    json!({
        "delay_ms": delays.delay_ms,
        "withheld": delays.withheld,
        "delay_topic": source.map(|at| &at.name),
        "other_delay_topics": delays.other_delay_topics,
        "target": source.map(|at| &at.target),
        "max_delay_ms": source.map(|at| at.max_delay_ms),
        "paused": source.is_some_and(|at| at.is_paused),
        "waiting": delays.partitions.iter().map(|at| at.waiting).sum::<Option<i64>>().filter(|_| source.is_some() || delays.other_delay_topics.is_empty()),
        "partitions": Value::from_iter(partitions),
        "records": Value::from_iter(records),
    })
}

/// `None` if the topic has no delays, or the visitor may not describe it.
pub(super) async fn of_topic(cluster: &Overview, name: &str) -> Option<Value> {
    if !cluster.may(
        timberline_node::Operation::Describe,
        timberline_node::Resource::Topic(name),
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
    (delays.delay_ms > 0 || delays.delay_topic.is_some()).then(|| delays_json(&delays))
}
