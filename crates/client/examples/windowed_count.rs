//! Windowed count: counts records per key and minute in an embedded store that survives `kill -9`.
//!
//! ```sh
//! cargo run -p timberline-client --example windowed_count -- orders counts/
//! cargo run -p timberline-client --example windowed_count -- orders counts/ --show  # once stopped
//! ```
//!
//! Each partition has a `redb` file. Counts and the next offset are written **in one transaction**.
//! A member opens the file on assignment and closes it on revocation. The file lock, released at
//! process exit, keeps two members from writing at once.
//!
//! **Guarantees.** Each committed record is counted exactly once, across `kill -9` and rebalances.
//! Windows use record timestamps, so late and replayed records go to the right window.
//!
//! **Limits.** All members share the directory, so they run on one host. A suspended member keeps
//! its locks, and members that inherit its partitions exit after 30 s. Windows are never closed or
//! removed: a real service would drop old ones in the same transaction and emit results at least
//! once. Recounting a topic requires an empty directory.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use parking_lot::Mutex;
use redb::{Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition};
use timberline_client::{
    AssignedPartition, Client, ClientOptions, ConsumerOptions, GroupOptions, Isolation,
    ListenerFuture, Position, RebalanceListener, RecordBatch, Revocation, TopicPartition,
};
use tokio::signal::unix::{SignalKind, signal};

const WINDOW_MS: i64 = 60_000;

/// Record counts, keyed by window start (milliseconds since the Unix epoch) and record key.
const COUNTS: TableDefinition<'_, (i64, &[u8]), u64> = TableDefinition::new("counts");
/// One row: the offset of the next record to count.
const NEXT: TableDefinition<'_, (), i64> = TableDefinition::new("next");

/// Counts records by key and minute, exactly once.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    /// Directory for the stores. Created if missing.
    directory: PathBuf,
    /// Print the counts and exit.
    #[arg(long)]
    show: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    fs::create_dir_all(&args.directory)?;
    if args.show {
        return show(&args.directory);
    }
    let stores = Stores {
        directory: args.directory.into(),
        open: Arc::default(),
    };
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    // By default, a consumer also receives the records of aborted transactions.
    let committed = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
    let options = GroupOptions::new("windowed-count")
        .topics([args.topic])
        .fetch(committed);
    let mut consumer = client.group_consumer_with(options, stores.clone()).await?;
    let (mut interrupt, mut terminate) = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    );
    loop {
        let batch = tokio::select! {
            batch = consumer.recv_batch() => batch?,
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        };
        tokio::task::block_in_place(|| stores.count(&batch))?;
        println!(
            "counted {} up to {}",
            batch.partition(),
            batch.next_offset()
        );
    }
    consumer.close().await?;
    Ok(())
}

/// The stores of the partitions assigned to this member. `None` means that the store is not open
/// yet.
#[derive(Clone)]
struct Stores {
    directory: Arc<Path>,
    open: Arc<Mutex<HashMap<TopicPartition, Option<Database>>>>,
}

impl Stores {
    fn count(&self, batch: &RecordBatch) -> anyhow::Result<()> {
        let partition = TopicPartition::new(batch.topic().clone(), batch.partition());
        // Hold the lock until the commit, so that the store cannot be closed during the
        // transaction.
        let open = self.open.lock();
        let store = match open.get(&partition) {
            Some(Some(store)) => store,
            Some(None) => bail!("the store of {partition} could not be opened"),
            // The partition was reassigned while this batch was in flight. Its new owner continues
            // the count.
            None => return Ok(()),
        };
        let transaction = store.begin_write()?;
        {
            let mut next = transaction.open_table(NEXT)?;
            let mut counts = transaction.open_table(COUNTS)?;
            let stored = next.get(())?.map_or(0, |next| next.value());
            let mut added: BTreeMap<(i64, Vec<u8>), u64> = BTreeMap::new();
            for record in batch.records() {
                let record = record?;
                if record.offset < stored {
                    continue;
                }
                let begin = record.timestamp_ms - record.timestamp_ms.rem_euclid(WINDOW_MS);
                let key = record.key.map(Vec::from).unwrap_or_default();
                *added.entry((begin, key)).or_default() += 1;
            }
            for ((begin, key), more) in added {
                let at = (begin, key.as_slice());
                let previous = counts.get(at)?.map_or(0, |count| count.value());
                counts.insert(at, previous + more)?;
            }
            next.insert((), stored.max(batch.next_offset()))?;
        }
        // The commit is durable when it returns. An earlier crash leaves the store unchanged.
        transaction.commit()?;
        Ok(())
    }

    /// Opens a partition's store once it is unlocked. Returns the position to resume from.
    async fn open(&self, partition: &TopicPartition) -> anyhow::Result<Position> {
        let name = format!("{}-{}.redb", partition.topic, partition.partition);
        let path = self.directory.join(name);
        self.open.lock().insert(partition.clone(), None);
        // The consumer's 30 s listener timeout bounds this loop.
        let store = loop {
            match Database::create(&path) {
                Err(DatabaseError::DatabaseAlreadyOpen) => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                opened => break opened?,
            }
        };
        // A write transaction creates the table if it is missing.
        let transaction = store.begin_write()?;
        let stored = transaction.open_table(NEXT)?.get(())?.map(|at| at.value());
        transaction.commit()?;
        self.open.lock().insert(partition.clone(), Some(store));
        Ok(stored.map_or(Position::Earliest, Position::Offset))
    }

    fn close<'a>(&self, partitions: impl IntoIterator<Item = &'a TopicPartition>) {
        let mut open = self.open.lock();
        for partition in partitions {
            open.remove(partition);
        }
    }
}

impl RebalanceListener for Stores {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        Box::pin(async move {
            for one in partitions {
                // If the store cannot be opened, the process exits at the first batch.
                one.start = self.open(&one.partition).await.ok();
            }
        })
    }

    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        Box::pin(async move { self.close(&revocation.partitions) })
    }

    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        Box::pin(async move { self.close(partitions) })
    }
}

/// Prints `WINDOW KEY COUNT` for all partitions; a key is in one partition only.
fn show(directory: &Path) -> anyhow::Result<()> {
    let mut all = BTreeMap::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        let store = Database::open(&path)
            .with_context(|| format!("{}: is a counter still running?", path.display()))?;
        let transaction = store.begin_read()?;
        let counts = match transaction.open_table(COUNTS) {
            Err(redb::TableError::TableDoesNotExist(_)) => continue,
            counts => counts?,
        };
        for row in counts.iter()? {
            let (at, count) = row?;
            let (begin, key) = at.value();
            let key = String::from_utf8_lossy(key).into_owned();
            *all.entry((begin, key)).or_insert(0) += count.value();
        }
    }
    for ((begin, key), count) in all {
        println!("{begin} {key} {count}");
    }
    Ok(())
}
