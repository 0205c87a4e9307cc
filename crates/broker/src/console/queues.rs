//! Lists queues, and describes one.

use futures::{StreamExt, stream};
use serde_json::{Value, json};
use timberline_node::{Operation, Overview, Resource};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    ConfigSource, DescribeQueueConfigRequest, DescribeQueueRequest, DescribeQueueResponse,
    ListQueuesRequest, QueuePartition, QueueTotals,
};
use timberline_state::queues::settings::DEAD_LETTER_TOPIC;

use super::groups::explain;

/// Maximum number of queues in the list, and of partitions on a queue's page.
const LISTED_MAX: usize = 100;
const PARTITIONS_MAX: usize = 500;
/// The number of queues that are described at a time.
const CONCURRENCY: usize = 16;

pub(super) async fn describe(
    cluster: &Overview,
    group_id: String,
) -> Result<DescribeQueueResponse, ApiError> {
    cluster
        .call(DescribeQueueRequest {
            group_id,
            no_lag: false,
        })
        .await
}

fn summary(queue: &DescribeQueueResponse) -> Value {
    let partitions = || queue.partitions.iter();
    let sum = |value: fn(&QueuePartition) -> i64| partitions().map(value).sum::<i64>();
    let total = |value: fn(QueueTotals) -> i64| {
        partitions()
            .filter_map(|at| at.totals)
            .map(value)
            .sum::<i64>()
    };
    let mut topics: Vec<_> = partitions().map(|at| &at.topic).collect();
    topics.dedup();
    topics.truncate(LISTED_MAX);
    json!({
        "id": queue.group_id,
        "workers": queue.workers,
        "topics": topics,
        "lag": partitions().map(|at| at.lag).sum::<Option<i64>>().filter(|_| !topics.is_empty()),
        "lag_ms": partitions().filter_map(|at| at.oldest_ms).max(),
        "locked": sum(|at| at.locked),
        "retrying": sum(|at| at.retrying),
        "dead_letters_pending": sum(|at| at.dead_letters_pending),
        "accepted": total(|totals| totals.accepted),
        "dead_lettered": total(|totals| totals.dead_lettered),
        "dropped": total(|totals| totals.dropped),
        "lost": total(|totals| totals.lost),
        "discarded": total(|totals| totals.discarded),
        "awaiting_redrive": queue.awaiting_redrive,
        "shares_dead_letter_topic": queue.shares_dead_letter_topic,
    })
}

/// Lists the queues whose ID contains `filter`.
pub(super) async fn list(cluster: &Overview, filter: &str) -> Result<Value, ApiError> {
    let listed = cluster.call(ListQueuesRequest {}).await?;
    let mut errors: Vec<_> = listed
        .errors
        .into_iter()
        .map(|error| error.message)
        .collect();
    let ids = listed.queues.into_iter().map(|queue| queue.group_id);
    let mut ids: Vec<_> = ids.filter(|id| id.contains(filter)).collect();
    let found = ids.len();
    ids.truncate(LISTED_MAX);
    let described = stream::iter(ids)
        .map(|id| describe(cluster, id))
        .buffered(CONCURRENCY);
    let mut queues = Vec::new();
    for result in described.collect::<Vec<_>>().await {
        match result {
            Ok(queue) => queues.push(summary(&queue)),
            Err(error) if error.reason == Some(Reason::UnknownGroup) => {}
            Err(error) => errors.push(error.message),
        }
    }
    errors.dedup();
    Ok(json!({"me": cluster.me(), "queues": queues, "found": found, "errors": errors}))
}

pub(super) async fn details(cluster: &Overview, id: &str) -> Result<Value, ApiError> {
    let config = async {
        // A refusal would be audited at every update.
        match cluster.may(Operation::DescribeConfigs, Resource::Group(id)) {
            true => cluster
                .call(DescribeQueueConfigRequest {
                    group_id: id.to_owned(),
                })
                .await
                .ok(),
            false => None,
        }
    };
    let (queue, explanation, config) = tokio::join!(
        describe(cluster, id.to_owned()),
        explain(cluster, id),
        config
    );

    let (mut queue, entries) = (queue?, config.unwrap_or_default().entries);
    let mut page = summary(&queue);
    page["me"] = cluster.me().into();
    let may_read = |resource| cluster.may(Operation::Read, resource);
    let reads_a_topic = queue
        .partitions
        .iter()
        .any(|at| may_read(Resource::Topic(&at.topic)));
    page["may_change"] = (may_read(Resource::Group(id)) && reads_a_topic).into();
    page["explanation"] = explanation;
    page["partitions_count"] = queue.partitions.len().into();
    if queue.partitions.len() > PARTITIONS_MAX {
        queue.partitions.sort_by_key(|at| std::cmp::Reverse(at.lag));
    }
    let partitions = queue.partitions.into_iter().take(PARTITIONS_MAX).map(|at| {
        json!({
            "topic": at.topic,
            "partition": at.partition,
            "start": at.start_offset,
            "end": at.end_offset,
            "lag": at.lag,
            "lag_ms": at.oldest_ms,
            "locked": at.locked,
            "retrying": at.retrying,
            "limit": at.limit,
            "problem": at.error.map_or(at.problem, |error| error.message),
        })
    });
    page["partitions"] = partitions.collect();
    let dead_letters = entries.iter().find(|entry| entry.key == DEAD_LETTER_TOPIC);
    // The default topic is created for the first dead letter.
    let dead_letters = dead_letters.filter(|entry| {
        entry.source() == ConfigSource::Topic || cluster.table().topic_named(&entry.value).is_some()
    });
    page["dead_letter_topic"] = dead_letters.map_or("", |entry| &entry.value).into();
    let settings = entries.iter().map(|entry| {
        json!({"key": entry.key, "value": entry.value, "is_set": entry.source() == ConfigSource::Topic, "help": entry.documentation})
    });
    page["settings"] = settings.collect();
    Ok(page)
}
