//! Process identities that are safe against PID reuse.
//!
//! A process is identified by its PID, start time and boot ID, which are checked before each
//! signal. A race remains between check and signal, but the kernel would have to cycle through tens
//! of thousands of PIDs in that time.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Uniquely identifies a process until the host reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    /// The process ID.
    pub pid: u32,
    /// Process start time in clock ticks since boot.
    pub started_ticks: u64,
    /// The kernel's boot ID.
    pub boot_id: String,
}

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    /// The process is running or sleeping.
    Running,
    /// The process is stopped by SIGSTOP.
    Paused,
    /// The process has exited.
    Down,
}

impl ProcessState {
    /// The state's name in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            ProcessState::Running => "running",
            ProcessState::Paused => "paused",
            ProcessState::Down => "down",
        }
    }
}

impl ProcessIdentity {
    /// Identifies the process that currently has this PID.
    ///
    /// # Errors
    /// [`Error::Io`] if there is no such process or `/proc` cannot be read.
    pub fn of(pid: u32) -> Result<ProcessIdentity> {
        let path = stat_path(pid);
        let text = std::fs::read_to_string(&path)
            .map_err(Error::io(format!("reading {}", path.display())))?;
        let stat = parse_stat(&text)
            .ok_or_else(|| Error::Invalid(format!("cannot parse {}", path.display())))?;
        Ok(ProcessIdentity {
            pid,
            started_ticks: stat.started_ticks,
            boot_id: boot_id(),
        })
    }

    /// The current state. A reused PID counts as down.
    pub fn state(&self) -> ProcessState {
        let now = std::fs::read_to_string(stat_path(self.pid));
        match now.ok().as_deref().and_then(parse_stat) {
            Some(stat) if stat.started_ticks == self.started_ticks && self.boot_id == boot_id() => {
                match stat.state {
                    'T' | 't' => ProcessState::Paused,
                    // The main thread has exited, but other threads still hold the process's ports
                    // and files.
                    'Z' if stat.threads > 1 => ProcessState::Running,
                    // The process has exited but has not been reaped yet.
                    'Z' | 'X' => ProcessState::Down,
                    _ => ProcessState::Running,
                }
            }
            _ => ProcessState::Down,
        }
    }

    /// Sends SIGKILL. Does nothing if the process has already exited.
    ///
    /// # Errors
    /// [`Error::Io`] if the process belongs to another user.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL)
    }

    /// Sends SIGTERM.
    ///
    /// # Errors
    /// See [`kill`](Self::kill).
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Pauses the process with SIGSTOP.
    ///
    /// # Errors
    /// See [`kill`](Self::kill).
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT.
    ///
    /// # Errors
    /// See [`kill`](Self::kill).
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if self.state() == ProcessState::Down {
            return Ok(());
        }
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let Some(pid) = pid else { return Ok(()) };
        match kill_process(pid, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(Error::io(format!("signalling process {}", self.pid))(
                error.into(),
            )),
        }
    }
}

fn stat_path(pid: u32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/stat"))
}

fn boot_id() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

/// Fields 3, 20 and 22 of `/proc/PID/stat`; see proc(5).
#[derive(Debug, PartialEq)]
struct Stat {
    state: char,
    threads: u32,
    started_ticks: u64,
}

/// The second field is the command name in parentheses, which may itself contain parentheses and
/// spaces.
fn parse_stat(text: &str) -> Option<Stat> {
    let (_, after_name) = text.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let state = fields.next()?.chars().next()?;
    let threads = fields.nth(16)?.parse().ok()?;
    let started_ticks = fields.nth(1)?.parse().ok()?;
    Some(Stat {
        state,
        threads,
        started_ticks,
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn command_name_may_contain_any_character() {
        let text =
            "17 (a) b (c) S 1 17 17 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 8675309 1000 10 18446";
        let expected = Stat {
            state: 'S',
            threads: 1,
            started_ticks: 8_675_309,
        };
        assert_eq!(parse_stat(text), Some(expected));
        assert_eq!(parse_stat("17 (x) S 1"), None);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn signals_reach_the_process_but_not_a_reused_pid() {
        let mut child = Command::new("sleep")
            .arg("600")
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let identity = ProcessIdentity::of(child.id()).unwrap();
        let wait_for = |state| {
            while identity.state() != state {
                std::thread::yield_now();
            }
        };
        wait_for(ProcessState::Running);
        identity.pause().unwrap();
        wait_for(ProcessState::Paused);
        identity.resume().unwrap();
        wait_for(ProcessState::Running);
        // A process with the same PID but a different start time must not be signalled.
        let other = ProcessIdentity {
            started_ticks: identity.started_ticks + 1,
            ..identity.clone()
        };
        assert_eq!(other.state(), ProcessState::Down);
        other.kill().unwrap();
        assert_eq!(identity.state(), ProcessState::Running);
        let other_boot = ProcessIdentity {
            boot_id: "another".to_owned(),
            ..identity.clone()
        };
        assert_eq!(other_boot.state(), ProcessState::Down);
        identity.kill().unwrap();
        wait_for(ProcessState::Down);
        child.wait().unwrap();
        identity.kill().unwrap();
        assert!(ProcessIdentity::of(identity.pid).is_err());
    }
}
