//! Shows what a restore will do.

use std::time::Duration;

use serde_json::{Value, json};
use timberline_client::is_internal_topic;
use timberline_client::v1::RestorePlan;
use timberline_json as json;

use super::point_name;
use crate::output::{columns, key_values, printable};
use crate::values::{count, show_duration, show_size, show_time};

pub(super) fn value(plan: &RestorePlan) -> Value {
    let point = plan.point();
    let more =
        json!({"dry_run": true, "verified_ms": point.verified_ms, "damaged": point.is_damaged()});
    json::merged(more, json::of(plan))
}

pub(super) fn notes(plan: &RestorePlan) -> String {
    let lines = plan
        .notes
        .iter()
        .map(|note| format!("note: {}\n", printable(note)));
    lines.collect()
}

pub(super) fn table(plan: &RestorePlan) -> String {
    let age = Duration::from_secs(plan.age_ms.max(0).unsigned_abs() / 1000);
    let mut head = vec![
        ("point", point_name(plan.point())),
        ("age", show_duration(age)),
        ("cluster", plan.source_cluster_id.clone()),
    ];
    head.extend(
        plan.point()
            .verified_ms
            .map(|ms| ("verified", show_time(ms))),
    );
    let (internal, topics): (Vec<_>, Vec<_>) =
        (plan.topics.iter()).partition(|topic| is_internal_topic(&topic.name));
    let mut contents = vec![count(topics.len(), "topic")];
    contents
        .extend((!internal.is_empty()).then(|| "the positions of groups and queues".to_owned()));
    for (number, noun) in [
        (plan.users, "user"),
        (plan.acls, "ACL"),
        (plan.quotas, "quota"),
    ] {
        contents.extend((number > 0).then(|| count(number, noun)));
    }
    head.push(("restores", contents.join(", ")));
    let rows = topics.iter().map(|topic| {
        vec![
            topic.name.clone(),
            topic.partitions.to_string(),
            topic.replication_factor.to_string(),
            topic.offsets.to_string(),
            show_size(topic.bytes),
        ]
    });
    let headers = ["TOPIC", "PARTITIONS", "REPLICAS", "OFFSETS", "SIZE"];
    let mut text = key_values(&head);
    if !topics.is_empty() {
        text += &format!("\n{}", columns(&headers, &headers[1..], rows.collect()));
    }
    format!("{text}\n{}", notes(plan))
}
