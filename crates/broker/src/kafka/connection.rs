//! A client connection: reads requests and writes responses in the same order.
//!
//! Produce requests are pipelined: batches are submitted while earlier ones await commit. Other
//! requests start after the preceding ones complete, except that consecutive offset commits
//! start together. Reading and writing share one task. An idle connection holds a 1 KiB buffer.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use timberline_kafka::Head;
use timberline_kafka::messages::produce;
use timberline_service::{Caller, Connection, Flow, LogLimiter, Session, wakeups};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::listeners::LENGTH_PREFIX_BYTES;
use super::response::{Outcome, Pending, ResponseFuture};
use super::shares::sessions::Sessions;
use super::{Client, ListenerName, Server, calls, fetch, login};
use crate::busy::BusyTime;

/// Maximum pending responses per connection.
const PENDING_MAX: usize = 64;
/// Size of the read-ahead buffer. Most requests fit in one read.
const READ_AHEAD_BYTES: usize = 1024;
/// Requests larger than this count against the shared memory budget for receiving requests.
const SMALL_REQUEST_BYTES: usize = 64 << 10;
/// Responses of this total size are sent without checking for further ones.
const COMBINED_BYTES_MAX: usize = 4 << 10;
/// A connection yields after writing this much. While a runtime thread copies a response, there may
/// be no thread that polls the other connections.
const WRITE_BYTES_MAX: usize = 256 << 10;

/// A large request's share of the receive budget.
type ReceivePermit = Option<OwnedSemaphorePermit>;

/// The reason reading stopped.
enum End {
    Closed(&'static str),
    /// A request has this length, which is above the limit.
    TooLarge(usize),
    /// The client uses another protocol, such as HTTP, and gets an error in that protocol.
    OtherProtocol(&'static str, &'static [u8]),
}

impl From<&'static str> for End {
    fn from(reason: &'static str) -> End {
        End::Closed(reason)
    }
}

/// Serves a client until it disconnects or sends an invalid request, or the broker stops.
pub(super) async fn serve(server: Arc<Server>, listener: ListenerName, connection: Connection) {
    let peer = connection.peer();
    let session = Session::new(&server.node, Caller::client(Some(&connection.origin())));
    if session.check_not_standby().is_err() {
        // franz-go does not retry after an orderly close of a new connection.
        connection.reset_on_close();
    }
    let (draining, withdrawn) = (session.draining(), session.withdrawn());
    let client = Arc::new(Client {
        server: Arc::clone(&server),
        session,
        listener,
        liveness: Arc::default(),
        host: peer.ip().to_string(),
        name: OnceLock::new(),
        counted: OnceLock::new(),
        library: OnceLock::new(),
        fetches: tokio::sync::Mutex::new(fetch::Fetches::default()),
        share_sessions: Sessions::new(&server.share_sessions),
        login: tokio::sync::Mutex::default(),
        expects_raw_sasl_token: AtomicBool::new(false),
        is_throttled: AtomicBool::new(false),
        close_after_response: AtomicBool::new(false),
        busy: BusyTime::default(),
        producer_guard: timberline_runtime::sync::Mutex::default(),
    });
    let (input, output) = tokio::io::split(connection.with_zero_copy());
    let (responses, pending) = mpsc::channel(PENDING_MAX);
    let mut frames = Frames::new(&server, input);
    let reading = async {
        let ended = tokio::select! {
            ended = read(&client, &mut frames, &responses) => ended,
            () = draining => Ok(()),
        };
        drop(responses);
        match ended {
            // Let the writer send the pending responses.
            Ok(()) => std::future::pending().await,
            Err(End::Closed(why) | End::OtherProtocol(why, _)) => why,
            Err(End::TooLarge(length)) => {
                let limit = frames.largest;
                let reason =
                    format_args!("it has {length} bytes, and kafka.request_bytes_max is {limit}");
                crate::refusals::log(&client.host, reason);
                "the request is too large"
            }
        }
    };
    let both = async {
        tokio::select! {
            // See `ResponseQueue::receive`.
            biased;
            why = reading => tracing::debug!(%peer, why, "connection closed"),
            _ = write(pending, output) => {}
        }
    };
    let both = pin!(both);
    tokio::select! {
        // A new client must get no response, or it would take this broker for a working one.
        biased;
        // Unlike an error code, this makes every client look up leaders and coordinators again.
        () = withdrawn => tracing::debug!(%peer, "connection closed: the disk hangs"),
        () = client.must_move() => tracing::debug!(%peer, "connection closed: another cluster is the primary"),
        () = wakeups::combine_per_poll(client.busy.measure(both)) => {}
    }
}

