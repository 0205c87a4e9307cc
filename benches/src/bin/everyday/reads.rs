//! Rows that consume records and look up offsets.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use timberline_benches::{now_ms, random_bytes};
use timberline_client::{
    Consumer, GroupOptions, Position, ProducerOptions, ProducerRecord, QueueOptions,
};

use crate::trial::{Figure, Trial, small, unique};
use crate::writes::{TRANSACTION_PARTITIONS, TRANSACTION_RECORDS, transact, transactional};

const TAIL_PARTITIONS: usize = 3;
const TAIL_INTERVAL: Duration = Duration::from_millis(10);
const HISTORY_PARTITIONS: usize = 12;

/// Measures from connecting the first consumer of a group until it has a record.
pub(crate) async fn first_record(trial: &mut Trial) -> Result<()> {
    let (topic, meter) = (trial.topic(3).await?, trial.start()?);
    while meter.began.elapsed() < trial.length / 2 {
        let (began, options) = (Instant::now(), GroupOptions::new(unique()).topics([&topic]));
        let mut consumer = trial.connect().await?.group_consumer(options).await?;
        consumer.recv().await?;
        meter.observe(began.elapsed());
        consumer.close().await?;
    }
    trial.report(meter, Figure::Median)
}

/// Sends 100 records a second, and measures the time from sending a record to each delivery.
pub(crate) async fn tail(trial: &mut Trial, consumers: usize) -> Result<()> {
    let (topic, producer) = (trial.topic(TAIL_PARTITIONS).await?, trial.producer().await?);
    producer.prepare(&topic).await?;
    let mut consumers = try_join_all((0..consumers).map(|_| trial.consumer(&topic))).await?;
    for consumer in &mut consumers {
        for _ in 0..TAIL_PARTITIONS {
            consumer.recv().await?;
        }
    }
    let (meter, count) = (
        trial.start()?,
        trial.length.div_duration_f64(TAIL_INTERVAL) as usize,
    );
    let send = async {
        let mut ticks = tokio::time::interval(TAIL_INTERVAL);
        for number in 0..count {
            ticks.tick().await;
            let sent_ns = meter.began.elapsed().as_nanos() as u64;
            let record =
                small(&topic, number % TAIL_PARTITIONS).with_key(sent_ns.to_be_bytes().to_vec());
            drop(producer.send(record).await?);
        }
        anyhow::Ok(producer.flush().await?)
    };
    let receive = async |consumer: &mut Consumer| {
        for _ in 0..count {
            let key = consumer.recv().await?.key.context("a record has no key")?;
            let sent = Duration::from_nanos(u64::from_be_bytes(key[..].try_into()?));
            meter.observe(meter.began.elapsed() - sent);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(send, try_join_all(consumers.iter_mut().map(receive)))?;
    trial.report(meter, Figure::Median)
}

/// Ten workers accept 150,000 records, which are produced in batches of 16 KiB meanwhile.
pub(crate) async fn queue(trial: &mut Trial) -> Result<()> {
    let (topic, group, mut workers) = (trial.create(3).await?, unique(), Vec::new());
    for _ in 0..10 {
        let options = QueueOptions::new(&group, &topic).prefetch(500_u32);
        workers.push(trial.connect().await?.queue_consumer(options).await?);
    }
    let producer = trial
        .client
        .producer(ProducerOptions::default().batch_bytes(16_384_usize))
        .await?;
    let (count, accepted) = (trial.scaled(150_000), &Cell::new(0));
    let (meter, done) = (trial.start()?, &tokio::sync::watch::Sender::new(false));
    let send = async {
        for number in 0..count {
            drop(producer.send(small(&topic, number % 3)).await?);
        }
        anyhow::Ok(producer.flush().await?)
    };
    let work = workers.into_iter().map(async |worker| {
        let mut finished = done.subscribe();
        loop {
            tokio::select! {
                biased;
                _ = finished.changed() => break,
                record = worker.next() => drop(record?.accept()),
            }
            if accepted.replace(accepted.get() + 1) + 1 == count {
                done.send_replace(true);
            }
        }
        worker.close().await;
        anyhow::Ok(())
    });
    tokio::try_join!(send, try_join_all(work))?;
    ensure!(
        accepted.get() == count,
        "{} deliveries for {count} records",
        accepted.get()
    );
    trial.report(meter, Figure::Rate(count))
}

/// Reads the whole topic with one new client after another. The first reading is not measured.
async fn replay(trial: &mut Trial, topic: &str, records: usize) -> Result<()> {
    trial.read(topic, records).await?;
    let meter = trial.start()?;
    let readings = meter
        .repeat(&mut [()], trial.length / 2, async |()| {
            trial.read(topic, records).await
        })
        .await?;
    trial.report(meter, Figure::Rate(records * readings))
}

/// Reads a log of 2,000 small transactions, a tenth of them aborted.
pub(crate) async fn committed(trial: &mut Trial) -> Result<()> {
    let topic = &trial.create(TRANSACTION_PARTITIONS).await?;
    let mut producers = transactional(trial, topic, 40).await?;
    let each = trial.scaled(2000) / producers.len();
    let write = producers.iter_mut().map(async |producer| {
        for number in 1..=each {
            transact(producer, topic, number % 10 != 0).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(write).await?;
    replay(
        trial,
        topic,
        producers.len() * (1 + each - each / 10) * TRANSACTION_RECORDS,
    )
    .await
}

/// Returns a topic with this many records in each partition, and the time of offset 0. Each offset is 1 ms later.
/// Without `batch_bytes`, each record is a batch.
async fn history(
    trial: &mut Trial,
    each: usize,
    size: usize,
    batch_bytes: Option<usize>,
) -> Result<(String, i64)> {
    let (topic, first) = (
        trial.create(HISTORY_PARTITIONS).await?,
        now_ms() - 3_600_000,
    );
    let options = ProducerOptions::default().batch_bytes(batch_bytes.unwrap_or(1024));
    let (producer, value) = (trial.client.producer(options).await?, random_bytes(size, 0));
    for number in 0..each * HISTORY_PARTITIONS {
        let record = ProducerRecord::value(topic.as_str(), value.clone())
            .with_partition((number % HISTORY_PARTITIONS) as i32)
            .with_timestamp_ms(first + (number / HISTORY_PARTITIONS) as i64);
        drop(producer.send(record).await?);
        if batch_bytes.is_none() && (number + 1) % HISTORY_PARTITIONS == 0 {
            producer.flush().await?;
        }
    }
    producer.close().await?;
    Ok((topic, first))
}

/// Reads a log whose batches have one record each.
pub(crate) async fn tiny_batches(trial: &mut Trial) -> Result<()> {
    let each = trial.scaled(5000);
    let (topic, _) = history(trial, each, 250, None).await?;
    replay(trial, &topic, each * HISTORY_PARTITIONS).await
}

/// Looks up a random time in all partitions, which have 8 MB each.
pub(crate) async fn offsets_by_time(trial: &mut Trial) -> Result<()> {
    let each = trial.scaled(8000);
    let (topic, first) = history(trial, each, 1000, Some(16 << 10)).await?;
    let look_up = async |trial: &Trial, (): &mut ()| {
        let wanted = rand::random_range(0..each as i64);
        let found = trial
            .offsets(
                &topic,
                HISTORY_PARTITIONS,
                Position::Timestamp(first + wanted),
            )
            .await?;
        ensure!(
            found == [wanted; HISTORY_PARTITIONS],
            "found {found:?} instead of {wanted}"
        );
        Ok(())
    };
    trial.rate(&mut [()], look_up).await.map(drop)
}
