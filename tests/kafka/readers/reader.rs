//! The Rust client for the cross-client consumer tests. `clients.py` describes the commands and the
//! output.
#![allow(clippy::print_stdout, reason = "the test reads the output")]

use std::collections::HashMap;
use std::fmt::Write;
use std::time::Duration;

use anyhow::bail;
use timberline_client::{Client, ClientOptions, ConsumerOptions, Isolation, Position};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::time::timeout;

/// How often the consumer's position is checked while no record arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The smallest prefetch size that the client accepts.
const MIN_PREFETCH_BYTES: usize = 4 << 10;

fn hex(bytes: Option<&[u8]>) -> String {
    let Some(bytes) = bytes else {
        return "-".to_owned();
    };
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

async fn read(id: &str, arguments: &str) -> anyhow::Result<()> {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let &[address, topic, isolation, limit, offsets] = arguments.as_slice() else {
        bail!("expected five arguments");
    };
    let mut options = ConsumerOptions::default().isolation(match isolation {
        "read_committed" => Isolation::ReadCommitted,
        _ => Isolation::ReadUncommitted,
    });
    let limit: usize = limit.parse()?;
    if limit > 0 {
        options = options
            .max_response_bytes(limit)
            .prefetch_bytes(MIN_PREFETCH_BYTES);
    }
    let client = Client::connect(ClientOptions::default().bootstrap([address])).await?;
    let mut consumer = client.consumer(options).await?;
    let mut positions = Vec::new();
    for (partition, offset) in (0..).zip(offsets.split(',')) {
        let from = Position::Offset(offset.parse()?);
        consumer.assign(topic, partition, from).await?;
        positions.push(-1);
    }
    loop {
        if let Ok(record) = timeout(POLL_INTERVAL, consumer.recv()).await {
            let record = record?;
            let (key, value) = (hex(record.key.as_deref()), hex(record.value.as_deref()));
            println!(
                "{id} record {} {} {} {key} {value}",
                record.partition, record.offset, record.timestamp_ms
            );
        }
        for (partition, reported) in (0..).zip(&mut positions) {
            let position = consumer.position(topic, partition).unwrap_or(-1);
            if position != *reported {
                *reported = position;
                println!("{id} position {partition} {position}");
            }
        }
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut reads = HashMap::new();
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        if let Some((id, arguments)) = line.split_once(" read ") {
            let (name, arguments) = (id.to_owned(), arguments.to_owned());
            let task = tokio::spawn(async move {
                if let Err(error) = read(&name, &arguments).await {
                    println!("{name} error {error}");
                }
            });
            reads.insert(id.to_owned(), task);
        } else if let Some(task) = line.strip_suffix(" stop").and_then(|id| reads.remove(id)) {
            task.abort();
        }
    }
    Ok(())
}
