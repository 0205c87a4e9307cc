//! The demo: brokers are killed under load without losing a record.
//!
//! A file is sent in chunks to a topic replicated across three racks. Midway, the broker that leads
//! the most partitions is killed, then restarted and allowed to catch up. A different broker is
//! then killed, and the file is read back from the remaining two and compared byte for byte.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ConsumerOptions, NewTopic, Position, ProducerOptions, ProducerRecord,
};
use tokio::runtime::Handle;

use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::ledger::{Digest, Ledger, Verdict};
use crate::observer::{Observer, POLL_INTERVAL, busiest_leader, is_fully_replicated};
use crate::pump::{Outcomes, Pump, PumpOptions, Tally};

/// The topic of the demo.
pub const TOPIC: &str = "demo";
/// Number of partitions in the demo topic.
pub const PARTITIONS: i32 = 6;
/// Replication factor, if there are enough brokers.
const REPLICAS: usize = 3;
/// The time over which the file is sent, long enough to kill a broker midway.
const SEND_DURATION: Duration = Duration::from_secs(3);
/// Timeout for broker startup, leader failover and replica catch-up.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Percentage of chunks that must be acknowledged before the first kill.
const KILL_FROM: usize = 30;
/// Maximum percentage of chunks sent before the first kill.
const KILL_UNTIL: usize = 60;
/// Interval between checks for acknowledgements.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// Longest wait for the next record when reading back.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Options for the demo.
#[derive(Clone, Debug)]
pub struct DemoOptions {
    /// Path of the `timberline` binary.
    pub program: PathBuf,
    /// The file to send.
    pub file: PathBuf,
    /// Chunk size in bytes.
    pub chunk_bytes: usize,
    /// Maximum number of bytes to send from the file.
    pub bytes_max: u64,
    /// A broker is started in each of these racks.
    pub racks: Vec<String>,
}

/// A broker of the demo.
#[derive(Clone, Debug, PartialEq)]
pub struct DemoBroker {
    /// The broker ID.
    pub id: i32,
    /// The broker's rack.
    pub rack: String,
    /// The broker's process ID.
    pub pid: u32,
    /// The broker's address.
    pub address: String,
}

/// Progress events.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum DemoEvent {
    /// The cluster is ready.
    Started {
        /// The cluster's brokers.
        brokers: Vec<DemoBroker>,
        /// Directory for logs and data.
        dir: PathBuf,
        /// Time taken to start the cluster.
        elapsed: Duration,
    },
    /// The file is being sent.
    Sending {
        /// The file's path.
        file: PathBuf,
        /// Number of bytes to send.
        bytes: u64,
        /// Number of chunks.
        pieces: u64,
        /// The replication factor.
        replicas: usize,
    },
    /// A broker was killed.
    Killed {
        /// The broker.
        broker: DemoBroker,
        /// Number of partitions that the broker led.
        leads: usize,
        /// Chunks acknowledged before the kill.
        acknowledged: u64,
        /// Total number of chunks.
        pieces: u64,
    },
    /// All partitions of the killed broker have new leaders.
    FailedOver {
        /// Time since the kill.
        elapsed: Duration,
    },
    /// The broker has restarted and its replicas are in sync.
    Restarted {
        /// The broker.
        broker: DemoBroker,
        /// Time from process start until the broker responded.
        elapsed: Duration,
        /// Additional time until the broker's replicas caught up.
        caught_up: Duration,
    },
    /// All chunks were sent.
    Sent {
        /// Number of chunks acknowledged.
        acknowledged: u64,
    },
    /// All chunks were read back.
    Read {
        /// Number of chunks read.
        read: u64,
        /// Number of brokers still running.
        brokers: usize,
        /// Whether the data read is identical to the file.
        identical: bool,
    },
}

/// The result of the demo.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DemoReport {
    /// Number of bytes sent from the file.
    pub bytes: u64,
    /// Number of brokers.
    pub brokers: u64,
    /// Number of times a broker was killed.
    pub kills: u64,
    /// Milliseconds from each kill until all partitions had leaders again.
    pub takeover_ms: Vec<f64>,
    /// Milliseconds from process start to readiness, for each restart.
    pub restart_ms: Vec<f64>,
    /// The comparison of acknowledged records with records read.
    #[serde(flatten)]
    pub verdict: Verdict,
    /// Whether the data read is identical to the file.
    pub identical: bool,
    /// Total duration.
    pub seconds: f64,
}

