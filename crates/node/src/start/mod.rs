//! From a configuration to a broker that could serve, and back.
//!
//! - here: what runs, and what looks after it. `recovery`: the store, the cluster, the metadata, the replicas. `identity`: whose the
//!   data directory is. `descriptors`: how many files may be open. `stop`: the way down. `warn`: what it can't do meanwhile.

mod descriptors;
mod identity;
mod recovery;
mod stop;
mod warn;

use std::sync::Arc;
use std::thread::JoinHandle as Thread;
use std::time::{Duration, Instant};

pub use self::descriptors::Descriptors;

use futures::future::BoxFuture;
use timberline_state::metadata::table::KafkaAddresses;
use timberline_storage::Running;
use timberline_storage::disk::Disk;
use timberline_tls::{BrokerTls, Purpose, Takes};
use tokio::task::JoinHandle;

use crate::Error;
use crate::addresses::OwnHost;
use crate::cluster::compaction;
use crate::config::{BrokerConfig, TlsUse};
use crate::core::Core;
use crate::lifecycle::{Lifecycle, Phase};
use crate::listen::Listener;
use crate::live;
use crate::metadata::committed::Committed;
use crate::metrics::Metrics;
use crate::node::{DISK_IS_FULL, Node};
use crate::peer::PEER_CONNECTIONS_MAX;

/// How long retention waits for confirmed metadata, each time.
const CONFIRM_WAIT: Duration = Duration::from_secs(5);
/// Between two looks whether the data directory is still there.
const DIRECTORY_EVERY: Duration = Duration::from_secs(1);

/// What a broker starts with.
pub struct Start {
    /// What it was told.
    pub config: BrokerConfig,
    /// Where its data directory is.
    pub disk: Arc<dyn Disk>,
    /// By which address others reach this host.
    pub own_host: OwnHost,
    /// HOST:PORT that clients are told.
    pub grpc_address: String,
    /// HOST:PORT that people, probes and scrapes are told.
    pub http_address: String,
    /// HOST:PORT that Kafka's clients are told, by listener.
    pub kafka_addresses: KafkaAddresses,
    /// The broker's certificate, if it has one.
    pub tls: Option<Arc<BrokerTls>>,
    /// Where it stands, for all that begins or ends with it.
    pub lifecycle: Arc<Lifecycle>,
    /// Where it counts.
    pub metrics: Arc<Metrics>,
    /// When the start began.
    pub began: Instant,
}

/// What others are told to connect to.
#[derive(Clone)]
struct Addresses {
    grpc: String,
    peer: String,
    http: String,
    kafka: KafkaAddresses,
}

/// A node with what has to be taken down, in the order it goes.
pub struct RunningNode {
    node: Arc<Node>,
    committed: Arc<Committed>,
    backend: Thread<()>,
    storage: Running,
    /// The peer listener, and what looks after the cluster.
    tasks: Vec<JoinHandle<()>>,
}

impl RunningNode {
    /// Returns when the broker could serve. Nothing is left running after an error.
    ///
    /// # Errors
    /// [`Error`]: an address in use, a data directory in use by another process or damaged, a metadata log that can't be understood, a
    /// cluster that does not let this broker in.
    pub fn start(start: Start) -> BoxFuture<'static, Result<RunningNode, Error>> {
        Box::pin(RunningNode::open(start))
    }

    async fn open(start: Start) -> Result<RunningNode, Error> {
        let listen = &start.config.listen;
        let in_cluster = !start.config.cluster.seeds.0.is_empty();
        let (listener, peer) = match in_cluster {
            true => {
                let (listener, bound) = Listener::open(
                    (listen.peer, "listen.peer"),
                    PEER_CONNECTIONS_MAX,
                    listen.handshake_timeout.duration(),
                    start.metrics.connections("peer"),
                    &start.lifecycle,
                )
                .await?;
                let takes = takes(&start.tls, Purpose::Peer, start.config.tls.peer);
                let told = start.own_host.advertised(&listen.peer_advertise, bound);
                (Some(listener.with_tls(takes)), told)
            }
            false => (None, String::new()),
        };
        let addresses = Addresses {
            grpc: start.grpc_address.clone(),
            peer,
            http: start.http_address.clone(),
            kafka: start.kafka_addresses.clone(),
        };
        let mut running = recovery::run(start, addresses, listener).await?;
        let core = Arc::clone(&running.node.core);
        let brokers = core.metadata.table().brokers().len();
        if !in_cluster && brokers > 1 {
            tracing::error!(
                brokers,
                "this broker belongs to a cluster and cannot reach the other brokers: cluster.seeds is empty"
            );
        }
        running.tasks.extend([
            tokio::spawn(housekeep(Arc::clone(&core))),
            tokio::spawn(live::watch(Arc::clone(&core))),
            tokio::spawn(look_for_directory(core)),
        ]);
        Ok(running)
    }

    /// What runs.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }
}

/// How a listener takes connections.
pub fn takes(tls: &Option<Arc<BrokerTls>>, purpose: Purpose, how: TlsUse) -> Option<Takes> {
    let tls = tls.as_ref().filter(|_| how != TlsUse::Off)?;
    Some(Takes {
        tls: Arc::clone(tls),
        purpose,
        plain: how != TlsUse::Required,
    })
}

/// Somebody may delete the data directory under the broker, and nothing else would tell. Warnings are updated as often.
async fn look_for_directory(core: Arc<Core>) {
    let draining = core.lifecycle.reached(Phase::Draining);
    tokio::pin!(draining);
    loop {
        tokio::select! {
            () = tokio::time::sleep(DIRECTORY_EVERY) => {}
            () = &mut draining => return,
        }
        let store = core.store.clone();
        let _ = tokio::task::spawn_blocking(move || store.look_for_directory()).await;
        warn::update(&core);
    }
}

/// One timer for all partitions, and for the disk that they share. Retention and compaction rest on topics' configurations: without confirmed ones
/// nothing is deleted.
async fn housekeep(core: Arc<Core>) {
    let interval = core.config.log.housekeeping_interval.duration();
    let mut is_full = false;
    let mut compaction = compaction::Rounds::default();
    let draining = core.lifecycle.reached(Phase::Draining);
    tokio::pin!(draining);
    loop {
        is_full = look_at_disk(&core, is_full).await;
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = &mut draining => return,
        }
        let confirmed = core.confirm(CONFIRM_WAIT).await;
        if let Err(error) = &confirmed {
            tracing::warn!(%error, "retention is postponed until the metadata is confirmed");
        }
        let is_confirmed = confirmed.is_ok();
        core.shards.housekeep(confirmed.ok());
        if is_confirmed {
            compaction.run(&core).await;
        }
    }
}

/// Whether the disk is full; says so when that has changed.
async fn look_at_disk(core: &Core, was_full: bool) -> bool {
    let store = core.store.clone();
    let look = move || {
        store.keep_spare();
        store.is_full()
    };
    let is_full = tokio::task::spawn_blocking(look).await;
    let is_full = is_full.unwrap_or(was_full);
    match (was_full, is_full) {
        (false, true) => tracing::error!("{DISK_IS_FULL}"),
        (true, false) => tracing::info!("the disk has space again: records are accepted"),
        _ => {}
    }
    is_full
}
