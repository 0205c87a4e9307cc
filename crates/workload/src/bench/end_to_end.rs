//! The end-to-end latency benchmark: one rate-limited producer and one tailing consumer.
//!
//! Each value starts with the run ID, sequence number and scheduled time, so the consumer needs no
//! lookup table. Other producers' records are skipped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use timberline_client::{
    Client, Consumer, ConsumerOptions, Position, ProducerOptions, ProducerRecord,
};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::BenchReport;
use super::produce::sleep_until;
use crate::error::{Error, Result};
use crate::latency::Latencies;
use crate::payload::Payloads;
use crate::pump::{Outcomes, Pump, PumpOptions, Tally};

/// Minimum value size in bytes, which fits the run ID, sequence number and scheduled send time.
pub const SIZE_MIN: usize = 24;

/// Options for the end-to-end benchmark.
#[derive(Clone, Debug)]
pub struct EndToEndLoad {
    /// The topic.
    pub topic: String,
    /// Total number of records.
    pub records: u64,
    /// Value size in bytes; at least [`SIZE_MIN`].
    pub size: usize,
    /// Records per second.
    pub rate: f64,
    /// Producer options.
    pub producer: ProducerOptions,
    /// Consumer options.
    pub consumer: ConsumerOptions,
    /// How long to wait for missing records after the last was sent.
    pub drain_timeout: Duration,
}

impl EndToEndLoad {
    /// Creates a workload of `records` 1 KiB values at `rate` per second, without linger.
    pub fn new(topic: impl Into<String>, records: u64, rate: f64) -> EndToEndLoad {
        EndToEndLoad {
            topic: topic.into(),
            records,
            size: 1024,
            rate,
            producer: ProducerOptions::default().linger(Duration::ZERO),
            consumer: ConsumerOptions::default(),
            drain_timeout: Duration::from_secs(10),
        }
    }

    fn check(&self) -> Result<()> {
        let wrong = |message: &str| Err(Error::Invalid(message.to_owned()));
        if self.records == 0 {
            return wrong("records must be at least 1");
        }
        if self.size < SIZE_MIN {
            return wrong(
                "the size must be at least 24 bytes: each value must hold a sequence number and its scheduled send time",
            );
        }
        if !self.rate.is_finite() || self.rate <= 0.0 {
            return wrong("the rate must be more than 0 records per second");
        }
        Ok(())
    }
}

/// Runs the benchmark and counts acknowledgements in `tally`.
///
/// # Errors
/// Fails if the topic does not exist or is unreachable at the start.
pub fn end_to_end<'a>(
    client: &'a Client,
    load: &'a EndToEndLoad,
    tally: Arc<Tally>,
) -> BoxFuture<'a, Result<BenchReport>> {
    Box::pin(run_unboxed(client, load, tally))
}

async fn run_unboxed(
    client: &Client,
    load: &EndToEndLoad,
    tally: Arc<Tally>,
) -> Result<BenchReport> {
    load.check()?;
    let partitions = client.metadata(&load.topic).await?.partitions.len() as i32;
    let mut consumer = client
        .consumer(load.consumer.clone().verify_crc(true))
        .await?;
    for partition in 0..partitions {
        consumer
            .assign(&load.topic, partition, Position::Latest)
            .await?;
    }
    let producer = client.producer(load.producer.clone()).await?;
    producer.prepare(&load.topic).await?;
    let pump = Pump::new(producer.clone(), Handle::current(), PumpOptions::default());
    let pump = pump.with_tally(tally);
    let run = rand::random();
    let started_at = Instant::now();
    let (sent, all_sent) = oneshot::channel();
    let reader = Reader {
        run,
        started_at,
        seen: Seen::new(load.records),
        duplicates: 0,
        bytes: 0,
        latencies: Latencies::default(),
        last: None,
    };
    let reader = tokio::spawn(reader.run(consumer, all_sent, load.drain_timeout));
    let sender = Sender {
        run,
        started_at,
        load: load.clone(),
    };
    let outcomes = tokio::task::spawn_blocking(move || sender.send(pump)).await?;
    let _ = sent.send(());
    let reader = reader.await??;
    if outcomes.first_error.is_none() {
        let _ = producer.close().await;
    }
    let elapsed = reader
        .last
        .map_or_else(|| started_at.elapsed(), |last| last - started_at);
    let read = reader.seen.count;
    let errors = load.records - read + reader.duplicates;
    if read == 0
        && let Some(error) = outcomes.first_error
    {
        return Err(error.into());
    }
    let report = BenchReport::new(read, reader.bytes, errors, elapsed, &reader.latencies);
    Ok(BenchReport {
        first_error: outcomes.first_error,
        ..report
    })
}

