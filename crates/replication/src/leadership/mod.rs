//! This broker's view of partition leaders, live brokers and in-sync replicas. None of it is in the
//! metadata log.
//!
//! `freshness` tracks whether the local metadata is current, `connections` tracks which brokers are
//! connected, `disks` tracks whose disks have failed, and `gossip` sends this state to peers.
//! `space` holds what is known of free space, and `stability` counts this broker's lost leaderships.
//!
//! **Invariants.** Of two claims to a partition's leadership, the higher term wins. This state is
//! never persisted.

mod connections;
mod disks;
mod freshness;
mod gossip;
pub mod space;
mod stability;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use timberline_base::events::{Events, Kind};
use timberline_consensus::Envelope;
use timberline_peer::Peers;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal_topics::is_backed_up;
use timberline_proto::{detail, internal as pb};
use timberline_replica::SendCapacity;
use timberline_runtime::sync::{Mutex, RwLock};
use timberline_state::metadata::leadership::Leadership;
use timberline_state::metadata::role;
use timberline_state::metadata::table::{self, Boot, Broker, id_bytes};
use tokio::sync::watch;
use uuid::Uuid;

use self::connections::Connections;
use crate::partition::{Directory, LeaderState, LocalReader, METADATA, Partition};

pub use self::freshness::Confirmed;
pub(crate) use self::freshness::MetadataFreshness;

/// Retry delay for clients while there is no leader. Shorter than an election.
const RETRY_WITHOUT_LEADER: Duration = Duration::from_millis(20);

/// A claim to a partition's leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Claim {
    term: u64,
    /// The leader, or `None` if no leader is known for the term.
    broker: Option<i32>,
    in_sync: Vec<i32>,
    /// The last term in which this broker was the leader. Set only while no later leader is known.
    led_in: Option<u64>,
}

/// A partition, and the callers that are notified if its leadership is confirmed.
type PendingCheck = (Arc<Partition>, Vec<tokio::sync::oneshot::Sender<()>>);

/// This broker's view of the cluster.
pub struct Topology {
    me: i32,
    /// The registered brokers.
    brokers: ArcSwap<BTreeMap<i32, Broker>>,
    /// The cluster's role, as the shards see it.
    pub role: ArcSwap<pb::ClusterRole>,
    /// Whether this broker has evidence that no failover happened while its cluster was down.
    pub is_role_confirmed: AtomicBool,
    /// Broker starts recorded in metadata entries that were not known to be committed at startup.
    uncommitted_boots: OnceLock<BTreeMap<i32, (Uuid, Boot)>>,
    claims: RwLock<HashMap<(Uuid, i32), Claim>>,
    /// Incremented whenever a leadership claim or a broker changes.
    changes: watch::Sender<u64>,
    connections: RwLock<Connections>,
    /// When [`Topology::run_gossip`] first noticed that no controller is known.
    controller_missed_at: Mutex<Option<Instant>>,
    /// The connections to other brokers. `None` for a standalone broker.
    peers: Option<Peers>,
    directory: Arc<Directory>,
    /// The local metadata replica. It is permanently marked as having a reader, so that the
    /// metadata leader reports commits immediately.
    metadata: OnceLock<(Arc<Partition>, LocalReader)>,
    events: Arc<Events>,
    freshness: MetadataFreshness,
    /// The checks of leadership that have not begun.
    pub(super) pending_checks: Mutex<BTreeMap<timberline_storage::ReplicaId, PendingCheck>>,
    disks: disks::Disks,
    pub space: space::Space,
    pub stability: Mutex<stability::Stability>,
    /// The broker is stopping and accepts no new leadership.
    leaving: AtomicBool,
    /// The peers that have reported that they are stopping.
    stopping: Mutex<BTreeSet<i32>>,
}

impl Topology {
    pub fn new(me: i32, peers: Option<Peers>, directory: Arc<Directory>) -> Arc<Topology> {
        Arc::new(Topology {
            me,
            brokers: ArcSwap::default(),
            uncommitted_boots: OnceLock::new(),
            pending_checks: Mutex::default(),
            role: ArcSwap::default(),
            is_role_confirmed: AtomicBool::new(false),
            claims: RwLock::default(),
            changes: watch::Sender::new(0),
            connections: RwLock::new(Connections::new(me)),
            controller_missed_at: Mutex::new(None),
            peers,
            directory,
            metadata: OnceLock::new(),
            events: Arc::default(),
            freshness: MetadataFreshness::default(),
            disks: disks::Disks::default(),
            space: space::Space::default(),
            stability: Mutex::default(),
            leaving: AtomicBool::new(false),
            stopping: Mutex::default(),
        })
    }

