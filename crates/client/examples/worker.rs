//! Worker: processes each record at least once and shuts down gracefully.
//!
//! ```sh
//! cargo run -p timberline-client --example worker -- orders mailer     # run any number
//! ```
//!
//! Workers in the same group share the topic's partitions and rebalance as they start and stop.
//!
//! **Guarantees.** A record counts as processed only when the worker requests the next one, so
//! after a crash the new owner processes it again. Ctrl-C and SIGTERM finish the current record,
//! commit and leave the group, so nothing is repeated.
//!
//! **Limits.** After `kill -9` or a session timeout, up to one second of records (the commit
//! interval) is processed twice. Make the handler idempotent, or store the offset with the results
//! as `sink_sqlite` does.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use clap::Parser;
use timberline_client::{Client, ClientOptions, ConsumedRecord, GroupOptions};
use tokio::signal::unix::{SignalKind, signal};

/// Handles every record of a topic at least once.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    /// The consumer group. Workers in the same group share the topic's partitions.
    group: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    let options = GroupOptions::new(args.group).topics([args.topic]);
    let mut consumer = client.group_consumer(options).await?;
    let (mut interrupt, mut terminate) = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    );
    loop {
        // A signal interrupts only the wait, never the handler. `recv` is cancel-safe.
        let record = tokio::select! {
            record = consumer.recv() => record?,
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        };
        // An error exits without committing, so the record is processed again after a restart.
        handle(&record).await?;
    }
    // Commits and releases the partitions without waiting for the session timeout.
    consumer.close().await?;
    println!("left");
    Ok(())
}

/// Processes a record. If this exceeds `max_poll_interval`, the partitions are reassigned.
async fn handle(record: &ConsumedRecord) -> anyhow::Result<()> {
    let value = record.value.as_deref().unwrap_or_default();
    let text = String::from_utf8_lossy(value);
    println!("done {}/{} {text}", record.partition, record.offset);
    Ok(())
}
