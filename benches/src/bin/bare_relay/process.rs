//! A replica process that is killed on drop.

use std::io::{BufRead, BufReader, Lines, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::str::FromStr;
use std::time::Duration;

/// A running replica.
pub(crate) struct Replica {
    child: Child,
    /// Held open because the child exits when its standard input closes; [`Child::wait`] would
    /// close it.
    _input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
    /// The replica's listen address.
    pub(crate) address: SocketAddr,
}

impl Replica {
    /// Starts this binary in the given role and waits until it is listening.
    pub(crate) fn start(
        role: &str,
        file: &Path,
        followers: &[SocketAddr],
    ) -> anyhow::Result<Replica> {
        let mut child = Command::new(std::env::current_exe()?)
            // Pass on the file write options.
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
            output: BufReader::new(stdout).lines(),
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
        };
        replica.address = replica.next()?;
        Ok(replica)
    }

    /// CPU time used so far. Remains available after the process exits, until [`Replica::finish`].
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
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

    /// Waits for the process to exit and returns the number of bytes it synced.
    pub(crate) fn finish(&mut self) -> anyhow::Result<u64> {
        let bytes = self.next()?;
        let status = self.child.wait()?;
        anyhow::ensure!(status.success(), "a replica exited with {status}");
        Ok(bytes)
    }

    /// Parses the next line of the replica's output.
    fn next<T: FromStr>(&mut self) -> anyhow::Result<T> {
        let line = self
            .output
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

/// Exits this process when its parent exits, which closes standard input.
pub(crate) fn end_with_parent() {
    std::thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}
