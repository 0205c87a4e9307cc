//! Describes a test's brokers when it panics, before unwinding stops them.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Once, Weak};
use std::time::Duration;

use timberline_client::{Client, ClientOptions};

use crate::logs::{Lines, RECENT_LINES};

const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) enum Log {
    File(PathBuf),
    Memory(Weak<Lines>),
}

impl Log {
    fn is_same(&self, other: &Log) -> bool {
        match (self, other) {
            (Log::File(one), Log::File(other)) => one == other,
            (Log::Memory(one), Log::Memory(other)) => one.ptr_eq(other),
            _ => false,
        }
    }

    /// `None` once the test has discarded the broker.
    fn recent(&self) -> Option<String> {
        match self {
            Log::Memory(lines) => Some(lines.upgrade()?.lock().iter().cloned().collect()),
            Log::File(path) => {
                let bytes = std::fs::read(path).ok()?;
                let text = String::from_utf8_lossy(&bytes);
                let lines = Vec::from_iter(text.split_inclusive('\n'));
                Some(lines[lines.len().saturating_sub(RECENT_LINES)..].concat())
            }
        }
    }
}

struct Watched {
    id: i32,
    log: Log,
    grpc: Option<SocketAddr>,
}

thread_local! {
    /// Each test has its own thread.
    static BROKERS: RefCell<Vec<Watched>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn watch(id: i32, log: Log, grpc: Option<SocketAddr>) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print_panic(panic);
            eprint!("{}", failure_report());
        }));
    });
    BROKERS.with_borrow_mut(|brokers| {
        brokers.retain(|known| !known.log.is_same(&log));
        brokers.push(Watched { id, log, grpc });
        brokers.sort_by_key(|broker| broker.id);
    });
}

/// Adds a broker that the calling test has started itself to its failure report.
pub fn watch_process(id: i32, log: &Path, grpc: SocketAddr) {
    watch(id, Log::File(log.to_owned()), Some(grpc));
}

/// Adds the logs that a failed drill has left in `dir` to the calling test's failure report.
pub fn watch_stopped_cluster(dir: &Path) {
    let logs = (1..).map(|id| (id, dir.join(format!("broker-{id}/log"))));
    for (id, log) in logs.take_while(|(_, log)| log.exists()) {
        watch(id, Log::File(log), None);
    }
}

/// The recent log and the health report of each broker of the calling test.
pub fn failure_report() -> String {
    let describe = |Watched { id, log, grpc }: &Watched| {
        let log = log.recent()?;
        let health = grpc.map_or(Err("the broker is not running".to_owned()), health_at);
        let health = health.unwrap_or_else(|cause| format!("unknown: {cause}"));
        Some(format!(
            "── broker {id}: log\n{log}── broker {id}: health\n{health}\n"
        ))
    };
    BROKERS
        .try_with(|brokers| brokers.borrow().iter().filter_map(describe).collect())
        .unwrap_or_default()
}

/// Uses another thread, because the caller may be inside a runtime.
fn health_at(grpc: SocketAddr) -> Result<String, String> {
    #[tokio::main(flavor = "current_thread")]
    async fn fetch(grpc: SocketAddr) -> Result<String, Box<dyn std::error::Error>> {
        tokio::time::timeout(HEALTH_TIMEOUT, async {
            // A client would retry until the timeout.
            tokio::net::TcpStream::connect(grpc).await?;
            let client =
                Client::connect(ClientOptions::default().bootstrap([grpc.to_string()])).await?;
            Ok(format!("{:?}", client.admin().cluster_health().await?))
        })
        .await?
    }
    let thread = std::thread::spawn(move || fetch(grpc).map_err(|error| error.to_string()));
    thread
        .join()
        .unwrap_or_else(|_| Err("the client panicked".to_owned()))
}
