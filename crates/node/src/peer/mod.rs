//! Between brokers: messages of all Raft groups, soft state, and a few calls.
//!
//! ```text
//!  shard threads ─ send ─► lane queues ─► two connections to each broker ─► server ─► PeerHandler
//!        ▲                 prompt · bulk of each shard   (link: dial, greet, back off)
//!        └── has_room ◄────┘
//! ```
//!
//! - `lane`: bounded queues that the streams pull from. `room`: how much of entries waits there. `link`: dials, and knows whether the other is there.
//! - `hello`, `sessions`, `cluster_id`: who may speak. `server`: listens. `convert`: the wire's form of envelopes. `lengths`: damage that no checksum shows.
//! - `connection`: one HTTP/2 connection. `turning`: which shards are alive. `limits`: every bound. `stats`: counts.
//!
//! **Invariants.** Nothing that is prompt waits for entries or a disk: it has a connection of its own. Within a lane and a
//! connection order is kept; nothing else is promised, and Raft needs no more. A sender never waits: entries stay in the log
//! until there is room for them, and of what is prompt whatever does not fit is dropped, counted, and told once. A receiver whose
//! shards have enough to do reads no more from the bulk connection. A message is handed over only when its sender was accepted and the message is whole
//! (INV-11). Every queue has a bound (INV-12).
//!
//! What it is not: it knows no group and no metadata. Who may join, and what a message means, is the [`PeerHandler`]'s.

mod ask;
mod cluster_id;
mod connection;
mod convert;
mod handler;
mod hello;
mod journals;
mod lane;
mod lengths;
mod limits;
mod link;
mod room;
mod server;
mod sessions;
mod stats;
#[cfg(test)]
mod tests;
mod turning;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use timberline_consensus::Envelope;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::internal::peer_call_service_client::PeerCallServiceClient;
use timberline_replica::Room;
use timberline_tls::{BrokerTls, ClientTls};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use uuid::Uuid;

use crate::listen::Listener;

use connection::{Connection, Use, unreachable};
use lane::Lane;
use limits::{
    BESIDE_BYTES, CALL_BYTES_MAX, JOIN_TIMEOUT, SEGMENT_TIMEOUT, SHARDS_MAX, STATUS_TIMEOUT,
};
use link::Link;
use stats::Counters;
use turning::TurningShards;

pub(crate) use ask::question;
pub(crate) use convert::ShardBeats;
pub(crate) use handler::PeerHandler;
pub(crate) use hello::{
    Hello, KNOWS_BOOTS, KNOWS_EPOCHS, KNOWS_KAFKA, KNOWS_UPGRADES, LaneId, NO_CLUSTER_YET,
    VERSION_MAX,
};
pub(crate) use limits::PEER_CONNECTIONS_MAX;
pub(crate) use stats::PeerStats;

/// There is no way.
const NO_ROOM: Room = Room {
    bytes: 0,
    beside: 0,
};

/// What this broker says of itself to others.
#[derive(Clone, Debug)]
pub(crate) struct PeerIdentity {
    /// Its number.
    pub(crate) broker_id: i32,
    /// Where it stands.
    pub(crate) rack: String,
    /// Its data directory.
    pub(crate) directory: Uuid,
    /// Starts of that directory.
    pub(crate) boot: u64,
    /// Tells this start from one of a copy of the directory.
    pub(crate) boot_id: u64,
    /// The last cycle that this start found in the journal.
    pub(crate) recovered_cycle: u64,
    /// HOST:PORT where others reach it.
    pub(crate) address: String,
    /// Where it listens for them.
    pub(crate) listener: SocketAddr,
    /// The newest version of this protocol that it speaks.
    pub(crate) version: u32,
}

/// Versions of the protocol between brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Versions {
    /// What all brokers speak that this one has ever reached.
    pub(crate) common: u32,
    /// What this one speaks.
    pub(crate) newest: u32,
}

/// Another broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerInfo {
    /// HOST:PORT of its peer listener.
    pub(crate) address: String,
    /// Where it stands.
    pub(crate) rack: String,
}

