//! A minimal replication baseline with three synced copies (or `--copies N`).
//!
//! A client streams batches over TCP to a leader, which writes and forwards them. A batch is
//! acknowledged once a majority has synced it. Replicas are processes that share one directory,
//! without consensus, partitions or checksums. The result is the limit that TCP and the disk set
//! for `timberline bench produce`.
//!
//! Prints one JSON object. `disk_sync` measures the disk bandwidth that the copies share.
#![forbid(unsafe_code)]

mod client;
mod copy;
mod file;
mod process;
mod replica;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Parser, Subcommand};
use timberline_benches::{MB, bench_dir, print_line};

use client::{Load, Outcome};
use file::{Blocks, CopyFile, Writes};
use process::Replica;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure a relay that keeps three synced copies and does nothing else.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Option<Role>,
    /// Synced copies that the relay keeps, its own included; a majority acknowledges.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    copies: u8,
    /// Batch size in bytes; the default equals 100 records of 1 KiB.
    #[arg(long, default_value_t = 100 << 10)]
    batch: usize,
    /// Total bytes to send.
    #[arg(long, default_value_t = 2_000_000_000)]
    bytes: u64,
    /// Stop sending after this many seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Maximum unacknowledged bytes.
    #[arg(long, default_value_t = 16 << 20)]
    in_flight: usize,
    /// Rate in MB/s; latency is then measured from the scheduled send time [default: unlimited].
    #[arg(long)]
    rate: Option<f64>,
    /// Initial state of the disk blocks that the copies write to.
    #[arg(long, value_enum, default_value_t = Blocks::Cached, global = true)]
    blocks: Blocks,
    /// How followers write; the leader writes into the page cache.
    #[arg(long, value_enum, default_value_t = Writes::Buffered, global = true)]
    writes: Writes,
}

/// Roles of the child processes.
#[derive(Subcommand)]
enum Role {
    #[command(hide = true)]
    Lead {
        file: PathBuf,
        followers: Vec<SocketAddr>,
    },
    #[command(hide = true)]
    Follow { file: PathBuf },
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let Some(role) = &args.role else {
        return measure(&args);
    };
    process::end_with_parent();
    match role {
        Role::Lead { file, followers } => replica::lead(
            CopyFile::create(file, args.blocks, Writes::Buffered)?,
            followers,
        ),
        Role::Follow { file } => replica::follow(CopyFile::create(file, args.blocks, args.writes)?),
    }
}

fn measure(args: &Args) -> anyhow::Result<()> {
    anyhow::ensure!(
        (1..=args.in_flight).contains(&args.batch),
        "--batch must be between 1 and --in-flight"
    );
    anyhow::ensure!(
        args.rate.is_none_or(|rate| rate > 0.0),
        "--rate must be greater than 0"
    );
    let dir = bench_dir()?;
    let mut replicas = start(dir.path(), args.copies)?;
    let before = cpu_time(&replicas)?;
    let load = Load {
        batch_bytes: args.batch,
        batches: args.bytes.div_ceil(args.batch as u64),
        max_duration: Duration::from_secs(args.seconds),
        in_flight: args.in_flight / args.batch,
        interval: args
            .rate
            .map(|rate| Duration::from_secs_f64(args.batch as f64 / MB / rate)),
    };
    let outcome = load.run(replicas[0].address)?;
    let spent = cpu_time(&replicas)? - before;
    for replica in &mut replicas {
        let bytes = replica.finish()?;
        anyhow::ensure!(
            bytes == outcome.bytes,
            "a replica has {bytes} of {} bytes",
            outcome.bytes
        );
    }
    report(&outcome, spent);
    Ok(())
}

/// Starts the replicas and returns them, leader first.
fn start(dir: &Path, copies: u8) -> anyhow::Result<Vec<Replica>> {
    let followers = (1..copies)
        .map(|n| Replica::start("follow", &dir.join(format!("follower-{n}")), &[]))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let addresses: Vec<SocketAddr> = followers.iter().map(|f| f.address).collect();
    let mut replicas = vec![Replica::start("lead", &dir.join("leader"), &addresses)?];
    replicas.extend(followers);
    Ok(replicas)
}

fn cpu_time(replicas: &[Replica]) -> anyhow::Result<Duration> {
    replicas.iter().map(Replica::cpu_time).sum()
}

fn report(outcome: &Outcome, spent: Duration) {
    let ms = |portion| outcome.latency(portion).as_secs_f64() * 1000.0;
    let seconds = outcome.elapsed.as_secs_f64();
    print_line(
        &serde_json::json!({
            "bytes": outcome.bytes,
            "seconds": seconds,
            "mb_per_second": outcome.bytes as f64 / MB / seconds,
            "cpu_us_per_kib": spent.as_secs_f64() * 1e6 / (outcome.bytes as f64 / 1024.0),
            "latency_ms": { "p50": ms(0.5), "p99": ms(0.99), "max": ms(1.0) },
        })
        .to_string(),
    );
}
