//! Adds partitions to a transaction on first write. Each Produce request makes one coordinator
//! request for all its partitions, because every coordinator request may cost a log write.

use std::collections::BTreeSet;

use timberline_kafka::Code;
use timberline_kafka::messages::produce;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_record::BatchHeader;
use timberline_service::{Epochs, Operation, ProducerIdentity, Resource, Session};
use tokio::time::Instant;
use uuid::Uuid;

use super::error;

/// The first version whose clients know `TRANSACTION_ABORTABLE`.
const ABORTABLE_VERSION: i16 = 11;
/// The first version that adds partitions to a transaction implicitly.
const IMPLICIT_ADD_VERSION: i16 = 12;

/// A transaction number that matches no transaction. The partition rejects a batch with this number
/// with a retriable error and remembers the batch, so that the producer's later batches cannot
/// overtake the retry.
const UNVERIFIED: i32 = 0;

/// A request to the transaction coordinator.
pub(super) struct PartitionsToAdd {
    producer: ProducerIdentity,
    partitions: BTreeSet<(Uuid, i32)>,
}

/// A request to the transaction coordinator, with its result.
pub(super) struct AddPartitionsResult {
    request: PartitionsToAdd,
    /// The transaction number.
    pub(super) number: Result<i32, Code>,
}

fn producer(header: &BatchHeader) -> ProducerIdentity {
    ProducerIdentity {
        id: header.producer_id,
        epoch: header.producer_epoch,
    }
}

impl PartitionsToAdd {
    pub(super) fn single(header: &BatchHeader, partition: (Uuid, i32)) -> PartitionsToAdd {
        PartitionsToAdd {
            producer: producer(header),
            partitions: BTreeSet::from([partition]),
        }
    }

    /// Collects the partitions that must be added to a transaction. Only the first producer with
    /// such partitions is considered.
    pub(super) fn all(
        session: &Session,
        id: &str,
        request: &produce::Request,
    ) -> Option<PartitionsToAdd> {
        let mut all: Option<PartitionsToAdd> = None;
        for topic in &request.topic_data {
            let topic_id = match topic.topic_id.is_nil() {
                true if !session.may(Operation::Write, Resource::Topic(&topic.name)) => continue,
                true => session.topic_id(&topic.name).unwrap_or_default(),
                false => topic.topic_id,
            };
            for data in &topic.partition_data {
                let batch = data.records.as_deref().unwrap_or_default();
                if let Ok(header) = BatchHeader::decode(batch)
                    && header.is_transactional()
                    && session
                        .known_transaction_of(id, topic_id, data.index, &header)
                        .ok()?
                        .is_none()
                {
                    let partition = (topic_id, data.index);
                    let all =
                        all.get_or_insert_with(|| PartitionsToAdd::single(&header, partition));
                    if all.producer == producer(&header) {
                        all.partitions.insert(partition);
                    }
                }
            }
        }
        all
    }

    /// Sends the request. `version` is the Produce version.
    pub(super) async fn send(
        self,
        session: &Session,
        id: &str,
        version: i16,
        deadline: Instant,
    ) -> AddPartitionsResult {
        let request = session.transaction_in(id, self.producer, &self.partitions, epochs(version));
        let number = match tokio::time::timeout_at(deadline, request).await {
            Ok(result) => {
                result.or_else(|cause| final_code(&cause, version).map_or(Ok(UNVERIFIED), Err))
            }
            Err(_) => Ok(UNVERIFIED),
        };
        AddPartitionsResult {
            request: self,
            number,
        }
    }
}

impl AddPartitionsResult {
    /// The coordinator's result, if the coordinator request covered this batch.
    pub(super) fn result_for(
        &self,
        header: &BatchHeader,
        partition: (Uuid, i32),
    ) -> Option<Result<i32, Code>> {
        let request = &self.request;
        (request.producer == producer(header) && request.partitions.contains(&partition))
            .then_some(self.number)
    }
}

/// The transaction protocol of a Produce version.
pub(super) fn epochs(version: i16) -> Epochs {
    match version >= IMPLICIT_ADD_VERSION {
        true => Epochs::PerTransaction,
        false => Epochs::PerProducer,
    }
}

/// The code for a coordinator's error, or `None` if the client should retry.
fn final_code(cause: &ApiError, version: i16) -> Option<Code> {
    match cause.reason? {
        // Kafka Streams recovers from this code, and shuts down on the next two.
        _ if cause.has_detail(detail::TIMED_OUT) => Some(Code::InvalidProducerEpoch),
        Reason::NotInTransaction | Reason::InvalidTransactionState => {
            match version >= ABORTABLE_VERSION {
                true => Some(Code::TransactionAbortable),
                false => Some(Code::InvalidTxnState),
            }
        }
        Reason::ProducerFenced
        | Reason::UnknownTransactionalId
        | Reason::PermissionDenied
        | Reason::Unauthenticated => Some(error::code(cause)),
        _ => None,
    }
}
