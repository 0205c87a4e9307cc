//! Listeners with connection limits and handshake timeouts.

mod connection;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use prometheus::IntGauge;
use socket2::{SockRef, TcpKeepalive};
use timberline_runtime::net::{TcpListener, TcpStream, os_socket};
use timberline_runtime::sync::Mutex;
use timberline_storage::next_descriptor;
use timberline_tls::Accepts;
use tokio::sync::Semaphore;

pub use self::connection::{Connection, Origin};
use crate::error::Error;
use crate::eviction::Evictable;
use crate::lifecycle::Lifecycle;
use crate::log_limiter::LogLimiter;
use crate::warnings::WarningSubject;

/// Size in bytes of the HTTP/2 connection preface (RFC 9113, section 3.4). An HTTP/1.1 request is
/// at least this long.
const FIRST_BYTES: usize = 24;
/// TCP keepalive, which preserves firewall state for idle connections and detects dead hosts.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15));
/// Delay after `accept` fails, usually because file descriptors are exhausted.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// How long an evicted connection may take to close before another is evicted.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(200);
/// A listener that has accepted nothing for this long because of a limit gives a warning.
const WAIT_WARNING: Duration = Duration::from_secs(1);

/// A listening socket and its connection limits.
pub struct Listener {
    socket: TcpListener,
    /// The configuration key of the listen address.
    key: &'static str,
    slots: Arc<Semaphore>,
    handshake_timeout: Duration,
    /// How long a peer may read nothing before it is disconnected. `None` if the protocol has its
    /// own timeout.
    write_timeout: Option<Duration>,
    /// Bytes that a peer must send for its handshake to count as complete.
    first_bytes: usize,
    connections: IntGauge,
    lifecycle: Arc<Lifecycle>,
    /// TLS settings. `None` for plaintext only.
    tls: Option<Accepts>,
    /// Rate limiter for logging failures, by address and reason.
    failures: Arc<Failures>,
    /// File descriptors at or above this number are reserved for other uses.
    descriptors_below: usize,
    /// Set if a new connection replaces a quiet one when the listener is full.
    evictable: Option<Evictable>,
    closes_on_withdrawal: bool,
    /// Maximum connections per IP address. With 0, only the listener's total limit applies.
    address_max: usize,
    by_address: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// Counts one connection against the per-address limit.
struct AddressSlot {
    address: IpAddr,
    all: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        if let Some(count) = all.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.address);
            }
        }
    }
}

type Failures = LogLimiter<(IpAddr, String)>;

