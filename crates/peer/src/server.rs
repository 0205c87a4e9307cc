//! The peer listener, which serves streams and unary calls from other brokers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use timberline_base::listen::{Listener, Origin};
use timberline_base::log_limiter::LogLimiter;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::peer_call_service_server::{
    PeerCallService, PeerCallServiceServer,
};
use timberline_proto::internal::peer_service_server::{PeerService, PeerServiceServer};
use timberline_proto::internal::{self as pb, peer_answer::Answer, peer_message::Message};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::convert::{self, malformed};
use super::hello::{Hello, LaneId, NO_CLUSTER_YET};
use super::lengths::WithCheckedLengths;
use super::limits::{
    BULK_KEEPALIVE_TIMEOUT, CALL_BYTES_MAX, CONNECTION_STREAMS_MAX, CONNECTION_WINDOW_BYTES,
    FRAME_BYTES, HANDSHAKES_MAX, HEADER_BYTES_MAX, HELLO_TIMEOUT, INCOMING_KEEPALIVE,
    MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use super::sessions::{Session, Sessions};
use super::{PeerHandler, PeerInfo, Peers};

/// A stream has two responses: the acceptance and the reason for closing.
const RESPONSES: usize = 2;
/// Interval for rechecking a peer's admission. A removed broker briefly remains in the metadata
/// group, and there is no event when that ends.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Owns the listener, so dropping it releases the port.
pub(crate) type Serving = futures::future::BoxFuture<'static, Result<(), tonic::transport::Error>>;

/// Serves until [`Peers::close`].
pub(super) fn serve(peers: Peers, handler: Arc<dyn PeerHandler>, listener: Listener) -> Serving {
    let closed = peers.closed();
    let service = Service {
        sessions: Arc::clone(&peers.shared.sessions),
        peers,
        handler,
        handshakes: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
        rejections: Arc::default(),
    };
    let router = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(CONNECTION_STREAMS_MAX)
        .max_frame_size(FRAME_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        // The listener cannot distinguish priority from bulk connections. The dialing broker
        // monitors both.
        .http2_keepalive_interval(Some(INCOMING_KEEPALIVE))
        .http2_keepalive_timeout(Some(BULK_KEEPALIVE_TIMEOUT))
        .add_service(WithCheckedLengths(
            PeerServiceServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
        ))
        .add_service(PeerCallServiceServer::new(service).max_decoding_message_size(CALL_BYTES_MAX));
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let connection = listener.next().await;
        Some((Ok::<_, std::io::Error>(connection), listener))
    });
    Box::pin(router.serve_with_incoming_shutdown(incoming, closed))
}

#[derive(Clone)]
struct Service {
    peers: Peers,
    handler: Arc<dyn PeerHandler>,
    sessions: Arc<Sessions>,
    handshakes: Arc<Semaphore>,
    /// Rejections that were already logged.
    rejections: Arc<LogLimiter<(Option<IpAddr>, Option<Reason>)>>,
}

impl Service {
    /// Reads and validates the hello. Returns it and the negotiated version.
    async fn handshake(
        &self,
        inbound: &mut Streaming<pb::PeerMessage>,
    ) -> Result<(Hello, u32), ApiError> {
        let first = async {
            // Limit concurrent handshakes, because a first message can be as large as any other.
            // The semaphore is never closed.
            let _permit = self.handshakes.acquire().await;
            inbound.message().await
        };
        let first = tokio::time::timeout(HELLO_TIMEOUT, first)
            .await
            .map_err(|_| {
                ApiError::new(
                    Reason::HandshakeRequired,
                    "timed out waiting for the hello message",
                )
            })?
            .map_err(|status| ApiError::from_status(&status))?;
        let pb::PeerMessage { message, checksum } = first.unwrap_or_default();
        let Some(Message::Hello(hello)) = message else {
            let description = "the first message of a stream must be a hello";
            return Err(ApiError::new(Reason::HandshakeRequired, description));
        };
        let hello = convert::read_hello(hello, checksum)?;
        let (hello, version) =
            Hello::from_wire(hello, self.peers.broker_id(), self.peers.newest_version())?;
        self.handler.hello(&hello)?;
        self.peers.check_sender(&hello, version).await?;
        // Checked last, so that an old release without checksums gets the upgrade message.
        require_checksum(checksum)?;
        Ok((hello, version))
    }
}

#[tonic::async_trait]
impl PeerService for Service {
    type ExchangeStream = ReceiverStream<Result<pb::PeerAnswer, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let from = request.extensions().get::<Origin>();
        let from = from.map(|origin| origin.address);
        let mut inbound = request.into_inner();
        let greeted = self.handshake(&mut inbound).await;
        let entered = greeted.and_then(|(hello, version)| {
            let session = self.sessions.begin(&hello)?;
            Ok((hello, version, session))
        });
        let (hello, version, session) = entered.map_err(|error| {
            if error.message != NO_CLUSTER_YET
                && let Some(left_out) = self
                    .rejections
                    .due((from.map(|from| from.ip()), error.reason))
            {
                tracing::warn!(?from, %error, left_out, "a peer was refused");
            }
            error.to_status()
        })?;
        tracing::debug!(broker = hello.broker_id, lane = ?hello.lane, boot = hello.boot, "accepted a peer stream");
        let (responses, out) = mpsc::channel(RESPONSES);
        let accepted = Answer::Accepted(self.peers.accepted(version));
        // The channel has space for the first response.
        let _ = responses.try_send(Ok(pb::PeerAnswer {
            answer: Some(accepted),
        }));
        if hello.lane == LaneId::Priority {
            let info = PeerInfo {
                address: hello.address.clone(),
                rack: hello.rack.clone(),
            };
            self.handler.address_advertised(hello.broker_id, info);
        }
        // The peer is up, so skip any reconnect backoff.
        self.peers.skip_backoff(hello.broker_id);
        let receiver = Receiver {
            service: self.clone(),
            hello,
            session,
            responses,
        };
        tokio::spawn(timberline_storage::wakeups::combine_per_poll(
            receiver.run(inbound),
        ));
        Ok(Response::new(ReceiverStream::new(out)))
    }
}

