//! The produce benchmark, at full speed or a fixed rate.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_client::{Client, ProducerOptions, ProducerRecord};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::BenchReport;
use crate::error::{Error, Result};
use crate::payload::Payloads;
use crate::pump::{Outcomes, Pump, PumpOptions, Tally};

/// Minimum sleep of an open-loop sender. Records scheduled during a sleep are sent together,
/// delayed by at most this duration.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// Stack size of a sender thread; small because there may be thousands.
const STACK_BYTES: usize = 512 << 10;

/// Options for the produce benchmark.
#[derive(Clone, Debug)]
pub struct ProduceLoad {
    /// The topic.
    pub topic: String,
    /// Total number of records.
    pub records: u64,
    /// Value size in bytes.
    pub size: usize,
    /// Total records per second, or `None` for unlimited.
    pub rate: Option<f64>,
    /// Number of producers, each with its own thread and connections.
    pub producers: usize,
    /// The target partition, or `None` for default partitioning.
    pub partition: Option<i32>,
    /// Number of distinct keys, or 0 for records without keys.
    pub keys: u64,
    /// Producer options, such as batching, linger and compression.
    pub options: ProducerOptions,
    /// Seed for the random values.
    pub seed: u64,
}

impl ProduceLoad {
    /// Creates a workload in which one producer sends `records` values of `size` bytes at full
    /// speed.
    pub fn new(topic: impl Into<String>, records: u64, size: usize) -> ProduceLoad {
        ProduceLoad {
            topic: topic.into(),
            records,
            size,
            rate: None,
            producers: 1,
            partition: None,
            keys: 0,
            options: ProducerOptions::default(),
            seed: 1,
        }
    }

    fn check(&self) -> Result<()> {
        if self.records == 0 {
            return Err(Error::Invalid("records must be at least 1".to_owned()));
        }
        if self.producers == 0 {
            return Err(Error::Invalid("producers must be at least 1".to_owned()));
        }
        if self
            .rate
            .is_some_and(|rate| !rate.is_finite() || rate <= 0.0)
        {
            return Err(Error::Invalid(
                "the rate must be more than 0 records per second".to_owned(),
            ));
        }
        Ok(())
    }
}

/// Runs the benchmark and records progress in `tally`.
///
/// # Errors
/// Fails if the topic does not exist or is unreachable at the start. A failed record ends the run
/// without waiting for outstanding records. Its error is included in the report, or returned if no
/// record was acknowledged.
pub fn produce<'a>(
    client: &'a Client,
    load: &'a ProduceLoad,
    tally: Arc<Tally>,
) -> BoxFuture<'a, Result<BenchReport>> {
    Box::pin(run_unboxed(client, load, tally))
}

async fn run_unboxed(
    client: &Client,
    load: &ProduceLoad,
    tally: Arc<Tally>,
) -> Result<BenchReport> {
    load.check()?;
    let mut pumps = Vec::new();
    for _ in 0..load.producers {
        let producer = client.producer(load.options.clone()).await?;
        producer.prepare(&load.topic).await?;
        let options = PumpOptions {
            measure: true,
            keep_acks: false,
        };
        let pump = Pump::new(producer.clone(), Handle::current(), options);
        pumps.push((producer, pump.with_tally(Arc::clone(&tally))));
    }
    let payloads = Payloads::new(load.size, load.seed);
    let begun = Instant::now();
    let mut threads = Vec::new();
    for (at, (producer, pump)) in pumps.into_iter().enumerate() {
        let sender = Sender::new(load, at, &payloads, Arc::clone(&tally));
        let (done, outcomes) = oneshot::channel();
        // Use dedicated threads, because producers may outnumber the blocking pool.
        let thread = thread::Builder::new().stack_size(STACK_BYTES);
        let started = thread.spawn(move || done.send(sender.run(pump, begun)).is_ok());
        started.map_err(Error::io("starting a producer's thread"))?;
        threads.push((producer, outcomes));
    }
    let mut all = Outcomes::default();
    for (producer, thread) in threads {
        let outcomes = thread.await;
        all.add(outcomes.map_err(|_| Error::Invalid("a producer's thread panicked".to_owned()))?);
        // Do not flush the buffer after a failure.
        if all.first_error.is_none() {
            let _ = producer.close().await;
        }
    }
    let elapsed = all
        .last_ack
        .map_or_else(|| begun.elapsed(), |last| last - begun);
    if all.acknowledged == 0
        && let Some(error) = all.first_error
    {
        return Err(error.into());
    }
    let errors = load.records - all.acknowledged;
    let report = BenchReport::new(
        all.acknowledged,
        all.acknowledged_bytes,
        errors,
        elapsed,
        &all.latencies,
    );
    Ok(BenchReport {
        first_error: all.first_error,
        ..report
    })
}

/// Sends one producer's share of the records, starting at index `first` with a stride of
/// `producers`.
struct Sender {
    topic: Arc<str>,
    payloads: Payloads,
    first: u64,
    step: u64,
    end: u64,
    rate: Option<f64>,
    partition: Option<i32>,
    keys: u64,
    tally: Arc<Tally>,
}

impl Sender {
    fn new(load: &ProduceLoad, first: usize, payloads: &Payloads, tally: Arc<Tally>) -> Sender {
        Sender {
            topic: load.topic.as_str().into(),
            payloads: payloads.for_sender(first),
            first: first as u64,
            step: load.producers as u64,
            end: load.records,
            rate: load.rate,
            partition: load.partition,
            keys: load.keys,
            tally,
        }
    }

    fn run(mut self, mut pump: Pump, begun: Instant) -> Outcomes {
        let mut at = self.first;
        while at < self.end {
            let due = match self.rate {
                None => pump.now(),
                Some(rate) => {
                    let due = begun + Duration::from_secs_f64(at as f64 / rate);
                    sleep_until(due, &mut pump);
                    due
                }
            };
            let record = ProducerRecord {
                topic: Arc::clone(&self.topic),
                partition: self.partition,
                key: (self.keys > 0).then(|| key(at % self.keys)),
                value: Some(self.payloads.next_value()),
                headers: Vec::new(),
                // At full speed, several records share one clock reading. At a fixed rate, each
                // gets its own timestamp.
                timestamp_ms: self.rate.is_none().then(|| pump.wall_ms()),
                delivery_timeout: None,
            };
            // Stop at the first failure. Unsent records count as errors.
            if let Err(error) = pump.send(record, at, due) {
                let mut outcomes = pump.abort();
                outcomes.first_error.get_or_insert(error);
                return outcomes;
            }
            if self.tally.failed() > 0 {
                return pump.abort();
            }
            at += self.step;
        }
        pump.finish()
    }
}

/// Sleeps until `due`, if that is in the future.
pub(super) fn sleep_until(due: Instant, pump: &mut Pump) {
    let now = Instant::now();
    if due > now {
        pump.submit();
        thread::sleep((due - now).max(SLEEP_MIN));
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key-{number}"))
}
