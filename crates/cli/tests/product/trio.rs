//! Three brokers as processes, each of which can be started again with another configuration.

use std::collections::BTreeMap;
use std::process::Command;

use tempfile::TempDir;
use timberline_test_support::{plan_cluster, start_broker};
use timberline_workload::{BrokerAddresses, BrokerProcess, BrokerSpec};

use crate::harness::{CommandOutput, binary, run, wait_for};

/// Three broker processes that are killed on drop.
pub(crate) struct Trio {
    specs: Vec<BrokerSpec>,
    brokers: BTreeMap<u16, BrokerProcess>,
    _dir: TempDir,
}

impl Trio {
    #[track_caller]
    pub(crate) fn start(environment: &[(String, String)]) -> Trio {
        let dir = tempfile::tempdir().unwrap();
        let mut trio = Trio {
            specs: plan_cluster(dir.path(), 3),
            _dir: dir,
            brokers: BTreeMap::new(),
        };
        for id in 1..=3 {
            trio.restart(id, environment);
        }
        trio
    }

    fn addresses(&self, id: u16) -> BrokerAddresses {
        self.spec(id).addresses
    }

    fn spec(&self, id: u16) -> &BrokerSpec {
        &self.specs[usize::from(id) - 1]
    }

    pub(crate) fn kafka(&self, id: u16) -> String {
        self.addresses(id).kafka.unwrap().to_string()
    }

    pub(crate) fn grpc(&self, id: u16) -> String {
        self.addresses(id).grpc.to_string()
    }

    pub(crate) fn peer(&self, id: u16) -> String {
        self.addresses(id).peer.to_string()
    }

    /// Kills a broker.
    pub(crate) fn kill(&mut self, id: u16) {
        self.brokers.remove(&id);
    }

    /// Starts a stopped broker with the given environment.
    #[track_caller]
    pub(crate) fn restart(&mut self, id: u16, environment: &[(String, String)]) {
        let mut spec = self.spec(id).clone();
        // Unlike a flag, this can be overridden by the test's variables.
        let kafka = spec.addresses.kafka.take().unwrap().to_string();
        let variables = [
            &[("TIMBERLINE_LISTEN__KAFKA".to_owned(), kafka)],
            environment,
        ]
        .concat();
        let broker = start_broker(&spec, &variables);
        self.brokers.insert(id, broker);
    }

    /// Builds a command that connects to these brokers.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let grpc = [1, 2, 3].map(|id| self.addresses(id).grpc.to_string());
        let mut command = binary();
        command
            .args(args)
            .env("TIMBERLINE_BOOTSTRAP", grpc.join(","));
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
        self.spec(id).data_dir.clone()
    }

    /// Returns a broker's log.
    pub(crate) fn log(&self, id: u16) -> String {
        std::fs::read_to_string(&self.spec(id).log).unwrap()
    }
}

/// Asserts that the output contains each number in `0..count` exactly once, one per line.
#[track_caller]
pub(crate) fn assert_each_once(read: &CommandOutput, count: usize) {
    let mut numbers: Vec<usize> = read.out.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..count).collect::<Vec<_>>());
}
