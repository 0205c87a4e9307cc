//! Listeners: connections capped, peers that say nothing sent away.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::IncomingStream;
use parking_lot::Mutex;
use prometheus::IntGauge;
use socket2::{SockRef, TcpKeepalive};
use timberline_storage::next_descriptor;
use timberline_tls::{Incoming, Shown, Takes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use crate::Error;
use crate::addresses::reached_by;
use crate::lifecycle::Lifecycle;
use crate::quiet::Quiet;

/// Bytes of HTTP/2's connection preface (RFC 9113, section 3.4); an HTTP/1.1 request is not shorter.
const FIRST_BYTES: usize = 24;
/// What the kernel does on a silent connection, so that firewalls between do not forget it, and hosts that are gone are noticed.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15));
/// Pause after the system refused to accept, usually for want of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A listening socket with its bounds.
pub struct Listener {
    socket: TcpListener,
    /// The key of its address.
    key: &'static str,
    slots: Arc<Semaphore>,
    handshake_timeout: Duration,
    /// A peer that takes nothing for so long is hung up; `None`: the protocol sees to it.
    write_timeout: Option<Duration>,
    /// Bytes that a peer must send before its handshake counts.
    first_bytes: usize,
    connections: IntGauge,
    lifecycle: Arc<Lifecycle>,
    /// Plain connections only, without it.
    takes: Option<Takes>,
    /// Handshakes that failed, by who tried and why.
    failures: Arc<Failures>,
    /// Descriptors from this number on are left to others.
    descriptors_below: usize,
    /// Connections that one address may have; 0: as many as there are slots.
    address_max: usize,
    by_address: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// One of the connections that an address may have.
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

type Failures = Quiet<(IpAddr, String)>;

impl Listener {
    /// Binds the address of a configuration key; gives the one that was taken, too.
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
        if is_every_address && SockRef::from(&socket).only_v6().unwrap_or(false) {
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
            takes: None,
            failures: Arc::default(),
            descriptors_below: usize::MAX,
            address_max: 0,
            by_address: Arc::default(),
        };
        Ok((listener, bound))
    }

    /// Hangs up on peers that take nothing of what is sent for so long.
    pub fn with_write_timeout(mut self, timeout: Duration) -> Listener {
        self.write_timeout = Some(timeout);
        self
    }

    /// Leaves descriptors of the process to others, from this number on: connections wait until a lower one is free.
    pub fn with_descriptors_below(mut self, number: usize) -> Listener {
        self.descriptors_below = number;
        self
    }

    /// Waits as long as a connection takes one of the last descriptors.
    async fn leave_descriptors(&self, stream: &TcpStream) {
        let number = usize::try_from(stream.as_raw_fd()).unwrap_or(0);
        if number < self.descriptors_below {
            return;
        }
        let why = "new connections wait because the process is near its limit of open files (LimitNOFILE=, --ulimit nofile=)";
        let of_process = (Ipv4Addr::UNSPECIFIED.into(), why.to_owned());
        if let Some(left_out) = self.failures.due(of_process) {
            tracing::warn!(left_out, "{why}");
        }
        while next_descriptor() >= self.descriptors_below {
            tokio::time::sleep(ACCEPT_RETRY).await;
        }
    }

    /// Takes no more than so many connections from one address; 0: that does not matter.
    pub fn with_address_max(mut self, max: usize) -> Listener {
        self.address_max = max;
        self
    }

    /// `None`: the address has as many as it may.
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

    /// Takes connections by TLS, and plain ones if that is said.
    pub fn with_tls(mut self, takes: Option<Takes>) -> Listener {
        self.takes = takes;
        self
    }

    /// For protocols whose first message may be shorter than HTTP's.
    pub fn with_first_bytes(mut self, bytes: usize) -> Listener {
        self.first_bytes = bytes;
        self
    }

    /// The next connection, once there is a slot for it. Errors of one connection are not the listener's.
    pub async fn next(&self) -> Connection {
        let mut told = false;
        loop {
            // Never closed, so this never fails.
            let Ok(slot) = Arc::clone(&self.slots).acquire_owned().await else {
                std::future::pending::<()>().await;
                continue;
            };
            match self.socket.accept().await {
                Ok((stream, peer)) => {
                    // Answers are small and awaited.
                    let _ = stream.set_nodelay(true);
                    let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
                    self.leave_descriptors(&stream).await;
                    let address = peer.ip().to_canonical();
                    let Some(of_address) = self.slot_of(address) else {
                        let why = "the address has reached its connection limit";
                        if let Some(left_out) = self.failures.due((address, why.to_owned())) {
                            tracing::warn!(%peer, listener = self.key, why, left_out, "a connection was refused");
                        }
                        self.lifecycle.connection_refused(self.key, peer, why);
                        continue;
                    };
                    tracing::debug!(%peer, "connected");
                    return Connection::new(stream, peer, (slot, of_address), self);
                }
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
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

/// Where a request comes from: the extension that requests of HTTP have.
#[derive(Clone, Debug)]
pub struct Origin {
    /// Who connected.
    pub address: SocketAddr,
    /// The key of the listener's address.
    pub listener: &'static str,
    /// By which address of this host; `None`: by one that the other side does not know.
    pub reached: Option<IpAddr>,
    /// What its handshake has shown.
    pub shown: Shown,
}

/// A connection that holds its slot, must say something soon, and can be hung up.
pub struct Connection {
    stream: Incoming,
    shown: Shown,
    listener: &'static str,
    lifecycle: Arc<Lifecycle>,
    /// Where it is said that the handshake failed.
    failures: Arc<Failures>,
    peer: SocketAddr,
    reached: Option<IpAddr>,
    /// Until the first bytes have come.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Bytes that are missing until then.
    first_bytes: usize,
    write_timeout: Option<Duration>,
    /// While the peer takes nothing.
    stalled: Option<Pin<Box<Sleep>>>,
    hang_up: Pin<Box<dyn Future<Output = ()> + Send>>,
    connections: IntGauge,
    _slot: Slot,
}

/// What a connection holds of the listener's bounds.
type Slot = (OwnedSemaphorePermit, Option<AddressSlot>);

impl Connection {
    fn new(stream: TcpStream, peer: SocketAddr, slot: Slot, listener: &Listener) -> Connection {
        let lifecycle = Arc::clone(&listener.lifecycle);
        let shown = Shown::default();
        listener.connections.inc();
        let local = stream.local_addr().ok();
        Connection {
            reached: local.and_then(|local| reached_by(peer, local)),
            stream: Incoming::new(stream, listener.takes.as_ref(), &shown),
            shown,
            listener: listener.key,
            lifecycle: Arc::clone(&lifecycle),
            failures: Arc::clone(&listener.failures),
            peer,
            deadline: Some(Box::pin(tokio::time::sleep(listener.handshake_timeout))),
            first_bytes: listener.first_bytes,
            write_timeout: listener.write_timeout,
            stalled: None,
            hang_up: Box::pin(async move { lifecycle.hang_up.notified().await }),
            connections: listener.connections.clone(),
            _slot: slot,
        }
    }
}

impl Connection {
    /// Who is on the other side.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Where it comes from, and what its handshake shows.
    pub fn origin(&self) -> Origin {
        Origin {
            address: self.peer,
            listener: self.listener,
            reached: self.reached,
            shown: self.shown.clone(),
        }
    }

    /// Says why hands could not be shaken: the other side hears little of it.
    fn tell(&self, error: &io::Error) {
        let is_of_handshake = matches!(
            error.kind(),
            io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied
        );
        if !is_of_handshake || self.shown.is_encrypted() {
            return;
        }
        let why = error.to_string();
        if let Some(left_out) = self.failures.due((self.peer.ip(), why.clone())) {
            tracing::warn!(peer = %self.peer, listener = self.listener, why, left_out, "a connection was refused");
        }
        self.lifecycle
            .connection_refused(self.listener, self.peer, &why);
    }

    /// Looks at what a write came to: nothing for too long is the end.
    fn written<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // Who speaks first may be the broker.
        if let Poll::Ready(Err(error)) = &result {
            self.tell(error);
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
        if this.hang_up.as_mut().poll(context).is_ready() {
            this.hang_up = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = buffer.filled().len();
        let result = Pin::new(&mut this.stream).poll_read(context, buffer);
        if let Poll::Ready(Err(error)) = &result {
            this.tell(error);
        }
        if let Some(deadline) = &mut this.deadline {
            let came = buffer.filled().len() - before;
            this.first_bytes = this.first_bytes.saturating_sub(came);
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
        this.written(context, result)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(context);
        this.written(context, result)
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
        let result = Pin::new(&mut this.stream).poll_write_vectored(context, bytes);
        this.written(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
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
