//! Who leads what, who lives, who is in sync: what this broker knows of the others, beside the metadata log.
//!
//! `currency` says whether the metadata here are current, `connections` which brokers are connected to which, `telling` what the others
//! hear of this one.
//!
//! **Invariants.** Of two claims about a partition's leader the higher term wins. Nothing here is ever written down.

mod connections;
mod currency;
mod telling;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use timberline_consensus::Envelope;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replica::Room;
use tokio::sync::watch;
use uuid::Uuid;

use self::connections::Connections;
pub(crate) use self::currency::{Confirmed, Currency};
use crate::events::{Events, Kind};
use crate::partition::{Directory, Lead, METADATA, Partition, ReadHere};
use crate::peer::{KNOWS_EPOCHS, KNOWS_KAFKA, KNOWS_UPGRADES, Peers};
use timberline_state::metadata::leadership::Leadership;
use timberline_state::metadata::table::{self, Boot, Broker, id_bytes};

/// What a client is told to wait while there is no leader: less than an election takes, it asks again.
const RETRY_WITHOUT_LEADER: Duration = Duration::from_millis(20);

/// A leader that was claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Claim {
    term: u64,
    /// `None`: the term has no leader that is known.
    broker: Option<i32>,
    in_sync: Vec<i32>,
    /// The last term in which this broker led, while nobody is known to do so since.
    led_in: Option<u64>,
}

/// What this broker knows of the others.
pub(crate) struct Cluster {
    me: i32,
    /// As the metadata has them.
    brokers: ArcSwap<BTreeMap<i32, Broker>>,
    /// Starts that the metadata log names behind what this broker knew to be committed when it started.
    later_starts: OnceLock<BTreeMap<i32, (Uuid, Boot)>>,
    claims: RwLock<HashMap<(Uuid, i32), Claim>>,
    /// Rung whenever a claim or a broker changes; counts up.
    changes: watch::Sender<u64>,
    connections: RwLock<Connections>,
    /// Since when no controller has been known, as [`Cluster::keep_telling`] found it.
    controller_missed_at: Mutex<Option<Instant>>,
    /// `None` for a broker that is a cluster of its own.
    peers: Option<Peers>,
    directory: Arc<Directory>,
    /// The metadata log's replica here. It is read all the time, so that its leader tells of commits at once.
    metadata: OnceLock<(Arc<Partition>, ReadHere)>,
    events: Arc<Events>,
    currency: Currency,
    /// This broker stops, and takes no lead over any more.
    leaving: AtomicBool,
}

impl Cluster {
    pub(crate) fn new(me: i32, peers: Option<Peers>, directory: Arc<Directory>) -> Arc<Cluster> {
        Arc::new(Cluster {
            me,
            brokers: ArcSwap::default(),
            later_starts: OnceLock::new(),
            claims: RwLock::default(),
            changes: watch::Sender::new(0),
            connections: RwLock::new(Connections::new(me)),
            controller_missed_at: Mutex::new(None),
            peers,
            directory,
            metadata: OnceLock::new(),
            events: Arc::default(),
            currency: Currency::default(),
            leaving: AtomicBool::new(false),
        })
    }

    /// From now on no lead is taken over here: this broker stops.
    pub(crate) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Whether this broker stops.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// When the metadata here were confirmed.
    pub(crate) fn currency(&self) -> &Currency {
        &self.currency
    }

    /// What this broker saw happen.
    pub(crate) fn events(&self) -> &Arc<Events> {
        &self.events
    }

    /// A topic's name; its id, if it has none here yet.
    pub(crate) fn topic_name(&self, topic: Uuid) -> String {
        let known = self.directory.by_id(topic);
        known.map_or_else(|| topic.to_string(), |known| known.name.clone())
    }

    /// Names the metadata log's replica.
    pub(crate) fn set_metadata(&self, partition: &Arc<Partition>) {
        let _ = self
            .metadata
            .set((Arc::clone(partition), partition.read_here()));
    }

    /// The metadata log's replica, once it is there.
    pub(crate) fn metadata_partition(&self) -> Option<&Arc<Partition>> {
        self.metadata.get().map(|(partition, _)| partition)
    }

    /// Who leads the metadata, as its replica here knows it.
    pub(crate) fn metadata_lead(&self) -> Lead {
        self.metadata
            .get()
            .map(|(partition, _)| partition.lead())
            .unwrap_or_default()
    }

    pub(crate) fn me(&self) -> i32 {
        self.me
    }

    pub(crate) fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    /// Whether all brokers that are connected know Kafka's protocol, and what it brings into the logs.
    pub(crate) fn knows_kafka(&self) -> bool {
        self.all_speak(KNOWS_KAFKA)
    }

