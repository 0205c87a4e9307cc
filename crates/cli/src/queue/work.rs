//! `timberline queue work`: a worker that runs a command for each record.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::{self, Write, stderr, stdout};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap_complete::ArgValueCandidates;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use timberline_client::{Client, QueueConsumer, QueueOptions, QueueRecord, Reason};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::command::Runner;
use super::idle::IdleCheck;
use super::{failure, topics_of, warn};
use crate::complete::{queues, topics};
use crate::connect::ClientArgs;
use crate::failure::{Failure, cause_of};
use crate::signals::{Signals, listen_while_writing};
use crate::values::{count, parse_duration};

/// The exit code that rejects a record: `EX_DATAERR` of sysexits.h.
const REJECT_CODE: i32 = 65;
/// The interval between checks that the cluster can be reached.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a worker may take to return its records after a second signal.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Run a command for each record, with the value on its standard input.
///
/// Exit code 0 accepts the record, 65 rejects it without further attempts, and any other result
/// releases it for a retry. Without a command, each value is printed and accepted.
///
/// The command's environment has QUEUE_TOPIC, QUEUE_PARTITION, QUEUE_OFFSET, QUEUE_ATTEMPT and
/// QUEUE_KEY. QUEUE_HEADERS has the headers as JSON, and each is also in a variable such as
/// QUEUE_HEADER_CONTENT_TYPE. A key or header with a zero byte gets no variable. One beyond 32 KiB
/// is omitted, and so are headers that would take the JSON beyond 120 KiB.
///
/// The lock is renewed while the command runs. The command is killed if the lock is lost or the
/// worker dies. Ctrl-C waits for running commands; a second one kills them.
///
/// The worker fails if it reaches no broker within --request-timeout. With --idle or --count, it also
/// fails if it is interrupted, or if a lock was lost or an outcome is not confirmed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue work emails -- ./send-email
  timberline queue work thumbnails --concurrency 8 --max-time 5m -- sh -c 'convert - -resize 64 \"$QUEUE_OFFSET.png\"'
  timberline queue work emails --count 1")]
pub(super) struct WorkArgs {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    /// Read this topic; repeatable [default: all topics of the queue].
    #[arg(long = "topic", value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    topics: Vec<String>,
    /// The number of records to process at once.
    #[arg(short, long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Exit after this many deliveries.
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    /// Exit once there has been nothing to do for this long. Records in back-off stay in the queue.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    idle: Option<Duration>,
    /// Kill a command after this long, and release its record.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_time: Option<Duration>,
    /// Do not report each record's outcome on standard error.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    client: ClientArgs,
    /// The command and its arguments. No shell interprets them.
    #[arg(last = true)]
    command: Vec<OsString>,
}

async fn after(time: Option<Duration>) {
    match time {
        Some(time) => sleep(time).await,
        None => std::future::pending().await,
    }
}

/// How the processing of a record ended.
enum End {
    Exited(ExitStatus),
    TimedOut,
    /// With the cause.
    LockLost(String),
}

/// The results that make a run with --idle or --count fail.
#[derive(Default)]
struct Tally {
    dropped: usize,
    unconfirmed: usize,
}

/// A topic, a partition and an offset.
type Position = (String, i32, i64);

fn position(record: &QueueRecord) -> Position {
    (record.topic.clone(), record.partition, record.offset)
}

/// Writes on another thread, so that a blocked pipe stops neither renewals nor signals.
async fn write(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

async fn print_value(value: Bytes) -> Result<ExitStatus, String> {
    let printed = write(move || {
        let mut output = stdout().lock();
        crate::terminal::Destination::of_stdout().write(&mut output, &value)?;
        output.write_all(b"\n").and_then(|()| output.flush())
    });
    let printed = printed.await.map(|()| ExitStatus::default());
    printed.map_err(|error| format!("cannot write the output: {error}"))
}

async fn execute(
    args: &WorkArgs,
    runner: Option<&Runner>,
    record: &QueueRecord,
    superseded: oneshot::Receiver<()>,
) -> Result<End, String> {
    let Some(runner) = runner else {
        // Output that has begun cannot be taken back, so it continues without the lock.
        let renew = async {
            record.keep_locked().await;
            std::future::pending().await
        };
        return tokio::select! {
            status = print_value(record.value.clone().unwrap_or_default()) => status.map(End::Exited),
            never = renew => never,
        };
    };
    tokio::select! {
        biased;
        Ok(()) = superseded => Ok(End::LockLost("the record was delivered again".to_owned())),
        status = runner.run(record) => status.map(End::Exited),
        () = after(args.max_time) => Ok(End::TimedOut),
        error = record.keep_locked() => Ok(End::LockLost(cause_of(&error))),
    }
}

fn reason_of(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("the command exited with code {code}"),
        (_, signal) => format!("the command was killed by signal {}", signal.unwrap_or(0)),
    }
}

