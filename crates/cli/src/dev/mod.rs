//! `timberline dev`: a local cluster of broker processes.
//!
//! [`state`] records the brokers in the cluster directory so that any command can find them,
//! [`status`] queries them, and [`last`] finds the most recently started cluster. [`branch`]
//! restores a backup into such a cluster. Process management is in `workload`.

pub(crate) mod branch;
mod last;
mod state;
mod status;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use timberline_workload::{BASE_PORT, Cluster, ClusterOptions, ProcessState};

use self::state::{DevBroker, LocalCluster, Locked, read};
use self::status::Poller;
use crate::certificates::{self, CertificateSpec, Existing};
use crate::connect::{overriding_variable, profiles};
use crate::failure::{ADDRESS_IN_USE, Failure};
use crate::output::{Format, print, print_text, shell_word};
use crate::signals::Signals;
use crate::values::{count, count_are};

/// Default cluster directory.
const DIR: &str = "timberline-dev";
/// Default number of brokers.
const BROKERS: usize = 3;
/// How long brokers may take to form a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a broker may take to respond after a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a broker may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between process state checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Refresh interval of the live status display.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Run a cluster on this machine: real broker processes on loopback, no containers.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline dev up                              three brokers in three racks; Ctrl-C stops them\n  timberline dev up --detach                     the same in the background\n  timberline dev status\n  timberline dev kill 2                          kill -9; the other brokers keep running\n  timberline dev restart 2\n  timberline dev down                            stop all brokers; `dev up` reuses their data"
)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    command: DevCommand,

    /// Directory for logs and data [default: ./timberline-dev; if it contains no cluster, commands
    /// other than `up` use the most recently started cluster].
    #[arg(long, global = true, env = "TIMBERLINE_DEV_DIR", value_name = "DIR")]
    dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    Up(UpArgs),
    Status(StatusArgs),
    /// Kill a broker with SIGKILL, as a crash would.
    Kill(BrokerArg),
    /// Pause a broker with SIGSTOP, so that it stops responding.
    Pause(BrokerArg),
    /// Resume a paused broker.
    Resume(BrokerArg),
    /// Restart a broker, stopping it first if it is running.
    Restart(BrokerArg),
    /// Stop all brokers and keep their data.
    Down,
}

/// Start the brokers and wait until they form a cluster.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline dev up\n  timberline dev up --brokers 5 --racks a,b,c --dir /tmp/five --base-port 8071 --detach\n  timberline dev up --secure                     with TLS, users and ACLs; see docs/operating/security.md\n  timberline dev up --tier                       with tiered storage; see docs/operating/tiered-storage.md\n  timberline dev up --set console.write=true --set canary.enabled=true\n\nBroker 1 listens on 7071 (gRPC), 7072 (inter-broker) and 7073 (HTTP). Add 10 for each further broker."
)]
struct UpArgs {
    /// Number of brokers [default: 3, or the size of the existing cluster in the directory].
    #[arg(long, value_name = "N")]
    brokers: Option<usize>,

    /// Racks, assigned to brokers round-robin [default: one per broker].
    #[arg(long, value_name = "RACK,…", value_delimiter = ',')]
    racks: Vec<String>,

    /// The first port to use [default: 7071].
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,

    /// Set a configuration key on all brokers; also applies to `dev restart`. Repeatable.
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,

    /// Require TLS and authentication, also on later starts. Generates certificates in the cluster
    /// directory; the `admin` certificate identifies a super user.
    #[arg(long)]
    secure: bool,

    /// Enable tiered storage and backup in the directory `tier` of the cluster directory, also on later starts.
    #[arg(long)]
    tier: bool,

    /// Leave the brokers running in the background.
    #[arg(long)]
    detach: bool,
}

/// Show the brokers and their processes.
#[derive(Debug, Args)]
struct StatusArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

#[derive(Debug, Args)]
struct BrokerArg {
    /// The broker ID, starting at 1.
    #[arg(value_name = "N")]
    broker: i32,
}

pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    let starts = matches!(args.command, DevCommand::Up(_));
    let dir = match args.dir {
        Some(dir) => dir,
        None if starts => DIR.into(),
        None => last::find(Path::new(DIR)),
    };
    let dir = absolute(dir)?;
    match args.command {
        DevCommand::Up(args) => up(&dir, &args).await,
        DevCommand::Status(args) => show(&dir, args.output).await,
        DevCommand::Kill(arg) => kill(&dir, arg.broker).await,
        DevCommand::Pause(arg) => pause(&dir, arg.broker),
        DevCommand::Resume(arg) => resume(&dir, arg.broker),
        DevCommand::Restart(arg) => restart(&dir, arg.broker).await,
        DevCommand::Down => down(&dir).await,
    }
}

