//! Unclean recovery: `timberline partition force-recover` and `timberline cluster force-recover`.
//!
//! Both show the surviving data and the possible loss, and require confirmation.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_broker::unclean_recovery::{self, MetadataReplica, Recovered};
use timberline_client::v1::ForceRecoverPartitionResponse;
use timberline_client::{Admin, Error as ClientError, Reason};
use timberline_json as json;
use timberline_storage::disk::RealDisk;

use crate::complete::topics;
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::{DATA_DIR_DAMAGED, DATA_DIR_IN_USE, Failure};
use crate::output::{Format, columns, key_values, print};
use crate::values::{count, show_size};

/// Recover a partition from one replica after its majority is permanently lost. May lose data.
///
/// Queries all live brokers, shows the selected replica and the possible loss, and asks for
/// confirmation. Acknowledged records missing from that replica are lost. See
/// docs/operating/unclean-recovery.md.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline partition force-recover orders 3 --dry-run            show the recovery plan\n  timberline partition force-recover orders 3 --lost 2,3           brokers 2 and 3 are lost\n  timberline partition force-recover --all --lost 2,3              every partition without a leader"
)]
pub(crate) struct PartitionArgs {
    #[arg(required_unless_present = "all", add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    #[arg(required_unless_present = "all")]
    partition: Option<i32>,
    /// Recover every partition that has no leader, including internal partitions.
    #[arg(long, conflicts_with_all = ["topic", "partition", "take"])]
    all: bool,
    /// Permanently lost brokers. Must include every unresponsive broker that has a replica.
    #[arg(long, value_name = "BROKER,…", value_delimiter = ',')]
    lost: Vec<i32>,
    /// Use this broker's replica instead of the most up-to-date one.
    #[arg(long, value_name = "BROKER")]
    take: Option<i32>,
    /// Show the surviving replicas and the plan without making changes.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Recover the cluster metadata from one broker after its majority is permanently lost. May lose
/// data.
///
/// Operates on a stopped broker's data directory. Use --list to find the most up-to-date directory.
/// Brokers listed in --lost are permanently excluded, even if they restart. See
/// docs/operating/unclean-recovery.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline cluster force-recover --list --data-dir /var/lib/timberline
  timberline cluster force-recover --data-dir /var/lib/timberline --lost 2,3 --dry-run
  timberline cluster force-recover --data-dir /var/lib/timberline --lost 2,3")]
pub(crate) struct ClusterArgs {
    /// A stopped broker's data directory; repeatable with --list.
    #[arg(long, required = true, value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    /// Show each directory's metadata state without making changes.
    #[arg(long, conflicts_with_all = ["lost", "dry_run", "yes"])]
    list: bool,
    /// Permanently lost brokers. Required unless the cluster has a single broker.
    #[arg(long, value_name = "BROKER,…", value_delimiter = ',')]
    lost: Vec<i32>,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

/// The planned or completed recovery of one partition.
struct Outcome {
    topic: String,
    partition: i32,
    result: Result<ForceRecoverPartitionResponse, ClientError>,
}

impl Outcome {
    fn name(&self) -> String {
        format!("{}/{}", self.topic, self.partition)
    }
}

pub(crate) async fn partition(args: PartitionArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let targets = targets(&admin, &args).await?;
    let mut planned = Vec::with_capacity(targets.len());
    for (topic, partition) in targets {
        let recover = admin.force_recover_partition(&topic, partition, &args.lost, args.take, true);
        let result = recover.await;
        planned.push(Outcome {
            topic,
            partition,
            result,
        });
    }
    if !args.all
        && let Some(only) = planned.pop_if(|entry| entry.result.is_err())
        && let Err(error) = only.result
    {
        return Err(error.into());
    }
    let possible = planned.iter().filter(|entry| entry.result.is_ok()).count();
    if args.dry_run || possible == 0 {
        return show(args.common.output, &planned, false);
    }
    if !args.yes {
        eprint!("{}", text(&planned, false));
        let (noun, name) = match (&planned[..], args.all) {
            ([only], false) => ("partition's name", only.name()),
            _ => {
                let status = admin.cluster_info().await?;
                ("cluster ID", status.cluster().cluster_id.clone())
            }
        };
        confirm(
            &args.common.client.cluster_name(),
            noun,
            &name,
            "accept possible data loss",
        )?;
    }
    for entry in &mut planned {
        let Ok(plan) = &entry.result else { continue };
        let recover = admin.force_recover_partition(
            &entry.topic,
            entry.partition,
            &args.lost,
            args.take,
            false,
        );
        entry.result = match recover.await {
            // The response to a retry of a completed recovery does not list the surviving replicas.
            Ok(done) if done.survivors.is_empty() => Ok(plan.clone()),
            other => other,
        };
    }
    show(args.common.output, &planned, true)
}

async fn targets(admin: &Admin, args: &PartitionArgs) -> Result<Vec<(String, i32)>, Failure> {
    if let (Some(topic), Some(partition)) = (&args.topic, args.partition) {
        return Ok(vec![(topic.clone(), partition)]);
    }
    let topics = admin.list_topics(true).await?;
    let all = topics.iter().flat_map(|topic| {
        let partitions = topic.partitions.iter();
        let leaderless = partitions.filter(|info| info.leader_id.is_none());
        leaderless.map(|info| (topic.name.clone(), info.partition))
    });
    Ok(all.collect())
}

/// Prints the results or the plan. Fails if any partition has an error.
fn show(output: Format, outcomes: &[Outcome], done: bool) -> Result<(), Failure> {
    let value: Vec<Value> = outcomes
        .iter()
        .map(|entry| outcome_value(entry, done))
        .collect();
    print(output, &value.into(), || text(outcomes, done))?;
    let failed = outcomes
        .iter()
        .filter(|entry| entry.result.is_err())
        .count();
    match failed {
        0 => Ok(()),
        _ => Err(Failure::unhealthy(format!(
            "{} cannot be recovered",
            count(failed, "partition")
        ))
        .next("See each partition's error and docs/operating/unclean-recovery.md.")),
    }
}

fn outcome_value(entry: &Outcome, done: bool) -> Value {
    match &entry.result {
        Ok(recovery) => json::merged(
            json!({"topic": entry.topic, "partition": entry.partition, "recovered": done}),
            json::of(recovery),
        ),
        Err(error) => {
            let reason = match error {
                ClientError::Api(api) => api.reason.map(Reason::as_str),
                _ => None,
            };
            json!({
                "topic": entry.topic,
                "partition": entry.partition,
                "recovered": false,
                "error": error.to_string(),
                "reason": reason,
            })
        }
    }
}

fn text(outcomes: &[Outcome], done: bool) -> String {
    if outcomes.is_empty() {
        return "every partition has a leader\n".to_owned();
    }
    let entry = |entry: &Outcome| match &entry.result {
        Ok(recovery) => recovery_text(&entry.name(), recovery, done),
        Err(error) => format!("{}: {error}\n", entry.name()),
    };
    outcomes.iter().map(entry).collect::<Vec<_>>().join("\n")
}

fn recovery_text(name: &str, recovery: &ForceRecoverPartitionResponse, done: bool) -> String {
    let ForceRecoverPartitionResponse {
        taken_broker_id: taken,
        leader_epoch,
        end_offset,
        known_committed,
        ..
    } = recovery;
    let rows = recovery.survivors.iter().map(|entry| {
        let checked = match entry.checked_index == entry.last_index {
            true => "all".to_owned(),
            false => format!("to {}", entry.checked_index),
        };
        let fate = match (entry.broker_id == *taken, entry.unproven.as_str()) {
            (true, "") => "goes on",
            (true, _) => "selected, although its last records may be lost",
            (false, "") => "retired",
            (false, reason) => reason,
        };
        vec![
            entry.broker_id.to_string(),
            entry.replica_id.to_string(),
            entry.last_term.to_string(),
            entry.last_index.to_string(),
            entry.log_start.to_string(),
            entry.high_watermark.to_string(),
            entry.end_offset.to_string(),
            show_size(entry.bytes.max(0)),
            checked,
            entry.damaged_ranges.to_string(),
            fate.to_owned(),
        ]
    });
    let headers = [
        "BROKER",
        "REPLICA",
        "TERM",
        "INDEX",
        "START",
        "COMMITTED",
        "END",
        "SIZE",
        "CHECKED",
        "DAMAGE",
        "FATE",
    ];
    let table = columns(&headers, &headers[..8], rows.collect());
    let verb = if done {
        "was recovered"
    } else {
        "would be recovered"
    };
    let mut lost: Vec<String> = recovery.lost.iter().map(i32::to_string).collect();
    if lost.is_empty() {
        lost.push("none".to_owned());
    }
    let may_be_lost = match recovery.was_in_sync {
        true => {
            "no acknowledged records, according to the last leader's latest report, which listed this replica as in sync"
        }
        false => {
            "acknowledged records after the end offset or in damaged ranges; this replica is damaged, was not in sync, or its state is unknown"
        }
    };
    let facts = key_values(&[
        ("from leader epoch", leader_epoch.to_string()),
        ("given up, brokers", lost.join(", ")),
        ("known committed", format!("up to offset {known_committed}")),
        (
            "end",
            format!("offset {end_offset}; any higher offsets will be reused for new records"),
        ),
        ("may be lost", may_be_lost.to_owned()),
    ]);
    format!("{name} {verb} from broker {taken}\n\n{table}\n{facts}")
}

pub(crate) fn cluster(args: &ClusterArgs) -> Result<(), Failure> {
    if args.list {
        return list(args);
    }
    let [dir] = &args.data_dir[..] else {
        return Err(Failure::usage("specify one --data-dir unless using --list"));
    };
    let recover = |dry_run: bool| {
        let disk = Arc::new(RealDisk::new());
        unclean_recovery::force_recover(disk, dir, &args.lost, dry_run).map_err(failure)
    };
    let planned = recover(true)?;
    if args.dry_run {
        return print(args.output, &recovered_value(&planned, false), || {
            recovered_text(&planned, false)
        });
    }
    if !args.yes {
        eprint!("{}", recovered_text(&planned, false));
        let id = &planned.before.cluster_id;
        let target = format!("the cluster of the data directory {}", dir.display());
        confirm(&target, "cluster ID", id, "accept possible data loss")?;
    }
    let done = recover(false)?;
    print(args.output, &recovered_value(&done, true), || {
        recovered_text(&done, true)
    })
}

fn failure(error: timberline_broker::Error) -> Failure {
    use timberline_broker::Error;
    use timberline_storage::Error as StorageError;
    let failure = Failure::failed(error.to_string());
    match error {
        Error::Storage(StorageError::Locked { .. }) => failure
            .next("Stop the broker first: recovery requires exclusive access to the directory.")
            .reason(DATA_DIR_IN_USE),
        Error::Storage(StorageError::Corrupt { .. }) => failure.reason(DATA_DIR_DAMAGED),
        Error::Refused(_) => {
            failure.next("Nothing was changed; see docs/operating/unclean-recovery.md.")
        }
        _ => failure,
    }
}

fn list(args: &ClusterArgs) -> Result<(), Failure> {
    let mut found = Vec::with_capacity(args.data_dir.len());
    for dir in &args.data_dir {
        let replica = unclean_recovery::inspect(Arc::new(RealDisk::new()), dir).map_err(failure)?;
        found.push((dir, replica));
    }
    found.sort_by_key(|(_, entry)| std::cmp::Reverse((entry.last_term, entry.last_index)));
    let value = found.iter().map(|(dir, replica)| {
        let mut value = replica_value(replica);
        value["data_dir"] = json!(dir.display().to_string());
        value
    });
    print(args.output, &value.collect(), || {
        let row = |(dir, entry): &(&PathBuf, MetadataReplica)| {
            vec![
                entry
                    .broker_id
                    .map_or("unknown".to_owned(), |id| id.to_string()),
                entry.generation.to_string(),
                entry.last_term.to_string(),
                entry.last_index.to_string(),
                entry.commit_index.to_string(),
                format!("{:016x}", entry.chain),
                entry.partitions.to_string(),
                ids(entry
                    .brokers
                    .iter()
                    .filter(|known| known.votes)
                    .map(|known| known.id)),
                ids(entry.brokers.iter().map(|known| known.id)),
                dir.display().to_string(),
            ]
        };
        let headers = [
            "BROKER",
            "GENERATION",
            "TERM",
            "INDEX",
            "COMMITTED",
            "CHAIN",
            "PARTITIONS",
            "VOTERS",
            "BROKERS",
            "DATA DIR",
        ];
        columns(&headers, &headers[..5], found.iter().map(row).collect())
    })
}

fn ids(ids: impl Iterator<Item = i32>) -> String {
    let ids: Vec<String> = ids.map(|id| id.to_string()).collect();
    match ids.is_empty() {
        true => "none".to_owned(),
        false => ids.join(","),
    }
}

fn replica_value(entry: &MetadataReplica) -> Value {
    let broker = |known: &unclean_recovery::KnownBroker| {
        json!({
            "id": known.id,
            "rack": known.rack,
            "grpc": known.grpc,
            "votes": known.votes,
            "abandoned": known.given_up,
        })
    };
    json!({
        "cluster_id": entry.cluster_id,
        "broker": entry.broker_id,
        "directory_id": entry.directory.to_string(),
        "generation": entry.generation,
        "last_index": entry.last_index,
        "last_term": entry.last_term,
        "term": entry.term,
        "commit_index": entry.commit_index,
        "chain": format!("{:016x}", entry.chain),
        "unverified": entry.unproven,
        "topics": entry.topics,
        "partitions": entry.partitions,
        "brokers": entry.brokers.iter().map(broker).collect::<Vec<_>>(),
    })
}

fn recovered_value(done: &Recovered, written: bool) -> Value {
    json!({
        "recovered": written,
        "before": replica_value(&done.before),
        "generation": done.generation,
        "term": done.term,
        "lost": done.lost,
        "others": done.others,
        "partitions_without_majority": done.partitions_without_majority,
        "partitions_gone": done.partitions_gone,
    })
}

fn recovered_text(done: &Recovered, written: bool) -> String {
    let before = &done.before;
    let me = before.broker_id.unwrap_or(0);
    let mut text = match written {
        true => format!("the metadata was recovered from broker {me}\n\n"),
        false => format!("the metadata would be recovered from broker {me}\n\n"),
    };
    text += &key_values(&[
        ("cluster", before.cluster_id.clone()),
        (
            "last entry",
            format!("{} of term {}", before.last_index, before.last_term),
        ),
        ("generation", done.generation.to_string()),
        ("from term", done.term.to_string()),
        ("abandoned brokers", ids(done.lost.iter().copied())),
        ("other survivors", ids(done.others.iter().copied())),
        (
            "partitions",
            format!(
                "{}, of which {} have no majority and {} have no surviving replica",
                before.partitions, done.partitions_without_majority, done.partitions_gone
            ),
        ),
        (
            "may be lost",
            match before.unproven {
                Some(_) => "the last metadata changes before the damage".to_owned(),
                None => "metadata changes that were not replicated to this broker".to_owned(),
            },
        ),
    ]);
    if written {
        text += &format!(
            "\nStart broker {me}, then the others, then: timberline partition force-recover --all\n"
        );
    }
    text
}
