//! The identity that this broker reports to peers, and what it knows about peers that are not in
//! the metadata yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use timberline_consensus::{ConfigEntry, NodeId};
use timberline_peer::PeerInfo;
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::partition::{is_node_of, metadata_node};
use timberline_runtime::sync::{Mutex, RwLock};
use timberline_state::metadata::table::Boot;
use timberline_storage::RaftLog;
use tokio::sync::watch;
use uuid::Uuid;

/// Maximum number of remembered callers. One that responds is enough to join its cluster.
const CALLERS_MAX: usize = 16;

/// A broker's identity, before and after it joins a cluster.
pub struct Identity {
    /// The reported identity. The cluster ID is added once known.
    identity: pb::PeerIdentity,
    /// Identifies the current broker start (boot) on this data directory.
    boot: Boot,
    /// The Raft ID of this broker's metadata replica.
    metadata_node: AtomicU64,
    topology: Arc<Topology>,
    own_cluster: RwLock<Option<OwnCluster>>,
    /// Whether the data directory has belonged to a cluster. `None` until the directory has been
    /// read.
    history: watch::Sender<Option<DirectoryHistory>>,
    /// Whether a peer does not know this broker, or has a different data directory registered under
    /// its ID.
    is_replaced: AtomicBool,
    /// Whether this broker and its data directory were registered in the metadata at startup.
    was_registered: AtomicBool,
    /// The metadata log. Its entries may be committed before this broker learns that they are.
    metadata: OnceLock<Arc<RaftLog>>,
    /// Brokers that bootstrapped with this one or admitted it, trusted until the metadata lists
    /// them.
    trusted: RwLock<BTreeMap<i32, pb::PeerIdentity>>,
    /// Addresses advertised on inbound connections and not processed yet.
    advertised: Mutex<BTreeMap<i32, PeerInfo>>,
    /// The configured seed addresses through which brokers have reached this broker.
    own_seeds: Mutex<BTreeSet<String>>,
    /// Peer addresses of brokers that called this one as a member or seed of their cluster before it
    /// had a cluster itself.
    callers: Mutex<BTreeSet<String>>,
    /// Peer addresses of brokers with the same seeds that called this one while neither had a cluster.
    newcomers: Mutex<BTreeSet<String>>,
}

/// The cluster that this broker belongs to.
#[derive(Clone, Debug)]
pub struct OwnCluster {
    pub cluster_id: String,
    /// The bootstrap entry. Empty if the broker joined later.
    pub bootstrap_entry: bytes::Bytes,
}

/// Whether a data directory has belonged to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryHistory {
    /// The directory is new.
    New,
    /// The directory belongs to a known cluster.
    Known,
    /// The directory belonged to a cluster, but the cluster cannot be identified because of damage.
    Hidden,
}

impl Identity {
    pub fn new(
        identity: pb::PeerIdentity,
        directory: Uuid,
        boot: Boot,
        topology: Arc<Topology>,
    ) -> Arc<Identity> {
        Arc::new(Identity {
            identity,
            boot,
            metadata_node: AtomicU64::new(metadata_node(directory)),
            topology,
            own_cluster: RwLock::default(),
            history: watch::Sender::new(None),
            is_replaced: AtomicBool::new(false),
            was_registered: AtomicBool::new(false),
            metadata: OnceLock::new(),
            trusted: RwLock::default(),
            advertised: Mutex::default(),
            own_seeds: Mutex::default(),
            callers: Mutex::default(),
            newcomers: Mutex::default(),
        })
    }

    pub fn set_metadata(&self, log: &Arc<RaftLog>) {
        let _ = self.metadata.set(Arc::clone(log));
    }

    /// The Raft ID of this broker's metadata replica.
    pub fn metadata_node(&self) -> NodeId {
        self.metadata_node.load(Ordering::Acquire)
    }

    /// Sets the node ID of the local metadata replica, once it is known from the log.
    pub fn set_metadata_node(&self, node: NodeId) {
        self.metadata_node.store(node, Ordering::Release);
    }

    /// Whether the given broker's replica is a member of the metadata group. Just after startup,
    /// this may be the only information available.
    pub fn is_member(&self, broker: i32, directory: Uuid) -> bool {
        let Some(log) = self.metadata.get() else {
            return false;
        };
        let (_, payload) = log.last_membership();
        let members = ConfigEntry::decode(&payload).map(|entry| entry.result.members());
        members.is_ok_and(|members| {
            let mut members = members.iter().filter(|member| member.broker == broker);
            members.any(|member| is_node_of(directory, member.node))
        })
    }

    pub fn set_own_cluster(&self, found: OwnCluster) {
        if let Some(peers) = self.topology.peers() {
            peers.set_cluster(&found.cluster_id);
        }
        *self.own_cluster.write() = Some(found);
    }

    /// Records, once, whether the directory has belonged to a cluster. For a known cluster, call
    /// [`Identity::set_own_cluster`] first.
    pub fn set_history(&self, past: DirectoryHistory) {
        self.history.send_replace(Some(past));
    }

    /// Waits until it is known whether the directory has belonged to a cluster. Reporting "no
    /// cluster" earlier could let other seeds bootstrap a new cluster.
    pub async fn history(&self) -> DirectoryHistory {
        let mut past = self.history.subscribe();
        let known = past.wait_for(Option::is_some).await;
        // The sender lives as long as `self`.
        known
            .ok()
            .and_then(|past| *past)
            .unwrap_or(DirectoryHistory::Hidden)
    }

