//! Listeners with connection limits and handshake timeouts.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::serve::IncomingStream;
use prometheus::IntGauge;
use socket2::{SockRef, TcpKeepalive};
use timberline_runtime::net::{TcpListener, TcpStream, os_socket};
use timberline_runtime::sync::Mutex;
use timberline_storage::disk::FileRange;
use timberline_storage::next_descriptor;
use timberline_tls::{Accepts, Incoming, PeerCertificate};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use crate::Error;
use crate::base::addresses::reached_by;
use crate::base::connection_login::ConnectionLogin;
use crate::base::eviction::{Activity, Evictable};
use crate::base::lifecycle::Lifecycle;
use crate::base::log_limiter::LogLimiter;
use crate::base::warnings::WarningSubject;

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

/// The origin of a request, attached to HTTP requests as an extension.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The client's address.
    pub address: SocketAddr,
    /// The configuration key of the listen address.
    pub listener: &'static str,
    /// The local address that the client connected to. `None` if the client does not know it.
    pub reached: Option<IpAddr>,
    /// The result of the TLS handshake.
    pub handshake: PeerCertificate,
    pub(crate) login: Arc<ConnectionLogin>,
}

/// A connection that holds a listener slot, has a handshake deadline and can be closed by the
/// broker.
pub struct Connection {
    stream: Incoming,
    uses_zero_copy: bool,
    handshake: PeerCertificate,
    login: Arc<ConnectionLogin>,
    listener: &'static str,
    lifecycle: Arc<Lifecycle>,
    /// Rate limiter for logging handshake failures.
    failures: Arc<Failures>,
    peer: SocketAddr,
    reached: Option<IpAddr>,
    /// The handshake deadline, set until the initial bytes have arrived.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Bytes still required before the handshake deadline.
    first_bytes: usize,
    write_timeout: Option<Duration>,
    /// The write deadline, set while writes are blocked.
    stalled: Option<Pin<Box<Sleep>>>,
    close_signal: Pin<Box<dyn Future<Output = ()> + Send>>,
    activity: Option<Arc<Activity>>,
    connections: IntGauge,
    _slot: Slot,
}

/// Completes when the broker closes a connection.
async fn closing(lifecycle: Arc<Lifecycle>, on_withdrawal: bool, activity: Option<Arc<Activity>>) {
    let evicted =
        futures::future::OptionFuture::from(activity.as_ref().map(|at| at.evicted.notified()));
    let withdraws = async {
        lifecycle.withdrawn(false).await;
        lifecycle.withdrawn(true).await;
    };
    tokio::select! {
        () = lifecycle.close_connections.notified() => {}
        () = withdraws, if on_withdrawal => {}
        Some(()) = evicted => {}
    }
}

/// The permits that count a connection against the listener's limits.
type Slot = (OwnedSemaphorePermit, Option<AddressSlot>);

impl Connection {
    fn new(stream: TcpStream, peer: SocketAddr, slot: Slot, listener: &Listener) -> Connection {
        let lifecycle = Arc::clone(&listener.lifecycle);
        let handshake = PeerCertificate::default();
        listener.connections.inc();
        let local = stream.local_addr().ok();
        let activity = listener.evictable.as_ref().map(Evictable::add);
        Connection {
            reached: local.and_then(|local| reached_by(peer, local)),
            stream: Incoming::new(stream, listener.tls.as_ref(), &handshake),
            handshake,
            login: Arc::default(),
            listener: listener.key,
            lifecycle: Arc::clone(&lifecycle),
            failures: Arc::clone(&listener.failures),
            peer,
            deadline: Some(Box::pin(tokio::time::sleep(listener.handshake_timeout))),
            first_bytes: listener.first_bytes,
            write_timeout: listener.write_timeout,
            stalled: None,
            uses_zero_copy: false,
            close_signal: Box::pin(closing(
                lifecycle,
                listener.closes_on_withdrawal,
                activity.clone(),
            )),
            activity,
            connections: listener.connections.clone(),
            _slot: slot,
        }
    }
}

