//! Sends requests as a peer broker.

use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_proto::internal::peer_call_service_client::PeerCallServiceClient;
use timberline_proto::internal::peer_service_client::PeerServiceClient;
use tonic::Status;

use super::channel;

/// Requests a peer listener's status.
pub async fn status(peer: &str) -> Result<pb::StatusResponse, Status> {
    let mut calls = PeerCallServiceClient::new(channel(peer));
    let response = calls.status(pb::StatusRequest::default()).await?;
    Ok(response.into_inner())
}

/// Opens a peer stream with an unknown directory ID.
pub async fn hello(
    peer: &str,
    cluster_id: &str,
    broker: i32,
) -> Result<pb::peer_answer::Answer, ApiError> {
    let hello = pb::PeerHello {
        cluster_id: cluster_id.to_owned(),
        broker_id: broker,
        directory_id: vec![7; 16].into(),
        boot: 1,
        boot_id: 1,
        lane: pb::PeerLane::Prompt.into(),
        version_min: 9,
        version_max: 9,
        receiver_broker_id: 1,
        ..Default::default()
    };
    let hello = prost::Message::encode_to_vec(&hello).into();
    exchange(peer, vec![pb::peer_message::Message::Hello(hello)]).await
}

/// Opens a stream with these messages and returns the first response.
pub async fn exchange(
    peer: &str,
    messages: Vec<pb::peer_message::Message>,
) -> Result<pb::peer_answer::Answer, ApiError> {
    let messages = messages.into_iter().map(|message| pb::PeerMessage {
        message: Some(message),
        checksum: None,
    });
    let mut service = PeerServiceClient::new(channel(peer));
    let failed = |status: Status| ApiError::from_status(&status);
    let stream = tokio_stream::iter(messages.collect::<Vec<_>>());
    let mut responses = service.exchange(stream).await.map_err(failed)?.into_inner();
    let first = responses.message().await.map_err(failed)?;
    Ok(first.unwrap().answer.unwrap())
}
