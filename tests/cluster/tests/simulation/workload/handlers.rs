//! Two processes, which stop and crash, run concurrent handlers over a group. Some attempts fail, and some
//! records become dead letters. The handlers' database has outages. One that affects all keys must cause no
//! dead letter, and those of one that affects a single key are redriven.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use timberline_client::{
    ConsumedRecord, Error, GroupOptions, HandlerError, Position, ProcessOptions, ProducerRecord,
    Reason, RedriveOptions,
};
use timberline_runtime::sync::Mutex;

use super::context::{Attempt, Context, ensure, pause, retry};
use super::history::{History, number, read_committed, value};

const TOPIC: &str = "orders";
const DEAD_LETTERS: &str = "orders-dead";
const GROUP: &str = "handlers";
const KEYS: usize = 5;
/// The fewest successes during a failed attempt that the client takes as evidence against its record.
const OVERTAKING_RECORDS: usize = 4;
const ATTEMPTS: u32 = 10;

/// Items of partitions.
type Set<T> = Arc<Mutex<BTreeSet<(i32, T)>>>;

fn is_malformed(number: usize) -> bool {
    number % 23 == 7
}

/// Occupies a key until the handler returns or is cancelled.
struct Occupied(Set<usize>, (i32, usize));

impl Drop for Occupied {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Database {
    #[default]
    Up,
    Down,
    DownForKey(usize),
}

/// A record's failed attempts, and whether an outage of all keys does not explain one of them.
type Failures = BTreeMap<(i32, i64), (u32, bool)>;

/// What the handlers of all processes have done.
#[derive(Clone, Default)]
struct Results {
    database: Arc<Mutex<Database>>,
    failures: Arc<Mutex<Failures>>,
    /// The offsets that were applied, or rejected as malformed.
    applied: Set<i64>,
    /// The offsets that may have become dead letters because of the database.
    postponed: Set<i64>,
    /// Both of those.
    handled: Set<i64>,
    /// For each start of a handler: its record, and the lower offsets that were not handled at that time.
    starts: Set<(i64, Vec<i64>)>,
}

async fn handle(
    results: Results,
    running: Set<usize>,
    record: ConsumedRecord,
) -> Result<(), HandlerError> {
    let (partition, number) = (record.partition, number(&record.value));
    let key = (partition, number % KEYS);
    if !running.lock().insert(key) {
        // A panic would only be retried.
        eprintln!("two handlers of a process have the key {key:?}");
        std::process::exit(1);
    }
    let _occupied = Occupied(running, key);
    let is_open = |offset: &i64| !results.handled.lock().contains(&(partition, *offset));
    let open = (0..record.offset).filter(is_open).collect();
    results
        .starts
        .lock()
        .insert((partition, (record.offset, open)));
    let applied_before = results.applied.lock().len();
    pause(
        0..=if rand::random_ratio(1, 20) {
            3_000
        } else {
            100
        },
    )
    .await;
    let (database, position) = (*results.database.lock(), (partition, record.offset));
    if [Database::Down, Database::DownForKey(key.1)].contains(&database) || rand::random_ratio(1, 5)
    {
        // A slow attempt that fails after later records have succeeded looks like a poison record's.
        let is_overtaken = results.applied.lock().len() >= applied_before + OVERTAKING_RECORDS;
        let mut failures = results.failures.lock();
        let (count, is_suspect) = failures.entry(position).or_default();
        *count += 1;
        *is_suspect |= database != Database::Down || is_overtaken;
        if *count >= ATTEMPTS && *is_suspect {
            results.postponed.lock().insert(position);
            results.handled.lock().insert(position);
        }
        return Err("the database is unavailable".into());
    }
    results.applied.lock().insert(position);
    results.handled.lock().insert((partition, record.offset));
    match is_malformed(number) {
        true => Err(HandlerError::permanent("malformed")),
        false => Ok(()),
    }
}

async fn process(context: &Context, results: &Results) {
    loop {
        let group = GroupOptions::new(GROUP)
            .topics([TOPIC])
            .session_timeout(Duration::from_secs(3))
            .fetch(read_committed());
        let options = ProcessOptions::new(group)
            .concurrency(rand::random_range(2..12))
            .buffer_bytes(128 << 10)
            .max_attempts(ATTEMPTS)
            .retry_backoff_max(Duration::from_millis(200))
            .drain_timeout(Duration::from_secs(1))
            .dead_letter_topic(DEAD_LETTERS);
        let (results, running) = (results.clone(), Set::default());
        let handler = move |record| handle(results.clone(), Arc::clone(&running), record);
        tokio::select! {
            result = context.client.process(options, pause(500..=12_000), handler) => match result {
                Ok(()) | Err(Error::HandlersUnfinished { .. }) => {}
                // The last commit has failed.
                Err(Error::NotAssigned { .. }) => {}
                Err(error) if matches!(error.reason(), Some(Reason::MemberFenced | Reason::NotAssigned)) => {}
                Err(error) => assert!(error.is_retriable(), "a handler's process failed: {error}"),
            },
            () = pause(500..=24_000) => {}
        }
        pause(0..=500).await;
    }
}

async fn redrive(context: &Context) -> timberline_client::Result<()> {
    let mut options = RedriveOptions::default();
    options.reason = Some("database".to_owned());
    let done = context.admin.redrive_group(GROUP, &options).await?;
    assert_eq!(done.stopped, [""; 0]);
    Ok(())
}

async fn cause_outages(context: &Context, results: &Results) {
    while context.continues_after(10_000..=20_000).await {
        *results.database.lock() = match rand::random() {
            true => Database::Down,
            false => Database::DownForKey(rand::random_range(0..KEYS)),
        };
        pause(1_000..=20_000).await;
        *results.database.lock() = Database::Up;
        // The last redrive is repeated until it succeeds.
        let _ = redrive(context).await;
    }
}

async fn write(context: &Context, history: &History) {
    let producer = context.producer().await;
    let write = async || {
        let fill = |number, record: ProducerRecord| {
            let value = value(number, rand::random_range(8..6_000));
            record
                .with_key((number % KEYS).to_string())
                .with_value(value)
        };
        history.write_with(&producer, fill).await
    };
    while context.continues_after(0..=800).await {
        join_all((0..rand::random_range(1..=6)).map(|_| write())).await;
    }
    history.complete(write).await;
}

pub(super) async fn run(context: &Context) {
    context.create(TOPIC, 2, &[]).await;
    context.create(DEAD_LETTERS, 1, &[]).await;
    let histories = [0, 1].map(|partition| context.history(TOPIC, partition));
    let results = Results::default();
    let commits = retry(
        "the handlers commit every record",
        async || -> Attempt<_> {
            let mut committed = [0; 2];
            for found in context.admin.group_offsets(GROUP, &[]).await? {
                let (partition, offset) = (found.partition, found.offset.unwrap_or(0));
                let handled = results
                    .handled
                    .lock()
                    .range((partition, 0)..(partition, offset))
                    .count();
                assert_eq!(
                    handled as i64, offset,
                    "an unhandled record of partition {partition} is committed"
                );
                committed[partition as usize] = offset;
            }
            let mut all = histories.iter().zip(committed);
            ensure(
                all.all(|(history, offset)| history.is_read_to(offset)),
                committed,
            )?;
            Ok(committed)
        },
    );
    let writes = join_all(histories.map(|history| write(context, history)));
    let work = async {
        let (_, committed, ()) = tokio::join!(writes, commits, cause_outages(context, &results));
        retry(
            "the redriven records are applied",
            async || -> Attempt<_> {
                let open = Vec::from_iter(
                    results
                        .postponed
                        .lock()
                        .difference(&results.applied.lock())
                        .copied(),
                );
                if !open.is_empty() {
                    redrive(context).await?;
                }
                ensure(open.is_empty(), open)
            },
        )
        .await;
        committed
    };
    let committed = tokio::select! {
        committed = work => committed,
        () = process(context, &results) => unreachable!(),
        () = process(context, &results) => unreachable!(),
    };
    let dead_letters: Vec<_> = retry("the dead letters are read", async || {
        let reader = context
            .client
            .read_to_end(DEAD_LETTERS, Position::Earliest, read_committed());
        reader.await?.into_stream().try_collect().await
    })
    .await;
    for (history, committed) in histories.into_iter().zip(committed) {
        let records = history.check(&context.client).await;
        let starts = results.starts.lock().clone();
        for (_, (offset, open)) in starts.iter().filter(|start| start.0 == history.partition) {
            let key = |offset: i64| records.get(offset as usize).map(|record| &record.key);
            let overtaken = open.iter().find(|&&earlier| key(earlier) == key(*offset));
            assert!(
                key(*offset).is_none() || overtaken.is_none(),
                "{history}: {offset} overtakes {overtaken:?}"
            );
        }
        for record in &records[..committed as usize] {
            let is_copy = |copy: &ConsumedRecord| {
                let origin = ["partition", "offset"]
                    .map(|name| copy.header(&format!("__dlq.errors.{name}")));
                let expected = [record.partition.to_string(), record.offset.to_string()];
                origin == expected.each_ref().map(|text| Some(text.as_bytes()))
                    && (&copy.key, &copy.value) == (&record.key, &record.value)
            };
            if results
                .postponed
                .lock()
                .contains(&(record.partition, record.offset))
            {
                continue;
            }
            let is_expected = is_malformed(number(&record.value));
            assert_eq!(
                dead_letters.iter().any(is_copy),
                is_expected,
                "{history}: the dead letter of {}",
                record.offset
            );
        }
    }
}
