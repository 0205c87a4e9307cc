//! Serves the Kafka protocol.
//!
//! ```text
//!  connection ── frames in order ──► calls ──► produce, fetch, cluster, groups, admin ──► Session
//! ```
//!
//! - `connection`: framing and response ordering. `buffers`: their memory. `response`: outcomes.
//! - `calls`: the table of supported APIs. `error`: Kafka error codes.
//! - `produce`, `fetch`: zero-copy record transfer. `offsets`: offset lookups.
//! - `joining`: adds partitions to transactions. `cluster`: metadata. `listing`: its delay topics.
//! - `groups`: both consumer group protocols. `shares`: share groups.
//! - `admin`: the admin APIs. `login`: SASL.
//! - `listeners`: opens them. `reachability`: checks advertised addresses.
//! - `waiting`: responses during startup.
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
mod listeners;
mod listing;
mod lists;
mod login;
mod offsets;
mod produce;
mod reachability;
mod response;
mod shares;
mod standby;
mod transactions;
mod waiting;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures::FutureExt;
use futures::future::join_all;
use timberline_service::{CountedConnection, Listener, Node, Phase, Session, StaleProducer};
use timberline_state::groups::limits::TEXT_LEN_MAX;
use timberline_state::metadata::table::Broker;
use timberline_tls::BrokerTls;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

pub(crate) use listeners::{ListenerName, OpenListeners, open};
pub(crate) use waiting::reject_while_waiting;

use crate::busy::BusyTime;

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
    unsupported_logged_at: timberline_runtime::sync::Mutex<Option<Instant>>,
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
        unsupported_logged_at: timberline_runtime::sync::Mutex::default(),
    });
    let (lifecycle, pool) = (node.lifecycle(), Arc::clone(&server.buffers));
    let mut tasks = vec![lifecycle.spawn("kafka-buffers", |task| pool.evict_periodically(task))];
    let mut by_task = BTreeMap::<_, Vec<_>>::new();
    for (name, listener, bound) in open {
        let listener = listener.with_write_timeout(stall_timeout);
        tokio::spawn(reachability::check(
            Arc::clone(node),
            name.clone(),
            bound,
            tls.clone(),
        ));
        let accepting = by_task.entry(name.task()).or_default();
        accepting.push(accept(Arc::clone(&server), name, listener));
    }
    for (name, accepting) in by_task {
        tasks.push(lifecycle.spawn(name, |task| {
            task.works();
            join_all(accepting).map(drop)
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
                tokio::spawn(connection::serve(Arc::clone(&server), name.clone(), connection));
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
    library: OnceLock<listing::Library>,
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
    producer_guard: timberline_runtime::sync::Mutex<Option<StaleProducer>>,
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