/// Reads requests until the connection ends.
async fn read(
    client: &Arc<Client>,
    frames: &mut Frames,
    responses: &mpsc::Sender<(Pending, ReceivePermit)>,
) -> Result<(), End> {
    loop {
        let (frame, permit) = match frames.next(client).await {
            Ok(frame) => frame,
            Err(End::OtherProtocol(why, last)) => {
                // Rate-limit this log message, because monitoring tools may probe the port
                // continuously.
                static LOGGED: LazyLock<LogLimiter<(String, String)>> =
                    LazyLock::new(LogLimiter::default);
                if let Some(left_out) = LOGGED.due((client.host.clone(), why.to_owned())) {
                    tracing::warn!(
                        peer = client.host,
                        why,
                        left_out,
                        "a client used another protocol on the Kafka listener"
                    );
                }
                let response: ResponseFuture =
                    Box::pin(async move { Outcome::SendAndClose(vec![last.into()]) });
                let _ = responses.send((Pending::Response(response), None)).await;
                return Ok(());
            }
            Err(gone) => return Err(gone),
        };
        client.session.count_bytes(frame.len(), 0);
        if client.expects_raw_sasl_token.load(Ordering::Relaxed) {
            let response =
                Pending::Response(Box::pin(login::authenticate_raw(Arc::clone(client), frame)));
            if responses.send((response, permit)).await.is_err() {
                return Err(End::Closed("responses can no longer be sent"));
            }
            continue;
        }
        // Other requests may leave slices in a group's state, which would pin the pooled buffer.
        let frame = match permit.is_some() && !frame.starts_with(&produce::API.key.to_be_bytes()) {
            true => Bytes::copy_from_slice(&frame),
            false => frame,
        };
        let (head, message) = Head::read(frame, calls::api_by_key).map_err(|error| {
            tracing::debug!(%error, "invalid request header");
            "invalid request header"
        })?;
        let response = calls::begin(client, head, message).await?;
        if responses.send((response, permit)).await.is_err() {
            return Err(End::Closed("responses can no longer be sent"));
        }
        if client.is_throttled.swap(false, Ordering::Relaxed) {
            client
                .session
                .await_quota(Flow::Produce, client.name())
                .await;
        }
        if !client.busy.charge(&client.session, client.name()).is_zero() {
            client
                .session
                .await_quota(Flow::Requests, client.name())
                .await;
        }
    }
}

/// Pending responses in request order.
struct ResponseQueue {
    pending: mpsc::Receiver<(Pending, ReceivePermit)>,
    /// Requests taken from `pending`, at most [`PENDING_MAX`].
    begun: VecDeque<(ResponseFuture, ReceivePermit)>,
}

impl ResponseQueue {
    /// Completes the next request.
    async fn next_outcome(&mut self) -> Outcome {
        match self.next().await {
            Some((response, _permit)) => response.await,
            None => Outcome::Close,
        }
    }

    /// Waits for a request without registering for a wake-up, because the task polls its writer after
    /// its reader anyway. A task that wakes itself also wakes another runtime thread.
    async fn receive(&mut self) -> Option<(Pending, ReceivePermit)> {
        std::future::poll_fn(|_| match self.pending.try_recv() {
            Err(TryRecvError::Empty) => Poll::Pending,
            received => Poll::Ready(received.ok()),
        })
        .await
    }

    /// Returns the next response to await. An offset commit also starts the commits directly after
    /// it.
    async fn next(&mut self) -> Option<(ResponseFuture, ReceivePermit)> {
        let mut next = match self.begun.is_empty() {
            true => Some(self.receive().await?),
            false => None,
        };
        while let Some((pending, permit)) = next.take() {
            let (response, is_queued) = match pending {
                Pending::Response(response) => (response, false),
                Pending::Commit(commit) => {
                    let begun = commit.await;
                    (begun.response, begun.is_queued)
                }
            };
            self.begun.push_back((response, permit));
            if is_queued && self.begun.len() < PENDING_MAX {
                next = self.pending.try_recv().ok();
            }
        }
        self.begun.pop_front()
    }
}

