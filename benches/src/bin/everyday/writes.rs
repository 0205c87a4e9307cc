//! Rows that produce records and commit offsets.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use timberline_benches::random_bytes;
use timberline_client::{
    Codec, GroupOptions, OffsetCommit, ProducerOptions, ProducerRecord, TransactionOptions,
    TransactionalProducer,
};

use crate::trial::{Figure, Trial, small, unique};

const PARTITIONS: usize = 12;
pub(crate) const TRANSACTION_RECORDS: usize = 10;
pub(crate) const TRANSACTION_PARTITIONS: usize = 3;
const BULK_BYTES: usize = 400_000_000;

/// Each producer waits for one record before it sends the next.
pub(crate) async fn one_by_one(trial: &mut Trial, count: usize) -> Result<()> {
    let (topic, mut producers) = (trial.create(PARTITIONS).await?, Vec::new());
    for number in 0..count {
        let producer = trial.producer().await?;
        producer
            .send(small(&topic, number % PARTITIONS))
            .await?
            .await?;
        producers.push((producer, number % PARTITIONS));
    }
    let sent = trial.rate(&mut producers, async |_, (producer, partition)| {
        producer.send(small(&topic, *partition)).await?.await?;
        Ok(())
    });
    let sent = sent.await?;
    trial.verify(&topic, PARTITIONS, count + sent).await
}

/// Connects, writes one record and disconnects, as a script does.
pub(crate) async fn short_lived(trial: &mut Trial) -> Result<()> {
    let topic = trial.topic(1).await?;
    let cycle = async |trial: &Trial, (): &mut ()| {
        let producer = trial.producer().await?;
        producer.send(small(&topic, 0)).await?.await?;
        Ok(producer.close().await?)
    };
    let cycles = trial.rate(&mut [()], cycle).await?;
    trial.verify(&topic, 1, 1 + cycles).await
}

/// Consumers, each in its own group, wait for one commit after another.
pub(crate) async fn commits(trial: &mut Trial, count: usize) -> Result<()> {
    let (topic, mut consumers) = (trial.topic(1).await?, Vec::new());
    for _ in 0..count {
        let group = unique();
        let options = GroupOptions::new(&group).topics([&topic]).auto_commit(None);
        let mut consumer = trial.connect().await?.group_consumer(options).await?;
        consumer.recv().await?;
        consumers.push((consumer, group, 0));
    }
    // An offset must not exceed the partition's end, and an unchanged commit is not written.
    let committed = trial.rate(&mut consumers, async |_, (consumer, _, commits)| {
        *commits += 1;
        let mut commit = OffsetCommit::new(topic.as_str(), 0, 1);
        commit.metadata = commits.to_string();
        Ok(consumer.commit_offsets([commit]).await?)
    });
    committed.await?;
    for (consumer, group, commits) in consumers {
        let stored = trial.admin.group_offsets(&group, &[]).await?;
        ensure!(
            stored
                .iter()
                .any(|stored| stored.metadata == commits.to_string()),
            "the last commit is missing"
        );
        consumer.close().await?;
    }
    Ok(())
}

pub(crate) async fn transact(
    producer: &mut TransactionalProducer,
    topic: &str,
    commits: bool,
) -> Result<()> {
    let transaction = producer.transaction().await?;
    for number in 0..TRANSACTION_RECORDS {
        transaction
            .send(small(topic, number % TRANSACTION_PARTITIONS))
            .await?;
    }
    match commits {
        true => transaction.commit().await?,
        false => {
            transaction.flush().await?;
            transaction.abort().await?;
        }
    }
    Ok(())
}

/// Producers that have each committed one transaction.
pub(crate) async fn transactional(
    trial: &Trial,
    topic: &str,
    count: usize,
) -> Result<Vec<TransactionalProducer>> {
    let mut producers = Vec::new();
    for _ in 0..count {
        let client = trial.connect().await?;
        let mut producer = client
            .transactional_producer(unique(), TransactionOptions::default())
            .await?;
        transact(&mut producer, topic, true).await?;
        producers.push(producer);
    }
    Ok(producers)
}

pub(crate) async fn transactions(trial: &mut Trial, count: usize) -> Result<()> {
    let topic = trial.create(TRANSACTION_PARTITIONS).await?;
    let mut producers = transactional(trial, &topic, count).await?;
    let done = trial
        .rate(&mut producers, async |_, producer| {
            transact(producer, &topic, true).await
        })
        .await?;
    trial
        .read(&topic, (count + done) * TRANSACTION_RECORDS)
        .await
}

/// The records of a bulk load.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Values {
    /// 100 bytes, with 100,000 keys.
    Keyed,
    /// Events of about 250 bytes.
    Json(Codec),
    /// 500 kB.
    Large,
}

fn events() -> Vec<Bytes> {
    let mut random = StdRng::seed_from_u64(1);
    let event = |number: i64| {
        let (id, time) = (random.random::<u64>(), 1_800_000_000_000 + 7 * number);
        let kind = ["page_view", "add_to_cart", "checkout", "search"][random.random_range(0..4)];
        let (user, product) = (
            random.random_range(0..1_000_000),
            random.random_range(0..5000),
        );
        let amount = random.random_range(0.0..500.0);
        Bytes::from(format!(
            r#"{{"id":"{id:016x}","time":{time},"type":"{kind}","user":{{"id":{user},"country":"DE","plan":"standard"}},"url":"https://shop.example/products/{product}","agent":"Mozilla/5.0 (X11; Linux x86_64)","amount":{amount:.2},"currency":"EUR"}}"#
        ))
    };
    (0..20_000).map(event).collect()
}

/// Produces at full speed until the time is over or 400 MB are sent, and then consumes all of it.
pub(crate) async fn bulk(trial: &mut Trial, kind: Values) -> Result<()> {
    let (values, codec) = match kind {
        Values::Keyed => (vec![random_bytes(100, 0)], Codec::None),
        Values::Json(codec) => (events(), codec),
        Values::Large => (vec![random_bytes(500_000, 0)], Codec::None),
    };
    let topic: Arc<str> = trial.topic(PARTITIONS).await?.into();
    let options = ProducerOptions::default()
        .codec(codec)
        .linger(Duration::from_millis(5));
    let producer = trial.client.producer(options).await?;
    producer.prepare(&topic).await?;
    let (meter, mut sent) = (trial.start()?, 0);
    let limit = trial.scaled(BULK_BYTES) / values[0].len();
    while sent < limit && (sent % 64 != 0 || meter.began.elapsed() < trial.length) {
        let mut record =
            ProducerRecord::value(Arc::clone(&topic), values[sent % values.len()].clone());
        if kind == Values::Keyed {
            record = record.with_key((sent % 100_000).to_string());
        }
        drop(producer.send(record).await?);
        sent += 1;
    }
    producer.flush().await?;
    trial.report(meter, Figure::Rate(sent))?;

    let total = PARTITIONS + sent;
    trial.verify(&topic, PARTITIONS, total).await?;
    let meter = trial.start()?;
    trial.read(&topic, total).await?;
    trial.report(meter, Figure::Rate(total))
}
