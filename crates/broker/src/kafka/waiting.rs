//! Serves the Kafka listeners while a starting broker waits for other brokers. Any request but
//! ApiVersions resets the connection, so that the client tries its other bootstrap addresses. After a
//! Metadata response, it would use only the brokers in that response. franz-go takes an orderly close
//! for missing SASL, and does not retry.

use std::convert::Infallible;
use std::io;

use bytes::BytesMut;
use timberline_kafka::Head;
use timberline_kafka::messages::api_versions;
use timberline_service::{Connection, Listener};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::calls::Features;
use super::{ListenerName, OpenListeners, calls};
use crate::waiting::WaitingStart;

/// Maximum request size. The requests served during startup are small.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Turns clients away while the broker is waiting for other brokers during startup. The future is
/// dropped when startup ends.
pub(crate) async fn reject_while_waiting(
    start: WaitingStart,
    listeners: &OpenListeners,
) -> Infallible {
    let open = listeners.open.iter();
    let open = open.map(|(name, listener, _)| Box::pin(accept(start.clone(), name, listener)));
    let open = Vec::from_iter(open);
    match open.is_empty() {
        true => std::future::pending().await,
        false => futures::future::select_all(open).await.0,
    }
}

async fn accept(start: WaitingStart, name: &ListenerName, listener: &Listener) -> Infallible {
    loop {
        start.lifecycle.startup_blocked().await;
        let over = start.wait_ended();
        tokio::pin!(over);
        loop {
            let mut connection = tokio::select! {
                connection = listener.next() => connection,
                () = &mut over => break,
            };
            let (start, name) = (start.clone(), name.clone());
            tokio::spawn(async move {
                tokio::select! {
                    ended = serve(&mut connection) => tracing::debug!(?name, ?ended, "refused a client"),
                    () = start.wait_ended() => {}
                }
                connection.reset_on_close();
            });
        }
    }
}

/// Responds to ApiVersions, because librdkafka would otherwise assume an old broker or missing TLS.
/// kafkajs, which uses version 2, tries another address only if that request fails.
async fn serve(connection: &mut Connection) -> io::Result<()> {
    loop {
        let length = usize::try_from(connection.read_u32().await?).unwrap_or(usize::MAX);
        if !(Head::FIXED..=REQUEST_BYTES_MAX).contains(&length) {
            return Ok(());
        }
        let mut request = BytesMut::zeroed(length);
        connection.read_exact(&mut request).await?;
        let head = match Head::read(request.freeze(), calls::api_by_key) {
            Ok((head, _)) if head.key == api_versions::API.key && head.version >= 3 => head,
            _ => return Ok(()),
        };
        for piece in calls::versions(&head, Features::default()) {
            connection.write_all(&piece).await?;
        }
        connection.flush().await?;
    }
}
