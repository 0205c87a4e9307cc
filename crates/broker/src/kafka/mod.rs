//! Kafka's protocol: its clients, consoles and engines find here what they know.
//!
//! ```text
//!  connection ── frames in order ──► calls ──► produce, fetch, cluster, groups, admin ──► Session
//! ```
//!
//! - `connection`: bytes to requests, answers in the order of the requests. `answer`: what comes of one.
//! - `calls`: which calls there are, in one table; what clients are told of them is made of it. `error`: refusals as Kafka's codes.
//! - `produce`, `fetch`: records, without a copy. `joining`: partitions that come to a transaction.
//!   `offsets`: where records are. `cluster`: brokers, topics and leaders. `groups`: both
//!   protocols of consumer groups. `admin`: topics, configurations, placement, rights. `login`: who a client is. `reach`: whether clients are told addresses
//!   that lead here. `waiting`: the listeners before there is a cluster.
//!
//! **Invariants.** What is advertised works. Answers leave in the order of the requests; batches of a partition are appended in the order in which
//! they came. A request's memory is bounded before it is received.

mod admin;
mod answer;
mod calls;
mod cluster;
mod connection;
mod error;
mod fetch;
mod groups;
mod joining;
mod login;
mod offsets;
mod produce;
mod reach;
mod transactions;
mod waiting;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use timberline_node::{CountedConnection, Listener, Metrics, Node, Phase, Session};
use timberline_state::groups::limits::TEXT_LEN_MAX;
use timberline_state::metadata::table::{Broker, KafkaAddresses};
use timberline_tls::{BrokerTls, Purpose};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

pub(crate) use waiting::refuse;

use crate::busy::BusyTime;
use crate::config::BrokerConfig;
use timberline_node::{Descriptors, Error, Lifecycle, OwnHost, Unaware, takes};

/// Which listener a client came to: it is told addresses that it can reach from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerName {
    Main,
    External,
}

impl ListenerName {
    /// What clients of this listener are told of a broker.
    fn address(self, of: &KafkaAddresses) -> &str {
        match self {
            ListenerName::External if !of.external.is_empty() => &of.external,
            _ => &of.main,
        }
    }
}

/// Listeners that are open, and what clients are told of them.
pub(crate) struct OpenListeners {
    pub(crate) open: Vec<(ListenerName, Listener, SocketAddr)>,
    pub(crate) told: KafkaAddresses,
}

/// Opens the listeners.
///
/// # Errors
/// [`Error::Listen`], but for the default address: a second broker on a host that says nothing of Kafka starts without it.
pub(crate) async fn open(
    config: &BrokerConfig,
    tls: &Option<Arc<BrokerTls>>,
    metrics: &Metrics,
    lifecycle: &Arc<Lifecycle>,
    own_host: OwnHost,
) -> Result<OpenListeners, Error> {
    let listen = &config.listen;
    let mut listeners = OpenListeners {
        open: Vec::new(),
        told: KafkaAddresses::default(),
    };
    let wanted = [
        (
            ListenerName::Main,
            listen.kafka.0,
            "listen.kafka",
            &listen.kafka_advertise,
        ),
        (
            ListenerName::External,
            listen.kafka_external.0,
            "listen.kafka_external",
            &listen.kafka_external_advertise,
        ),
    ];
    for (name, address, key, advertise) in wanted {
        let Some(address) = address else { continue };
        let opened = Listener::open(
            (address, key),
            listen.kafka_connections_max,
            listen.handshake_timeout.duration(),
            metrics.connections("kafka"),
            lifecycle,
        );
        let (listener, bound) = match opened.await {
            Ok(opened) => opened,
            Err(error)
                if name == ListenerName::Main
                    && listen.kafka == BrokerConfig::default().listen.kafka =>
            {
                tracing::warn!(%error, "Kafka's clients are not served because the default address cannot be bound; set listen.kafka");
                continue;
            }
            Err(error) => return Err(error),
        };
        let listener = listener
            .with_address_max(listen.address_connections_max)
            .with_descriptors_below(Descriptors::of_process().for_clients())
            .with_first_bytes(connection::FIRST_BYTES)
            .with_tls(takes(tls, Purpose::Kafka, config.tls.kafka));
        let told = own_host.advertised(advertise, bound);
        match name {
            ListenerName::Main => listeners.told.main = told,
            ListenerName::External => listeners.told.external = told,
        }
        listeners.open.push((name, listener, bound));
    }
    Ok(listeners)
}

