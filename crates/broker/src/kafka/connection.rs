//! A client connection: reads requests and writes responses in the same order.
//!
//! Produce requests are pipelined: batches are submitted while earlier ones await commit. Other
//! requests start after the preceding responses are sent, except that consecutive offset commits
//! start together. Reading and writing share one task. An idle connection holds a 1 KiB buffer.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use timberline_kafka::Head;
use timberline_node::{Caller, Connection, Flow, Quiet, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::answer::{Answer, Outcome, Pending};
use super::{Client, ListenerName, Server, calls, fetch, login};
use crate::busy::BusyTime;

/// Size of a request's length prefix. Receiving it completes the listener's handshake.
pub(super) const FIRST_BYTES: usize = 4;
/// Maximum pending responses per connection.
const PENDING_MAX: usize = 64;
/// Size of the read-ahead buffer. Most requests fit in one read.
const AHEAD: usize = 1024;
/// Larger requests count against the shared receive budget.
const SMALL: usize = 64 << 10;
/// Upper bound on the buffer allocated before a request's body arrives.
const ROOM_FIRST: usize = 1 << 20;

/// A large request's share of the receive budget.
type Room = Option<OwnedSemaphorePermit>;

/// The reason reading stopped.
enum End {
    Gone(&'static str),
    /// The client uses another protocol, such as HTTP, and gets an error in that protocol.
    OtherProtocol(&'static str, &'static [u8]),
}

impl From<&'static str> for End {
    fn from(why: &'static str) -> End {
        End::Gone(why)
    }
}

/// Serves a client until it disconnects or sends an invalid request, or the broker stops.
pub(super) async fn serve(server: Arc<Server>, listener: ListenerName, connection: Connection) {
    let peer = connection.peer();
    let session = Session::new(&server.node, Caller::client(Some(&connection.origin())));
    let draining = session.draining();
    let client = Arc::new(Client {
        server: Arc::clone(&server),
        session,
        listener,
        life: Arc::default(),
        host: peer.ip().to_string(),
        name: OnceLock::new(),
        counted: OnceLock::new(),
        fetches: tokio::sync::Mutex::new(fetch::Fetches::default()),
        login: tokio::sync::Mutex::default(),
        says_bare: AtomicBool::new(false),
        owes: AtomicBool::new(false),
        is_sent_away: AtomicBool::new(false),
        busy: BusyTime::default(),
        unaware: parking_lot::Mutex::default(),
    });
    let (input, output) = tokio::io::split(connection);
    let (answers, pending) = mpsc::channel(PENDING_MAX);
    let mut frames = Frames::new(&server, input);
    let reading = async {
        let ended = tokio::select! {
            ended = read(&client, &mut frames, &answers) => ended,
            () = draining => Ok(()),
        };
        drop(answers);
        match ended {
            // Let the writer send the pending responses.
            Ok(()) => std::future::pending().await,
            Err(End::Gone(why) | End::OtherProtocol(why, _)) => why,
        }
    };
    let both = async {
        tokio::select! {
            why = reading => tracing::debug!(%peer, why, "connection closed"),
            () = write(pending, output) => {}
        }
    };
    client.busy.measure(both).await;
}

/// Reads requests until the connection ends.
async fn read(
    client: &Arc<Client>,
    frames: &mut Frames,
    answers: &mpsc::Sender<(Pending, Room)>,
) -> Result<(), End> {
    loop {
        let (frame, permit) = match frames.next(&client.says_bare).await {
            Ok(frame) => frame,
            Err(End::OtherProtocol(why, last)) => {
                // Monitoring may probe the port all the time.
                static LOGGED: LazyLock<Quiet<(String, String)>> = LazyLock::new(Quiet::default);
                if let Some(left_out) = LOGGED.due((client.host.clone(), why.to_owned())) {
                    tracing::warn!(
                        peer = client.host,
                        why,
                        left_out,
                        "a client used another protocol on the Kafka listener"
                    );
                }
                let answer: Answer = Box::pin(async move { Outcome::Last(vec![last.into()]) });
                let _ = answers.send((Pending::Answer(answer), None)).await;
                return Ok(());
            }
            Err(gone) => return Err(gone),
        };
        client.session.count_bytes(frame.len(), 0);
        if client.says_bare.load(Ordering::Relaxed) {
            let answer = Pending::Answer(Box::pin(login::bare(Arc::clone(client), frame)));
            if answers.send((answer, permit)).await.is_err() {
                return Err(End::Gone("responses can no longer be sent"));
            }
            continue;
        }
        let (head, message) = Head::read(frame, calls::known).map_err(|error| {
            tracing::debug!(%error, "invalid request header");
            "invalid request header"
        })?;
        let answer = calls::begin(client, head, message).await?;
        if answers.send((answer, permit)).await.is_err() {
            return Err(End::Gone("responses can no longer be sent"));
        }
        if client.owes.swap(false, Ordering::Relaxed) {
            client.session.settle(Flow::Produce, client.name()).await;
        }
        if !client.busy.charge(&client.session, client.name()).is_zero() {
            client.session.settle(Flow::Requests, client.name()).await;
        }
    }
}

/// Pending responses in request order.
struct Turns {
    pending: mpsc::Receiver<(Pending, Room)>,
    /// Requests taken from `pending`, at most [`PENDING_MAX`].
    begun: VecDeque<(Answer, Room)>,
}

impl Turns {
    /// Returns the next response to await. An offset commit also starts the commits directly after
    /// it.
    async fn next(&mut self) -> Option<(Answer, Room)> {
        let mut next = match self.begun.is_empty() {
            true => Some(self.pending.recv().await?),
            false => None,
        };
        while let Some((pending, room)) = next.take() {
            let (answer, is_queued) = match pending {
                Pending::Answer(answer) => (answer, false),
                Pending::Commit(commit) => {
                    let begun = commit.await;
                    (begun.answer, begun.is_queued)
                }
            };
            self.begun.push_back((answer, room));
            if is_queued && self.begun.len() < PENDING_MAX {
                next = self.pending.try_recv().ok();
            }
        }
        self.begun.pop_front()
    }
}

async fn write(pending: mpsc::Receiver<(Pending, Room)>, mut output: WriteHalf<Connection>) {
    let begun = VecDeque::new();
    let mut turns = Turns { pending, begun };
    while let Some((answer, permit)) = turns.next().await {
        let pieces = match answer.await {
            Outcome::Send(pieces) => pieces,
            Outcome::Last(pieces) => {
                let _ = output.write_all_buf(&mut Pieces(pieces.into())).await;
                let _ = output.shutdown().await;
                return;
            }
            Outcome::Silence => continue,
            Outcome::Close => return,
        };
        drop(permit);
        let sent = async {
            output.write_all_buf(&mut Pieces(pieces.into())).await?;
            // TLS may have buffered data.
            output.flush().await
        };
        if sent.await.is_err() {
            return;
        }
    }
}

/// A response's buffers, for a vectored write.
struct Pieces(VecDeque<Bytes>);

impl Buf for Pieces {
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
    ahead: [u8; AHEAD],
    have: usize,
    idle: Duration,
    stall: Duration,
    largest: usize,
}

impl Frames {
    fn new(server: &Arc<Server>, input: ReadHalf<Connection>) -> Frames {
        let config = &server.node.config().kafka;
        Frames {
            server: Arc::clone(server),
            input,
            ahead: [0; AHEAD],
            have: 0,
            idle: config.idle_timeout.duration(),
            stall: config.stall_timeout.duration(),
            largest: config.request_bytes_max.as_usize(),
        }
    }

    /// Reads the next frame, without its length prefix, and reserves its memory. `bare` allows a
    /// raw SASL token, which may be shorter than a header.
    async fn next(&mut self, bare: &AtomicBool) -> Result<(Bytes, Room), End> {
        while self.have < FIRST_BYTES {
            let patience = match self.have {
                0 => self.idle,
                _ => self.stall,
            };
            let read = self.input.read(&mut self.ahead[self.have..]);
            self.have += got(timeout(patience, read).await)?;
        }
        let first = [self.ahead[0], self.ahead[1], self.ahead[2], self.ahead[3]];
        let length = usize::try_from(i32::from_be_bytes(first)).unwrap_or(usize::MAX);
        let is_short = length < Head::FIXED && !bare.load(Ordering::Relaxed);
        if is_short || length > self.largest {
            return Err(other_protocol(first));
        }
        let permit = match length > SMALL {
            // A request larger than the whole budget reserves all of it.
            true => {
                let bytes = length.min(self.server.receive_max);
                Some(room(Arc::clone(&self.server.receive), bytes).await?)
            }
            false => None,
        };
        let mut frame = BytesMut::with_capacity(length.min(ROOM_FIRST));
        let here = (self.have - FIRST_BYTES).min(length);
        frame.extend_from_slice(&self.ahead[FIRST_BYTES..FIRST_BYTES + here]);
        self.ahead.copy_within(FIRST_BYTES + here..self.have, 0);
        self.have -= FIRST_BYTES + here;
        while frame.len() < length {
            let missing = length - frame.len();
            let mut rest = (&mut self.input).take(missing as u64);
            frame.reserve(missing.min(frame.len().max(SMALL)));
            got(timeout(self.stall, rest.read_buf(&mut frame)).await)?;
        }
        Ok((frame.freeze(), permit))
    }
}

/// Waits until a large request may be received.
async fn room(
    receive: Arc<Semaphore>,
    length: usize,
) -> Result<OwnedSemaphorePermit, &'static str> {
    let bytes = u32::try_from(length).unwrap_or(u32::MAX);
    let room = receive.acquire_many_owned(bytes).await;
    room.map_err(|_| "the broker is stopping")
}

/// The number of bytes read, or the reason to close the connection.
fn got(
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
        _ => End::Gone("invalid request length"),
    }
}

/// The response to an HTTP request.
const HTTP: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This port speaks Kafka's protocol. Timberline's console and metrics are on the port of listen.http.\n";
/// The TLS `protocol_version` alert (RFC 8446, section 6).
const TLS: &[u8] = &[21, 3, 1, 0, 2, 2, 70];
