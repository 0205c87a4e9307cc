//! Maps the broker's errors to Kafka's error codes.
//!
//! Clients retry each API only after the codes that Kafka sends for that API. An error that
//! [`is_unavailable`] therefore has no single code, and each family of APIs chooses its own.

use timberline_kafka::Code;
use timberline_node::MALFORMED;
use timberline_proto::error::{ApiError, Reason};

/// The Kafka code for an error. A reason without an equivalent maps to a code with the same retry
/// behaviour.
pub(super) fn code(error: &ApiError) -> Code {
    let Some(reason) = error.reason else {
        return Code::UnknownServerError;
    };
    match reason {
        Reason::NotLeader
        | Reason::NoLeader
        | Reason::Draining
        | Reason::NoCluster
        | Reason::WrongReceiver
        | Reason::DirectoryIsOlder => Code::NotLeaderOrFollower,
        Reason::NotInSync => Code::PreferredLeaderNotAvailable,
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
        // Clients retry CORRUPT_MESSAGE for minutes, which is pointless for a malformed batch.
        Reason::CorruptBatch | Reason::InvalidArgument
            if error.metadata.contains_key(MALFORMED) =>
        {
            Code::InvalidRecord
        }
        Reason::CorruptBatch | Reason::MalformedMessage => Code::CorruptMessage,
        // Clients treat DUPLICATE_SEQUENCE_NUMBER as success, which a reused sequence is not.
        Reason::OutOfOrderSequence | Reason::DuplicateSequence => Code::OutOfOrderSequenceNumber,
        Reason::ProducerFenced => Code::InvalidProducerEpoch,
        Reason::UnknownProducer => Code::OutOfOrderSequenceNumber,
        // The transaction has just ended. The client learns the outcome when it retries.
        Reason::NotInTransaction => Code::NotEnoughReplicas,
        Reason::InvalidTransactionState => Code::InvalidTxnState,
        Reason::ConcurrentTransactions => Code::ConcurrentTransactions,
        Reason::UnknownTransactionalId => Code::InvalidProducerIdMapping,
        Reason::OffsetOutOfRange => Code::OffsetOutOfRange,
        Reason::OffsetNotAvailable => Code::OffsetNotAvailable,
        Reason::NotCoordinator => Code::NotCoordinator,
        Reason::NoCoordinator => Code::CoordinatorNotAvailable,
        Reason::UnknownGroup => Code::GroupIdNotFound,
        Reason::MemberFenced | Reason::PollTimeout => Code::UnknownMemberId,
        Reason::InstanceFenced => Code::FencedInstanceId,
        Reason::GroupNotEmpty => Code::NonEmptyGroup,
        Reason::GroupFull => Code::GroupMaxSizeReached,
        Reason::InconsistentAssignor => Code::InconsistentGroupProtocol,
        Reason::IllegalGeneration | Reason::NotAssigned => Code::IllegalGeneration,
        Reason::RebalanceInProgress => Code::RebalanceInProgress,
        Reason::InvalidPattern => Code::InvalidRegularExpression,
        Reason::InvalidArgument => Code::InvalidRequest,
        Reason::NotSupported | Reason::UnsupportedVersion => Code::UnsupportedVersion,
        _ => Code::UnknownServerError,
    }
}

/// Whether a leader, coordinator, controller or disk is temporarily unable to serve the request.
pub(super) fn is_unavailable(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(
            Reason::NotLeader
                | Reason::NoLeader
                | Reason::NoCluster
                | Reason::NoCoordinator
                | Reason::Draining
                | Reason::Overloaded
                | Reason::Timeout
                | Reason::PeerUnreachable
                | Reason::WrongReceiver
                | Reason::DirectoryIsOlder
                | Reason::StorageFull
                | Reason::StoragePoisoned
        )
    )
}

/// As [`code`], with `retry` for every error that [`is_unavailable`].
pub(super) fn code_or(error: &ApiError, retry: Code) -> Code {
    match is_unavailable(error) {
        true => retry,
        false => code(error),
    }
}

/// The code for a read from a partition: Fetch, ListOffsets and similar APIs.
pub(super) fn lookup_code(error: &ApiError) -> Code {
    code_or(error, Code::NotLeaderOrFollower)
}

/// The code for ListGroups and ListTransactions, which clients send to every broker.
pub(super) fn list_code(error: &ApiError) -> i16 {
    match code_or(error, Code::CoordinatorLoadInProgress) {
        Code::NotCoordinator => Code::CoordinatorLoadInProgress.number(),
        code => code.number(),
    }
}

/// The error code for a request that specifies a leader epoch other than the current one.
pub(super) fn leader_epoch_code(requested: i32, current: i32) -> Option<Code> {
    match requested {
        _ if requested < 0 || requested == current => None,
        _ if requested < current => Some(Code::FencedLeaderEpoch),
        _ => Some(Code::UnknownLeaderEpoch),
    }
}

/// The code for an admin request. Kafka reports an unreachable controller as a timeout.
pub(super) fn number(error: &ApiError) -> i16 {
    match code(error) {
        Code::NotLeaderOrFollower => Code::RequestTimedOut.number(),
        code => code.number(),
    }
}

/// Like [`number`], but also returns the error message.
pub(super) fn code_and_message(error: &ApiError) -> (i16, Option<String>) {
    (number(error), Some(error.message.clone()))
}

/// The leader ID and epoch carried by an error.
pub(super) fn leader_in(error: &ApiError) -> Option<(i32, i32)> {
    let number = |key: &str| error.metadata.get(key)?.parse().ok();
    Some((number("leader_id")?, number("leader_epoch")?))
}