    /// Records a peer's report of whether it recognizes this broker and its data directory.
    pub fn set_replaced(&self, is_replaced: bool) {
        if self.is_replaced.swap(is_replaced, Ordering::Relaxed) != is_replaced {
            self.topology.changed();
        }
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    pub fn set_was_registered(&self, was_registered: bool) {
        self.was_registered.store(was_registered, Ordering::Relaxed);
    }

    /// Whether this broker and its data directory were registered in the metadata at startup. If
    /// its ID is later missing from the metadata, the broker has been removed.
    pub fn was_registered(&self) -> bool {
        self.was_registered.load(Ordering::Relaxed)
    }

    pub(crate) fn trust(&self, identity: &pb::PeerIdentity) {
        let mut trusted = self.trusted.write();
        trusted.insert(identity.broker_id, identity.clone());
    }

    /// Removes the brokers that the metadata lists from the provisionally trusted set. From then
    /// on, only the metadata determines whether they are members.
    pub(crate) fn prune_trusted(&self, known: impl Fn(i32) -> bool) {
        self.trusted.write().retain(|broker, _| !known(*broker));
    }

    /// Brokers that are admitted although the metadata may not list them yet.
    pub(crate) fn trusted(&self) -> Vec<pb::PeerIdentity> {
        self.trusted.read().values().cloned().collect()
    }

    /// Takes the addresses that peers have advertised since the last call.
    pub(crate) fn take_advertised(&self) -> BTreeMap<i32, PeerInfo> {
        std::mem::take(&mut *self.advertised.lock())
    }

    /// Identifies the current broker start (boot) on this data directory.
    pub fn boot(&self) -> Boot {
        self.boot
    }

    /// Whether to report the boot number. Only peers can check it.
    pub fn reports_boot(&self) -> bool {
        self.topology.peers().is_some()
    }

    /// Like [`Identity::identity`], without the boot number. The registered boot number must not be
    /// overwritten before it has been checked, because the check detects an outdated copy of the
    /// data directory.
    pub fn without_boot(&self) -> pb::PeerIdentity {
        pb::PeerIdentity {
            boot: 0,
            boot_id: 0,
            ..self.identity()
        }
    }

    pub fn identity(&self) -> pb::PeerIdentity {
        let found = self.own_cluster.read();
        let boot = match self.reports_boot() {
            true => self.boot,
            false => Boot::default(),
        };
        pb::PeerIdentity {
            boot: boot.number,
            boot_id: boot.id,
            cluster_id: found
                .as_ref()
                .map(|found| found.cluster_id.clone())
                .unwrap_or_default(),
            ..self.identity.clone()
        }
    }

    /// The cluster that this broker belongs to, once it has one.
    pub fn own_cluster(&self) -> Option<OwnCluster> {
        self.own_cluster.read().clone()
    }

    /// The metadata log, once it is open.
    pub fn metadata(&self) -> Option<&Arc<RaftLog>> {
        self.metadata.get()
    }

    /// Records the address advertised on an inbound connection.
    pub fn record_address(&self, broker: i32, info: PeerInfo) {
        self.advertised.lock().insert(broker, info);
        self.topology.changed();
    }

    /// Records that a peer reached this broker through a seed address.
    pub fn record_own_seed(&self, seed: String) {
        if self.identity.seeds.contains(&seed) {
            self.own_seeds.lock().insert(seed);
        }
    }

    /// Records that a broker of an existing cluster has called this one, if that suggests that this
    /// broker has lost its data directory. `seeds` are the caller's, or empty if they are unknown.
    ///
    /// Several seeds with another list are a different cluster that reuses the address.
    pub fn record_caller(&self, address: &str, seeds: &[String]) {
        let own = &self.identity.seeds;
        let is_related = own.len() == 1 || own.iter().all(|seed| seeds.contains(seed));
        if is_related && !address.is_empty() && self.own_cluster.read().is_none() {
            let mut callers = self.callers.lock();
            if callers.len() < CALLERS_MAX {
                callers.insert(address.to_owned());
            }
        }
    }

    /// The addresses of [`Identity::record_caller`].
    pub(crate) fn callers(&self) -> Vec<String> {
        self.callers.lock().iter().cloned().collect()
    }

    /// Records a call from a broker without a cluster.
    pub fn record_newcomer(&self, caller: &pb::PeerIdentity) {
        let seeds = |identity: &pb::PeerIdentity| BTreeSet::from_iter(identity.seeds.clone());
        let mut newcomers = self.newcomers.lock();
        if caller.directory_id != self.identity.directory_id
            && seeds(caller) == seeds(&self.identity)
            && newcomers.len() < CALLERS_MAX
        {
            newcomers.insert(caller.peer_address.clone());
        }
    }

    /// The addresses of [`Identity::record_newcomer`].
    pub(crate) fn newcomers(&self) -> Vec<String> {
        self.newcomers.lock().iter().cloned().collect()
    }

    /// Whether a seed is known to be this broker.
    pub(crate) fn is_own_seed(&self, seed: &str) -> bool {
        self.own_seeds.lock().contains(seed)
    }

    /// The directory ID of a broker that may connect even if it is not in the metadata yet.
    pub fn trusted_directory(&self, broker: i32) -> Option<Uuid> {
        let trusted = self.trusted.read();
        let trusted = trusted.get(&broker)?;
        Uuid::from_slice(&trusted.directory_id).ok()
    }
}
