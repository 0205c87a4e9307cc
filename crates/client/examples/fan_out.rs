//! Fan-out: several groups each read a whole topic independently.
//!
//! ```sh
//! cargo run -p timberline-client --example fan_out -- orders billing audit search
//! ```
//!
//! Reads to the current end of the topic and exits. On the next run each group resumes from its
//! committed offsets, and a new group reads everything.
//!
//! **Guarantees.** Each group has its own members and offsets. Only retention removes records. A
//! slow or stopped group does not delay other groups.
//!
//! **Limits.** There is no ordering between groups. A group that is stopped for longer than the
//! retention period misses records and resumes at the log start.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::time::Duration;

use clap::Parser;
use timberline_client::{Client, ClientOptions, GroupConsumer, GroupOptions, Position};
use tokio::signal::unix::{SignalKind, signal};

/// Reads a topic with several consumer groups.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    #[arg(required = true)]
    groups: Vec<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // All groups use one client, a cheap handle that shares connections and metadata.
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    let mut readers = Vec::new();
    for group in args.groups {
        let read = read_all(client.clone(), args.topic.clone(), group.clone());
        readers.push((group, tokio::spawn(read)));
    }
    for (group, reader) in readers {
        println!("{group}: {} records", reader.await??);
    }
    Ok(())
}

/// Consumes as a group up to the current end of the topic. Returns the number of records.
async fn read_all(client: Client, topic: String, group: String) -> anyhow::Result<u64> {
    let count = client.metadata(&topic).await?.partitions.len() as i32;
    let latest: Vec<_> = (0..count)
        .map(|partition| (partition, Position::Latest))
        .collect();
    let found = client.admin().list_offsets(&topic, &latest).await?;
    let ends: Vec<(i32, i64)> = (0..).zip(found.iter().map(|end| end.offset)).collect();

    let options = GroupOptions::new(group).topics([topic.as_str()]);
    let mut consumer = client.group_consumer(options).await?;
    let mut records = 0;
    let at_end = |consumer: &GroupConsumer| {
        let mut ends = ends.iter();
        ends.all(|&(partition, end)| {
            consumer
                .position(&topic, partition)
                .is_some_and(|at| at >= end)
        })
    };
    let (mut interrupt, mut terminate) = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    );
    while !at_end(&consumer) {
        tokio::select! {
            record = consumer.recv() => {
                record?;
                records += 1;
            }
            // `recv` also applies assignments that have no new records, so check the positions
            // periodically.
            () = tokio::time::sleep(Duration::from_millis(50)) => {}
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        }
    }
    let is_complete = at_end(&consumer);
    // Commits the offsets for the next run and leaves the group.
    consumer.close().await?;
    anyhow::ensure!(is_complete, "interrupted after {records} records");
    Ok(records)
}
