//! `timberline group`: consumer groups, their members, offsets and lag.

mod explain;
mod offsets;
mod repair;
mod sources;

use std::collections::BTreeMap;
use std::io::{Write, stderr};
use std::time::Duration;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use timberline_client::{
    Admin, GroupDescription, GroupMember, GroupPartition, GroupSummary, TopicPartition,
};

pub(crate) use self::offsets::print_reset;
use crate::complete::{groups, topics};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::signals::Signals;
use crate::values::{count, parse_duration, show_time};
use crate::waiting::transaction_note;

/// The number of groups that a wide listing describes at a time.
const CONCURRENT_DESCRIBES: usize = 8;

/// Inspect, reset, delete and repair consumer groups.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group list
  timberline group lag billing --watch
  timberline group explain billing
  timberline group seek billing --to -1h --dry-run
  timberline consume orders --group billing")]
pub(crate) struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    List(ListArgs),
    Describe(DescribeArgs),
    Lag(LagArgs),
    Explain(explain::ExplainArgs),
    Seek(offsets::SeekArgs),
    Delete(offsets::DeleteArgs),
    Repair(repair::RepairArgs),
}

/// List the groups; -o wide adds their lag.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline group list\n  timberline group list --prefix team-a. -o json | jq -r '.[].group'"
)]
struct ListArgs {
    /// List only groups whose ID has this prefix.
    #[arg(long, default_value = "")]
    prefix: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Show a group's state, members and assignments; -o wide adds committed offsets.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline group describe billing\n  timberline group describe billing -o wide"
)]
struct DescribeArgs {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Show a group's lag per partition.
///
/// LAG is the number of records from the committed offset to the end; AGE is the age of the first
/// of those records. A large LAG may include transaction markers, aborted records and offsets that
/// compaction removed. To find the cause of lag, use `timberline group explain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group lag billing
  timberline group lag billing --watch --every 5s
  timberline group lag billing -o json | jq 'map(.lag) | add'")]
struct LagArgs {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    /// Show only this topic.
    #[arg(long, add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Show only lagging partitions.
    #[arg(long)]
    behind: bool,
    /// Refresh until interrupted with Ctrl-C.
    #[arg(short, long)]
    watch: bool,
    /// Refresh interval for --watch.
    #[arg(long, default_value = "2s", value_parser = parse_duration, value_name = "TIME", requires = "watch")]
    every: Duration,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: GroupArgs) -> Result<(), Failure> {
    match args.command {
        GroupCommand::List(args) => list(args).await,
        GroupCommand::Describe(args) => describe(args).await,
        GroupCommand::Lag(args) => lag(args).await,
        GroupCommand::Explain(args) => explain::explain(args).await,
        GroupCommand::Seek(args) => offsets::seek(args).await,
        GroupCommand::Delete(args) => offsets::delete(args).await,
        GroupCommand::Repair(args) => repair::repair(args).await,
    }
}

async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let listed = admin.list_groups(&args.prefix).await?;
    let wide = args.common.output.is_wide();
    let lags = listed
        .groups
        .iter()
        .filter(|_| wide)
        .map(|group| total_lag(&admin, &group.group));
    let lags: Vec<_> = stream::iter(lags)
        .buffered(CONCURRENT_DESCRIBES)
        .collect()
        .await;
    let value = |group: &GroupSummary| {
        json!({
            "group": group.group,
            "state": group.state.as_str(),
            "assignor": group.assignor,
            "members": group.members,
            "coordinator": group.coordinator_id,
        })
    };
    let values = listed.groups.iter().map(value).collect();
    print(args.common.output, &values, || {
        let row = |group: &GroupSummary| {
            vec![
                group.group.clone(),
                group.state.as_str().to_owned(),
                group.members.to_string(),
                group.assignor.clone(),
                group.coordinator_id.to_string(),
            ]
        };
        let mut headers = vec!["GROUP", "STATE", "MEMBERS", "ASSIGNOR", "COORDINATOR"];
        headers.extend(wide.then_some("LAG"));
        let mut rows: Vec<_> = listed.groups.iter().map(row).collect();
        for (row, lag) in rows.iter_mut().zip(lags) {
            row.push(lag.map_or("-".to_owned(), |lag| lag.to_string()));
        }
        columns(&headers, &["MEMBERS", "COORDINATOR", "LAG"], rows)
    })?;
    match listed.errors.into_iter().next() {
        None => Ok(()),
        Some(error) => Err(Failure::from(timberline_client::Error::from(error))
            .while_doing("not all coordinators responded, so groups may be missing")),
    }
}

async fn total_lag(admin: &Admin, group: &str) -> Option<i64> {
    let (group, has_hidden) = admin.describe_group_lag(group).await.ok()?;
    let is_known = !has_hidden && !group.partitions.is_empty();
    let lags = group.partitions.iter().map(|entry| entry.lag);
    lags.sum::<Option<i64>>().filter(|_| is_known)
}

