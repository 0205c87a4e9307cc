//! Keeps a stream open to every broker that has a replica of the topics. A broker delivers from the
//! partitions that it leads, so a failover needs no new stream or metadata.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use timberline_proto::v1::{self, consume_request::Kind};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::acknowledger::Acknowledger;
use super::shared::{Pending, Shared};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::connection::{Connection, hello};
use crate::error::{Error, Result};

/// Records are returned after this long in the buffer, which is checked at half the interval.
const BUFFER_AGE_MAX: Duration = Duration::from_millis(250);
/// Interval between lookups of the topics' replicas.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long each step of closing may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses of the brokers that have replicas of the topics.
pub(super) async fn addresses(client: &Client, topics: &[String]) -> Result<BTreeSet<Arc<str>>> {
    let topics = try_join_all(topics.iter().map(|topic| client.fetch_topic(topic))).await?;
    let partitions = topics.iter().flat_map(|topic| &topic.info.partitions);
    let replicas: BTreeSet<_> = partitions
        .flat_map(|partition| partition.replicas.iter().chain(&partition.adding))
        .collect();
    let brokers = client.cluster().await?.brokers.into_iter();
    let brokers = brokers.filter(|broker| replicas.contains(&broker.broker_id));
    Ok(brokers.map(|broker| broker.address.into()).collect())
}

/// Runs the worker until it is closed.
pub(super) async fn drive(
    shared: Arc<Shared>,
    first: BTreeSet<Arc<str>>,
    acknowledgements: mpsc::UnboundedReceiver<Pending>,
) {
    let mut acknowledger = Acknowledger::new(&shared, acknowledgements);
    // Each stream holds a receiver while it may still get records.
    let is_receiving = watch::Sender::new(());
    let may_close = watch::Sender::new(false);
    let mut streams = JoinSet::new();
    let follow_replicas = async {
        let (mut wanted, mut open) = (first, HashMap::new());
        loop {
            for address in &wanted {
                let stream = || {
                    keep_open(
                        Arc::clone(&shared),
                        Arc::clone(address),
                        is_receiving.subscribe(),
                        may_close.subscribe(),
                    )
                };
                open.entry(Arc::clone(address))
                    .or_insert_with(|| streams.spawn(stream()));
            }
            // A broker without replicas leads nothing, so its stream holds no records.
            open.extract_if(|address, _| !wanted.contains(address))
                .for_each(|(_, stream)| stream.abort());
            while streams.try_join_next().is_some() {}
            sleep(REFRESH_INTERVAL).await;
            match addresses(&shared.client, &shared.options.topics).await {
                Ok(current) => wanted = current,
                Err(error) if error.is_retriable() => {}
                Err(error) => shared.fail(error),
            }
        }
    };
    let return_old = async {
        loop {
            sleep(BUFFER_AGE_MAX / 2).await;
            drop(shared.return_buffered(BUFFER_AGE_MAX));
        }
    };
    let acknowledge = async {
        loop {
            acknowledger.step().await;
        }
    };
    tokio::select! {
        () = shared.closing() => {}
        never = follow_replicas => never,
        never = return_old => never,
        never = acknowledge => never,
    }
    // A record that is returned while a stream has credit would be delivered again at once.
    let _ = timeout(CLOSE_TIMEOUT, is_receiving.closed()).await;
    let returned = join_all(shared.return_buffered(Duration::ZERO));
    let _ = timeout(CLOSE_TIMEOUT, async {
        tokio::join!(returned, acknowledger.flush())
    })
    .await;
    may_close.send_replace(true);
    let _ = timeout(CLOSE_TIMEOUT, async {
        while streams.join_next().await.is_some() {}
    })
    .await;
}

/// Reopens a stream until the worker closes or fails.
async fn keep_open(
    shared: Arc<Shared>,
    address: Arc<str>,
    is_receiving: watch::Receiver<()>,
    mut may_close: watch::Receiver<bool>,
) {
    let options = shared.client.options();
    let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
    let stream = loop {
        let opened = tokio::select! {
            () = shared.closing() => return,
            opened = Stream::open(&shared, &address) => opened,
        };
        let error = match opened {
            Ok(mut stream) => {
                backoff.reset();
                let connected = shared.connected(&address);
                let Err(error) = stream.receive(&shared).await else {
                    break stream;
                };
                drop(connected);
                shared.discard(&address);
                error
            }
            Err(error) => error,
        };
        if !error.is_retriable() {
            return shared.fail(error);
        }
        tracing::debug!(%error, %address, "a queue's stream ended");
        tokio::select! {
            () = shared.closing() => return,
            () = sleep(backoff.next_delay()) => {}
        }
    };
    drop(is_receiving);
    let _ = may_close.wait_for(|may_close| *may_close).await;
    stream.close().await;
}

struct Stream {
    address: Arc<str>,
    /// At most one message is sent for each response, and a few others.
    requests: mpsc::UnboundedSender<v1::ConsumeRequest>,
    responses: tonic::Streaming<v1::ConsumeResponse>,
    _connection: Connection,
}

impl Stream {
    async fn open(shared: &Shared, address: &Arc<str>) -> Result<Stream> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let kind = Some(Kind::Hello(v1::ConsumeHello {
            hello: Some(hello(shared.client.options())),
            group_id: shared.options.group.clone(),
            topics: shared.options.topics.clone(),
            worker_id: shared.id.clone(),
        }));
        let _ = requests.send(v1::ConsumeRequest { kind });
        let connection = Connection::open(address, shared.client.options()).await?;
        let opened = connection
            .queue()
            .consume(UnboundedReceiverStream::new(outgoing))
            .await;
        let mut stream = Stream {
            address: Arc::clone(address),
            requests,
            responses: opened
                .map_err(|status| Error::from_status(address, &status))?
                .into_inner(),
            _connection: connection,
        };
        stream.response().await?;
        Ok(stream)
    }

    fn send(&self, kind: Kind) {
        // The responses report a failure.
        let _ = self.requests.send(v1::ConsumeRequest { kind: Some(kind) });
    }

    async fn response(&mut self) -> Result<v1::ConsumeResponse> {
        match self.responses.message().await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Error::unreachable(
                &self.address,
                "the broker ended the stream",
            )),
            Err(status) => Err(Error::from_status(&self.address, &status)),
        }
    }

    /// Receives records until the worker closes and the broker has confirmed the pause.
    async fn receive(&mut self, shared: &Shared) -> Result<()> {
        let (mut waiting, mut credit) = (shared.waiting.subscribe(), 0u32);
        loop {
            let more = shared.demand().saturating_sub(credit);
            if more > 0 {
                self.send(Kind::Credit(i32::try_from(more).unwrap_or(i32::MAX)));
                credit += more;
            }
            tokio::select! {
                () = shared.closing() => break,
                _ = waiting.changed() => {}
                response = self.response() => {
                    let response = response?;
                    credit = credit.saturating_sub(response.records.len() as u32);
                    shared.push(response, &self.address);
                }
            }
        }
        self.send(Kind::Pause(true));
        loop {
            match self.response().await? {
                response if response == v1::ConsumeResponse::default() => return Ok(()),
                response => shared.push(response, &self.address),
            }
        }
    }

    async fn close(mut self) {
        self.send(Kind::Close(true));
        while self.response().await.is_ok() {}
    }
}