    /// Stops accepting leadership because the broker is stopping.
    pub fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.report_connected();
    }

    pub fn set_stopping(&self, peer: i32, is_stopping: bool) {
        let mut stopping = self.stopping.lock();
        match is_stopping {
            true => stopping.insert(peer),
            false => stopping.remove(&peer),
        };
    }

    /// Whether a peer has reported that it is shutting down.
    pub fn is_stopping(&self, peer: i32) -> bool {
        self.stopping.lock().contains(&peer)
    }

    /// Whether this broker is shutting down.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Tracks when the local metadata was last confirmed to be current.
    pub fn freshness(&self) -> &MetadataFreshness {
        &self.freshness
    }

    /// Recent events.
    pub fn events(&self) -> &Arc<Events> {
        &self.events
    }

    /// A topic's name, or its ID if this broker does not know the name yet.
    pub fn topic_name(&self, topic: Uuid) -> String {
        let known = self.directory.by_id(topic);
        known.map_or_else(|| topic.to_string(), |known| known.name.clone())
    }

    /// Whether the cluster's role forbids new records in a topic.
    pub(crate) fn is_read_only(&self, topic: Uuid) -> bool {
        !(self.is_primary() && self.is_role_certain()) && is_backed_up(&self.topic_name(topic))
    }

    pub fn is_role_certain(&self) -> bool {
        self.role.load().peer.is_none() || self.is_role_confirmed.load(Ordering::Relaxed)
    }

    pub fn mode(&self) -> role::Mode {
        role::mode(&self.role.load())
    }

    /// Whether the cluster accepts writes.
    pub fn is_primary(&self) -> bool {
        self.mode().accepts_writes()
    }

    /// Sets the local metadata replica.
    pub fn set_metadata(&self, partition: &Arc<Partition>) {
        let _ = self
            .metadata
            .set((Arc::clone(partition), partition.register_local_reader()));
    }

    /// The local metadata replica, once it is set.
    pub fn metadata_partition(&self) -> Option<&Arc<Partition>> {
        self.metadata.get().map(|(partition, _)| partition)
    }

    /// The metadata group's leader, as known to the local replica.
    pub fn metadata_leadership(&self) -> LeaderState {
        self.metadata
            .get()
            .map(|(partition, _)| partition.leader_state())
            .unwrap_or_default()
    }

    pub fn me(&self) -> i32 {
        self.me
    }

    pub fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    /// The brokers registered in the metadata.
    pub fn brokers(&self) -> Arc<BTreeMap<i32, Broker>> {
        self.brokers.load_full()
    }

    /// Sets the registered brokers. Called by the metadata backend.
    pub(crate) fn set_brokers(&self, brokers: &BTreeMap<i32, Broker>) {
        if **self.brokers.load() != *brokers {
            self.brokers.store(Arc::new(brokers.clone()));
            self.changed();
        }
    }

    /// Stores the recorded broker starts that are used to detect rolled-back data directories until
    /// the metadata is current. Called once.
    pub(crate) fn set_uncommitted_boots(&self, starts: BTreeMap<i32, (Uuid, Boot)>) {
        let _ = self.uncommitted_boots.set(starts);
    }

    /// Checks that a peer's current start (boot) is a valid successor of the starts known for its
    /// data directory.
    ///
    /// # Errors
    /// `DIRECTORY_IS_OLDER`.
    pub fn check_boot(&self, broker: i32, directory: Uuid, start: Boot) -> Result<(), ApiError> {
        let brokers = self.brokers();
        let known = brokers
            .get(&broker)
            .map(|entry| (entry.directory, entry.boot));
        let later = self
            .uncommitted_boots
            .get()
            .and_then(|all| all.get(&broker));
        for (_, boot) in known
            .iter()
            .chain(later)
            .filter(|entry| entry.0 == directory)
        {
            start.check(*boot)?;
        }
        Ok(())
    }

    /// Subscribes to leader and broker changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Records that a peer's priority connection opened or closed.
    pub fn set_live(&self, broker: i32, is_live: bool) {
        let changed = self
            .connections
            .write()
            .set(broker, is_live, Instant::now());
        self.report_connected();
        if changed {
            self.events.record(match is_live {
                true => Kind::BrokerUp { broker },
                false => Kind::BrokerDown { broker },
            });
            self.changed();
        }
    }

    /// Records which brokers a peer is connected to.
    pub fn record_connected(&self, from: i32, brokers: BTreeSet<i32>) {
        let now = Instant::now();
        if self.connections.write().record_report(from, brokers, now) {
            self.changed();
        }
    }

    /// Sends Raft messages on the priority connection.
    pub fn send(&self, broker: i32, messages: Vec<Envelope>) {
        if let Some(peers) = &self.peers {
            peers.send(broker, messages);
        }
    }

    /// Sends as many of a shard's entries as fit in the send queue. The `entries` callback returns
    /// the entries and whether more remain. If more remain, the shard is notified when the queue
    /// has space.
    pub(crate) fn send_entries(
        &self,
        broker: i32,
        shard: u16,
        entries: impl FnOnce(SendCapacity) -> (Vec<Envelope>, bool),
    ) {
        let Some(peers) = &self.peers else {
            return;
        };
        let (entries, has_more) = entries(peers.send_capacity(broker, shard));
        if !entries.is_empty() {
            peers.send_entries(broker, shard, entries);
        }
        if has_more {
            peers.request_capacity(broker, shard);
        }
    }

    /// Records a local shard's heartbeat.
    pub(crate) fn shard_heartbeat(&self, shard: u16) {
        if let Some(peers) = &self.peers {
            peers.shard_heartbeat(shard);
        }
    }

    /// Records a local replica's view of its leader. Returns the update for peers if this broker
    /// leads or has stepped down.
    pub(crate) fn record_leadership(
        &self,
        partition: &Partition,
        lead: LeaderState,
    ) -> Option<pb::Leadership> {
        let topic_partition = (partition.topic, partition.number);
        let led_in = self.claim(topic_partition, lead.term, lead.leader, partition.in_sync());
        let term = led_in.or(lead.is_local.then_some(lead.term))?;
        Some(pb::Leadership {
            stepped_down: led_in.is_some(),
            ..leadership(topic_partition, term, self.me, partition.in_sync())
        })
    }

    /// Records a leadership claim. If the claim makes this broker step down, returns the term in
    /// which this broker was the leader.
    fn claim(
        &self,
        topic_partition: (Uuid, i32),
        term: u64,
        broker: Option<i32>,
        in_sync: Vec<i32>,
    ) -> Option<u64> {
        let has_in_sync = !in_sync.is_empty();
        let mut claim = Claim {
            term,
            broker,
            // The in-sync set always includes the leader.
            in_sync: if has_in_sync {
                in_sync
            } else {
                broker.into_iter().collect()
            },
            led_in: None,
        };
        let mut led_in = None;
        {
            let mut claims = self.claims.write();
            match claims.get_mut(&topic_partition) {
                Some(known) if known.term > term => return None,
                // Within a term, an unknown leader does not replace a known one, unless this broker
                // has stepped down.
                Some(known)
                    if known.term == term && broker.is_none() && known.broker != Some(self.me) =>
                {
                    return None;
                }
                // Only the leader knows the in-sync set, so a follower's view must not overwrite
                // it.
                Some(known) if known.term == term && known.broker == broker && !has_in_sync => {
                    return None;
                }
                Some(known) => {
                    // Keep the last in-sync set, which unclean recovery needs when there is no
                    // leader.
                    if broker.is_none() {
                        claim.in_sync.clone_from(&known.in_sync);
                        led_in = (known.broker == Some(self.me)).then_some(known.term);
                        claim.led_in = led_in.or(known.led_in);
                    }
                    if *known == claim {
                        return None;
                    }
                    *known = claim;
                }
                None => {
                    claims.insert(topic_partition, claim);
                }
            }
        }
        self.changed();
        led_in
    }

    /// Records that a peer stepped down in this term. Claims from later terms remain.
    fn record_step_down(&self, topic_partition: (Uuid, i32), term: u64, broker: i32) {
        {
            let mut claims = self.claims.write();
            let known = claims.get_mut(&topic_partition);
            let Some(known) =
                known.filter(|entry| entry.broker == Some(broker) && entry.term <= term)
            else {
                return;
            };
            known.broker = None;
        }
        self.changed();
    }

    /// Applies a peer's leadership claims and relays them to brokers that are disconnected from
    /// that peer.
    pub fn receive_claims(&self, from: i32, leaderships: Vec<pb::Leadership>) {
        let cut_off = self
            .connections
            .read()
            .disconnected_from(from, Instant::now());
        if let (Some(peers), false) = (&self.peers, cut_off.is_empty()) {
            let sender_claims = leaderships.iter().filter(|entry| entry.broker_id == from);
            let sender_claims: Vec<pb::Leadership> = sender_claims.cloned().collect();
            for broker in cut_off.into_iter().filter(|id| *id != self.me) {
                peers.gossip(broker, sender_claims.clone());
            }
        }
        for reported in leaderships {
            if let Ok(topic) = Uuid::from_slice(&reported.topic_id) {
                let topic_partition = (topic, reported.partition);
                match reported.stepped_down {
                    true => {
                        self.record_step_down(topic_partition, reported.term, reported.broker_id)
                    }
                    false => {
                        self.claim(
                            topic_partition,
                            reported.term,
                            Some(reported.broker_id),
                            reported.in_sync,
                        );
                    }
                }
            }
        }
    }

    /// How long this broker has been without a known controller.
    pub fn without_controller_for(&self) -> Option<Duration> {
        let missed = *self.controller_missed_at.lock();
        missed.map(|at| at.elapsed())
    }

    /// The term and in-sync set of the partition's highest-term leadership claim, whether or not
    /// that leader is live.
    pub fn last_claim(&self, topic: Uuid, number: i32) -> (u64, Vec<i32>) {
        let claims = self.claims.read();
        let claim = claims.get(&(topic, number));
        claim.map_or((0, Vec::new()), |claim| (claim.term, claim.in_sync.clone()))
    }

    /// Removes the leadership claims of a deleted topic.
    pub(crate) fn remove_topic(&self, topic: Uuid) {
        self.claims.write().retain(|(id, _), _| *id != topic);
    }

    /// Builds a `NOT_LEADER` error with a leader hint, or `NO_LEADER`. `leader_state` is the local
    /// replica's leadership state, if there is a local replica.
    pub fn not_leader(&self, topic: Uuid, number: i32, lead: Option<LeaderState>) -> ApiError {
        let reported = self.claims.read().get(&(topic, number)).cloned();
        let local = lead.map(|lead| (lead.term, lead.leader));
        let reported = reported.map(|claim| (claim.term, claim.broker));
        let best = local.into_iter().chain(reported).max();
        let (term, leader) = best.unwrap_or_default();
        // Never redirect a client to a dead broker.
        let is_live_peer = |leader: &i32| *leader != self.me && self.is_live(*leader);
        let Some(leader) = leader.filter(is_live_peer) else {
            return ApiError::new(
                Reason::NoLeader,
                format!("no leader is known for partition {number} at the moment"),
            )
            .with_detail(detail::LEADER_EPOCH, term)
            .with_retry_after(RETRY_WITHOUT_LEADER);
        };
        let mut error = ApiError::new(
            Reason::NotLeader,
            format!("partition {number} is led by broker {leader}"),
        )
        .with_detail(detail::LEADER_ID, leader)
        .with_detail(detail::LEADER_EPOCH, term);
        if let Some(broker) = self.brokers.load().get(&leader) {
            error = error.with("leader_address", &broker.grpc);
        }
        error
    }

    /// # Errors
    /// `UNKNOWN_TOPIC`, `NOT_LEADER` or `NO_LEADER`, unless this broker leads the partition.
    pub fn check_leads(&self, partition: &Partition) -> Result<(), ApiError> {
        partition.check_open()?;
        let lead = partition.leader_state();
        match lead.is_local && !self.is_withdrawn() {
            true => Ok(()),
            false => Err(self.not_leader(partition.topic, partition.number, Some(lead))),
        }
    }

    /// Whether a live leader reports this broker's replica as in sync.
    pub fn is_local_replica_in_sync(&self, partition: &Partition) -> bool {
        let claims = self.claims.read();
        let claim = claims.get(&(partition.topic, partition.number));
        claim.is_some_and(|claim| {
            claim.broker.is_some_and(|leader| self.is_live(leader))
                && claim.in_sync.contains(&self.me)
        })
    }

    pub fn hosted(&self, topic: Uuid, number: i32) -> Option<Arc<Partition>> {
        if (topic, number) == METADATA {
            return self
                .metadata
                .get()
                .map(|(partition, _)| Arc::clone(partition));
        }
        self.directory.by_id(topic)?.local_partition(number)
    }
}

