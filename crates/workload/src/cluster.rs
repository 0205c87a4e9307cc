//! A local cluster of broker processes on loopback.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use timberline_client::{Client, ClientOptions, ClusterInfo};

use crate::error::{Error, Result};
use crate::identity::ProcessIdentity;
use crate::ports::BrokerAddresses;
use crate::process::{BrokerProcess, BrokerSpec, probe_options};

/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of brokers in a local cluster.
pub const BROKERS_MAX: usize = 64;

/// Options for a local cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Path of the `timberline` binary.
    pub program: PathBuf,
    /// The binary for later broker starts, such as the next version; defaults to `program`.
    pub next_program: Option<PathBuf>,
    /// Directory for logs and data, with a `broker-N` subdirectory per broker.
    pub dir: PathBuf,
    /// Number of brokers.
    pub brokers: usize,
    /// Racks, assigned round-robin; empty for no racks.
    pub racks: Vec<String>,
    /// The first port to use, or `None` to choose free ports.
    pub base_port: Option<u16>,
    /// Additional flags for every `timberline server` process.
    pub flags: Vec<String>,
}

impl ClusterOptions {
    /// Options for brokers on free ports, each in its own rack (a, b, c, …).
    pub fn new(program: impl Into<PathBuf>, dir: impl Into<PathBuf>, brokers: usize) -> Self {
        let racks = ('a'..='z').take(brokers.min(26));
        ClusterOptions {
            program: program.into(),
            next_program: None,
            dir: dir.into(),
            brokers,
            racks: racks.map(String::from).collect(),
            base_port: None,
            flags: Vec::new(),
        }
    }

    /// Returns each broker's launch specification, in ID order starting at 1.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the broker count or a port is out of range, or there are more racks
    /// than brokers.
    pub fn plan(&self) -> Result<Vec<BrokerSpec>> {
        if self.brokers == 0 || self.brokers > BROKERS_MAX {
            return Err(Error::Invalid(format!(
                "a local cluster must have 1 to {BROKERS_MAX} brokers, not {}",
                self.brokers
            )));
        }
        if self.racks.len() > self.brokers {
            return Err(Error::Invalid(format!(
                "{} racks for {} brokers: a rack would be empty",
                self.racks.len(),
                self.brokers
            )));
        }
        let addresses = match self.base_port {
            Some(base) => (0..self.brokers)
                .map(|at| BrokerAddresses::from_base(base, at))
                .collect::<Result<Vec<_>>>()?,
            None => BrokerAddresses::free_for(self.brokers)?,
        };
        Ok(self.plan_at(&addresses))
    }

    /// Like [`plan`](Self::plan), with one broker for each of these addresses.
    pub fn plan_at(&self, addresses: &[BrokerAddresses]) -> Vec<BrokerSpec> {
        plan(&self.dir, addresses, &self.racks, &self.flags)
    }
}

/// Builds broker specifications for these addresses. A single-broker cluster has no seeds.
fn plan(
    dir: &Path,
    addresses: &[BrokerAddresses],
    racks: &[String],
    flags: &[String],
) -> Vec<BrokerSpec> {
    let seeds: Vec<_> = match addresses {
        [_] => Vec::new(),
        all => all.iter().map(|addresses| addresses.peer).collect(),
    };
    let spec = |(at, addresses): (usize, &BrokerAddresses)| {
        let home = dir.join(format!("broker-{}", at + 1));
        BrokerSpec {
            id: at as i32 + 1,
            rack: racks.get(at % racks.len().max(1)).cloned(),
            seeds: seeds.clone(),
            addresses: *addresses,
            peer_advertise: None,
            data_dir: home.join("data"),
            log: home.join("log"),
            flags: flags.to_vec(),
            certificates: None,
        }
    };
    addresses.iter().enumerate().map(spec).collect()
}

/// A running cluster. Dropping it kills the brokers.
#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    brokers: Vec<Member>,
    /// The highest broker ID assigned so far. IDs are never reused.
    last_id: i32,
}

#[derive(Debug)]
struct Member {
    spec: BrokerSpec,
    /// The broker's process, or `None` while the broker is down.
    process: Option<BrokerProcess>,
}

impl Cluster {
    /// Starts all brokers; they may not be ready yet.
    ///
    /// # Errors
    /// [`Error::Invalid`], [`Error::Io`].
    pub fn start(options: &ClusterOptions) -> Result<Cluster> {
        let mut cluster = Cluster::start_all(&options.program, options.plan()?)?;
        if let Some(next) = &options.next_program {
            cluster.program.clone_from(next);
        }
        Ok(cluster)
    }

    /// Starts a broker for each specification.
    ///
    /// # Errors
    /// [`Error::Io`]. Any brokers already started are killed.
    pub fn start_all(program: &Path, specs: Vec<BrokerSpec>) -> Result<Cluster> {
        let mut cluster = Cluster {
            program: program.to_owned(),
            brokers: Vec::new(),
            last_id: 0,
        };
        for spec in specs {
            cluster.start_one(spec)?;
        }
        Ok(cluster)
    }

