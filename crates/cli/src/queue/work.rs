//! `timberline queue work`: a worker that runs a command for each record.

use std::ffi::{OsStr, OsString};
use std::io::{Write, stderr, stdout};
use std::os::unix::ffi::OsStrExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use timberline_client::{QueueConsumer, QueueOptions, QueueRecord, Reason};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::sleep;

use super::{failure, topics_of};
use crate::complete::{queues, topics};
use crate::connect::ClientArgs;
use crate::failure::{Failure, cause_of};
use crate::signals::Signals;
use crate::values::parse_duration;

/// The exit code that rejects a record: `EX_DATAERR` of sysexits.h.
const REJECT_CODE: i32 = 65;
/// A longer key is not passed, because it could exceed the limit on the environment.
const KEY_BYTES_MAX: usize = 32 << 10;

/// Run a command for each record, with the value on its standard input.
///
/// Exit code 0 accepts the record, 65 rejects it without further attempts, and any other result
/// releases it for a retry. The lock is renewed while the command runs. Its environment has
/// QUEUE_TOPIC, QUEUE_PARTITION, QUEUE_OFFSET, QUEUE_ATTEMPT and QUEUE_KEY. Without a command, each
/// value is printed and accepted. Ctrl-C waits for running commands; a second one kills them.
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
    /// Exit once there has been nothing to do for this long.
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

/// Runs the command. Returns `None` if it exceeded its time.
async fn execute(
    args: &WorkArgs,
    program: &OsStr,
    record: &QueueRecord,
) -> std::io::Result<Option<ExitStatus>> {
    let mut command = Command::new(program);
    command
        .args(&args.command[1..])
        .stdin(Stdio::piped())
        .kill_on_drop(true);
    // A group of its own keeps Ctrl-C from interrupting the command.
    command.process_group(0).env_remove("QUEUE_KEY").envs([
        ("QUEUE_TOPIC", record.topic.clone()),
        ("QUEUE_PARTITION", record.partition.to_string()),
        ("QUEUE_OFFSET", record.offset.to_string()),
        ("QUEUE_ATTEMPT", record.delivery_count.to_string()),
    ]);
    let key = record
        .key
        .as_deref()
        .filter(|key| key.len() <= KEY_BYTES_MAX && !key.contains(&0));
    command.envs(key.map(|key| ("QUEUE_KEY", OsStr::from_bytes(key))));
    let mut child = command.spawn()?;
    let mut group = ProcessGroup(child.id());
    let input = child.stdin.take();
    let feed_and_renew = async {
        let feed = async {
            // The command need not read its input.
            if let Some(mut input) = input {
                let _ = input
                    .write_all(record.value.as_deref().unwrap_or_default())
                    .await;
            }
        };
        let renew = async {
            loop {
                sleep(record.lock_duration / 3).await;
                if record
                    .renew()
                    .await
                    .is_err_and(|error| !error.is_retriable())
                {
                    return;
                }
            }
        };
        tokio::join!(feed, renew);
        std::future::pending().await
    };
    tokio::select! {
        status = child.wait() => {
            group.0 = None;
            status.map(Some)
        }
        () = after(args.max_time) => Ok(None),
        never = feed_and_renew => never,
    }
}

/// Kills a command and its descendants when dropped.
struct ProcessGroup(Option<u32>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        use rustix::process::{Pid, Signal, kill_process_group};
        if let Some(group) = self.0.and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

fn print_value(record: &QueueRecord) -> std::io::Result<()> {
    let mut output = stdout().lock();
    output.write_all(record.value.as_deref().unwrap_or_default())?;
    output.write_all(b"\n").and_then(|()| output.flush())
}

/// # Errors
/// The command cannot be started, or the output is closed. The record keeps its attempt.
async fn process(args: &WorkArgs, record: QueueRecord) -> Result<(), Failure> {
    let name = format!(
        "{}/{} offset {}, attempt {}",
        record.topic, record.partition, record.offset, record.delivery_count
    );
    let status = match args.command.first() {
        Some(program) => execute(args, program, &record)
            .await
            .map_err(|error| format!("cannot run {program:?}: {error}")),
        None => print_value(&record)
            .map(|()| Some(ExitStatus::default()))
            .map_err(|error| format!("cannot write the output: {error}")),
    };
    let (outcome, result) = match status {
        Err(cause) => {
            let _ = record.put_back().await;
            return Err(Failure::failed(cause));
        }
        Ok(Some(status)) if status.success() => ("accepted".to_owned(), record.accept().await),
        Ok(Some(status)) if status.code() == Some(REJECT_CODE) => (
            "rejected".to_owned(),
            record.reject("the command exited with code 65").await,
        ),
        Ok(Some(status)) => (format!("failed ({status})"), record.release().await),
        Ok(None) => ("exceeded --max-time".to_owned(), record.release().await),
    };
    let _ = match result {
        Err(error) => writeln!(
            stderr(),
            "{name}: {outcome}, but that is not confirmed: {}",
            cause_of(&error)
        ),
        Ok(()) if args.quiet || args.command.is_empty() => Ok(()),
        Ok(()) => writeln!(stderr(), "{name}: {outcome}"),
    };
    Ok(())
}

async fn run(args: &WorkArgs, queue: &QueueConsumer) -> Result<(), Failure> {
    let (mut signals, mut running) = (Signals::listen()?, FuturesUnordered::new());
    let (mut left, mut result) = (args.count.unwrap_or(u64::MAX), Ok(()));
    while result.is_ok() && (left > 0 || !running.is_empty()) {
        tokio::select! {
            record = queue.next(), if left > 0 && running.len() < args.concurrency.into() => match record {
                Ok(record) => {
                    left -= 1;
                    running.push(process(args, record));
                }
                Err(error) => result = Err(failure(error)),
            },
            Some(done) = running.next() => result = done,
            () = after(args.idle), if running.is_empty() => break,
            _ = signals.next() => break,
        }
    }
    tokio::select! {
        _ = running.collect::<Vec<_>>() => result,
        signal = signals.again() => Err(Failure::failed(format!("{signal}: killed the running commands"))),
    }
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
        let _ = writeln!(
            stderr(),
            "warning: creating queue {}, which does not exist",
            args.queue
        );
    }
    let queue = client
        .queue_consumer(QueueOptions::new(&args.queue, "").topics(topics))
        .await?;
    let result = run(&args, &queue).await;
    queue.close().await;
    result
}
