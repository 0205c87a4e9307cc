//! One HTTP/2 connection to one broker.
//!
//! Made from hyper directly: tonic's channel can't raise the frame size and hides the end of a connection behind
//! reconnects of its own, and here that end is news. It closes with its last holder.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use socket2::SockRef;
use timberline_proto::error::{ApiError, Reason};
use timberline_tls::{ClientTls, Outgoing, dial_prepared};
use tokio::net::TcpSocket;
use tokio::task::AbortHandle;
use tonic::body::Body;

use super::limits::{
    BULK_KEEPALIVE, BULK_KEEPALIVE_TIMEOUT, BULK_SEND_BYTES, BULK_SILENCE_MAX, BULK_UNSENT_BYTES,
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, FRAME_BYTES, HEADER_BYTES_MAX, PROMPT_KEEPALIVE,
    PROMPT_KEEPALIVE_TIMEOUT, PROMPT_SEND_BYTES, SMALL_PACKET_BYTES, STREAM_WINDOW_BYTES,
};

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Prompt,
    /// Bulk, and calls.
    Bulk,
}

/// How large the packets to a broker are. Where the network takes less than this host's interface says, large ones vanish without a word. So
/// after a connection on which nothing came through, the next one has the other size.
#[derive(Debug, Default)]
pub(super) struct PacketSize {
    is_small: AtomicBool,
}

impl PacketSize {
    /// Returns whether they are small from now on.
    fn change(&self) -> bool {
        !self.is_small.fetch_xor(true, Ordering::Relaxed)
    }
}

/// Whether a connection ended because nothing came through.
fn is_silence(error: &hyper::Error) -> bool {
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        let error_of_socket = error.downcast_ref::<io::Error>();
        if error_of_socket.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            return true;
        }
        source = error.source();
    }
    error.is_timeout()
}

/// Why a broker could not be talked to.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    /// Nobody listens there: its process is gone.
    pub(super) refused: bool,
    pub(super) error: ApiError,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        Failure {
            refused: false,
            error,
        }
    }
}

/// A connection; clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    requests: http2::SendRequest<Body>,
    origin: http::Uri,
    _driver: Arc<Driver>,
}

/// Ends the connection when nobody holds it, whatever state its streams are in.
struct Driver(AbortHandle);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The error of a broker that can't be reached.
pub(super) fn unreachable(address: &str, why: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Reason::PeerUnreachable,
        format!("cannot reach the broker at {address}: {why}"),
    )
    .with("address", address)
}

impl Connection {
    /// Connects to HOST:PORT. `own` is where this broker listens, if another one is meant.
    pub(super) async fn open(
        address: &str,
        own: Option<SocketAddr>,
        purpose: Use,
        tls: Option<ClientTls>,
        packets: &Arc<PacketSize>,
    ) -> Result<Connection, Failure> {
        let failed = |why: &dyn std::fmt::Display| Failure::from(unreachable(address, why));
        let origin: http::Uri = format!("http://{address}")
            .parse()
            .map_err(|error| failed(&format!("not HOST:PORT: {error}")))?;
        let are_small = packets.is_small.load(Ordering::Relaxed);
        let (is_resolved, is_there) = (AtomicBool::new(false), AtomicBool::new(false));
        let connect = async {
            let prepare = |socket: &TcpSocket| {
                is_resolved.store(true, Ordering::Relaxed);
                match are_small {
                    true => SockRef::from(socket).set_tcp_mss(SMALL_PACKET_BYTES),
                    false => Ok(()),
                }
            };
            let dialed = dial_prepared(address, own, prepare).await;
            let socket = dialed.map_err(|error| Failure {
                refused: error.kind() == io::ErrorKind::ConnectionRefused,
                ..failed(&error)
            })?;
            is_there.store(true, Ordering::Relaxed);
            socket.set_nodelay(true).map_err(|error| failed(&error))?;
            if purpose == Use::Bulk {
                let socket = SockRef::from(&socket);
                // Where the system does not know it, what comes later waits longer.
                let _ = socket.set_tcp_notsent_lowat(BULK_UNSENT_BYTES);
                let _ = socket.set_tcp_user_timeout(Some(BULK_SILENCE_MAX));
            }
            let socket = match &tls {
                None => Outgoing::Plain(socket),
                Some(tls) => {
                    let shaken = tls.shake_hands(address, socket).await;
                    shaken.map_err(|error| failed(&error))?
                }
            };
            let (send_bytes, interval, timeout) = match purpose {
                Use::Prompt => (
                    PROMPT_SEND_BYTES,
                    PROMPT_KEEPALIVE,
                    PROMPT_KEEPALIVE_TIMEOUT,
                ),
                Use::Bulk => (BULK_SEND_BYTES, BULK_KEEPALIVE, BULK_KEEPALIVE_TIMEOUT),
            };
            http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .max_frame_size(FRAME_BYTES)
                .max_header_list_size(HEADER_BYTES_MAX)
                .max_send_buf_size(send_bytes)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .keep_alive_interval(interval)
                .keep_alive_timeout(timeout)
                .handshake(TokioIo::new(socket))
                .await
                .map_err(|error| failed(&error))
        };
        let (requests, driver) = tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|_| {
                // Certificates are large.
                if is_there.load(Ordering::Relaxed) {
                    packets.change();
                }
                let what = match is_resolved.load(Ordering::Relaxed) {
                    true => "no connection",
                    false => "the host name could not be resolved",
                };
                failed(&format!("{what} within {CONNECT_TIMEOUT:?}"))
            })??;
        let (packets, to) = (Arc::clone(packets), address.to_owned());
        let task = tokio::spawn(async move {
            if let Err(error) = driver.await {
                // A broker that hangs ends its prompt connection first, and the bulk one with it: here only entries did not come through.
                if is_silence(&error) && packets.change() && purpose == Use::Bulk {
                    tracing::warn!(
                        address = to,
                        "sending entries to a broker timed out; reconnecting with smaller packets in case the network drops large ones"
                    );
                }
                // Its streams hear of it.
                tracing::debug!(%error, "peer connection ended");
            }
        });
        Ok(Connection {
            requests,
            origin,
            _driver: Arc::new(Driver(task.abort_handle())),
        })
    }

    pub(super) fn origin(&self) -> http::Uri {
        self.origin.clone()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }
}

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future =
        Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send + 'static>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.requests.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.requests.send_request(request))
    }
}