/// The reader of one stream.
struct Receiver {
    service: Service,
    hello: Hello,
    session: Session,
    responses: mpsc::Sender<Result<pb::PeerAnswer, Status>>,
}

impl Receiver {
    async fn run(self, mut inbound: Streaming<pb::PeerMessage>) {
        let from = self.hello.broker_id;
        let closed = self.service.peers.closed();
        tokio::pin!(closed);
        // Do not miss a change that occurred since the hello was checked.
        let mut known_changed = self.service.peers.known_changed();
        known_changed.mark_changed();
        let mut judged = tokio::time::interval(RECHECK_INTERVAL);
        judged.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let last = loop {
            let is_due = async {
                tokio::select! {
                    changed = known_changed.changed() => changed.is_ok(),
                    _ = judged.tick() => true,
                }
            };
            let next = async {
                // Read entries only as fast as they are processed.
                if self.hello.lane != LaneId::Priority {
                    self.service.handler.ready_for_entries().await;
                }
                inbound.message().await
            };
            tokio::select! {
                biased;
                () = &mut closed => break Some(goodbye("the broker is shutting down")),
                () = self.session.replaced.notified() => break Some(goodbye("the stream was replaced by a newer one")),
                // A broker that was removed while it hung learns of the removal when its next hello
                // is rejected.
                true = is_due => {
                    if let Err(error) = self.service.handler.hello(&self.hello) {
                        tracing::info!(broker = from, %error, "closing a peer stream");
                        break Some(Err(error.to_status()));
                    }
                }
                // The sender has stopped reading responses.
                () = self.responses.closed() => break None,
                message = next => match message {
                    Ok(Some(message)) => {
                        if let Err(error) = self.deliver(message) {
                            tracing::warn!(broker = from, %error, "closing a peer stream");
                            self.service.peers.counters().malformed();
                            break Some(Err(error.to_status()));
                        }
                    }
                    Ok(None) => break None,
                    Err(status) => {
                        tracing::debug!(broker = from, %status, "a peer's stream broke");
                        break Some(Err(status));
                    }
                },
            }
        };
        if let Some(last) = last {
            // The channel has space for the second response.
            let _ = self.responses.try_send(last);
        }
    }

    /// Delivers all of a message's contents, or none.
    fn deliver(&self, message: pb::PeerMessage) -> Result<(), ApiError> {
        self.session.record_activity();
        let bytes = match message.message {
            Some(Message::Batch(bytes)) => bytes,
            Some(Message::Hello(_)) => {
                return Err(ApiError::new(
                    Reason::HandshakeRequired,
                    "received a second hello message",
                ));
            }
            None => return Err(malformed("a message of an unknown kind")),
        };
        require_checksum(message.checksum)?;
        let batch = convert::read_batch(bytes, message.checksum)?;
        if !batch.messages.is_empty() {
            self.service.peers.counters().received(batch.messages.len());
            self.service
                .handler
                .messages(self.hello.broker_id, batch.messages);
        }
        if !batch.shard_heartbeats.is_empty() {
            let journals = self.service.peers.journals();
            journals.record(&self.hello, batch.shard_heartbeats.synced_group_commit);
            self.service
                .handler
                .shard_heartbeats(self.hello.broker_id, batch.shard_heartbeats);
        }
        if !batch.connected.is_empty() {
            let brokers = batch.connected.into_iter().collect();
            self.service.handler.connections_reported(
                self.hello.broker_id,
                brokers,
                batch.condition,
            );
        }
        if !batch.leaderships.is_empty() {
            self.service
                .handler
                .leaderships(self.hello.broker_id, batch.leaderships);
        }
        Ok(())
    }
}

fn require_checksum(checksum: Option<u32>) -> Result<(), ApiError> {
    match checksum {
        Some(_) => Ok(()),
        None => Err(malformed("a message is missing its checksum")),
    }
}

fn goodbye(description: &str) -> Result<pb::PeerAnswer, Status> {
    Ok(pb::PeerAnswer {
        answer: Some(Answer::Goodbye(pb::PeerGoodbye {
            why: description.to_owned(),
        })),
    })
}

fn respond<T>(result: Result<T, ApiError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| error.to_status())
}

#[tonic::async_trait]
impl PeerCallService for Service {
    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let request = request.into_inner();
        let requester = request.asker.clone();
        let mut response = self.handler.status(request).await;
        if let (Ok(response), Some(requester)) = (&mut response, requester) {
            response.asker_runs = self.sessions.has_duplicate(&requester);
        }
        respond(response)
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> Result<Response<pb::ForwardResponse>, Status> {
        let request = self
            .peers
            .check_cluster(request)
            .map_err(|error| error.to_status())?;
        respond(self.handler.forward(request).await)
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinResponse>, Status> {
        let request = self
            .peers
            .check_cluster(request)
            .map_err(|error| error.to_status())?;
        respond(self.handler.join(request).await)
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        respond(self.handler.snapshot(request.into_inner()).await)
    }
}