impl Connection {
    /// Without TLS, sends large batches directly from their files. They must all be committed.
    pub fn with_zero_copy(mut self) -> Connection {
        self.uses_zero_copy = true;
        self
    }

    /// Makes the connection end with a reset instead of an orderly close.
    pub fn reset_on_close(&self) {
        if let Some(socket) = self.stream.socket().and_then(os_socket) {
            // If this fails, the client sees an orderly close.
            let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
        }
    }

    /// The remote address.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// The connection's origin and the identity presented in its handshake.
    pub fn origin(&self) -> Origin {
        Origin {
            address: self.peer,
            listener: self.listener,
            reached: self.reached,
            handshake: self.handshake.clone(),
            login: Arc::clone(&self.login),
        }
    }

    /// Logs a handshake failure, because the client receives few details about it.
    fn report_handshake_error(&self, error: &io::Error) {
        let is_of_handshake = matches!(
            error.kind(),
            io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied
        );
        if !is_of_handshake || self.handshake.is_encrypted() {
            return;
        }
        let why = error.to_string();
        if let Some(left_out) = self.failures.due((self.peer.ip(), why.clone())) {
            tracing::warn!(peer = %self.peer, listener = self.listener, why, left_out, "a connection was refused");
        }
        self.lifecycle
            .connection_rejected(self.listener, self.peer, &why);
    }

    /// Applies the write timeout to the result of a write.
    fn apply_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // The handshake can also fail during a write.
        if let Poll::Ready(Err(error)) = &result {
            self.report_handshake_error(error);
        }
        if let (Some(activity), true) = (&self.activity, result.is_ready()) {
            activity.note();
        }
        let Some(timeout) = self.write_timeout else {
            return result;
        };
        if result.is_ready() {
            self.stalled = None;
            return result;
        }
        let stalled = self
            .stalled
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        if stalled.as_mut().poll(context).is_ready() {
            tracing::debug!(peer = %self.peer, "write timed out");
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.dec();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.close_signal.as_mut().poll(context).is_ready() {
            this.close_signal = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = buffer.filled().len();
        let result = Pin::new(&mut this.stream).poll_read(context, buffer);
        if let Poll::Ready(Err(error)) = &result {
            this.report_handshake_error(error);
        }
        if let (Some(activity), true) = (&this.activity, result.is_ready()) {
            activity.note();
        }
        if let Some(deadline) = &mut this.deadline {
            let received = buffer.filled().len() - before;
            this.first_bytes = this.first_bytes.saturating_sub(received);
            if this.first_bytes == 0 {
                this.deadline = None;
            } else if result.is_pending() && deadline.as_mut().poll(context).is_ready() {
                tracing::debug!(peer = %this.peer, "handshake timed out");
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(context, bytes);
        this.apply_write_timeout(context, result)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(context);
        this.apply_write_timeout(context, result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = match &mut this.stream {
            Incoming::Plain(socket) if this.uses_zero_copy => {
                poll_zero_copy(socket, context, bytes)
            }
            stream => Pin::new(stream).poll_write_vectored(context, bytes),
        };
        this.apply_write_timeout(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Sends the first slice from its file, or else copies the slices before the next one that has a file.
fn poll_zero_copy(
    socket: &mut TcpStream,
    context: &mut Context<'_>,
    slices: &[io::IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let range = slices.first().and_then(|first| FileRange::of(first));
    let Some((range, socket)) = range.zip(os_socket(socket)) else {
        let copied = slices
            .iter()
            .take_while(|slice| FileRange::of(slice).is_none());
        let copied = &slices[..copied.count()];
        // Writing no bytes would look like a closed connection.
        let is_empty = copied.iter().all(|slice| slice.is_empty());
        return Pin::new(socket)
            .poll_write_vectored(context, if is_empty { slices } else { copied });
    };
    loop {
        ready!(socket.poll_write_ready(context))?;
        match socket.try_io(Interest::WRITABLE, || range.send(socket)) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            sent => return Poll::Ready(sent),
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Origin;

    fn connect_info(&self) -> Origin {
        self.origin()
    }
}

impl axum::extract::connect_info::Connected<IncomingStream<'_, Listener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Origin {
        stream.io().origin()
    }
}
