//! `timberline queue`: job queues with retries and dead letters.
//!
//! `settings` creates and configures queues, `show` lists and describes them, and `work` runs a
//! worker with the help of `command` and `idle`. `records` handles single records.
//! This module resets and deletes queues.

mod command;
mod idle;
mod records;
mod settings;
mod show;
mod work;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::v1::QueuePartition;
use timberline_client::{
    Admin, ConfigChange, ConfigSource, Error, PointChoice, Reason, ResetTarget,
};

pub(crate) use self::command::supervise;
use crate::backup::positions;
use crate::complete::{queues, topics};
use crate::confirm::confirm_for;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::group::guard::ResetGuard;
use crate::group::print_reset;
use crate::output::print;
use crate::output::warn;
use crate::scheduled;
use crate::values::{From, parse_from, parse_point};

/// Create, work on and inspect job queues (Kafka's share groups).
///
/// Any number of workers read a queue's topic, and acknowledge each record on its own. A record
/// that fails is retried, and finally copied to a dead-letter topic.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue create emails
  echo hello | timberline produce emails
  timberline queue work emails -- ./send-email
  timberline queue describe emails
  timberline queue redrive emails")]
pub(crate) struct QueueArgs {
    #[command(subcommand)]
    command: QueueCommand,
}

#[derive(Debug, Subcommand)]
enum QueueCommand {
    Create(settings::CreateArgs),
    Configure(settings::ConfigureArgs),
    Work(work::WorkArgs),
    List(show::ListArgs),
    Describe(show::DescribeArgs),
    Records(records::ListArgs),
    Retry(records::RetryArgs),
    Discard(records::DiscardArgs),
    Redrive(crate::redrive::QueueRedrive),
    Reset(ResetArgs),
    Delete(DeleteArgs),
}

/// Set a queue's position, and forget its attempts. The queue must have no workers.
///
/// Every record from the new position on is delivered, including those accepted before. `--to end`
/// purges the queue without deleting records from the topic.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue reset emails --to end
  timberline queue reset emails --to -1h --dry-run
  timberline queue reset emails --to-point -2h

TO is beginning, end, an offset, or a time: RFC 3339 with a zone, @UNIX_TIME, or a relative time such as -15m.")]
struct ResetArgs {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    /// The new position: beginning, end, OFFSET or TIME.
    #[arg(long, value_name = "TO", value_parser = parse_from, allow_hyphen_values = true, required_unless_present = "to_point")]
    to: Option<From>,
    /// Start at the first record that was unfinished at this restore point: a number or a time.
    #[arg(long, value_name = "POINT|TIME", value_parser = parse_point, allow_hyphen_values = true, conflicts_with = "to")]
    to_point: Option<PointChoice>,
    /// Reset only this topic; repeatable [default: all topics of the queue].
    #[arg(long = "topic", value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    topics: Vec<String>,
    /// Reset only these partitions, separated by commas.
    #[arg(long = "partition", value_name = "N,…", value_delimiter = ',')]
    partitions: Vec<i32>,
    #[command(flatten)]
    guard: ResetGuard,
    #[command(flatten)]
    common: AdminArgs,
}

/// Delete a queue and its settings. Its topics remain. The queue must have no workers.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline queue delete emails\n  timberline queue delete emails --topic old-emails --yes"
)]
struct DeleteArgs {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    /// Delete only the queue's progress in this topic.
    #[arg(long, add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: QueueArgs) -> Result<(), Failure> {
    match args.command {
        QueueCommand::Create(args) => settings::create(args).await,
        QueueCommand::Configure(args) => settings::configure(args).await,
        QueueCommand::Work(args) => Box::pin(work::work(args)).await,
        QueueCommand::List(args) => show::list(args).await,
        QueueCommand::Describe(args) => show::describe(args).await,
        QueueCommand::Records(args) => records::list(args).await,
        QueueCommand::Retry(args) => records::retry(args).await,
        QueueCommand::Discard(args) => records::discard(args).await,
        QueueCommand::Redrive(args) => crate::redrive::queue(args, failure).await,
        QueueCommand::Reset(args) => reset(args).await,
        QueueCommand::Delete(args) => delete(args).await,
    }
}

/// Replaces the advice that is meant for consumer groups.
fn failure(error: Error) -> Failure {
    let next = match error.reason() {
        Some(Reason::UnknownGroup) => {
            "List queues with `timberline queue list`, and consumer groups with `timberline group list`. `timberline queue create` creates a queue under a name that neither has."
        }
        Some(Reason::GroupNotEmpty) => {
            "Stop the workers first. A Kafka client that was killed counts until its session times out, and a job received over HTTP until it is acknowledged or its lock expires."
        }
        Some(Reason::InvalidConfig) => {
            "See the settings with `timberline queue configure QUEUE -o wide`."
        }
        Some(Reason::GroupFull) => "Start workers or delete queues, and repeat the command.",
        _ => return error.into(),
    };
    Failure::from(error).next(next)
}

