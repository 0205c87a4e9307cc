//! Brokers and examples as child processes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use timberline_workload::{BrokerAddresses, BrokerProcess, BrokerSpec, Cluster, ClusterOptions};

use crate::addresses::free_address;
use crate::report::watch_process;
use crate::wait::TEST_TIMEOUT;

/// `release` if the profile of this build inherits from that one, and otherwise `debug`.
pub const PROFILE: &str = env!("PROFILE");

/// The directory in which Cargo puts the binaries of this build.
static BINARIES: LazyLock<PathBuf> = LazyLock::new(|| {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version=1"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "cargo metadata: {output:?}");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let directory = |name: &str| Path::new(metadata[name].as_str().unwrap()).join(PROFILE);
    let build = directory("build_directory").canonicalize();
    assert!(
        build.is_ok_and(|build| std::env::current_exe().unwrap().starts_with(build)),
        "this test was not built in Cargo's configured directory; set CARGO_TARGET_DIR instead of --target-dir"
    );
    directory("target_directory")
});

/// The binary in `TIMBERLINE`, or the workspace's, which is built if it is missing.
pub fn timberline() -> PathBuf {
    let binary =
        std::env::var_os("TIMBERLINE").map_or_else(|| BINARIES.join("timberline"), PathBuf::from);
    if !binary.exists() {
        let profile = if PROFILE == "release" {
            "release"
        } else {
            "test"
        };
        let built = Command::new(env!("CARGO"))
            .args([
                "build",
                "--locked",
                "-p",
                "timberline-cli",
                "--profile",
                profile,
            ])
            .status();
        assert!(built.unwrap().success() && binary.exists(), "no {binary:?}");
    }
    binary
}

/// The binary of an example.
pub fn example(name: &str) -> PathBuf {
    let binary = BINARIES.join("examples").join(name);
    assert!(
        binary.exists(),
        "run `cargo build --workspace --profile test --examples` to build the example {name}"
    );
    binary
}

/// A command that ignores the developer's Timberline and logging variables.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars() {
        if name.starts_with("TIMBERLINE_") || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command
}

/// Starts a broker without waiting for it.
pub fn start_broker(spec: &BrokerSpec, variables: &[(String, String)]) -> BrokerProcess {
    std::fs::create_dir_all(spec.log.parent().unwrap()).unwrap();
    watch_process(spec.id, &spec.log, spec.addresses.grpc);
    spec.start_with(&timberline(), variables).unwrap()
}

/// Starts brokers without waiting for them.
pub fn start_cluster(specs: Vec<BrokerSpec>) -> Cluster {
    for spec in &specs {
        watch_process(spec.id, &spec.log, spec.addresses.grpc);
    }
    Cluster::start_all(&timberline(), specs).unwrap()
}

/// Describes brokers in the racks a, b, c, … with reserved addresses and a long election timeout.
pub fn plan_cluster(dir: &Path, brokers: usize) -> Vec<BrokerSpec> {
    let addresses = (0..brokers).map(|_| BrokerAddresses {
        grpc: free_address(),
        peer: free_address(),
        http: free_address(),
        kafka: Some(free_address()),
    });
    let mut options = ClusterOptions::new(timberline(), dir, brokers);
    options.flags = vec![format!(
        "--set=cluster.election_timeout={}ms",
        crate::ELECTION_TIMEOUT.as_millis()
    )];
    options.plan_at(&Vec::from_iter(addresses))
}

/// A cluster of one broker, which is killed on drop.
pub struct SingleBroker {
    process: BrokerProcess,
    spec: BrokerSpec,
}

impl SingleBroker {
    /// Starts a broker below `dir` with a `KEY=VALUE` setting, and waits until it is ready.
    pub fn start(dir: &Path, setting: &str) -> SingleBroker {
        let mut spec = plan_cluster(dir, 1).remove(0);
        spec.flags.push(format!("--set={setting}"));
        SingleBroker::of(spec)
    }

    fn of(spec: BrokerSpec) -> SingleBroker {
        let mut process = start_broker(&spec, &[]);
        process.block_until_ready(TEST_TIMEOUT).unwrap();
        SingleBroker { process, spec }
    }

    /// The gRPC address.
    pub fn address(&self) -> String {
        self.spec.addresses.grpc.to_string()
    }

    /// Kills the broker and restarts it at the same address.
    pub fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        *self = SingleBroker::of(self.spec.clone());
    }
}
