//! Three brokers as processes, each of which can be started again with another configuration.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::dev::base_port;
use crate::harness::{CommandOutput, binary, run, wait_for};

/// Three broker processes that are killed on drop.
pub(crate) struct Trio {
    dir: TempDir,
    port: u16,
    brokers: BTreeMap<u16, Child>,
}

impl Trio {
    #[track_caller]
    pub(crate) fn start(environment: &[(String, String)]) -> Trio {
        let mut trio = Trio {
            dir: tempfile::tempdir().unwrap(),
            port: base_port(),
            brokers: BTreeMap::new(),
        };
        for id in 1..=3 {
            trio.restart(id, environment);
        }
        trio
    }

    fn address(&self, id: u16, listener: u16) -> String {
        format!("127.0.0.1:{}", self.port + (id - 1) * 10 + listener)
    }

    fn all(&self, listener: u16) -> String {
        [1, 2, 3].map(|id| self.address(id, listener)).join(",")
    }

    /// Kills a broker.
    #[track_caller]
    pub(crate) fn kill(&mut self, id: u16) {
        if let Some(mut broker) = self.brokers.remove(&id) {
            broker.kill().unwrap();
            broker.wait().unwrap();
        }
    }

    /// Starts a stopped broker with the given environment.
    #[track_caller]
    pub(crate) fn restart(&mut self, id: u16, environment: &[(String, String)]) {
        let log = self.dir.path().join(format!("{id}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let data = self.data_dir(id);
        let mut command = binary();
        command
            .arg("server")
            .env("TIMBERLINE_BROKER__ID", id.to_string())
            .env("TIMBERLINE_BROKER__RACK", id.to_string())
            .env("TIMBERLINE_STORAGE__DATA_DIR", data)
            .env("TIMBERLINE_CLUSTER__SEEDS", self.all(1))
            .env("TIMBERLINE_LISTEN__GRPC", self.address(id, 0))
            .env("TIMBERLINE_LISTEN__PEER", self.address(id, 1))
            .env("TIMBERLINE_LISTEN__HTTP", self.address(id, 2))
            .env("TIMBERLINE_LISTEN__KAFKA", self.address(id, 3))
            .envs(environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.brokers.insert(id, command.spawn().unwrap());
    }

    /// Builds a command that connects to these brokers.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = binary();
        command.args(args).env("TIMBERLINE_BOOTSTRAP", self.all(0));
        command
    }

    /// Performs a rolling restart with this environment. `meanwhile` runs while each broker is
    /// down.
    #[track_caller]
    pub(crate) fn roll(
        &mut self,
        environment: &[(String, String)],
        health: &dyn Fn(&mut Command),
        meanwhile: &mut dyn FnMut(&Trio),
    ) {
        for id in 1..=3 {
            self.kill(id);
            meanwhile(self);
            self.restart(id, environment);
            self.wait_healthy(health);
        }
    }

    /// Waits until the cluster is healthy. `health` adds credentials to the health command.
    #[track_caller]
    pub(crate) fn wait_healthy(&self, health: &dyn Fn(&mut Command)) {
        wait_for("all to be well", || {
            let mut command = self.command(&["cluster", "health"]);
            health(&mut command);
            (run(command, b"").code == 0).then_some(())
        });
    }

    pub(crate) fn data_dir(&self, id: u16) -> std::path::PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Returns a broker's log.
    pub(crate) fn log(&self, id: u16) -> String {
        let log = self.dir.path().join(format!("{id}.log"));
        std::fs::read_to_string(log).unwrap()
    }
}

impl Drop for Trio {
    fn drop(&mut self) {
        for broker in self.brokers.values_mut() {
            let _ = broker.kill();
            let _ = broker.wait();
        }
    }
}

/// Asserts that the output contains each number in `0..count` exactly once, one per line.
#[track_caller]
pub(crate) fn assert_each_once(read: &CommandOutput, count: usize) {
    let mut numbers: Vec<usize> = read.out.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..count).collect::<Vec<_>>());
}