async fn write(
    pending: mpsc::Receiver<(Pending, ReceivePermit)>,
    mut output: WriteHalf<Connection>,
) -> io::Result<()> {
    let begun = VecDeque::new();
    let mut queue = ResponseQueue { pending, begun };
    let mut unsent = ResponseBuffers::default();
    loop {
        let mut next = pin!(queue.next_outcome());
        // Responses that are already complete share one write.
        let outcome = match futures::poll!(&mut next) {
            Poll::Ready(outcome) => outcome,
            // The request keeps running, because it may hold a lock that others wait for.
            Poll::Pending => tokio::try_join!(unsent.send(&mut output), next.map(Ok))?.1,
        };
        match outcome {
            Outcome::Send(pieces) => unsent.0.extend(pieces),
            Outcome::SendAndClose(pieces) => {
                unsent.0.extend(pieces);
                unsent.send(&mut output).await?;
                return output.shutdown().await;
            }
            Outcome::NoResponse => {}
            Outcome::Close => return unsent.send(&mut output).await,
        }
        if unsent.remaining() >= COMBINED_BYTES_MAX {
            unsent.send(&mut output).await?;
        }
    }
}

/// The buffers of responses, for a vectored write.
#[derive(Default)]
struct ResponseBuffers(VecDeque<Bytes>);

impl ResponseBuffers {
    async fn send(&mut self, output: &mut WriteHalf<Connection>) -> io::Result<()> {
        let mut rest = std::mem::take(self);
        for _ in 1..rest.remaining().div_ceil(WRITE_BYTES_MAX) {
            output
                .write_all_buf(&mut rest.split_to(WRITE_BYTES_MAX))
                .await?;
            tokio::task::yield_now().await;
        }
        output.write_all_buf(&mut rest).await?;
        // TLS may have buffered data.
        output.flush().await
    }

    /// Removes and returns the first `bytes`. [`Buf::take`] would write only 16 buffers at a time.
    fn split_to(&mut self, mut bytes: usize) -> ResponseBuffers {
        let mut first = VecDeque::new();
        while bytes > 0
            && let Some(mut piece) = self.0.pop_front()
        {
            if piece.len() > bytes {
                self.0.push_front(piece.split_off(bytes));
            }
            bytes -= piece.len();
            first.push_back(piece);
        }
        ResponseBuffers(first)
    }
}

impl Buf for ResponseBuffers {
    fn remaining(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.0.front().map_or(&[], |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let filled = slices.iter_mut().zip(&self.0);
        filled
            .map(|(slice, piece)| *slice = IoSlice::new(piece))
            .count()
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(piece) = self.0.front_mut() {
            if count < piece.len() {
                return piece.advance(count);
            }
            count -= piece.len();
            self.0.pop_front();
        }
    }
}

/// Reads a client's request frames.
struct Frames {
    server: Arc<Server>,
    input: ReadHalf<Connection>,
    read_ahead: [u8; READ_AHEAD_BYTES],
    buffered: usize,
    idle_timeout: Duration,
    stall_timeout: Duration,
    largest: usize,
}

impl Frames {
    fn new(server: &Arc<Server>, input: ReadHalf<Connection>) -> Frames {
        let config = &server.node.config().kafka;
        Frames {
            server: Arc::clone(server),
            input,
            read_ahead: [0; READ_AHEAD_BYTES],
            buffered: 0,
            idle_timeout: config.idle_timeout.duration(),
            stall_timeout: config.stall_timeout.duration(),
            largest: config.request_bytes_max.as_usize(),
        }
    }

