//! Serves the Kafka protocol.
//!
//! ```text
//!  connection ── frames in order ──► calls ──► produce, fetch, cluster, groups, admin ──► Session
//! ```
//!
//! - `connection`: framing and response ordering. `buffers`: their memory. `response`: outcomes.
//! - `calls`: the table of supported APIs. `error`: Kafka error codes.
//! - `produce`, `fetch`: zero-copy record transfer. `offsets`: offset lookups.
//! - `joining`: adds partitions to transactions. `cluster`: metadata.
//! - `groups`: both consumer group protocols. `shares`: share groups.
//! - `admin`: the admin APIs. `login`: SASL.
//! - `reachability`: checks advertised addresses. `waiting`: responses during startup.
//!
//! **Invariants.** Every advertised API works. Responses are sent in request order, and a
//! partition's batches are appended in arrival order. A request's memory is bounded before it is
//! received.

mod admin;
mod buffers;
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
mod reachability;
mod response;
mod shares;
mod transactions;
mod waiting;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use timberline_node::{CountedConnection, Listener, Metrics, Node, Phase, Session, WarningSubject};
use timberline_state::groups::limits::TEXT_LEN_MAX;
use timberline_state::metadata::table::{Broker, KafkaAddresses};
use timberline_tls::{BrokerTls, Purpose};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

pub(crate) use waiting::reject_while_waiting;

use crate::busy::BusyTime;
use crate::config::BrokerConfig;
use timberline_node::{Descriptors, Error, Lifecycle, OwnHost, StaleProducer, listener_tls};

/// The listener a client connected to, which determines the addresses advertised to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerName {
    Main,
    External,
}

impl ListenerName {
    /// A broker's advertised address for this listener.
    fn address(self, of: &KafkaAddresses) -> &str {
        match self {
            ListenerName::External if !of.external.is_empty() => &of.external,
            _ => &of.main,
        }
    }
}

/// The open listeners and their advertised addresses.
pub(crate) struct OpenListeners {
    pub(crate) open: Vec<(ListenerName, Listener, SocketAddr)>,
    pub(crate) advertised: KafkaAddresses,
}

/// Opens the listeners.
///
/// # Errors
/// [`Error::Listen`]. Failing to bind the default address is only a warning, so that a second
/// broker on a host can start without configuring Kafka.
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
        advertised: KafkaAddresses::default(),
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
                let warning = format!(
                    "Kafka clients are not served: {error}; free the address and restart, or set listen.kafka to another one or to \"none\""
                );
                (lifecycle.warnings).set(WarningSubject::KafkaListener, Some(warning));
                continue;
            }
            Err(error) => return Err(error),
        };
        let listener = listener
            .with_address_max(listen.address_connections_max)
            .with_descriptors_below(Descriptors::of_process().for_clients())
            .with_first_bytes(connection::LENGTH_PREFIX_BYTES)
            .with_tls(listener_tls(tls, Purpose::Kafka, config.tls.kafka));
        let advertised = own_host.advertised(advertise, bound);
        match name {
            ListenerName::Main => listeners.advertised.main = advertised,
            ListenerName::External => listeners.advertised.external = advertised,
        }
        listeners.open.push((name, listener, bound));
    }
    Ok(listeners)
}

/// State shared by all connections.
struct Server {
    node: Arc<Node>,
    /// Remaining memory budget for large requests, out of `receive_max` bytes.
    receive_budget: Arc<Semaphore>,
    receive_max: usize,
    buffers: Arc<buffers::BufferPool>,
    members: groups::consumer::Members,
    share_sessions: Arc<shares::sessions::Registry>,
    /// When an unsupported request was last logged.
    unsupported_logged_at: parking_lot::Mutex<Option<Instant>>,
}

/// Serves the listeners until the broker drains.
pub(crate) fn serve(
    node: &Arc<Node>,
    tls: &Option<Arc<BrokerTls>>,
    open: Vec<(ListenerName, Listener, SocketAddr)>,
) -> Vec<JoinHandle<()>> {
    let tls = tls.clone().filter(|_| node.config().tls.kafka.dials());
    let config = &node.config().kafka;
    let receive = usize::try_from(config.receive_bytes.0).unwrap_or(usize::MAX);
    let receive_max = receive.min(Semaphore::MAX_PERMITS);
    let stall_timeout = config.stall_timeout.duration();
    let server = Arc::new(Server {
        node: Arc::clone(node),
        receive_budget: Arc::new(Semaphore::new(receive_max)),
        receive_max,
        buffers: buffers::BufferPool::new(receive_max / 2),
        members: groups::consumer::Members::default(),
        share_sessions: Arc::default(),
        unsupported_logged_at: parking_lot::Mutex::default(),
    });
    let (lifecycle, pool) = (node.lifecycle(), Arc::clone(&server.buffers));
    let mut tasks = vec![lifecycle.spawn("kafka-buffers", |task| pool.evict_periodically(task))];
    for (name, listener, _) in open {
        let listener = listener.with_write_timeout(stall_timeout);
        tokio::spawn(reachability::check(Arc::clone(node), name, tls.clone()));
        let task_name = match name {
            ListenerName::Main => "kafka-listener",
            ListenerName::External => "kafka-external-listener",
        };
        tasks.push(lifecycle.spawn(task_name, |task| {
            task.works();
            accept(Arc::clone(&server), name, listener)
        }));
    }
    tasks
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

/// Per-connection state available to request handlers.
struct Client {
    server: Arc<Server>,
    session: Session,
    listener: ListenerName,
    /// Dropped when the client disconnects.
    liveness: Arc<()>,
    /// The client's IP address.
    host: String,
    /// The client ID.
    name: OnceLock<String>,
    /// The connection's entry in the client statistics, set by the first request.
    counted: OnceLock<CountedConnection>,
    fetches: tokio::sync::Mutex<fetch::Fetches>,
    share_sessions: shares::sessions::Sessions,
    login: tokio::sync::Mutex<login::SaslState>,
    /// Whether the next frames are SASL tokens without request headers.
    expects_raw_sasl_token: AtomicBool,
    /// Whether reading must pause because the client exceeded its produce quota.
    is_throttled: AtomicBool,
    /// Whether to close the connection after the current response.
    close_after_response: AtomicBool,
    /// Request processing time used by this connection.
    busy: BusyTime,
    /// Set while the client produces to this broker.
    producer_guard: parking_lot::Mutex<Option<StaleProducer>>,
}

/// A broker's advertised endpoint.
struct Endpoint {
    id: i32,
    host: String,
    port: i32,
    rack: Option<String>,
}

impl Endpoint {
    /// Returns `None` if the address is empty or malformed.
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

    /// The client ID, truncated to the maximum length that a group stores.
    fn short_name(&self) -> &str {
        let name = self.name();
        let mut prefixes = (0..=name.len().min(TEXT_LEN_MAX)).rev();
        prefixes.find_map(|end| name.get(..end)).unwrap_or_default()
    }

    /// The broker's endpoint for this client; `None` if it has no Kafka listener.
    fn endpoint(&self, id: i32, broker: &Broker) -> Option<Endpoint> {
        let (me, local_addresses) = self.session.local_broker();
        let address = match id == me {
            true => self
                .session
                .address_for_caller(self.listener.address(local_addresses)),
            false => self.listener.address(&broker.kafka).to_owned(),
        };
        let rack = (!broker.rack.is_empty()).then(|| broker.rack.clone());
        Endpoint::new(id, &address, rack)
    }

    fn endpoint_of(&self, id: i32) -> Option<Endpoint> {
        self.endpoint(id, self.session.brokers().get(&id)?)
    }
}