    /// Whether they know groups with members of both protocols.
    pub(crate) fn knows_upgrades(&self) -> bool {
        self.all_speak(KNOWS_UPGRADES)
    }

    /// Whether they know transactions with epochs of their own.
    pub(crate) fn knows_epochs(&self) -> bool {
        self.all_speak(KNOWS_EPOCHS)
    }

    fn all_speak(&self, version: u32) -> bool {
        let peers = self.peers.as_ref();
        peers.is_none_or(|peers| peers.versions().common >= version)
    }

    /// The brokers as the metadata has them.
    pub(crate) fn brokers(&self) -> Arc<BTreeMap<i32, Broker>> {
        self.brokers.load_full()
    }

    /// Called by the metadata's backend.
    pub(crate) fn set_brokers(&self, brokers: &BTreeMap<i32, Broker>) {
        if **self.brokers.load() != *brokers {
            self.brokers.store(Arc::new(brokers.clone()));
            self.changed();
        }
    }

    /// Keeps what an older copy of a directory is told by, until the metadata are known. Once.
    pub(crate) fn set_later_starts(&self, starts: BTreeMap<i32, (Uuid, Boot)>) {
        let _ = self.later_starts.set(starts);
    }

    /// Whether a start of a broker's directory may follow those that are known here.
    ///
    /// # Errors
    /// `DIRECTORY_IS_OLDER`.
    pub(crate) fn check_start(
        &self,
        broker: i32,
        directory: Uuid,
        start: Boot,
    ) -> Result<(), ApiError> {
        let brokers = self.brokers();
        let known = brokers.get(&broker).map(|one| (one.directory, one.boot));
        let later = self.later_starts.get().and_then(|all| all.get(&broker));
        for (_, boot) in known.iter().chain(later).filter(|one| one.0 == directory) {
            start.check(*boot)?;
        }
        Ok(())
    }

    /// A way to wait for changes of leaders and brokers.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(crate) fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// A broker's prompt connection came or went.
    pub(crate) fn set_live(&self, broker: i32, lives: bool) {
        let changed = self.connections.write().set(broker, lives, Instant::now());
        self.tell_connected();
        if changed {
            self.events.record(match lives {
                true => Kind::BrokerUp { broker },
                false => Kind::BrokerDown { broker },
            });
            self.changed();
        }
    }

    /// Another broker says whom it is connected to.
    pub(crate) fn hear_connected(&self, from: i32, brokers: BTreeSet<i32>) {
        let now = Instant::now();
        if self.connections.write().hear(from, brokers, now) {
            self.changed();
        }
    }

    /// Messages of groups that must not wait.
    pub(crate) fn send(&self, broker: i32, messages: Vec<Envelope>) {
        if let Some(peers) = &self.peers {
            peers.send(broker, messages);
        }
    }

    /// Has a shard send the entries that it has for a broker, as far as there is room: `entries` gives as many of them,
    /// and says whether there are more. The shard hears when there is room again.
    pub(crate) fn send_entries(
        &self,
        broker: i32,
        shard: u16,
        entries: impl FnOnce(Room) -> (Vec<Envelope>, bool),
    ) {
        let Some(peers) = &self.peers else {
            return;
        };
        let (entries, has_more) = entries(peers.room(broker, shard));
        if !entries.is_empty() {
            peers.send_entries(broker, shard, entries);
        }
        if has_more {
            peers.want_room(broker, shard);
        }
    }

    /// A shard of this broker is alive.
    pub(crate) fn shard_beat(&self, shard: u16) {
        if let Some(peers) = &self.peers {
            peers.shard_beat(shard);
        }
    }

    /// A replica here knows more of its leader. Returns what others should hear, if it is this broker that leads, or did.
    pub(crate) fn note_lead(&self, partition: &Partition, lead: Lead) -> Option<pb::Leadership> {
        let place = (partition.topic, partition.number);
        let led_in = self.claim(place, lead.term, lead.leader, partition.in_sync());
        let term = led_in.or(lead.here.then_some(lead.term))?;
        Some(pb::Leadership {
            stepped_down: led_in.is_some(),
            ..leadership(place, term, self.me, partition.in_sync())
        })
    }