/// The given topics, or else those that the queue has read.
async fn topics_of(admin: &Admin, queue: &str, given: Vec<String>) -> Result<Vec<String>, Failure> {
    if !given.is_empty() {
        return Ok(given);
    }
    let partitions = admin
        .describe_queue(queue)
        .await
        .map_err(failure)?
        .partitions;
    let topics: BTreeSet<_> = partitions
        .into_iter()
        .map(|partition| partition.topic)
        .collect();
    if topics.is_empty() {
        return Err(Failure::failed(format!("queue {queue} has no topics yet"))
            .next("Specify them with --topic."));
    }
    Ok(topics.into_iter().collect())
}

async fn reset(args: ResetArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let targets: Vec<_> = match args.to {
        Some(to) => {
            let target = |topic| ResetTarget {
                topic,
                partitions: args.partitions.clone(),
                to: to.reset_to(),
            };
            let topics = topics_of(&admin, &args.queue, args.topics.clone()).await?;
            topics.into_iter().map(target).collect()
        }
        None => {
            let (point, selected) = (args.to_point, (&args.topics[..], &args.partitions[..]));
            positions::targets(
                &admin,
                (&args.queue, true),
                point.unwrap_or_default(),
                selected,
            )
            .await?
        }
    };
    let described = admin.describe_queue(&args.queue).await;
    if args.guard.dry_run && described.as_ref().is_ok_and(|queue| queue.workers > 0) {
        warn("the reset will fail until the queue's workers have stopped");
    }
    let is_new = described.is_err_and(|error| error.reason() == Some(Reason::UnknownGroup));
    if is_new && args.guard.dry_run && admin.describe_group(&args.queue, false).await.is_ok() {
        return Err(Failure::failed(format!(
            "`{}` is a consumer group, not a queue",
            args.queue
        )));
    }
    let topics = BTreeSet::from_iter(targets.iter().map(|target| target.topic.clone()));
    let reset = async |targets: &[ResetTarget], dry_run| {
        (admin.reset_queue(&args.queue, targets, dry_run).await).map_err(failure)
    };
    let queue = ("queue's name", &*args.queue);
    let outcomes = args
        .guard
        .reset(&args.common, queue, targets, reset)
        .await?;
    if is_new {
        warn(&format!(
            "queue {} did not exist, so a reset creates it",
            args.queue
        ));
    }
    scheduled::warn_of_remaining(&admin, &Vec::from_iter(topics)).await;
    // A reset can add a topic to the queue.
    settings::check_for_loop(&admin, &args.queue).await;
    print_reset(args.common.output, outcomes, args.guard.dry_run)
}

async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let (admin, queue) = (args.common.admin().await?, &args.queue);
    let partitions = admin
        .describe_queue(queue)
        .await
        .map(|found| found.partitions);
    let topics = Vec::from_iter(partitions.iter().flatten().map(|at| at.topic.clone()));
    let is_unread = partitions.is_ok()
        && args
            .topic
            .as_ref()
            .is_some_and(|name| !topics.contains(name));
    scheduled::warn_of_remaining(
        &admin,
        args.topic.as_ref().map_or(&topics, std::slice::from_ref),
    )
    .await;
    if !args.yes {
        confirm_for(
            &admin,
            &args.common.client.cluster_name(),
            &topics,
            ("queue", queue),
            "forget which of its records are finished",
        )
        .await?;
        let now = admin
            .describe_queue(queue)
            .await
            .map(|found| found.partitions);
        let has_started_over = |new: &QueuePartition| {
            partitions.iter().flatten().all(|old| {
                (&old.topic, old.partition) != (&new.topic, new.partition)
                    || new.start_offset < old.start_offset
            })
        };
        if now.iter().flatten().any(has_started_over) {
            return Err(Failure::failed(format!(
                "queue {queue} has changed during the prompt; nothing was deleted"
            )));
        }
    }
    let mut settings = Vec::new();
    if args.topic.is_none() {
        let entries = admin.describe_queue_config(queue).await?.into_iter();
        let explicit = entries.filter(|entry| entry.source() == ConfigSource::Topic);
        settings.extend(explicit.map(|entry| ConfigChange::reset(entry.key)));
    }
    let existed = match admin.delete_queue(queue, args.topic.as_slice()).await {
        // Settings may precede a queue, and outlive one that a Kafka client deleted.
        Err(error) if error.reason() == Some(Reason::UnknownGroup) && !settings.is_empty() => false,
        deleted => deleted.map(|()| true).map_err(failure)?,
    };
    if !settings.is_empty() {
        admin.alter_queue_config(queue, &settings).await?;
    }
    if let Some(topic) = args.topic.as_ref().filter(|_| !is_unread)
        && let Ok(config) = admin.describe_queue_config(queue).await
        && settings::dead_letter_topic(&config).is_some()
    {
        warn(&format!(
            "if the queue reads {topic} again, a redrive also returns the dead letters that it has returned before, unless --since excludes them"
        ));
    }
    let value = json!({"queue": queue, "topic": args.topic, "deleted": !is_unread});
    print(args.common.output, &value, || match &args.topic {
        Some(topic) if is_unread => format!("queue {queue} has no progress in {topic}\n"),
        Some(topic) => format!("deleted the progress of queue {queue} in {topic}\n"),
        None if existed => format!("deleted queue {queue}\n"),
        None => format!("deleted the settings for {queue}; there was no such queue\n"),
    })
}
