//! `timberline topic set-replication-factor`.

use std::time::Instant;

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::{Admin, PartitionInfo};

use crate::broker::WaitArgs;
use crate::complete::topics;
use crate::connect::AdminArgs;
use crate::estimate;
use crate::failure::Failure;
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
    let begun = Instant::now();
    let pending = loop {
        let pending = pending_partitions(&admin, &args).await?;
        if pending == 0 || args.dry_run || !args.waiting.is_wanted() {
            break pending;
        }
        if !args.waiting.pause(begun).await {
            let message = format!(
                "the change continues, with {} left",
                count(pending, "partition")
            );
            return Err(Failure::timed_out(message)
                .next("See `timberline partition list` and `timberline cluster health`."));
        }
    };
    let value = json!({
        "topic": args.topic,
        "replication_factor": args.factor,
        "dry_run": args.dry_run,
        "pending_partitions": pending,
        "estimate": effect.as_ref().map(estimate::value),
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

async fn pending_partitions(admin: &Admin, args: &FactorArgs) -> Result<usize, Failure> {
    let is_pending = |info: &&PartitionInfo| {
        info.replicas.len() != args.factor as usize
            || !info.adding.is_empty()
            || !info.removing.is_empty()
    };
    let topic = admin.describe_topic(&args.topic).await?.topic;
    Ok(topic.partitions.iter().filter(is_pending).count())
}
