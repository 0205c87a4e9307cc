//! Lag-based scaling on one machine: starts and stops workers using the policy in
//! `deploy/kubernetes/consumer/hpa.yaml`.
//!
//! ```sh
//! cargo build -p timberline-worker --examples
//! target/debug/examples/autoscale billing --directory state --lag-ms 2000 --hold-ms 10000 -- \
//!     target/debug/examples/billing --snapshots snapshots/billing --work-ms 5
//! ```
//!
//! The target is one worker per `--lag-ms` of group lag. Each step at most doubles the number of
//! workers. A worker is removed once fewer workers have been sufficient for `--hold-ms`. Like a
//! pod, each worker starts with an empty directory (`WORKER_DIRECTORY`) and is stopped with
//! SIGTERM.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use tempfile::TempDir;
use timberline_client::{Client, ClientOptions};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// Scales the number of workers according to their group's lag.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(
        long,
        env = "TIMBERLINE_BOOTSTRAP",
        default_value = "127.0.0.1:7071",
        value_delimiter = ','
    )]
    bootstrap: Vec<String>,
    /// The job's name.
    group: String,
    /// Parent directory for the workers' directories.
    #[arg(long)]
    directory: PathBuf,
    /// Run one worker for every this many milliseconds of lag. Keep the value well above the
    /// checkpoint interval.
    #[arg(long, default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(1..))]
    lag_ms: u64,
    /// Interval between lag checks.
    #[arg(long, default_value_t = 1_000)]
    step_ms: u64,
    /// How long there must be more workers than needed before one is stopped.
    #[arg(long, default_value_t = 600_000)]
    hold_ms: u64,
    /// Maximum number of workers. Also limited by the partition count.
    #[arg(long, default_value_t = 12)]
    max: usize,
    /// The worker's binary and arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

struct Replica {
    process: Child,
    _directory: TempDir,
}

impl Replica {
    fn start(args: &Args) -> anyhow::Result<Replica> {
        let directory = TempDir::with_prefix_in("worker-", &args.directory)?;
        let process = Command::new(&args.command[0])
            .args(&args.command[1..])
            .env("TIMBERLINE_BOOTSTRAP", args.bootstrap.join(","))
            .env("WORKER_DIRECTORY", directory.path())
            .kill_on_drop(true)
            .spawn()?;
        Ok(Replica {
            process,
            _directory: directory,
        })
    }

    async fn stop(mut self) -> anyhow::Result<()> {
        if let Some(id) = self.process.id() {
            Command::new("kill")
                .args(["-s", "TERM", &id.to_string()])
                .status()
                .await?;
        }
        // A worker that does not exit in time is killed on drop, and its partitions revert to their
        // last checkpoints.
        let _ = tokio::time::timeout(Duration::from_secs(60), self.process.wait()).await;
        Ok(())
    }
}

/// Returns the age of the oldest uncommitted record and the partition count, or `None` if any lag
/// is unknown.
async fn lag(client: &Client, group: &str) -> Option<(Duration, usize)> {
    let partitions = client
        .admin()
        .describe_group(group, true)
        .await
        .ok()?
        .partitions;
    let lags: Option<Vec<Duration>> = partitions
        .iter()
        .map(|partition| partition.lag_time)
        .collect();
    Some((lags?.into_iter().max()?, partitions.len()))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::connect(ClientOptions::default().bootstrap(&args.bootstrap)).await?;
    std::fs::create_dir_all(&args.directory)?;
    let mut replicas: Vec<Replica> = Vec::new();
    let (mut count, mut needed_at) = (1, Instant::now());
    loop {
        // Replace workers that have exited.
        replicas.retain_mut(|replica| matches!(replica.process.try_wait(), Ok(None)));
        while replicas.len() < count {
            replicas.push(Replica::start(&args)?);
        }
        for replica in replicas.split_off(count) {
            replica.stop().await?;
        }
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(args.step_ms)) => {}
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        }
        let Some((lag, partitions)) = lag(&client, &args.group).await else {
            needed_at = Instant::now();
            continue;
        };
        let wanted = usize::try_from(lag.as_millis().div_ceil(args.lag_ms.into()))?;
        let wanted = wanted.min(args.max).min(partitions).max(1);
        let before = count;
        if wanted >= count {
            (count, needed_at) = (wanted.min(2 * count), Instant::now());
        } else if needed_at.elapsed() >= Duration::from_millis(args.hold_ms) {
            (count, needed_at) = (count - 1, Instant::now());
        }
        if count != before {
            println!("workers: {count}, at a lag of {:.1} s", lag.as_secs_f64());
        }
    }
    for replica in replicas {
        replica.stop().await?;
    }
    Ok(())
}
