//! `timberline drill force-recover`: unclean recovery after the permanent loss of a majority.
//!
//! Brokers are killed under load and partitions are force-recovered. If the metadata lost its
//! majority too, `timberline cluster force-recover` runs first on the surviving broker. Empty
//! brokers then join, replicas are rebuilt, and a killed broker restarts with its old directory
//! during a second load. Finally the topic is read back.
//!
//! **Measurements**: lost records acknowledged before the failure (possible) and after recovery
//! (not allowed), the time until all partitions have leaders, and the further time until all
//! replicas are in sync.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, Error as ClientError, NewTopic, ProducerOptions, Reason, TopicInfo,
};

use super::load::{Load, Plan};
use super::tail::read_all;
use super::tracker::{DecodedValue, SIZE_MIN, Tracker, recognize};
use super::{PARTITION_RATE_MIN, REPLICAS, START_TIMEOUT, STOP_TIMEOUT, TOPIC, wait_in_sync};
use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::ledger::Verdict;
use crate::observer::{Observer, POLL_INTERVAL};

/// Number of brokers killed when only partitions, not the metadata, should lose their majority.
const LOST: usize = 2;
/// How long the recovery may take.
const RECOVER_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for all replicas to get back in sync.
const HEAL_TIMEOUT: Duration = Duration::from_mins(3);
/// Delivery timeout for the first load phase, whose pending records get no response after the
/// brokers are killed.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time before brokers are killed, long enough for leaders to check and report their in-sync
/// replicas several times.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Timeout for the cluster to reject a broker with a stale data directory.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a broker must be down before it is replaced in this drill.
const REPLACEMENT_AFTER: &str = "3s";

/// The scope of the quorum loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UncleanRecoveryScope {
    /// Partitions lose their majority, but the metadata log does not.
    Partition,
    /// The metadata log and the partitions lose their majority: all brokers but one are lost.
    Cluster,
}

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct UncleanRecoveryOptions {
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// The scope of the quorum loss.
    pub scope: UncleanRecoveryScope,
    /// Number of partitions in the topic.
    pub partitions: i32,
    /// Total records per second.
    pub rate: f64,
    /// Value size in bytes.
    pub size: usize,
    /// Duration of each load phase.
    pub load: Duration,
    /// Stop the load and let all replicas catch up before killing brokers. No data loss is allowed
    /// in this mode.
    pub at_rest: bool,
}

/// Progress events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum UncleanRecoveryEvent {
    /// The cluster is ready and the load has started.
    Loaded {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
    },
    /// Brokers were killed permanently.
    BrokersLost {
        /// The broker IDs.
        brokers: Vec<i32>,
        /// Number of partitions that lost a majority of their replicas.
        partitions: usize,
    },
    /// Every partition has a leader again.
    Recovered {
        /// Time taken by the recovery.
        elapsed: Duration,
    },
    /// Brokers joined, and all replicas are in sync.
    Healed {
        /// IDs of the new brokers.
        brokers: Vec<i32>,
        /// Time until all replicas were in sync.
        elapsed: Duration,
    },
    /// A lost broker restarted with its old data directory.
    Returned {
        /// The broker ID.
        broker: i32,
        /// Whether the broker was rejected and exited.
        rejected: bool,
    },
}

/// The result of the drill, as printed by `drill force-recover -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UncleanRecoveryReport {
    /// Number of partitions that lost their majority.
    pub partitions_recovered: u64,
    /// Number of partitions recovered from a replica that their last leader considered in sync.
    pub taken_in_sync: u64,
    /// Records acknowledged before the brokers were killed.
    pub acknowledged_before: u64,
    /// Lost records that were acknowledged before the brokers were killed.
    pub lost_before: u64,
    /// Records acknowledged after the recovery.
    pub acknowledged_after: u64,
    /// Lost records that were acknowledged after the recovery.
    pub lost_after: u64,
    /// Records read, each counted once.
    pub read: u64,
    /// Number of duplicate reads.
    pub duplicated: u64,
    /// Records that were altered, misplaced or reordered, plus records abandoned by the producer in
    /// the second load phase.
    pub errors: u64,
    /// Time from the start of recovery until every partition had a leader.
    pub recovered_seconds: f64,
    /// Time from the end of recovery until all replicas were in sync.
    pub healed_seconds: f64,
    /// Whether the broker that restarted with its old directory was rejected and exited.
    pub old_directory_refused: bool,
    /// Whether all records acknowledged before the failure must survive.
    pub at_rest: bool,
    /// Total duration.
    pub seconds: f64,
    /// The first produce error in the second load phase, reported separately from the measurements.
    #[serde(skip)]
    pub failure: Option<String>,
}

