//! End-to-end benchmarks of the `timberline` binary, with brokers running as separate processes on
//! loopback.
//!
//! Run `cargo build --release --bin timberline` first; the benchmarks use the binaries in their own
//! directory, `target/release`.
#![forbid(unsafe_code)]

mod broker;
mod cluster;
mod compaction;
mod groups;
mod handlers;
mod process;
mod protocols;
mod scrape;

use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use serde_json::Value;
use timberline_benches::{MB, Spread, bench_dir, compare, print_line};

use broker::Broker;

#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: Benchmark,
    /// Number of runs for each side of a comparison.
    #[arg(long, default_value_t = 4, global = true)]
    rounds: usize,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Compare durable produce throughput with a minimal stream that only writes and syncs.
    Produce {
        /// Number of 1 KiB records per round.
        #[arg(long, default_value_t = 2_000_000)]
        records: u64,
    },
    /// Compare gRPC with the Kafka protocol, using the same batches.
    Protocols {
        /// MiB per run.
        #[arg(long, default_value_t = 2048)]
        mib: usize,
    },
    /// Measure acknowledgement latency at 20 MB/s with linger 0.
    Latency {
        /// Seconds of load.
        #[arg(long, default_value_t = 20)]
        seconds: u64,
    },
    /// Consume from the page cache.
    Consume {
        /// Number of 1 KiB records.
        #[arg(long, default_value_t = 3_000_000)]
        records: u64,
    },
    /// Measure CPU and memory of an idle broker with 100 empty partitions.
    Idle {
        /// Measurement duration in seconds.
        #[arg(long, default_value_t = 30)]
        seconds: u64,
    },
    /// Measure startup time with an empty directory, and with data after `kill -9`.
    Restart {
        /// GiB of data.
        #[arg(long, default_value_t = 10)]
        gib: u64,
    },
    /// Measure CPU and memory of an idle three-broker cluster with three replicas per partition.
    ClusterIdle {
        /// Number of partitions.
        #[arg(long, default_value_t = 1_000)]
        partitions: u64,
        /// Measurement duration in seconds.
        #[arg(long, default_value_t = 30)]
        seconds: u64,
    },
    /// Compare the same load on few and on many partitions, with three replicas.
    ClusterSpread {
        /// The smaller partition count.
        #[arg(long, default_value_t = 30)]
        few: u64,
        /// The larger partition count.
        #[arg(long, default_value_t = 1_000)]
        many: u64,
        /// Number of 1 KiB records per run.
        #[arg(long, default_value_t = 1_500_000)]
        records: u64,
    },
    /// Measure CPU time by thread, with three replicas.
    ClusterCpu {
        /// Number of partitions.
        #[arg(long, default_value_t = 30)]
        partitions: u64,
        /// Number of 1 KiB records.
        #[arg(long, default_value_t = 1_500_000)]
        records: u64,
    },
    /// Measure the cost of a metrics scrape, with three brokers and three replicas.
    Scrape {
        /// Number of partitions.
        #[arg(long, default_value_t = 1_000)]
        partitions: u64,
        /// Number of scrapes per endpoint.
        #[arg(long, default_value_t = 200)]
        scrapes: u32,
    },
    /// Measure convergence time and broker memory with many consumer groups on three brokers.
    Groups {
        /// Number of groups.
        #[arg(long, default_value_t = 1_000)]
        groups: usize,
        /// Members per group, from 8 to 16.
        #[arg(long, default_value_t = 10)]
        members: usize,
    },
    /// Measure the client's concurrent handlers: their rate, and the memory while one never returns.
    Handlers {
        /// Number of 1 KiB records.
        #[arg(long, default_value_t = 200_000)]
        records: u64,
    },
    /// Measure speed, memory and disk use of unthrottled compaction of one partition.
    Compaction(compaction::Load),
    /// Measure the effect of compaction at the default rate on producer latency.
    BesideCompaction(compaction::Load),
    /// Measure the time, disk space and memory needed to create partitions on one broker.
    Partitions {
        /// Number of partitions.
        #[arg(long, default_value_t = 10_000)]
        count: u64,
    },
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    match args.what {
        Benchmark::Produce { records } => produce(records, args.rounds),
        Benchmark::Compaction(load) => compaction::unlimited(&load),
        Benchmark::BesideCompaction(load) => compaction::producer_impact(&load),
        Benchmark::Protocols { mib } => protocols::protocols(mib, args.rounds),
        Benchmark::Latency { seconds } => latency(seconds, args.rounds),
        Benchmark::Consume { records } => consume(records, args.rounds),
        Benchmark::Idle { seconds } => idle(seconds),
        Benchmark::Restart { gib } => restart(gib, args.rounds),
        Benchmark::Partitions { count } => partitions(count),
        Benchmark::ClusterIdle {
            partitions,
            seconds,
        } => cluster::idle(partitions, seconds),
        Benchmark::ClusterSpread { few, many, records } => {
            cluster::spread(few, many, records, args.rounds)
        }
        Benchmark::ClusterCpu {
            partitions,
            records,
        } => cluster::cpu(partitions, records),
        Benchmark::Scrape {
            partitions,
            scrapes,
        } => scrape::scrape(partitions, scrapes),
        Benchmark::Handlers { records } => handlers::handlers(records, args.rounds),
        Benchmark::Groups { groups, members } => groups::groups(groups, members),
    }
}

