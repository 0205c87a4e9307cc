//! Read-committed consumers that run during and after the drill.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_client::{Client, Consumer, ConsumerOptions, Isolation, Position};
use tokio::sync::watch;

use super::load::numbers;
use super::{COMMIT_GAP_TIMEOUT, Shared, WRITTEN};
use crate::drill::tail::ends_of;
use crate::error::{Error, Result};
use crate::history::LiveRead;

pub(in crate::drill) fn committed() -> ConsumerOptions {
    ConsumerOptions::default().isolation(Isolation::ReadCommitted)
}

pub(super) async fn consumer(client: &Client, topic: &str, partitions: i32) -> Result<Consumer> {
    let mut consumer = client.consumer(committed()).await?;
    for partition in 0..partitions {
        consumer
            .assign(topic, partition, Position::Earliest)
            .await?;
    }
    Ok(consumer)
}

/// Returns the end offsets of all partitions once none has an open transaction.
pub(super) async fn ends(client: &Client, topic: &str, partitions: i32) -> Result<Vec<i64>> {
    let until = Instant::now() + COMMIT_GAP_TIMEOUT;
    loop {
        let admin = client.admin();
        let listed = admin.list_transactions("", Some(Duration::ZERO)).await?;
        if listed.transactions.is_empty() && listed.errors.is_empty() {
            break;
        }
        if Instant::now() > until {
            let message = format!("transactions are still open: {:?}", listed.transactions);
            return Err(Error::Invalid(message));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ends_of(client, topic, partitions as usize).await
}

fn is_read(consumer: &Consumer, topic: &str, ends: &[i64]) -> bool {
    let mut ends = (0i32..).zip(ends);
    ends.all(|(partition, end)| consumer.position(topic, partition) >= Some(*end))
}

/// Tails the topic until the end offsets are supplied and reached.
pub(super) async fn tail(
    mut consumer: Consumer,
    mut ends: watch::Receiver<Option<Vec<i64>>>,
    shared: Arc<Shared>,
) -> Result<Vec<LiveRead>> {
    let mut read = Vec::new();
    loop {
        let known = ends.borrow_and_update().clone();
        if known.is_some_and(|ends| is_read(&consumer, WRITTEN, &ends)) {
            return Ok(read);
        }
        let batch = tokio::select! {
            batch = consumer.recv_batch() => batch?,
            _ = ends.changed() => continue,
        };
        let at = shared.now();
        for record in batch.records() {
            let record = record?;
            let value = record.value.as_deref().and_then(numbers);
            read.extend(value.map(|(value, _)| LiveRead {
                partition: batch.partition().unsigned_abs(),
                value,
                at,
            }));
        }
    }
}

/// All committed records of a topic, by partition.
pub(in crate::drill) async fn read_back(
    client: &Client,
    topic: &str,
    partitions: i32,
) -> Result<BTreeMap<i32, Vec<(u64, u64)>>> {
    read_to(client, topic, &ends(client, topic, partitions).await?).await
}

/// The committed records of a topic up to these offsets, by partition.
pub(in crate::drill) async fn read_to(
    client: &Client,
    topic: &str,
    ends: &[i64],
) -> Result<BTreeMap<i32, Vec<(u64, u64)>>> {
    let partitions = ends.len() as i32;
    let mut consumer = consumer(client, topic, partitions).await?;
    let mut read: BTreeMap<i32, Vec<(u64, u64)>> = (0..partitions)
        .map(|partition| (partition, Vec::new()))
        .collect();
    while !is_read(&consumer, topic, ends) {
        let next = tokio::time::timeout(COMMIT_GAP_TIMEOUT, consumer.recv_batch()).await;
        let batch =
            next.map_err(|_| Error::Invalid(format!("cannot read {topic} to its end")))??;
        for record in batch.records() {
            let record = record?;
            let value = record.value.as_deref().and_then(numbers);
            read.entry(batch.partition()).or_default().extend(value);
        }
    }
    Ok(read)
}
