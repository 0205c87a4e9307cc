//! `timberline drill`.

mod report;
mod restore;
mod slow_link;
mod unclean_recovery;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use tempfile::TempDir;
use timberline_workload::ClusterOptions;
use timberline_workload::drill::{self, DrillEvent, DrillKind, DrillOptions};

use self::report::{failure_counts, format_event, summary};
use crate::failure::Failure;
use crate::output::{Format, print};
use crate::signals::until_signal;
use crate::values::{parse_duration, parse_size};

/// Inject failures into a temporary cluster under load and report their impact.
///
/// Starts brokers on free ports, produces steadily to a topic with three replicas, and injects the
/// failure repeatedly. All records are then read back and compared with the acknowledgements. Exit
/// code 1 if any record is lost, duplicated or failed.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline drill leader-kill --times 20\n  timberline drill leader-kill --times 200 --partitions 30 --rate 3000 -o json\n  timberline drill leader-kill --times 20 --client 'python3 client.py'\n  timberline drill handoff --times 6\n  timberline drill transfer --times 6 --kill\n  timberline drill roll --times 3 --gap-max 300ms\n  timberline drill roll --times 1 --from ./timberline-old\n  timberline drill rack-loss --times 3 --brokers 6 --racks a,b,c\n  timberline drill disk-loss --times 20\n  timberline drill resize --times 4 --partitions 12\n  timberline drill force-recover --of cluster\n  timberline drill slow-link --mbit 300 --round-trip 30ms\n  timberline drill restore --times 5\n  timberline drill regions --times 4\n\nA gap is the longest time between two acknowledgements for one partition within a repetition. With R records per second\nover P partitions, gaps shorter than P/R seconds cannot be detected."
)]
pub(crate) struct DrillArgs {
    #[command(subcommand)]
    command: DrillCommand,
}

#[derive(Debug, Subcommand)]
enum DrillCommand {
    /// Kill the broker that leads the most partitions; every third time, kill the controller.
    LeaderKill(LoadArgs),
    /// Stop brokers gracefully, one after another, as a rolling restart does.
    Handoff(LoadArgs),
    /// Transfer leadership 30 times per second, for 10 seconds per repetition.
    Transfer(TransferArgs),
    Roll(RollArgs),
    /// Kill all brokers in a rack, one rack at a time.
    RackLoss(LoadArgs),
    /// Kill a broker and keep it down for several seconds.
    BrokerLoss(LoadArgs),
    #[command(
        mut_arg("brokers", |arg| arg.default_value("5")),
        mut_arg("racks", |arg| arg.default_value("a,b,c,d,e"))
    )]
    DiskLoss(DiskArgs),
    /// Add two brokers, move replicas to them and remove two, alternating between old and new
    /// brokers.
    Resize(LoadArgs),
    ForceRecover(unclean_recovery::ForceRecoverArgs),
    SlowLink(slow_link::SlowLinkArgs),
    Restore(restore::RestoreArgs),
    Regions(restore::RegionsArgs),
}

#[derive(Debug, Args)]
struct TransferArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Also kill a different broker in each repetition.
    #[arg(long)]
    kill: bool,
}

/// Perform a rolling restart: wait for `can-stop`, restart the broker, and wait until it is in
/// sync.
///
/// Each repetition restarts every broker once. The impact of each restart is printed, and included
/// in `brokers` with `-o json`.
#[derive(Debug, Args)]
struct RollArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Exit with code 3 if a partition acknowledges no records for longer than this.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    gap_max: Option<Duration>,
    /// Start the brokers with this binary, such as the previous version. The first repetition
    /// upgrades them.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

/// Restart a broker with an empty disk while other brokers are randomly killed, paused and
/// restarted.
///
/// The next repetition begins when `timberline cluster health` reports no problems.
#[derive(Debug, Args)]
struct DiskArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Random seed, to reproduce an earlier run [default: random].
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
}

#[derive(Debug, Args)]
struct LoadArgs {
    /// Number of repetitions.
    #[arg(short = 'n', long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Number of partitions in the topic.
    #[arg(short, long, default_value_t = 30, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Total records per second; at least 20 per partition.
    #[arg(short, long, default_value_t = 1500.0)]
    rate: f64,
    /// Size of each value.
    #[arg(short, long, default_value = "100", value_parser = parse_size, value_name = "SIZE")]
    size: usize,
    /// Shell command that starts an external producer, such as a Kafka client [default:
    /// Timberline's client]. It must read lines of partition, sequence number and hexadecimal
    /// value, produce them to $TOPIC at $KAFKA, and print each record's partition, sequence number
    /// and offset.
    #[arg(long, value_name = "COMMAND")]
    client: Option<String>,
    #[command(flatten)]
    place: CommonArgs,
}

/// Arguments shared by all drills.
#[derive(Debug, Args)]
struct CommonArgs {
    /// Number of brokers.
    #[arg(long, default_value_t = 3)]
    brokers: usize,
    /// Racks, assigned to brokers round-robin.
    #[arg(
        long,
        default_value = "a,b,c",
        value_name = "RACK,…",
        value_delimiter = ','
    )]
    racks: Vec<String>,
    /// An empty directory in which to keep logs and data [default: a temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The broker binary, for example another version [default: this binary].
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Output format. Progress goes to standard error.
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

impl CommonArgs {
    fn cluster(self, dir: &Path) -> Result<ClusterOptions, Failure> {
        let program = match self.program {
            Some(program) => program,
            None => std::env::current_exe().map_err(|error| {
                Failure::failed(format!("locating the current executable: {error}"))
            })?,
        };
        let mut racks = self.racks;
        racks.truncate(self.brokers);
        Ok(ClusterOptions {
            racks,
            ..ClusterOptions::new(program, dir, self.brokers)
        })
    }
}

