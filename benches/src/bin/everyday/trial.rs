//! One run of a scenario: its topics, its clients and its measurements.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use timberline_benches::random_bytes;
use timberline_client::{
    Admin, Client, ClientOptions, Consumer, ConsumerOptions, NewTopic, Position, Producer,
    ProducerOptions, ProducerRecord,
};

use crate::{Args, Run};

const TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct Trial {
    args: Args,
    is_warm_up: bool,
    /// How long a row measures.
    pub(crate) length: Duration,
    pub(crate) client: Client,
    pub(crate) admin: Admin,
    /// The topics that are deleted with the trial.
    pub(crate) topics: Vec<String>,
    results: Vec<Value>,
}

/// Measures one row.
pub(crate) struct Meter {
    pub(crate) began: Instant,
    broker_time: Duration,
    waits: RefCell<Vec<Duration>>,
}

/// What a row reports.
pub(crate) enum Figure {
    /// Operations per second.
    Rate(usize),
    /// The time for this many operations.
    Duration(usize),
    /// The median of the observed waits.
    Median,
}

impl Meter {
    pub(crate) fn observe(&self, wait: Duration) {
        self.waits.borrow_mut().push(wait);
    }

    /// Lets each worker time one operation after another, and returns how many there were.
    pub(crate) async fn repeat<W>(
        &self,
        workers: &mut [W],
        length: Duration,
        operation: impl AsyncFn(&mut W) -> Result<()>,
    ) -> Result<usize> {
        let work = async |worker: &mut W| {
            loop {
                let began = Instant::now();
                operation(worker).await?;
                self.observe(began.elapsed());
                if self.began.elapsed() >= length {
                    return anyhow::Ok(());
                }
            }
        };
        try_join_all(workers.iter_mut().map(work)).await?;
        Ok(self.waits.borrow().len())
    }
}

/// A new name for a topic, a group or a transactional producer.
pub(crate) fn unique() -> String {
    format!("survey-{}", uuid::Uuid::new_v4())
}

pub(crate) fn small(topic: &str, partition: usize) -> ProducerRecord {
    static VALUE: std::sync::LazyLock<bytes::Bytes> =
        std::sync::LazyLock::new(|| random_bytes(100, 0));
    ProducerRecord::value(topic, VALUE.clone()).with_partition(partition as i32)
}

async fn connect(args: &Args) -> Result<Client> {
    Ok(Client::connect(ClientOptions::default().bootstrap([&args.brokers])).await?)
}

impl Trial {
    /// Runs a scenario, and returns the result of each row.
    pub(crate) async fn run(args: &Args, is_warm_up: bool, run: Run) -> Result<Vec<Value>> {
        let client = connect(args).await?;
        let mut trial = Trial {
            args: args.clone(),
            is_warm_up,
            length: Duration::from_millis(if is_warm_up { 300 } else { 2500 }),
            admin: client.admin(),
            client,
            topics: Vec::new(),
            results: Vec::new(),
        };
        tokio::time::timeout(TIMEOUT * args.scale as u32, run(&mut trial)).await??;
        for topic in &trial.topics {
            trial.admin.delete_topic(topic, false).await?;
        }
        Ok(trial.results)
    }

    /// A fixed amount of work times the scale, or a fifth of that amount in the warm-up.
    pub(crate) fn scaled(&self, count: usize) -> usize {
        match self.is_warm_up {
            true => count / 5,
            false => count * self.args.scale,
        }
    }

    /// A client with connections of its own.
    pub(crate) async fn connect(&self) -> Result<Client> {
        connect(&self.args).await
    }

    /// A producer with connections of its own, which sends each record at once.
    pub(crate) async fn producer(&self) -> Result<Producer> {
        let options = ProducerOptions::default().linger(Duration::ZERO);
        Ok(self.connect().await?.producer(options).await?)
    }

    pub(crate) async fn create(&mut self, partitions: usize) -> Result<String> {
        let topic =
            NewTopic::new(unique(), partitions as i32).replication_factor(self.args.replicas);
        let name = self.admin.create_topic(topic).await?.name;
        self.topics.push(name.clone());
        Ok(name)
    }

    /// Creates a topic with one small record in each partition.
    pub(crate) async fn topic(&mut self, partitions: usize) -> Result<String> {
        let (topic, producer) = (self.create(partitions).await?, self.producer().await?);
        for partition in 0..partitions {
            drop(producer.send(small(&topic, partition)).await?);
        }
        producer.close().await?;
        Ok(topic)
    }

