//! Refusals as Kafka's codes.

use timberline_kafka::Code;
use timberline_node::MALFORMED;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ItemError;

/// What a client is told. Where the broker's reason has no counterpart, the code is one that clients treat alike: asked again, or not.
pub(super) fn code(error: &ApiError) -> Code {
    let Some(reason) = error.reason else {
        return Code::UnknownServerError;
    };
    match reason {
        Reason::NotLeader | Reason::NoLeader | Reason::Draining => Code::NotLeaderOrFollower,
        Reason::NoCluster => Code::BrokerNotAvailable,
        Reason::Overloaded | Reason::Timeout | Reason::PeerUnreachable => Code::RequestTimedOut,
        Reason::StorageFull | Reason::StoragePoisoned | Reason::DataDamaged => {
            Code::KafkaStorageError
        }
        Reason::UnknownTopic | Reason::UnknownPartition => Code::UnknownTopicOrPartition,
        Reason::TopicExists => Code::TopicAlreadyExists,
        Reason::Unauthenticated => Code::SaslAuthenticationFailed,
        Reason::PermissionDenied => match error.metadata.get("resource").map(String::as_str) {
            Some("ACL_RESOURCE_TOPIC") => Code::TopicAuthorizationFailed,
            Some("ACL_RESOURCE_GROUP") => Code::GroupAuthorizationFailed,
            Some("ACL_RESOURCE_TRANSACTIONAL_ID") => Code::TransactionalIdAuthorizationFailed,
            _ => Code::ClusterAuthorizationFailed,
        },
        Reason::InvalidTopicName => Code::InvalidTopicException,
        Reason::InvalidConfig => Code::InvalidConfig,
        Reason::InvalidReplicationFactor | Reason::NotEnoughBrokers => {
            Code::InvalidReplicationFactor
        }
        Reason::UnknownBroker => Code::InvalidReplicaAssignment,
        Reason::BrokerState | Reason::ReassignmentInProgress => Code::PolicyViolation,
        Reason::RecordTooLarge | Reason::MessageTooLarge => Code::MessageTooLarge,
        // Clients send a batch again for minutes that may have been damaged on its way.
        Reason::CorruptBatch | Reason::InvalidArgument
            if error.metadata.contains_key(MALFORMED) =>
        {
            Code::InvalidRecord
        }
        Reason::CorruptBatch | Reason::MalformedMessage => Code::CorruptMessage,
        Reason::OutOfOrderSequence => Code::OutOfOrderSequenceNumber,
        Reason::DuplicateSequence => Code::DuplicateSequenceNumber,
        Reason::ProducerFenced => Code::InvalidProducerEpoch,
        Reason::UnknownProducer => Code::UnknownProducerId,
        // The transaction ended a moment ago: who sends the batch again hears how.
        Reason::NotInTransaction => Code::NotEnoughReplicas,
        Reason::InvalidTransactionState => Code::InvalidTxnState,
        Reason::ConcurrentTransactions => Code::ConcurrentTransactions,
        Reason::UnknownTransactionalId => Code::InvalidProducerIdMapping,
        Reason::OffsetOutOfRange => Code::OffsetOutOfRange,
        Reason::OffsetNotAvailable => Code::OffsetNotAvailable,
        Reason::NotCoordinator => Code::NotCoordinator,
        Reason::NoCoordinator => Code::CoordinatorNotAvailable,
        Reason::UnknownGroup => Code::GroupIdNotFound,
        Reason::MemberFenced | Reason::PollTimeout | Reason::NotAssigned => Code::UnknownMemberId,
        Reason::InstanceFenced => Code::FencedInstanceId,
        Reason::GroupNotEmpty => Code::NonEmptyGroup,
        Reason::GroupFull => Code::GroupMaxSizeReached,
        Reason::InconsistentAssignor => Code::InconsistentGroupProtocol,
        Reason::IllegalGeneration => Code::IllegalGeneration,
        Reason::RebalanceInProgress => Code::RebalanceInProgress,
        Reason::InvalidPattern => Code::InvalidRegularExpression,
        Reason::InvalidArgument => Code::InvalidRequest,
        Reason::NotSupported | Reason::UnsupportedVersion => Code::UnsupportedVersion,
        _ => Code::UnknownServerError,
    }
}

/// As [`code`], as it goes over the wire.
pub(super) fn number(error: &ApiError) -> i16 {
    code(error).number()
}

/// As [`number`], of one item of an answer.
pub(super) fn of_item(error: Option<&ItemError>) -> i16 {
    error.map_or(0, |error| number(&ApiError::from_item(error)))
}

/// Code and message, for answers that have both.
pub(super) fn both(error: &ApiError) -> (i16, Option<String>) {
    (number(error), Some(error.message.clone()))
}

/// The leader that a refusal names, and its epoch.
pub(super) fn leader_in(why: &ApiError) -> Option<(i32, i32)> {
    let number = |key: &str| why.metadata.get(key)?.parse().ok();
    Some((number("leader_id")?, number("leader_epoch")?))
}
