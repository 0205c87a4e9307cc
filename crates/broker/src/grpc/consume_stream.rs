//! A queue worker's stream. The broker sends records only for credit, and only when the transport
//! can send, so a worker that stops reading locks no further records.

use std::time::Duration;

use futures::Stream;
use prost::Message as _;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{ConsumeRequest, ConsumeResponse, consume_request::Kind};
use timberline_service::{ActiveCall, Flow, QueueLimits, QueueWorker, Session};
use tonic::{Status, Streaming};

use super::inbound_error;

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits of one response, which keep it within gRPC's default message size.
const RECORDS_MAX: i64 = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// A waiting worker's permissions are checked at least this often.
const WAIT: Duration = Duration::from_secs(10);

struct ConsumeStream {
    session: Session,
    inbound: Streaming<ConsumeRequest>,
    /// `None` before the hello.
    worker: Option<QueueWorker>,
    credit: i64,
    _active: ActiveCall,
}

/// Serves a stream until either side ends it.
pub(super) fn serve(
    session: Session,
    inbound: Streaming<ConsumeRequest>,
    active: ActiveCall,
) -> impl Stream<Item = Result<ConsumeResponse, Status>> + Send {
    let stream = ConsumeStream {
        session,
        inbound,
        worker: None,
        credit: 0,
        _active: active,
    };
    futures::stream::unfold(Some(stream), |stream| async move {
        let mut stream = stream?;
        match Box::pin(stream.next()).await {
            Ok(response) => {
                let response = response?;
                stream.session.count_bytes(0, response.encoded_len());
                stream
                    .session
                    .charge_quota(Flow::Consume, "", response.encoded_len());
                Some((Ok(response), Some(stream)))
            }
            Err(status) => Some((Err(status), None)),
        }
    })
}

fn handshake_required() -> Status {
    let message = "the first message of a stream must be a hello, and no other";
    ApiError::new(Reason::HandshakeRequired, message).to_status()
}

impl ConsumeStream {
    /// The next response, or `None` after a close.
    async fn next(&mut self) -> Result<Option<ConsumeResponse>, Status> {
        let session = &self.session;
        let Some(worker) = &mut self.worker else {
            let first = tokio::time::timeout(HELLO_TIMEOUT, self.inbound.message()).await;
            let first = first
                .map_err(|_| handshake_required())?
                .map_err(inbound_error)?;
            let Some(Kind::Hello(hello)) = first.and_then(|request| request.kind) else {
                return Err(handshake_required());
            };
            self.worker = Some(session.consume_queue(hello).await?);
            return Ok(Some(ConsumeResponse::default()));
        };
        loop {
            let limits = QueueLimits {
                max_records: self.credit.min(RECORDS_MAX),
                completes_batches: false,
                max_bytes: BYTES_MAX.min(session.fetch_bytes_max("")),
                wait: WAIT,
            };
            let receive = async {
                tokio::select! {
                    biased;
                    () = session.await_quota(Flow::Consume, ""), if limits.max_records > 0 => {}
                    () = worker.await_revocation() => return Ok(Vec::new()),
                }
                worker.receive(session, limits).await
            };
            tokio::select! {
                biased;
                () = session.draining() => {
                    return Err(ApiError::new(Reason::Draining, "this broker is shutting down").to_status());
                }
                request = self.inbound.message() => match request.map_err(inbound_error)?.map(|request| request.kind) {
                    Some(Some(Kind::Hello(_))) => return Err(handshake_required()),
                    Some(Some(Kind::Credit(credit))) => self.credit = self.credit.saturating_add(credit.max(0).into()),
                    Some(Some(Kind::Pause(_))) => {
                        self.credit = 0;
                        return Ok(Some(ConsumeResponse::default()));
                    }
                    Some(None) => {}
                    Some(Some(Kind::Close(_))) | None => break,
                },
                records = receive => {
                    let (records, revoked) = (records?, worker.take_revoked());
                    self.credit -= records.len() as i64;
                    if !records.is_empty() || !revoked.is_empty() {
                        return Ok(Some(ConsumeResponse { records, revoked }));
                    }
                }
            }
        }
        worker.close().await;
        Ok(None)
    }
}