fn absolute(dir: PathBuf) -> Result<PathBuf, Failure> {
    std::path::absolute(&dir)
        .map_err(|error| Failure::failed(format!("{}: {error}", dir.display())))
}

/// A cluster that is ready. Its brokers are killed unless it is announced.
struct Started {
    state: LocalCluster,
    cluster: Cluster,
    signals: Signals,
    begun: Instant,
}

async fn up(dir: &Path, args: &UpArgs) -> Result<(), Failure> {
    announce(dir, start(dir, args).await?, args.detach).await
}

async fn start(dir: &Path, args: &UpArgs) -> Result<Started, Failure> {
    std::fs::create_dir_all(dir)
        .map_err(|error| Failure::failed(format!("making {}: {error}", dir.display())))?;
    let locked = Locked::new(dir)?;
    let mut state = planned(dir, locked.read()?, args)?;
    let specs = state.specs();
    for spec in &specs {
        if let Some((listener, address)) = spec.addresses.taken() {
            return Err(Failure::failed(format!(
                "{address}, for {listener} of broker {}, is in use",
                spec.id
            ))
            .reason(ADDRESS_IN_USE)
            .next(
                "Stop the process using that port, or choose other ports, for example with `--base-port 8071`.",
            ));
        }
    }
    let begun = Instant::now();
    // Install handlers first, so that a signal cannot orphan broker processes.
    let mut signals = Signals::listen()?;
    let mut cluster = Cluster::start_all(&program()?, specs)?;
    for (spec, identity) in cluster.running() {
        state.broker(spec.id)?.process = Some(identity.clone());
    }
    locked.write(&state)?;
    drop(locked);
    last::remember(dir);
    tokio::select! {
        // On failure, dropping the cluster kills the started brokers.
        ready = cluster.wait_ready(START_TIMEOUT) => ready.map_err(|error| {
            Failure::from(error).next(format!("Check the logs in {}.", dir.display()))
        })?,
        name = signals.next() => {
            return Err(Failure::failed(format!("interrupted by {name} before the cluster was ready")));
        }
    };
    Ok(Started {
        state,
        cluster,
        signals,
        begun,
    })
}

/// Prints the addresses, and unless `detach` is set, runs until the cluster is stopped.
async fn announce(dir: &Path, started: Started, detach: bool) -> Result<(), Failure> {
    let Started {
        mut state,
        cluster,
        mut signals,
        begun,
    } = started;
    let left: Vec<i32> = cluster.specs().map(|spec| spec.id).collect();
    cluster.detach();
    let removed = prune_removed(dir, &mut state, &left)?;
    let text = format!(
        "{removed}{} up after {} ms; logs and data are in {}\nbootstrap  {}\n{}{}for other commands here:  export TIMBERLINE_BOOTSTRAP={}\n{}",
        count_are(state.brokers.len(), "broker"),
        begun.elapsed().as_millis(),
        dir.display(),
        state.bootstrap(),
        state.kafka_line() + &state.api_lines(),
        state.console_line(),
        state.bootstrap(),
        state.login_lines(),
    );
    print_text(&text)?;
    if let (Ok(Some(name)), None) = (profiles::current(), overriding_variable()) {
        print_text(&format!(
            "without that variable, commands use profile {name} instead of this cluster\n"
        ))?;
    }
    if detach {
        return Ok(());
    }
    watch(dir, &mut signals).await
}

/// Drops removed brokers from the saved state and returns a message listing them.
fn prune_removed(dir: &Path, state: &mut LocalCluster, left: &[i32]) -> Result<String, Failure> {
    let is_left = |broker: &DevBroker| left.contains(&broker.id);
    let removed = state.brokers.iter().filter(|broker| !is_left(broker));
    let message: String = removed
        .map(|broker| {
            let id = broker.id;
            format!("broker {id} was removed from the cluster and will no longer be started\n")
        })
        .collect();
    if !message.is_empty() {
        state.brokers.retain(is_left);
        Locked::new(dir)?.write(state)?;
    }
    Ok(message)
}

