//! `timberline group`: consumer groups, their members, offsets and lag.

mod explain;
pub(crate) mod guard;
pub(crate) mod lag;
mod offsets;
mod repair;
mod sources;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use futures::{StreamExt, stream};
use timberline_client::v1::GroupSummary;
use timberline_client::v1::{DescribeGroupResponse, GroupMember, GroupPartition, TopicPartitions};
use timberline_json as json;

use self::lag::{known_lag, lag_table, lags_in, missing_topics, total_lag};
pub(crate) use self::offsets::print_reset;
use crate::complete::groups;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, or_dash, print};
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
    Lag(lag::LagArgs),
    Explain(explain::ExplainArgs),
    Seek(offsets::SeekArgs),
    Redrive(crate::redrive::GroupRedrive),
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

pub(crate) async fn run(args: GroupArgs) -> Result<(), Failure> {
    match args.command {
        GroupCommand::List(args) => list(args).await,
        GroupCommand::Describe(args) => describe(args).await,
        GroupCommand::Redrive(args) => crate::redrive::group(args).await,
        GroupCommand::Lag(args) => lag::lag(args).await,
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
        .map(|group| total_lag(&admin, &group.group_id));
    let lags: Vec<_> = stream::iter(lags)
        .buffered(CONCURRENT_DESCRIBES)
        .collect()
        .await;
    print(args.common.output, &json::list(&listed.groups), || {
        let row = |group: &GroupSummary| {
            vec![
                group.group_id.clone(),
                group.state().as_str().to_owned(),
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

/// Formats partitions as ranges, such as `orders 0-3,7`.
fn ranges(parts: &[TopicPartitions]) -> String {
    let mut by_topic = BTreeMap::<&str, Vec<i32>>::new();
    for entry in parts {
        by_topic
            .entry(&entry.topic)
            .or_default()
            .extend(&entry.partitions);
    }
    by_topic.retain(|_, numbers| !numbers.is_empty());
    let topics = by_topic.into_iter().map(|(topic, mut numbers)| {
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
    let group = lag::describe(&admin, &args.group).await?;
    let wide = args.common.output.is_wide();
    let note = transaction_note(&admin, args.common.output, |topic, number| {
        lags_in(&group, topic, number)
    })
    .await;
    print(args.common.output, &json::of(&group), || {
        group_text(&group, wide) + &note
    })
}

fn group_text(group: &DescribeGroupResponse, wide: bool) -> String {
    let (lag, unknown) = known_lag(group.partitions.iter(), missing_topics(group));
    let mut text = key_values(&[
        ("group", group.group_id.clone()),
        ("state", group.state().as_str().to_owned()),
        ("assignor", group.assignor.clone()),
        ("coordinator", format!("broker {}", group.coordinator_id)),
        ("members", group.members.len().to_string()),
        ("partitions", group.partitions.len().to_string()),
        (
            "lag",
            lag.map_or("unknown".to_owned(), |lag| lag.to_string()) + &unknown,
        ),
    ]);
    if !group.members.is_empty() {
        let mut headers = vec!["MEMBER", "CLIENT", "ADDRESS", "CONNECTED", "HOLDS"];
        if wide {
            headers.extend(["INSTANCE", "RACK", "EPOCH", "IS TO HOLD"]);
        }
        let row = |member: &GroupMember| {
            let mut row = vec![
                member.member_id.clone(),
                member.client_id.clone(),
                member.client_address.clone(),
                if member.connected { "yes" } else { "no" }.to_owned(),
                ranges(&member.assigned),
            ];
            if wide {
                row.extend([
                    or_dash(member.instance_id()),
                    or_dash(&member.rack),
                    member.member_epoch.to_string(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_formatted_as_ranges() {
        let of = |topic: &str, numbers: &[i32]| TopicPartitions {
            topic: topic.to_owned(),
            partitions: numbers.to_vec(),
            ..TopicPartitions::default()
        };
        let all = [of("orders", &[7, 0, 1, 2, 9, 8]), of("audit", &[4])];
        assert_eq!(ranges(&all), "audit 4  orders 0-2,7-9");
        assert_eq!(ranges(&[]), "");
    }
}
