//! One `Produce` stream: connects, performs the handshake and forwards responses to the driver.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::v1::produce_request::Kind as Up;
use timberline_proto::v1::produce_response::Kind as Down;
use timberline_proto::v1::{ProduceHello, ProduceRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::client::Client;
use crate::connection::{Connection, hello};
use crate::error::{Error, Result};
use crate::keepalive::Watch;
use crate::producer::core::RouteId;

/// An event for the driver. `generation` distinguishes successive streams on a route.
#[derive(Debug)]
pub(crate) struct StreamEvent {
    pub(crate) route: RouteId,
    pub(crate) generation: u64,
    pub(crate) news: News,
}

#[derive(Debug)]
pub(crate) enum News {
    /// Batches may be sent.
    Ready(Ready),
    /// A message from the broker.
    Said(Down),
    /// The stream has ended. This is its last event.
    Ended(Error),
}

/// A stream that is ready for batches.
#[derive(Debug)]
pub(crate) struct Ready {
    /// The channel is unbounded, but the partition windows and `buffer_bytes` limit its contents.
    pub(crate) requests: mpsc::UnboundedSender<ProduceRequest>,
    pub(crate) hello: ProduceHello,
    pub(crate) watch: Watch,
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
    let tell = |news| {
        let event = StreamEvent {
            route,
            generation,
            news,
        };
        // The driver may already have stopped.
        async { events.send(event).await.is_ok() }
    };
    let ended = match talk(&client, &address, &tell).await {
        Ok(()) => Error::Transport {
            address: address.to_string(),
            message: "the broker ended the stream".to_owned(),
        },
        Err(error) => error,
    };
    tell(News::Ended(ended)).await;
}

async fn talk<F: Future<Output = bool>>(
    client: &Client,
    address: &str,
    tell: &impl Fn(News) -> F,
) -> Result<()> {
    let options = client.options();
    let failed = |status: tonic::Status| Error::from_status(address, &status);
    let connection = Connection::open(address, options).await?;
    let (requests, outgoing) = mpsc::unbounded_channel();
    let greeting = ProduceRequest {
        kind: Some(Up::Hello(hello(options))),
    };
    // Cannot fail: the receiver is still in scope.
    let _ = requests.send(greeting);
    let greeted = Instant::now();
    let shake_hands = async {
        let outgoing = UnboundedReceiverStream::new(outgoing);
        let mut incoming = connection.produce(outgoing).await.map_err(failed)?;
        match incoming
            .message()
            .await
            .map_err(failed)?
            .and_then(|message| message.kind)
        {
            Some(Down::Hello(answer)) => Ok((incoming, answer)),
            Some(Down::GoAway(reason)) => Err(Error::Transport {
                address: address.to_owned(),
                message: format!("the broker is not accepting producers: {}", reason.reason),
            }),
            _ => Err(Error::Protocol {
                message: "the first message of a produce stream was not a hello".to_owned(),
            }),
        }
    };
    let (mut incoming, answer) = tokio::time::timeout(options.request_timeout, shake_hands)
        .await
        .map_err(|_| Error::Timeout {
            what: "opening a produce stream".to_owned(),
            after: options.request_timeout,
        })??;
    let ready = Ready {
        requests,
        hello: answer,
        watch: connection.watch(),
        round_trip: greeted.elapsed(),
    };
    if !tell(News::Ready(ready)).await {
        return Ok(());
    }
    while let Some(message) = incoming.message().await.map_err(failed)? {
        let Some(said) = message.kind else { continue };
        if !tell(News::Said(said)).await {
            break;
        }
    }
    Ok(())
}
