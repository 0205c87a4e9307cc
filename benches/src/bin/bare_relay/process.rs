//! A replica as a process of its own, ended by its id when dropped.

use std::io::{BufRead, BufReader, Lines, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::str::FromStr;
use std::time::Duration;

/// A running replica.
pub(crate) struct Replica {
    child: Child,
    /// Held open, for it ends when this closes; [`Child::wait`] would close it.
    _input: Option<ChildStdin>,
    said: Lines<BufReader<ChildStdout>>,
    /// Where it listens.
    pub(crate) address: SocketAddr,
}

impl Replica {
    /// Starts this program in a role and waits until it listens.
    pub(crate) fn start(
        role: &str,
        file: &Path,
        followers: &[SocketAddr],
    ) -> anyhow::Result<Replica> {
        let mut child = Command::new(std::env::current_exe()?)
            // They say how files are written.
            .args(std::env::args_os().skip(1))
            .arg(role)
            .arg(file)
            .args(followers.iter().map(SocketAddr::to_string))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child
            .stdout
            .take()
            .ok_or_else(|| anyhow::anyhow!("a replica has no output"))?;
        let mut replica = Replica {
            _input: child.stdin.take(),
            child,
            said: BufReader::new(stdout).lines(),
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
        };
        replica.address = replica.next()?;
        Ok(replica)
    }

    /// What it has used so far; also once it has ended, until [`Replica::finish`].
    pub(crate) fn processor_time(&self) -> anyhow::Result<Duration> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let fields = stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        let ticks = fields.skip(11).take(2).map(str::parse::<f64>);
        let ticks: f64 = ticks.sum::<Result<_, _>>()?;
        let per_second = rustix::param::clock_ticks_per_second() as f64;
        Ok(Duration::from_secs_f64(ticks / per_second))
    }

    /// Waits for its end; gives the bytes that it has synced.
    pub(crate) fn finish(&mut self) -> anyhow::Result<u64> {
        let bytes = self.next()?;
        let status = self.child.wait()?;
        anyhow::ensure!(status.success(), "a replica exited with {status}");
        Ok(bytes)
    }

    /// The next line that it prints.
    fn next<T: FromStr>(&mut self) -> anyhow::Result<T> {
        let line = self
            .said
            .next()
            .ok_or_else(|| anyhow::anyhow!("a replica exited early"))??;
        line.parse()
            .map_err(|_| anyhow::anyhow!("unexpected replica output {line:?}"))
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Ends this process once the one that started it is gone: its standard input closes then.
pub(crate) fn end_with_parent() {
    std::thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}