    /// The offset of each partition at a position.
    pub(crate) async fn offsets(
        &self,
        topic: &str,
        partitions: usize,
        at: Position,
    ) -> Result<Vec<i64>> {
        let items: Vec<_> = (0..partitions as i32).map(|number| (number, at)).collect();
        let found = self.admin.list_offsets(topic, &items).await?;
        Ok(found.iter().map(|found| found.offset).collect())
    }

    /// Checks the sum of a topic's end offsets.
    pub(crate) async fn verify(
        &self,
        topic: &str,
        partitions: usize,
        expected: usize,
    ) -> Result<()> {
        let stored: i64 = self
            .offsets(topic, partitions, Position::Latest)
            .await?
            .iter()
            .sum();
        ensure!(
            stored == expected as i64,
            "{stored} records are stored instead of {expected}"
        );
        Ok(())
    }

    /// A consumer with connections of its own, at the start of a topic.
    pub(crate) async fn consumer(&self, topic: &str) -> Result<Consumer> {
        let client = self.connect().await?;
        let mut consumer = client.consumer(ConsumerOptions::default()).await?;
        for partition in 0..client.metadata(topic).await?.partitions.len() {
            consumer
                .assign(topic, partition as i32, Position::Earliest)
                .await?;
        }
        Ok(consumer)
    }

    /// Decodes a topic's records with a new client, which must get the expected number.
    pub(crate) async fn read(&self, topic: &str, expected: usize) -> Result<()> {
        let (mut consumer, mut count) = (self.consumer(topic).await?, 0);
        while count < expected {
            for record in consumer.recv_batch().await?.records() {
                std::hint::black_box(record?);
                count += 1;
            }
        }
        ensure!(
            count == expected,
            "{count} records were read instead of {expected}"
        );
        Ok(())
    }

    /// The processor time that all brokers have used.
    fn broker_time(&self) -> Result<Duration> {
        let mut sum = 0;
        for pid in &self.args.pids {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                // The thread may have exited.
                if let Ok(text) = std::fs::read_to_string(thread?.path().join("schedstat")) {
                    sum += text.split(' ').next().unwrap_or_default().parse::<u64>()?;
                }
            }
        }
        Ok(Duration::from_nanos(sum))
    }

    /// First writes dirty pages back, so that a row does not pay for the one before it.
    pub(crate) fn start(&self) -> Result<Meter> {
        if !self.is_warm_up {
            rustix::fs::sync();
        }
        Ok(Meter {
            broker_time: self.broker_time()?,
            began: Instant::now(),
            waits: RefCell::default(),
        })
    }

    /// Measures the rate at which workers repeat an operation. Returns the number of operations.
    pub(crate) async fn rate<W>(
        &mut self,
        workers: &mut [W],
        operation: impl AsyncFn(&Trial, &mut W) -> Result<()>,
    ) -> Result<usize> {
        let meter = self.start()?;
        let count = meter
            .repeat(workers, self.length, async |worker| {
                operation(self, worker).await
            })
            .await?;
        self.report(meter, Figure::Rate(count))?;
        Ok(count)
    }

    pub(crate) fn report(&mut self, meter: Meter, figure: Figure) -> Result<()> {
        let (seconds, mut waits) = (
            meter.began.elapsed().as_secs_f64(),
            meter.waits.into_inner(),
        );
        waits.sort_unstable();
        let percentile =
            |percent: usize| Some(waits.get(waits.len() * percent / 100)?.as_secs_f64() * 1e3);
        let (mut result, operations) = match figure {
            Figure::Rate(count) => (json!({"per_second": count as f64 / seconds}), count),
            Figure::Duration(count) => (json!({"ms": seconds * 1e3}), count),
            Figure::Median => (json!({"ms": percentile(50)}), waits.len()),
        };
        if !waits.is_empty() {
            (result["p50_ms"], result["p99_ms"]) = (json!(percentile(50)), json!(percentile(99)));
        }
        let used = self.broker_time()?.saturating_sub(meter.broker_time);
        result["cpu_us"] = json!(used.as_secs_f64() * 1e6 / operations as f64);
        self.results.push(result);
        Ok(())
    }
}