/// How it stands with one broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerState {
    /// Prompt messages go through.
    pub(crate) prompt: bool,
    /// Entries go through.
    pub(crate) bulk: bool,
    /// Why not, as far as is known.
    pub(crate) last_error: Option<ApiError>,
}

/// A way to pull segments from one broker.
pub(crate) struct Segments {
    address: String,
    connection: Connection,
    tls: Option<ClientTls>,
}

impl Segments {
    /// One call.
    ///
    /// # Errors
    /// `PEER_UNREACHABLE`, `TIMEOUT`, or what the other side says.
    pub(crate) async fn ask(
        &self,
        request: pb::SnapshotRequest,
    ) -> Result<pb::SnapshotResponse, ApiError> {
        let way = (Some(self.connection.clone()), self.tls.clone());
        call(&self.address, SEGMENT_TIMEOUT, way, async |mut client| {
            client.snapshot(request).await
        })
        .await
    }
}

/// All other brokers. A cheap handle.
#[derive(Clone)]
pub(crate) struct Peers {
    shared: Arc<Shared>,
}

struct Shared {
    identity: PeerIdentity,
    /// By which others are called; plainly without it.
    tls: Option<Arc<BrokerTls>>,
    shards: u16,
    turning: TurningShards,
    /// Empty until the cluster is founded or joined; nobody is dialed before.
    cluster: watch::Sender<String>,
    /// Set by `start`, taken by `close`: it usually holds a `Peers` itself.
    started: RwLock<Option<Started>>,
    links: ArcSwap<BTreeMap<i32, Arc<Link>>>,
    /// What the links are made for, by one at a time.
    known: Mutex<BTreeMap<i32, PeerInfo>>,
    /// Rung when those known are others: who was let in is judged again.
    others_known: watch::Sender<()>,
    counters: Arc<Counters>,
    closed: watch::Sender<bool>,
    /// The directory here is an older copy.
    is_older: AtomicBool,
    journals: journals::Journals,
    sessions: Arc<sessions::Sessions>,
}

#[derive(Clone)]
struct Started {
    handler: Arc<dyn PeerHandler>,
    runtime: Handle,
}

impl Peers {
    /// A handle for `shards` sending threads. With `tls` others are called by that. It does nothing before [`Peers::start`].
    pub(crate) fn new(identity: PeerIdentity, shards: u16, tls: Option<Arc<BrokerTls>>) -> Peers {
        let shards = shards.min(SHARDS_MAX);
        Peers {
            shared: Arc::new(Shared {
                identity,
                tls,
                shards,
                turning: TurningShards::new(shards),
                cluster: watch::Sender::new(String::new()),
                started: RwLock::new(None),
                links: ArcSwap::default(),
                known: Mutex::default(),
                others_known: watch::Sender::new(()),
                counters: Arc::default(),
                closed: watch::Sender::new(false),
                is_older: AtomicBool::new(false),
                journals: journals::Journals::default(),
                sessions: Arc::default(),
            }),
        }
    }

    /// Names who is told, and starts to dial on the current tokio runtime: those known so far, once the cluster has an id.
    pub(crate) fn start(&self, handler: Arc<dyn PeerHandler>) {
        *self.shared.started.write() = Some(Started {
            handler,
            runtime: Handle::current(),
        });
        self.relink();
    }

    /// Listens to other brokers, after [`Peers::start`]. Ends after [`Peers::close`].
    ///
    /// # Errors
    /// `INTERNAL` before the start.
    pub(crate) fn serve(
        &self,
        listener: Listener,
    ) -> Result<JoinHandle<Result<(), tonic::transport::Error>>, ApiError> {
        let started = self.shared.started.read().clone();
        let started = started.ok_or_else(|| {
            ApiError::new(Reason::Internal, "the peer transport has not been started")
        })?;
        Ok(server::serve(self.clone(), started.handler, listener))
    }

