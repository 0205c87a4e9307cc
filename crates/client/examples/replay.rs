//! Replay: rereads a topic from a point in time, for example after a processing bug.
//!
//! ```sh
//! cargo run -p timberline-client --example replay -- orders 3600      # the last hour
//! ```
//!
//! Uses no group and commits nothing. To rewind a group, stop its members and use
//! `timberline group seek`.
//!
//! **Guarantees.** Each partition is read from the first record at or after the timestamp, up to
//! its end offset at startup.
//!
//! **Limits.** Producers set the timestamps, so later offsets may have earlier timestamps. Those
//! records are read too. There is no ordering between partitions.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use clap::Parser;
use timberline_client::{Client, ClientOptions, ConsumerOptions, Position};

/// Reads a topic from a point in time.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    /// How far back the replay starts, in seconds.
    seconds: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let since = SystemTime::now()
        .checked_sub(Duration::from_secs(args.seconds))
        .and_then(|since| since.duration_since(UNIX_EPOCH).ok())
        .context("the start time is before 1970")?;
    let from = Position::Timestamp(i64::try_from(since.as_millis())?);

    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    let count = client.metadata(&args.topic).await?.partitions.len() as i32;
    let latest: Vec<_> = (0..count).map(|one| (one, Position::Latest)).collect();
    let ends = client.admin().list_offsets(&args.topic, &latest).await?;

    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    for (partition, end) in (0..).zip(&ends) {
        consumer.assign(&args.topic, partition, from).await?;
        // The partition has no newer records.
        if consumer.position(&args.topic, partition) >= Some(end.offset) {
            consumer.unassign(&args.topic, partition)?;
        }
    }
    while !consumer.assignment().is_empty() {
        let batch = consumer.recv_batch().await?;
        let partition = batch.partition();
        let end = ends[partition as usize].offset;
        for record in batch.records() {
            let record = record?;
            if record.offset < end {
                let text = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
                println!(
                    "{} {partition}/{} {text}",
                    record.timestamp_ms, record.offset
                );
            }
        }
        // The last offset need not be a record: it may be a transaction marker or compacted.
        if batch.next_offset() >= end {
            consumer.unassign(&args.topic, partition)?;
        }
    }
    Ok(())
}