fn partition_value(entry: &GroupPartition) -> Value {
    let mut value = json!({
        "topic": entry.topic,
        "partition": entry.partition,
        "member": entry.member_id,
        "committed": entry.committed,
        "committed_at_ms": entry.committed_at_ms,
        "metadata": entry.metadata,
        "log_start": entry.log_start,
        "end": entry.end,
        "lag": entry.lag,
        "lag_ms": entry.lag_time.map(|time| time.as_millis() as u64),
    });
    if let Some(error) = &entry.error {
        value["error"] = error.message.as_str().into();
        value["reason"] = error.reason.map(|reason| reason.as_str()).into();
    }
    value
}

fn by_topic(parts: &[TopicPartition]) -> BTreeMap<&str, Vec<i32>> {
    let mut topics: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for entry in parts {
        topics
            .entry(&entry.topic)
            .or_default()
            .push(entry.partition);
    }
    topics
}

fn member_value(member: &GroupMember) -> Value {
    json!({
        "member": member.member_id,
        "instance": member.instance_id,
        "client": member.client_id,
        "address": member.client_address,
        "rack": member.rack,
        "epoch": member.epoch,
        "connected": member.connected,
        "session_timeout_ms": member.session_timeout.as_millis() as u64,
        "topics": member.topics,
        "topic_pattern": member.topic_pattern,
        "assigned": by_topic(&member.assigned),
        "target": by_topic(&member.target),
    })
}

/// The JSON output of `group describe`.
pub(crate) fn group_value(group: &GroupDescription) -> Value {
    json!({
        "group": group.group,
        "state": group.state.as_str(),
        "assignor": group.assignor,
        "epoch": group.epoch,
        "coordinator": group.coordinator_id,
        "members": group.members.iter().map(member_value).collect::<Vec<_>>(),
        "partitions": group.partitions.iter().map(partition_value).collect::<Vec<_>>(),
    })
}

/// Formats partitions as ranges, such as `orders 0-3,7`.
fn ranges(parts: &[TopicPartition]) -> String {
    let topics = by_topic(parts).into_iter().map(|(topic, mut numbers)| {
        numbers.sort_unstable();
        let mut runs: Vec<(i32, i32)> = Vec::new();
        for number in numbers {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => runs.push((number, number)),
            }
        }
        let runs = runs.into_iter().map(|(first, last)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        });
        format!("{topic} {}", runs.collect::<Vec<_>>().join(","))
    });
    topics.collect::<Vec<_>>().join("  ")
}

async fn describe(args: DescribeArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let (group, has_hidden) = admin.describe_group_lag(&args.group).await?;
    let wide = args.common.output.is_wide();
    let note = transaction_note(&admin, args.common.output, |topic, number| {
        lags_in(&group, topic, number)
    })
    .await;
    print(args.common.output, &group_value(&group), || {
        group_text(&group, has_hidden, wide) + &note
    })
}

fn lags_in(group: &GroupDescription, topic: &str, partition: i32) -> bool {
    group
        .partitions
        .iter()
        .any(|entry| entry.partition == partition && entry.topic == topic && entry.lag != Some(0))
}

/// Why a group's partitions do not show its whole lag.
fn missing_topics(group: &GroupDescription, has_hidden: bool) -> Option<&'static str> {
    match has_hidden {
        true => Some("the lag in topics that you may not describe is unknown"),
        false if group.partitions.is_empty() => {
            Some("the lag is unknown, because the group has no partitions")
        }
        false => None,
    }
}

/// The sum of the known lags, and a remark on the others.
fn known_lag<'a>(
    partitions: impl Iterator<Item = &'a GroupPartition> + Clone,
    missing: Option<&str>,
) -> (i64, String) {
    let mut remark = match partitions
        .clone()
        .filter(|entry| entry.error.is_some())
        .count()
    {
        0 => String::new(),
        unknown => format!(" (the lag of {} is unknown)", count(unknown, "partition")),
    };
    remark.extend(missing.map(|why| format!(" ({why})")));
    (partitions.filter_map(|entry| entry.lag).sum(), remark)
}

fn group_text(group: &GroupDescription, has_hidden: bool, wide: bool) -> String {
    let (lag, unknown) = known_lag(group.partitions.iter(), missing_topics(group, has_hidden));
    let mut text = key_values(&[
        ("group", group.group.clone()),
        ("state", group.state.as_str().to_owned()),
        ("assignor", group.assignor.clone()),
        ("coordinator", format!("broker {}", group.coordinator_id)),
        ("members", group.members.len().to_string()),
        ("partitions", group.partitions.len().to_string()),
        ("lag", format!("{lag}{unknown}")),
    ]);
    if !group.members.is_empty() {
        let mut headers = vec!["MEMBER", "CLIENT", "ADDRESS", "CONNECTED", "HOLDS"];
        if wide {
            headers.extend(["INSTANCE", "RACK", "EPOCH", "IS TO HOLD"]);
        }
        let row = |member: &GroupMember| {
            let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
            let mut row = vec![
                member.member_id.clone(),
                member.client_id.clone(),
                member.client_address.clone(),
                if member.connected { "yes" } else { "no" }.to_owned(),
                ranges(&member.assigned),
            ];
            if wide {
                row.extend([
                    or_none(&member.instance_id),
                    or_none(&member.rack),
                    member.epoch.to_string(),
                    ranges(&member.target),
                ]);
            }
            row
        };
        let rows = group.members.iter().map(row).collect();
        text.push('\n');
        text.push_str(&columns(&headers, &["EPOCH"], rows));
    }
    if wide && !group.partitions.is_empty() {
        text.push('\n');
        let all: Vec<&GroupPartition> = group.partitions.iter().collect();
        text.push_str(&lag_table(&all));
    }
    text
}

