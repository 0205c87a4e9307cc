//! `timberline drill slow-link`: saturates inter-broker links with limited bandwidth and added
//! delay.
//!
//! One producer writes at full speed, and another at a low rate to a separate topic. Client links
//! can be delayed too.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{Client, NewTopic, ProducerOptions, ProducerRecord, TopicInfo};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::tail::ends_of;
use super::{REPLICAS, START_TIMEOUT, TOPIC};
use crate::OnEvent;
use crate::bench::{BenchReport, ProduceLoad, produce};
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::latency::{Latencies, LatencySummary};
use crate::link::{LinkShape, Links};
use crate::observer::{Observer, POLL_INTERVAL, is_fully_replicated};
use crate::process::BrokerSpec;
use crate::relay::Relays;
use crate::scrape::metric;

/// The low-rate producer's topic.
const SMALL_TOPIC: &str = "drill-small";
/// Records per second and record size of the low-volume producer.
const SMALL_RATE: f64 = 200.0;
const SMALL_BYTES: usize = 100;
/// Interval between link latency probes.
const PING_INTERVAL: Duration = Duration::from_millis(50);
/// Duration of the plain TCP baseline.
const BASELINE_DURATION: Duration = Duration::from_secs(2);
/// The election reasons reported in broker metrics.
const REASONS: [&str; 4] = ["startup", "timeout", "connection_lost", "transfer"];

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct SlowLinkOptions {
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// Bandwidth and delay of the links.
    pub link: LinkShape,
    /// Round-trip time between a client and a broker.
    pub client_round_trip: Duration,
    /// Number of partitions in the topic written at full speed.
    pub partitions: i32,
    /// Total value bytes to write at full speed.
    pub bytes: u64,
    /// Value size in bytes.
    pub size: usize,
}

/// Progress events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum SlowLinkEvent {
    /// The cluster is ready and the load is starting.
    Loaded {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
        /// Maximum throughput of record values that the links allow, in MB/s, or `None` if
        /// unlimited.
        allowed: Option<f64>,
    },
}

/// The result of the drill, as printed by `drill slow-link -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SlowLinkReport {
    /// Acknowledged value throughput in MB (10⁶ bytes) per second.
    pub mb_per_second: f64,
    /// Maximum throughput that the links allow for the observed leader placement.
    pub allowed_mb_per_second: Option<f64>,
    /// Throughput as a fraction of link capacity.
    pub share: Option<f64>,
    /// Throughput of one plain connection over the delayed client link, if any.
    pub plain_mb_per_second: Option<f64>,
    /// Acknowledgement latency of the full-speed producer.
    pub latency_ms: LatencySummary,
    /// Latency of the low-rate producer.
    pub small_latency_ms: LatencySummary,
    /// Inter-broker round-trip time under load.
    pub ping_ms: LatencySummary,
    /// Replication overhead: bytes sent between brokers for each byte of record values replicated
    /// to a follower.
    pub bytes_for_a_byte: f64,
    /// Number of leader elections under load.
    pub elections: u64,
    /// Records acknowledged across both producers.
    pub acknowledged: u64,
    /// Number of records stored in the topics.
    pub written: u64,
    /// Records that failed.
    pub errors: u64,
}

