//! What this broker says of itself to others, and what it learned of them before the metadata has them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use timberline_consensus::{ConfigEntry, NodeId};
use timberline_proto::internal as pb;
use timberline_storage::Log;
use tokio::sync::watch;
use uuid::Uuid;

use crate::leadership::Cluster;
use crate::partition::{is_node_of, metadata_node};
use crate::peer::{KNOWS_BOOTS, PeerInfo, Peers};
use timberline_state::metadata::table::Boot;

/// What a broker that takes part in a cluster is made of, before and after it has one.
pub(crate) struct Identity {
    /// What it says of itself; its cluster is filled in when it has one.
    identity: pb::PeerIdentity,
    /// This start of the data directory.
    boot: Boot,
    /// This broker's replica of the metadata group.
    metadata_node: AtomicU64,
    cluster: Arc<Cluster>,
    found: RwLock<Option<OwnCluster>>,
    /// Whether it is known what the data directory tells of a cluster; `None`: not yet.
    past: watch::Sender<Option<Past>>,
    /// Another broker does not know this one, or knows another data directory under its id.
    is_replaced: AtomicBool,
    /// The metadata had this broker with its data directory when it started.
    was_registered: AtomicBool,
    /// The metadata log. What it has may be committed although this broker does not know it yet.
    metadata: OnceLock<Arc<Log>>,
    /// Brokers that founded with us or let us in, as they said who they are; it counts until the metadata has them.
    trusted: RwLock<BTreeMap<i32, pb::PeerIdentity>>,
    /// Where brokers that dialed this one said that they listen, until somebody looks.
    told: Mutex<BTreeMap<i32, PeerInfo>>,
    /// Those of its seeds by which brokers have reached this one.
    own_seeds: Mutex<BTreeSet<String>>,
}

/// The cluster that this broker belongs to.
#[derive(Clone, Debug)]
pub(crate) struct OwnCluster {
    pub(crate) cluster_id: String,
    /// The founding entry; empty for who joined later.
    pub(crate) founding: bytes::Bytes,
}

/// What a data directory tells of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Past {
    /// It has none: it is new.
    New,
    /// It has one.
    Known,
    /// It had one, and damage hides which.
    Hidden,
}

impl Identity {
    pub(crate) fn new(
        identity: pb::PeerIdentity,
        directory: Uuid,
        boot: Boot,
        cluster: Arc<Cluster>,
    ) -> Arc<Identity> {
        Arc::new(Identity {
            identity,
            boot,
            metadata_node: AtomicU64::new(metadata_node(directory)),
            cluster,
            found: RwLock::default(),
            past: watch::Sender::new(None),
            is_replaced: AtomicBool::new(false),
            was_registered: AtomicBool::new(false),
            metadata: OnceLock::new(),
            trusted: RwLock::default(),
            told: Mutex::default(),
            own_seeds: Mutex::default(),
        })
    }

    pub(crate) fn set_metadata(&self, log: &Arc<Log>) {
        let _ = self.metadata.set(Arc::clone(log));
    }

    /// This broker's replica of the metadata group.
    pub(crate) fn metadata_node(&self) -> NodeId {
        self.metadata_node.load(Ordering::Acquire)
    }

    /// Names the replica of the metadata group, once its log says which it is.
    pub(crate) fn set_metadata_node(&self, node: NodeId) {
        self.metadata_node.store(node, Ordering::Release);
    }

