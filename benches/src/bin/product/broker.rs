//! A broker process that is killed on drop.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::NamedTempFile;
use timberline_workload::{BrokerProcess, BrokerSpec};

use crate::process;

/// Timeout for a broker to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running broker.
pub(crate) struct Broker {
    process: BrokerProcess,
    _log: NamedTempFile,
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
        let log = NamedTempFile::new()?;
        let mut spec = BrokerSpec::single(data.to_owned(), log.path().to_owned())?;
        spec.flags = settings.iter().map(|set| format!("--set={set}")).collect();
        let kafka = spec.addresses.kafka.map(|address| address.to_string());
        let started_at = Instant::now();
        let mut process = spec.start(&process::sibling_binary("timberline")?)?;
        process.block_until_ready(START_TIMEOUT)?;
        Ok(Broker {
            process,
            _log: log,
            grpc: spec.addresses.grpc.to_string(),
            kafka: kafka.unwrap_or_default(),
            started_in: started_at.elapsed(),
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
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
        process::cpu_seconds(self.process.pid())
    }

    /// Resident memory, split into anonymous and file-backed.
    pub(crate) fn memory(&self) -> anyhow::Result<String> {
        process::memory(self.process.pid())
    }

    /// Runs `work` while the broker is paused by a signal.
    pub(crate) fn paused<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.process.pause()?;
        let done = work();
        self.process.resume()?;
        done
    }

    /// Kills the broker with SIGKILL.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        Ok(self.process.kill()?)
    }
}
