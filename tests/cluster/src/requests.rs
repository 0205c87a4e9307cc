//! Helpers that send client and admin requests.

use futures::TryFutureExt;
use hyper_util::rt::TokioIo;
use timberline_proto::error::ApiError;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::*;
use timberline_runtime::net::TcpStream;
use tonic::Status;
use tonic::transport::Channel;

use super::{Cluster, Member, by_name, reason, until};

pub fn create(name: &str, partitions: i32, replicas: i32) -> CreateTopicRequest {
    CreateTopicRequest {
        name: name.to_owned(),
        partitions,
        replication_factor: replicas,
        ..Default::default()
    }
}

/// Connects to a broker's advertised address.
pub fn channel(address: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let address = address.to_owned();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        tcp(address.clone()).map_ok(TokioIo::new)
    }))
}

/// Opens a real or simulated connection.
pub async fn tcp(address: impl ToString) -> std::io::Result<TcpStream> {
    let stream = timberline_tls::dial(&address.to_string()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A request with one record and an optional producer ID and sequence number.
pub fn once(
    topic: &str,
    partition: i32,
    value: &str,
    stamp: Option<(i64, i32)>,
) -> ProduceOnceRequest {
    ProduceOnceRequest {
        topic: Some(by_name(topic)),
        partition: Some(partition),
        records: vec![ProduceRecord {
            value: Some(value.to_owned().into()),
            ..Default::default()
        }],
        producer_id: stamp.map(|(id, _)| id),
        producer_epoch: stamp.map(|_| 0),
        base_sequence: stamp.map(|(_, sequence)| sequence),
    }
}

/// Sends the request to one broker and returns the offset or error.
pub async fn put(channel: Channel, request: ProduceOnceRequest) -> Result<i64, ApiError> {
    let mut producer = ProducerServiceClient::new(channel);
    let response = producer.produce_once(request).await;
    let response = response.map_err(|status: Status| ApiError::from_status(&status))?;
    let result = response.into_inner().results.pop().unwrap();
    match result.error {
        Some(error) => Err(ApiError::from_item(&error)),
        None => Ok(result.offset),
    }
}

/// Waits until the broker reports that an operation has ended.
pub async fn ended(broker: &Member, operation: &Operation) -> Operation {
    until("the operation ends", async || {
        let get = GetOperationRequest {
            operation_id: operation.operation_id.clone(),
        };
        let now = broker.admin().get_operation(get).await.ok()?;
        let now = now.into_inner().operation?;
        (now.state() != OperationState::Running).then_some(now)
    })
    .await
}

/// Transfers leadership of partition 0 and waits until all brokers agree.
pub async fn transfer(cluster: &Cluster, topic: &str, to: i32) {
    until("the leadership is handed over", async || {
        let request = TransferLeaderRequest {
            topic: Some(by_name(topic)),
            broker_id: Some(to),
            ..Default::default()
        };
        let any = cluster.up().next()?;
        let moved = any.admin().transfer_leader(request).await;
        if let Err(rejection) = &moved {
            let cause = reason(rejection);
            // The target may still be catching up, or an election may have intervened.
            let again = ["NOT_IN_SYNC", "NOT_LEADER", "NO_LEADER", "TIMEOUT"];
            assert!(again.contains(&cause.as_str()), "{rejection}");
            return None;
        }
        (cluster.leader(topic, 0).await.leader_id == Some(to)).then_some(())
    })
    .await;
}
