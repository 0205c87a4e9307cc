//! Serves the Kafka listeners while a starting broker waits for other brokers. Metadata lists only
//! this broker and no leaders, so clients retry. CreateTopics and DescribeCluster fail with the
//! reason for the wait. Other requests, except ApiVersions, close the connection.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use timberline_kafka::messages::{api_versions, create_topics, describe_cluster, metadata};
use timberline_kafka::{Code, Head, frame};
use timberline_node::{Connection, Listener};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::calls::Features;
use super::{Endpoint, ListenerName, OpenListeners, calls};
use crate::waiting::WaitingStart;

/// Maximum request size. The requests served during startup are small.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Responds to clients while broker `me` is waiting for other brokers during startup. The future is
/// dropped when startup ends.
pub(crate) async fn reject_while_waiting(
    start: WaitingStart,
    listeners: &OpenListeners,
    me: i32,
) -> Infallible {
    let mut open = Vec::new();
    for (name, listener, _) in &listeners.open {
        let endpoint = Endpoint::new(me, name.address(&listeners.advertised), None);
        open.push(Box::pin(accept(start.clone(), name, listener, endpoint)));
    }
    match open.is_empty() {
        true => std::future::pending().await,
        false => futures::future::select_all(open).await.0,
    }
}

async fn accept(
    start: WaitingStart,
    name: &ListenerName,
    listener: &Listener,
    endpoint: Option<Endpoint>,
) -> Infallible {
    let endpoint = Arc::new(endpoint);
    loop {
        start.lifecycle.startup_blocked().await;
        let over = start.wait_ended();
        tokio::pin!(over);
        loop {
            let mut connection = tokio::select! {
                connection = listener.next() => connection,
                () = &mut over => break,
            };
            let (start, name, endpoint) = (start.clone(), name.clone(), Arc::clone(&endpoint));
            tokio::spawn(async move {
                let served = serve(&start, endpoint.as_ref().as_ref(), &mut connection);
                tokio::select! {
                    ended = served => tracing::debug!(?name, ?ended, "refused a client"),
                    () = start.wait_ended() => {}
                }
            });
        }
    }
}

/// Serves a client until it disconnects or sends a request that needs a cluster.
async fn serve(
    start: &WaitingStart,
    me: Option<&Endpoint>,
    connection: &mut Connection,
) -> io::Result<()> {
    loop {
        let length = usize::try_from(connection.read_u32().await?).unwrap_or(usize::MAX);
        if !(Head::FIXED..=REQUEST_BYTES_MAX).contains(&length) {
            return Ok(());
        }
        let mut request = BytesMut::zeroed(length);
        connection.read_exact(&mut request).await?;
        let Ok((head, message)) = Head::read(request.freeze(), calls::api_by_key) else {
            return Ok(());
        };
        let Some(reply) = respond(start, me, &head, message) else {
            return Ok(());
        };
        for piece in reply {
            connection.write_all(&piece).await?;
        }
        connection.flush().await?;
    }
}

fn broker(endpoint: &Endpoint) -> metadata::MetadataResponseBroker {
    metadata::MetadataResponseBroker {
        node_id: endpoint.id,
        host: endpoint.host.clone(),
        port: endpoint.port,
        rack: None,
    }
}

fn respond(
    start: &WaitingStart,
    me: Option<&Endpoint>,
    head: &Head,
    message: Bytes,
) -> Option<Vec<Bytes>> {
    if head.key == api_versions::API.key {
        return Some(calls::versions(head, Features::default()));
    }
    if !calls::is_served(head) {
        return None;
    }
    let (version, id) = (head.version, head.correlation_id);
    let reason = Some(start.rejection().message);
    let unavailable = Code::BrokerNotAvailable.number();
    match head.key {
        key if key == metadata::API.key => {
            let request: metadata::Request = frame::read_request(message, version).ok()?;
            let topics = request.topics.unwrap_or_default().into_iter();
            let topics = topics.map(|topic| metadata::MetadataResponseTopic {
                error_code: Code::LeaderNotAvailable.number(),
                name: topic.name,
                topic_id: topic.topic_id,
                ..Default::default()
            });
            let response = metadata::Response {
                brokers: me.map(broker).into_iter().collect(),
                controller_id: me.map_or(-1, |me| me.id),
                topics: topics.collect(),
                ..Default::default()
            };
            Some(frame::response::<metadata::Request>(&response, version, id))
        }
        key if key == describe_cluster::API.key => {
            let response = describe_cluster::Response {
                error_code: unavailable,
                error_message: reason,
                ..Default::default()
            };
            Some(frame::response::<describe_cluster::Request>(
                &response, version, id,
            ))
        }
        key if key == create_topics::API.key => {
            let request: create_topics::Request = frame::read_request(message, version).ok()?;
            let topics = request.topics.into_iter();
            let topics = topics.map(|topic| create_topics::CreatableTopicResult {
                name: topic.name,
                error_code: unavailable,
                error_message: reason.clone(),
                ..Default::default()
            });
            let response = create_topics::Response {
                topics: topics.collect(),
                ..Default::default()
            };
            Some(frame::response::<create_topics::Request>(
                &response, version, id,
            ))
        }
        _ => None,
    }
}