fn lag_table(partitions: &[&GroupPartition]) -> String {
    let number = |number: Option<i64>| number.map_or("-".to_owned(), |number| number.to_string());
    let row = |entry: &&GroupPartition| {
        let age = entry.lag_time.map(|time| {
            // Show milliseconds only for ages below one second.
            let displayed = match time.as_secs() {
                0 => Duration::from_millis(time.as_millis() as u64),
                seconds => Duration::from_secs(seconds),
            };
            humantime::format_duration(displayed).to_string()
        });
        vec![
            entry.topic.clone(),
            entry.partition.to_string(),
            number(entry.committed),
            number(entry.end),
            match &entry.error {
                Some(error) => error
                    .reason
                    .map_or("error", |reason| reason.as_str())
                    .to_owned(),
                None => number(entry.lag),
            },
            age.unwrap_or_else(|| "-".to_owned()),
            entry.committed_at_ms.map_or("-".to_owned(), show_time),
            entry.member_id.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let headers = [
        "TOPIC",
        "PARTITION",
        "COMMITTED",
        "END",
        "LAG",
        "AGE",
        "COMMITTED AT",
        "MEMBER",
    ];
    columns(
        &headers,
        &headers[1..6],
        partitions.iter().map(row).collect(),
    )
}

async fn lag(args: LagArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    if !args.watch {
        return show_lag(&admin, &args).await;
    }
    let mut signals = Signals::listen()?;
    tokio::select! {
        ended = watch_lag(&admin, &args) => ended,
        _ = signals.next() => Ok(()),
    }
}

async fn watch_lag(admin: &Admin, args: &LagArgs) -> Result<(), Failure> {
    loop {
        show_lag(admin, args).await?;
        tokio::time::sleep(args.every).await;
    }
}

async fn show_lag(admin: &Admin, args: &LagArgs) -> Result<(), Failure> {
    let (group, has_hidden) = admin.describe_group_lag(&args.group).await?;
    let wanted = |entry: &&GroupPartition| {
        let topic = args
            .topic
            .as_ref()
            .is_none_or(|topic| entry.topic == *topic);
        topic && (!args.behind || entry.lag != Some(0))
    };
    if let Some(topic) = &args.topic
        && !group.partitions.iter().any(|entry| entry.topic == *topic)
    {
        let message = format!(
            "group {} neither reads {topic} nor has committed offsets for it",
            args.group
        );
        return Err(Failure::failed(message).next(format!(
            "List the group's topics with `timberline group lag -- {}`.",
            crate::output::shell_word(&args.group)
        )));
    }
    let missing = missing_topics(&group, has_hidden).filter(|_| args.topic.is_none());
    if let Some(why) = missing.filter(|_| !args.common.output.is_table()) {
        let _ = writeln!(stderr(), "warning: {why}");
    }
    let displayed: Vec<&GroupPartition> = group.partitions.iter().filter(wanted).collect();
    let note = transaction_note(admin, args.common.output, |topic, number| {
        lags_in(&group, topic, number)
    })
    .await;
    let values = displayed
        .iter()
        .map(|entry| partition_value(entry))
        .collect();
    print(args.common.output, &values, || {
        let (lag, unknown) = known_lag(displayed.iter().copied(), missing);
        let end = match args.watch {
            true => "\n",
            false => "",
        };
        format!(
            "{}{} behind in {}{unknown}, group {}\n{note}{end}",
            lag_table(&displayed),
            count(lag, "record"),
            count(displayed.len(), "partition"),
            group.state.as_str(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_formatted_as_ranges() {
        let parts = |topic: &str, numbers: &[i32]| {
            let entry = |number: &i32| TopicPartition::new(topic, *number);
            numbers.iter().map(entry).collect::<Vec<_>>()
        };
        let mut all = parts("orders", &[7, 0, 1, 2, 9, 8]);
        all.extend(parts("audit", &[4]));
        assert_eq!(ranges(&all), "audit 4  orders 0-2,7-9");
        assert_eq!(ranges(&[]), "");
    }

    #[test]
    fn a_partition_in_json() {
        let entry = GroupPartition {
            topic: "orders".to_owned(),
            partition: 3,
            committed: Some(5),
            end: Some(9),
            lag: Some(4),
            lag_time: Some(Duration::from_millis(1500)),
            ..GroupPartition::default()
        };
        let value = partition_value(&entry);
        assert_eq!((&value["lag"], &value["lag_ms"]), (&4.into(), &1500.into()));
        assert_eq!(value["member"], Value::Null);
        assert!(value.get("error").is_none());
    }
}