pub(crate) async fn run(args: DrillArgs) -> Result<(), Failure> {
    match args.command {
        DrillCommand::LeaderKill(args) => run_drill(DrillKind::LeaderKill, args, PLAIN).await,
        DrillCommand::Handoff(args) => run_drill(DrillKind::Handoff, args, PLAIN).await,
        DrillCommand::Transfer(args) => {
            let kind = DrillKind::Transfer { kills: args.kill };
            run_drill(kind, args.load, PLAIN).await
        }
        DrillCommand::Roll(args) => {
            let extra = ExtraOptions {
                gap_max: args.gap_max,
                from: args.from,
                ..PLAIN
            };
            run_drill(DrillKind::Roll, args.load, extra).await
        }
        DrillCommand::RackLoss(args) => run_drill(DrillKind::RackLoss, args, PLAIN).await,
        DrillCommand::BrokerLoss(args) => run_drill(DrillKind::BrokerLoss, args, PLAIN).await,
        DrillCommand::DiskLoss(args) => {
            let extra = ExtraOptions {
                seed: args.seed,
                ..PLAIN
            };
            run_drill(DrillKind::DiskLoss, args.load, extra).await
        }
        DrillCommand::Resize(args) => run_drill(DrillKind::Resize, args, PLAIN).await,
        DrillCommand::ForceRecover(args) => unclean_recovery::force_recover(args).await,
        DrillCommand::SlowLink(args) => slow_link::run(args).await,
        DrillCommand::Restore(args) => restore::run(args).await,
        DrillCommand::Regions(args) => restore::run_regions(args).await,
    }
}

/// Options that apply to only some drills.
struct ExtraOptions {
    gap_max: Option<Duration>,
    from: Option<PathBuf>,
    seed: Option<u64>,
}

const PLAIN: ExtraOptions = ExtraOptions {
    gap_max: None,
    from: None,
    seed: None,
};

async fn run_drill(kind: DrillKind, args: LoadArgs, extra: ExtraOptions) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let mut cluster = args.place.cluster(drill_dir.path())?;
    if let Some(from) = extra.from {
        cluster.next_program = Some(std::mem::replace(&mut cluster.program, from));
    }
    let seed = extra.seed.unwrap_or_else(|| rand::random::<u32>().into());
    if kind == DrillKind::DiskLoss {
        print_progress(&format!("seed {seed}\n"));
    }
    let options = DrillOptions {
        kind,
        cluster,
        seed,
        times: args.times,
        partitions: args.partitions,
        rate: args.rate,
        size: args.size,
        client: args.client,
    };
    let progress = |event: DrillEvent| print_progress(&format_event(kind, &event));
    let report = match until_signal(drill::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(kind, &report))?;
    if report.is_clean() {
        let gap = report.worst_partition_gap_ms.max;
        return match extra.gap_max {
            Some(limit) if gap > limit.as_secs_f64() * 1e3 => {
                let cause = format!("a partition was without an acknowledgement for {gap:.0} ms");
                Err(drill_dir.keep_for(Failure::unhealthy(cause)))
            }
            _ => Ok(()),
        };
    }
    let cause = match &report.failure {
        Some(failure) => failure.clone(),
        None => failure_counts(report.lost, report.duplicated, report.errors),
    };
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn print_progress(progress: &str) {
    // Ignore a closed standard error.
    let _ = io::stderr().write_all(progress.as_bytes());
}

fn show(
    output: Format,
    report: &impl serde::Serialize,
    text: impl FnOnce() -> String,
) -> Result<(), Failure> {
    let value = serde_json::to_value(report)
        .map_err(|error| Failure::failed(format!("writing the result: {error}")))?;
    print(output, &value, text)
}

/// The directory for the logs and data of a drill's brokers.
enum DrillDir {
    Temporary(TempDir),
    Given(PathBuf),
}

impl DrillDir {
    fn new(given: Option<PathBuf>) -> Result<DrillDir, Failure> {
        let Some(dir) = given else {
            let dir = tempfile::Builder::new()
                .prefix("timberline-drill-")
                .tempdir();
            return dir.map(DrillDir::Temporary).map_err(|error| {
                Failure::failed(format!("creating a temporary directory: {error}"))
            });
        };
        let failed = |error: io::Error| Failure::failed(format!("{}: {error}", dir.display()));
        std::fs::create_dir_all(&dir).map_err(failed)?;
        if std::fs::read_dir(&dir).map_err(failed)?.next().is_some() {
            return Err(Failure::usage(format!("{} is not empty", dir.display()))
                .next("A drill needs an empty directory: choose another --dir, or omit it."));
        }
        let dir = std::path::absolute(&dir).map_err(failed)?;
        Ok(DrillDir::Given(dir))
    }

    fn path(&self) -> &Path {
        match self {
            DrillDir::Temporary(dir) => dir.path(),
            DrillDir::Given(dir) => dir,
        }
    }

    /// Keeps the logs and data for diagnosis and adds their location to the error.
    fn keep_for(self, failure: Failure) -> Failure {
        let dir = match self {
            DrillDir::Temporary(dir) => dir.keep(),
            DrillDir::Given(dir) => dir,
        };
        failure.next(format!(
            "Logs and data of the brokers are in {}.",
            dir.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_empty_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DrillDir::new(Some(dir.path().join("new"))).is_ok());
        // The previous call created a subdirectory.
        assert!(DrillDir::new(Some(dir.path().to_owned())).is_err());
    }
}
