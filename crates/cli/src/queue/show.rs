//! `timberline queue list` and `timberline queue describe`.

use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use futures::{StreamExt, stream};
use timberline_client::v1::{DescribeQueueResponse, QueuePartition};
use timberline_client::{Error, Reason};
use timberline_json as json;

use super::failure;
use super::settings::{settings_value, summary};
use crate::complete::queues;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, or_dash, print, printable};
use crate::scheduled::{self, Scheduled};
use crate::values::{millis, show_duration};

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

fn show_number(number: Option<i64>) -> String {
    number.map_or("-".to_owned(), |number| number.to_string())
}

fn show_age(ms: Option<i64>) -> String {
    let age = ms
        .map(millis)
        .filter(|age| !age.is_zero())
        .map(|age| Duration::from_secs(age.as_secs()));
    age.map_or("-".to_owned(), show_duration)
}

pub(super) async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let listed = admin.list_queues().await?;
    let described = stream::iter(&listed.queues).map(|queue| admin.describe_queue(&queue.group_id));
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
        &queues.iter().map(json::queue).collect(),
        || {
            let row = |queue: &DescribeQueueResponse| {
                vec![
                    queue.group_id.clone(),
                    Vec::from_iter(queue.topics()).join(","),
                    queue.workers.to_string(),
                    show_number(queue.lag()),
                    show_age(queue.oldest_ms()),
                    queue
                        .partitions
                        .iter()
                        .map(|at| at.totals().dead_lettered)
                        .sum::<i64>()
                        .to_string(),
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

fn partition_table(queue: &DescribeQueueResponse) -> String {
    let row = |at: &QueuePartition| {
        vec![
            at.topic.clone(),
            at.partition.to_string(),
            at.start_offset.to_string(),
            show_number(at.end_offset),
            show_number(at.lag),
            at.locked.to_string(),
            at.retrying.to_string(),
            show_age(at.oldest_ms),
            or_dash(&at.limit),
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
        if let Some(problem) = at.problem_or_error() {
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
    let mut value = json::queue(&queue);
    value["settings"] = settings.as_deref().map(settings_value).into();
    value["partitions"] = json::list(&queue.partitions);
    let scheduled = scheduled::look_up(&admin, queue.partitions.iter().map(|at| &at.topic)).await;
    if !scheduled.is_empty() {
        value["scheduled"] = scheduled.iter().map(Scheduled::value).collect();
    }
    value["members"] = json::list(&queue.members);
    print(args.common.output, &value, || {
        let mut rows = vec![
            ("queue", queue.group_id.clone()),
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
