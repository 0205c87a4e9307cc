//! `timberline drill damage`.

use clap::Args;
use timberline_workload::drill::damage::{
    self, DamageDrillEvent, DamageDrillOptions, DamageDrillReport,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::parse_size;

/// Repeatedly damage a stopped broker's files: a byte, a page, the end of a file or a whole file.
///
/// With three brokers under load, all records must be readable from the damaged broker's rack and
/// the cluster must repair itself. With --brokers 1, all undamaged records must survive; a
/// partition that has lost its last entry is recovered with `partition force-recover`. Exit code 1
/// if a broker fails to start, a record is incorrect or lost, or damage remains. --seed reproduces
/// the damage.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill damage --times 20
  timberline drill damage --times 300 --size 1GiB -o json
  timberline drill damage --times 100 --brokers 1")]
pub(super) struct DamageArgs {
    /// Number of trials.
    #[arg(short = 'n', long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Amount of data to write to the topic.
    #[arg(short, long, default_value = "48MiB", value_parser = parse_size, value_name = "SIZE")]
    size: usize,
    /// Background load, in 1 KiB records per second.
    #[arg(short, long, default_value_t = 300.0)]
    rate: f64,
    /// Random seed, to reproduce an earlier run [default: random].
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: DamageArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = DamageDrillOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        size: args.size as u64,
        rate: args.rate,
        seed: args.seed,
    };
    let progress = |event: DamageDrillEvent| print_progress(&format_event(&event));
    let report = match until_signal(damage::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    if report.is_clean() {
        return Ok(());
    }
    let first = report.findings.first().cloned();
    Err(drill_dir.keep_for(Failure::failed(first.unwrap_or_default())))
}

fn format_event(event: &DamageDrillEvent) -> String {
    match event {
        DamageDrillEvent::Filled {
            bootstrap,
            dir,
            seed,
        } => format!(
            "brokers at {bootstrap}, logs in {}; --seed {seed}\n",
            dir.display()
        ),
        DamageDrillEvent::TrialFinished {
            trial,
            broker,
            description,
            problem: wrong,
            repair_time: whole,
        } => {
            let whole = whole.map_or(String::new(), |elapsed| {
                format!(", repaired after {:.0} ms", elapsed.as_secs_f64() * 1e3)
            });
            let wrong = wrong.as_ref().map_or(String::new(), |description| {
                format!("\n      {description}")
            });
            format!("{trial:>4}  broker {broker}: {description}{whole}{wrong}\n")
        }
        DamageDrillEvent::Reading => "reading everything back\n".to_owned(),
        _ => String::new(),
    }
}

fn summary(report: &DamageDrillReport) -> String {
    let whole = &report.whole_after_ms;
    key_values(&[
        ("trials", report.trials.to_string()),
        ("did not start", report.not_started.to_string()),
        ("not repaired", report.not_whole.to_string()),
        ("wrong", report.wrong.to_string()),
        ("lost", report.lost.to_string()),
        ("errors", report.errors.to_string()),
        ("still damaged", report.damaged_after.to_string()),
        ("acknowledged", report.acknowledged.to_string()),
        (
            "repaired after",
            format!(
                "p50 {:.0}, p99 {:.0}, max {:.0} ms, of {:.0} MB",
                whole.p50,
                whole.p99,
                whole.max,
                report.bytes as f64 / 1e6
            ),
        ),
        ("seed", report.seed.to_string()),
        ("took", format!("{:.1} s", report.seconds)),
    ])
}
