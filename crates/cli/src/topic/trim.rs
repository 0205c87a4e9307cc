//! `timberline topic trim`.

use clap::Args;
use timberline_client::v1::TrimPartition;
use timberline_client::{Admin, Reason};
use timberline_json as json;

use super::batch::{Report, confirm_all, for_each};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::columns;
use crate::scheduled;
use crate::selection::Topics;

/// Permanently delete the records before an offset, or all records.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline topic trim orders --partition 3 --before 150000
  timberline topic trim orders --all --yes")]
#[command(group = clap::ArgGroup::new("where").required(true).args(["before", "all"]))]
pub(super) struct TrimArgs {
    #[command(flatten)]
    pub(super) topics: Topics,
    /// Trim only these partitions, separated by commas [default: all].
    #[arg(long = "partition", value_name = "N,…", value_delimiter = ',')]
    pub(super) partitions: Vec<i32>,
    /// The first offset to keep.
    #[arg(long, value_name = "OFFSET", value_parser = clap::value_parser!(i64).range(0..))]
    before: Option<i64>,
    /// Delete all existing records.
    #[arg(long)]
    all: bool,
    /// Validate without making changes.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) common: AdminArgs,
}

pub(super) async fn trim(args: TrimArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let names = args.topics.resolve(&admin).await?;
    // Check that all topics exist before prompting.
    for name in &names {
        admin.describe_topic(name).await?;
    }
    scheduled::warn_of_remaining(&admin, &names).await;
    if !args.dry_run && !args.yes {
        confirm_all(
            &admin,
            &args.common.client.cluster_name(),
            &names,
            "permanently delete these records",
        )
        .await?;
    }
    for_each(
        &names,
        args.topics.is_single(),
        args.common.output,
        async |name| trim_topic(&admin, &args, name).await,
    )
    .await
}

async fn trim_topic(admin: &Admin, args: &TrimArgs, name: &str) -> Result<Report, Failure> {
    let topic = admin.describe_topic(name).await?;
    let mut partitions = args.partitions.clone();
    if partitions.is_empty() {
        partitions = topic
            .topic()
            .partitions
            .iter()
            .map(|info| info.partition)
            .collect();
    }

    let targets: Vec<_> = partitions
        .into_iter()
        .map(|partition| TrimPartition {
            partition,
            before_offset: args.before,
        })
        .collect();
    let mut outcomes = admin.trim(name, &targets, args.dry_run).await?;
    // A validation returns the current start.
    for outcome in outcomes.iter_mut().filter(|_| args.dry_run) {
        let state = topic
            .partitions
            .iter()
            .find(|state| state.partition == outcome.partition);
        if let Some(target) = args.before.or(state.map(|state| state.high_watermark)) {
            outcome.log_start_offset = target.max(outcome.log_start_offset);
        }
    }
    let row = |outcome: &timberline_client::v1::TrimResult| {
        let result = match outcome.result() {
            Ok(start) => start.to_string(),
            Err(error) => error.to_string(),
        };
        vec![outcome.partition.to_string(), result]
    };
    let text = columns(
        &[
            "PARTITION",
            if args.dry_run { "WOULD START" } else { "START" },
        ],
        &[],
        outcomes.iter().map(row).collect(),
    );
    let mut report = Report::new(json::list(&outcomes), text).nested_in("partitions");
    report.failure = outcomes
        .into_iter()
        .find_map(|outcome| outcome.result().err())
        .map(|error| {
            let (reason, failure) = (
                error.reason,
                Failure::from(timberline_client::Error::from(error)),
            );
            match reason {
                Some(Reason::OffsetOutOfRange) => {
                    failure.next("Use an offset up to the partition's end, or --all.")
                }
                _ => failure,
            }
        });
    Ok(report)
}
