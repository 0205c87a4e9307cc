//! `timberline topic`.

mod skip_lost;
mod tier;

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::{
    CompactionStatus, ConfigChange, ConfigEntry, ConfigSource, NewTopic, PartitionInfo,
    PartitionState, TopicDescription, TopicInfo, TopicStorage, TrimTarget,
};

use crate::backup::restore;
use crate::complete::topics;
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{count, parse_pair, show_size};
use crate::waiting::transaction_note;

/// Create, inspect, configure and delete topics.
#[derive(Debug, Args)]
pub(crate) struct TopicArgs {
    #[command(subcommand)]
    command: TopicCommand,
}

#[derive(Debug, Subcommand)]
enum TopicCommand {
    Create(CreateArgs),
    List(ListArgs),
    Describe(DescribeArgs),
    Config(ConfigArgs),
    AddPartitions(AddPartitionsArgs),
    Trim(TrimArgs),
    SkipLost(skip_lost::SkipLostArgs),
    Restore(restore::TopicArgs),
    Delete(DeleteArgs),
}

/// Create a topic.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline topic create orders --partitions 12
  timberline topic create audit --partitions 3 --config retention.ms=-1 --config max.message.bytes=4194304")]
struct CreateArgs {
    /// Topic name: 1 to 249 characters from a-z A-Z 0-9 . _ -
    topic: String,
    /// Number of partitions.
    #[arg(short, long, default_value_t = 1, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Replicas per partition [default: the cluster default].
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(1..))]
    replication_factor: Option<i32>,
    /// Set a topic configuration key, using its Kafka name; repeatable.
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    config: Vec<(String, String)>,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// List the topics.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline topic list\n  timberline topic list -o json | jq -r '.[].name'"
)]
struct ListArgs {
    /// Include internal topics.
    #[arg(long)]
    internal: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Show a topic: partitions, offsets, sizes, configuration (-o wide).
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline topic describe orders\n  timberline topic describe orders -o wide"
)]
struct DescribeArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Show or atomically change a topic's configuration.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline topic config orders
  timberline topic config orders --set retention.ms=86400000 --reset segment.bytes")]
struct ConfigArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// Set a key; repeatable.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    set: Vec<(String, String)>,
    /// Reset a key to its default; repeatable.
    #[arg(long, value_name = "KEY")]
    reset: Vec<String>,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Increase the partition count. This changes the mapping of keys to partitions.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline topic add-partitions orders --total 24")]
struct AddPartitionsArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// The new total number of partitions.
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    total: i32,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Permanently delete the records before an offset, or all records.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline topic trim orders --partition 3 --before 150000
  timberline topic trim orders --all --yes")]
#[command(group = clap::ArgGroup::new("where").required(true).args(["before", "all"]))]
struct TrimArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// Trim only these partitions, separated by commas [default: all].
    #[arg(long = "partition", value_name = "N,…", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// The first offset to keep.
    #[arg(long, value_name = "OFFSET", value_parser = clap::value_parser!(i64).range(0..))]
    before: Option<i64>,
    /// Delete all existing records.
    #[arg(long)]
    all: bool,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Delete a topic and all its records.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline topic delete orders\n  timberline topic delete orders --yes"
)]
struct DeleteArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: TopicArgs) -> Result<(), Failure> {
    match args.command {
        TopicCommand::Create(args) => create(args).await,
        TopicCommand::List(args) => list(args).await,
        TopicCommand::Describe(args) => describe(args).await,
        TopicCommand::Config(args) => config(args).await,
        TopicCommand::AddPartitions(args) => add_partitions(args).await,
        TopicCommand::Trim(args) => trim(args).await,
        TopicCommand::SkipLost(args) => skip_lost::run(args).await,
        TopicCommand::Restore(args) => restore::topic(args).await,
        TopicCommand::Delete(args) => delete(args).await,
    }
}