/// Returns the cluster to start, with the current arguments applied.
fn planned(
    dir: &Path,
    existing: Option<LocalCluster>,
    args: &UpArgs,
) -> Result<LocalCluster, Failure> {
    let mut state = existing_or_new(dir, existing, args)?;
    state.set.clone_from(&args.set);
    state.choose_api_ports();
    if args.tier {
        let tier = dir.join("tier");
        std::fs::create_dir_all(&tier)
            .map_err(|error| Failure::failed(format!("making {}: {error}", tier.display())))?;
        state.tier = Some(tier);
    }
    if args.secure && state.certificates.is_none() {
        let certificates = dir.join("certificates");
        let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
        let clients = ["admin", "prometheus"].map(str::to_owned);
        certificates::generate(&CertificateSpec {
            dir: &certificates,
            ca: None,
            hosts: &hosts,
            clients: &clients,
            existing: Existing::Keep,
        })?;
        state.certificates = Some(certificates);
    }
    Ok(state)
}

/// Returns the directory's existing cluster, or plans a new one.
fn existing_or_new(
    dir: &Path,
    existing: Option<LocalCluster>,
    args: &UpArgs,
) -> Result<LocalCluster, Failure> {
    let Some(existing) = existing else {
        let brokers = args.brokers.unwrap_or(BROKERS);
        let mut options = ClusterOptions::new("", dir, brokers);
        options.base_port = Some(args.base_port.unwrap_or(BASE_PORT));
        if !args.racks.is_empty() {
            options.racks.clone_from(&args.racks);
        }
        return Ok(LocalCluster::of(&options.plan()?));
    };
    let dir_name = dir.display();
    let dir_word = shell_word(&dir.to_string_lossy());
    if existing.is_alive() {
        return Err(Failure::failed(format!("the cluster in {dir_name} is running")).next(format!(
            "Inspect it with `timberline dev status --dir {dir_word}`, stop it with `timberline dev down --dir {dir_word}`, or specify another --dir."
        )));
    }
    let mut racks: Vec<_> = existing
        .brokers
        .iter()
        .filter_map(|broker| broker.rack.clone())
        .collect();
    let dealt = args.racks.iter().cycle().take(existing.brokers.len());
    let other_racks = !args.racks.is_empty() && !dealt.eq(racks.iter());
    let other_count = args
        .brokers
        .is_some_and(|brokers| brokers != existing.brokers.len());
    if other_racks || other_count {
        racks.dedup();
        return Err(Failure::failed(format!(
            "{dir_name} holds a cluster of {} in the racks {}",
            count(existing.brokers.len(), "broker"),
            racks.join(", ")
        ))
        .next(format!(
            "Start the existing cluster with `timberline dev up --dir {dir_word}`, or specify another --dir."
        )));
    }
    let Some(base) = args.base_port else {
        return Ok(existing);
    };
    let mut moved = existing;
    for (at, broker) in moved.brokers.iter_mut().enumerate() {
        broker.addresses = timberline_workload::BrokerAddresses::from_base(base, at)?;
    }
    Ok(moved)
}

fn program() -> Result<PathBuf, Failure> {
    std::env::current_exe()
        .map_err(|error| Failure::failed(format!("locating the current executable: {error}")))
}

/// Displays the cluster's status until a signal or `dev down` stops it.
async fn watch(dir: &Path, signals: &mut Signals) -> Result<(), Failure> {
    let live = io::stdout().is_terminal();
    if !live {
        print_text("Ctrl-C, SIGTERM or `timberline dev down` stops the cluster.\n")?;
    }
    let mut poller = Poller::default();
    let mut drawn = 0;
    loop {
        let Some(state) = read(dir)? else {
            return Err(Failure::failed(format!("{} has gone", dir.display())));
        };
        if state.brokers.iter().all(|broker| broker.process.is_none()) {
            return print_text("the cluster was brought down\n");
        }
        if live {
            let view = poller.fetch(&state).await;
            let text = format!(
                "\n{}\nCtrl-C stops the cluster. In another terminal: `timberline dev kill|pause|resume|restart N`\n",
                status::table(&state, view.as_ref())
            );
            // Overwrite the previous status display.
            let mut out = io::stdout().lock();
            if drawn > 0 {
                write!(out, "\u{1b}[{drawn}F\u{1b}[J")?;
            }
            out.write_all(text.as_bytes())?;
            out.flush()?;
            drawn = text.lines().count();
        }
        tokio::select! {
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            _ = signals.next() => return down(dir).await,
        }
    }
}

async fn show(dir: &Path, output: Format) -> Result<(), Failure> {
    let state = require_cluster(dir, read(dir)?)?;
    let view = match output.is_table() && state.is_alive() {
        true => Poller::default().fetch(&state).await,
        false => None,
    };
    print(output, &status::value(&state), || {
        status::table(&state, view.as_ref())
    })
}

async fn kill(dir: &Path, id: i32) -> Result<(), Failure> {
    let (_locked, mut state) = open(dir)?;
    let broker = state.broker(id)?;
    let process = broker.alive().ok_or_else(|| broker_down_failure(dir, id))?;
    process.kill()?;
    wait_down(process, STOP_TIMEOUT).await;
    print_text(&format!("killed broker {id}, process {}\n", process.pid))
}

