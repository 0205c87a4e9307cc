//! A group member's stream. Membership errors are sent in band; the stream itself ends with status
//! OK.
//!
//! The transport polls the stream only when it can send. If a client stops reading, the broker
//! stops reading its heartbeats and its session expires.

use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use prost::Message as _;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{JoinHello, JoinRequest, JoinResponse, join_request};
use timberline_service::{ActiveCall, Member, MemberEvent, Session};
use tonic::{Status, Streaming};

use super::inbound_error;

/// Timeout for receiving the first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a stream until either side ends it.
pub(super) fn serve(
    session: Session,
    inbound: Streaming<JoinRequest>,
    active: ActiveCall,
) -> impl Stream<Item = Result<JoinResponse, Status>> + Send {
    let stream = JoinStream {
        draining: Box::pin(session.draining()),
        session,
        inbound,
        phase: Phase::Hello,
        _active: active,
    };
    futures::stream::unfold(stream, JoinStream::next)
}

struct JoinStream {
    session: Session,
    inbound: Streaming<JoinRequest>,
    phase: Phase,
    draining: BoxFuture<'static, ()>,
    _active: ActiveCall,
}

enum Phase {
    /// Waiting for the first message.
    Hello,
    /// The member, and whether the client's half of the stream is still open.
    Member(Member, bool),
    Ended,
}

impl JoinStream {
    /// Returns the next message and the rest of the stream.
    async fn next(mut self) -> Option<(Result<JoinResponse, Status>, JoinStream)> {
        loop {
            let event = match &mut self.phase {
                Phase::Ended => return None,
                Phase::Hello => {
                    // Boxed, so that the future's memory is freed when it completes.
                    match Box::pin(begin(&self.session, &mut self.inbound)).await {
                        Ok(Some(member)) => {
                            self.phase = Phase::Member(member, true);
                            continue;
                        }
                        Ok(None) => MemberEvent::End,
                        Err(error) => MemberEvent::failure(&error),
                    }
                }
                Phase::Member(member, open) => {
                    step(member, open, &mut self.inbound, &mut self.draining).await
                }
            };
            let kind = match event {
                MemberEvent::Next(kind) => kind,
                MemberEvent::Last(kind) => {
                    self.phase = Phase::Ended;
                    kind
                }
                MemberEvent::End => return None,
            };
            let response = JoinResponse { kind: Some(kind) };
            self.session.count_bytes(0, response.encoded_len());
            return Some((Ok(response), self));
        }
    }
}

/// Receives the stream's first message and joins the group.
async fn begin(
    session: &Session,
    inbound: &mut Streaming<JoinRequest>,
) -> Result<Option<Member>, ApiError> {
    match hello(inbound).await? {
        Some(hello) => session.join(hello).await.map(Some),
        None => Ok(None),
    }
}

async fn hello(inbound: &mut Streaming<JoinRequest>) -> Result<Option<JoinHello>, ApiError> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message()).await;
    let required = || {
        ApiError::new(
            Reason::HandshakeRequired,
            "the first message of a stream must be a hello",
        )
    };
    match first {
        Ok(Ok(Some(request))) => match request.kind {
            Some(join_request::Kind::Hello(hello)) => Ok(Some(hello)),
            _ => Err(required()),
        },
        Ok(Ok(None)) => Ok(None),
        Ok(Err(status)) => Err(ApiError::from_status(&inbound_error(status))),
        Err(_) => Err(required()),
    }
}

/// Processes requests until there is a response to send.
async fn step(
    member: &mut Member,
    open: &mut bool,
    inbound: &mut Streaming<JoinRequest>,
    draining: &mut BoxFuture<'static, ()>,
) -> MemberEvent {
    loop {
        tokio::select! {
            event = member.next() => return event,
            request = inbound.message(), if *open => match request {
                Ok(Some(request)) => {
                    if let Err(error) = member.send(request.kind).await {
                        return MemberEvent::failure(&error);
                    }
                }
                // Half-closed: the client still receives messages until its session expires.
                Ok(None) => *open = false,
                Err(_) => return MemberEvent::End,
            },
            () = &mut *draining => return MemberEvent::draining(),
        }
    }
}
