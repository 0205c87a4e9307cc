//! Maps the broker's errors to Kafka's error codes.
//!
//! Clients retry each API only after the codes that Kafka sends for that API. An error that
//! [`is_unavailable`] therefore has no single code, and each family of APIs chooses its own.

use timberline_kafka::Code;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::AclResource;

/// The Kafka code for an error. A reason without an equivalent maps to a code with the same retry
/// behaviour.
#[deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]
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
        Reason::StorageFull
        | Reason::StoragePoisoned
        | Reason::DataDamaged
        | Reason::TierUnavailable => Code::KafkaStorageError,
        Reason::UnknownTopic | Reason::UnknownPartition => Code::UnknownTopicOrPartition,
        Reason::TopicExists => Code::TopicAlreadyExists,
        Reason::Unauthenticated => Code::SaslAuthenticationFailed,
        Reason::PermissionDenied => match error.detail(detail::RESOURCE) {
            Some(AclResource::Topic) => Code::TopicAuthorizationFailed,
            Some(AclResource::Group) => Code::GroupAuthorizationFailed,
            Some(AclResource::TransactionalId) => Code::TransactionalIdAuthorizationFailed,
            _ => Code::ClusterAuthorizationFailed,
        },
        Reason::InvalidTopicName => Code::InvalidTopicException,
        Reason::InvalidConfig => Code::InvalidConfig,
        Reason::InvalidReplicationFactor | Reason::NotEnoughBrokers => {
            Code::InvalidReplicationFactor
        }
        Reason::UnknownBroker => Code::InvalidReplicaAssignment,
        Reason::BrokerState | Reason::ReassignmentInProgress | Reason::WrongRole => {
            Code::PolicyViolation
        }
        Reason::RecordTooLarge | Reason::MessageTooLarge => Code::MessageTooLarge,
        Reason::InvalidArgument if error.field.as_deref() == Some("timestamp") => {
            Code::InvalidTimestamp
        }
        // Clients retry CORRUPT_MESSAGE for minutes, which is pointless for a malformed batch.
        Reason::CorruptBatch | Reason::InvalidArgument if error.has_detail(detail::MALFORMED) => {
            Code::InvalidRecord
        }
        Reason::CorruptBatch | Reason::MalformedMessage => Code::CorruptMessage,
        // Clients treat DUPLICATE_SEQUENCE_NUMBER as success, which a reused sequence is not.
        Reason::OutOfOrderSequence | Reason::DuplicateSequence => Code::OutOfOrderSequenceNumber,
        Reason::ProducerFenced => Code::InvalidProducerEpoch,
        Reason::UnknownProducer => Code::OutOfOrderSequenceNumber,
        // The transaction has just ended. The client learns the outcome when it retries.
        Reason::NotInTransaction | Reason::ClusterReadOnly => Code::NotEnoughReplicas,
        Reason::InvalidTransactionState => Code::InvalidTxnState,
        Reason::ConcurrentTransactions => Code::ConcurrentTransactions,
        Reason::UnknownTransactionalId => Code::InvalidProducerIdMapping,
        Reason::OffsetOutOfRange => Code::OffsetOutOfRange,
        Reason::OffsetNotAvailable => Code::OffsetNotAvailable,
        Reason::NotCoordinator => Code::NotCoordinator,
        Reason::NoCoordinator => Code::CoordinatorNotAvailable,
        Reason::UnknownGroup | Reason::WrongGroupType => Code::GroupIdNotFound,
        Reason::LockLost | Reason::AlreadyFinished => Code::InvalidRecordState,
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
        Reason::BrokerIdInUse
        | Reason::MajorityAlive
        | Reason::NoSurvivor
        | Reason::SurvivorsDiverge
        | Reason::DirectoryGivenUp
        | Reason::UnknownOperation
        | Reason::NoRestorePoint
        | Reason::BackupFailed
        | Reason::RestoreRejected
        | Reason::StoreRejected
        | Reason::CommitBehind
        | Reason::HandshakeRequired
        | Reason::WrongCluster
        | Reason::DuplicateBroker
        | Reason::Internal
        | Reason::OffsetMismatch => Code::UnknownServerError,
        // `Reason` is non-exhaustive. The lint fails if this arm covers a variant.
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
                | Reason::ClusterReadOnly
                | Reason::StorageFull
                | Reason::StoragePoisoned
                | Reason::TierUnavailable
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
    match error.reason {
        // Every leader would fail in the same way.
        Some(Reason::TierUnavailable) => Code::KafkaStorageError,
        _ => code_or(error, Code::NotLeaderOrFollower),
    }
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
    Some((
        error.detail(detail::LEADER_ID)?,
        error.detail(detail::LEADER_EPOCH)?.try_into().ok()?,
    ))
}
