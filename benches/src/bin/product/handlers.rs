//! Measures `Client::process` with handlers that wait, on one partition with many keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use timberline_benches::{Spread, bench_dir, print_line, random_bytes};
use timberline_client::{
    Client, ClientOptions, ConsumedRecord, Error, GroupOptions, NewTopic, ProcessOptions,
    ProducerOptions, ProducerRecord,
};
use tokio::sync::Notify;

use crate::broker::Broker;
use crate::process::resident_mib;

const TOPIC: &str = "handlers";
const KEYS: usize = 10_000;
const CONCURRENCY: usize = 256;
const HANDLER_TIME: Duration = Duration::from_millis(10);

pub(crate) fn handlers(records: u64, rounds: usize) -> anyhow::Result<()> {
    let dir = bench_dir()?;
    let broker = Broker::start(dir.path())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(ClientOptions::default().bootstrap([broker.grpc()])).await?;
        fill(&client, records).await?;
        // This comes first, because the allocator keeps the memory of earlier runs. It also warms up the broker.
        measure_memory(&client).await?;
        let mut rates = Vec::new();
        for round in 0..rounds {
            rates.push(measure_rate(&client, &format!("rate-{round}"), records).await?);
        }
        print_line(&format!(
            "handlers, in order by key: {} records/s",
            Spread::of(&mut rates)
        ));
        Ok(())
    })
}

async fn fill(client: &Client, records: u64) -> anyhow::Result<()> {
    client.admin().create_topic(NewTopic::new(TOPIC, 1)).await?;
    let producer = client
        .producer(ProducerOptions::default().buffer_bytes(1usize << 20))
        .await?;
    let mut random = SmallRng::seed_from_u64(1);
    let value = random_bytes(1024, 1);
    for _ in 0..records {
        let key = random.random_range(0..KEYS).to_string();
        drop(
            producer
                .send(ProducerRecord::keyed(TOPIC, key, value.clone()))
                .await?,
        );
    }
    Ok(producer.close().await?)
}

fn options(group: &str) -> ProcessOptions {
    ProcessOptions::new(GroupOptions::new(group).topics([TOPIC]))
        .concurrency(CONCURRENCY)
        .max_attempts(1)
}

struct Progress {
    /// The last finished offset of each key, or `i64::MAX` while a handler has the key.
    offsets: Vec<AtomicI64>,
    remaining: AtomicU64,
    done: Notify,
}

async fn handle(progress: Arc<Progress>, record: ConsumedRecord) -> anyhow::Result<()> {
    let key: usize = str::from_utf8(record.key.as_deref().unwrap_or_default())?.parse()?;
    let previous = progress.offsets[key].swap(i64::MAX, Ordering::Relaxed);
    ensure!(previous < record.offset, "key {key} is out of order");
    tokio::time::sleep(HANDLER_TIME).await;
    progress.offsets[key].store(record.offset, Ordering::Relaxed);
    if progress.remaining.fetch_sub(1, Ordering::Relaxed) == 1 {
        progress.done.notify_one();
    }
    Ok(())
}

/// The time includes joining the group and the last commit.
async fn measure_rate(client: &Client, group: &str, records: u64) -> anyhow::Result<f64> {
    let progress = Arc::new(Progress {
        offsets: (0..KEYS).map(|_| AtomicI64::new(-1)).collect(),
        remaining: AtomicU64::new(records),
        done: Notify::new(),
    });
    let shared = Arc::clone(&progress);
    let handler = move |record| handle(Arc::clone(&shared), record);
    let began = Instant::now();
    client
        .process(options(group), progress.done.notified(), handler)
        .await?;
    let seconds = began.elapsed().as_secs_f64();
    let committed = client.admin().group_offsets(group, &[]).await?;
    let committed = committed.first().and_then(|first| first.offset);
    ensure!(
        committed == Some(records as i64),
        "the committed offset is {committed:?}"
    );
    Ok(records as f64 / seconds)
}

async fn measure_memory(client: &Client) -> anyhow::Result<()> {
    let memory = || resident_mib(std::process::id(), "RssAnon");
    let before = memory()?;
    let mut peak = before;
    let watch = async {
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            peak = peak.max(memory().unwrap_or(f64::INFINITY));
        }
    };
    // In order by partition, all later records wait in memory.
    let options = options("stuck")
        .order(timberline_client::Order::Partition)
        .drain_timeout(Duration::ZERO);
    let buffer_mib = options.buffer_bytes >> 20;
    let result = client
        .process(options, watch, |_| {
            std::future::pending::<anyhow::Result<()>>()
        })
        .await;
    ensure!(
        matches!(result, Err(Error::HandlersUnfinished { .. })),
        "no handler was stuck: {result:?}"
    );
    print_line(&format!(
        "one handler never returns: memory grows by {:.1} MiB, with a buffer of {buffer_mib} MiB",
        peak - before
    ));
    Ok(())
}