    /// Reads the next frame, without its length prefix, and reserves its memory. A raw SASL token
    /// may be shorter than a header.
    async fn next(&mut self, client: &Client) -> Result<(Bytes, ReceivePermit), End> {
        while self.buffered < LENGTH_PREFIX_BYTES {
            let read_timeout = match self.buffered {
                0 => self.idle_timeout,
                _ => self.stall_timeout,
            };
            let read = self.input.read(&mut self.read_ahead[self.buffered..]);
            match timeout(read_timeout, read).await {
                // A queue's worker is silent while it processes its records.
                Err(_) if self.buffered == 0 && client.share_sessions.holds_records() => {}
                result => self.buffered += bytes_read(result)?,
            }
        }
        let first = [
            self.read_ahead[0],
            self.read_ahead[1],
            self.read_ahead[2],
            self.read_ahead[3],
        ];
        let length = usize::try_from(i32::from_be_bytes(first)).unwrap_or(usize::MAX);
        let is_short =
            length < Head::FIXED && !client.expects_raw_sasl_token.load(Ordering::Relaxed);
        if is_short || length > self.largest {
            return Err(match other_protocol(first) {
                End::Closed(_) if !is_short => End::TooLarge(length),
                end => end,
            });
        }
        if length <= SMALL_REQUEST_BYTES {
            let mut frame = Vec::with_capacity(length);
            self.read_body(&mut frame, length).await?;
            return Ok((frame.into(), None));
        }
        // A request larger than the whole budget reserves all of it.
        let bytes = length.next_power_of_two().min(self.server.receive_max);
        let permit = reserve(Arc::clone(&self.server.receive_budget), bytes).await?;
        let mut frame = self.server.buffers.take(length);
        self.read_body(&mut frame.bytes, length).await?;
        Ok((Bytes::from_owner(frame), Some(permit)))
    }

    /// Reads the `length` bytes after the length prefix into a buffer with room for them.
    async fn read_body(&mut self, frame: &mut Vec<u8>, length: usize) -> Result<(), End> {
        let available = (self.buffered - LENGTH_PREFIX_BYTES).min(length);
        frame.extend_from_slice(
            &self.read_ahead[LENGTH_PREFIX_BYTES..LENGTH_PREFIX_BYTES + available],
        );
        self.read_ahead
            .copy_within(LENGTH_PREFIX_BYTES + available..self.buffered, 0);
        self.buffered -= LENGTH_PREFIX_BYTES + available;
        while frame.len() < length {
            let missing = length - frame.len();
            let mut rest = (&mut self.input).take(missing as u64);
            bytes_read(timeout(self.stall_timeout, rest.read_buf(frame)).await)?;
        }
        Ok(())
    }
}

/// Waits until a large request may be received.
async fn reserve(
    receive: Arc<Semaphore>,
    length: usize,
) -> Result<OwnedSemaphorePermit, &'static str> {
    let bytes = u32::try_from(length).unwrap_or(u32::MAX);
    let permit = receive.acquire_many_owned(bytes).await;
    permit.map_err(|_| "the broker is stopping")
}

/// The number of bytes read, or the reason to close the connection.
fn bytes_read(
    read: Result<io::Result<usize>, tokio::time::error::Elapsed>,
) -> Result<usize, &'static str> {
    match read {
        Ok(Ok(0)) => Err("the client disconnected"),
        Ok(Ok(count)) => Ok(count),
        Ok(Err(_)) => Err("the connection broke"),
        Err(_) => Err("the read timed out"),
    }
}

/// Identifies the protocol from an invalid length prefix.
fn other_protocol(first: [u8; 4]) -> End {
    match &first {
        b"GET " | b"POST" | b"HEAD" | b"PUT " | b"PRI " => {
            End::OtherProtocol("the client speaks HTTP", HTTP)
        }
        [0x16, 0x03, ..] => {
            End::OtherProtocol("the client speaks TLS, but this listener is plaintext", TLS)
        }
        _ => End::Closed("invalid request length"),
    }
}

/// The response to an HTTP request.
const HTTP: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This port speaks Kafka's protocol. Timberline's console and metrics are on the port of listen.http.\n";
/// The TLS `protocol_version` alert (RFC 8446, section 6).
const TLS: &[u8] = &[21, 3, 1, 0, 2, 2, 70];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_can_be_split_at_any_byte() {
        for at in 0..=6 {
            let mut rest = ResponseBuffers(["ab", "", "cde", "f"].map(Bytes::from).into());
            let first = rest.split_to(at);
            let parts = [first, rest].map(|part| Vec::from(part.0).concat());
            assert_eq!(parts, [&b"abcdef"[..at], &b"abcdef"[at..]]);
        }
    }
}
