//! Signals that ask this program to end.
//!
//! Once anybody has listened for a signal it does nothing by itself any more. So whoever works for long listens once, from the
//! beginning: one that comes between two waits is there at the next.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{FAILED, Failure};

/// Whoever was told to end and writes to somebody who does not read is given so long, a group's members to leave included.
const END_WITHIN: Duration = Duration::from_secs(10);
/// Signals that come within this time are one request.
const AT_ONCE: Duration = Duration::from_millis(500);

/// SIGTERM, with which `timeout`, systemd and containers end a program, and SIGINT.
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

    /// Waits for the next one, and names it. Cancel-safe.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// Waits, after a first one, for somebody to insist, and names that signal. What comes with the first is part of it: `timeout` sends
    /// its signal to the program and to its group.
    pub(crate) async fn again(&mut self) -> &'static str {
        let first = tokio::time::sleep(AT_ONCE);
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

/// As [`Signals::listen`], for whoever writes as much as it likes to standard output. A write may wait for ever, and nobody looks
/// for signals meanwhile: then the program ends as it stands.
pub(crate) fn listen_while_writing() -> Result<Signals, Failure> {
    let mut beside = Signals::listen()?;
    tokio::spawn(async move {
        let name = beside.next().await;
        tokio::time::sleep(END_WITHIN).await;
        let _ = writeln!(
            io::stderr(),
            "error: interrupted by {name} while the output was blocked"
        );
        std::process::exit(FAILED.into());
    });
    Signals::listen()
}

/// Keeps SIGHUP from ending a service: operators and their tools send it to have files read again. On a terminal it still means that the
/// terminal is gone.
pub(crate) fn outlive_hangup() -> Result<(), Failure> {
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

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::failed(format!("listening for signals: {error}")))
}

/// Does what has brokers of its own, until its end or until somebody ends it. Dropped in the middle, it takes them with it.
pub(crate) async fn until_told<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        done = Box::pin(work) => Ok(done),
        name = signals.next() => Err(Failure::failed(format!("interrupted by {name}"))),
    }
}