/// # Errors
/// The command cannot be started, or the output is closed. The record keeps its attempt.
async fn process(
    args: &WorkArgs,
    runner: Option<&Runner>,
    record: QueueRecord,
    superseded: oneshot::Receiver<()>,
) -> Result<Tally, Failure> {
    let name = format!(
        "{}/{} offset {}, attempt {}",
        record.topic, record.partition, record.offset, record.delivery_count
    );
    let end = match execute(args, runner, &record, superseded).await {
        Ok(end) => end,
        Err(cause) => {
            let _ = record.put_back().await;
            return Err(Failure::failed(cause));
        }
    };
    let is_rejected = matches!(end, End::Exited(status) if status.code() == Some(REJECT_CODE));
    let is_lost = matches!(end, End::LockLost(_));
    let may_be_dropped = record.is_final_attempt && record.drops_failures;
    let (outcome, result) = match end {
        // The loss of a final attempt's lock finishes the record too.
        End::Exited(status) if status.success() && record.is_final_attempt => (
            "accepted".to_owned(),
            record.accept_and_check().await.map(|()| false),
        ),
        End::Exited(status) if status.success() => {
            ("accepted".to_owned(), record.accept().await.map(|()| false))
        }
        End::Exited(status) if is_rejected => (
            "rejected".to_owned(),
            record.reject_and_check(&reason_of(status)).await,
        ),
        End::Exited(status) => (
            format!("failed ({status})"),
            record.fail_and_check(&reason_of(status)).await,
        ),
        End::TimedOut => (
            "exceeded --max-time".to_owned(),
            record
                .fail_and_check("the command exceeded --max-time")
                .await,
        ),
        End::LockLost(cause) => {
            // If the lock does still exist, the next attempt need not wait for it.
            drop(record.put_back());
            (
                format!("killed the command, because the lock is lost: {cause}"),
                Ok(false),
            )
        }
    };
    let tally = Tally {
        dropped: usize::from(!is_rejected && matches!(result, Ok(true))),
        unconfirmed: usize::from(is_lost || result.is_err()),
    };
    let mut line = match result {
        Err(error) => format!(
            "{name}: {outcome}, but that is not confirmed: {}",
            cause_of(&error)
        ),
        Ok(true) => format!(
            "warning: {name}: {outcome}; the record is dropped, because the queue has no dead-letter topic"
        ),
        Ok(false) if !is_lost && (args.quiet || runner.is_none()) => return Ok(tally),
        Ok(false) => format!("{name}: {outcome}"),
    };
    if tally.unconfirmed > 0 && may_be_dropped {
        line = format!(
            "warning: {line}; the record may have been dropped, because the queue has no dead-letter topic"
        );
    }
    let _ = write(move || writeln!(stderr(), "{line}")).await;
    Ok(tally)
}

/// Resolves once no broker responds within the request timeout.
async fn unreachable(client: &Client) -> Failure {
    loop {
        sleep(PROBE_INTERVAL).await;
        if let Err(error) = client.cluster().await
            && error.is_retriable()
        {
            return error.into();
        }
    }
}

impl Tally {
    fn add(&mut self, other: &Tally) {
        self.dropped += other.dropped;
        self.unconfirmed += other.unconfirmed;
    }

