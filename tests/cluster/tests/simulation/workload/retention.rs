//! Large records in a topic with a size limit, which is also trimmed, and finally expires.

use std::time::Duration;

use futures::future::select_all;
use timberline_client::Position;
use timberline_client::v1::TrimPartition;
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::{ListOffsetsItem, ListOffsetsRequest, list_offsets_item::At};
use timberline_test_cluster::{by_name, channel};
use tonic::transport::Channel;

use super::context::{Attempt, Context, Feature, ensure, pause, retry};
use super::history::{offset, read};

pub(super) const TOPIC: &str = "limited";
const VALUE_BYTES: usize = 100_000;
/// The limit in records.
const RETAINED: i64 = 20;

pub(super) async fn trim(
    context: &Context,
    topic: &str,
    before_offset: Option<i64>,
) -> Attempt<i64> {
    let targets = [TrimPartition {
        partition: 0,
        before_offset,
    }];
    Ok(context
        .admin
        .trim(topic, &targets, false)
        .await?
        .remove(0)
        .result()?)
}

/// Asks more often than a client would, to reach a new leader before it has committed an entry.
async fn check_next_leader(brokers: &[Channel], trimmed: i64) {
    let log_start = async |broker: &Channel| {
        let item = ListOffsetsItem {
            topic: Some(by_name(TOPIC)),
            partition: 0,
            at: Some(At::Earliest(true)),
        };
        loop {
            let request = ListOffsetsRequest {
                items: vec![item.clone()],
            };
            let response = ConsumerServiceClient::new(broker.clone())
                .list_offsets(request)
                .await;
            match response.map(|response| response.into_inner().results.remove(0)) {
                Ok(start) if start.error.is_none() => return start.offset,
                _ => pause(2..=2).await,
            }
        }
    };
    let (start, ..) = select_all(brokers.iter().map(|broker| Box::pin(log_start(broker)))).await;
    assert!(start >= trimmed, "the trim to {trimmed} is undone");
}

pub(super) async fn run(context: &Context) {
    let segment_records = rand::random_range(11..=30);
    let [segment_bytes, retention_bytes] =
        [segment_records, RETAINED].map(|records| (records * VALUE_BYTES as i64).to_string());
    context
        .create(
            TOPIC,
            1,
            &[
                ("segment.ms", "3600000"),
                ("segment.bytes", &segment_bytes),
                ("retention.bytes", &retention_bytes),
            ],
        )
        .await;
    let (producer, history) = (context.producer().await, context.history(TOPIC, 0));
    let channels = Vec::from_iter(context.addresses.iter().map(|address| channel(address)));
    let (mut requested, mut trimmed) = (0, 0);
    let log_start = async |requested: i64, trimmed: i64| {
        let start = offset(&context.client, TOPIC, 0, Position::Earliest).await;
        assert!(start >= trimmed, "the trim to {trimmed} is undone");
        // The limit also counts headers, which take less than one record.
        let start_max = requested.max(history.writes.borrow().len() as i64 - RETAINED + 1);
        history.start_max.set(start_max + 1);
        assert!(
            start <= start_max,
            "INV-17: retention has deleted the records from {start_max} to {start}"
        );
        start
    };
    while context.continues_after(0..=700).await {
        history.write(&producer, VALUE_BYTES).await;
        let start = log_start(requested, trimmed).await;
        if start < history.end() && rand::random_ratio(1, 10) {
            requested = requested.max(start + 1);
            trimmed = trim(context, TOPIC, Some(requested))
                .await
                .unwrap_or(trimmed);
            context.confirmed(3);
            // A leader that is cut off does not know of the trim.
            if !context.has(Feature::Partitions) {
                let _ = tokio::time::timeout(
                    Duration::from_secs(3),
                    check_next_leader(&channels, trimmed),
                )
                .await;
            }
        }
    }
    history
        .complete(async || history.write(&producer, VALUE_BYTES).await)
        .await;
    retry("retention deletes old segments", async || {
        let start = log_start(requested, trimmed).await;
        ensure(
            history.end() - start <= RETAINED + segment_records,
            (start, history.end()),
        )
    })
    .await;
    let mut records = read(&context.client, TOPIC, 0).await;
    let start = log_start(requested, trimmed).await;
    records.retain(|record| record.offset >= start);
    history.observe_from(start, &records);
    assert_eq!(start + records.len() as i64, history.end(), "INV-1");
    history.start_max.set(history.end());
    expire(context, history.end()).await;
}

/// Retention by time must delete every record, whatever the clocks have shown.
async fn expire(context: &Context, end: i64) {
    context.configure(TOPIC, "retention.ms", "1000").await;
    retry("all records expire", async || {
        let start = offset(&context.client, TOPIC, 0, Position::Earliest).await;
        ensure(start == end, (start, end))
    })
    .await;
    context.await_size_on_disk(TOPIC, VALUE_BYTES as u64).await;
}