impl DemoReport {
    /// Whether the data read back passed all checks.
    pub fn is_clean(&self) -> bool {
        self.identical && self.verdict.is_clean()
    }
}

/// Runs the demo in a temporary directory, which is deleted afterwards.
///
/// # Errors
/// Fails if the brokers cannot be started or reached, or a chunk is never acknowledged.
pub fn run<'a>(
    options: &'a DemoOptions,
    notify: OnEvent<'a, DemoEvent>,
) -> BoxFuture<'a, Result<DemoReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &DemoOptions,
    mut notify: OnEvent<'_, DemoEvent>,
) -> Result<DemoReport> {
    let begun = Instant::now();
    let dir = tempfile::Builder::new()
        .prefix("timberline-demo-")
        .tempdir()
        .map_err(Error::io("creating a temporary directory"))?;
    let pieces = Arc::new(read_chunks(
        &options.file,
        options.chunk_bytes,
        options.bytes_max,
    )?);
    let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
    let mut harness = Harness::start(options, dir.path(), pieces.len(), &mut notify).await?;
    let client = Client::connect(harness.cluster.client_options()).await?;
    let topic = NewTopic::new(TOPIC, PARTITIONS).replication_factor(harness.replicas as i32);
    client.admin().create_topic(topic).await?;
    notify(DemoEvent::Sending {
        file: options.file.clone(),
        bytes,
        pieces: pieces.len() as u64,
        replicas: harness.replicas,
    });
    let (first, outcomes) = send_and_kill(&mut harness, &client, &pieces, &mut notify).await?;
    if let Some(error) = outcomes.first_error {
        return Err(error.into());
    }
    notify(DemoEvent::Sent {
        acknowledged: outcomes.acknowledged,
    });
    let second = harness.next_victim(first).await?;
    harness
        .kill(second, outcomes.acknowledged, &mut notify)
        .await?;
    if harness.is_single_broker() {
        harness.restart(second, &mut notify).await?;
    }

    let mut ledger = Ledger::default();
    for (tag, piece) in pieces.iter().enumerate() {
        ledger.sent(tag as u64, Digest::of(piece));
    }
    for ack in &outcomes.acks {
        ledger.acknowledged(ack.tag, ack.partition, ack.offset);
    }
    let client = Client::connect(harness.cluster.client_options()).await?;
    let identical = read_back(&client, &pieces, &mut ledger).await?;
    let verdict = ledger.verdict();
    notify(DemoEvent::Read {
        read: verdict.read,
        brokers: harness.brokers_left(),
        identical,
    });
    Ok(DemoReport {
        bytes,
        brokers: options.racks.len() as u64,
        kills: harness.kills,
        takeover_ms: harness.takeover_ms,
        restart_ms: harness.restart_ms,
        verdict,
        identical,
        seconds: begun.elapsed().as_secs_f64(),
    })
}

/// The demo cluster and its kill and restart statistics.
struct Harness {
    cluster: Cluster,
    observer: Option<Observer>,
    replicas: usize,
    pieces: u64,
    kills: u64,
    stopped_broker: usize,
    takeover_ms: Vec<f64>,
    restart_ms: Vec<f64>,
}

impl Harness {
    async fn start(
        options: &DemoOptions,
        dir: &Path,
        pieces: usize,
        notify: &mut (impl FnMut(DemoEvent) + Send),
    ) -> Result<Harness> {
        let begun = Instant::now();
        let brokers = options.racks.len();
        let mut cluster = Cluster::start(&ClusterOptions {
            racks: options.racks.clone(),
            ..ClusterOptions::new(&options.program, dir, brokers)
        })?;
        cluster.wait_ready(TIMEOUT).await?;
        let mut harness = Harness {
            cluster,
            observer: None,
            replicas: REPLICAS.min(brokers),
            pieces: pieces as u64,
            kills: 0,
            stopped_broker: 0,
            takeover_ms: Vec::new(),
            restart_ms: Vec::new(),
        };
        let ids = harness
            .cluster
            .specs()
            .map(|spec| spec.id)
            .collect::<Vec<_>>();
        let brokers = ids.into_iter().map(|id| harness.broker(id));
        notify(DemoEvent::Started {
            brokers: brokers.collect::<Result<_>>()?,
            dir: dir.to_owned(),
            elapsed: begun.elapsed(),
        });
        Ok(harness)
    }