    /// Whether the metadata group has this broker's replica: after a start that may be all that is known.
    pub(crate) fn is_member(&self, broker: i32, directory: Uuid) -> bool {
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

    pub(crate) fn set_found(&self, found: OwnCluster) {
        if let Some(peers) = self.cluster.peers() {
            peers.set_cluster(&found.cluster_id);
        }
        *self.found.write() = Some(found);
    }

    /// Says what the data directory tells, once; of a cluster that is known [`Identity::set_found`] comes before.
    pub(crate) fn set_past(&self, past: Past) {
        self.past.send_replace(Some(past));
    }

    /// What the data directory tells, as soon as it was read. Who says earlier that there is no cluster lets others found one.
    pub(crate) async fn past(&self) -> Past {
        let mut past = self.past.subscribe();
        let known = past.wait_for(Option::is_some).await;
        // Its sender lives as long as this.
        known.ok().and_then(|past| *past).unwrap_or(Past::Hidden)
    }

    /// Another broker has said whether it knows this one with its data directory.
    pub(crate) fn set_replaced(&self, is_replaced: bool) {
        if self.is_replaced.swap(is_replaced, Ordering::Relaxed) != is_replaced {
            self.cluster.changed();
        }
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    pub(crate) fn set_was_registered(&self, was_registered: bool) {
        self.was_registered.store(was_registered, Ordering::Relaxed);
    }

    /// Whether the metadata had this broker with its data directory when it started. If they have none of its number later, it was removed
    /// meanwhile.
    pub(crate) fn was_registered(&self) -> bool {
        self.was_registered.load(Ordering::Relaxed)
    }

    pub(crate) fn trust(&self, identity: &pb::PeerIdentity) {
        let mut trusted = self.trusted.write();
        trusted.insert(identity.broker_id, identity.clone());
    }

    /// The metadata have these brokers now: whether they are let in is told there, also when they are removed.
    pub(crate) fn leave_to_metadata(&self, known: impl Fn(i32) -> bool) {
        self.trusted.write().retain(|broker, _| !known(*broker));
    }

    /// Those who are let in although the metadata may not have them yet.
    pub(crate) fn trusted(&self) -> Vec<pb::PeerIdentity> {
        self.trusted.read().values().cloned().collect()
    }

    /// Where brokers said that they listen, since this was asked last.
    pub(crate) fn take_told(&self) -> BTreeMap<i32, PeerInfo> {
        std::mem::take(&mut *self.told.lock())
    }

    /// This start of the data directory.
    pub(crate) fn boot(&self) -> Boot {
        self.boot
    }

    /// Whether it says which start this is: a controller of an older version would never have that registered.
    pub(crate) fn tells_boot(&self) -> bool {
        let versions = self.cluster.peers().map(Peers::versions);
        versions.is_some_and(|versions| versions.common >= KNOWS_BOOTS)
    }

    /// As [`Identity::identity`], before this start was compared with the last one that the metadata know: it must not take the place of that
    /// one, which tells an older copy of the directory.
    pub(crate) fn without_start(&self) -> pb::PeerIdentity {
        pb::PeerIdentity {
            boot: 0,
            boot_id: 0,
            ..self.identity()
        }
    }

    pub(crate) fn identity(&self) -> pb::PeerIdentity {
        let found = self.found.read();
        let boot = match self.tells_boot() {
            true => self.boot,
            false => Boot::default(),
        };
        pb::PeerIdentity {
            boot: boot.number,
            boot_id: boot.id,
            kafka: match self.cluster.knows_kafka() {
                true => self.identity.kafka.clone(),
                false => None,
            },
            cluster_id: found
                .as_ref()
                .map(|found| found.cluster_id.clone())
                .unwrap_or_default(),
            ..self.identity.clone()
        }
    }

    /// The cluster that this broker belongs to, once it has one.
    pub(crate) fn found(&self) -> Option<OwnCluster> {
        self.found.read().clone()
    }

    /// The metadata log, once it is open.
    pub(crate) fn metadata(&self) -> Option<&Arc<Log>> {
        self.metadata.get()
    }

    /// A broker that dialed this one says where it listens.
    pub(crate) fn tell(&self, broker: i32, info: PeerInfo) {
        self.told.lock().insert(broker, info);
        self.cluster.changed();
    }

    /// Another broker has dialed a seed, and reached this one.
    pub(crate) fn reached_as(&self, seed: String) {
        if self.identity.seeds.contains(&seed) {
            self.own_seeds.lock().insert(seed);
        }
    }

    /// Whether a seed is known to be this broker.
    pub(crate) fn is_reached_as(&self, seed: &str) -> bool {
        self.own_seeds.lock().contains(seed)
    }

    /// The directory of a broker that is let in although the metadata may not have it yet.
    pub(crate) fn trusted_directory(&self, broker: i32) -> Option<Uuid> {
        let trusted = self.trusted.read();
        let trusted = trusted.get(&broker)?;
        Uuid::from_slice(&trusted.directory_id).ok()
    }
}
