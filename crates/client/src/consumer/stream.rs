//! One `Fetch` stream: connects, performs the handshake and forwards responses to the driver.

use std::sync::Arc;
use std::time::Duration;

use timberline_proto::v1;
use timberline_proto::v1::fetch_request::Kind as RequestKind;
use timberline_proto::v1::fetch_response::Kind as ResponseKind;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::client::Client;
use crate::connection::{Connection, hello};
use crate::error::{Error, Result};
use crate::options::{ConsumerOptions, Isolation};

/// Identifies the stream that an event came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamId {
    pub(crate) route: usize,
    /// Distinguishes successive streams to the same broker.
    pub(crate) generation: u64,
}

#[derive(Debug)]
pub(crate) enum StreamEvent {
    /// The stream accepts assignments. The channel is unbounded, but holds at most a few
    /// assignments per partition and one grant per quarter of the prefetch limit.
    Ready(mpsc::UnboundedSender<v1::FetchRequest>),
    Message(ResponseKind),
    /// The stream has ended. This is its last event.
    Ended(Error),
}

/// Waits for `pause`, then runs one stream until it ends.
pub(crate) async fn run(
    client: Client,
    options: Arc<ConsumerOptions>,
    address: Arc<str>,
    id: StreamId,
    pause: Duration,
    events: mpsc::Sender<(StreamId, StreamEvent)>,
) {
    tokio::time::sleep(pause).await;
    let ended = match run_stream(&client, &options, &address, id, &events).await {
        Ok(()) => Error::unreachable(&address, "the broker ended the stream"),
        Err(error) => error,
    };
    // The driver may already have stopped.
    let _ = events.send((id, StreamEvent::Ended(ended))).await;
}

async fn run_stream(
    client: &Client,
    options: &ConsumerOptions,
    address: &str,
    id: StreamId,
    events: &mpsc::Sender<(StreamId, StreamEvent)>,
) -> Result<()> {
    let failed = |status: tonic::Status| Error::from_status(address, &status);
    let timeout = client.options().request_timeout;
    let connection = Connection::open(address, client.options()).await?;
    let (requests, outgoing) = mpsc::unbounded_channel();
    let isolation = match options.isolation {
        Isolation::ReadUncommitted => v1::Isolation::ReadUncommitted,
        Isolation::ReadCommitted => v1::Isolation::ReadCommitted,
    };
    let greeting = v1::FetchRequest {
        kind: Some(RequestKind::Hello(v1::FetchHello {
            hello: Some(hello(client.options())),
            isolation: isolation.into(),
            include_withheld: options.include_withheld,
            max_response_bytes: options.max_response_bytes as i64,
        })),
    };
    // Cannot fail: the receiver is still in scope.
    let _ = requests.send(greeting);
    let handshake = async {
        let outgoing = UnboundedReceiverStream::new(outgoing);
        let mut incoming = connection.fetch(outgoing).await.map_err(failed)?;
        match incoming
            .message()
            .await
            .map_err(failed)?
            .and_then(|message| message.kind)
        {
            Some(ResponseKind::Hello(_)) => Ok(incoming),
            Some(ResponseKind::GoAway(reason)) => Err(Error::unreachable(
                address,
                format!("the broker is not accepting consumers: {}", reason.reason),
            )),
            _ => Err(Error::Protocol {
                message: "the first message of a fetch stream was not a hello".to_owned(),
            }),
        }
    };
    let result = tokio::time::timeout(timeout, handshake).await;
    let mut incoming = result.map_err(|_| Error::Timeout {
        what: "opening a fetch stream".to_owned(),
        after: timeout,
    })??;
    if events
        .send((id, StreamEvent::Ready(requests)))
        .await
        .is_err()
    {
        return Ok(());
    }
    while let Some(message) = incoming.message().await.map_err(failed)? {
        let Some(kind) = message.kind else { continue };
        if events.send((id, StreamEvent::Message(kind))).await.is_err() {
            break;
        }
    }
    Ok(())
}