fn produce(records: u64, rounds: usize) -> anyhow::Result<()> {
    let (bytes, records) = ((records * 1024).to_string(), records.to_string());
    let bare = || {
        let output = process::run(
            &process::sibling_binary("bare_stream")?,
            &["--bytes", &bytes],
        )?;
        number(&output, &["mb_per_second"])
    };
    let candidate = || {
        let dir = bench_dir()?;
        let broker = Broker::start(dir.path())?;
        broker.client(&["topic", "create", "bench", "--partitions", "4"])?;
        let load = ["produce", "bench", "--records", &records, "--size", "1KiB"];
        number(&broker.bench(&load)?, &["mb_per_second"])
    };
    let (bare, candidate) = (
        ("bare stream, grouped sync", bare),
        ("timberline", candidate),
    );
    compare("produce", "MB/s", rounds, bare, candidate).map(drop)
}

fn latency(seconds: u64, rounds: usize) -> anyhow::Result<()> {
    const RATE: u64 = 20_000_000 / 1024;
    let (records, rate) = ((RATE * seconds).to_string(), RATE.to_string());
    let mut tails = Vec::new();
    for _ in 0..rounds {
        let dir = bench_dir()?;
        let broker = Broker::start(dir.path())?;
        broker.client(&["topic", "create", "bench", "--partitions", "4"])?;
        let load = ["produce", "bench", "--records", &records, "--size", "1KiB"];
        let result = broker.bench(&[&load[..], &["--rate", &rate, "--linger", "0ms"]].concat())?;
        print_line(&latencies(&result));
        tails.push(number(&result, &["latency_ms", "p99"])?);
    }
    print_line(&format!(
        "p99 at 20 MB/s, linger 0: {} ms",
        Spread::of(&mut tails)
    ));
    Ok(())
}

fn consume(records: u64, rounds: usize) -> anyhow::Result<()> {
    let dir = bench_dir()?;
    let broker = Broker::start(dir.path())?;
    let count = records.to_string();
    broker.client(&["topic", "create", "bench", "--partitions", "4"])?;
    broker.bench(&["produce", "bench", "--records", &count, "--size", "1KiB"])?;
    let mut rates = Vec::new();
    for _ in 0..rounds {
        let result = broker.bench(&["consume", "bench", "--records", &count])?;
        rates.push(number(&result, &["mb_per_second"])?);
    }
    print_line(&format!(
        "consume, page cache: {} MB/s",
        Spread::of(&mut rates)
    ));
    print_line(&format!("broker: {}", broker.memory()?));
    Ok(())
}

fn idle(seconds: u64) -> anyhow::Result<()> {
    let dir = bench_dir()?;
    let broker = Broker::start(dir.path())?;
    broker.client(&["topic", "create", "idle", "--partitions", "100"])?;
    std::thread::sleep(Duration::from_secs(3));
    let (cpu, started_at) = (broker.cpu_seconds()?, Instant::now());
    std::thread::sleep(Duration::from_secs(seconds));
    let used = (broker.cpu_seconds()? - cpu) / started_at.elapsed().as_secs_f64() * 100.0;
    print_line(&format!(
        "idle, 100 empty partitions: {used:.3} % CPU over {seconds} s; {}",
        broker.memory()?
    ));
    Ok(())
}

fn restart(gib: u64, rounds: usize) -> anyhow::Result<()> {
    let mut fresh = Vec::new();
    for _ in 0..rounds {
        let dir = bench_dir()?;
        fresh.push(Broker::start(dir.path())?.started_in.as_secs_f64());
    }
    print_line(&format!(
        "start to serving, empty directory: {} ms",
        Spread::of(&mut millis(&fresh))
    ));
    let dir = bench_dir()?;
    let broker = Broker::start(dir.path())?;
    broker.client(&["topic", "create", "bench", "--partitions", "4"])?;
    let records = ((gib << 30) / 1024).to_string();
    let result = broker.bench(&["produce", "bench", "--records", &records, "--size", "1KiB"])?;
    print_line(&format!(
        "filled with {gib} GiB at {:.0} MB/s",
        number(&result, &["mb_per_second"])?
    ));
    let mut after = Vec::new();
    let mut broker = Some(broker);
    for _ in 0..rounds {
        if let Some(running) = broker.take() {
            // Produce some records so that the broker is killed while it is active.
            running.bench(&["produce", "bench", "--records", "100000", "--size", "1KiB"])?;
            running.kill()?;
        }
        let next = Broker::start(dir.path())?;
        after.push(next.started_in.as_secs_f64());
        broker = Some(next);
    }
    print_line(&format!(
        "restart after kill -9 with {gib} GiB: {} ms",
        Spread::of(&mut millis(&after))
    ));
    Ok(())
}

fn millis(seconds: &[f64]) -> Vec<f64> {
    seconds.iter().map(|s| s * 1000.0).collect()
}

fn partitions(count: u64) -> anyhow::Result<()> {
    let dir = bench_dir()?;
    let broker = Broker::start(dir.path())?;
    let started_at = Instant::now();
    broker.client(&[
        "topic",
        "create",
        "many",
        "--partitions",
        &count.to_string(),
    ])?;
    let created = started_at.elapsed();
    broker.client(&["topic", "describe", "many", "-o", "json"])?;
    print_line(&format!(
        "{count} partitions: {:.2} s, {:.0} MB of disk, {}",
        created.as_secs_f64(),
        process::disk_bytes(dir.path())? as f64 / MB,
        broker.memory()?
    ));
    Ok(())
}

fn number(result: &Value, path: &[&str]) -> anyhow::Result<f64> {
    let mut at = result;
    for key in path {
        at = &at[key];
    }
    at.as_f64()
        .ok_or_else(|| anyhow::anyhow!("no {} in {result}", path.join(".")))
}

fn latencies(result: &Value) -> String {
    let l = &result["latency_ms"];
    format!(
        "ack ms p50 {} p90 {} p99 {} p99.9 {} max {}",
        l["p50"], l["p90"], l["p99"], l["p999"], l["max"]
    )
}
