//! Calls through `ProduceOnce` and the `Produce` stream, as a generated client makes them.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use timberline_client::ApiError;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::transaction_service_client::TransactionServiceClient;
use timberline_proto::v1::{self, ProducerIdentity, produce_request, produce_response};
use timberline_record::{BatchBuilder, BatchOptions, Limits, ProducerStamp};
use timberline_test_support::until;
use tonic::transport::Channel;

use super::Cluster;
use super::calls::{Call, LARGE, PARTITIONS, STRICT};
use super::ledger::{Claim, Ledger};

pub(super) fn named(topic: &str) -> Option<v1::TopicRef> {
    let name = v1::topic_ref::Ref::Name(topic.to_owned());
    Some(v1::TopicRef { r#ref: Some(name) })
}

impl Cluster {
    pub(super) fn any_broker(&self, rng: &mut SmallRng) -> Channel {
        self.channels[rng.random_range(0..3)].clone()
    }

    async fn idempotent_producer(&self) -> ProducerIdentity {
        let mut service = ProducerServiceClient::new(self.channels[0].clone());
        let request = v1::InitProducerRequest::default();
        let granted = until("a producer ID", async || {
            service.init_producer(request).await.ok()
        })
        .await
        .into_inner();
        ProducerIdentity {
            id: granted.producer_id,
            epoch: granted.producer_epoch,
        }
    }

    pub(super) async fn begin(&self, id: &str) -> ProducerIdentity {
        let mut service = TransactionServiceClient::new(self.channels[0].clone());
        let request = v1::BeginProducerRequest {
            transactional_id: id.to_owned(),
            timeout_ms: 600_000,
            returning: None,
        };
        let begun = until("a transactional producer", async || {
            service.begin_producer(request.clone()).await.ok()
        });
        begun.await.into_inner().producer.unwrap()
    }

    /// Ends a transaction, and returns whether it is committed.
    pub(super) async fn end(&self, id: &str, producer: ProducerIdentity, commits: bool) -> bool {
        let mut service = TransactionServiceClient::new(self.channels[1].clone());
        let request = v1::EndTransactionRequest {
            transactional_id: id.to_owned(),
            producer: Some(producer),
            commits,
        };
        until("the transaction's end", async || {
            match service.end_transaction(request.clone()).await {
                Ok(_) => Some(commits),
                Err(status) => (Claim::of_error(&ApiError::from_status(&status)) == Claim::Refused)
                    .then_some(false),
            }
        })
        .await
    }
}

/// The claims of a response, and whether it reports a duplicate.
type Response = (Vec<Claim>, bool);

fn failed(call: &Call, error: &ApiError) -> Response {
    (vec![Claim::of_error(error); call.items.len()], false)
}

/// Sends the call as the producer's first.
async fn send_once(broker: Channel, call: &Call, producer: Option<ProducerIdentity>) -> Response {
    let records = call.items.iter().map(|item| v1::ProduceRecord {
        key: item.key.clone().map(Bytes::from),
        value: Some(item.value.clone()),
        headers: Vec::new(),
        timestamp_ms: item.timestamp_ms,
    });
    let request = v1::ProduceOnceRequest {
        topic: named(call.topic.name),
        partition: call.partition,
        records: records.collect(),
        producer_id: producer.map(|producer| producer.id),
        producer_epoch: producer.map(|producer| producer.epoch),
        base_sequence: producer.map(|_| 0),
    };
    let results = match ProducerServiceClient::new(broker)
        .produce_once(request)
        .await
    {
        Ok(response) => response.into_inner().results,
        Err(status) => return failed(call, &ApiError::from_status(&status)),
    };
    let claim = |result: &v1::ProduceOnceResult| match &result.error {
        None => Claim::At(result.partition, result.offset),
        Some(error) => Claim::of_error(&ApiError::from_item(error)),
    };
    (
        results.iter().map(claim).collect(),
        results.iter().any(|result| result.duplicate),
    )
}

/// Sends the call as the producer's first batch, usually to the leader.
async fn send_batch(
    cluster: &Cluster,
    rng: &mut SmallRng,
    call: &Call,
    producer: Option<ProducerIdentity>,
    transactional_id: &str,
) -> Response {
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional: !transactional_id.is_empty(),
        limits: Limits::stored(),
        ..BatchOptions::default()
    });
    for item in &call.items {
        let key = item.key.as_ref().map(String::as_bytes);
        builder
            .append(item.timestamp_ms.unwrap_or(1), key, Some(&item.value), &[])
            .unwrap();
    }
    let stamp = producer.map(|producer| ProducerStamp {
        id: producer.id,
        epoch: producer.epoch as i16,
        base_sequence: 0,
    });
    let (topic, partition) = (call.topic.name, call.partition.unwrap());
    let batch = v1::ProduceBatch {
        correlation_id: 1,
        topic_id: cluster.client.metadata(topic).await.unwrap().topic_id,
        partition,
        batch: builder.build(stamp).unwrap().into_bytes(),
        transactional_id: transactional_id.to_owned(),
    };
    let hello = v1::Hello {
        protocol_version: 1,
        ..v1::Hello::default()
    };
    let requests = [
        produce_request::Kind::Hello(hello),
        produce_request::Kind::Batch(batch),
    ];
    let requests =
        futures::stream::iter(requests.map(|kind| v1::ProduceRequest { kind: Some(kind) }));
    let broker = (cluster.leader(topic, partition % PARTITIONS).await
        + usize::from(rng.random_ratio(1, 8)))
        % 3;
    let mut service = ProducerServiceClient::new(cluster.channels[broker].clone());
    let mut responses = service.produce(requests).await.unwrap().into_inner();
    loop {
        match responses
            .message()
            .await
            .unwrap()
            .expect("the batch has no result")
            .kind
        {
            Some(produce_response::Kind::Ack(ack)) => {
                let offsets = (ack.base_offset..).take(call.items.len());
                return (
                    offsets
                        .map(|offset| Claim::At(ack.partition, offset))
                        .collect(),
                    ack.duplicate,
                );
            }
            Some(produce_response::Kind::Failure(failure)) => {
                return failed(call, &ApiError::from_item(&failure.error.unwrap()));
            }
            _ => {}
        }
    }
}

