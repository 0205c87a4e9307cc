//! `timberline partition`.

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::{Admin, PartitionInfo, Reason};
use timberline_json as json;

use crate::complete::topics;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::operation::{WaitArgs, check_outcome, show_operation};
use crate::output::{columns, present, print, warn};
use crate::{estimate, unclean_recovery};

/// List partitions, move replicas and transfer leadership.
#[derive(Debug, Args)]
pub(crate) struct PartitionArgs {
    #[command(subcommand)]
    command: PartitionCommand,
}

#[derive(Debug, Subcommand)]
enum PartitionCommand {
    List(ListArgs),
    TransferLeader(TransferArgs),
    Move(MoveArgs),
    Balance(BalanceArgs),
    ForceRecover(unclean_recovery::PartitionArgs),
}

/// Show partition leaders and replicas for one topic or all topics.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline partition list\n  timberline partition list orders -o json"
)]
struct ListArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Show only partitions that are leaderless, under-replicated or being reassigned.
    #[arg(long)]
    unhealthy: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Transfer a partition's leadership to another in-sync replica.
///
/// The preferred leader (the first replica) regains leadership after a few seconds. Use
/// `partition move` to change the preferred leader.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline partition transfer-leader orders 3 --to 2\n  timberline partition transfer-leader orders 3              to the preferred leader"
)]
struct TransferArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    partition: i32,
    /// The new leader [default: the preferred leader].
    #[arg(long, value_name = "BROKER")]
    to: Option<i32>,
    #[command(flatten)]
    common: AdminArgs,
}

/// Reassign a partition's replicas. Listing more brokers adds replicas.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline partition move orders 3 --to 2,4,5 --wait")]
struct MoveArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    partition: i32,
    /// The complete list of replica brokers, with the preferred leader first.
    #[arg(long, required = true, value_name = "BROKER,…", value_delimiter = ',')]
    to: Vec<i32>,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    common: AdminArgs,
}

/// Balance disk use, write traffic and replica counts across brokers, in that order.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline partition balance --dry-run\n  timberline partition balance --wait\n  timberline partition balance --leaders          only transfer leadership to preferred leaders"
)]
struct BalanceArgs {
    /// Only transfer leadership to preferred leaders; do not move replicas.
    #[arg(long)]
    leaders: bool,
    /// Make the cluster balance itself from now on, or no longer.
    #[arg(long, value_parser = ["on", "off"], value_name = "STATE", conflicts_with_all = ["leaders", "dry_run", "wait"])]
    continuous: Option<String>,
    /// Show the moves and their effect without applying them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: PartitionArgs) -> Result<(), Failure> {
    match args.command {
        PartitionCommand::List(args) => list(args).await,
        PartitionCommand::TransferLeader(args) => transfer(args).await,
        PartitionCommand::Move(args) => move_replicas(args).await,
        PartitionCommand::Balance(args) => balance(args).await,
        PartitionCommand::ForceRecover(args) => unclean_recovery::partition(args).await,
    }
}

fn is_unhealthy(info: &PartitionInfo) -> bool {
    let moves = !info.adding.is_empty() || !info.removing.is_empty();
    info.leader_id.is_none() || info.in_sync.len() < info.replicas.len() || moves
}

/// Formats broker IDs.
pub(crate) fn brokers(ids: &[i32]) -> String {
    let ids: Vec<_> = ids.iter().map(i32::to_string).collect();
    ids.join(",")
}

/// The JSON for one partition in the output of `partition list`.
pub(crate) fn value(topic: &str, info: &PartitionInfo) -> Value {
    json::merged(json!({"topic": topic}), json::of(info))
}

async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let mut topics = admin.list_topics(true).await?;
    if let Some(name) = &args.topic {
        topics.retain(|topic| topic.name == *name);
        if topics.is_empty() {
            // Return the broker's unknown-topic error.
            admin.describe_topic(name).await?;
        }
    } else {
        topics.retain(|topic| !topic.internal || args.unhealthy || args.common.output.is_wide());
    }
    let all = || {
        let pairs = topics.iter();
        let pairs = pairs.flat_map(|topic| topic.partitions.iter().map(|info| (&topic.name, info)));
        pairs.filter(|(_, info)| !args.unhealthy || is_unhealthy(info))
    };
    let value: Value = all().map(|(topic, info)| value(topic, info)).collect();
    print(args.common.output, &value, || {
        let row = |(topic, info): (&String, &PartitionInfo)| {
            vec![
                topic.clone(),
                info.partition.to_string(),
                info.leader_id
                    .map_or("none".to_owned(), |id| id.to_string()),
                info.leader_epoch.to_string(),
                brokers(&info.replicas),
                brokers(&info.in_sync),
                brokers(&info.adding),
                brokers(&info.removing),
            ]
        };
        let headers = [
            "TOPIC",
            "PARTITION",
            "LEADER",
            "EPOCH",
            "REPLICAS",
            "IN SYNC",
            "ADDING",
            "REMOVING",
        ];
        columns(
            &headers,
            &["PARTITION", "LEADER", "EPOCH"],
            all().map(row).collect(),
        )
    })
}