    fn broker(&mut self, id: i32) -> Result<DemoBroker> {
        let pid = self.cluster.process(id)?.pid();
        let spec = self.cluster.specs().find(|spec| spec.id == id);
        Ok(DemoBroker {
            id,
            rack: spec.and_then(|spec| spec.rack.clone()).unwrap_or_default(),
            pid,
            address: spec
                .map(|spec| spec.addresses.grpc.to_string())
                .unwrap_or_default(),
        })
    }

    async fn observer(&mut self) -> Result<Observer> {
        if let Some(observer) = &self.observer {
            return Ok(observer.clone());
        }
        let observer = Observer::connect(self.cluster.client_options(), TOPIC).await?;
        Ok(self.observer.insert(observer).clone())
    }

    fn is_single_broker(&self) -> bool {
        self.cluster.specs().count() == 1
    }

    fn brokers_left(&self) -> usize {
        self.cluster.specs().count() - self.stopped_broker
    }

    /// Returns the broker that leads the most partitions, excluding `but` unless it is the only
    /// choice.
    async fn next_victim(&mut self, but: i32) -> Result<i32> {
        let mut topic = self.observer().await?.fetch().await?;
        topic.partitions.retain(|info| info.leader_id != Some(but));
        let ids: Vec<_> = self.cluster.specs().map(|spec| spec.id).collect();
        let other = ids.iter().copied().find(|id| *id != but);
        Ok(busiest_leader(&topic).or(other).unwrap_or(but))
    }

    /// Kills a broker and waits for the remaining brokers, if any, to take over its partitions.
    async fn kill(
        &mut self,
        id: i32,
        acknowledged: u64,
        notify: &mut (impl FnMut(DemoEvent) + Send),
    ) -> Result<()> {
        let observer = self.observer().await?;
        let topic = observer.fetch().await?;
        let led = topic.partitions.iter();
        let leads = led.filter(|info| info.leader_id == Some(id)).count();
        let broker = self.broker(id)?;
        self.cluster.kill(id)?;
        self.kills += 1;
        self.stopped_broker += 1;
        let killed = Instant::now();
        notify(DemoEvent::Killed {
            broker,
            leads,
            acknowledged,
            pieces: self.pieces,
        });
        if self.is_single_broker() {
            return Ok(());
        }
        let taken = observer.wait_for_failover(&[id], killed + TIMEOUT).await;
        let elapsed = taken.ok_or(Error::Leaderless { after: TIMEOUT })? - killed;
        self.takeover_ms.push(elapsed.as_secs_f64() * 1e3);
        notify(DemoEvent::FailedOver { elapsed });
        Ok(())
    }

