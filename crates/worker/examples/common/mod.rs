//! Code shared by the examples: worker flags, metrics over HTTP, and shutdown on a signal.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::routing::get;
use timberline_client::{Client, ClientOptions};
use timberline_worker::{Job, Options, Output, SnapshotStore, Worker};
use tokio::signal::unix::{SignalKind, signal};

#[derive(clap::Args)]
pub(crate) struct Flags {
    /// Bootstrap brokers.
    #[arg(
        long,
        env = "TIMBERLINE_BOOTSTRAP",
        default_value = "127.0.0.1:7071",
        value_delimiter = ','
    )]
    bootstrap: Vec<String>,
    /// Directory for this worker's local stores.
    #[arg(long, env = "WORKER_DIRECTORY")]
    directory: PathBuf,
    /// Snapshot location shared by all workers of the job: a directory, s3://BUCKET/PREFIX or
    /// hdfs://HOST:PORT/PATH.
    #[arg(long, env = "WORKER_SNAPSHOTS")]
    snapshots: String,
    /// A worker that restarts with the same ID regains its partitions immediately.
    #[arg(long, env = "WORKER_INSTANCE_ID")]
    instance_id: Option<String>,
    /// Milliseconds between checkpoints.
    #[arg(long, default_value_t = 1_000)]
    checkpoint_ms: u64,
    /// Serves /metrics at this address.
    #[arg(long, env = "WORKER_METRICS")]
    metrics: Option<SocketAddr>,
}

/// Runs the job until Ctrl-C or SIGTERM.
pub(crate) async fn run<O: 'static>(
    flags: Flags,
    job: Job<O>,
    output: Output<O>,
) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let brokers = ClientOptions::default().bootstrap(flags.bootstrap);
    let client = Client::connect(brokers.connect_patience(Duration::from_secs(30))).await?;
    let options = Options::new(flags.directory, SnapshotStore::open(&flags.snapshots)?)
        .instance_id(flags.instance_id)
        .checkpoint_interval(Duration::from_millis(flags.checkpoint_ms));
    let worker = Worker::new(job, output, options);
    if let Some(address) = flags.metrics {
        let metrics = worker.metrics();
        let routes = axum::Router::new().route("/metrics", get(async move || metrics.encode()));
        tokio::spawn(
            axum::serve(tokio::net::TcpListener::bind(address).await?, routes).into_future(),
        );
    }
    let stop = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    Ok(worker.run(&client, stop).await?)
}
