//! `timberline queue list` and `timberline queue describe`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use timberline_client::{Error, QueueDescription, QueuePartition, Reason};

use super::failure;
use super::settings::{settings_value, summary};
use crate::complete::queues;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print, printable};
use crate::scheduled::{self, Scheduled};
use crate::values::show_duration;

/// The number of queues that a listing describes at a time.
const CONCURRENT_DESCRIBES: usize = 8;

/// List the queues. LAG counts unfinished records, and OLDEST is the age of the first.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline queue list\n  timberline queue list -o json | jq -r '.[].queue'"
)]
pub(super) struct ListArgs {
    #[command(flatten)]
    common: AdminArgs,
}

/// Show a queue's settings, totals and progress in each partition; -o wide adds its Kafka clients.
///
/// LAG counts all unfinished records, including those that are LOCKED by a worker or RETRYING after
/// a back-off. To find the cause of lag, use `timberline group explain`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline queue describe emails\n  timberline queue describe emails -o json | jq .lag"
)]
pub(super) struct DescribeArgs {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    #[command(flatten)]
    common: AdminArgs,
}

fn sum(queue: &QueueDescription, value: fn(&QueuePartition) -> i64) -> i64 {
    queue.partitions.iter().map(value).sum()
}

fn lag(queue: &QueueDescription) -> Option<i64> {
    queue.partitions.iter().map(|partition| partition.lag).sum()
}

fn oldest(queue: &QueueDescription) -> Option<Duration> {
    queue
        .partitions
        .iter()
        .filter_map(|partition| partition.oldest)
        .max()
}

fn topics(queue: &QueueDescription) -> Vec<&str> {
    let topics: BTreeSet<_> = queue
        .partitions
        .iter()
        .map(|at| at.topic.as_str())
        .collect();
    topics.into_iter().collect()
}

fn show_number(number: Option<i64>) -> String {
    number.map_or("-".to_owned(), |number| number.to_string())
}

fn show_age(age: Option<Duration>) -> String {
    let age = age
        .filter(|age| !age.is_zero())
        .map(|age| Duration::from_secs(age.as_secs()));
    age.map_or("-".to_owned(), show_duration)
}

fn queue_value(queue: &QueueDescription) -> Value {
    json!({
        "queue": queue.group,
        "topics": topics(queue),
        "workers": queue.workers,
        "lag": lag(queue),
        "oldest_ms": oldest(queue).map(|age| age.as_millis() as u64),
        "locked": sum(queue, |at| at.locked),
        "retrying": sum(queue, |at| at.retrying),
        "dead_letters_pending": sum(queue, |at| at.dead_letters_pending),
        "accepted": sum(queue, |at| at.accepted),
        "dead_lettered": sum(queue, |at| at.dead_lettered),
        "dropped": sum(queue, |at| at.dropped),
        "lost": sum(queue, |at| at.lost),
        "skipped": sum(queue, |at| at.skipped),
        "discarded": sum(queue, |at| at.discarded),
        "awaiting_redrive": queue.awaiting_redrive,
        "shares_dead_letter_topic": queue.shares_dead_letter_topic,
    })
}

fn partition_value(partition: &QueuePartition) -> Value {
    json!({
        "topic": partition.topic,
        "partition": partition.partition,
        "start": partition.start_offset,
        "end": partition.end_offset,
        "lag": partition.lag,
        "oldest_ms": partition.oldest.map(|age| age.as_millis() as u64),
        "locked": partition.locked,
        "retrying": partition.retrying,
        "dead_letters_pending": partition.dead_letters_pending,
        "limit": partition.limit,
        "problem": problem(partition),
    })
}

fn problem(partition: &QueuePartition) -> Option<&String> {
    partition
        .problem
        .as_ref()
        .or(partition.error.as_ref().map(|error| &error.message))
}