fn is_stored((claims, _): &Response) -> bool {
    matches!(claims[0], Claim::At(..))
}

/// Records an idempotent call that was sent twice.
fn add_retried(
    ledger: &Ledger,
    interface: &'static str,
    call: &Call,
    [first, second]: [Response; 2],
) {
    if is_stored(&first) && is_stored(&second) {
        ledger.require(
            interface,
            first.0 == second.0 && !first.1 && second.1,
            || format!("a retry returns {second:?} after {first:?}"),
        );
    }
    // A failed attempt says nothing about the other one.
    let is_decisive = is_stored(&first) || first.0[0] == Claim::Unknown && !is_stored(&second);
    ledger.add(
        interface,
        call,
        if is_decisive { first.0 } else { second.0 },
        call.is_valid_batch(),
    );
}

pub(super) async fn produce_once(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    for _ in 0..60 {
        let call = Call::any_keyed(&mut rng);
        let (claims, _) = send_once(cluster.any_broker(&mut rng), &call, None).await;
        ledger.add("ProduceOnce", &call, claims, call.is_valid());

        let (call, producer) = (
            Call::any(&mut rng),
            Some(cluster.idempotent_producer().await),
        );
        let first = send_once(cluster.any_broker(&mut rng), &call, producer).await;
        let second = send_once(cluster.any_broker(&mut rng), &call, producer).await;
        add_retried(ledger, "idempotent ProduceOnce", &call, [first, second]);

        // Other records with the same sequence numbers.
        let other = Call::of(STRICT, call.partition.unwrap(), call.items.len(), 20);
        let (claims, _) = send_once(cluster.any_broker(&mut rng), &other, producer).await;
        ledger.add("reused sequence", &other, claims, false);
    }
}

/// Calls around the limits of a forwarded call and of any call.
pub(super) async fn large_calls(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    const FORWARDED_BYTES: usize = 4 << 20;
    let (below, above) = (
        FORWARDED_BYTES - rng.random_range(500..999),
        FORWARDED_BYTES + rng.random_range(0..999),
    );
    // The number of records, their size, and whether the call is idempotent, forwarded and valid.
    for (count, bytes, is_idempotent, is_forwarded, must_succeed) in [
        (1, below, true, true, true),
        (1, above, true, true, false),
        (1, above, false, true, false),
        (1, above, true, false, true),
        (5, 1 << 20, true, false, false),
        (5, 1 << 20, false, true, true),
        (100_000, 0, false, true, true),
        (100_001, 0, false, false, false),
    ] {
        let partition = rng.random_range(0..PARTITIONS);
        let call = Call::of(LARGE, partition, count, bytes);
        let producer = is_idempotent.then_some(cluster.idempotent_producer().await);
        let broker = (cluster.leader(LARGE.name, partition).await + usize::from(is_forwarded)) % 3;
        let (claims, _) = send_once(cluster.channels[broker].clone(), &call, producer).await;
        // The leader may have changed, which makes the call a forwarded one.
        let is_local = cluster.leader(LARGE.name, partition).await == broker;
        ledger.add(
            "large ProduceOnce",
            &call,
            claims,
            must_succeed && (is_forwarded || is_local),
        );
    }
}

pub(super) async fn stream(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    for _ in 0..40 {
        let call = Call::any(&mut rng);
        let (claims, _) = send_batch(cluster, &mut rng, &call, None, "").await;
        ledger.add("stream", &call, claims, call.is_valid_batch());

        let (call, producer) = (
            Call::any(&mut rng),
            Some(cluster.idempotent_producer().await),
        );
        let first = send_batch(cluster, &mut rng, &call, producer, "").await;
        let second = send_batch(cluster, &mut rng, &call, producer, "").await;
        add_retried(ledger, "idempotent stream", &call, [first, second]);
    }
}

/// Whatever is written with a transactional identity shares its transaction's outcome.
pub(super) async fn transactions(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    const ID: &str = "grpc";
    for _ in 0..48 {
        let (call, producer) = (Call::any(&mut rng), cluster.begin(ID).await);
        let is_fenced = rng.random_ratio(1, 5);
        if is_fenced {
            cluster.begin(ID).await;
        }
        let (kind, identity) = (rng.random_range(0..4), Some(producer));
        let (mut claims, _) = match kind {
            0 => send_once(cluster.any_broker(&mut rng), &call, identity).await,
            1 => send_batch(cluster, &mut rng, &call, identity, "").await,
            _ => send_batch(cluster, &mut rng, &call, identity, ID).await,
        };
        let commits = rng.random() && matches!(claims[0], Claim::At(..));
        if !cluster.end(ID, producer, commits).await {
            let written = claims
                .iter_mut()
                .filter(|claim| matches!(claim, Claim::At(..)));
            written.for_each(|claim| *claim = Claim::Uncommitted);
        }
        ledger.add(
            "gRPC transaction",
            &call,
            claims,
            kind > 1 && !is_fenced && call.is_valid_batch(),
        );
    }
}
