//! `timberline drill queue`.

use clap::Args;
use timberline_workload::drill::queue::{self, QueueDrillOptions, QueueEvent, QueueReport};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;

/// Run a queue with retries and dead letters while killing its leaders and its coordinator.
///
/// Exit code 1 if a job is lost, is delivered again after its acceptance was confirmed, or does not
/// have exactly the dead letters that it should.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline drill queue --times 100\n  timberline drill queue --ordered -o json"
)]
pub(super) struct QueueArgs {
    /// Number of repetitions.
    #[arg(short = 'n', long, default_value_t = 10)]
    times: u64,
    /// Number of workers.
    #[arg(short, long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1000))]
    workers: u32,
    /// Jobs per second.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Order the queue by key, and check that order.
    #[arg(long)]
    ordered: bool,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: QueueArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = QueueDrillOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        workers: args.workers,
        rate: args.rate,
        is_ordered: args.ordered,
    };
    let progress = |event: QueueEvent| print_progress(&format_event(&event));
    let report = match until_signal(queue::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    match report.findings.first().filter(|_| !report.is_clean()) {
        None => Ok(()),
        Some(finding) => Err(drill_dir.keep_for(Failure::failed(finding))),
    }
}

fn format_event(event: &QueueEvent) -> String {
    match event {
        QueueEvent::Loaded { bootstrap, dir } => {
            format!("brokers at {bootstrap}, logs in {}\n", dir.display())
        }
        QueueEvent::Recovered {
            round,
            broker,
            role,
            pause,
        } => {
            format!(
                "{round:>4}  killed {broker} ({role}): longest pause {} ms\n",
                pause.as_millis()
            )
        }
        _ => String::new(),
    }
}

fn summary(report: &QueueReport) -> String {
    let pause = &report.pause_ms;
    let rows = key_values(&[
        ("jobs", report.written.to_string()),
        ("deliveries", report.deliveries.to_string()),
        ("dead letters", report.dead_letters.to_string()),
        ("lost", report.lost.to_string()),
        ("returned after acceptance", report.returned.to_string()),
        ("other anomalies", report.anomalies.to_string()),
        ("errors", report.errors.to_string()),
        (
            "pause",
            format!(
                "p50 {:.0}, p99 {:.0}, max {:.0} ms over {} repetitions",
                pause.p50, pause.p99, pause.max, report.times
            ),
        ),
    ]);
    report
        .findings
        .iter()
        .fold(rows, |text, finding| text + finding + "\n")
}