    /// Says which cluster this broker belongs to. Dialing waits for it.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        self.shared.cluster.send_replace(cluster_id.to_owned());
    }

    /// Says who there is. Links of others are cut, and their streams end as soon as [`PeerHandler::hello`] refuses them; an address that
    /// changed makes a new link; this broker is left out.
    pub(crate) fn set_known(&self, mut known: BTreeMap<i32, PeerInfo>) {
        known.remove(&self.shared.identity.broker_id);
        let before = std::mem::replace(&mut *self.shared.known.lock(), known.clone());
        self.relink();
        if before != known {
            self.shared.others_known.send_replace(());
        }
    }

    /// Makes the links those of the brokers known.
    fn relink(&self) {
        let shared = &self.shared;
        let cut: Vec<i32> = {
            let known = shared.known.lock();
            let before = shared.links.load_full();
            let mut kept = BTreeMap::clone(&before);
            kept.retain(|broker, link| {
                known.get(broker).is_some_and(|i| i.address == link.address)
            });
            let cut = before.iter().filter(|(broker, link)| {
                !kept.contains_key(broker) && link.prompt.connected.load(Ordering::SeqCst)
            });
            let cut = cut.map(|(broker, _)| *broker).collect();
            shared.links.store(Arc::new(kept));
            cut
        };
        // Before a new link can say that it is connected.
        for broker in cut {
            self.tell(|handler| handler.lost(broker, false));
        }
        let known = shared.known.lock();
        let Some(started) = shared.started.read().clone() else {
            return;
        };
        let _on_runtime = started.runtime.enter();
        let mut links = BTreeMap::clone(&shared.links.load());
        for (broker, info) in known.iter() {
            links
                .entry(*broker)
                .or_insert_with(|| Arc::new(Link::start(self, *broker, &info.address)));
        }
        shared.links.store(Arc::new(links));
    }

    /// Sends messages that must not wait, in order. Never blocks. What does not fit is dropped; the first time,
    /// [`PeerHandler::unreachable`] is called before this returns, on the calling thread. A broker without a link gets nothing, which
    /// is only counted: there is [`PeerHandler::connected`] when it has one.
    pub(crate) fn send(&self, broker: i32, messages: Vec<Envelope>) {
        let links = self.shared.links.load();
        let lane = links.get(&broker).map(|link| link.prompt_lane());
        self.offer(broker, lane, messages);
    }

    /// Sends entries of one shard's groups, as [`Peers::send`], for which [`Peers::room`] was asked.
    pub(crate) fn send_entries(&self, broker: i32, shard: u16, entries: Vec<Envelope>) {
        let links = self.shared.links.load();
        let lane = links.get(&broker).and_then(|link| link.bulk_lane(shard));
        self.offer(broker, lane, entries);
    }

    fn offer(&self, broker: i32, lane: Option<&Lane>, messages: Vec<Envelope>) {
        let Some(lane) = lane else {
            let bytes = messages.iter().map(Envelope::payload_bytes).sum();
            self.shared.counters.dropped(messages.len(), bytes);
            return;
        };
        if lane.offer(messages) {
            self.tell(|handler| handler.unreachable(broker));
        }
    }

    /// What the way of a shard's entries to a broker takes now.
    pub(crate) fn room(&self, broker: i32, shard: u16) -> Room {
        let links = self.shared.links.load();
        let link = links.get(&broker);
        let lane = link.and_then(|link| Some((link, link.bulk_lane(shard)?)));
        lane.map_or(NO_ROOM, |(link, lane)| Room {
            bytes: lane.room(),
            beside: BESIDE_BYTES.saturating_sub(link.prompt_lane().queued_bytes()),
        })
    }

    /// A shard has more entries for a broker than there is room: it hears of it by [`PeerHandler::has_room`], maybe at once. Without
    /// a link nobody follows from there.
    pub(crate) fn want_room(&self, broker: i32, shard: u16) {
        let links = self.shared.links.load();
        if let Some(lane) = links.get(&broker).and_then(|link| link.bulk_lane(shard)) {
            lane.want_room();
        }
    }

    /// A shard is alive: the others hear of it from [`Peers::keep_beating`].
    pub(crate) fn shard_beat(&self, shard: u16) {
        self.shared.turning.beat(shard);
    }

    /// Tells all brokers which shards are alive, by the prompt lane, at the interval at which they say so. While a broker is known
    /// to be down, it is told nothing.
    pub(crate) async fn keep_beating(self, interval: Duration, synced_cycle: impl Fn() -> u64) {
        let mut beat = tokio::time::interval(interval);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            beat.tick().await;
            // Shards have clocks of their own: a beat may come just too late for the last message and early for the next.
            let mut alive = self.shared.turning.within(interval * 3 / 2);
            alive.synced_cycle = synced_cycle();
            if alive.is_empty() {
                continue;
            }
            for link in self.shared.links.load().values() {
                link.prompt_lane().offer_shard_beats(alive);
            }
        }
    }

    /// Tells a broker who leads what, by the prompt lane. Never blocks. What does not fit is dropped and only counted; on
    /// [`PeerHandler::connected`] everything should be said again.
    pub(crate) fn gossip(&self, broker: i32, leaderships: Vec<pb::Leadership>) {
        match self.shared.links.load().get(&broker) {
            Some(link) => link.prompt_lane().offer_gossip(leaderships),
            None => self.shared.counters.gossip_dropped(leaderships.len()),
        }
    }

    /// Tells all others whom this broker is connected to. Never blocks.
    pub(crate) fn tell_connected(&self, brokers: &BTreeSet<i32>) {
        for link in self.shared.links.load().values() {
            let brokers = brokers.iter().copied().collect();
            link.prompt_lane().offer_connected(brokers);
        }
    }

    /// Asks the broker at HOST:PORT who it is; it need not be known.
    ///
    /// # Errors
    /// `PEER_UNREACHABLE`, `TIMEOUT`, or what the other side says.
    pub(crate) async fn status(
        &self,
        address: &str,
        request: pb::StatusRequest,
    ) -> Result<pb::StatusResponse, ApiError> {
        call(
            address,
            STATUS_TIMEOUT,
            (None, self.tls()),
            async |mut client| client.status(request).await,
        )
        .await
    }

    /// As [`Peers::status`], of a broker that is known, over the connection that there is.
    ///
    /// # Errors
    /// As [`Peers::status`]; `UNKNOWN_BROKER` if there is no link to it.
    pub(crate) async fn status_of(
        &self,
        broker: i32,
        request: pb::StatusRequest,
    ) -> Result<pb::StatusResponse, ApiError> {
        let link = self.link(broker)?;
        let ready = link.prompt.connection.lock().clone();
        let way = (ready, self.tls());
        call(&link.address, STATUS_TIMEOUT, way, async |mut client| {
            client.status(request).await
        })
        .await
    }

    fn link(&self, broker: i32) -> Result<Arc<Link>, ApiError> {
        let link = self.shared.links.load().get(&broker).cloned();
        link.ok_or_else(|| {
            ApiError::new(
                Reason::UnknownBroker,
                format!("broker {broker} is not known to this broker"),
            )
        })
    }

    /// Asks the broker at HOST:PORT to register this one.
    ///
    /// # Errors
    /// As [`Peers::status`].
    pub(crate) async fn join(
        &self,
        address: &str,
        request: pb::JoinRequest,
    ) -> Result<pb::JoinResponse, ApiError> {
        call(
            address,
            JOIN_TIMEOUT,
            (None, self.tls()),
            async |mut client| client.join(self.within_cluster(request)).await,
        )
        .await
    }

    /// Has a known broker make a change of metadata. After `TIMEOUT` or `PEER_UNREACHABLE` the outcome is unknown.
    ///
    /// # Errors
    /// As [`Peers::status`]; `UNKNOWN_BROKER` if there is no link to it.
    pub(crate) async fn forward(
        &self,
        broker: i32,
        request: pb::ForwardRequest,
        timeout: Duration,
    ) -> Result<pb::ForwardResponse, ApiError> {
        let link = self.link(broker)?;
        let ready = link.bulk.connection.lock().clone();
        let way = (ready, self.tls());
        call(&link.address, timeout, way, async |mut client| {
            client.forward(self.within_cluster(request)).await
        })
        .await
    }

    /// A connection of its own to a known broker, for segments: neither messages nor entries wait behind them.
    ///
    /// # Errors
    /// `UNKNOWN_BROKER`, `PEER_UNREACHABLE`.
    pub(crate) async fn segments(&self, broker: i32) -> Result<Segments, ApiError> {
        let link = self.link(broker)?;
        let packets = &link.bulk.packets;
        let own = Some(self.listener());
        let connection = Connection::open(&link.address, own, Use::Bulk, self.tls(), packets)
            .await
            .map_err(|failure| failure.error)?;
        Ok(Segments {
            address: link.address.clone(),
            connection,
            tls: self.tls(),
        })
    }

    /// How it stands with a broker. `None`: not known.
    pub(crate) fn state(&self, broker: i32) -> Option<PeerState> {
        let links = self.shared.links.load();
        let link = links.get(&broker)?;
        let error = link.prompt.last_error.lock().clone();
        Some(PeerState {
            prompt: link.prompt.connected.load(Ordering::SeqCst),
            bulk: link.bulk.connected.load(Ordering::SeqCst),
            last_error: error.or_else(|| link.bulk.last_error.lock().clone()),
        })
    }

    /// Whether any broker is connected to this one's listener.
    pub(crate) fn has_inbound_streams(&self) -> bool {
        self.shared.sessions.has_live_stream()
    }

    /// The data directory that a broker runs on, or ran on when it was connected last. `None`: it did not say.
    pub(crate) fn directory_of(&self, broker: i32) -> Option<Uuid> {
        let links = self.shared.links.load();
        *links.get(&broker)?.prompt.directory.lock()
    }

    /// The directory here went back to an older copy, and this broker acts like it: others may let it in. Whether that is news.
    pub(crate) fn note_older(&self) -> bool {
        !self.shared.is_older.swap(true, Ordering::Relaxed)
    }

    /// Whether this directory is known to be an older copy.
    pub(crate) fn is_older(&self) -> bool {
        self.shared.is_older.load(Ordering::Relaxed)
    }

    /// How far the journals of the others have come.
    pub(crate) fn journals(&self) -> &journals::Journals {
        &self.shared.journals
    }

    /// What is spoken, and what could be.
    pub(crate) fn versions(&self) -> Versions {
        let newest = self.newest_version();
        let links = self.shared.links.load();
        let spoken = links
            .values()
            .map(|link| link.prompt.version.load(Ordering::Relaxed));
        Versions {
            common: spoken.filter(|version| *version > 0).fold(newest, u32::min),
            newest,
        }
    }

    /// What is spoken with a broker, or was last; `None` before the first time.
    pub(crate) fn version_of(&self, broker: i32) -> Option<u32> {
        let links = self.shared.links.load();
        let version = links.get(&broker)?.prompt.version.load(Ordering::Relaxed);
        (version > 0).then_some(version)
    }

    /// Totals since the start.
    pub(crate) fn stats(&self) -> PeerStats {
        self.shared.counters.totals()
    }

    /// Bytes of messages that wait for other brokers.
    pub(crate) fn queued_bytes(&self) -> usize {
        let links = self.shared.links.load();
        links.values().map(|link| link.queued_bytes()).sum()
    }

    /// Hangs up, says goodbye to who is connected, and ends the listener. Without it, dialing goes on as long as the runtime. The handler hears nothing more, but for messages
    /// that are being handed over.
    pub(crate) fn close(&self) {
        self.shared.closed.send_replace(true);
        *self.shared.started.write() = None;
        let mut known = self.shared.known.lock();
        known.clear();
        self.shared.links.store(Arc::default());
    }
}

