//! `timberline drill force-recover`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use timberline_workload::drill::unclean_recovery::{
    self, UncleanRecoveryEvent, UncleanRecoveryOptions, UncleanRecoveryReport, UncleanRecoveryScope,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::drill::report::{failure_counts, listed};
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::{parse_duration, parse_size};

/// Test unclean recovery after the permanent loss of a majority, and report the data lost.
///
/// Kills brokers under load and force-recovers the partitions (with --of cluster, the metadata
/// first). Empty brokers then join, replicas are rebuilt, a second load runs, and a killed broker
/// restarts with its old directory. Finally all records are read back. Loss of records acknowledged
/// before the failure is reported, but fails the drill only with --at-rest.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill force-recover
  timberline drill force-recover --of cluster --at-rest -o json")]
pub(super) struct ForceRecoverArgs {
    /// What loses its majority: only partitions, or the cluster metadata as well.
    #[arg(long, value_enum, default_value_t)]
    of: ScopeArg,
    /// Number of partitions in the topic.
    #[arg(short, long, default_value_t = 6, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Total records per second; at least 20 per partition.
    #[arg(short, long, default_value_t = 600.0)]
    rate: f64,
    /// Size of each value.
    #[arg(short, long, default_value = "100", value_parser = parse_size, value_name = "SIZE")]
    size: usize,
    /// Duration of each of the two load phases.
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    load: Duration,
    /// Stop the load before killing brokers, and require that no record is lost.
    #[arg(long)]
    at_rest: bool,
    #[command(flatten)]
    place: CommonArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ScopeArg {
    /// Recover partitions after losing two of five brokers.
    #[default]
    Partition,
    /// Also recover the cluster metadata, after losing all brokers but one.
    Cluster,
}

pub(super) async fn force_recover(mut args: ForceRecoverArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    if args.of == ScopeArg::Partition && args.place.brokers == 3 {
        // The shared default of three brokers is too few for this drill.
        args.place.brokers = 5;
        if args.place.racks == ["a", "b", "c"] {
            args.place.racks = ["a", "b", "c", "d", "e"].map(str::to_owned).into();
        }
    }
    let options = UncleanRecoveryOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        scope: match args.of {
            ScopeArg::Partition => UncleanRecoveryScope::Partition,
            ScopeArg::Cluster => UncleanRecoveryScope::Cluster,
        },
        partitions: args.partitions,
        rate: args.rate,
        size: args.size,
        load: args.load,
        at_rest: args.at_rest,
    };
    let progress = |event: UncleanRecoveryEvent| print_progress(&format_event(&event));
    let report = match until_signal(unclean_recovery::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    if report.is_clean() {
        return Ok(());
    }
    let lost = report.lost_after
        + if report.at_rest {
            report.lost_before
        } else {
            0
        };
    let cause = match &report.failure {
        Some(failure) => failure.clone(),
        None => failure_counts(lost, report.duplicated, report.errors),
    };
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn format_event(event: &UncleanRecoveryEvent) -> String {
    match event {
        UncleanRecoveryEvent::Loaded { bootstrap, dir } => {
            format!("brokers at {bootstrap}, logs in {}\n", dir.display())
        }
        UncleanRecoveryEvent::BrokersLost {
            brokers,
            partitions,
        } => format!(
            "brokers {} are permanently lost; {partitions} partitions have no majority\n",
            listed(brokers)
        ),
        UncleanRecoveryEvent::Recovered { elapsed } => {
            format!(
                "every partition has a leader after {:.1} s\n",
                elapsed.as_secs_f64()
            )
        }
        UncleanRecoveryEvent::Healed { brokers, elapsed } => format!(
            "{} joined empty, all replicas in sync after {:.1} s\n",
            listed(brokers),
            elapsed.as_secs_f64()
        ),
        UncleanRecoveryEvent::Returned { broker, rejected } => match rejected {
            true => format!("{broker} restarted with its old directory and was rejected\n"),
            false => format!("{broker} restarted with its old directory\n"),
        },
        _ => String::new(),
    }
}

fn summary(report: &UncleanRecoveryReport) -> String {
    key_values(&[
        (
            "partitions recovered",
            format!(
                "{}, {} of them with a replica that was in sync",
                report.partitions_recovered, report.taken_in_sync
            ),
        ),
        (
            "recovered after",
            format!("{:.1} s", report.recovered_seconds),
        ),
        ("healed after", format!("{:.1} s", report.healed_seconds)),
        (
            "acknowledged before",
            format!(
                "{}, of which {} are lost",
                report.acknowledged_before, report.lost_before
            ),
        ),
        (
            "acknowledged after",
            format!(
                "{}, of which {} are lost",
                report.acknowledged_after, report.lost_after
            ),
        ),
        ("read", report.read.to_string()),
        ("duplicated", report.duplicated.to_string()),
        ("errors", report.errors.to_string()),
        (
            "old directory rejected",
            report.old_directory_refused.to_string(),
        ),
        ("took", format!("{:.1} s", report.seconds)),
    ])
}
