//! Postgres sink: writes each record exactly once, even across crashes.
//!
//! ```sh
//! cargo run -p timberline-client --example sink_postgres -- orders 'host=/var/run/postgresql user=app dbname=app'
//! psql app -c 'SELECT part, count(*) FROM records GROUP BY part'
//! ```
//!
//! As in `sink_sqlite`, the offset is stored **in the same transaction as the data**, reading
//! resumes from it, and records below it are skipped. Members lock the partition's offset row with
//! `FOR UPDATE`, so different partitions are written concurrently.
//!
//! **Guarantees.** Exactly once in this database, across `kill -9`, rebalances, lost commits and
//! Postgres restarts (the sink then exits and must be restarted). Records of aborted transactions
//! are omitted.
//!
//! **Limits.** Effects outside the transaction are at least once. With `synchronous_commit = off`,
//! Postgres may lose records together with their offset; they are then rewritten. Offsets are keyed
//! by topic name: remove a topic's rows from `positions` before recreating it.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use clap::Parser;
use timberline_client::{
    AssignedPartition, Client, ClientOptions, ConsumerOptions, GroupOptions, Isolation,
    ListenerFuture, Position, RebalanceListener, RecordBatch,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::NoTls;

/// `records` has no unique key, so duplicates would be visible. The lock is needed because
/// `IF NOT EXISTS` is not safe when members start concurrently.
const SCHEMA: &str = "
    BEGIN;
    SELECT pg_advisory_xact_lock(7071);
    CREATE TABLE IF NOT EXISTS records (topic TEXT, part INT, \"offset\" BIGINT, key BYTEA, value BYTEA);
    CREATE TABLE IF NOT EXISTS positions (topic TEXT, part INT, next BIGINT NOT NULL, PRIMARY KEY (topic, part));
    COMMIT;
";

/// Writes a topic into a Postgres database, exactly once.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    topic: String,
    /// A connection string, `host=… user=… dbname=…` or `postgres://…`.
    database: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut database = connect(&args.database).await?;
    database.batch_execute(SCHEMA).await?;
    let positions = Positions(connect(&args.database).await?);
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    // By default, a consumer also receives the records of aborted transactions.
    let committed = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
    let options = GroupOptions::new("sink-postgres")
        .topics([args.topic])
        .fetch(committed);
    let mut consumer = client.group_consumer_with(options, positions).await?;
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
        let written = write(&mut database, &batch).await?;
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

async fn connect(database: &str) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(database, NoTls).await?;
    // If the connection ends, every later call returns the error.
    tokio::spawn(connection);
    Ok(client)
}

/// Writes the new records and the next offset. Returns the number of records written.
async fn write(
    database: &mut tokio_postgres::Client,
    batch: &RecordBatch,
) -> anyhow::Result<usize> {
    let (topic, partition) = (&**batch.topic(), batch.partition());
    // The transaction is rolled back if it is dropped without a commit.
    let transaction = database.transaction().await?;
    let begin = "INSERT INTO positions VALUES ($1, $2, 0) ON CONFLICT DO NOTHING";
    transaction.execute(begin, &[&topic, &partition]).await?;
    // Lock the partition's row until the commit.
    let lock = "SELECT next FROM positions WHERE topic = $1 AND part = $2 FOR UPDATE";
    let row = transaction.query_one(lock, &[&topic, &partition]).await?;
    let stored: i64 = row.get(0);

    let (mut offsets, mut keys, mut values) = (Vec::new(), Vec::new(), Vec::new());
    for record in batch.records() {
        let record = record?;
        if record.offset >= stored {
            offsets.push(record.offset);
            keys.push(record.key.map(Vec::from));
            values.push(record.value.map(Vec::from));
        }
    }
    // One round trip for the whole batch.
    let rows =
        "INSERT INTO records SELECT $1, $2, * FROM unnest($3::bigint[], $4::bytea[], $5::bytea[])";
    transaction
        .execute(rows, &[&topic, &partition, &offsets, &keys, &values])
        .await?;
    let next = stored.max(batch.next_offset());
    let advance = "UPDATE positions SET next = $3 WHERE topic = $1 AND part = $2";
    transaction
        .execute(advance, &[&topic, &partition, &next])
        .await?;
    transaction.commit().await?;
    Ok(offsets.len())
}

/// Reads the stored offsets on a separate connection, to avoid waiting for an open transaction.
struct Positions(tokio_postgres::Client);

impl RebalanceListener for Positions {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        Box::pin(async move {
            for one in partitions {
                let (topic, partition) = (&*one.partition.topic, one.partition.partition);
                let query = "SELECT next FROM positions WHERE topic = $1 AND part = $2";
                let row = self.0.query_opt(query, &[&topic, &partition]).await;
                // A database failure also fails the next write, which ends the process. Starting at
                // the log start is slow but safe, because stored records are skipped.
                let stored = row.ok().flatten().map(|row| row.get(0));
                one.start = Some(stored.map_or(Position::Earliest, Position::Offset));
            }
        })
    }
}
