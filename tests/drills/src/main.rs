//! Drills on temporary clusters that test Timberline itself. `timberline drill` has those for operators.
//!
//! Progress goes to standard error and the report to standard output, both as JSON. See
//! `docs/internals/drills.md`.
#![forbid(unsafe_code)]
#![allow(unreachable_pub, reason = "a binary exports nothing")]

mod damage;
mod group;
mod metadata;
mod rebuild;
mod soak;
#[cfg(test)]
mod tests;
mod usage;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use serde::Serialize;
use serde_json::Value;
use timberline_config::ByteSize;
use timberline_text::parse_duration;
use timberline_workload::{ClusterOptions, OnEvent};
use tokio::signal::unix::{SignalKind, signal};

use crate::group::GroupDrillKind;
use crate::rebuild::RebuildScenario;

/// Injects failures into a temporary cluster. Exits with 1 if a check fails.
#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    drill: Drill,
    /// Number of repetitions.
    #[arg(short = 'n', long, global = true, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Reproduces the random choices of `metadata` and `damage` [default: random].
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Number of brokers.
    #[arg(long, global = true, default_value_t = 3)]
    brokers: usize,
    /// Racks, assigned to brokers round-robin.
    #[arg(long, global = true, default_value = "a,b,c", value_delimiter = ',')]
    racks: Vec<String>,
    /// The broker binary [default: `timberline` of the same build].
    #[arg(long, global = true)]
    program: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Drill {
    /// Rebuild a replica under load, and measure the speed and the effect on producers.
    Rebuild {
        /// Size of the log to rebuild.
        #[arg(long, default_value = "256MiB")]
        size: ByteSize,
        /// Additional bytes to write first and then trim.
        #[arg(long, default_value = "64MiB")]
        trimmed: ByteSize,
        /// Load in bytes per second.
        #[arg(long, default_value = "10MB")]
        rate: ByteSize,
        /// Duration of the baseline measurement.
        #[arg(long, default_value = "20s", value_parser = parse_duration)]
        before: Duration,
        /// Move the replica to a new broker, instead of erasing a disk.
        #[arg(long)]
        new_broker: bool,
    },
    /// Kill, pause and isolate brokers during topic changes, and verify every record and response.
    Metadata {
        /// Number of topics that exist at a time.
        #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=metadata::TOPICS_MAX))]
        topics: u64,
        /// Only kill and pause brokers; do not cut the connections between them.
        #[arg(long)]
        no_cuts: bool,
    },
    /// Damage a stopped broker's files: a byte, a page, the end of a file or a whole file.
    Damage {
        /// Amount of data to write to the topic.
        #[arg(long, default_value = "48MiB")]
        size: ByteSize,
    },
    /// Simulate long-term use, and check for resource leaks.
    Soak {
        /// Number of simulated days. Timings are checked only for 28 or more.
        #[arg(long, default_value_t = 28)]
        days: u32,
        /// Scale the daily workload to this percentage.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
        portion: u32,
        /// Expiry time for producers, offsets and restore points.
        #[arg(long, default_value = "1m", value_parser = parse_duration)]
        expiry: Duration,
    },
    /// Add consumers to a group, and measure the rebalance and whether unmoved partitions stall.
    GroupJoin(GroupArgs),
    /// Kill or close members, and measure how quickly others take over their partitions.
    GroupKill(GroupArgs),
    /// Kill a group's coordinator, and verify that no commit is lost and no partition moves.
    CoordinatorKill(GroupArgs),
}

#[derive(Debug, Args)]
struct GroupArgs {
    /// Number of consumers [default: 10 that join, 4 to kill, or 3 of a killed coordinator].
    #[arg(short, long)]
    consumers: Option<usize>,
    /// Number of partitions [default: 90, 30 or 12].
    #[arg(short, long)]
    partitions: Option<i32>,
    /// Total records per second.
    #[arg(short, long, default_value_t = 1000.0)]
    rate: f64,
    /// Session timeout [default: 10s; 3s for group-kill, which waits for it to expire].
    #[arg(long, value_parser = parse_duration)]
    session: Option<Duration>,
}

/// A drill's report, and whether all its checks have passed.
type Outcome = (Value, bool);