impl Listener {
    /// Binds the address set by a configuration key. Also returns the address actually bound.
    ///
    /// # Errors
    /// [`Error::Listen`], which names the key.
    pub async fn open(
        (address, key): (SocketAddr, &'static str),
        connections_max: usize,
        handshake_timeout: Duration,
        connections: IntGauge,
        lifecycle: &Arc<Lifecycle>,
    ) -> Result<(Listener, SocketAddr), Error> {
        let failed = |source| Error::Listen {
            address,
            key,
            source,
        };
        let socket = TcpListener::bind(address).await.map_err(failed)?;
        let bound = socket.local_addr().map_err(failed)?;
        let is_every_address = bound.is_ipv6() && bound.ip().is_unspecified();
        if is_every_address
            && os_socket(&socket)
                .is_some_and(|socket| SockRef::from(socket).only_v6().unwrap_or(false))
        {
            tracing::warn!(
                "{key} = {bound} accepts no IPv4 connections because this host has net.ipv6.bindv6only = 1; listen on 0.0.0.0 for IPv4"
            );
        }
        let listener = Listener {
            socket,
            key,
            slots: Arc::new(Semaphore::new(connections_max)),
            handshake_timeout,
            write_timeout: None,
            first_bytes: FIRST_BYTES,
            connections,
            lifecycle: Arc::clone(lifecycle),
            tls: None,
            failures: Arc::default(),
            descriptors_below: usize::MAX,
            evictable: None,
            closes_on_withdrawal: false,
            address_max: 0,
            by_address: Arc::default(),
        };
        Ok((listener, bound))
    }

    /// Disconnects peers that read nothing for this long.
    pub fn with_write_timeout(mut self, timeout: Duration) -> Listener {
        self.write_timeout = Some(timeout);
        self
    }

    /// Reserves file descriptors at or above `number` for other uses. Connections wait until a
    /// lower descriptor is free.
    pub fn with_descriptors_below(mut self, number: usize) -> Listener {
        self.descriptors_below = number;
        self
    }

    /// Waits while the connection would use one of the reserved file descriptors.
    async fn wait_for_descriptors(&self, stream: &impl AsRawFd) {
        let number = usize::try_from(stream.as_raw_fd()).unwrap_or(0);
        if number < self.descriptors_below {
            return;
        }
        let reason = "new connections wait because the process is near its limit of open files (LimitNOFILE=, --ulimit nofile=)";
        let of_process = (Ipv4Addr::UNSPECIFIED.into(), reason.to_owned());
        if let Some(left_out) = self.failures.due(of_process) {
            tracing::warn!(left_out, "{reason}");
        }
        while next_descriptor() >= self.descriptors_below {
            tokio::time::sleep(ACCEPT_RETRY).await;
        }
    }

    /// Limits connections per address. 0 means no limit.
    pub fn with_address_max(mut self, max: usize) -> Listener {
        self.address_max = max;
        self
    }

    /// Counts a connection against the per-address limit. Returns `None` if the address is at its
    /// limit.
    fn slot_of(&self, address: IpAddr) -> Option<Option<AddressSlot>> {
        if self.address_max == 0 {
            return Some(None);
        }
        let mut all = self.by_address.lock();
        let count = all.entry(address).or_default();
        if *count >= self.address_max {
            return None;
        }
        *count += 1;
        drop(all);
        let all = Arc::clone(&self.by_address);
        Some(Some(AddressSlot { address, all }))
    }

    /// Closes the open connections when the broker withdraws. Their calls may never complete.
    pub fn with_close_on_withdrawal(mut self) -> Listener {
        self.closes_on_withdrawal = true;
        self
    }

    /// At the limit, closes the connection that has been quiet longest, instead of delaying a new one.
    pub fn with_eviction(mut self) -> Listener {
        self.evictable = Some(Evictable::default());
        self
    }

    /// If the listener is full and evicts, waits for a connection and then frees a slot for it.
    async fn make_room(&self) -> Option<io::Result<(TcpStream, SocketAddr)>> {
        let is_full = || self.slots.available_permits() == 0;
        let evictable = self.evictable.as_ref().filter(|_| is_full())?;
        let accepted = self.socket.accept().await;
        while is_full() {
            evictable.evict_one();
            let _ = tokio::time::timeout(EVICTION_TIMEOUT, self.slots.acquire()).await;
        }
        Some(accepted)
    }

    /// Sets whether TLS and plaintext connections are accepted.
    pub fn with_tls(mut self, tls: Option<Accepts>) -> Listener {
        self.tls = tls;
        self
    }

    /// Sets the minimum handshake size, for protocols whose first message may be shorter than
    /// HTTP's.
    pub fn with_first_bytes(mut self, bytes: usize) -> Listener {
        self.first_bytes = bytes;
        self
    }

    /// Runs a wait that holds up new connections, with a warning if it lasts.
    async fn warn_while<T>(&self, cause: &str, wait: impl Future<Output = T>) -> T {
        let (warnings, subject) = (
            &self.lifecycle.warnings,
            WarningSubject::Connections(self.key),
        );
        let mut wait = std::pin::pin!(wait);
        let result = match tokio::time::timeout(WAIT_WARNING, &mut wait).await {
            Ok(result) => result,
            Err(_) => {
                let text = format!("new connections to {} wait, because {cause}", self.key);
                warnings.set(subject, Some(text));
                wait.await
            }
        };
        warnings.set(subject, None);
        result
    }

    /// Accepts the next connection once a slot is free. An error on one connection does not fail
    /// the listener.
    pub async fn next(&self) -> Connection {
        let mut logged = false;
        loop {
            let waiting = self.make_room().await;
            // The semaphore is never closed, so this cannot fail.
            let slot = Arc::clone(&self.slots).acquire_owned();
            let Ok(slot) = self
                .warn_while("the connection limit is reached", slot)
                .await
            else {
                std::future::pending::<()>().await;
                continue;
            };
            let accepted = match waiting {
                Some(accepted) => accepted,
                None => self.socket.accept().await,
            };
            match accepted {
                Ok((stream, peer)) => {
                    // Responses are small and latency-sensitive.
                    let _ = stream.set_nodelay(true);
                    if let Some(socket) = os_socket(&stream) {
                        let _ = SockRef::from(socket).set_tcp_keepalive(&KEEPALIVE);
                        let descriptors = self.wait_for_descriptors(socket);
                        self.warn_while("too many files are open", descriptors)
                            .await;
                    }
                    let address = peer.ip().to_canonical();
                    let Some(of_address) = self.slot_of(address) else {
                        let why = "the address has reached its connection limit";
                        if let Some(left_out) = self.failures.due((address, why.to_owned())) {
                            tracing::warn!(%peer, listener = self.key, why, left_out, "a connection was refused");
                        }
                        self.lifecycle.connection_rejected(self.key, peer, why);
                        continue;
                    };
                    tracing::debug!(%peer, "connected");
                    return Connection::new(stream, peer, (slot, of_address), self);
                }
                Err(error) => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::warn!(%error, "cannot accept connections; retrying");
                    }
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }
}

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let connection = self.next().await;
        let peer = connection.peer;
        (connection, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}
