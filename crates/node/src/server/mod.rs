//! Starts and stops a broker.
//!
//! This module runs the maintenance tasks. `recovery`: opens the store, cluster, metadata and
//! replicas. `identity`: the data directory's owner. `descriptors`: open file limits. `stop`:
//! shutdown. `warn`: runtime warnings. `peer_calls`: messages from other brokers. `last_resort`:
//! offline recovery of a metadata log that has lost its majority.

mod descriptors;
mod identity;
pub mod last_resort;
mod peer_calls;
mod recovery;
mod stop;
mod warn;

use std::sync::Arc;
use std::thread::JoinHandle as Thread;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use timberline_state::metadata::table::KafkaAddresses;
use timberline_storage::disk::Disk;
use timberline_storage::{Running, Store};
use timberline_tls::{Accepts, BrokerTls, Purpose};
use tokio::task::JoinHandle;

use crate::Error;
use crate::base::addresses::{Addresses, OwnHost};
use crate::base::config::{BrokerConfig, TlsUse};
use crate::base::lifecycle::{Lifecycle, Phase};
use crate::base::listen::Listener;
use crate::base::metrics::Metrics;
use crate::cluster::compaction;
use crate::node::{DISK_IS_FULL, Node};
use crate::peer::PEER_CONNECTIONS_MAX;
use crate::replication::live;
use crate::replication::metadata::committed::Committed;

pub use self::descriptors::Descriptors;

/// How long each retention pass waits for confirmation that the metadata is current.
const CONFIRM_WAIT: Duration = Duration::from_secs(5);
/// Interval between checks that the data directory still exists.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The inputs for starting a broker.
pub struct Start {
    /// The configuration.
    pub config: BrokerConfig,
    /// The disk that holds the data directory.
    pub disk: Arc<dyn Disk>,
    /// This host's advertised address.
    pub own_host: OwnHost,
    /// HOST:PORT advertised to gRPC clients.
    pub grpc_address: String,
    /// HOST:PORT advertised for the console, probes and scrapes.
    pub http_address: String,
    /// HOST:PORT advertised to Kafka clients, by listener.
    pub kafka_addresses: KafkaAddresses,
    /// The broker's certificate, if it has one.
    pub tls: Option<Arc<BrokerTls>>,
    /// The shared lifecycle state.
    pub lifecycle: Arc<Lifecycle>,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
    /// When startup began.
    pub started: Instant,
}

/// A node and its threads and tasks, in shutdown order.
pub struct RunningNode {
    node: Arc<Node>,
    committed: Arc<Committed>,
    backend: Thread<()>,
    storage: Running,
    /// The peer listener and cluster maintenance tasks.
    tasks: Vec<JoinHandle<()>>,
}

impl RunningNode {
    /// Starts the broker and returns once it can serve requests. Nothing is left running after an
    /// error.
    ///
    /// # Errors
    /// [`Error`] if an address is in use, the data directory is damaged or in use by another
    /// process, the metadata log cannot be decoded, or the cluster rejects this broker.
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
                let takes = listener_tls(&start.tls, Purpose::Peer, start.config.tls.peer);
                let advertised = start.own_host.advertised(&listen.peer_advertise, bound);
                (Some(listener.with_tls(takes)), advertised)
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
        let node = Arc::clone(&running.node);
        let brokers = node.metadata.table().brokers().len();
        if !in_cluster && brokers > 1 {
            tracing::error!(
                brokers,
                "this broker belongs to a cluster and cannot reach the other brokers: cluster.seeds is empty"
            );
        }
        running.tasks.extend([
            tokio::spawn(housekeep(Arc::clone(&node))),
            tokio::spawn(live::watch(
                Arc::clone(&node.replicas),
                Arc::clone(&node.lifecycle),
            )),
            tokio::spawn(watch_directory(node)),
        ]);
        Ok(running)
    }

    /// The running node.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }
}

/// A listener's TLS settings. `None` for plaintext only.
pub fn listener_tls(
    tls: &Option<Arc<BrokerTls>>,
    purpose: Purpose,
    mode: TlsUse,
) -> Option<Accepts> {
    let tls = tls.as_ref().filter(|_| mode != TlsUse::Off)?;
    Some(Accepts {
        tls: Arc::clone(tls),
        purpose,
        plain: mode != TlsUse::Required,
    })
}

/// Periodically checks that the data directory has not been deleted, and updates the warnings.
async fn watch_directory(node: Arc<Node>) {
    let draining = node.lifecycle.reached(Phase::Draining);
    tokio::pin!(draining);
    loop {
        tokio::select! {
            () = tokio::time::sleep(DIRECTORY_CHECK_INTERVAL) => {}
            () = &mut draining => return,
        }
        let store = node.replicas.store.clone();
        let _ = tokio::task::spawn_blocking(move || store.check_directory()).await;
        warn::update(&node.replicas, &node.config, &node.lifecycle);
    }
}

/// Runs housekeeping for all partitions and their shared disk on one timer. Retention and
/// compaction depend on topic configurations, so nothing is deleted unless those are confirmed to
/// be current.
async fn housekeep(node: Arc<Node>) {
    let interval = node.config.log.housekeeping_interval.duration();
    let mut is_full = false;
    let mut compaction = compaction::CompactionPasses::default();
    let draining = node.lifecycle.reached(Phase::Draining);
    tokio::pin!(draining);
    loop {
        is_full = check_disk(&node.replicas.store, is_full).await;
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = &mut draining => return,
        }
        let confirmed = node.controller.confirm(CONFIRM_WAIT).await;
        if let Err(error) = &confirmed {
            tracing::warn!(%error, "retention is postponed until the metadata is confirmed");
        }
        let is_confirmed = confirmed.is_ok();
        node.replicas.shards.housekeep(confirmed.ok());
        if is_confirmed {
            let backup = Arc::clone(&node.backup);
            let is_saving = move || backup.is_saving();
            compaction.run(&node.replicas, Arc::new(is_saving)).await;
        }
    }
}

/// Returns whether the disk is full and logs any change.
async fn check_disk(store: &Store, was_full: bool) -> bool {
    let store = store.clone();
    let check = move || {
        store.refill_spare();
        store.is_full()
    };
    let is_full = tokio::task::spawn_blocking(check).await;
    let is_full = is_full.unwrap_or(was_full);
    match (was_full, is_full) {
        (false, true) => tracing::error!("{DISK_IS_FULL}"),
        (true, false) => tracing::info!("the disk has space again: records are accepted"),
        _ => {}
    }
    is_full
}