fn pause(dir: &Path, id: i32) -> Result<(), Failure> {
    let (_locked, mut state) = open(dir)?;
    let broker = state.broker(id)?;
    let process = broker.alive().ok_or_else(|| broker_down_failure(dir, id))?;
    process.pause()?;
    print_text(&format!("paused broker {id}, process {}\n", process.pid))
}

fn resume(dir: &Path, id: i32) -> Result<(), Failure> {
    let (_locked, mut state) = open(dir)?;
    let broker = state.broker(id)?;
    let process = broker.alive().ok_or_else(|| broker_down_failure(dir, id))?;
    process.resume()?;
    print_text(&format!("resumed broker {id}, process {}\n", process.pid))
}

async fn restart(dir: &Path, id: i32) -> Result<(), Failure> {
    let (locked, mut state) = open(dir)?;
    let broker = state.broker(id)?;
    if let Some(process) = broker.alive() {
        stop(process)?;
        wait_or_kill(process).await?;
    }
    state.choose_api_ports();
    let spec = state.specs().into_iter().find(|spec| spec.id == id);
    let Some(spec) = spec else {
        return Err(Failure::usage(format!("there is no broker {id}")));
    };
    let mut process = spec.start(&program()?)?;
    state.broker(id)?.process = Some(process.identity().clone());
    locked.write(&state)?;
    drop(locked);
    let ready = process.wait_ready(RESTART_TIMEOUT).await;
    if process.was_removed() {
        return Err(Failure::removed(format!(
            "broker {id} was removed from the cluster"
        )));
    }
    let alive = process.check_alive().is_ok();
    let pid = process.pid();
    if alive {
        // The broker may still become ready, for example once its peers start.
        process.detach();
    }
    let elapsed = ready.map_err(|error| {
        Failure::from(error)
            .next("Check that a majority of brokers is running: `timberline dev status`.")
    })?;
    print_text(&format!(
        "broker {id} is up after {} ms, process {pid}\n",
        elapsed.as_millis()
    ))
}

async fn down(dir: &Path) -> Result<(), Failure> {
    let (locked, mut state) = open(dir)?;
    let mut ended = 0;
    let alive = || {
        state
            .brokers
            .iter()
            .filter_map(|broker| broker.alive().cloned())
    };
    let processes: Vec<_> = alive().collect();
    for process in &processes {
        stop(process)?;
    }
    for process in &processes {
        wait_or_kill(process).await?;
        ended += 1;
    }
    for broker in &mut state.brokers {
        broker.process = None;
    }
    locked.write(&state)?;
    print_text(&format!(
        "{} down; the data stays in {}\n",
        count_are(ended, "broker"),
        dir.display()
    ))
}

/// Sends SIGTERM and resumes the process, so that a paused broker also handles the signal.
fn stop(process: &timberline_workload::ProcessIdentity) -> Result<(), Failure> {
    process.terminate()?;
    process.resume()?;
    Ok(())
}

/// Waits for the process to exit, and kills it after the timeout.
async fn wait_or_kill(process: &timberline_workload::ProcessIdentity) -> Result<(), Failure> {
    if !wait_down(process, STOP_TIMEOUT).await {
        process.kill()?;
        wait_down(process, STOP_TIMEOUT).await;
    }
    Ok(())
}

async fn wait_down(process: &timberline_workload::ProcessIdentity, timeout: Duration) -> bool {
    let begun = Instant::now();
    while process.state() != ProcessState::Down {
        if begun.elapsed() > timeout {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

fn open(dir: &Path) -> Result<(Locked, LocalCluster), Failure> {
    // Check that the cluster exists first, so that locking does not create a directory.
    require_cluster(dir, read(dir)?)?;
    let locked = Locked::new(dir)?;
    let state = require_cluster(dir, locked.read()?)?;
    Ok((locked, state))
}

fn require_cluster(dir: &Path, state: Option<LocalCluster>) -> Result<LocalCluster, Failure> {
    state.ok_or_else(|| {
        Failure::failed(format!("there is no cluster in {}", dir.display()))
            .next("Specify the cluster's directory with --dir, or start a cluster with `timberline dev up`.")
    })
}

fn broker_down_failure(dir: &Path, id: i32) -> Failure {
    Failure::failed(format!("broker {id} is down")).next(format!(
        "Start it with `timberline dev restart {id} --dir {}`.",
        shell_word(&dir.to_string_lossy())
    ))
}