impl UncleanRecoveryReport {
    /// Whether there were no avoidable losses, duplicates or errors.
    pub fn is_clean(&self) -> bool {
        let lost = match self.at_rest {
            true => self.lost_before + self.lost_after,
            false => self.lost_after,
        };
        lost == 0 && self.duplicated == 0 && self.errors == 0
    }
}

/// Runs the drill once. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid or the drill cannot complete.
pub fn run<'a>(
    options: &'a UncleanRecoveryOptions,
    notify: OnEvent<'a, UncleanRecoveryEvent>,
) -> BoxFuture<'a, Result<UncleanRecoveryReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &UncleanRecoveryOptions,
    mut notify: OnEvent<'_, UncleanRecoveryEvent>,
) -> Result<UncleanRecoveryReport> {
    let begun = Instant::now();
    let mut harness = Harness::start(options).await?;
    notify(UncleanRecoveryEvent::Loaded {
        bootstrap: harness.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let load = harness.load().await?;
    tokio::time::sleep(options.load).await;
    let (before, loss) = match options.at_rest {
        true => {
            let before = load.finish().await?;
            // Wait first: in-sync status reflects the leader's previous check, so an in-sync
            // replica may lack the newest records.
            tokio::time::sleep(IDLE_TIME).await;
            harness.wait_in_sync(START_TIMEOUT).await?;
            (before, harness.kill_brokers().await?)
        }
        false => {
            let loss = harness.kill_brokers().await?;
            // Wait for the pending records to complete or time out.
            (load.finish().await?, loss)
        }
    };
    notify(UncleanRecoveryEvent::BrokersLost {
        brokers: loss.victims.clone(),
        partitions: loss.affected.len(),
    });

    let recovering = Instant::now();
    let taken_in_sync = harness.recover(&loss).await?;
    let recovered = recovering.elapsed();
    notify(UncleanRecoveryEvent::Recovered { elapsed: recovered });
    let healing = Instant::now();
    let joined = harness.heal(&loss).await?;
    let healed = healing.elapsed();
    notify(UncleanRecoveryEvent::Healed {
        brokers: joined,
        elapsed: healed,
    });

    let after = harness.load().await?;
    let (broker, rejected) = harness.restart_lost_broker(&loss).await?;
    notify(UncleanRecoveryEvent::Returned { broker, rejected });
    tokio::time::sleep(options.load).await;
    let after = after.finish().await?;
    let mut report = UncleanRecoveryReport {
        partitions_recovered: loss.affected.len() as u64,
        taken_in_sync,
        recovered_seconds: recovered.as_secs_f64(),
        healed_seconds: healed.as_secs_f64(),
        old_directory_refused: rejected,
        at_rest: options.at_rest,
        errors: after.failed,
        failure: after.first_error.as_ref().map(Error::to_string),
        ..UncleanRecoveryReport::default()
    };
    report
        .read_back(&harness, before.trackers, after.trackers)
        .await?;
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

impl UncleanRecoveryReport {
    async fn read_back(
        &mut self,
        harness: &Harness,
        mut before: Vec<Tracker>,
        mut after: Vec<Tracker>,
    ) -> Result<()> {
        let [first, _] = harness.runs;
        let partitions = harness.partitions;
        read_all(
            &harness.client,
            TOPIC,
            partitions,
            |partition, offset, value| {
                let books = match recognize(first, value) {
                    DecodedValue::Foreign => &mut after,
                    _ => &mut before,
                };
                if let Some(books) = books.get_mut(partition as usize) {
                    books.read(value, offset);
                }
            },
        )
        .await?;
        for books in &before {
            let verdict = books.verdict();
            self.acknowledged_before += verdict.acknowledged;
            self.lost_before += verdict.lost;
            self.count(&verdict);
        }
        for books in &after {
            let verdict = books.verdict();
            self.acknowledged_after += verdict.acknowledged;
            self.lost_after += verdict.lost;
            self.count(&verdict);
        }
        Ok(())
    }

    fn count(&mut self, verdict: &Verdict) {
        self.read += verdict.read;
        self.duplicated += verdict.duplicated;
        self.errors += verdict.altered + verdict.misplaced + verdict.unknown + verdict.out_of_order;
    }
}

fn check(options: &UncleanRecoveryOptions) -> Result<()> {
    let invalid = |message: String| Err(Error::Invalid(message));
    let brokers = options.cluster.brokers;
    let needed = match options.scope {
        // After two brokers are lost, enough must remain for a metadata majority and three
        // replicas.
        UncleanRecoveryScope::Partition => 5,
        UncleanRecoveryScope::Cluster => REPLICAS,
    };
    if brokers < needed {
        return invalid(format!(
            "the drill requires at least {needed} brokers, not {brokers}"
        ));
    }
    if options.partitions < 1 || options.size < SIZE_MIN {
        return invalid(format!(
            "the drill requires at least one partition and values of at least {SIZE_MIN} bytes"
        ));
    }
    if !options.rate.is_finite() || options.rate < 0.0 {
        return invalid("the rate must be a number of records per second".to_owned());
    }
    Ok(())
}

/// The killed brokers and the affected partitions.
struct QuorumLoss {
    victims: Vec<i32>,
    /// The topic's partitions that lost a majority of their replicas.
    affected: Vec<i32>,
    racks: Vec<Option<String>>,
}

/// The cluster under test.
struct Harness {
    cluster: Cluster,
    program: PathBuf,
    client: Client,
    observer: Observer,
    scope: UncleanRecoveryScope,
    partitions: usize,
    rate: f64,
    size: usize,
    /// Run IDs of the two load phases.
    runs: [u64; 2],
    loads: usize,
}

impl Harness {
    async fn start(options: &UncleanRecoveryOptions) -> Result<Harness> {
        check(options)?;
        let mut described = options.cluster.clone();
        let set = format!("cluster.replacement_after={REPLACEMENT_AFTER}");
        described.flags.extend(["--set".to_owned(), set]);
        let mut cluster = Cluster::start(&described)?;
        cluster.wait_ready(START_TIMEOUT).await?;
        let client = Client::connect(cluster.client_options()).await?;
        let topic = NewTopic::new(TOPIC, options.partitions).replication_factor(REPLICAS as i32);
        client.admin().create_topic(topic).await?;
        let observer = Observer::connect(cluster.client_options(), TOPIC).await?;
        let run: u64 = rand::random();
        let mut harness = Harness {
            cluster,
            program: described.program.clone(),
            client,
            observer,
            scope: options.scope,
            partitions: options.partitions as usize,
            rate: options
                .rate
                .max(PARTITION_RATE_MIN * f64::from(options.partitions)),
            size: options.size,
            runs: [run, run.wrapping_add(1)],
            loads: 0,
        };
        harness.wait_in_sync(START_TIMEOUT).await?;
        Ok(harness)
    }

    async fn wait_in_sync(&mut self, timeout: Duration) -> Result<()> {
        wait_in_sync(&mut self.cluster, &self.observer, REPLICAS, timeout).await
    }

    /// Starts the next load phase.
    async fn load(&mut self) -> Result<Load> {
        let mut options = ProducerOptions::default().linger(Duration::ZERO);
        // The second load must not fail, so it keeps the default delivery timeout.
        if self.loads == 0 {
            options = options.delivery_timeout(DELIVERY_TIMEOUT);
        }
        let producer = self.client.producer(options).await?;
        producer.prepare(TOPIC).await?;
        let plan = Plan {
            topic: TOPIC.to_owned(),
            partitions: self.partitions,
            rate: self.rate,
            size: self.size,
            run: self.runs[self.loads.min(1)],
            records: None,
        };
        self.loads += 1;
        Ok(Load::start(producer, &plan))
    }

    /// Kills brokers permanently.
    async fn kill_brokers(&mut self) -> Result<QuorumLoss> {
        let topic = self.observer.fetch().await?;
        let victims = self.victims(&topic)?;
        let racks = self
            .cluster
            .specs()
            .filter(|spec| victims.contains(&spec.id));
        let racks = racks.map(|spec| spec.rack.clone()).collect();
        for victim in &victims {
            self.cluster.kill(*victim)?;
        }
        let is_lost = |id: &&i32| victims.contains(id);
        let hit = topic.partitions.iter().filter(|info| {
            let left = info.replicas.len() - info.replicas.iter().filter(is_lost).count();
            left <= info.replicas.len() / 2
        });
        Ok(QuorumLoss {
            affected: hit.map(|info| info.partition).collect(),
            victims,
            racks,
        })
    }

    fn victims(&self, topic: &TopicInfo) -> Result<Vec<i32>> {
        let all: Vec<i32> = self.cluster.specs().map(|spec| spec.id).collect();
        let of_first = topic.partitions.first().map(|info| &info.replicas[..]);
        let Some([leader, others @ ..]) = of_first else {
            return Err(Error::Invalid("the topic has no replicas".to_owned()));
        };
        Ok(match self.scope {
            UncleanRecoveryScope::Partition => {
                let both = std::iter::once(leader).chain(others);
                both.copied().take(LOST).collect()
            }
            // The survivor is a follower of the first partition.
            UncleanRecoveryScope::Cluster => {
                let left = others.last().copied().unwrap_or(*leader);
                all.into_iter().filter(|id| *id != left).collect()
            }
        })
    }

    /// Forces recovery. Returns the number of partitions recovered from a replica reported as in
    /// sync.
    async fn recover(&mut self, loss: &QuorumLoss) -> Result<u64> {
        if self.scope == UncleanRecoveryScope::Cluster {
            self.recover_metadata(loss).await?;
        }
        let since = Instant::now();
        let mut in_sync = 0;
        let admin = self.client.admin();
        for &partition in &loss.affected {
            loop {
                let lost = match self.scope {
                    UncleanRecoveryScope::Partition => &loss.victims[..],
                    // Metadata recovery already marked these brokers as abandoned.
                    UncleanRecoveryScope::Cluster => &[],
                };
                let recover = admin.force_recover_partition(TOPIC, partition, lost, None, false);
                match recover.await {
                    Ok(done) => {
                        in_sync += u64::from(done.was_in_sync);
                        break;
                    }
                    // The cluster has not detected the failures yet.
                    Err(error) if should_retry(&error) && since.elapsed() < RECOVER_TIMEOUT => {
                        self.cluster.check_alive()?;
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        loop {
            let led = self.observer.fetch().await.is_ok_and(|topic| {
                let mut partitions = topic.partitions.iter();
                partitions.all(|info| info.leader_id.is_some_and(|id| !loss.victims.contains(&id)))
            });
            if led {
                return Ok(in_sync);
            }
            self.cluster.check_alive()?;
            if since.elapsed() > RECOVER_TIMEOUT {
                return Err(Error::Leaderless {
                    after: RECOVER_TIMEOUT,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs `timberline cluster force-recover` on the surviving broker while it is stopped.
    async fn recover_metadata(&mut self, loss: &QuorumLoss) -> Result<()> {
        let left = self.cluster.running().next();
        let (id, dir) = match left {
            Some((spec, _)) => (spec.id, spec.data_dir.clone()),
            None => return Err(Error::Invalid("no broker is left".to_owned())),
        };
        self.cluster.terminate(id, STOP_TIMEOUT).await?;
        let lost: Vec<String> = loss.victims.iter().map(i32::to_string).collect();
        let output = tokio::process::Command::new(&self.program)
            .args(["cluster", "force-recover", "--yes", "-o", "json"])
            .arg("--data-dir")
            .arg(&dir)
            .args(["--lost", &lost.join(",")])
            .stdin(Stdio::null())
            .output()
            .await
            .map_err(Error::io("running `timberline cluster force-recover`"))?;
        if !output.status.success() {
            return Err(Error::Invalid(format!(
                "`timberline cluster force-recover` failed: {}",
                String::from_utf8_lossy(&output.stderr)
            )));
        }
        self.cluster.restart(id)?;
        self.cluster.process(id)?.wait_ready(START_TIMEOUT).await?;
        let since = Instant::now();
        while self.observer.controller().await.ok().flatten() != Some(id) {
            self.cluster.check_alive()?;
            if since.elapsed() > RECOVER_TIMEOUT {
                return Err(Error::Leaderless {
                    after: RECOVER_TIMEOUT,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Adds empty brokers in the racks of the lost brokers and waits for full replication.
    async fn heal(&mut self, loss: &QuorumLoss) -> Result<Vec<i32>> {
        let mut joined = Vec::with_capacity(loss.racks.len());
        for rack in &loss.racks {
            joined.push(self.cluster.join(rack.as_deref())?);
        }
        self.wait_in_sync(HEAL_TIMEOUT).await?;
        Ok(joined)
    }

    /// Restarts a lost broker with its old data directory. Returns its ID and whether it was
    /// rejected.
    async fn restart_lost_broker(&mut self, loss: &QuorumLoss) -> Result<(i32, bool)> {
        let Some(&broker) = loss.victims.first() else {
            return Err(Error::Invalid("no broker was killed".to_owned()));
        };
        self.cluster.restart(broker)?;
        let since = Instant::now();
        let rejected = match self.scope {
            UncleanRecoveryScope::Partition => {
                let process = self.cluster.process(broker)?;
                process.wait_ready(START_TIMEOUT).await?;
                false
            }
            UncleanRecoveryScope::Cluster => loop {
                if self.cluster.process(broker)?.check_alive().is_err() {
                    break true;
                }
                if since.elapsed() > REJECTION_TIMEOUT {
                    break false;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            },
        };
        if rejected {
            // The process has exited; mark the broker as stopped.
            self.cluster.kill(broker)?;
        }
        Ok((broker, rejected))
    }
}

/// Whether a retry may succeed shortly.
fn should_retry(error: &ClientError) -> bool {
    let ClientError::Api(api) = error else {
        return false;
    };
    matches!(
        api.reason,
        Some(Reason::MajorityAlive | Reason::BrokerState | Reason::PeerUnreachable)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(of: UncleanRecoveryScope, brokers: usize) -> UncleanRecoveryOptions {
        UncleanRecoveryOptions {
            cluster: ClusterOptions::new("timberline", "dir", brokers),
            scope: of,
            partitions: 4,
            rate: 100.0,
            size: 100,
            load: Duration::from_secs(1),
            at_rest: false,
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        assert!(check(&options(UncleanRecoveryScope::Partition, 5)).is_ok());
        assert!(check(&options(UncleanRecoveryScope::Cluster, 3)).is_ok());
        let mut rate = options(UncleanRecoveryScope::Cluster, 3);
        rate.rate = f64::NAN;
        let mut size = options(UncleanRecoveryScope::Cluster, 3);
        size.size = 3;
        let few = options(UncleanRecoveryScope::Partition, 4);
        let fewer = options(UncleanRecoveryScope::Cluster, 2);
        for wrong in [rate, size, few, fewer] {
            assert!(matches!(check(&wrong), Err(Error::Invalid(_))));
        }
    }

    #[test]
    fn loss_before_recovery_fails_the_drill_only_if_avoidable() {
        let mut report = UncleanRecoveryReport {
            lost_before: 3,
            ..UncleanRecoveryReport::default()
        };
        assert!(report.is_clean());
        report.at_rest = true;
        assert!(!report.is_clean());
        report.lost_before = 0;
        assert!(report.is_clean());
        report.lost_after = 1;
        assert!(!report.is_clean());
    }
}
