//! A running broker: its components and entry points.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::activity::ClientActivity;
use crate::config::BrokerConfig;
use crate::coordinators::Coordinators;
use crate::core::Core;
use crate::debug;
use crate::lifecycle::Lifecycle;
use crate::pages::{MetricsPage, Pages};
use crate::transactions::Transactions;

/// The message in `/readyz` and the log when the disk is full.
pub const DISK_IS_FULL: &str = "the disk is full: new records are rejected until there is space; consuming and deleting topics still work";

/// A running broker.
pub struct Node {
    pub(crate) core: Arc<Core>,
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) pages: Arc<Pages>,
    pub(crate) activity: ClientActivity,
}

impl Node {
    pub(crate) fn new(core: Arc<Core>) -> Arc<Node> {
        let coordinators = Coordinators::new(&core);
        let transactions = Transactions::new(&core, &coordinators);
        Arc::new(Node {
            activity: ClientActivity::default(),
            pages: Pages::new(&coordinators, &transactions),
            transactions,
            coordinators,
            core,
        })
    }

    /// The broker's configuration.
    pub fn config(&self) -> &BrokerConfig {
        &self.core.config
    }

    /// The broker's lifecycle state.
    pub fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.core.lifecycle
    }

    /// Whether peers respond to this broker but none has connected to it for some time.
    pub fn is_unreached(&self) -> bool {
        self.core.is_unreached.load(Ordering::Relaxed)
    }

    /// HOST:PORT advertised to clients.
    pub fn grpc_address(&self) -> &str {
        &self.core.grpc_address
    }

    /// The cluster ID, or an empty string until it is recorded in the metadata.
    pub fn cluster_id(&self) -> String {
        let table = self.core.metadata.table();
        let cluster = table.cluster();
        cluster
            .map(|cluster| cluster.id.clone())
            .unwrap_or_default()
    }

    /// The reason, if any, why the broker is not ready.
    pub fn not_ready(&self) -> Option<String> {
        self.core.not_ready()
    }

    /// Whether new records are rejected for lack of disk space ([`DISK_IS_FULL`]).
    pub fn is_full(&self) -> bool {
        self.core.store.is_full()
    }

    /// Returns a metrics endpoint's response, rendered after this call began. Returns `None` if the
    /// broker is stopping.
    pub async fn page(&self, endpoint: MetricsPage) -> Option<Bytes> {
        self.pages.get(endpoint).await
    }

    /// The Raft state of replicas without a known leader, one per line.
    pub async fn replicas(&self) -> String {
        debug::replicas(&self.core).await
    }
}
