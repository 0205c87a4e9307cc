//! `timberline drill transactions`.

use std::time::Duration;

use clap::Args;
use timberline_workload::drill::transactions::{
    self, TransactionsEvent, TransactionsOptions, TransactionsReport,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::drill::report::latencies;
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::parse_duration;

/// Run multi-partition transactions while killing leaders and coordinators.
///
/// Several producers write to all partitions in each transaction, and another copies a topic,
/// committing its offsets transactionally. Each repetition kills the broker that leads the most
/// partitions or a transaction coordinator. Exit code 1 if an aborted record is read, a transaction
/// is only partly visible, or a record or offset is lost, duplicated or out of order.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill transactions --times 20
  timberline drill transactions --times 0 --quiet 30s -o json       how long commits take")]
pub(super) struct TransactionsArgs {
    /// Number of repetitions.
    #[arg(short = 'n', long, default_value_t = 10)]
    times: u64,
    /// Number of partitions that each transaction writes to.
    #[arg(short, long, default_value_t = 10, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Number of transactional producers.
    #[arg(short, long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    writers: u32,
    /// How long a transaction is kept open after its records are acknowledged.
    #[arg(long, default_value = "10ms", value_parser = parse_duration, value_name = "TIME")]
    open_for: Duration,
    /// Duration of the initial failure-free phase, which measures commit latency.
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    quiet: Duration,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: TransactionsArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = TransactionsOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        partitions: args.partitions,
        writers: args.writers,
        open_for: args.open_for,
        quiet: args.quiet,
    };
    let progress = |event: TransactionsEvent| print_progress(&format_event(&event));
    let report = match until_signal(transactions::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    if report.is_clean() {
        return Ok(());
    }
    let cause = format!("{} anomalies, {} errors", report.anomalies, report.errors);
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn format_event(event: &TransactionsEvent) -> String {
    match event {
        TransactionsEvent::Loaded { bootstrap, dir } => {
            format!("brokers at {bootstrap}, logs in {}\n", dir.display())
        }
        TransactionsEvent::Recovered {
            round,
            broker,
            was_coordinator: coordinated,
            pause,
        } => {
            let role = match coordinated {
                true => "coordinates a writer",
                false => "leads most partitions",
            };
            let pause = pause.as_secs_f64() * 1e3;
            format!("{round:>4}  killed {broker} ({role}): longest pause {pause:.0} ms\n")
        }
        _ => String::new(),
    }
}

fn summary(report: &TransactionsReport) -> String {
    let pause = &report.pause_ms;
    let mut text = key_values(&[
        ("committed", report.committed.to_string()),
        ("aborted", report.aborted.to_string()),
        ("copied once", format!("{} records", report.copied)),
        ("anomalies", report.anomalies.to_string()),
        ("errors", report.errors.to_string()),
        (
            "pause",
            format!(
                "p50 {:.0}, p99 {:.0}, max {:.0} ms over {} repetitions",
                pause.p50, pause.p99, pause.max, report.times
            ),
        ),
        ("commit latency", latencies(&report.commit_ms)),
        ("write latency", latencies(&report.write_ms)),
    ]);
    for finding in &report.findings {
        text.push_str(finding);
        text.push('\n');
    }
    text
}