async fn create(args: CreateArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let topic = NewTopic::new(args.topic, args.partitions)
        .replication_factor(args.replication_factor.unwrap_or(0))
        .validate_only(args.dry_run);
    let topic = args
        .config
        .into_iter()
        .fold(topic, |topic, (key, value)| topic.config(key, value));
    let name = topic.name.clone();
    let info = admin.create_topic(topic).await?;
    print(args.common.output, &topic_value(&info), || {
        let done = if args.dry_run {
            "would create"
        } else {
            "created"
        };
        format!(
            "{done} {name} with {}\n",
            count(args.partitions, "partition")
        )
    })
}

async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let topics = admin.list_topics(args.internal).await?;
    let value = topics.iter().map(topic_value).collect();
    let wide = args.common.output.is_wide();
    print(args.common.output, &value, || {
        let mut headers = vec!["TOPIC", "PARTITIONS", "REPLICAS"];
        if wide {
            headers.push("ID");
        }
        let row = |topic: &TopicInfo| {
            let mut row = vec![
                topic.name.clone(),
                topic.partitions.len().to_string(),
                topic.replication_factor.to_string(),
            ];
            if wide {
                row.push(topic.topic_id.to_string());
            }
            row
        };
        let rows = topics.iter().map(row).collect();
        columns(&headers, &["PARTITIONS", "REPLICAS"], rows)
    })
}

fn topic_value(topic: &TopicInfo) -> Value {
    json!({
        "name": topic.name,
        "topic_id": topic.topic_id.to_string(),
        "partitions": topic.partitions.len(),
        "replication_factor": topic.replication_factor,
        "internal": topic.internal,
    })
}

async fn describe(args: DescribeArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let storage = admin.describe_storage(&args.topic).await?;
    let note = transaction_note(&admin, args.common.output, |name, _| name == args.topic).await;
    print(args.common.output, &description_value(&storage), || {
        description_table(&storage, args.common.output.is_wide()) + &note
    })
}

/// All partitions, with their state if the leader reported it.
fn partitions_of(topic: &TopicDescription) -> Vec<(Option<&PartitionState>, &PartitionInfo)> {
    let state = |number| {
        let mut states = topic.partitions.iter();
        states.find(|state| state.partition == number)
    };
    let infos = topic.topic.partitions.iter();
    infos.map(|info| (state(info.partition), info)).collect()
}

fn description_value(storage: &TopicStorage) -> Value {
    let (topic, compaction) = (&storage.description, &storage.compaction);
    let partitions: Vec<_> = partitions_of(topic)
        .into_iter()
        .map(|(state, info)| {
            let quarantined = |state: &PartitionState| -> Vec<Value> {
                let ranges = state.quarantined.iter();
                ranges
                    .map(|range| json!({"from": range.from, "to": range.to}))
                    .collect()
            };
            let mut value = json!({
                "partition": info.partition,
                "leader": info.leader_id,
                "leader_epoch": state.map_or(info.leader_epoch, |state| state.leader_epoch),
                "replicas": info.replicas,
                "in_sync": info.in_sync,
                "log_start_offset": state.map(|state| state.log_start_offset),
                "high_watermark": state.map(|state| state.high_watermark),
                "size_bytes": state.map(|state| state.size_bytes),
                "segments": state.map(|state| state.segments),
                "quarantined": state.map(quarantined),
                "tier": storage.tier.iter().find(|status| status.partition == info.partition).map(tier::value),
            });
            if let Some(status) = compaction
                .iter()
                .find(|status| status.partition == info.partition)
            {
                value["compaction"] = json!({
                    "compacted_offset": status.compacted_offset,
                    "dirty_bytes": status.dirty_bytes,
                    "saved_bytes": status.saved_bytes,
                    "pending": status.pending,
                });
            }
            value
        })
        .collect();
    json!({
        "name": topic.topic.name,
        "topic_id": topic.topic.topic_id.to_string(),
        "replication_factor": topic.topic.replication_factor,
        "internal": topic.topic.internal,
        "partitions": partitions,
        "config": config_value(&topic.config),
    })
}