pub(super) async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let listed = admin.list_queues().await?;
    let described = stream::iter(&listed.groups).map(|group| admin.describe_queue(group));
    let described: Vec<_> = described.buffered(CONCURRENT_DESCRIBES).collect().await;
    let (mut queues, mut error) = (
        Vec::new(),
        listed.errors.into_iter().next().map(Error::from),
    );
    for result in described {
        match result {
            Ok(queue) => queues.push(queue),
            Err(cause) if cause.reason() == Some(Reason::UnknownGroup) => {}
            Err(cause) => error = Some(cause),
        }
    }
    print(
        args.common.output,
        &queues.iter().map(queue_value).collect(),
        || {
            let row = |queue: &QueueDescription| {
                vec![
                    queue.group.clone(),
                    topics(queue).join(","),
                    queue.workers.to_string(),
                    show_number(lag(queue)),
                    show_age(oldest(queue)),
                    sum(queue, |at| at.dead_lettered).to_string(),
                    show_number(queue.awaiting_redrive),
                ]
            };
            let headers = [
                "QUEUE",
                "TOPICS",
                "WORKERS",
                "LAG",
                "OLDEST",
                "DEAD-LETTERED",
                "TO REDRIVE",
            ];
            columns(&headers, &headers[2..], queues.iter().map(row).collect())
        },
    )?;
    error.map_or(Ok(()), |error| {
        Err(Failure::from(error).while_doing("queues may be missing"))
    })
}

fn partition_table(queue: &QueueDescription) -> String {
    let row = |at: &QueuePartition| {
        vec![
            at.topic.clone(),
            at.partition.to_string(),
            at.start_offset.to_string(),
            show_number(at.end_offset),
            show_number(at.lag),
            at.locked.to_string(),
            at.retrying.to_string(),
            show_age(at.oldest),
            at.limit.clone().unwrap_or("-".to_owned()),
        ]
    };
    let headers = [
        "TOPIC",
        "PARTITION",
        "START",
        "END",
        "LAG",
        "LOCKED",
        "RETRYING",
        "OLDEST",
        "LIMIT",
    ];
    let mut text = columns(
        &headers,
        &headers[1..8],
        queue.partitions.iter().map(row).collect(),
    );
    for at in &queue.partitions {
        if let Some(problem) = problem(at) {
            text += &format!("{}/{}: {}\n", at.topic, at.partition, printable(problem));
        }
    }
    text
}

pub(super) async fn describe(args: DescribeArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let queue = admin.describe_queue(&args.queue).await.map_err(failure)?;
    let settings = match admin.describe_queue_config(&args.queue).await {
        Err(error) if error.reason() == Some(Reason::PermissionDenied) => None,
        entries => Some(entries?),
    };
    let mut value = queue_value(&queue);
    value["settings"] = settings.as_deref().map(settings_value).into();
    value["partitions"] = queue.partitions.iter().map(partition_value).collect();
    let scheduled = scheduled::look_up(&admin, queue.partitions.iter().map(|at| &at.topic)).await;
    if !scheduled.is_empty() {
        value["scheduled"] = scheduled.iter().map(Scheduled::value).collect();
    }
    let members = queue.members.iter();
    value["members"] = members.map(|member| json!({"member": member.member_id, "client": member.client_id, "host": member.host, "topics": member.topics})).collect();
    print(args.common.output, &value, || {
        let mut rows = vec![
            ("queue", queue.group.clone()),
            ("workers", queue.workers.to_string()),
        ];
        rows.extend(settings.as_deref().map(summary).unwrap_or_default());
        let mut totals = format!(
            "{} accepted, {} dead-lettered",
            value["accepted"], value["dead_lettered"]
        );
        for (key, label) in [
            ("dropped", "dropped"),
            ("discarded", "discarded"),
            ("lost", "lost to retention"),
            ("dead_letters_pending", "waiting to be dead-lettered"),
        ] {
            if value[key] != 0 {
                totals += &format!(", {} {label}", value[key]);
            }
        }
        rows.push(("records", totals));
        rows.extend(scheduled.iter().map(|found| ("scheduled", found.text())));
        if let Some(count) = queue.awaiting_redrive.filter(|count| *count > 0) {
            let bound = if queue.shares_dead_letter_topic {
                "at most "
            } else {
                ""
            };
            rows.push(("to redrive", format!("{bound}{count}")));
        } else if queue.awaiting_redrive.is_none() && value["dead_lettered"] != 0 {
            rows.push(("to redrive", "unknown".to_owned()));
        }
        let mut text = format!("{}\n{}", key_values(&rows), partition_table(&queue));
        if args.common.output.is_wide() && !queue.members.is_empty() {
            let members = queue.members.iter().map(|member| {
                let cells = [
                    &member.member_id,
                    &member.client_id,
                    &member.host,
                    &member.topics.join(","),
                ];
                cells.map(|cell| printable(cell)).into()
            });
            text += &format!(
                "\n{}",
                columns(
                    &["MEMBER", "CLIENT", "HOST", "TOPICS"],
                    &[],
                    members.collect()
                )
            );
        }
        text
    })
}