impl SlowLinkReport {
    /// Whether there were no errors, missing records, duplicates or elections.
    pub fn is_clean(&self) -> bool {
        self.errors == 0 && self.acknowledged == self.written && self.elections == 0
    }
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid, the cluster does not start, or no record can be written.
pub fn run<'a>(
    options: &'a SlowLinkOptions,
    notify: OnEvent<'a, SlowLinkEvent>,
) -> LocalBoxFuture<'a, Result<SlowLinkReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &SlowLinkOptions,
    mut notify: OnEvent<'_, SlowLinkEvent>,
) -> Result<SlowLinkReport> {
    let replicas = REPLICAS.min(options.cluster.brokers);
    if replicas < 2 || options.size == 0 || options.bytes < options.size as u64 {
        let message = "the drill requires at least 2 brokers and one record";
        return Err(Error::Invalid(message.to_owned()));
    }
    let mut specs = options.cluster.plan()?;
    let links = Links::new(options.link, specs.iter().map(|spec| spec.id));
    let peers = specs.iter().map(|spec| (spec.id, spec.addresses.peer));
    let relays = Relays::start(peers, Some(Arc::clone(&links))).await?;
    let addresses = specs.iter().filter_map(|spec| relays.address(spec.id));
    let seeds: Vec<_> = addresses.collect();
    for spec in &mut specs {
        spec.peer_advertise = relays.address(spec.id);
        spec.seeds.clone_from(&seeds);
    }
    let distance = ClientLinks::start(options.client_round_trip, &mut specs).await?;
    let mut cluster = Cluster::start_all(&options.cluster.program, specs)?;
    for (spec, process) in cluster.running() {
        relays.started(spec.id, process.pid);
    }
    cluster.wait_ready(START_TIMEOUT).await?;
    let plain = match &distance {
        Some(distance) => Some(distance.measure_throughput().await),
        None => None,
    };
    let near = cluster.client_options();
    let reach = match &distance {
        Some(distance) => near.bootstrap(distance.bootstrap()),
        None => near,
    };
    let client = Client::connect(reach.clone()).await?;
    let other = Client::connect(reach).await?;
    for (name, partitions) in [(TOPIC, options.partitions), (SMALL_TOPIC, 1)] {
        let topic = NewTopic::new(name, partitions).replication_factor(replicas as i32);
        client.admin().create_topic(topic).await?;
    }
    let topic = wait_in_sync(&cluster, replicas).await?;
    let allowed = max_throughput(&topic, options.link.bytes_per_second);
    notify(SlowLinkEvent::Loaded {
        bootstrap: cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        allowed: allowed.map(|bytes| bytes / 1e6),
    });
    let elected = elections(&cluster).await;
    let carried = links.transmitted_bytes();
    let ids: Vec<i32> = cluster.specs().map(|spec| spec.id).collect();
    let (large, small, pings) = load(options, [&client, &other], &links, &ids).await?;
    let carried = links.transmitted_bytes() - carried;
    let written_small = small.acknowledged * SMALL_BYTES as u64;
    let copies = (large.bytes + written_small) * (replicas as u64 - 1);
    let mut written = 0;
    for (name, partitions) in [(TOPIC, options.partitions), (SMALL_TOPIC, 1)] {
        let ends = ends_of(&client, name, partitions as usize).await?;
        written += ends.into_iter().sum::<i64>() as u64;
    }
    Ok(SlowLinkReport {
        mb_per_second: large.mb_per_second,
        allowed_mb_per_second: allowed.map(|bytes| bytes / 1e6),
        share: allowed.map(|bytes| large.mb_per_second * 1e6 / bytes),
        plain_mb_per_second: plain.map(|bytes| bytes / 1e6),
        latency_ms: large.latency_ms,
        small_latency_ms: small.latencies.summary(),
        ping_ms: pings.summary(),
        bytes_for_a_byte: carried as f64 / copies as f64,
        elections: elections(&cluster).await.saturating_sub(elected),
        acknowledged: large.records + small.acknowledged,
        written,
        errors: large.errors + small.errors,
    })
}

/// Simulated links between clients and brokers.
struct ClientLinks {
    links: Arc<Links>,
    relays: Relays,
    brokers: Vec<i32>,
}

impl ClientLinks {
    /// Makes brokers advertise relay addresses that delay client traffic. Returns `None` if the
    /// delay is zero.
    async fn start(round_trip: Duration, specs: &mut [BrokerSpec]) -> Result<Option<ClientLinks>> {
        if round_trip.is_zero() {
            return Ok(None);
        }
        let shape = LinkShape {
            bytes_per_second: f64::INFINITY,
            round_trip,
        };
        let brokers: Vec<_> = specs.iter().map(|spec| spec.id).collect();
        let links = Links::new(shape, brokers.iter().copied());
        let listeners = specs.iter().map(|spec| (spec.id, spec.addresses.grpc));
        let relays = Relays::start(listeners, Some(Arc::clone(&links))).await?;
        for spec in specs {
            if let Some(address) = relays.address(spec.id) {
                let flag = ["--grpc-advertise".to_owned(), address.to_string()];
                spec.flags.extend(flag);
            }
        }
        Ok(Some(ClientLinks {
            links,
            relays,
            brokers,
        }))
    }

    fn bootstrap(&self) -> Vec<String> {
        let addresses = self
            .brokers
            .iter()
            .filter_map(|id| self.relays.address(*id));
        addresses.map(|address| address.to_string()).collect()
    }

    /// Measures the throughput of one raw connection to a broker, in bytes per second.
    async fn measure_throughput(&self) -> f64 {
        let broker = self.brokers.first().copied().unwrap_or_default();
        self.links
            .measure_throughput((0, broker), BASELINE_DURATION)
            .await
    }
}

