//! `timberline drill restore` and `drill regions`.

use std::time::Duration;

use clap::Args;
use futures::future::BoxFuture;
use timberline_workload::OnEvent;
use timberline_workload::drill::regions;
use timberline_workload::drill::restore::{self, RestoreOptions, RestoreReport, Restored};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::parse_duration;

/// Destroy a cluster under an exactly-once pipeline, and restore it from its backup.
///
/// The pipeline copies a topic and keeps counts in a compacted topic, in transactions. Each
/// repetition kills all brokers, deletes their disks, restores a new cluster and restarts the
/// pipeline. Exit code 1 if the copies, counts and group offsets do not match the restored input.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline drill restore --times 5\n  timberline drill restore --times 3 --interval 60s -o json"
)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    pipeline: PipelineArgs,
}

/// Move an exactly-once pipeline between a primary and its standby.
///
/// Odd repetitions kill the primary and fail over; the former primary then returns as the standby. Even
/// ones switch over. Exit code 1 if the pipeline's results do not match its input, or if a switchover
/// loses a record.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline drill regions --times 4")]
pub(super) struct RegionsArgs {
    #[command(flatten)]
    pipeline: PipelineArgs,
}

#[derive(Debug, Args)]
struct PipelineArgs {
    /// Number of repetitions.
    #[arg(short = 'n', long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Number of partitions in each topic.
    #[arg(short, long, default_value_t = 4, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// The time between restore points.
    #[arg(long, default_value = "1s", value_parser = parse_duration, value_name = "TIME")]
    interval: Duration,
    #[command(flatten)]
    place: CommonArgs,
}

type Drill = for<'a> fn(
    &'a RestoreOptions,
    OnEvent<'a, Restored>,
) -> BoxFuture<'a, timberline_workload::Result<RestoreReport>>;

pub(super) async fn run(args: RestoreArgs) -> Result<(), Failure> {
    run_pipeline(args.pipeline, restore::run).await
}

pub(super) async fn run_regions(args: RegionsArgs) -> Result<(), Failure> {
    run_pipeline(args.pipeline, regions::run).await
}

async fn run_pipeline(args: PipelineArgs, drill: Drill) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = RestoreOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        partitions: args.partitions,
        interval: args.interval,
    };
    let progress = |event: Restored| {
        print_progress(&format!(
            "{:>4}  restored {} records in {} ms; the last {} ms were lost\n",
            event.round,
            event.records,
            event.took.as_millis(),
            event.lost.as_millis()
        ));
    };
    let report = match until_signal(drill(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    match report.findings.first() {
        None => Ok(()),
        Some(finding) => Err(drill_dir.keep_for(Failure::failed(finding))),
    }
}

fn summary(report: &RestoreReport) -> String {
    let spread = |ms: &timberline_workload::drill::GapSummary| {
        format!("p50 {:.0}, max {:.0} ms", ms.p50, ms.max)
    };
    key_values(&[
        ("restores", report.times.to_string()),
        ("processed once", format!("{} records", report.records)),
        ("anomalies", report.findings.len().to_string()),
        ("writes lost", spread(&report.lost_ms)),
        ("restore time", spread(&report.restore_ms)),
    ])
}
