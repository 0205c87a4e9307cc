//! One `Produce` stream: connects, performs the handshake and forwards responses to the driver.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::v1::produce_request::Kind as RequestKind;
use timberline_proto::v1::produce_response::Kind as ResponseKind;
use timberline_proto::v1::{ProduceHello, ProduceRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::client::Client;
use crate::connection::{Connection, hello};
use crate::error::{Error, Result};
use crate::keepalive::ProgressMonitor;
use crate::producer::core::RouteId;

/// An event for the driver. `generation` distinguishes successive streams on a route.
#[derive(Debug)]
pub(crate) struct StreamEvent {
    pub(crate) route: RouteId,
    pub(crate) generation: u64,
    pub(crate) kind: EventKind,
}

#[derive(Debug)]
pub(crate) enum EventKind {
    /// Batches may be sent.
    Ready(Ready),
    /// A message from the broker.
    Message(ResponseKind),
    /// The stream has ended. This is its last event.
    Ended(Error),
}

/// A stream that is ready for batches.
#[derive(Debug)]
pub(crate) struct Ready {
    /// The channel is unbounded, but the partition windows and `buffer_bytes` limit its contents.
    pub(crate) requests: mpsc::UnboundedSender<ProduceRequest>,
    pub(crate) hello: ProduceHello,
    pub(crate) watch: ProgressMonitor,
    /// The handshake's round-trip time.
    pub(crate) round_trip: Duration,
}

/// Waits for `pause`, then runs one stream until it ends.
pub(crate) async fn run(
    client: Client,
    address: Arc<str>,
    route: RouteId,
    generation: u64,
    pause: Duration,
    events: mpsc::Sender<StreamEvent>,
) {
    tokio::time::sleep(pause).await;
    let notify = |kind| {
        let event = StreamEvent {
            route,
            generation,
            kind,
        };
        // The driver may already have stopped.
        async { events.send(event).await.is_ok() }
    };
    let ended = match run_stream(&client, &address, &notify).await {
        Ok(()) => Error::unreachable(&address, "the broker ended the stream"),
        Err(error) => error,
    };
    notify(EventKind::Ended(ended)).await;
}

async fn run_stream<F: Future<Output = bool>>(
    client: &Client,
    address: &str,
    notify: &impl Fn(EventKind) -> F,
) -> Result<()> {
    let options = client.options();
    let failed = |status: tonic::Status| Error::from_status(address, &status);
    let connection = Connection::open(address, options).await?;
    let (requests, outgoing) = mpsc::unbounded_channel();
    let greeting = ProduceRequest {
        kind: Some(RequestKind::Hello(hello(options))),
    };
    // Cannot fail: the receiver is still in scope.
    let _ = requests.send(greeting);
    let greeted = Instant::now();
    let handshake = async {
        let outgoing = UnboundedReceiverStream::new(outgoing);
        let mut incoming = connection.produce(outgoing).await.map_err(failed)?;
        match incoming
            .message()
            .await
            .map_err(failed)?
            .and_then(|message| message.kind)
        {
            Some(ResponseKind::Hello(response)) => Ok((incoming, response)),
            Some(ResponseKind::GoAway(reason)) => Err(Error::unreachable(
                address,
                format!("the broker is not accepting producers: {}", reason.reason),
            )),
            _ => Err(Error::Protocol {
                message: "the first message of a produce stream was not a hello".to_owned(),
            }),
        }
    };
    let (mut incoming, response) = tokio::time::timeout(options.request_timeout, handshake)
        .await
        .map_err(|_| Error::Timeout {
            what: "opening a produce stream".to_owned(),
            after: options.request_timeout,
        })??;
    let ready = Ready {
        requests,
        hello: response,
        watch: connection.watch(),
        round_trip: greeted.elapsed(),
    };
    if !notify(EventKind::Ready(ready)).await {
        return Ok(());
    }
    while let Some(message) = incoming.message().await.map_err(failed)? {
        let Some(body) = message.kind else { continue };
        if !notify(EventKind::Message(body)).await {
            break;
        }
    }
    Ok(())
}