/// Returns the topic once all its replicas are in sync, regardless of leader placement.
async fn wait_in_sync(cluster: &Cluster, replicas: usize) -> Result<TopicInfo> {
    let observer = Observer::connect(cluster.client_options(), TOPIC).await?;
    let whole = async {
        loop {
            let topic = observer.fetch().await?;
            if is_fully_replicated(&topic, replicas) {
                return Ok(topic);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let late = |_| Error::Invalid(format!("{TOPIC} is not in sync after {START_TIMEOUT:?}"));
    tokio::time::timeout(START_TIMEOUT, whole)
        .await
        .map_err(late)?
}

/// Maximum value bytes per second at this link bandwidth, assuming equal load on all partitions.
/// Leaders send each record to every follower.
fn max_throughput(topic: &TopicInfo, bytes_per_second: f64) -> Option<f64> {
    let mut shares: BTreeMap<(i32, bool), f64> = BTreeMap::new();
    let part = 1.0 / topic.partitions.len() as f64;
    for partition in &topic.partitions {
        for follower in &partition.replicas {
            if Some(*follower) != partition.leader_id {
                *shares.entry((*follower, false)).or_default() += part;
                let leader = partition.leader_id.unwrap_or_default();
                *shares.entry((leader, true)).or_default() += part;
            }
        }
    }
    let largest = shares.into_values().fold(0.0, f64::max);
    let allowed = bytes_per_second / largest;
    allowed.is_finite().then_some(allowed)
}

/// Total number of elections reported by the brokers.
async fn elections(cluster: &Cluster) -> u64 {
    let mut all = 0.0;
    for spec in cluster.specs() {
        for reason in REASONS {
            let series = format!("timberline_raft_elections_total{{reason=\"{reason}\"}}");
            all += metric(spec.addresses.http, &series).await.unwrap_or(0.0);
        }
    }
    all as u64
}

/// Results of the low-volume producer.
#[derive(Default)]
struct LowRateStats {
    latencies: Latencies,
    acknowledged: u64,
    errors: u64,
}

/// Runs both producers and the latency probe until the full-speed producer finishes.
async fn load(
    options: &SlowLinkOptions,
    [client, other]: [&Client; 2],
    links: &Links,
    brokers: &[i32],
) -> Result<(BenchReport, LowRateStats, Latencies)> {
    let (over, is_over) = watch::channel(false);
    let large = async {
        let records = options.bytes / options.size as u64;
        let all = ProduceLoad::new(TOPIC, records, options.size);
        let report = produce(client, &all, Arc::default()).await;
        over.send_replace(true);
        report
    };
    let (large, small, pings) = tokio::join!(
        large,
        produce_at_low_rate(other, is_over.clone()),
        ping(links, brokers, is_over)
    );
    Ok((large?, small?, pings))
}

async fn produce_at_low_rate(
    client: &Client,
    mut over: watch::Receiver<bool>,
) -> Result<LowRateStats> {
    let options = ProducerOptions::default().linger(Duration::ZERO);
    let producer = client.producer(options).await?;
    producer.prepare(SMALL_TOPIC).await?;
    let mut due = tokio::time::interval(Duration::from_secs_f64(1.0 / SMALL_RATE));
    let mut in_flight = JoinSet::new();
    let mut small = LowRateStats::default();
    let mut count = |answered: Option<Duration>| match answered {
        Some(latency) => {
            small.latencies.add(latency);
            small.acknowledged += 1;
        }
        None => small.errors += 1,
    };
    loop {
        tokio::select! {
            at = due.tick() => {
                // Measure from the scheduled send time.
                let record = ProducerRecord::value(SMALL_TOPIC, vec![7; SMALL_BYTES]);
                let delivery = producer.send(record).await?;
                in_flight.spawn(async move { delivery.await.ok().map(|_| at.elapsed()) });
            }
            Some(answered) = in_flight.join_next() => count(answered?),
            _ = over.wait_for(|over| *over) => break,
        }
    }
    while let Some(answered) = in_flight.join_next().await {
        count(answered?);
    }
    Ok(small)
}

async fn ping(links: &Links, brokers: &[i32], over: watch::Receiver<bool>) -> Latencies {
    let mut pings = Latencies::default();
    let mut ways = brokers.iter().zip(brokers.iter().cycle().skip(1)).cycle();
    while !*over.borrow()
        && let Some((from, to)) = ways.next()
    {
        pings.add(links.ping(*from, *to).await);
        tokio::time::sleep(PING_INTERVAL).await;
    }
    pings
}
