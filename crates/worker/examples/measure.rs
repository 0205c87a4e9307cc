//! The load generator and jobs that produce the figures in `crates/worker/README.md`. Run by
//! `tests/integrations/worker/measure`.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use timberline_client::{Client, ClientOptions, ProducerOptions, ProducerRecord};
use timberline_worker::{
    Event, Job, Keyed, Metrics, Options, Output, PartitionMetrics, SnapshotStore, Worker,
};

#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Writes records with 10-byte keys: each key once in scattered order, or random keys with
    /// `--random`.
    Fill {
        keys: u64,
        #[arg(long)]
        random: Option<u64>,
    },
    /// Counts the records of each key until the topic's end is committed.
    Count(Count),
}

#[derive(clap::Args)]
struct Count {
    job: String,
    directory: PathBuf,
    snapshots: String,
    #[arg(long)]
    partitions: usize,
    /// Stores this many bytes per key instead of a counter.
    #[arg(long)]
    state_bytes: Option<usize>,
    #[arg(long, default_value_t = 256)]
    cache_mib: usize,
    #[arg(long, default_value_t = 10)]
    checkpoint_s: u64,
    /// Keep running until killed.
    #[arg(long)]
    stay: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let began = Instant::now();
    let args = Args::parse();
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    match args.command {
        Command::Fill { keys, random } => fill(&client, args.topic.into(), keys, random).await,
        Command::Count(options) => count(&client, &args.topic, options, began).await,
    }
}

async fn fill(
    client: &Client,
    topic: Arc<str>,
    keys: u64,
    random: Option<u64>,
) -> anyhow::Result<()> {
    let producer = client.producer(ProducerOptions::default()).await?;
    let mut rng = SmallRng::from_rng(&mut rand::rng());
    for number in 0..random.unwrap_or(keys) {
        // Multiplying by a prime greater than the number of keys yields each key exactly once.
        let key = random.map_or(number * 2_654_435_761 % keys, |_| rng.random_range(0..keys));
        drop(
            producer
                .send(ProducerRecord::keyed(
                    Arc::clone(&topic),
                    format!("k{key:09}"),
                    "1",
                ))
                .await?,
        );
    }
    Ok(producer.flush().await?)
}

async fn count(client: &Client, topic: &str, args: Count, began: Instant) -> anyhow::Result<()> {
    let source = Job::read(&args.job, topic, |record| Ok(Event::of(record, ())));
    let job = match args.state_bytes {
        None => source.process(|key: &mut Keyed<'_, u64, _>, ()| *key.state() += 1),
        Some(bytes) => source.process(move |key: &mut Keyed<'_, Vec<u8>, _>, ()| {
            key.state().resize(bytes, 0);
            rand::fill(&mut key.state()[..]);
        }),
    };
    let options = Options::new(args.directory, SnapshotStore::open(&args.snapshots)?)
        .instance_id(Some("measure".to_owned()))
        .cache_bytes(args.cache_mib << 20)
        .checkpoint_interval(Duration::from_secs(args.checkpoint_s));
    let worker = Worker::new(job, Output::topics("dead"), options);
    let metrics = worker.metrics();
    let mut last = Vec::new();
    let stop = async {
        until(&metrics, args.partitions, |partition| partition.is_reading).await;
        println!(
            "reads all partitions after {:.2} s",
            began.elapsed().as_secs_f64()
        );
        if args.stay {
            std::future::pending::<()>().await;
        }
        last = until(&metrics, args.partitions, |partition| {
            partition.lag_records == Some(0)
        })
        .await;
    };
    worker.run(client, stop).await?;
    let (seconds, records) = (
        began.elapsed().as_secs_f64(),
        last.iter().map(|partition| partition.records).sum::<u64>(),
    );
    println!(
        "{records} records committed after {seconds:.1} s: {:.0} a second",
        records as f64 / seconds
    );
    Ok(())
}

async fn until(
    metrics: &Metrics,
    partitions: usize,
    holds: fn(&PartitionMetrics) -> bool,
) -> Vec<PartitionMetrics> {
    loop {
        let all = metrics.partitions();
        if all.len() == partitions && all.iter().all(holds) {
            return all;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
