//! An accepted connection, with or without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::serve::IncomingStream;
use prometheus::IntGauge;
use socket2::SockRef;
use timberline_runtime::net::{TcpStream, os_socket};
use timberline_storage::disk::FileRange;
use timberline_tls::{Incoming, PeerCertificate};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use super::{AddressSlot, Failures, Listener};
use crate::addresses::reached_by;
use crate::connection_login::ConnectionLogin;
use crate::eviction::{Activity, Evictable};
use crate::lifecycle::Lifecycle;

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
    pub login: Arc<ConnectionLogin>,
}

/// A connection that holds a listener slot, has a handshake deadline and can be closed by the
/// broker.
pub struct Connection {
    pub(super) stream: Incoming,
    pub(super) uses_zero_copy: bool,
    pub(super) handshake: PeerCertificate,
    pub(super) login: Arc<ConnectionLogin>,
    pub(super) listener: &'static str,
    pub(super) lifecycle: Arc<Lifecycle>,
    /// Rate limiter for logging handshake failures.
    pub(super) failures: Arc<Failures>,
    pub(super) peer: SocketAddr,
    pub(super) reached: Option<IpAddr>,
    /// The handshake deadline, set until the initial bytes have arrived.
    pub(super) deadline: Option<Pin<Box<Sleep>>>,
    /// Bytes still required before the handshake deadline.
    pub(super) first_bytes: usize,
    pub(super) write_timeout: Option<Duration>,
    /// The write deadline, set while writes are blocked.
    pub(super) stalled: Option<Pin<Box<Sleep>>>,
    pub(super) close_signal: Pin<Box<dyn Future<Output = ()> + Send>>,
    pub(super) activity: Option<Arc<Activity>>,
    pub(super) connections: IntGauge,
    pub(super) _slot: Slot,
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
    pub(super) fn new(
        stream: TcpStream,
        peer: SocketAddr,
        slot: Slot,
        listener: &Listener,
    ) -> Connection {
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