    /// The term in which this broker led, if it steps down by that.
    fn claim(
        &self,
        place: (Uuid, i32),
        term: u64,
        broker: Option<i32>,
        in_sync: Vec<i32>,
    ) -> Option<u64> {
        let told = !in_sync.is_empty();
        let mut claim = Claim {
            term,
            broker,
            // A leader is in sync with itself, whoever else is.
            in_sync: if told {
                in_sync
            } else {
                broker.into_iter().collect()
            },
            led_in: None,
        };
        let mut led_in = None;
        {
            let mut claims = self.claims.write();
            match claims.get_mut(&place) {
                Some(known) if known.term > term => return None,
                // A leader that is known is not forgotten for one that is not, within its term, but by itself: it has
                // stepped down.
                Some(known)
                    if known.term == term && broker.is_none() && known.broker != Some(self.me) =>
                {
                    return None;
                }
                // Only the leader knows who is in sync with it; a follower's own view says nothing about that.
                Some(known) if known.term == term && known.broker == broker && !told => {
                    return None;
                }
                Some(known) => {
                    // Who was in sync last is asked when a majority is lost, and nobody leads then.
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
                    claims.insert(place, claim);
                }
            }
        }
        self.changed();
        led_in
    }

    /// Another broker says that it leads no more since this term. Who was heard to do so in a later one goes on.
    fn forget_lead(&self, place: (Uuid, i32), term: u64, broker: i32) {
        {
            let mut claims = self.claims.write();
            let known = claims.get_mut(&place);
            let Some(known) = known.filter(|one| one.broker == Some(broker) && one.term <= term)
            else {
                return;
            };
            known.broker = None;
        }
        self.changed();
    }

    /// What another broker claims. Those hear it, too, that are cut off from it.
    pub(crate) fn hear(&self, from: i32, leaderships: Vec<pb::Leadership>) {
        let cut_off = self.connections.read().cut_off_from(from, Instant::now());
        if let (Some(peers), false) = (&self.peers, cut_off.is_empty()) {
            let its_own = leaderships.iter().filter(|one| one.broker_id == from);
            let its_own: Vec<pb::Leadership> = its_own.cloned().collect();
            for broker in cut_off.into_iter().filter(|id| *id != self.me) {
                peers.gossip(broker, its_own.clone());
            }
        }
        for heard in leaderships {
            if let Ok(topic) = Uuid::from_slice(&heard.topic_id) {
                let place = (topic, heard.partition);
                match heard.stepped_down {
                    true => self.forget_lead(place, heard.term, heard.broker_id),
                    false => {
                        self.claim(place, heard.term, Some(heard.broker_id), heard.in_sync);
                    }
                }
            }
        }
    }

    /// For how long no controller has been known.
    pub(crate) fn without_controller_for(&self) -> Option<Duration> {
        let missed = *self.controller_missed_at.lock();
        missed.map(|at| at.elapsed())
    }

    /// The highest term in which anybody claimed to lead the partition, and who was in sync then, whether or not it lives.
    pub(crate) fn last_claim(&self, topic: Uuid, number: i32) -> (u64, Vec<i32>) {
        let claims = self.claims.read();
        let claim = claims.get(&(topic, number));
        claim.map_or((0, Vec::new()), |claim| (claim.term, claim.in_sync.clone()))
    }

    /// Forgets a deleted topic.
    pub(crate) fn forget(&self, topic: Uuid) {
        self.claims.write().retain(|(id, _), _| *id != topic);
    }

    /// `NOT_LEADER` with where to go, or `NO_LEADER`. `lead` is what the replica here knows, if there is one.
    pub(crate) fn not_leader(&self, topic: Uuid, number: i32, lead: Option<Lead>) -> ApiError {
        let heard = self.claims.read().get(&(topic, number)).cloned();
        let local = lead.map(|lead| (lead.term, lead.leader));
        let heard = heard.map(|claim| (claim.term, claim.broker));
        let best = local.into_iter().chain(heard).max();
        let (term, leader) = best.unwrap_or_default();
        // Nobody is sent to a broker that is gone.
        let there = |leader: &i32| *leader != self.me && self.lives(*leader);
        let Some(leader) = leader.filter(there) else {
            return ApiError::new(
                Reason::NoLeader,
                format!("no leader is known for partition {number} at the moment"),
            )
            .with("leader_epoch", term)
            .with_retry_after(RETRY_WITHOUT_LEADER);
        };
        let mut error = ApiError::new(
            Reason::NotLeader,
            format!("partition {number} is led by broker {leader}"),
        )
        .with("leader_id", leader)
        .with("leader_epoch", term);
        if let Some(broker) = self.brokers.load().get(&leader) {
            error = error.with("leader_address", &broker.grpc);
        }
        error
    }

    /// # Errors
    /// `UNKNOWN_TOPIC`, `NOT_LEADER`, `NO_LEADER` unless the partition is led here.
    pub(crate) fn check_leads(&self, partition: &Partition) -> Result<(), ApiError> {
        partition.check_open()?;
        let lead = partition.lead();
        match lead.here {
            true => Ok(()),
            false => Err(self.not_leader(partition.topic, partition.number, Some(lead))),
        }
    }