/// Builds the wire form of a leadership claim.
pub fn leadership(
    topic_partition: (Uuid, i32),
    term: u64,
    broker: i32,
    in_sync: Vec<i32>,
) -> pb::Leadership {
    pb::Leadership {
        topic_id: id_bytes(topic_partition.0),
        partition: topic_partition.1,
        term,
        broker_id: broker,
        in_sync,
        stepped_down: false,
    }
}

/// The queries that planning needs ([`Leadership`]).
impl Topology {
    /// Term and broker ID of the highest-term known leader, or `None` if no leader is currently
    /// known.
    pub fn leader_of(&self, topic: Uuid, partition: i32) -> Option<(u64, i32)> {
        let claims = self.claims.read();
        let claim = claims.get(&(topic, partition))?;
        // A leadership claim is kept after its broker fails, but a failed broker does not count as
        // the leader.
        let broker = claim.broker.filter(|id| self.is_live(*id))?;
        Some((claim.term, broker))
    }

    /// The broker that has last claimed a partition, even if this one no longer reaches it.
    pub fn last_leader_of(&self, topic: Uuid, partition: i32) -> Option<i32> {
        self.claims.read().get(&(topic, partition))?.broker
    }

    /// Brokers with an in-sync replica, including the leader. Empty if there is no leader.
    pub fn in_sync(&self, topic: Uuid, partition: i32) -> Vec<i32> {
        let claims = self.claims.read();
        claims
            .get(&(topic, partition))
            .filter(|claim| claim.broker.is_some())
            .map_or_else(Vec::new, |claim| claim.in_sync.clone())
    }