async fn transfer(args: TransferArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let leader = admin
        .transfer_leader(&args.topic, args.partition, args.to)
        .await?;
    let value = json!({"topic": args.topic, "partition": args.partition, "leader": leader});
    print(args.common.output, &value, || {
        format!("broker {leader} leads {}/{}\n", args.topic, args.partition)
    })
}

async fn move_replicas(args: MoveArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let begun = admin
        .move_partition(&args.topic, args.partition, &args.to, args.dry_run)
        .await
        .map_err(|error| match error.reason() {
            Some(Reason::InvalidReplicationFactor) => {
                Failure::from(error).next("Specify more brokers with --to.")
            }
            _ => error.into(),
        })?;
    show_operation(&admin, begun, &args.waiting, args.common.output).await
}

async fn balance(args: BalanceArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    if args.leaders {
        return balance_leaders(&admin, &args).await;
    }
    if let Some(state) = &args.continuous {
        admin.set_continuous_balancing(state == "on").await?;
        let value = json!({"continuous": state == "on"});
        return print(args.common.output, &value, || {
            format!("continuous balancing is {state}\n")
        });
    }
    let mut plan = admin.balance(args.dry_run).await?;
    if let Some(operation) = plan.operation.take() {
        plan.operation = Some(args.waiting.wait(&admin, operation).await?);
    }
    let (moves, effect, waited) = (&plan.moves, plan.estimate.as_ref(), &plan.operation);
    let (value, obstacle) = (json::of(&plan), present(&plan.obstacle));
    print(args.common.output, &value, || {
        let mut details = String::new();
        if args.dry_run {
            details = estimate::text(effect);
        }
        if plan.continuous {
            details += "\ncontinuous balancing is on\n";
        }
        if let Some(operation) = &waited {
            details += &format!(
                "\noperation {} is {}\n",
                operation.operation_id,
                operation.state().as_str()
            );
        }
        if let Some(obstacle) = obstacle.as_ref().filter(|_| moves.is_empty()) {
            return format!("no move could be planned, because {obstacle}\n{details}");
        }
        if moves.is_empty() {
            return format!(
                "replicas are already balanced, as far as their sizes, the racks and free space allow\n{details}"
            );
        }
        let row = |moved: &timberline_client::v1::ReplicaMove| {
            vec![
                moved.topic.clone(),
                moved.partition.to_string(),
                moved.from.to_string(),
                moved.to.to_string(),
            ]
        };
        let headers = ["TOPIC", "PARTITION", "FROM", "TO"];
        columns(&headers, &headers[1..], moves.iter().map(row).collect()) + &details
    })?;
    match (waited, obstacle) {
        (Some(operation), _) => check_outcome(operation),
        (None, Some(obstacle)) => {
            warn(&format!(
                "the plan may be incomplete, and balancing would wait, because {obstacle}"
            ));
            Ok(())
        }
        (None, None) => Ok(()),
    }
}

async fn balance_leaders(admin: &Admin, args: &BalanceArgs) -> Result<(), Failure> {
    let moves = admin.elect_preferred(None, args.dry_run).await?;
    print(args.common.output, &json::list(&moves), || {
        if moves.is_empty() {
            return "all partitions have their preferred leader\n".to_owned();
        }
        let row = |moved: &timberline_client::v1::LeaderMove| {
            vec![
                moved.topic.clone(),
                moved.partition.to_string(),
                moved.from.to_string(),
                moved.to.to_string(),
                moved.error.as_ref().map_or(String::new(), |error| {
                    timberline_client::ApiError::from_item(error).to_string()
                }),
            ]
        };
        let headers = ["TOPIC", "PARTITION", "FROM", "TO", "ERROR"];
        columns(&headers, &headers[1..4], moves.iter().map(row).collect())
    })?;
    match moves.into_iter().find_map(|moved| moved.error) {
        None => Ok(()),
        Some(error) => Err(timberline_client::Error::from(error).into()),
    }
}
