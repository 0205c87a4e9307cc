//! SQLite sink: writes each record exactly once, even across crashes.
//!
//! ```sh
//! cargo run -p timberline-client --example sink_sqlite -- orders orders.db
//! sqlite3 orders.db 'SELECT part, count(*) FROM records GROUP BY part'
//! ```
//!
//! The offset is stored **in the same transaction as the data**. In addition:
//!
//! 1. A newly assigned partition is read from the database's offset, not the group's.
//! 2. The transaction skips records below the stored offset, so a paused or disconnected member
//!    that has lost its partition adds no duplicates.
//!
//! **Guarantees.** Exactly once in this database, across `kill -9`, rebalances and lost commits.
//! Records of aborted transactions are omitted. Group offsets are committed only for
//! `timberline group lag`.
//!
//! **Limits.** Effects outside the transaction, such as email, are at least once. Offsets are keyed
//! by topic name: remove a topic's rows from `positions` before recreating it. All members must use
//! the same database file.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OptionalExtension, TransactionBehavior, params};
use timberline_client::{
    AssignedPartition, Client, ClientOptions, ConsumerOptions, GroupOptions, Isolation,
    ListenerFuture, Position, RebalanceListener, RecordBatch,
};
use tokio::signal::unix::{SignalKind, signal};

/// `records` has no unique key, so duplicates would be visible.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS records (topic TEXT, part INTEGER, offset INTEGER, key BLOB, value BLOB);
    CREATE TABLE IF NOT EXISTS positions (topic TEXT, part INTEGER, next INTEGER, PRIMARY KEY (topic, part));
";
/// How long a member waits for another member's write lock.
const LOCK_WAIT: Duration = Duration::from_secs(30);

/// Writes a topic into a SQLite database, exactly once.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    /// Database file. Created if missing.
    database: PathBuf,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let database = Database::open(&args.database)?;
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    // By default, a consumer also receives the records of aborted transactions.
    let committed = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
    let options = GroupOptions::new("sink-sqlite")
        .topics([args.topic])
        .fetch(committed);
    let mut consumer = client
        .group_consumer_with(options, database.clone())
        .await?;
    let (mut interrupt, mut terminate) = (
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
    );
    loop {
        // Write one batch per transaction, so that all its records share one disk sync.
        let batch = tokio::select! {
            batch = consumer.recv_batch() => batch?,
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        };
        // SQLite blocks. `block_in_place` keeps the consumer's tasks running, including heartbeats.
        let written = tokio::task::block_in_place(|| database.write(&batch))?;
        println!(
            "wrote {written} of {}/{} up to {}",
            batch.topic(),
            batch.partition(),
            batch.next_offset()
        );
    }
    consumer.close().await?;
    Ok(())
}

#[derive(Clone)]
struct Database(Arc<Mutex<Connection>>);

impl Database {
    fn open(path: &PathBuf) -> rusqlite::Result<Database> {
        let connection = Connection::open(path)?;
        connection.busy_timeout(LOCK_WAIT)?;
        let until = Instant::now() + LOCK_WAIT;
        // If two members switch a new file to WAL concurrently, SQLite fails one of them without
        // waiting.
        while let Err(error) = connection.execute_batch(SCHEMA) {
            let is_busy = error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy);
            if !is_busy || Instant::now() >= until {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(Database(Arc::new(Mutex::new(connection))))
    }

    /// Writes the new records and the next offset. Returns the number of records written.
    fn write(&self, batch: &RecordBatch) -> anyhow::Result<usize> {
        let (topic, partition) = (batch.topic(), batch.partition());
        let mut connection = self.0.lock();
        // Take the write lock first, so that the offset cannot change before the commit.
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let stored = position(&transaction, topic, partition)?.unwrap_or(0);
        let mut insert = transaction.prepare("INSERT INTO records VALUES (?1, ?2, ?3, ?4, ?5)")?;
        let mut written = 0;
        for record in batch.records() {
            let record = record?;
            if record.offset >= stored {
                let (key, value) = (record.key.as_deref(), record.value.as_deref());
                written +=
                    insert.execute(params![&**topic, partition, record.offset, key, value])?;
            }
        }
        drop(insert);
        transaction.execute(
            "INSERT OR REPLACE INTO positions VALUES (?1, ?2, ?3)",
            params![&**topic, partition, stored.max(batch.next_offset())],
        )?;
        transaction.commit()?;
        Ok(written)
    }
}

/// Returns the offset of the next record to write to the database.
fn position(db: &Connection, topic: &str, partition: i32) -> rusqlite::Result<Option<i64>> {
    let query = "SELECT next FROM positions WHERE topic = ?1 AND part = ?2";
    db.query_row(query, params![topic, partition], |row| row.get(0))
        .optional()
}

impl RebalanceListener for Database {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        Box::pin(async move {
            let db = self.0.lock();
            for one in partitions {
                let name = &one.partition;
                // A database failure also fails the first write, which ends the process. Starting
                // at the log start is slow but safe, because stored records are skipped.
                let stored = position(&db, &name.topic, name.partition).ok().flatten();
                one.start = Some(stored.map_or(Position::Earliest, Position::Offset));
            }
        })
    }
}
