//! `timberline group seek` and `timberline group delete`.

use std::collections::BTreeMap;
use std::io::{Write, stderr};

use clap::{ArgGroup, Args};
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::v1::ResetOffsetsResult;
use timberline_client::{
    Admin, ApiError, GroupDescription, PointChoice, Position, Reason, ResetTarget, ResetTo,
    TopicSelection,
};
use timberline_json as json;

use super::guard::ResetGuard;
use super::sources;
use crate::backup::positions;
use crate::complete::{groups, topics};
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{Format, columns, print};
use crate::values::{From, IsolationArgs, count, parse_from, parse_point};
use crate::waiting::open_transaction;

/// Reset a group's offsets. The group must have no members, and is created if it does not exist.
///
/// A move that skips records asks for a confirmation. `--to end` stops before an open transaction,
/// so that the group receives all of it.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("where").required(true).args(["to", "by", "to_point", "to_group", "to_file"]))]
#[command(
    after_help = "Examples:\n  timberline group seek billing --to beginning --dry-run\n  timberline group seek billing --topic orders --to -1h\n  timberline group seek billing --topic orders --partition 3 --to 150000\n  timberline group seek billing --by -100\n  timberline group seek billing --to-point -2h\n\nTO is beginning, end, an offset, or a time: RFC 3339 with a zone, @UNIX_TIME, or a relative time such as -15m."
)]
pub(super) struct SeekArgs {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    /// The new position: beginning, end, OFFSET or TIME.
    #[arg(long, value_name = "TO", value_parser = parse_from, allow_hyphen_values = true)]
    to: Option<From>,
    /// Shift the committed offsets by N; negative values move backwards.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    by: Option<i64>,
    /// Use the offsets that the group had at this restore point: a number or a time.
    #[arg(long, value_name = "POINT|TIME", value_parser = parse_point, allow_hyphen_values = true)]
    to_point: Option<PointChoice>,
    /// Use this group's committed offsets.
    #[arg(long, value_name = "GROUP", add = ArgValueCandidates::new(groups))]
    to_group: Option<String>,
    /// Use the offsets in this file, or `-` for standard input. Each line has a topic, a partition
    /// and an offset, separated by spaces or commas.
    #[arg(long, value_name = "FILE")]
    to_file: Option<std::path::PathBuf>,
    /// Reset only this topic; repeatable [default: all partitions with committed offsets].
    #[arg(long = "topic", value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    topics: Vec<String>,
    /// Reset only these partitions, separated by commas.
    #[arg(
        long = "partition",
        value_name = "N,…",
        value_delimiter = ',',
        requires = "topics"
    )]
    partitions: Vec<i32>,
    #[command(flatten)]
    isolation: IsolationArgs,
    #[command(flatten)]
    guard: ResetGuard,
    #[command(flatten)]
    common: AdminArgs,
}

/// Delete an empty group, or a group's committed offsets for one topic.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group delete billing
  timberline group delete billing --topic orders --yes")]