/// What all connections share.
struct Server {
    node: Arc<Node>,
    /// Bytes of large requests that may still be received, and all.
    receive: Arc<Semaphore>,
    receive_max: usize,
    members: groups::consumer::Members,
    /// When the log told last of a call that is not served.
    unserved_at: parking_lot::Mutex<Option<Instant>>,
}

/// Serves the listeners until the broker drains.
pub(crate) fn serve(
    node: &Arc<Node>,
    tls: &Option<Arc<BrokerTls>>,
    open: Vec<(ListenerName, Listener, SocketAddr)>,
) -> impl Iterator<Item = JoinHandle<()>> {
    let tls = tls.clone().filter(|_| node.config().tls.kafka.dials());
    let config = &node.config().kafka;
    let receive = usize::try_from(config.receive_bytes.0).unwrap_or(usize::MAX);
    let receive_max = receive.min(Semaphore::MAX_PERMITS);
    let stall_timeout = config.stall_timeout.duration();
    let server = Arc::new(Server {
        node: Arc::clone(node),
        receive: Arc::new(Semaphore::new(receive_max)),
        receive_max,
        members: groups::consumer::Members::default(),
        unserved_at: parking_lot::Mutex::default(),
    });
    open.into_iter().map(move |(name, listener, _)| {
        let listener = listener.with_write_timeout(stall_timeout);
        tokio::spawn(reach::check(Arc::clone(&server.node), name, tls.clone()));
        tokio::spawn(accept(Arc::clone(&server), name, listener))
    })
}

async fn accept(server: Arc<Server>, name: ListenerName, listener: Listener) {
    let draining = server.node.lifecycle().reached(Phase::Draining);
    tokio::pin!(draining);
    loop {
        tokio::select! {
            connection = listener.next() => {
                tokio::spawn(connection::serve(Arc::clone(&server), name, connection));
            }
            () = &mut draining => return,
        }
    }
}

/// One client, as the calls see it.
struct Client {
    server: Arc<Server>,
    session: Session,
    listener: ListenerName,
    /// As long as it is connected.
    life: Arc<()>,
    /// Host that it calls from.
    host: String,
    /// What it calls itself.
    name: OnceLock<String>,
    /// Since it said what it is.
    counted: OnceLock<CountedConnection>,
    fetches: tokio::sync::Mutex<fetch::Fetches>,
    login: tokio::sync::Mutex<login::Login>,
    /// What comes next are messages of a login without heads.
    says_bare: AtomicBool,
    /// It sent more than its limit: nothing more is read before that is settled.
    owes: AtomicBool,
    /// The connection ends after the answer that is being made.
    is_sent_away: AtomicBool,
    /// By this connection.
    busy: BusyTime,
    /// While it writes here.
    unaware: parking_lot::Mutex<Option<Unaware>>,
}

/// A broker as a client is told to reach it.
struct Endpoint {
    id: i32,
    host: String,
    port: i32,
    rack: Option<String>,
}

impl Endpoint {
    /// `None`: there is no such address.
    fn new(id: i32, address: &str, rack: Option<String>) -> Option<Endpoint> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Endpoint {
            id,
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
            rack,
        })
    }
}

impl Client {
    fn members(&self) -> &groups::consumer::Members {
        &self.server.members
    }

    fn name(&self) -> &str {
        self.name.get().map_or("", String::as_str)
    }

    /// The client ID, shortened to what a group stores.
    fn short_name(&self) -> &str {
        let name = self.name();
        let mut prefixes = (0..=name.len().min(TEXT_LEN_MAX)).rev();
        prefixes.find_map(|end| name.get(..end)).unwrap_or_default()
    }

    /// Where this client reaches a broker; `None`: nowhere by this protocol.
    fn endpoint(&self, id: i32, broker: &Broker) -> Option<Endpoint> {
        let (me, mine) = self.session.here();
        let address = match id == me {
            true => self.session.as_reached(self.listener.address(mine)),
            false => self.listener.address(&broker.kafka).to_owned(),
        };
        let rack = (!broker.rack.is_empty()).then(|| broker.rack.clone());
        Endpoint::new(id, &address, rack)
    }

    fn endpoint_of(&self, id: i32) -> Option<Endpoint> {
        self.endpoint(id, self.session.brokers().get(&id)?)
    }
}