// What the parts of this module ask of each other.
impl Peers {
    fn broker_id(&self) -> i32 {
        self.shared.identity.broker_id
    }

    fn tls(&self) -> Option<ClientTls> {
        self.shared.tls.as_ref().map(|tls| tls.caller())
    }

    fn listener(&self) -> SocketAddr {
        self.shared.identity.listener
    }

    fn newest_version(&self) -> u32 {
        self.shared.identity.version
    }

    fn shards(&self) -> u16 {
        self.shared.shards
    }

    fn counters(&self) -> &Arc<Counters> {
        &self.shared.counters
    }

    /// Calls the handler, if there is one, outside of every lock.
    fn tell(&self, what: impl FnOnce(&dyn PeerHandler)) {
        let handler = self
            .shared
            .started
            .read()
            .as_ref()
            .map(|s| Arc::clone(&s.handler));
        if let Some(handler) = handler {
            what(&*handler);
        }
    }

    fn hello(&self, lane: LaneId) -> Hello {
        let identity = &self.shared.identity;
        Hello {
            cluster_id: self.shared.cluster.borrow().clone(),
            broker_id: identity.broker_id,
            directory: identity.directory,
            boot: identity.boot,
            boot_id: identity.boot_id,
            recovered_cycle: identity.recovered_cycle,
            is_older: self.is_older(),
            rack: identity.rack.clone(),
            address: identity.address.clone(),
            lane,
        }
    }