    /// Waits until every running broker responds and knows all brokers and the controller. Drops
    /// brokers that exit because they were removed.
    ///
    /// # Errors
    /// [`Error::Process`]: a broker exited or the wait timed out.
    pub async fn wait_ready(&mut self, timeout: Duration) -> Result<ClusterInfo> {
        let begun = Instant::now();
        let mut known = None;
        let mut ready = BTreeSet::new();
        loop {
            self.brokers.retain_mut(|member| {
                let process = member.process.as_mut();
                !process.is_some_and(BrokerProcess::was_removed)
            });
            let all = self.brokers.len();
            let next = self
                .brokers
                .iter_mut()
                .find_map(|Member { spec, process }| {
                    let process = process.as_mut().filter(|_| !ready.contains(&spec.id));
                    process.map(|process| (spec, process))
                });
            let Some((spec, process)) = next else {
                return known.ok_or_else(|| Error::Invalid("no broker is running".to_owned()));
            };
            let not_yet = match fetch_cluster(spec).await {
                Ok(info) if info.brokers.len() < all => {
                    format!("it knows {} of {all} brokers", info.brokers.len())
                }
                Ok(info) if info.controller_id.is_none() => {
                    "it does not know the controller".to_owned()
                }
                Ok(info) => {
                    known = Some(info);
                    ready.insert(spec.id);
                    continue;
                }
                Err(error) => error.to_string(),
            };
            if process.was_removed() {
                continue;
            }
            process.check_alive()?;
            if begun.elapsed() > timeout {
                let id = spec.id;
                let message = format!("broker {id} is not ready after {timeout:?}: {not_yet}");
                return Err(process.failed(message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The client addresses of all brokers, separated by commas.
    pub fn bootstrap(&self) -> String {
        let addresses: Vec<_> = self
            .specs()
            .map(|spec| spec.addresses.grpc.to_string())
            .collect();
        addresses.join(",")
    }

    /// Client options with all brokers as bootstrap addresses.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions::default().bootstrap([self.bootstrap()])
    }

    /// The brokers' launch specifications, in ID order.
    pub fn specs(&self) -> impl Iterator<Item = &BrokerSpec> {
        self.brokers.iter().map(|member| &member.spec)
    }

    /// The IDs of the brokers in a rack.
    pub fn brokers_in_rack(&self, rack: &str) -> Vec<i32> {
        let of_rack = |spec: &&BrokerSpec| spec.rack.as_deref() == Some(rack);
        self.specs().filter(of_rack).map(|spec| spec.id).collect()
    }

    /// The distinct racks, in broker order.
    pub fn racks(&self) -> Vec<String> {
        let mut racks = Vec::new();
        for rack in self.specs().filter_map(|spec| spec.rack.clone()) {
            if !racks.contains(&rack) {
                racks.push(rack);
            }
        }
        racks
    }

    /// Returns a running broker's process.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the broker is stopped or unknown.
    pub fn process(&mut self, id: i32) -> Result<&mut BrokerProcess> {
        self.member(id)?
            .process
            .as_mut()
            .ok_or_else(|| Error::Invalid(format!("broker {id} is not running")))
    }

    /// Kills a broker and marks it as stopped.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the broker is stopped or unknown, or [`Error::Io`].
    pub fn kill(&mut self, id: i32) -> Result<()> {
        self.process(id)?.kill()?;
        self.member(id)?.process = None;
        Ok(())
    }

    /// Stops a broker with SIGTERM and returns the shutdown time.
    ///
    /// # Errors
    /// The errors of [`kill`](Self::kill), or [`Error::Process`].
    pub async fn terminate(&mut self, id: i32, timeout: Duration) -> Result<Duration> {
        let stopped = self.process(id)?.terminate(timeout).await;
        self.member(id)?.process = None;
        stopped
    }

    /// Restarts a stopped broker with its previous options.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the broker is running or unknown, or [`Error::Io`].
    pub fn restart(&mut self, id: i32) -> Result<()> {
        let program = self.program.clone();
        let member = self.member(id)?;
        if member.process.is_some() {
            return Err(Error::Invalid(format!("broker {id} is already running")));
        }
        member.process = Some(member.spec.start(&program)?);
        Ok(())
    }

    /// Adds a broker with a new ID and directory, using the running brokers as seeds. Returns its
    /// ID.
    ///
    /// # Errors
    /// [`Error::Invalid`]: no broker is running or no port is free. [`Error::Io`].
    pub fn join(&mut self, rack: Option<&str>) -> Result<i32> {
        let nobody = || Error::Invalid("there is no broker to join".to_owned());
        let seeds: Vec<_> = self
            .running()
            .map(|(spec, _)| spec.addresses.peer)
            .collect();
        let (first, _) = self.running().next().ok_or_else(nobody)?;
        let homes = first.log.parent().and_then(Path::parent);
        let id = self.last_id + 1;
        let home = homes.ok_or_else(nobody)?.join(format!("broker-{id}"));
        let spec = BrokerSpec {
            id,
            rack: rack.map(str::to_owned),
            seeds,
            addresses: BrokerAddresses::free()?,
            peer_advertise: None,
            data_dir: home.join("data"),
            log: home.join("log"),
            flags: first.flags.clone(),
            certificates: first.certificates.clone(),
        };
        self.start_one(spec)?;
        Ok(id)
    }

    /// Removes a broker that has left the cluster, killing it if it is still running.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the broker is unknown.
    pub fn remove(&mut self, id: i32) -> Result<()> {
        self.member(id)?;
        self.brokers.retain(|member| member.spec.id != id);
        Ok(())
    }

    fn start_one(&mut self, spec: BrokerSpec) -> Result<()> {
        if let Some(home) = spec.log.parent() {
            std::fs::create_dir_all(home)
                .map_err(Error::io(format!("making {}", home.display())))?;
        }
        let process = Some(spec.start(&self.program)?);
        self.last_id = self.last_id.max(spec.id);
        self.brokers.push(Member { spec, process });
        Ok(())
    }

    /// Returns the problems reported by `timberline cluster health`, or `None` if the cluster is
    /// healthy.
    ///
    /// # Errors
    /// [`Error::Io`] if the binary cannot be run.
    pub async fn health_problem(&self) -> Result<Option<String>> {
        let command = tokio::process::Command::new(&self.program)
            .args(["cluster", "health", "--bootstrap", &self.bootstrap()])
            .args(["--request-timeout", "5s"])
            .kill_on_drop(true)
            .output();
        let output = command
            .await
            .map_err(Error::io("checking cluster health"))?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Ok((!output.status.success()).then_some(stderr))
    }

    /// Checks that no broker exited unexpectedly.
    ///
    /// # Errors
    /// [`Error::Process`].
    pub fn check_alive(&mut self) -> Result<()> {
        self.brokers
            .iter_mut()
            .filter_map(|member| member.process.as_mut())
            .try_for_each(BrokerProcess::check_alive)
    }

    /// The running brokers and their processes.
    pub fn running(&self) -> impl Iterator<Item = (&BrokerSpec, &ProcessIdentity)> {
        let running = self.brokers.iter();
        running.filter_map(|member| Some((&member.spec, member.process.as_ref()?.identity())))
    }

    /// Detaches the running brokers and returns their specifications and processes.
    pub fn detach(self) -> Vec<(BrokerSpec, ProcessIdentity)> {
        let left = self.brokers.into_iter();
        left.filter_map(|member| Some((member.spec, member.process?.detach())))
            .collect()
    }

    fn member(&mut self, id: i32) -> Result<&mut Member> {
        let found = self.brokers.iter_mut().find(|member| member.spec.id == id);
        found.ok_or_else(|| Error::Invalid(format!("there is no broker {id}")))
    }
}

/// Fetches this broker's view of cluster membership.
async fn fetch_cluster(spec: &BrokerSpec) -> Result<ClusterInfo> {
    let client = {
        let options = probe_options(spec.addresses.grpc, spec.certificates.as_deref())?;
        Client::connect(options).await?
    };
    Ok(client.cluster().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(brokers: usize, racks: &[&str]) -> ClusterOptions {
        ClusterOptions {
            racks: racks.iter().map(|rack| (*rack).to_owned()).collect(),
            base_port: Some(7071),
            ..ClusterOptions::new("timberline", "dir", brokers)
        }
    }

    #[test]
    fn three_brokers_have_distinct_racks_and_the_same_seeds() {
        let specs = options(3, &["a", "b", "c"]).plan().unwrap();
        let racks: Vec<_> = specs.iter().map(|spec| spec.rack.as_deref()).collect();
        assert_eq!(racks, [Some("a"), Some("b"), Some("c")]);
        assert!(specs.iter().all(|spec| spec.seeds == specs[0].seeds));
        let peers: Vec<_> = specs.iter().map(|spec| spec.addresses.peer).collect();
        assert_eq!(specs[0].seeds, peers);
        assert_eq!(specs[2].data_dir, Path::new("dir/broker-3/data"));
    }

    #[test]
    fn racks_are_assigned_round_robin_or_omitted() {
        let specs = options(5, &["a", "b"]).plan().unwrap();
        let racks: Vec<_> = specs.iter().filter_map(|spec| spec.rack.clone()).collect();
        assert_eq!(racks, ["a", "b", "a", "b", "a"]);
        assert!(
            options(2, &[])
                .plan()
                .unwrap()
                .iter()
                .all(|spec| spec.rack.is_none())
        );
        assert!(options(2, &["a", "b", "c"]).plan().is_err());
    }

    #[test]
    fn single_broker_has_no_seeds_and_zero_brokers_is_invalid() {
        assert!(options(1, &["a"]).plan().unwrap()[0].seeds.is_empty());
        assert!(options(0, &[]).plan().is_err());
        assert!(options(BROKERS_MAX + 1, &[]).plan().is_err());
    }
}