    fn result(&self) -> Result<(), Failure> {
        match (self.dropped, self.unconfirmed) {
            (0, 0) => Ok(()),
            (0, unconfirmed) => Err(Failure::failed(format!(
                "the outcome of {} is not confirmed",
                count(unconfirmed, "attempt")
            ))),
            (dropped, _) => Err(Failure::failed(format!(
                "the queue dropped {} after the last attempt",
                count(dropped, "record")
            ))
            .next("Upgrade the brokers, which then keep failed records.")),
        }
    }
}

async fn run(args: &WorkArgs, client: &Client, queue: &QueueConsumer) -> Result<(), Failure> {
    let runner = Runner::start(&args.command, &args.client)?;
    let mut signals = match runner {
        Some(_) => exit_after_second_signal()?,
        None => listen_while_writing()?,
    };
    let (mut running, mut held) = (
        FuturesUnordered::new(),
        HashMap::<Position, oneshot::Sender<()>>::new(),
    );
    let (mut left, mut result, mut tally) =
        (args.count.unwrap_or(u64::MAX), Ok(()), Tally::default());
    let mut unreachable = std::pin::pin!(unreachable(client));
    let (mut is_idle, mut signal) = (false, None);
    let mut idle_check = IdleCheck::new(client.admin(), &args.queue, &args.topics);
    while result.is_ok() && !is_idle && signal.is_none() && (left > 0 || !running.is_empty()) {
        tokio::select! {
            record = queue.next(), if left > 0 && running.len() < args.concurrency.into() => match record {
                Ok(record) => {
                    left -= 1;
                    idle_check.reset();
                    // After a failover, this worker may get a record that it is still processing.
                    let (supersede, superseded) = oneshot::channel();
                    held.retain(|_, earlier| !earlier.is_closed());
                    held.insert(position(&record), supersede).map(|earlier| earlier.send(()));
                    running.push(process(args, runner.as_ref(), record, superseded));
                }
                Err(error) => result = Err(failure(error)),
            },
            Some(done) = running.next() => result = done.map(|done| tally.add(&done)),
            checked = async { after(args.idle).await; idle_check.is_drained().await }, if running.is_empty() => {
                result = checked.map(|is_drained| is_idle = is_drained);
            }
            failure = &mut unreachable => result = Err(failure),
            name = signals.next() => signal = Some(name),
        }
    }
    let finish = async {
        for done in running.collect::<Vec<_>>().await {
            result = result.and(done.map(|done| tally.add(&done)));
        }
        result?;
        if args.idle.is_none() && args.count.is_none() {
            return Ok(());
        }
        tally.result()?;
        // The last deliveries of --count may have finished after the signal.
        (signal.filter(|_| left > 0)).map_or(Ok(()), |name| Err(Failure::interrupted(name)))
    };
    tokio::select! {
        result = finish => result,
        signal = signals.again() => Err(Failure::failed(format!("{signal}: killed the running commands"))),
    }
}

/// Listens for signals, and ends the process soon after the second, even if its output is blocked.
fn exit_after_second_signal() -> Result<Signals, Failure> {
    let mut beside = Signals::listen()?;
    tokio::spawn(async move {
        beside.next().await;
        beside.again().await;
        sleep(ABORT_TIMEOUT).await;
        std::process::exit(crate::failure::FAILED.into());
    });
    Signals::listen()
}

pub(super) async fn work(args: WorkArgs) -> Result<(), Failure> {
    let client = args.client.connect().await?;
    let admin = client.admin();
    let topics = topics_of(&admin, &args.queue, args.topics.clone()).await?;
    // A queue with a mistyped name would process every record again.
    if !args.topics.is_empty()
        && let Err(error) = admin.describe_queue(&args.queue).await
        && error.reason() == Some(Reason::UnknownGroup)
    {
        let queue = &args.queue;
        warn(&format!("creating queue {queue}, which does not exist"));
    }
    if !args.topics.is_empty() {
        tokio::spawn(super::settings::warn_of_loop_with_topics(
            admin,
            args.queue.clone(),
            topics.clone(),
        ));
    }
    let queue = client
        .queue_consumer(QueueOptions::new(&args.queue, "").topics(topics))
        .await?;
    let result = run(&args, &client, &queue).await;
    queue.close().await;
    result
}
