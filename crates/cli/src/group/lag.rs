//! `timberline group lag`, and the lag that other group commands show.
//!
//! As in the metrics and the console, only committed offsets count.

use std::io::{Write, stderr};
use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use timberline_client::Admin;
use timberline_client::v1::{DescribeGroupRequest, DescribeGroupResponse, GroupPartition};
use timberline_json as json;
use timberline_record::TotalLag;

use crate::complete::{groups, topics};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, or_dash, print};
use crate::signals::Signals;
use crate::values::{count, millis, parse_duration, show_duration, show_time};
use crate::waiting::transaction_note;

/// Show a group's lag per partition.
///
/// LAG is the number of records from the committed offset to the end; AGE is the age of the first
/// of those records. A large LAG may include transaction markers, aborted records and offsets that
/// compaction removed. A partition without a committed offset has an unknown lag, and adds nothing
/// to the total. To find the cause of lag, use `timberline group explain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group lag billing
  timberline group lag billing --watch --every 5s
  timberline group lag billing -o json | jq 'map(.lag) | add'")]
pub(super) struct LagArgs {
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

/// Describes a group. Without a committed offset, the lag of a partition that has records is
/// unknown, because the consumer may have started at its end.
pub(crate) async fn describe(
    admin: &Admin,
    group: &str,
) -> timberline_client::Result<DescribeGroupResponse> {
    let request = DescribeGroupRequest {
        group_id: group.to_owned(),
        no_lag: false,
    };
    let mut group = admin.call(request).await?;
    for entry in &mut group.partitions {
        if entry.committed_offset.is_none() && entry.lag != Some(0) {
            (entry.lag, entry.lag_ms) = (None, None);
        }
    }
    Ok(group)
}

/// The lag of the partitions with a committed offset, if it is known for all of them.
pub(super) async fn total_lag(admin: &Admin, group: &str) -> Option<i64> {
    let group = describe(admin, group).await.ok()?;
    let committed = group
        .partitions
        .iter()
        .filter(|entry| entry.committed_offset.is_some());
    TotalLag::of(committed.map(|entry| entry.lag), group.has_hidden_topics).exact()
}

pub(super) fn lags_in(group: &DescribeGroupResponse, topic: &str, partition: i32) -> bool {
    group
        .partitions
        .iter()
        .any(|entry| entry.partition == partition && entry.topic == topic && entry.lag != Some(0))
}

/// Why a group's partitions do not show its whole lag.
pub(super) fn missing_topics(group: &DescribeGroupResponse) -> Option<&'static str> {
    match group.has_hidden_topics {
        true => Some("the lag in topics that you may not describe is unknown"),
        false if group.partitions.is_empty() => {
            Some("the lag is unknown, because the group has no partitions")
        }
        false => None,
    }
}

/// The sum of the known lags, and a remark on the others. The sum is unknown if no partition has a
/// committed offset.
pub(super) fn known_lag<'a>(
    partitions: impl Iterator<Item = &'a GroupPartition> + Clone,
    missing: Option<&str>,
) -> (Option<i64>, String) {
    let unknown = partitions.clone().filter(|entry| entry.lag.is_none());
    let (failed, uncommitted): (Vec<&GroupPartition>, Vec<_>) =
        unknown.partition(|entry| entry.error.is_some());
    let mut remark = String::new();
    if !failed.is_empty() {
        remark += &format!(
            " (the lag of {} is unknown)",
            count(failed.len(), "partition")
        );
    }
    if !uncommitted.is_empty() {
        let number = count(uncommitted.len(), "partition");
        remark += &format!(" (the lag of {number} without a committed offset is unknown)");
    }
    remark.extend(missing.map(|why| format!(" ({why})")));
    let is_unknown = partitions
        .clone()
        .all(|entry| entry.committed_offset.is_none());
    let sum = partitions.filter_map(|entry| entry.lag).sum();
    ((!is_unknown).then_some(sum), remark)
}

pub(super) fn lag_table(partitions: &[&GroupPartition]) -> String {
    let number = |number: Option<i64>| number.map_or("-".to_owned(), |number| number.to_string());
    let row = |entry: &&GroupPartition| {
        let age = entry.lag_ms.map(millis).map(|time| {
            // Show milliseconds only for ages below one second.
            let displayed = match time.as_secs() {
                0 => Duration::from_millis(time.as_millis() as u64),
                seconds => Duration::from_secs(seconds),
            };
            show_duration(displayed)
        });
        vec![
            entry.topic.clone(),
            entry.partition.to_string(),
            number(entry.committed_offset),
            number(entry.end_offset),
            match &entry.error {
                Some(error) => error
                    .reason()
                    .map_or("error", |reason| reason.as_str())
                    .to_owned(),
                None => number(entry.lag),
            },
            age.unwrap_or_else(|| "-".to_owned()),
            entry.committed_at_ms.map_or("-".to_owned(), show_time),
            or_dash(&entry.member_id),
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

pub(super) async fn lag(args: LagArgs) -> Result<(), Failure> {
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
    let group = describe(admin, &args.group).await?;
    let is_in_topic = |entry: &&GroupPartition| {
        args.topic
            .as_ref()
            .is_none_or(|topic| entry.topic == *topic)
    };
    let wanted =
        |entry: &&GroupPartition| is_in_topic(entry) && (!args.behind || entry.lag != Some(0));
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
    let missing = missing_topics(&group).filter(|_| args.topic.is_none());
    if let Some(why) = missing.filter(|_| !args.common.output.is_table()) {
        let _ = writeln!(stderr(), "warning: {why}");
    }
    let displayed: Vec<&GroupPartition> = group.partitions.iter().filter(wanted).collect();
    let note = transaction_note(admin, args.common.output, |topic, number| {
        lags_in(&group, topic, number)
    })
    .await;
    let values = json::list(displayed.iter().copied());
    print(args.common.output, &values, || {
        let (lag, unknown) = known_lag(group.partitions.iter().filter(is_in_topic), missing);
        let end = match args.watch {
            true => "\n",
            false => "",
        };
        format!(
            "{}{} in {}{unknown}, group {}\n{note}{end}",
            lag_table(&displayed),
            lag.map_or("unknown lag".to_owned(), |lag| count(lag, "record")
                + " behind"),
            count(displayed.len(), "partition"),
            group.state().as_str(),
        )
    })
}