fn outcome<R: Serialize>(report: R, is_clean: impl Fn(&R) -> bool) -> Result<Outcome> {
    Ok((serde_json::to_value(&report)?, is_clean(&report)))
}

fn progress<'a, E: Serialize>() -> OnEvent<'a, E> {
    Box::new(|event| eprintln!("{}", serde_json::json!(event)))
}

async fn run_group(
    kind: GroupDrillKind,
    args: GroupArgs,
    cluster: ClusterOptions,
    times: u64,
) -> Result<Outcome> {
    let (consumers, partitions, session_s) = match kind {
        GroupDrillKind::GroupJoin => (10, 90, 10),
        GroupDrillKind::GroupKill => (4, 30, 3),
        GroupDrillKind::CoordinatorKill => (3, 12, 10),
    };
    let options = group::GroupDrillOptions {
        kind,
        cluster,
        times,
        consumers: args.consumers.unwrap_or(consumers),
        partitions: args.partitions.unwrap_or(partitions),
        rate: args.rate,
        size: 100,
        session: args.session.unwrap_or(Duration::from_secs(session_s)),
    };
    outcome(group::run(&options, progress()).await?, |report| {
        report.is_clean()
    })
}

async fn run(cli: Cli, dir: &Path) -> Result<Outcome> {
    let Cli {
        times,
        seed,
        brokers,
        mut racks,
        ..
    } = cli;
    racks.truncate(brokers);
    let program = cli
        .program
        .unwrap_or_else(timberline_test_support::timberline);
    let cluster = ClusterOptions {
        racks,
        ..ClusterOptions::new(program, dir, brokers)
    };
    match cli.drill {
        Drill::Rebuild {
            size,
            trimmed,
            rate,
            before,
            new_broker,
        } => {
            let options = rebuild::RebuildOptions {
                cluster,
                scenario: match new_broker {
                    true => RebuildScenario::NewBroker,
                    false => RebuildScenario::LostDisk,
                },
                size: size.0,
                trimmed: trimmed.0,
                rate: rate.0 as f64,
                record_size: 1 << 10,
                before,
            };
            outcome(rebuild::run(&options, progress()).await?, |report| {
                report.is_clean()
            })
        }
        Drill::Metadata { topics, no_cuts } => {
            let options = metadata::MetadataDrillOptions {
                cluster,
                times,
                topics,
                rate: 20.0,
                seed,
                cuts: !no_cuts,
            };
            outcome(metadata::run(&options, progress()).await?, |report| {
                report.is_clean()
            })
        }
        Drill::Damage { size } => {
            let options = damage::DamageDrillOptions {
                cluster,
                times,
                size: size.0,
                rate: 300.0,
                seed,
            };
            outcome(damage::run(&options, progress()).await?, |report| {
                report.is_clean()
            })
        }
        Drill::Soak {
            days,
            portion,
            expiry,
        } => {
            let mut cluster = cluster;
            let (certificates, token) = soak::secure(&mut cluster)?;
            let options = soak::SoakOptions {
                cluster,
                certificates,
                token,
                days,
                portion,
                expiry,
            };
            let report = soak::run(&options, progress()).await?;
            outcome(report, |report| report.failed_checks().next().is_none())
        }
        Drill::GroupJoin(args) => run_group(GroupDrillKind::GroupJoin, args, cluster, times).await,
        Drill::GroupKill(args) => run_group(GroupDrillKind::GroupKill, args, cluster, times).await,
        Drill::CoordinatorKill(args) => {
            run_group(GroupDrillKind::CoordinatorKill, args, cluster, times).await
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let (cli, mut terminate) = (Cli::parse(), signal(SignalKind::terminate())?);
    let dir = tempfile::tempdir()?.keep();
    let kept = format!("the brokers' logs and data are in {}", dir.display());
    // Dropping the drill stops its brokers.
    let ran = tokio::select! {
        ran = Box::pin(run(cli, &dir)) => Some(ran),
        _ = tokio::signal::ctrl_c() => None,
        _ = terminate.recv() => None,
    };
    let (report, is_clean) = ran.context("interrupted").flatten().context(kept.clone())?;
    writeln!(std::io::stdout(), "{report:#}")?;
    ensure!(is_clean, "a check has failed; {kept}");
    Ok(std::fs::remove_dir_all(&dir)?)
}
