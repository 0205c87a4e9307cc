//! Describes topics, reads their records, and sets up their delays.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, list_offsets_item::At};
use tokio::time::{Instant, sleep};

use super::limits::{RETRY_INTERVAL, WAIT_MS_MAX, may_pass, retrying};
use super::output::{Output, memory_of, with_records};
use super::response::{Reply, Result, invalid, ok};
use super::time::duration_ms;
use super::{Call, named};
use crate::console::number;

pub(super) async fn list(call: &Call<'_>) -> Result<Reply> {
    let listed = call.session.call(v1::ListTopicsRequest::default()).await?;
    ok(&Vec::from_iter(
        listed.topics.into_iter().map(|topic| topic.name),
    ))
}

fn partitions_json(topic: Option<v1::TopicInfo>) -> Value {
    let of_one = |at: &v1::PartitionInfo| {
        let replicas = at.replicas.iter().map(|id| json!({"broker": id, "leader": at.leader_id == Some(*id), "in_sync": at.in_sync.contains(id)}));
        json!({"partition": at.partition, "leader": at.leader_id.unwrap_or(-1), "replicas": Value::from_iter(replicas)})
    };
    topic
        .unwrap_or_default()
        .partitions
        .iter()
        .map(of_one)
        .collect()
}

pub(super) async fn describe(call: &Call<'_>, name: &str) -> Result<Reply> {
    let found = call
        .session
        .call(v1::DescribeTopicRequest { topic: named(name) })
        .await?;
    let configs = found.config.into_iter();
    let configs = Value::from_iter(configs.map(|entry| (entry.key, entry.value)));
    ok(&json!({"name": name, "configs": configs, "partitions": partitions_json(found.topic)}))
}

pub(super) async fn partitions(call: &Call<'_>, name: &str, only: Option<i32>) -> Result<Reply> {
    let all = partitions_json(
        call.session
            .call(v1::DescribeTopicRequest { topic: named(name) })
            .await?
            .topic,
    );
    let selected = only.map_or(Some(&all), |number| all.get(usize::try_from(number).ok()?));
    ok(selected.ok_or_else(|| Reply::error(40402, "the topic has no such partition"))?)
}

async fn offset_at(call: &Call<'_>, topic: &str, partition: i32, at: At) -> Result<i64, ApiError> {
    retrying(|| async {
        let items = vec![v1::ListOffsetsItem {
            topic: named(topic),
            partition,
            at: Some(at),
        }];
        let result = call
            .session
            .call(v1::ListOffsetsRequest { items })
            .await?
            .results
            .pop()
            .ok_or_else(|| ApiError::new(Reason::Internal, "the response contains no result"))?;
        result
            .error
            .map_or(Ok(result.offset), |error| Err(ApiError::from_item(&error)))
    })
    .await
}

pub(super) async fn read(call: &Call<'_>, topic: &str, partition: i32) -> Result<Reply> {
    let query = &call.query;
    query.allow_only(&["offset", "max_records", "max_bytes", "wait_ms", "isolation"])?;
    let wait_ms = query.bounded("wait_ms", 0, 0, WAIT_MS_MAX)?;
    let (isolation, end) = match query.text("isolation") {
        Some("read_uncommitted") => (v1::Isolation::ReadUncommitted, At::Latest(true)),
        None | Some("read_committed") => (v1::Isolation::ReadCommitted, At::Stable(true)),
        Some(_) => {
            return Err(invalid(
                "`isolation` must be read_committed or read_uncommitted",
            ));
        }
    };
    let request = v1::FetchOnceRequest {
        topic: named(topic),
        partition,
        max_records: query.bounded("max_records", 100, 1, 10_000)?,
        max_bytes: query.bounded("max_bytes", 1 << 20, 1, 3 << 20)?.into(),
        max_wait_ms: 0,
        include_withheld: false,
        isolation: isolation.into(),
        offset: match query.text("offset") {
            None | Some("earliest") => {
                offset_at(call, topic, partition, At::Earliest(true)).await?
            }
            Some("latest") => offset_at(call, topic, partition, end).await?,
            Some(text) => number("offset", text)?,
        },
    };
    let _permit = call.limits.poll(wait_ms)?;
    let deadline = Instant::now() + Duration::from_millis(wait_ms as u64);
    let page = match (
        fetch(call, request.clone(), deadline).await,
        query.text("offset"),
    ) {
        // Retention has just moved the start.
        (Err(error), None | Some("earliest")) if error.reason == Some(Reason::OffsetOutOfRange) => {
            let offset = offset_at(call, topic, partition, At::Earliest(true)).await?;
            fetch(call, v1::FetchOnceRequest { offset, ..request }, deadline).await?
        }
        (page, _) => page?,
    };
    let _memory = call
        .limits
        .reserve(page.records.iter().map(memory_of).sum())?;
    let ends = json!({
        "next_offset": page.next_offset,
        "log_start_offset": page.log_start_offset,
        "high_watermark": page.high_watermark,
        "awaits_transaction": page.awaits_transaction,
    });
    let position = json!({"topic": topic, "partition": partition});
    with_records(
        call.limits,
        page.records
            .into_iter()
            .map(move |record| Output(position.clone(), record)),
        ends,
    )
    .await
}

/// Polls at intervals if the wait cannot be forwarded to the leader.
async fn fetch(
    call: &Call<'_>,
    mut request: v1::FetchOnceRequest,
    deadline: Instant,
) -> Result<v1::FetchOnceResponse, ApiError> {
    loop {
        let max_wait_ms = deadline
            .saturating_duration_since(Instant::now())
            .as_millis() as i64;
        let page = match call
            .session
            .call(v1::FetchOnceRequest {
                max_wait_ms,
                ..request.clone()
            })
            .await
        {
            Err(error) if may_pass(&error) => {
                sleep(RETRY_INTERVAL).await;
                retrying(|| call.session.call(request.clone())).await?
            }
            page => page?,
        };
        if !page.records.is_empty() || max_wait_ms == 0 {
            return Ok(page);
        }
        request.offset = page.next_offset;
    }
}

pub(super) async fn describe_delays(call: &Call<'_>, topic: &str) -> Result<Reply> {
    call.query.allow_only(&["max_records"])?;
    let max_records = call
        .query
        .bounded("max_records", 10, 0, 1_000)?
        .unsigned_abs();
    ok(&timberline_json::of(
        &call
            .session
            .call(v1::DescribeDelaysRequest {
                topic: topic.to_owned(),
                max_records,
            })
            .await?,
    ))
}

pub(super) async fn enable_delays(call: &Call<'_>, topic: &str) -> Result<Reply> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Options {
        max_delay: Option<String>,
    }

    let max_delay_ms = call
        .options::<Options>()?
        .max_delay
        .as_deref()
        .map(duration_ms)
        .transpose()
        .map_err(invalid)?;
    let found = call
        .session
        .call(v1::EnableDelaysRequest {
            topic: topic.to_owned(),
            max_delay_ms,
        })
        .await?;
    ok(
        &json!({"delay_topic": found.name, "max_delay_ms": found.max_delay_ms, "paused": found.is_paused}),
    )
}
