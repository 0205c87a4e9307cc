//! Numbered records, and reading those that transactions have committed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use timberline_client::{Client, Consumer, ConsumerOptions, Isolation, Position};

use super::tail::ends_of;
use crate::error::{Error, Result};

/// How long a transaction may stay open, or a read may wait, before the drill gives up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Encodes a record value: a unique number followed by the source record's number.
pub(super) fn value(number: u64, source: u64) -> Vec<u8> {
    [number.to_be_bytes(), source.to_be_bytes()].concat()
}

pub(super) fn numbers(value: &[u8]) -> Option<(u64, u64)> {
    let number = |at: usize| Some(u64::from_be_bytes(value.get(at..at + 8)?.try_into().ok()?));
    Some((number(0)?, number(8)?))
}

pub(super) fn committed() -> ConsumerOptions {
    ConsumerOptions::default().isolation(Isolation::ReadCommitted)
}

async fn consumer(client: &Client, topic: &str, partitions: i32) -> Result<Consumer> {
    let mut consumer = client.consumer(committed()).await?;
    for partition in 0..partitions {
        consumer
            .assign(topic, partition, Position::Earliest)
            .await?;
    }
    Ok(consumer)
}

/// Returns the end offsets of all partitions once none has an open transaction.
async fn ends(client: &Client, topic: &str, partitions: i32) -> Result<Vec<i64>> {
    let until = Instant::now() + TIMEOUT;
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

/// All committed records of a topic, by partition.
pub(super) async fn read_back(
    client: &Client,
    topic: &str,
    partitions: i32,
) -> Result<BTreeMap<i32, Vec<(u64, u64)>>> {
    read_to(client, topic, &ends(client, topic, partitions).await?).await
}

/// The committed records of a topic up to these offsets, by partition.
pub(super) async fn read_to(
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
        let next = tokio::time::timeout(TIMEOUT, consumer.recv_batch()).await;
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