    /// Like [`Topology::in_sync`], limited to intact replicas in the metadata, because a leader learns
    /// of a removal or a lost disk later. Without a leader, dead brokers are also excluded.
    pub fn in_sync_of(&self, topic: Uuid, number: i32, partition: &table::Partition) -> Vec<i32> {
        let mut brokers = self.in_sync(topic, number);
        brokers.retain(|broker| partition.all().any(|entry| entry.broker == *broker));
        // The list names brokers, so it cannot distinguish a lost replica from its replacement.
        let is_lost = |id: i32| partition.all().any(|one| one.broker == id && one.lost);
        match self.leader_of(topic, number) {
            // The leader of an idle partition does not notice that a follower's disk has failed.
            Some((_, leader)) => {
                brokers.retain(|id| *id == leader || !is_lost(*id) && !self.has_disk_failed(*id));
            }
            None => brokers.retain(|id| !is_lost(*id) && self.is_live(*id)),
        }
        brokers
    }

    /// Live brokers: this one, its connected peers, and those connected only to other peers.
    pub fn live_brokers(&self) -> BTreeSet<i32> {
        self.connections.read().live().clone()
    }

    /// Whether a broker is live.
    pub fn is_live(&self, broker: i32) -> bool {
        self.connections.read().live().contains(&broker)
    }

