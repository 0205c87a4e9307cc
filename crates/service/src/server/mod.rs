//! Starts and stops a broker.
//!
//! `tasks`: the background tasks. `maintenance`: retention and checks. `recovery`: opens the store, cluster, metadata and
//! replicas. `identity`: the data directory's owner. `descriptors`: open file limits. `stop`:
//! shutdown. `warn`, `agreement`: runtime warnings. `peer_calls`: messages from other brokers. `unclean_recovery`:
//! offline recovery of a metadata log that has lost its majority.

mod agreement;
mod descriptors;
mod identity;
mod maintenance;
mod open;
mod peer_calls;
mod recovery;
mod stop;
mod tasks;
pub mod unclean_recovery;
mod warn;

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use timberline_base::addresses::{Addresses, OwnHost};
use timberline_base::lifecycle::Lifecycle;
use timberline_base::listen::Listener;
use timberline_base::metrics::Metrics;
use timberline_base::warnings::WarningSubject;
use timberline_config::{BrokerConfig, TlsUse};
use timberline_peer::PEER_CONNECTIONS_MAX;
use timberline_replication::metadata::committed::Committed;
use timberline_runtime::thread::JoinHandle as Thread;
use timberline_state::metadata::table::KafkaAddresses;
use timberline_storage::Running;
use timberline_storage::disk::Disk;
use timberline_tls::{Accepts, BrokerTls, Purpose};
use tokio::task::JoinHandle;

use crate::Error;
use crate::node::Node;

pub use self::descriptors::Descriptors;

/// The inputs for starting a broker.
pub struct Start {
    /// The configuration.
    pub config: BrokerConfig,
    /// The disk that holds the data directory.
    pub disk: Arc<dyn Disk>,
    /// Where to move the journal, if anywhere.
    pub journal_dir: Option<std::path::PathBuf>,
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
        if node.config.cluster.bootstrap_alone && brokers > 1 {
            let text = "with a new disk, this broker would create a second cluster; remove cluster.bootstrap_alone (--bootstrap-alone)";
            (node.lifecycle.warnings).set(WarningSubject::BootstrapAlone, Some(text.to_owned()));
        }
        running.tasks.extend(tasks::start_maintenance(&node));
        Ok(running)
    }

    /// The running node.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// The directory that holds the journal.
    pub fn journal_dir(&self) -> std::path::PathBuf {
        self.node.replicas.store.journal_dir()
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
