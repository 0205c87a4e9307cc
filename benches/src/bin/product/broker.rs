//! A broker process that is killed on drop.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::process;

/// Timeout for a broker to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running broker.
pub(crate) struct Broker {
    child: Child,
    grpc: String,
    kafka: String,
    /// Time from exec until `/readyz` succeeded.
    pub(crate) started_in: Duration,
}

impl Broker {
    /// Starts a broker on free ports and waits until it is ready.
    pub(crate) fn start(data: &Path) -> anyhow::Result<Broker> {
        Broker::start_with(data, &[])
    }

    /// Starts a broker with the given `KEY=VALUE` settings.
    pub(crate) fn start_with(data: &Path, settings: &[&str]) -> anyhow::Result<Broker> {
        let (grpc, http, kafka) = (free_address()?, free_address()?, free_address()?);
        let started_at = Instant::now();
        let child = Command::new(process::sibling_binary("timberline")?)
            .arg("server")
            .arg("--data-dir")
            .arg(data)
            .args(["--grpc-listen", &grpc, "--http-listen", &http])
            .args(["--kafka-listen", &kafka])
            .args(settings.iter().flat_map(|setting| ["--set", setting]))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let mut broker = Broker {
            child,
            grpc,
            kafka,
            started_in: Duration::ZERO,
        };
        while !is_ready(&http) {
            anyhow::ensure!(
                broker.child.try_wait()?.is_none(),
                "the broker exited during startup"
            );
            anyhow::ensure!(
                started_at.elapsed() < START_TIMEOUT,
                "the broker did not become ready"
            );
            std::thread::sleep(Duration::from_millis(2));
        }
        broker.started_in = started_at.elapsed();
        Ok(broker)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn grpc(&self) -> &str {
        &self.grpc
    }

    pub(crate) fn kafka(&self) -> &str {
        &self.kafka
    }

    /// Runs a client command against the broker.
    pub(crate) fn client(&self, args: &[&str]) -> anyhow::Result<Value> {
        let mut all = args.to_vec();
        all.extend(["--bootstrap", &self.grpc]);
        process::run(&process::sibling_binary("timberline")?, &all)
    }

    /// Runs `timberline bench`.
    pub(crate) fn bench(&self, args: &[&str]) -> anyhow::Result<Value> {
        let mut all = vec!["bench"];
        all.extend(args);
        all.extend(["-o", "json"]);
        self.client(&all)
    }

    /// CPU time used so far, in seconds.
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        process::cpu_seconds(self.child.id())
    }

    /// Resident memory, split into anonymous and file-backed.
    pub(crate) fn memory(&self) -> anyhow::Result<String> {
        process::memory(self.child.id())
    }

    /// Runs `work` while the broker is paused by a signal.
    pub(crate) fn paused<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::STOP)?;
        let done = work();
        kill_process(pid, Signal::CONT)?;
        done
    }

    /// Kills the broker with SIGKILL.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn free_address() -> anyhow::Result<String> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

fn is_ready(http: &str) -> bool {
    let probe = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(http)?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: broker\r\nconnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    probe().is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
}
