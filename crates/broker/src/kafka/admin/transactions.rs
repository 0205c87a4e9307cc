//! Admin APIs for transactions and producers.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    describe_producers, describe_transactions, list_transactions, write_txn_markers,
};
use timberline_proto::error::Reason;
use timberline_service::{
    ListedTransactions, ProducerView, TransactionState, TransactionView, now_ms,
};
use timberline_state::groups::subscription::compile;

use crate::kafka::lists::read_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::transactions::code;
use crate::kafka::{Client, error};

/// All states accepted in filters. Some never occur in responses.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state(entry: &TransactionView) -> &'static str {
    match entry.state {
        TransactionState::Empty => match entry.last_committed {
            Some(true) => "CompleteCommit",
            Some(false) => "CompleteAbort",
            None => "Empty",
        },
        TransactionState::Open => "Ongoing",
        TransactionState::Committing => "PrepareCommit",
        TransactionState::Aborting => "PrepareAbort",
    }
}

/// Lists the transactions that this broker coordinates. Clients query every broker.
pub(in crate::kafka) async fn list(
    client: &Client,
    request: list_transactions::Request,
    _: i16,
) -> HandlerResult<list_transactions::Response> {
    let mut response = list_transactions::Response::default();
    let pattern = request.transactional_id_pattern.as_deref();
    let Ok(pattern) = pattern
        .filter(|text| !text.is_empty())
        .map(compile)
        .transpose()
    else {
        response.error_code = Code::InvalidRegularExpression.number();
        return Ok(response);
    };
    let all = match client.session.transactions(ListedTransactions::All).await {
        Ok(all) => all,
        Err(cause) => {
            response.error_code = error::list_code(&cause);
            return Ok(response);
        }
    };
    let (states, producers) = (&request.state_filters, &request.producer_id_filters);
    let unknown = states
        .iter()
        .filter(|entry| !STATES.contains(&entry.as_str()));
    response.unknown_state_filters = unknown.cloned().collect();
    let now = now_ms();
    let is_wanted = |entry: &TransactionView| {
        // As in Kafka, the filter also passes completed transactions, and IDs that have had none.
        let is_long = || state(entry) == "Empty" || now - entry.since_ms > request.duration_filter;
        (states.is_empty() || states.iter().any(|wanted| wanted == state(entry)))
            && (producers.is_empty() || producers.contains(&entry.producer.id))
            && (request.duration_filter < 0 || is_long())
            && (pattern.as_ref()).is_none_or(|pattern| pattern.is_match(&entry.name))
    };
    let wanted = all.iter().filter(|entry| is_wanted(entry));
    let wanted = wanted.map(|entry| list_transactions::TransactionState {
        transactional_id: entry.name.to_string(),
        producer_id: entry.producer.id,
        transaction_state: state(entry).to_owned(),
    });
    response.transaction_states = wanted.collect();
    Ok(response)
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe_transactions::Request,
    _: i16,
) -> HandlerResult<describe_transactions::Response> {
    let mut response = describe_transactions::Response::default();
    let results = read_each(request.transactional_ids, |id| async move {
        match client.session.transaction(&id).await {
            Ok(entry) => {
                let topics = client.session.topics_of(&entry).into_iter();
                let topics = topics.map(|(topic, partitions)| describe_transactions::TopicData {
                    topic,
                    partitions,
                });
                describe_transactions::TransactionState {
                    transaction_state: state(&entry).to_owned(),
                    transaction_timeout_ms: i32::try_from(entry.timeout_ms).unwrap_or(i32::MAX),
                    transaction_start_time_ms: match entry.state {
                        TransactionState::Empty => -1,
                        _ => entry.since_ms,
                    },
                    producer_id: entry.producer.id,
                    producer_epoch: entry.producer.epoch,
                    topics: topics.collect(),
                    transactional_id: id,
                    error_code: 0,
                }
            }
            Err(cause) => describe_transactions::TransactionState {
                error_code: match cause.reason {
                    Some(Reason::UnknownTransactionalId) => Code::TransactionalIdNotFound,
                    _ => code(&cause, true),
                }
                .number(),
                transactional_id: id,
                ..describe_transactions::TransactionState::default()
            },
        }
    });
    response.transaction_states = results.await;
    Ok(response)
}

/// Describes the producers of partitions that this broker leads.
pub(in crate::kafka) async fn producers(
    client: &Client,
    request: describe_producers::Request,
    _: i16,
) -> HandlerResult<describe_producers::Response> {
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partition_indexes.iter().map(|number| {
            let known = client.session.producers(&topic.name, *number);
            let mut result = describe_producers::PartitionResponse {
                partition_index: *number,
                ..describe_producers::PartitionResponse::default()
            };
            match known {
                Ok(known) => {
                    let state = |entry: ProducerView| describe_producers::ProducerState {
                        producer_id: entry.id,
                        producer_epoch: entry.epoch.into(),
                        last_sequence: entry.last_sequence.unwrap_or(-1),
                        last_timestamp: entry.last_ms,
                        // Kafka knows this only from a producer's markers.
                        coordinator_epoch: if entry.ended > 0 { entry.ended } else { -1 },
                        current_txn_start_offset: entry.open_since.unwrap_or(-1),
                    };
                    result.active_producers = known.into_iter().map(state).collect();
                }
                Err(cause) => {
                    result.error_code = error::lookup_code(&cause).number();
                    result.error_message = Some(cause.message);
                }
            }
            result
        });
        describe_producers::TopicResponse {
            partitions: partitions.collect(),
            name: topic.name,
        }
    });
    Ok(describe_producers::Response {
        topics: topics.collect(),
        ..describe_producers::Response::default()
    })
}

/// WriteTxnMarkers: aborts a hanging transaction, in all its partitions if a coordinator knows it.
/// Unlike in Kafka, only administrators use this API, and it cannot commit.
pub(in crate::kafka) async fn abort(
    client: &Client,
    request: write_txn_markers::Request,
    _: i16,
) -> HandlerResult<write_txn_markers::Response> {
    let mut markers = Vec::with_capacity(request.markers.len());
    for marker in request.markers {
        let mut topics = Vec::with_capacity(marker.topics.len());
        for topic in marker.topics {
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for partition_index in topic.partition_indexes {
                let session = &client.session;
                let aborted = match marker.transaction_result {
                    true => Err(Code::InvalidRequest),
                    false => session
                        .abort_in_partition(&topic.name, partition_index, marker.producer_id)
                        .await
                        .map_err(|cause| error::code(&cause)),
                };
                partitions.push(write_txn_markers::WritableTxnMarkerPartitionResult {
                    partition_index,
                    error_code: aborted.err().map_or(0, |code| code.number()),
                });
            }
            topics.push(write_txn_markers::WritableTxnMarkerTopicResult {
                name: topic.name,
                partitions,
            });
        }
        markers.push(write_txn_markers::WritableTxnMarkerResult {
            producer_id: marker.producer_id,
            topics,
        });
    }
    Ok(write_txn_markers::Response { markers })
}
