//! One running broker: what it consists of, and the ways in.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::config::BrokerConfig;
use crate::coordinators::Coordinators;
use crate::core::Core;
use crate::debug;
use crate::lifecycle::Lifecycle;
use crate::pages::{Pages, Which};
use crate::transactions::Transactions;

/// What `/readyz` and the log say then.
pub const DISK_IS_FULL: &str = "the disk is full: new records are rejected until there is space; consuming and deleting topics still work";

/// See the module.
pub struct Node {
    pub(crate) core: Arc<Core>,
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) pages: Arc<Pages>,
}

impl Node {
    pub(crate) fn new(core: Arc<Core>) -> Arc<Node> {
        let coordinators = Coordinators::new(&core);
        let transactions = Transactions::new(&core, &coordinators);
        Arc::new(Node {
            pages: Pages::new(&coordinators, &transactions),
            transactions,
            coordinators,
            core,
        })
    }

    /// What it was told.
    pub fn config(&self) -> &BrokerConfig {
        &self.core.config
    }

    /// Where it stands between start and stop.
    pub fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.core.lifecycle
    }

    /// Whether other brokers answer it, and none of them has connected to it for a while.
    pub fn is_unreached(&self) -> bool {
        self.core.is_unreached.load(Ordering::Relaxed)
    }

    /// HOST:PORT that clients are told.
    pub fn grpc_address(&self) -> &str {
        &self.core.grpc_address
    }

    /// The cluster's id; empty before the metadata has it.
    pub fn cluster_id(&self) -> String {
        let table = self.core.metadata.table();
        let cluster = table.cluster();
        cluster
            .map(|cluster| cluster.id.clone())
            .unwrap_or_default()
    }

    /// Why it is not ready, if it is not.
    pub fn not_ready(&self) -> Option<String> {
        self.core.not_ready()
    }

    /// Whether new records are refused for want of space ([`DISK_IS_FULL`]).
    pub fn is_full(&self) -> bool {
        self.core.store.is_full()
    }

    /// A page of metrics that was begun after this call was. `None`: the broker stops.
    pub async fn page(&self, which: Which) -> Option<Bytes> {
        self.pages.get(which).await
    }

    /// How the replicas stand whose partitions have no leader that is known here, a line each.
    pub async fn replicas(&self) -> String {
        debug::replicas(&self.core).await
    }
}
