//! Large records in a topic with a size limit, which is also trimmed.

use timberline_client::{Position, TrimTarget};

use super::context::{Attempt, Context, ensure, retry};
use super::history::{offset, read};

const TOPIC: &str = "limited";
const VALUE_BYTES: usize = 100_000;
/// The limit in records.
const RETAINED: i64 = 20;

pub(super) async fn trim(
    context: &Context,
    topic: &str,
    before_offset: Option<i64>,
) -> Attempt<i64> {
    let targets = [TrimTarget {
        partition: 0,
        before_offset,
    }];
    Ok(context
        .admin
        .trim(topic, &targets, false)
        .await?
        .remove(0)
        .result?)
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
    let (mut requested, mut trimmed) = (0, 0);
    let log_start = async |requested: i64| {
        let start = offset(&context.client, TOPIC, 0, Position::Earliest).await;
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
        let start = log_start(requested).await;
        if start < history.end() && rand::random_ratio(1, 10) {
            requested = requested.max(start + 1);
            trimmed = trim(context, TOPIC, Some(requested))
                .await
                .unwrap_or(trimmed);
        }
    }
    history
        .complete(async || history.write(&producer, VALUE_BYTES).await)
        .await;
    retry("retention deletes old segments", async || {
        let start = log_start(requested).await;
        assert!(start >= trimmed, "the trim to {trimmed} is lost");
        ensure(
            history.end() - start <= RETAINED + segment_records,
            (start, history.end()),
        )
    })
    .await;
    let mut records = read(&context.client, TOPIC, 0).await;
    let start = log_start(requested).await;
    records.retain(|record| record.offset >= start);
    history.observe_from(start, &records);
    assert_eq!(start + records.len() as i64, history.end(), "INV-1");
}
