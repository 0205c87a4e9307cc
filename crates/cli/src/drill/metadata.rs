//! `timberline drill metadata`.

use clap::Args;
use timberline_workload::drill::metadata::{
    self, MetadataDrillEvent, MetadataDrillOptions, MetadataDrillReport, TOPICS_MAX,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::drill::report::latencies;
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;

/// Kill, pause and isolate brokers during topic changes, and verify every record and response.
///
/// Each round disrupts one, two or all brokers at random times while topics are created, used,
/// queried, expanded, reconfigured and deleted. Exit code 1 on an incorrect response, a client
/// error, or a lost or duplicated acknowledged record. --seed reproduces the actions but not their
/// exact timing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill metadata --times 20
  timberline drill metadata --times 200 --seed 7 -o json")]
pub(super) struct MetadataArgs {
    /// Number of rounds.
    #[arg(short = 'n', long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Number of topics that exist at a time.
    #[arg(short, long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=TOPICS_MAX))]
    topics: u64,
    /// Records per second per partition.
    #[arg(short, long, default_value_t = 20.0)]
    rate: f64,
    /// Random seed, to reproduce an earlier run [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Only kill and pause brokers; do not cut the connections between them.
    #[arg(long)]
    no_cuts: bool,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: MetadataArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = MetadataDrillOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        topics: args.topics,
        rate: args.rate,
        seed: args.seed,
        cuts: !args.no_cuts,
    };
    let progress = |event: MetadataDrillEvent| print_progress(&format_event(&event));
    let report = match until_signal(metadata::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    if report.is_clean() {
        return Ok(());
    }
    let cause = format!(
        "{} incorrect responses, {} errors, {} lost, {} duplicated",
        report.incorrect, report.errors, report.lost, report.duplicated
    );
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn format_event(event: &MetadataDrillEvent) -> String {
    match event {
        MetadataDrillEvent::Started {
            bootstrap,
            dir,
            seed,
        } => format!(
            "brokers at {bootstrap}, logs in {}; --seed {seed}\n",
            dir.display()
        ),
        MetadataDrillEvent::Round {
            round,
            faults: struck,
            gap,
            partition,
        } => {
            let struck: Vec<_> = struck
                .iter()
                .map(|(broker, fault)| format!("{broker} {fault}"))
                .collect();
            let gap = gap.as_secs_f64() * 1e3;
            format!(
                "{round:>4}  {}: gap {gap:.0} ms ({partition})\n",
                struck.join(", ")
            )
        }
        MetadataDrillEvent::Finding(finding) => format!("      {finding}\n"),
        MetadataDrillEvent::Ending => "finishing and verifying the remaining topics\n".to_owned(),
        _ => String::new(),
    }
}

fn summary(report: &MetadataDrillReport) -> String {
    let gap = &report.worst_partition_gap_ms;
    key_values(&[
        ("rounds", report.rounds.to_string()),
        (
            "broker faults",
            format!(
                "{} killed, {} paused, {} cut off",
                report.kills, report.pauses, report.cuts
            ),
        ),
        (
            "topics",
            format!("{}, {} changes", report.topics, report.changes),
        ),
        (
            "responses checked",
            format!("{}, {}", report.answers, latencies(&report.answer_ms)),
        ),
        ("wrong responses", report.incorrect.to_string()),
        ("errors", report.errors.to_string()),
        ("acknowledged", report.acknowledged.to_string()),
        ("read", report.read.to_string()),
        ("lost", report.lost.to_string()),
        ("duplicated", report.duplicated.to_string()),
        (
            "worst partition's gap",
            format!(
                "p50 {:.0}, p99 {:.0}, max {:.0} ms",
                gap.p50, gap.p99, gap.max
            ),
        ),
        ("seed", report.seed.to_string()),
        ("took", format!("{:.1} s", report.seconds)),
    ])
}