fn description_table(storage: &TopicStorage, wide: bool) -> String {
    let (topic, compaction) = (&storage.description, &storage.compaction);
    let partitions = partitions_of(topic);
    let reported = || partitions.iter().filter_map(|(state, _)| *state);
    let size: i64 = reported().map(|state| state.size_bytes).sum();
    let offsets: i64 = reported()
        .map(|state| state.high_watermark - state.log_start_offset)
        .sum();
    let silent = partitions.len() - reported().count();
    let sum = |text: String| match silent {
        0 => text,
        missing => format!("{text} without {}", count(missing, "partition")),
    };
    let mut head = vec![
        ("topic", topic.topic.name.clone()),
        ("id", topic.topic.topic_id.to_string()),
        ("replicas", topic.topic.replication_factor.to_string()),
        ("offsets", sum(offsets.to_string())),
        ("size", sum(show_size(size))),
    ];
    if !compaction.is_empty() {
        head.push(("compaction", compaction_text(compaction, size)));
    }
    if !storage.tier.is_empty() {
        head.push(("tiered", tier::summary(&storage.tier)));
    }
    let head = key_values(&head);
    let rows = partitions
        .iter()
        .map(|(state, info)| {
            let damaged = |state: &PartitionState| -> i64 {
                let ranges = state.quarantined.iter();
                ranges.map(|range| range.to - range.from).sum()
            };
            let cell = |show: &dyn Fn(&PartitionState) -> String| {
                state.map_or_else(|| "-".to_owned(), show)
            };
            vec![
                info.partition.to_string(),
                info.leader_id
                    .map_or("none".to_owned(), |id| id.to_string()),
                cell(&|state| state.leader_epoch.to_string()),
                cell(&|state| state.log_start_offset.to_string()),
                cell(&|state| state.high_watermark.to_string()),
                cell(&|state| show_size(state.size_bytes)),
                cell(&|state| state.segments.to_string()),
                cell(&|state| damaged(state).to_string()),
            ]
        })
        .collect();
    let headers = [
        "PARTITION",
        "LEADER",
        "EPOCH",
        "START",
        "END",
        "SIZE",
        "SEGMENTS",
        "DAMAGED",
    ];
    let mut text = format!("{head}\n{}", columns(&headers, &headers, rows));
    if !storage.tier.is_empty() {
        text += &tier::table(&storage.tier);
    }
    let unreported = partitions.iter().filter(|(state, _)| state.is_none());
    let leaders: BTreeSet<i32> = unreported.filter_map(|(_, info)| info.leader_id).collect();
    for id in leaders {
        text.push_str(&format!(
            "\nBroker {id} did not respond for its partitions; see `timberline cluster health`.\n"
        ));
    }
    let set = topic
        .config
        .iter()
        .filter(|entry| wide || entry.source == ConfigSource::Topic);
    let set: Vec<_> = set.cloned().collect();
    if !set.is_empty() {
        text.push('\n');
        text.push_str(&config_table(&set, wide));
    }
    text
}

fn compaction_text(partitions: &[CompactionStatus], size: i64) -> String {
    let dirty: i64 = partitions.iter().map(|status| status.dirty_bytes).sum();
    let saved: i64 = partitions.iter().map(|status| status.saved_bytes).sum();
    let percent = (dirty * 100 / size.max(1)).min(100);
    let text = format!(
        "{} dirty ({percent} %), {} saved",
        show_size(dirty),
        show_size(saved)
    );
    match partitions.iter().filter(|status| status.pending).count() {
        0 => text,
        pending => format!("{text}, in progress in {}", count(pending, "partition")),
    }
}

async fn config(args: ConfigArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let mut changes: BTreeMap<String, ConfigChange> = BTreeMap::new();
    let set = args
        .set
        .into_iter()
        .map(|(key, value)| ConfigChange::set(key, value));
    for change in set.chain(args.reset.into_iter().map(ConfigChange::reset)) {
        if let Some(twice) = changes.insert(change.key.clone(), change) {
            return Err(Failure::usage(format!("{} is given twice", twice.key)));
        }
    }
    let changes: Vec<_> = changes.into_values().collect();
    let entries = if changes.is_empty() {
        admin.describe_config(&args.topic).await?
    } else {
        admin
            .alter_config(&args.topic, &changes, args.dry_run)
            .await?
    };
    let wide = args.common.output.is_wide();
    print(args.common.output, &config_value(&entries), || {
        config_table(&entries, wide)
    })
}

