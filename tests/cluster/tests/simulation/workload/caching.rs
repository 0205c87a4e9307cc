//! A topic with write caching. An acknowledged record is lost only if a leader has reported that, and what a
//! consumer has read is never withdrawn.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::join_all;
use timberline_client::ProducerRecord;
use timberline_runtime::RarePath;
use timberline_test_cluster::simulation::{durable_offset, elapsed, possible_losses};

use super::context::{Context, assert_explained, ensure, pick, retry};
use super::events::follow;
use super::history::value;

const TOPIC: &str = "metrics";

#[derive(Debug)]
struct Acknowledged {
    number: usize,
    offset: i64,
    sent_at: Duration,
}

pub(super) async fn run(context: &Context) {
    context.create(TOPIC, 1, &[("write.caching", "true")]).await;
    let (history, topic) = (context.history(TOPIC, 0), context.topic_id(TOPIC));
    let (producer, acknowledged) = (context.producer().await, RefCell::new(Vec::new()));
    let write = async || {
        let (number, sent_at) = (history.next_number(), elapsed());
        let record = ProducerRecord::value(TOPIC, value(number, pick(&[8, 500, 5000])));
        let written = async { producer.send(record).await?.await }.await;
        let offset = written
            .inspect_err(|error| assert_explained(error))
            .ok()?
            .offset;
        if offset >= durable_offset(topic, 0) {
            RarePath::CachedAcknowledgement.reach();
            context.confirmed(20);
        }
        acknowledged.borrow_mut().push(Acknowledged {
            number,
            offset,
            sent_at,
        });
        Some(offset)
    };
    let produce = async {
        while context.continues_after(0..=300).await {
            for _ in 0..pick(&[1, 1, 6]) {
                join_all((0..rand::random_range(1..=3)).map(|_| write())).await;
            }
            if rand::random_ratio(1, 40) {
                context
                    .configure(TOPIC, "write.caching", pick(&["false", "true", "true"]))
                    .await;
            }
        }
        retry("the last record is synced", async || {
            let offset = write().await.ok_or("the write has failed")?;
            tokio::time::sleep(Duration::from_millis(500)).await;
            ensure(offset < durable_offset(topic, 0), offset)
        })
        .await;
        history.is_complete.set(true);
    };
    tokio::join!(produce, follow(context, history));

    history.check(&context.client).await;
    let losses = possible_losses(topic, 0);
    assert!(
        losses.is_empty() || context.may_lose_power.len() * 2 > context.replicas,
        "a loss is reported although only {:?} may have lost power: {losses:?}",
        context.may_lose_power
    );
    for record in acknowledged.borrow().iter() {
        let stored = history.writes.borrow()[record.number]
            .seen
            .map(|(_, offset)| offset);
        let is_reported = || {
            losses
                .iter()
                .any(|(at, from)| *at >= record.sent_at && *from <= record.offset)
        };
        assert!(
            stored == Some(record.offset) || stored.is_none() && is_reported(),
            "INV-1: {record:?} of {history} is at {stored:?}; the reported losses are {losses:?}"
        );
    }
}
