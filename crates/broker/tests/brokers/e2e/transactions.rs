//! Tests of transactional batches on a produce stream.

use bytes::Bytes;
use timberline_proto::v1::transaction_service_client::TransactionServiceClient;
use timberline_proto::v1::*;
use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};
use tonic::transport::Channel;

use crate::e2e::support::*;

fn batch(producer: &ProducerIdentity, base_sequence: i32) -> Bytes {
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional: true,
        ..BatchOptions::default()
    });
    builder.append(1000, None, Some(b"v"), &[]).unwrap();
    let stamp = ProducerStamp {
        id: producer.id,
        epoch: producer.epoch as i16,
        base_sequence,
    };
    builder.build(Some(stamp)).unwrap().into_bytes()
}

async fn begin(client: &mut TransactionServiceClient<Channel>, id: &str) -> ProducerIdentity {
    let request = BeginProducerRequest {
        transactional_id: id.to_owned(),
        timeout_ms: 60_000,
        returning: None,
    };
    let begun = client.begin_producer(request).await.unwrap();
    begun.into_inner().producer.unwrap()
}

/// Both the partition and the coordinators must track each transaction.
#[tokio::test]
async fn concurrent_batches_join_their_own_producers_transactions() {
    let broker = TestBroker::start().await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut client = TransactionServiceClient::new(broker.channel.clone());
    let ids = ["a", "b", "c"];
    let mut producers = Vec::new();
    for id in ids {
        producers.push(begin(&mut client, id).await);
    }
    let mut stream = broker.produce().await;
    for sequence in 0..2 {
        for (id, producer) in ids.iter().zip(&producers) {
            let batch = batch(producer, sequence);
            stream.send_in(id, &topic, 0, batch).await;
        }
    }
    for _ in 0..6 {
        stream.next_response().await.ack();
    }
    for (id, producer) in ids.iter().zip(producers) {
        let request = EndTransactionRequest {
            transactional_id: (*id).to_owned(),
            producer: Some(producer),
            commits: true,
        };
        client.end_transaction(request).await.unwrap();
    }
    // Six records and three transaction markers.
    assert_eq!(broker.offsets("t").await, (0, 9));
}
