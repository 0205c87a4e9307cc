//! Termination signals.
//!
//! Installing a handler disables a signal's default action. Long-running commands therefore create
//! one listener at startup, which also retains signals that arrive between waits.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{FAILED, Failure};

/// Shutdown deadline when output is blocked, including the time to leave a consumer group.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Signals received within this interval count as one shutdown request.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// How long after another command of its pipeline a command may get their common signal.
const PIPELINE_DELAY: Duration = Duration::from_millis(200);

/// Listens for SIGINT and for SIGTERM, which `timeout`, systemd and container runtimes send.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(crate) fn listen() -> Result<Signals, Failure> {
        Ok(Signals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal and returns its name. Cancel-safe.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// Call this when the other end of a pipe has closed. Returns the signal, if one is the cause.
    pub(crate) async fn cause_of_closed_pipe(&mut self) -> Option<&'static str> {
        tokio::time::timeout(PIPELINE_DELAY, self.next()).await.ok()
    }

    /// Waits for a second signal and returns its name. Ignores immediate duplicates, because
    /// `timeout` signals both the process and its group.
    pub(crate) async fn again(&mut self) -> &'static str {
        let first = tokio::time::sleep(DEBOUNCE);
        tokio::pin!(first);
        loop {
            tokio::select! {
                () = &mut first => break,
                _ = self.next() => {}
            }
        }
        self.next().await
    }
}

/// Like [`Signals::listen`], for commands that may block on standard output. Exits the process if
/// shutdown does not finish in time.
pub(crate) fn listen_while_writing() -> Result<Signals, Failure> {
    let mut beside = Signals::listen()?;
    tokio::spawn(async move {
        let name = beside.next().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
        let _ = writeln!(
            io::stderr(),
            "error: interrupted by {name} while the output was blocked"
        );
        std::process::exit(FAILED.into());
    });
    Signals::listen()
}

/// Ignores SIGHUP, which operators send to request a reload. On a terminal, SIGHUP still ends the
/// process.
pub(crate) fn ignore_sighup() -> Result<(), Failure> {
    if !io::stderr().is_terminal() {
        let mut hangup = listen(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                tracing::info!(
                    "SIGHUP changes nothing: certificates reload automatically, and configuration changes require a restart"
                );
            }
        });
    }
    Ok(())
}

pub(crate) fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::failed(format!("listening for signals: {error}")))
}

/// Runs `work` until it completes or a signal arrives. Dropping `work` stops any brokers that it
/// started.
pub(crate) async fn until_signal<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        done = Box::pin(work) => Ok(done),
        name = signals.next() => Err(Failure::interrupted(name)),
    }
}