    /// Starts a broker again and waits until its replicas are up to date.
    async fn restart(
        &mut self,
        id: i32,
        notify: &mut (impl FnMut(DemoEvent) + Send),
    ) -> Result<()> {
        self.cluster.restart(id)?;
        let elapsed = self.cluster.process(id)?.wait_ready(TIMEOUT).await?;
        self.stopped_broker -= 1;
        self.restart_ms.push(elapsed.as_secs_f64() * 1e3);
        let observer = self.observer().await?;
        let begun = Instant::now();
        loop {
            let seen = observer.fetch().await;
            if seen.is_ok_and(|topic| is_fully_replicated(&topic, self.replicas)) {
                break;
            }
            self.cluster.check_alive()?;
            if begun.elapsed() > TIMEOUT {
                return Err(Error::NotInSync { after: TIMEOUT });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let broker = self.broker(id)?;
        notify(DemoEvent::Restarted {
            broker,
            elapsed,
            caught_up: begun.elapsed(),
        });
        Ok(())
    }
}

/// Reads up to `bytes_max` of a file into memory and splits it into chunks.
fn read_chunks(path: &Path, chunk_bytes: usize, bytes_max: u64) -> Result<Vec<Bytes>> {
    let io = || Error::io(format!("reading {}", path.display()));
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(bytes_max).read_to_end(&mut content))
        .map_err(io())?;
    if content.is_empty() || chunk_bytes == 0 {
        return Err(Error::Invalid(format!("{} is empty", path.display())));
    }
    let content = Bytes::from(content);
    let starts = (0..content.len()).step_by(chunk_bytes);
    Ok(starts
        .map(|at| content.slice(at..(at + chunk_bytes).min(content.len())))
        .collect())
}

/// Sends all chunks. Midway, kills and restarts the broker that leads the most partitions. Returns
/// that broker's ID.
async fn send_and_kill(
    harness: &mut Harness,
    client: &Client,
    pieces: &Arc<Vec<Bytes>>,
    notify: &mut (impl FnMut(DemoEvent) + Send),
) -> Result<(i32, Outcomes)> {
    let producer = client
        .producer(ProducerOptions::default().linger(Duration::ZERO))
        .await?;
    producer.prepare(TOPIC).await?;
    let options = PumpOptions {
        keep_acks: true,
        measure: false,
    };
    let pump = Pump::new(producer.clone(), Handle::current(), options);
    let tally = pump.tally();
    let (dead, killed) = mpsc::channel();
    let to_send = Arc::clone(pieces);
    let sending = tokio::task::spawn_blocking(move || send(pump, &to_send, &killed));
    let enough = (pieces.len() * KILL_FROM / 100) as u64;
    // If the sender stops early, its result contains the error.
    while tally.acknowledged() < enough && tally.failed() == 0 && !sending.is_finished() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    let topic = harness.observer().await?.fetch().await?;
    let victim = busiest_leader(&topic).ok_or(Error::Leaderless { after: TIMEOUT })?;
    let disturbed = kill_and_restart(harness, victim, &tally, &dead, notify).await;
    // Let the sender finish regardless of the outcome.
    drop(dead);
    let outcomes = sending.await??;
    let _ = producer.close().await;
    disturbed?;
    Ok((victim, outcomes))
}

async fn kill_and_restart(
    harness: &mut Harness,
    victim: i32,
    tally: &Tally,
    dead: &mpsc::Sender<()>,
    notify: &mut (impl FnMut(DemoEvent) + Send),
) -> Result<()> {
    let acknowledged = tally.acknowledged();
    harness
        .kill(victim, acknowledged, &mut |event| {
            // Release the sender, which is waiting midway.
            let _ = dead.send(());
            notify(event);
        })
        .await?;
    harness.restart(victim, notify).await
}

/// Sends at a limited rate, pausing midway until `killed` is signalled or closed.
fn send(mut pump: Pump, pieces: &[Bytes], killed: &mpsc::Receiver<()>) -> Result<Outcomes> {
    let hold = pieces.len() * KILL_UNTIL / 100;
    let topic: Arc<str> = TOPIC.into();
    let pause = SEND_DURATION / pieces.len().max(1) as u32;
    let begun = Instant::now();
    for (tag, piece) in pieces.iter().enumerate() {
        let due = begun + pause * tag as u32;
        let now = Instant::now();
        if due > now {
            pump.submit();
            std::thread::sleep(due - now);
        }
        if tag == hold {
            pump.submit();
            let _ = killed.recv();
        }
        let record = ProducerRecord::keyed(
            Arc::clone(&topic),
            Bytes::copy_from_slice(&(tag as u64).to_be_bytes()),
            piece.clone(),
        );
        let partition = tag as i32 % PARTITIONS;
        pump.send(record.with_partition(partition), tag as u64, due)?;
    }
    Ok(pump.finish())
}

/// Reads the partitions, reassembles the file and adds every record to the ledger.
async fn read_back(client: &Client, pieces: &[Bytes], ledger: &mut Ledger) -> Result<bool> {
    let latest: Vec<_> = (0..PARTITIONS)
        .map(|partition| (partition, Position::Latest))
        .collect();
    let ends = client.admin().list_offsets(TOPIC, &latest).await?;
    let mut left: i64 = ends.iter().map(|end| end.offset).sum();
    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    for (partition, _) in &latest {
        consumer
            .assign(TOPIC, *partition, Position::Earliest)
            .await?;
    }
    let mut read = 0;
    let mut found: Vec<Option<Bytes>> = vec![None; pieces.len()];
    while left > 0 {
        let record = tokio::time::timeout(READ_TIMEOUT, consumer.recv())
            .await
            .map_err(|_| Error::Starved {
                read,
                wanted: pieces.len() as u64,
                after: READ_TIMEOUT,
            })??;
        left -= 1;
        read += 1;
        let value = record.value.unwrap_or_default();
        let tag = record
            .key
            .as_deref()
            .and_then(|key| key.try_into().ok())
            .map_or(u64::MAX, u64::from_be_bytes);
        ledger.read(tag, Digest::of(&value), record.partition, record.offset);
        if let Some(slot) = found.get_mut(usize::try_from(tag).unwrap_or(usize::MAX)) {
            *slot = Some(value);
        }
    }
    let pairs = found.iter().zip(pieces);
    Ok(pairs
        .into_iter()
        .all(|(found, piece)| found.as_ref() == Some(piece)))
}
