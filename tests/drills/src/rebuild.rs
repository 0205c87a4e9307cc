//! `drills rebuild`: measures a replica rebuild and its effect on producers.
//!
//! A partition is filled and trimmed, so that it cannot be replicated from its first entry. A
//! fixed-rate load runs before and while a follower recovers from disk loss or is replaced by a new
//! broker. The new replica then becomes leader and is read back.
//!
//! **Measurements**: the initial log size divided by the time from the process start or
//! reassignment until the replica is in sync, and latency from scheduled send to acknowledgement.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::v1::TrimPartition;
use timberline_client::{Client, NewTopic, ProducerOptions, TopicInfo};
use timberline_workload::LatencySummary;
use timberline_workload::OnEvent;
use timberline_workload::drill::load::{Load, Plan};
use timberline_workload::drill::tail::read_all;
use timberline_workload::drill::tracker::{
    DecodedValue, RECORDS_MAX, SIZE_MIN, Tracker, recognize,
};
use timberline_workload::drill::{
    REPLICAS, START_TIMEOUT, TOPIC, wait_acknowledged, wait_done, wait_in_sync,
};
use timberline_workload::observer::{Observer, POLL_INTERVAL};
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result};

/// The partition that is rebuilt.
const PARTITION: i32 = 0;
/// Timeout for rebuilding the replica.
const REBUILD_TIMEOUT: Duration = Duration::from_mins(15);
/// How often leadership is transferred to the rebuilt replica, and the timeout of each attempt.
const TRANSFER_ATTEMPTS: u32 = 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the load runs before measurement starts.
const WARM_UP: Duration = Duration::from_secs(3);
/// Minimum number of segments in the log, so that most of it is sealed.
const SEGMENTS_MIN: u64 = 8;
/// Bounds on the segment size, in bytes.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;
const SEGMENT_BYTES_MAX: u64 = 256 << 20;
/// Records per second while filling the topic. In practice the producer's buffer limits the rate.
const AS_FAST_AS_POSSIBLE: f64 = 1e12;

/// The scenario that causes the replica to be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RebuildScenario {
    /// A broker is killed and comes back with an empty directory.
    LostDisk,
    /// A broker joins and takes the replica over from another one.
    NewBroker,
}

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct RebuildOptions {
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// The cause of the rebuild.
    pub scenario: RebuildScenario,
    /// Total value bytes to rebuild.
    pub size: u64,
    /// Additional value bytes that are written first and then trimmed.
    pub trimmed: u64,
    /// Produce rate in value bytes per second.
    pub rate: f64,
    /// Value size in bytes.
    pub record_size: usize,
    /// Duration of the baseline measurement before the rebuild.
    pub before: Duration,
}

/// Progress events.
#[derive(Clone, Debug, Serialize)]
pub enum RebuildEvent {
    /// The log has been filled.
    Filled {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
        /// The log start offset.
        log_start: i64,
        /// Log size in bytes.
        bytes: u64,
        /// Time taken to fill the log.
        elapsed: Duration,
    },
    /// The baseline measurement is complete and the rebuild has started.
    Started {
        /// The broker that is rebuilding the replica.
        broker: i32,
        /// Produce latencies before the rebuild.
        before: LatencySummary,
    },
    /// The replica is in sync.
    Rebuilt {
        /// Time taken to rebuild the replica.
        elapsed: Duration,
        /// Produce latencies during the rebuild.
        during: LatencySummary,
    },
    /// The rebuilt replica is now the leader, and all records are being read from it.
    Reading {
        /// The broker that hosts the rebuilt replica.
        broker: i32,
    },
}

/// The result of the drill, as printed by `drills rebuild`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RebuildReport {
    /// Size of the rebuilt log in bytes.
    pub bytes: u64,
    /// The log start offset.
    pub log_start: i64,
    /// Time taken to rebuild the replica, in seconds.
    pub rebuild_seconds: f64,
    /// Rebuild throughput in MB (10⁶ bytes) per second.
    pub rebuild_mb_s: f64,
    /// Produce latencies before the rebuild, in milliseconds.
    pub before_ms: LatencySummary,
    /// Produce latencies during the rebuild, in milliseconds.
    pub during_ms: LatencySummary,
    /// The p99 latency during the rebuild divided by the p99 latency before it.
    pub p99_ratio: f64,
    /// Number of acknowledged records from the fixed-rate load.
    pub acknowledged: u64,
    /// Distinct records read from the new replica, including those from the initial fill.
    pub read: u64,
    /// Acknowledged records that were neither trimmed nor read.
    pub lost: u64,
    /// Number of duplicate reads.
    pub duplicated: u64,
    /// Records abandoned by the producer, or read with the wrong contents or at the wrong position.
    pub errors: u64,
    /// Total duration.
    pub seconds: f64,
    /// The first record error.
    pub failure: Option<String>,
}

