//! `timberline topic set-replication-factor`.

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::v1::OperationKind;
use timberline_client::{Admin, PartitionInfo, TopicInfo};
use timberline_json as json;

use crate::complete::topics;
use crate::connect::AdminArgs;
use crate::estimate;
use crate::failure::Failure;
use crate::operation::{Wait, WaitArgs, progress};
use crate::output::print;
use crate::values::count;

/// Add or remove replicas of every partition of a topic.
///
/// The cluster chooses the brokers by rack and free space. A partition needs three replicas to stay
/// available when a broker fails.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline topic set-replication-factor orders 3 --dry-run
  timberline topic set-replication-factor orders 3 --wait")]
pub(super) struct FactorArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// The number of replicas of each partition.
    #[arg(value_parser = clap::value_parser!(i32).range(1..))]
    factor: i32,
    /// Show the effect on the disks without making changes.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: FactorArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let effect = admin
        .set_replication_factor(&args.topic, args.factor, args.dry_run)
        .await?;
    let pending = match args.waiting.begin().filter(|_| !args.dry_run) {
        Some(wait) => await_factor(&admin, &args, wait).await.map(|()| 0)?,
        None => pending_partitions(
            admin.describe_topic(&args.topic).await?.topic(),
            args.factor,
        )
        .len(),
    };
    let value = json!({
        "topic": args.topic,
        "replication_factor": args.factor,
        "dry_run": args.dry_run,
        "pending_partitions": pending,
        "estimate": effect.as_ref().map(json::of),
    });
    print(args.common.output, &value, || {
        let (topic, replicas) = (&args.topic, count(args.factor, "replica"));
        if pending == 0 {
            return format!("each partition of {topic} has {replicas}\n");
        }
        let verb = if args.dry_run { "would" } else { "will" };
        format!(
            "{} of {topic} {verb} change to {replicas}\n{}",
            count(pending, "partition"),
            estimate::text(effect.as_ref())
        )
    })
}

fn pending_partitions(topic: &TopicInfo, factor: i32) -> Vec<&PartitionInfo> {
    let is_pending = |info: &&PartitionInfo| {
        info.replicas.len() != factor as usize
            || !info.adding.is_empty()
            || !info.removing.is_empty()
    };
    topic.partitions.iter().filter(is_pending).collect()
}

/// Checks the partitions themselves, because a cluster below feature level 18 has no operation for this.
async fn await_factor(admin: &Admin, args: &FactorArgs, mut wait: Wait) -> Result<(), Failure> {
    loop {
        let topic = wait
            .poll(async || admin.describe_topic(&args.topic).await)
            .await?
            .topic
            .unwrap_or_default();
        let pending = pending_partitions(&topic, args.factor);
        if pending.is_empty() {
            return Ok(());
        }
        let running = admin.list_operations(false).await.unwrap_or_default();
        let own = running.iter().find(|operation| {
            operation.kind() == OperationKind::ReplicationFactor
                && operation.topic_id() == Some(topic.id())
        });
        if topic.replication_factor != args.factor {
            let (name, factor) = (&args.topic, topic.replication_factor);
            let cause = format!(
                "the change was cancelled or replaced: the factor of {name} is now {factor}"
            );
            return Err(Failure::failed(cause));
        }
        let mut state = format!("{} left", count(pending.len(), "partition"));
        if let Some(id) = pending.iter().find_map(|info| info.offline.first()) {
            state += &format!("; broker {id} is offline");
        }
        wait.pause(own.map_or(state, progress)).await?;
    }
}