pub(super) struct DeleteArgs {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    /// Delete only the offsets for this topic. No member may be subscribed to it.
    #[arg(long, add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Validate without making changes. The permission to delete is not checked.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn seek(args: SeekArgs) -> Result<(), Failure> {
    if !args.isolation.is_committed() && !matches!(args.to, Some(From::End)) {
        return Err(Failure::usage("--uncommitted requires --to end"));
    }
    let admin = args.common.admin().await?;
    let dry_run = args.guard.dry_run;
    let reset = async |targets: &[ResetTarget], dry_run| {
        Ok((admin.reset_group_offsets(&args.group, targets, dry_run)).await?)
    };
    let apply = async |targets| {
        let group = ("group ID", &*args.group);
        args.guard.reset(&args.common, group, targets, &reset).await
    };
    if let Some(point) = args.to_point {
        let (group, selected) = (
            (&*args.group, false),
            (&args.topics[..], &args.partitions[..]),
        );
        let targets = positions::targets(&admin, group, point, selected).await?;
        return print_reset(args.common.output, apply(targets).await?, dry_run);
    }
    let given = match (&args.to_group, &args.to_file) {
        (Some(group), _) => Some(sources::of_group(&admin, group).await?),
        (_, Some(path)) => Some(sources::of_file(path)?),
        _ => None,
    };
    if let Some(offsets) = given {
        let targets = sources::targets(offsets, &args.topics, &args.partitions)?;
        for given in targets
            .chunk_by(|a, b| a.topic == b.topic)
            .filter(|_| args.partitions.is_empty())
        {
            warn_of_skipped(
                &admin,
                &given[0].topic,
                given.len(),
                "for which the source has no offset",
            )
            .await;
        }
        // One invalid offset must not leave the group with a part of them.
        let mut outcomes = admin
            .reset_group_offsets(&args.group, &targets, true)
            .await?;
        for (outcome, target) in outcomes.iter_mut().zip(&targets) {
            if let Some(error) = &mut outcome.error {
                outcome.topic.clone_from(&target.topic);
                outcome.partition = target.partitions[0];
                if error.reason() == Some(Reason::OffsetOutOfRange) {
                    error
                        .message
                        .insert_str(0, &format!("{}/{}: ", outcome.topic, outcome.partition));
                }
            }
        }
        let is_valid = outcomes.iter().all(|outcome| outcome.error.is_none());
        if is_valid {
            outcomes = apply(targets).await?;
        }
        return print_reset(args.common.output, outcomes, dry_run || !is_valid);
    }
    let to = match (args.to, args.by) {
        (Some(to), _) => to.reset_to(),
        (None, Some(by)) => ResetTo::ShiftBy(by),
        (None, None) => return Err(Failure::usage("specify --to or --by")),
    };
    let mut targets = targets(&admin, &args, to).await?;
    match (to, args.isolation.is_committed()) {
        (ResetTo::Latest, false) => targets = high_watermarks(&admin, targets).await?,
        (ResetTo::Latest, true) => {
            let is_reset = |topic: &str, number| {
                targets.iter().any(|target| {
                    target.topic == topic
                        && (target.partitions.is_empty() || target.partitions.contains(&number))
                })
            };
            if let Some(open) = open_transaction(&admin, is_reset).await {
                let _ = writeln!(stderr(), "note: {open}, so the group stops before it");
            }
        }
        _ => {}
    }
    print_reset(args.common.output, apply(targets).await?, dry_run)
}

/// Prints the outcome of a reset, and fails if any partition did.
pub(crate) fn print_reset(
    output: Format,
    outcomes: Vec<ResetOffsetsResult>,
    dry_run: bool,
) -> Result<(), Failure> {
    let value = |entry: &ResetOffsetsResult| {
        json::merged(
            json::of(entry),
            json!({"changed": entry.error.is_none() && !dry_run}),
        )
    };
    let values = outcomes.iter().map(value).collect();
    print(output, &values, || {
        // If all partitions failed with the same error, report it only once, below.
        let error = |entry: &ResetOffsetsResult| entry.error.as_ref().map(|e| e.message.clone());
        let first = outcomes.first().and_then(error);
        if first.is_some() && outcomes.iter().all(|entry| error(entry) == first) {
            return String::new();
        }
        let row = |entry: &ResetOffsetsResult| {
            vec![
                entry.topic.clone(),
                entry.partition.to_string(),
                entry
                    .offset_before
                    .map_or("-".to_owned(), |offset| offset.to_string()),
                match entry.result() {
                    Ok(offset) => offset.to_string(),
                    Err(error) => error
                        .reason
                        .map_or("error", |reason| reason.as_str())
                        .to_owned(),
                },
            ]
        };
        let after = if dry_run { "WOULD BE" } else { "NOW" };
        let headers = ["TOPIC", "PARTITION", "BEFORE", after];
        columns(&headers, &headers[1..], outcomes.iter().map(row).collect())
    })?;
    let failed = outcomes.into_iter().find_map(|entry| entry.result().err());
    failed.map_or(Ok(()), |error| Err(failure_of(error)))
}

/// Replaces the targets with the high watermarks of their partitions.
async fn high_watermarks(
    admin: &Admin,
    targets: Vec<ResetTarget>,
) -> Result<Vec<ResetTarget>, Failure> {
    let mut ends = Vec::new();
    for ResetTarget {
        topic,
        mut partitions,
        ..
    } in targets
    {
        if partitions.is_empty() {
            partitions
                .extend(0..admin.describe_topic(&topic).await?.topic().partitions.len() as i32);
        }
        let items: Vec<_> = partitions
            .into_iter()
            .map(|number| (number, Position::Latest))
            .collect();
        for end in admin.list_offsets(&topic, &items).await? {
            ends.push(ResetTarget {
                topic: topic.clone(),
                partitions: vec![end.partition],
                to: ResetTo::Offset(end.offset),
            });
        }
    }
    Ok(ends)
}

async fn warn_of_skipped(admin: &Admin, topic: &str, moved: usize, reason: &str) {
    // A topic that cannot be described fails in the reset, with its own error.
    let described = admin.describe_topic(topic).await;
    let all = described.map_or(0, |described| described.topic().partitions.len());
    if all > moved {
        let others = count(all - moved, "partition");
        let _ = writeln!(
            stderr(),
            "warning: skipping {others} of topic {topic} {reason}"
        );
    }
}

