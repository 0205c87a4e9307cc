//! Timers and a database: a row in SQLite for each series of a network's seismic events that ends
//! with a quiet hour.
//!
//! ```sh
//! timberline topic create quakes --partitions 3
//! sort -t : -k 2 crates/worker/examples/data/earthquakes.txt | timberline produce quakes -K :
//! cargo run -p timberline-worker --example swarms -- --directory state/a --snapshots snapshots/swarms swarms.db
//! sqlite3 swarms.db 'SELECT * FROM swarms ORDER BY events DESC LIMIT 5'
//! ```
//!
//! Rows, dead letters and the checkpoint are written in one transaction, so each row is there
//! exactly once.

mod common;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension, TransactionBehavior, params};
use serde::{Deserialize, Serialize};
use timberline_worker::{BoxError, Checkpoint, Commit, Database, Event, Job, Json, Keyed, Output};

const QUIET_MS: i64 = 3_600_000;

/// The database schema. The `swarms` table has no unique key, so duplicate output would be visible.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS swarms (network TEXT, first_ms INTEGER, last_ms INTEGER, events INTEGER);
    CREATE TABLE IF NOT EXISTS dead_letters (part INTEGER, offset INTEGER, kind TEXT, reason TEXT, value BLOB);
    CREATE TABLE IF NOT EXISTS checkpoints (part INTEGER PRIMARY KEY, offset INTEGER, snapshot TEXT);
";

/// Finds series of seismic events.
#[derive(Parser)]
struct Args {
    #[command(flatten)]
    worker: common::Flags,
    /// Database file shared by all workers. Created if missing.
    database: PathBuf,
}

#[derive(Default, Serialize, Deserialize)]
struct Swarm {
    first_ms: i64,
    last_ms: i64,
    events: u32,
}

type Row = (String, Swarm);
type Network<'a> = Keyed<'a, Json<Swarm>, Row>;

fn on_event(network: &mut Network<'_>, (): ()) {
    let time_ms = network.time_ms();
    if network
        .get()
        .is_some_and(|swarm| time_ms >= swarm.last_ms + QUIET_MS)
    {
        close(network);
    }
    let (first_ms, last_ms) = network
        .get()
        .map_or((time_ms, time_ms), |swarm| (swarm.first_ms, swarm.last_ms));
    network.cancel_timer(last_ms + QUIET_MS);
    network.set_timer(last_ms.max(time_ms) + QUIET_MS);
    let swarm = network.state();
    (swarm.first_ms, swarm.last_ms) = (first_ms.min(time_ms), last_ms.max(time_ms));
    swarm.events += 1;
}

fn close(network: &mut Network<'_>) {
    if let Some(Json(swarm)) = network.take() {
        network.cancel_timer(swarm.last_ms + QUIET_MS);
        network.emit((String::from_utf8_lossy(network.key()).into_owned(), swarm));
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let connection = Connection::open(args.database)?;
    connection.busy_timeout(Duration::from_secs(30))?;
    connection.execute_batch(SCHEMA)?;
    let events = Job::read("swarms", "quakes", |record| {
        let line = str::from_utf8(record.value.as_deref().unwrap_or_default())?;
        let (time_ms, _) = line.split_once(',').ok_or("expected TIME,MAGNITUDE,TYPE")?;
        Ok(Event::of(record, ()).at(time_ms.parse()?))
    });
    let job = events
        .idle_after(Duration::from_secs(60))
        .process_with_timers(on_event, close);
    common::run(
        args.worker,
        job,
        Output::database(Sqlite(Mutex::new(connection))),
    )
    .await
}

struct Sqlite(Mutex<Connection>);

fn stored(connection: &Connection, partition: i32) -> rusqlite::Result<Option<Checkpoint>> {
    let query = "SELECT offset, snapshot FROM checkpoints WHERE part = ?1";
    let row = connection.query_row(query, [partition], |row| {
        Ok(Checkpoint {
            offset: row.get(0)?,
            snapshot: row.get(1)?,
        })
    });
    row.optional()
}

impl Database for Sqlite {
    type Row = Row;

    fn checkpoint(&self, partition: i32) -> Result<Option<Checkpoint>, BoxError> {
        Ok(stored(&self.0.lock(), partition)?)
    }

    fn commit(&self, commit: Commit<'_, Row>) -> Result<bool, BoxError> {
        let mut connection = self.0.lock();
        // Take the write lock first, so that no other worker commits between the comparison and the
        // write.
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if stored(&transaction, commit.partition)?.as_ref() != commit.previous {
            return Ok(false);
        }
        for (network, swarm) in &commit.rows {
            let row = params![network, swarm.first_ms, swarm.last_ms, swarm.events];
            transaction.execute("INSERT INTO swarms VALUES (?1, ?2, ?3, ?4)", row)?;
        }
        for letter in &commit.dead_letters {
            let row = params![
                commit.partition,
                letter.offset,
                letter.kind.as_str(),
                letter.reason,
                letter.value.as_deref()
            ];
            transaction.execute("INSERT INTO dead_letters VALUES (?1, ?2, ?3, ?4, ?5)", row)?;
        }
        let row = params![commit.partition, commit.next.offset, commit.next.snapshot];
        transaction.execute(
            "INSERT OR REPLACE INTO checkpoints VALUES (?1, ?2, ?3)",
            row,
        )?;
        transaction.commit()?;
        Ok(true)
    }
}
