//! One simulated run in a process of its own, and its log.

use std::fmt;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use libtest_mimic::Failed;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tempfile::TempDir;
use timberline_runtime::PastBug;
use timberline_test_cluster::simulation;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

/// The number of log lines that a failure shows.
const REPORTED_LINES: usize = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Ten minutes. This program has no real clock, so it counts its sleeps.
const POLLS_MAX: u32 = 60_000;

pub(crate) struct Run {
    pub(crate) name: String,
    seed: u64,
    variables: Vec<(&'static str, String)>,
}

impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.name, self.seed)
    }
}

/// A directory in memory if possible, because the store syncs its files.
fn temporary_directory() -> TempDir {
    let name = format!("timberline-{}", uuid::Uuid::new_v4());
    TempDir::with_prefix_in(&name, "/dev/shm")
        .or_else(|_| TempDir::with_prefix(&name))
        .unwrap()
}

/// A new directory whose path is the same in every repetition of the run.
pub(crate) fn directory() -> TempDir {
    let name = format!("{:08x}", rand::random::<u32>());
    tempfile::Builder::new()
        .prefix(&name)
        .rand_bytes(0)
        .tempdir_in("/proc/self/cwd")
        .unwrap()
}

impl Run {
    pub(crate) fn new(name: &str, seed: u64) -> Run {
        Run {
            name: name.to_owned(),
            seed,
            variables: Vec::new(),
        }
    }

    pub(crate) fn with(mut self, variable: &'static str, value: String) -> Run {
        self.variables.push((variable, value));
        self
    }

    /// The run that this process must execute.
    pub(crate) fn requested() -> Option<Run> {
        let run = std::env::var("SIM_RUN").ok()?;
        let (name, seed) = run.split_once('/').expect("SIM_RUN is NAME/SEED");
        Some(Run::new(name, seed.parse().expect("the seed is a number")))
    }

    /// Longer steps resemble a slower network, and take less processor time.
    fn step(&self) -> Duration {
        Duration::from_millis(match self.name.as_str() {
            "workload" => [1, 5, 10, 10, 10, 20, 20, 20][self.seed as usize % 8],
            name if name.ends_with("roles_change_under_faults") => 5,
            _ => 1,
        })
    }

    /// Runs in this process. A panic on any host ends it.
    pub(crate) fn execute(self, start: fn() -> LocalBoxFuture<'static, ()>, bug: Option<PastBug>) {
        let files = temporary_directory();
        std::env::set_current_dir(&files).unwrap();
        let (print_panic, path) = (std::panic::take_hook(), files.path().to_owned());
        std::panic::set_hook(Box::new(move |panic| {
            eprint!(
                "{:.3?} {}:",
                simulation::elapsed(),
                simulation::current_host()
            );
            print_panic(panic);
            let _ = std::fs::remove_dir_all(&path);
            std::process::exit(101);
        }));
        log_events();
        mad_turmoil::rand::set_rng(StdRng::seed_from_u64(self.seed));
        let _clocks = mad_turmoil::time::SimClocksGuard::init();
        let hashes_packets = std::env::var_os("SIM_HASH_PACKETS").is_some();
        // This thread has already seeded its hash tables from the operating system.
        let thread = std::thread::Builder::new().stack_size(64 << 20);
        let trace = thread
            .spawn(move || simulation::run(self.seed, self.step(), bug, hashes_packets, start()))
            .unwrap()
            .join()
            .unwrap();
        crate::coverage::log(&trace.reached);
        eprintln!("passed after {:?} of virtual time", trace.duration);
        if hashes_packets {
            eprintln!("the hash of all packets is {:016x}", trace.packets_hash);
        }
    }

    /// Runs in a child process, and returns its log.
    pub(crate) fn passes(&self) -> Result<String, Failed> {
        let files = temporary_directory();
        let path = files.path().join("log");
        let status = self.spawn(&path)?;
        let log = String::from_utf8_lossy(&std::fs::read(path)?).into_owned();
        if status.success() {
            return Ok(log);
        }
        let lines = Vec::from_iter(log.lines());
        let last = lines[lines.len().saturating_sub(REPORTED_LINES)..].join("\n");
        Err(format!("{last}\n{status}\n{}", self.command()).into())
    }

    /// Checks that two runs have the same log and the same packets.
    pub(crate) fn repeats(mut self) -> Result<(), Failed> {
        self = self.with("SIM_HASH_PACKETS", "1".to_owned());
        let (first, second) = (self.passes()?, self.passes()?);
        match first
            .lines()
            .zip(second.lines())
            .find(|(one, other)| one != other)
        {
            None => Ok(()),
            Some((one, other)) => {
                Err(format!("two runs differ:\n{one}\n{other}\n{}", self.command()).into())
            }
        }
    }

    fn command(&self) -> String {
        let variables = String::from_iter(
            self.variables
                .iter()
                .map(|(name, value)| format!("{name}={value} ")),
        );
        let build = match timberline_test_support::PROFILE == "release" {
            true => "--profile simulation -p timberline-test-cluster",
            false => "--workspace",
        };
        format!(
            "To repeat it with the whole log: {variables}SIM_RUN={self} cargo test {build} --test simulation"
        )
    }

    fn spawn(&self, log: &Path) -> std::io::Result<ExitStatus> {
        let log = std::fs::File::create(log)?;
        let mut child = Command::new(std::env::current_exe()?)
            .env("SIM_RUN", self.to_string())
            // A backtrace would displace the end of the log.
            .env_remove("RUST_BACKTRACE")
            .envs(self.variables.iter().cloned())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        for _ in 0..POLLS_MAX {
            match child.try_wait()? {
                Some(status) => return Ok(status),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
        child.kill()?;
        child.wait()
    }
}

/// Logs with the virtual time and the host. Spans are off, because all hosts share one thread.
fn log_events() {
    let targets = std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
    let targets: Targets = format!("turmoil=off,{targets}").parse().expect("RUST_LOG");
    let time: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        write!(
            line,
            "{:8.3} {}",
            simulation::elapsed().as_secs_f64(),
            simulation::current_host()
        )
    };
    let format = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_target(false)
        .with_timer(time)
        .with_writer(std::io::stderr);
    tracing_subscriber::registry()
        .with(format)
        .with(targets)
        .with(filter_fn(|metadata| metadata.is_event()))
        .init();
}