    fn accepted(&self, version: u32) -> pb::PeerAccepted {
        pb::PeerAccepted {
            broker_id: self.shared.identity.broker_id,
            boot: self.shared.identity.boot,
            version,
            directory_id: self.shared.identity.directory.as_bytes().to_vec().into(),
        }
    }

    /// A broker was heard of: whoever waits to dial it does so now.
    fn nudge(&self, broker: i32) {
        if let Some(link) = self.shared.links.load().get(&broker) {
            link.prompt.kick.notify_waiters();
            link.bulk.kick.notify_waiters();
        }
    }

    async fn has_cluster(&self) {
        let mut cluster = self.shared.cluster.subscribe();
        // An error means that all is over; the task that waits is ended then.
        let _ = cluster.wait_for(|id| !id.is_empty()).await;
    }

    fn others_known(&self) -> watch::Receiver<()> {
        self.shared.others_known.subscribe()
    }

    /// Ends when `close` was called. Owns what it needs.
    fn closed(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut closed = self.shared.closed.subscribe();
        async move {
            let _ = closed.wait_for(|&closed| closed).await;
        }
    }
}

/// The connection that is there, and how another is made.
type Way = (Option<Connection>, Option<ClientTls>);

/// A call beside the streams, on the connection that is there or one of its own.
async fn call<R>(
    address: &str,
    timeout: Duration,
    (ready, tls): Way,
    ask: impl AsyncFnOnce(
        PeerCallServiceClient<Connection>,
    ) -> Result<tonic::Response<R>, tonic::Status>,
) -> Result<R, ApiError> {
    let work = async {
        let connection = match ready.filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => Connection::open(address, None, Use::Bulk, tls, &Arc::default())
                .await
                .map_err(|failure| failure.error)?,
        };
        let origin = connection.origin();
        let client = PeerCallServiceClient::with_origin(connection, origin)
            .max_decoding_message_size(CALL_BYTES_MAX)
            .max_encoding_message_size(CALL_BYTES_MAX);
        match ask(client).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => {
                let error = ApiError::from_status(&status);
                // Without a reason it is not the broker that speaks but what lies between.
                Err(match error.code {
                    _ if error.reason.is_some() => error,
                    tonic::Code::Unknown | tonic::Code::Unavailable => {
                        unreachable(address, error.message)
                    }
                    tonic::Code::Unimplemented => unreachable(
                        address,
                        "the listener does not speak the peer protocol; is it the address of listen.peer?",
                    ),
                    _ => error,
                })
            }
        }
    };
    tokio::time::timeout(timeout, work).await.map_err(|_| {
        ApiError::new(
            Reason::Timeout,
            format!("the broker at {address} did not respond within {timeout:?}"),
        )
    })?
}