struct Sender {
    run: u64,
    started_at: Instant,
    load: EndToEndLoad,
}

impl Sender {
    fn send(self, mut pump: Pump) -> Outcomes {
        let mut payloads = Payloads::new(self.load.size, self.run);
        let topic: Arc<str> = self.load.topic.as_str().into();
        for number in 0..self.load.records {
            let after = Duration::from_secs_f64(number as f64 / self.load.rate);
            let due = self.started_at + after;
            sleep_until(due, &mut pump);
            let value = stamped(self.run, number, after, &payloads.next_value());
            let record = ProducerRecord::value(Arc::clone(&topic), value);
            if let Err(error) = pump.send(record, number, due) {
                let mut outcomes = pump.abort();
                outcomes.first_error.get_or_insert(error);
                return outcomes;
            }
            if pump.tally().failed() > 0 {
                return pump.abort();
            }
        }
        pump.finish()
    }
}

fn stamped(run: u64, number: u64, due: Duration, random: &Bytes) -> Bytes {
    let mut value = BytesMut::with_capacity(random.len());
    value.put_u64(run);
    value.put_u64(number);
    value.put_u64(due.as_nanos() as u64);
    value.put_slice(&random[SIZE_MIN..]);
    value.freeze()
}

/// Extracts the sequence number and scheduled send time, if the value belongs to this run.
fn stamp(run: u64, value: &[u8]) -> Option<(u64, Duration)> {
    let field = |at: usize| {
        let bytes = value.get(at..at + 8)?.try_into().ok()?;
        Some(u64::from_be_bytes(bytes))
    };
    if field(0)? != run {
        return None;
    }
    Some((field(8)?, Duration::from_nanos(field(16)?)))
}

/// A bitmap of the sequence numbers read.
struct Seen {
    bits: Vec<u64>,
    count: u64,
    wanted: u64,
}

impl Seen {
    fn new(wanted: u64) -> Seen {
        Seen {
            bits: vec![0; (wanted / 64 + 1) as usize],
            count: 0,
            wanted,
        }
    }

    /// Marks a sequence number as read. Returns false if it was already marked.
    fn mark(&mut self, number: u64) -> bool {
        let Some(word) = self.bits.get_mut((number / 64) as usize) else {
            return false;
        };
        let bit = 1 << (number % 64);
        let new = *word & bit == 0;
        *word |= bit;
        self.count += u64::from(new);
        new
    }
}

struct Reader {
    run: u64,
    started_at: Instant,
    seen: Seen,
    duplicates: u64,
    bytes: u64,
    latencies: Latencies,
    last: Option<Instant>,
}

impl Reader {
    async fn run(
        mut self,
        mut consumer: Consumer,
        mut all_sent: oneshot::Receiver<()>,
        timeout: Duration,
    ) -> Result<Reader> {
        let mut sending = true;
        while self.seen.count < self.seen.wanted {
            let batch = tokio::select! {
                biased;
                batch = consumer.recv_batch() => batch?,
                _ = &mut all_sent, if sending => {
                    sending = false;
                    continue;
                }
                // Records that have not arrived by now count as missing.
                () = tokio::time::sleep(timeout), if !sending => return Ok(self),
            };
            for record in batch.records() {
                let record = record?;
                let Some(value) = &record.value else { continue };
                let Some((number, due)) = stamp(self.run, value) else {
                    continue;
                };
                if !self.seen.mark(number) {
                    self.duplicates += 1;
                    continue;
                }
                let now = Instant::now();
                self.bytes += value.len() as u64;
                self.latencies
                    .add(now.saturating_duration_since(self.started_at + due));
                self.last = Some(now);
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_is_read_back_and_foreign_values_are_not() {
        let random = Bytes::from(vec![9; 40]);
        let value = stamped(5, 7, Duration::from_nanos(11), &random);
        assert_eq!(value.len(), 40);
        assert_eq!(stamp(5, &value), Some((7, Duration::from_nanos(11))));
        assert_eq!(stamp(6, &value), None);
        assert_eq!(stamp(5, &value[..20]), None);
    }

    #[test]
    fn numbers_are_seen_once() {
        let mut seen = Seen::new(65);
        assert!(seen.mark(0) && seen.mark(64) && !seen.mark(64) && !seen.mark(1 << 40));
        assert_eq!(seen.count, 2);
    }
}
