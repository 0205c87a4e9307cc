//! The producer's transaction APIs: InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn and EndTxn.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    add_offsets_to_txn, add_partitions_to_txn, end_txn, init_producer_id,
};
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_service::{ProducerIdentity, TransactionEnd};

use super::response::HandlerResult;
use super::{Client, error};

/// The first version of these APIs whose clients know `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 2;
/// The first `InitProducerId` version whose clients know `PRODUCER_FENCED`.
const INIT_FENCED_VERSION: i16 = 4;
/// The first `EndTxn` version that bumps the producer epoch.
const EPOCH_BUMP_VERSION: i16 = 5;

/// The code for a request to the transaction coordinator. A timeout fences the producer.
pub(super) fn code(cause: &ApiError, knows_fenced: bool) -> Code {
    let is_fenced =
        cause.reason == Some(Reason::ProducerFenced) || cause.has_detail(detail::TIMED_OUT);
    match (is_fenced, knows_fenced) {
        (true, true) => Code::ProducerFenced,
        (true, false) => Code::InvalidProducerEpoch,
        (false, _) => error::code_or(cause, Code::CoordinatorNotAvailable),
    }
}

/// Initializes the client as the producer for a transactional ID.
pub(super) async fn init(
    client: &Client,
    id: &str,
    request: &init_producer_id::Request,
    version: i16,
) -> init_producer_id::Response {
    let returning = (request.producer_id >= 0).then_some(ProducerIdentity {
        id: request.producer_id,
        epoch: request.producer_epoch,
    });
    let timeout_ms = request.transaction_timeout_ms;
    let begun = client
        .session
        .begin_kafka_producer(id, timeout_ms, returning);
    match begun.await {
        Ok(producer) => init_producer_id::Response {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            ..init_producer_id::Response::default()
        },
        Err(cause) => init_producer_id::Response {
            error_code: match cause.reason {
                Some(Reason::InvalidArgument) => Code::InvalidTransactionTimeout,
                _ => code(&cause, version >= INIT_FENCED_VERSION),
            }
            .number(),
            producer_epoch: -1,
            ..init_producer_id::Response::default()
        },
    }
}

pub(super) async fn add_partitions(
    client: &Client,
    request: add_partitions_to_txn::Request,
    version: i16,
) -> HandlerResult<add_partitions_to_txn::Response> {
    let producer = ProducerIdentity {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let partitions = request.topics.iter().flat_map(|topic| {
        let numbers = topic.partitions.iter();
        numbers.map(|number| (topic.name.as_str(), *number))
    });
    let partitions: Vec<(&str, i32)> = partitions.collect();
    let id = &request.transactional_id;
    let added = client.session.add_to_transaction(id, producer, &partitions);
    let code = |cause: &ApiError| code(cause, version >= FENCED_VERSION);
    // Either all partitions are added or none is.
    let mut codes = match added.await {
        Ok(results) if results.iter().all(Result::is_ok) => vec![Code::None; partitions.len()],
        Ok(results) => results
            .iter()
            .map(|result| result.as_ref().err())
            .map(|error| error.map_or(Code::OperationNotAttempted, code))
            .collect(),
        Err(cause) => vec![code(&cause); partitions.len()],
    }
    .into_iter();
    let results = request.topics.iter().map(|topic| {
        let results = topic.partitions.iter().map(|number| {
            add_partitions_to_txn::AddPartitionsToTxnPartitionResult {
                partition_index: *number,
                partition_error_code: codes.next().unwrap_or(Code::UnknownServerError).number(),
            }
        });
        add_partitions_to_txn::AddPartitionsToTxnTopicResult {
            name: topic.name.clone(),
            results_by_partition: results.collect(),
        }
    });
    Ok(add_partitions_to_txn::Response {
        results_by_topic: results.collect(),
        ..add_partitions_to_txn::Response::default()
    })
}

pub(super) async fn add_offsets(
    client: &Client,
    request: add_offsets_to_txn::Request,
    version: i16,
) -> HandlerResult<add_offsets_to_txn::Response> {
    let producer = ProducerIdentity {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let (id, group) = (&request.transactional_id, &request.group_id);
    let added = client.session.add_group_to_transaction(id, producer, group);
    let rejected = added.await.err();
    let rejected = rejected.map_or(Code::None, |cause| code(&cause, version >= FENCED_VERSION));
    Ok(add_offsets_to_txn::Response {
        error_code: rejected.number(),
        ..add_offsets_to_txn::Response::default()
    })
}

pub(super) async fn end(
    client: &Client,
    request: end_txn::Request,
    version: i16,
) -> HandlerResult<end_txn::Response> {
    let producer = ProducerIdentity {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let end = TransactionEnd {
        commits: request.committed,
        raises_epoch: version >= EPOCH_BUMP_VERSION,
        waits_for_markers: client.session.config().kafka.wait_for_markers,
    };
    let id = &request.transactional_id;
    let ended = client.session.end_transaction(id, producer, end);
    Ok(match ended.await {
        Ok(producer) => end_txn::Response {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            ..end_txn::Response::default()
        },
        Err(cause) => end_txn::Response {
            error_code: code(&cause, version >= FENCED_VERSION).number(),
            ..end_txn::Response::default()
        },
    })
}