impl RebuildReport {
    /// Whether there were no lost records, duplicates or errors.
    pub fn is_clean(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.errors == 0
    }
}

/// Runs the drill once. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid or the drill cannot complete.
pub fn run<'a>(
    options: &'a RebuildOptions,
    notify: OnEvent<'a, RebuildEvent>,
) -> BoxFuture<'a, Result<RebuildReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &RebuildOptions,
    mut notify: OnEvent<'_, RebuildEvent>,
) -> Result<RebuildReport> {
    let begun = Instant::now();
    let fill = check(options)?;
    let mut report = RebuildReport::default();
    let mut harness = Harness::start(options).await?;
    let filled = harness.fill(&fill, options.trimmed, &mut notify).await?;
    report.bytes = filled.bytes;
    report.log_start = filled.log_start;

    let producer = ProducerOptions::default().linger(Duration::ZERO);
    let producer = harness.client.producer(producer).await?;
    producer.prepare(TOPIC).await?;
    let plan = Plan {
        rate: options.rate / options.record_size as f64,
        run: fill.run.wrapping_add(1),
        records: None,
        ..fill.clone()
    };
    let load = Load::start(producer.clone(), &plan);
    tokio::time::sleep(WARM_UP).await;
    wait_acknowledged(&mut harness.cluster, &load, Instant::now()).await?;
    load.gaps.take_latencies();
    tokio::time::sleep(options.before).await;
    report.before_ms = load.gaps.take_latencies().summary();

    let mut on_start = |broker| {
        notify(RebuildEvent::Started {
            broker,
            before: report.before_ms,
        });
    };
    let (broker, elapsed) = match options.scenario {
        RebuildScenario::LostDisk => harness.lose_disk(&load, &mut on_start).await?,
        RebuildScenario::NewBroker => harness.replace(&load, &mut on_start).await?,
    };
    report.during_ms = load.gaps.take_latencies().summary();
    report.rebuild_seconds = elapsed.as_secs_f64();
    report.rebuild_mb_s = filled.bytes as f64 / 1e6 / elapsed.as_secs_f64();
    report.p99_ratio = report.during_ms.p99 / report.before_ms.p99;
    notify(RebuildEvent::Rebuilt {
        elapsed,
        during: report.during_ms,
    });
    wait_acknowledged(&mut harness.cluster, &load, Instant::now()).await?;

    let mut loaded = load.finish().await?;
    report.errors += loaded.failed;
    report.failure = loaded.first_error.map(|error| error.to_string());
    let _ = producer.close().await;
    harness.make_leader(broker).await?;
    notify(RebuildEvent::Reading { broker });
    let mut old = PrefillVerifier {
        run: fill.run,
        next: filled.log_start,
        end: filled.end,
        wrong: 0,
    };
    let tracker = loaded
        .trackers
        .first_mut()
        .ok_or(Error::Invalid("the partition has no ledger".to_owned()))?;
    read_all(&harness.client, TOPIC, 1, |_, offset, value| {
        if offset < old.end {
            old.read(value, offset);
        } else {
            tracker.read(value, offset);
        }
    })
    .await?;
    report.count(tracker, &old, filled.log_start);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

impl RebuildReport {
    fn count(&mut self, tracker: &Tracker, old: &PrefillVerifier, log_start: i64) {
        let verdict = tracker.verdict();
        self.acknowledged = verdict.acknowledged;
        self.read = verdict.read + (old.next - log_start) as u64;
        self.lost += verdict.lost + (old.end - old.next) as u64;
        self.duplicated += verdict.duplicated;
        self.errors += verdict.altered
            + verdict.misplaced
            + verdict.unknown
            + verdict.out_of_order
            + old.wrong;
    }
}

/// Validates the options and returns the plan for filling the topic.
fn check(options: &RebuildOptions) -> Result<Plan> {
    let invalid = |message: String| Err(Error::Invalid(message));
    if options.record_size < SIZE_MIN {
        return invalid(format!("a value must have at least {SIZE_MIN} bytes"));
    }
    if options.cluster.brokers < REPLICAS {
        return invalid(format!("the drill requires at least {REPLICAS} brokers"));
    }
    let record = options.record_size as u64;
    if !options.rate.is_finite() || options.rate < record as f64 {
        return invalid("the rate must be at least one record per second".to_owned());
    }
    let records = options.trimmed / record + options.size / record;
    if options.size < record || records > RECORDS_MAX {
        return invalid(format!(
            "the log must contain 1 to {RECORDS_MAX} records, not {records}"
        ));
    }
    Ok(Plan {
        topic: TOPIC.to_owned(),
        partitions: 1,
        rate: AS_FAST_AS_POSSIBLE,
        size: options.record_size,
        run: rand::random(),
        records: Some(records),
    })
}

/// The log that is to be rebuilt.
struct Filled {
    log_start: i64,
    end: i64,
    bytes: u64,
}

/// Verifies the records from the initial fill: record N must be at offset N.
struct PrefillVerifier {
    run: u64,
    next: i64,
    end: i64,
    wrong: u64,
}

impl PrefillVerifier {
    fn read(&mut self, value: &[u8], offset: i64) {
        let expected = DecodedValue::Record {
            partition: PARTITION,
            number: offset as u64,
        };
        if offset != self.next || recognize(self.run, value) != expected {
            self.wrong += 1;
            return;
        }
        self.next += 1;
    }
}

/// The cluster under test.
struct Harness {
    cluster: Cluster,
    client: Client,
    observer: Observer,
}

impl Harness {
    async fn start(options: &RebuildOptions) -> Result<Harness> {
        let mut cluster = Cluster::start(&options.cluster)?;
        cluster.wait_ready(START_TIMEOUT).await?;
        let client = Client::connect(cluster.client_options()).await?;
        let segment = (options.size / SEGMENTS_MIN).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let topic = NewTopic::new(TOPIC, 1)
            .replication_factor(REPLICAS as i32)
            .config("segment.bytes", segment.to_string());
        client.admin().create_topic(topic).await?;
        let observer = Observer::connect(cluster.client_options(), TOPIC).await?;
        Ok(Harness {
            cluster,
            client,
            observer,
        })
    }

    async fn fill(
        &mut self,
        plan: &Plan,
        trimmed: u64,
        notify: &mut (impl FnMut(RebuildEvent) + Send),
    ) -> Result<Filled> {
        let begun = Instant::now();
        let producer = self.client.producer(ProducerOptions::default()).await?;
        producer.prepare(TOPIC).await?;
        let mut loaded = Load::start(producer.clone(), plan).end().await?;
        let _ = producer.close().await;
        if let Some(error) = loaded.first_error.take() {
            return Err(error);
        }
        let before = (trimmed / plan.size as u64) as i64;
        if before > 0 {
            let target = TrimPartition {
                partition: PARTITION,
                before_offset: Some(before),
            };
            for outcome in self.client.admin().trim(TOPIC, &[target], false).await? {
                outcome.result().map_err(timberline_client::Error::from)?;
            }
        }
        wait_in_sync(&mut self.cluster, &self.observer, REPLICAS, START_TIMEOUT).await?;
        let described = self.client.admin().describe_topic(TOPIC).await?;
        let Some(state) = described.partitions.first() else {
            return Err(Error::Invalid("the partition has no leader".to_owned()));
        };
        let filled = Filled {
            log_start: state.log_start_offset,
            end: plan.records.unwrap_or_default() as i64,
            bytes: state.size_bytes as u64,
        };
        notify(RebuildEvent::Filled {
            bootstrap: self.cluster.bootstrap(),
            dir: self.home(),
            log_start: filled.log_start,
            bytes: filled.bytes,
            elapsed: begun.elapsed(),
        });
        Ok(filled)
    }

    fn home(&self) -> PathBuf {
        let spec = self.cluster.specs().next();
        let home = spec.and_then(|spec| Some(spec.log.parent()?.parent()?.to_owned()));
        home.unwrap_or_default()
    }

    /// Wipes a follower's disk. Returns the follower's broker ID and the rebuild time.
    async fn lose_disk(
        &mut self,
        load: &Load,
        notify: &mut (impl FnMut(i32) + Send),
    ) -> Result<(i32, Duration)> {
        let (_, victim) = self.leader_and_follower().await?;
        self.cluster.kill(victim)?;
        let spec = self.cluster.specs().find(|spec| spec.id == victim);
        if let Some(spec) = spec {
            std::fs::remove_dir_all(&spec.data_dir)
                .map_err(Error::io(format!("removing {}", spec.data_dir.display())))?;
        }
        // Wait until the old replica is out of sync, so that it is not mistaken for the new one.
        self.wait_for(|topic| !in_sync(topic, victim)).await?;
        load.gaps.take_latencies();
        notify(victim);
        let begun = Instant::now();
        self.cluster.restart(victim)?;
        self.cluster
            .process(victim)?
            .wait_ready(START_TIMEOUT)
            .await?;
        self.wait_for(|topic| in_sync(topic, victim)).await?;
        Ok((victim, begun.elapsed()))
    }

    /// Replaces a follower with a new broker in the same rack.
    async fn replace(
        &mut self,
        load: &Load,
        notify: &mut (impl FnMut(i32) + Send),
    ) -> Result<(i32, Duration)> {
        let (leader, old) = self.leader_and_follower().await?;
        let rack = self.cluster.specs().find(|spec| spec.id == old);
        let rack = rack.and_then(|spec| spec.rack.clone());
        let joined = self.cluster.join(rack.as_deref())?;
        self.cluster.wait_ready(START_TIMEOUT).await?;
        let topic = self.observer.fetch().await?;
        let mut replicas = vec![leader];
        if let Some(info) = topic.partitions.first() {
            let stay = info
                .replicas
                .iter()
                .filter(|id| ![leader, old].contains(id));
            replicas.extend(stay);
        }
        replicas.push(joined);
        load.gaps.take_latencies();
        notify(joined);
        let begun = Instant::now();
        let admin = self.client.admin();
        let operation = admin
            .move_partition(TOPIC, PARTITION, &replicas, false)
            .await?;
        wait_done(&self.client, "the move", operation).await?;
        self.wait_for(|topic| in_sync(topic, joined)).await?;
        Ok((joined, begun.elapsed()))
    }

    /// Returns the partition's leader and one follower.
    async fn leader_and_follower(&self) -> Result<(i32, i32)> {
        let topic = self.observer.fetch().await?;
        let found = topic.partitions.first().and_then(|info| {
            let leader = info.leader_id?;
            let other = info.replicas.iter().rev().find(|id| **id != leader)?;
            Some((leader, *other))
        });
        found.ok_or_else(|| Error::Invalid("the partition has no leader".to_owned()))
    }

    async fn make_leader(&mut self, broker: i32) -> Result<()> {
        let admin = self.client.admin();
        let led = |topic: &TopicInfo| {
            let info = topic.partitions.first();
            info.is_some_and(|info| info.leader_id == Some(broker))
        };
        // Leadership can return to the preferred replica before the transfer is observed.
        for _ in 0..TRANSFER_ATTEMPTS {
            admin
                .transfer_leader(TOPIC, PARTITION, Some(broker))
                .await?;
            if let Ok(result) = tokio::time::timeout(TRANSFER_TIMEOUT, self.wait_for(led)).await {
                return result;
            }
        }
        Err(Error::NotInSync {
            after: TRANSFER_TIMEOUT * TRANSFER_ATTEMPTS,
        })
    }

    async fn wait_for(&mut self, done: impl Fn(&TopicInfo) -> bool) -> Result<()> {
        let begun = Instant::now();
        while !self.observer.fetch().await.is_ok_and(|topic| done(&topic)) {
            self.cluster.check_alive()?;
            if begun.elapsed() > REBUILD_TIMEOUT {
                return Err(Error::NotInSync {
                    after: REBUILD_TIMEOUT,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Whether the broker has an in-sync replica.
fn in_sync(topic: &TopicInfo, broker: i32) -> bool {
    topic
        .partitions
        .first()
        .is_some_and(|info| info.leader_id.is_some() && info.in_sync.contains(&broker))
}

#[cfg(test)]
mod tests {
    use super::*;
    use timberline_workload::drill::tracker::value;

    fn options() -> RebuildOptions {
        RebuildOptions {
            cluster: ClusterOptions::new("timberline", "dir", 3),
            scenario: RebuildScenario::LostDisk,
            size: 1 << 20,
            trimmed: 1 << 19,
            rate: 1e6,
            record_size: 1024,
            before: Duration::ZERO,
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        assert_eq!(check(&options()).unwrap().records, Some(1536));
        let changes: [fn(&mut RebuildOptions); 5] = [
            |options| options.size = 0,
            |options| options.size = u64::MAX / 2,
            |options| options.rate = f64::NAN,
            |options| options.record_size = 3,
            |options| options.cluster.brokers = 2,
        ];
        for change in changes {
            let mut options = options();
            change(&mut options);
            assert!(matches!(check(&options), Err(Error::Invalid(_))));
        }
    }

    #[test]
    fn prefilled_record_offsets_match_sequence_numbers() {
        let filler = bytes::Bytes::from(vec![5; 100]);
        let mut old = PrefillVerifier {
            run: 7,
            next: 3,
            end: 6,
            wrong: 0,
        };
        for (number, offset) in [(3, 3), (4, 4), (4, 5)] {
            old.read(&value(7, 0, number, &filler), offset);
        }
        let mut report = RebuildReport::default();
        report.count(&Tracker::new(8, 0), &old, 3);
        assert_eq!((report.read, report.lost, report.errors), (2, 1, 1));
        assert!(!report.is_clean());
    }
}