fn source_name(source: ConfigSource) -> &'static str {
    match source {
        ConfigSource::Default => "default",
        ConfigSource::Broker => "broker",
        ConfigSource::Topic => "topic",
        _ => "unknown",
    }
}

fn config_value(entries: &[ConfigEntry]) -> Value {
    let entry = |entry: &ConfigEntry| {
        json!({
            "key": entry.key,
            "value": entry.value,
            "source": source_name(entry.source),
            "default_value": entry.default_value,
            "documentation": entry.documentation,
        })
    };
    entries.iter().map(entry).collect()
}

fn config_table(entries: &[ConfigEntry], wide: bool) -> String {
    let mut headers = vec!["KEY", "VALUE", "SET BY"];
    if wide {
        headers.extend(["DEFAULT", "WHAT IT DOES"]);
    }
    let row = |entry: &ConfigEntry| {
        let mut row = vec![
            entry.key.clone(),
            entry.value.clone(),
            source_name(entry.source).to_owned(),
        ];
        if wide {
            row.extend([entry.default_value.clone(), entry.documentation.clone()]);
        }
        row
    };
    columns(&headers, &[], entries.iter().map(row).collect())
}

async fn add_partitions(args: AddPartitionsArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let info = admin
        .add_partitions(&args.topic, args.total, args.dry_run)
        .await?;
    crate::queue::warn_of_ordered_queues(&admin, &args.topic).await;
    print(args.common.output, &topic_value(&info), || {
        let has = if args.dry_run { "would have" } else { "has" };
        format!("{} {has} {}\n", args.topic, count(args.total, "partition"))
    })
}

async fn trim(args: TrimArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let topic = admin.describe_topic(&args.topic).await?;
    let mut partitions = args.partitions;
    if partitions.is_empty() {
        partitions = topic
            .topic
            .partitions
            .iter()
            .map(|info| info.partition)
            .collect();
    }
    if !args.dry_run && !args.yes {
        confirm(
            "topic's name",
            &args.topic,
            "permanently delete these records",
        )?;
    }
    let targets: Vec<_> = partitions
        .into_iter()
        .map(|partition| TrimTarget {
            partition,
            before_offset: args.before,
        })
        .collect();
    let outcomes = admin.trim(&args.topic, &targets, args.dry_run).await?;
    let value = outcomes.iter().map(|outcome| match &outcome.result {
        Ok(start) => json!({"partition": outcome.partition, "log_start_offset": start}),
        Err(error) => json!({
            "partition": outcome.partition,
            "error": error.message,
            "reason": error.reason.map(|reason| reason.as_str()),
        }),
    });
    print(args.common.output, &value.collect(), || {
        let row = |outcome: &timberline_client::TrimOutcome| {
            let result = match &outcome.result {
                Ok(start) => start.to_string(),
                Err(error) => error.to_string(),
            };
            vec![outcome.partition.to_string(), result]
        };
        columns(
            &["PARTITION", "START"],
            &[],
            outcomes.iter().map(row).collect(),
        )
    })?;
    match outcomes
        .into_iter()
        .find_map(|outcome| outcome.result.err())
    {
        None => Ok(()),
        Some(error) if error.reason == Some(timberline_client::Reason::OffsetOutOfRange) => {
            let failure = Failure::from(timberline_client::Error::from(error));
            Err(failure.next("Use an offset up to the partition's end, or --all."))
        }
        Some(error) => Err(timberline_client::Error::from(error).into()),
    }
}

async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    // Check that the topic exists before prompting.
    admin.delete_topic(&args.topic, true).await?;
    if !args.dry_run {
        if !args.yes {
            confirm("topic's name", &args.topic, "delete it and all its records")?;
        }
        admin.delete_topic(&args.topic, false).await?;
    }
    let value = json!({"name": args.topic, "deleted": !args.dry_run});
    print(args.common.output, &value, || {
        let done = if args.dry_run {
            "would delete"
        } else {
            "deleted"
        };
        format!("{done} {}\n", args.topic)
    })
}