    /// Whether a leader that lives says that this broker's replica is in sync.
    pub(crate) fn is_in_sync_here(&self, partition: &Partition) -> bool {
        let claims = self.claims.read();
        let claim = claims.get(&(partition.topic, partition.number));
        claim.is_some_and(|claim| {
            claim.broker.is_some_and(|leader| self.lives(leader))
                && claim.in_sync.contains(&self.me)
        })
    }

    pub(crate) fn hosted(&self, topic: Uuid, number: i32) -> Option<Arc<Partition>> {
        if (topic, number) == METADATA {
            return self
                .metadata
                .get()
                .map(|(partition, _)| Arc::clone(partition));
        }
        self.directory.by_id(topic)?.hosted_here(number)
    }
}

/// A claim, as it is told.
pub(crate) fn leadership(
    place: (Uuid, i32),
    term: u64,
    broker: i32,
    in_sync: Vec<i32>,
) -> pb::Leadership {
    pb::Leadership {
        topic_id: id_bytes(place.0),
        partition: place.1,
        term,
        broker_id: broker,
        in_sync,
        stepped_down: false,
    }
}

/// What the rules ask for ([`Leadership`]).
impl Cluster {
    /// Term and broker of the leader that is known with the highest term; `None` when none is known now.
    pub(crate) fn leader_of(&self, topic: Uuid, partition: i32) -> Option<(u64, i32)> {
        let claims = self.claims.read();
        let claim = claims.get(&(topic, partition))?;
        // A claim outlives its broker; a leader that is gone is none.
        let broker = claim.broker.filter(|id| self.lives(*id))?;
        Some((claim.term, broker))
    }

    /// Brokers whose replica is in sync, the leader's included; empty without one.
    pub(crate) fn in_sync(&self, topic: Uuid, partition: i32) -> Vec<i32> {
        let claims = self.claims.read();
        claims
            .get(&(topic, partition))
            .filter(|claim| claim.broker.is_some())
            .map_or_else(Vec::new, |claim| claim.in_sync.clone())
    }

    /// As [`Cluster::in_sync`], of the replicas that the metadata have: a leader hears of a removal a moment later. Where the leader is gone, nobody
    /// says who else is: brokers that are gone are left out.
    pub(crate) fn in_sync_of(
        &self,
        topic: Uuid,
        number: i32,
        partition: &table::Partition,
    ) -> Vec<i32> {
        let mut brokers = self.in_sync(topic, number);
        brokers.retain(|broker| partition.all().any(|one| one.broker == *broker));
        if self.leader_of(topic, number).is_none() {
            brokers.retain(|broker| self.lives(*broker));
        }
        brokers
    }

    /// Brokers that live: those that are connected, this one included, and those that are so to others alone.
    pub(crate) fn live_brokers(&self) -> BTreeSet<i32> {
        self.connections.read().live().clone()
    }

    /// Whether a broker lives.
    pub(crate) fn lives(&self, broker: i32) -> bool {
        self.connections.read().live().contains(&broker)
    }

    /// Brokers that this one can talk to, itself included.
    pub(crate) fn connected_brokers(&self) -> BTreeSet<i32> {
        self.connections.read().here().clone()
    }

    /// Pairs of brokers that live, and have no connection to each other.
    pub(crate) fn cut(&self) -> Vec<(i32, i32)> {
        self.connections.read().cut(Instant::now()).collect()
    }

    /// A broker that is in sync with the metadata and connected to more brokers than this one: those that this one can't reach hear
    /// of no change while it controls.
    pub(crate) fn better_controller(&self) -> Option<i32> {
        let in_sync = self.in_sync(METADATA.0, METADATA.1);
        self.connections.read().best_connected(&in_sync)
    }

    /// The broker that leads the metadata, if it is known.
    pub(crate) fn controller(&self) -> Option<i32> {
        self.leader_of(METADATA.0, METADATA.1)
            .map(|(_, broker)| broker)
    }
}

impl Leadership for Cluster {
    fn leader_of(&self, topic: Uuid, partition: i32) -> Option<(u64, i32)> {
        Cluster::leader_of(self, topic, partition)
    }

    fn in_sync(&self, topic: Uuid, partition: i32) -> Vec<i32> {
        Cluster::in_sync(self, topic, partition)
    }

    fn live_brokers(&self) -> BTreeSet<i32> {
        Cluster::live_brokers(self)
    }

    fn controller(&self) -> Option<i32> {
        Cluster::controller(self)
    }
}