fn failure_of(error: ApiError) -> Failure {
    timberline_client::Error::from(error).into()
}

/// The partitions to reset: those specified, or all with committed offsets.
async fn targets(admin: &Admin, args: &SeekArgs, to: ResetTo) -> Result<Vec<ResetTarget>, Failure> {
    if !args.topics.is_empty() {
        let target = |topic: &String| ResetTarget {
            topic: topic.clone(),
            partitions: args.partitions.clone(),
            to,
        };
        return Ok(args.topics.iter().map(target).collect());
    }
    let committed = match admin.group_offsets(&args.group, &[]).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => Vec::new(),
        response => response?,
    };
    let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for entry in committed
        .into_iter()
        .filter(|entry| !entry.topic.is_empty())
    {
        topics.entry(entry.topic).or_default().push(entry.partition);
    }
    if topics.is_empty() {
        return Err(Failure::failed(format!(
            "group {} has committed nothing, so its topics are unknown",
            args.group
        ))
        .next("Specify the topics with --topic."));
    }
    for (topic, committed) in &topics {
        warn_of_skipped(
            admin,
            topic,
            committed.len(),
            "without a committed offset; add --topic to move all partitions",
        )
        .await;
    }
    let target = |(topic, partitions)| ResetTarget {
        topic,
        partitions,
        to,
    };
    Ok(topics.into_iter().map(target).collect())
}

pub(super) async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let client = args.common.client.connect().await?;
    let admin = client.admin();
    // Validate before prompting for confirmation.
    let group = admin.describe_group(&args.group, false).await?;
    if let Some(topic) = &args.topic {
        client.metadata(topic).await?;
        return delete_offsets(&admin, &args, &group, topic).await;
    }
    if !group.members.is_empty() {
        let members = count(group.members.len(), "member");
        let error = ApiError::new(
            Reason::GroupNotEmpty,
            format!("group {} has {members}", args.group),
        );
        return Err(failure_of(error));
    }
    if !args.dry_run {
        if !args.yes {
            confirm(
                &args.common.client.cluster_name(),
                "group ID",
                &args.group,
                "delete the group and its offsets",
            )?;
        }
        admin.delete_group(&args.group).await?;
    }
    let value = json!({"group": args.group, "deleted": !args.dry_run});
    print(args.common.output, &value, || {
        format!("{} {}\n", done(args.dry_run), args.group)
    })
}

fn done(dry_run: bool) -> &'static str {
    match dry_run {
        true => "would delete",
        false => "deleted",
    }
}

async fn delete_offsets(
    admin: &Admin,
    args: &DeleteArgs,
    group: &GroupDescription,
    topic: &str,
) -> Result<(), Failure> {
    let committed = group.partitions.iter();
    let committed = committed.filter(|entry| entry.topic == topic && entry.committed.is_some());
    let mut forgotten: Vec<i32> = committed.map(|entry| entry.partition).collect();
    let subscribers = group.members.iter().filter(|member| {
        // A pattern shows only in the assignment.
        let mut partitions = member.assigned.iter().chain(&member.target);
        member.topics.iter().any(|name| name == topic) || partitions.any(|at| *at.topic == *topic)
    });
    if let subscribers @ 1.. = subscribers.count() {
        let members = count(subscribers, "member");
        let message = format!("group {} has {members} subscribed to {topic}", args.group);
        return Err(failure_of(ApiError::new(Reason::GroupNotEmpty, message)));
    }
    if !args.dry_run {
        if !args.yes {
            confirm(
                &args.common.client.cluster_name(),
                "group ID",
                &args.group,
                &format!("delete its offsets for {topic}"),
            )?;
        }
        let selection = [TopicSelection::all(topic)];
        let outcomes = admin.delete_group_offsets(&args.group, &selection).await?;
        if let Some(error) = outcomes.iter().find_map(|entry| entry.error.clone()) {
            return Err(timberline_client::Error::from(error).into());
        }
        forgotten = outcomes.iter().map(|entry| entry.partition).collect();
    }
    let value = json!({
        "group": args.group,
        "topic": topic,
        "partitions": forgotten,
        "deleted": !args.dry_run,
    });
    print(args.common.output, &value, || {
        let offsets = count(forgotten.len(), "offset");
        let (done, group) = (done(args.dry_run), &args.group);
        format!("{done} {offsets} of {group} in {topic}\n")
    })
}