    /// The brokers that this broker is connected to, including itself.
    pub fn connected_brokers(&self) -> BTreeSet<i32> {
        self.connections.read().connected().clone()
    }

    /// Pairs of live brokers that are disconnected from each other.
    pub fn disconnected_pairs(&self) -> Vec<(i32, i32)> {
        self.connections
            .read()
            .disconnected_pairs(Instant::now())
            .collect()
    }

    /// Returns a broker that has an in-sync metadata replica and more connections than this broker.
    /// Brokers that the controller cannot reach receive no metadata changes.
    pub fn better_controller(&self) -> Option<i32> {
        let in_sync = self.in_sync(METADATA.0, METADATA.1);
        self.connections.read().best_connected(&in_sync)
    }

    /// The broker that leads the metadata, if it is known.
    pub fn controller(&self) -> Option<i32> {
        self.leader_of(METADATA.0, METADATA.1)
            .map(|(_, broker)| broker)
    }
}

impl Leadership for Topology {
    fn leader_of(&self, topic: Uuid, partition: i32) -> Option<(u64, i32)> {
        Topology::leader_of(self, topic, partition)
    }

    fn in_sync(&self, topic: Uuid, partition: i32) -> Vec<i32> {
        Topology::in_sync(self, topic, partition)
    }

    fn live_brokers(&self) -> BTreeSet<i32> {
        Topology::live_brokers(self)
    }

    fn controller(&self) -> Option<i32> {
        Topology::controller(self)
    }
}
