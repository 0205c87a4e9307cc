//! Error reasons and their two carriers: `tonic::Status` with `google.rpc.ErrorInfo`, and the
//! in-band [`ItemError`].
//!
//! Clients act on the *reason*, never on the code alone. Reasons are stable: one may be added, none
//! changes its meaning.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::v1::ItemError;

/// The `domain` of every `google.rpc.ErrorInfo` that Timberline sends.
pub const DOMAIN: &str = "timberline";

macro_rules! reasons {
    ($($(#[doc = $doc:literal])* $variant:ident = $text:literal, $code:ident, $retry:literal, $next:literal;)*) => {
        /// The reason a request failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason { $($(#[doc = $doc])* $variant,)* }

        impl Reason {
            /// Every reason, for documentation and `timberline explain`.
            pub const ALL: &[Reason] = &[$(Reason::$variant,)*];

            /// The stable text, e.g. `NOT_LEADER`.
            pub fn as_str(self) -> &'static str { match self { $(Reason::$variant => $text,)* } }

            /// The corresponding gRPC status code.
            pub fn code(self) -> Code { match self { $(Reason::$variant => Code::$code,)* } }

            /// Whether the same call may succeed later without being changed.
            pub fn is_retriable(self) -> bool { match self { $(Reason::$variant => $retry,)* } }

            /// A short description: the variant's documentation.
            pub fn meaning(self) -> &'static str {
                match self { $(Reason::$variant => concat!($($doc),*).trim_ascii(),)* }
            }

            /// The recommended action.
            pub fn advice(self) -> &'static str { match self { $(Reason::$variant => $next,)* } }

            /// The reason with this text.
            pub fn parse(text: &str) -> Option<Reason> {
                match text { $($text => Some(Reason::$variant),)* _ => None }
            }
        }
    };
}

reasons! {
    /// This broker is not the partition's leader. The error metadata names the leader.
    NotLeader = "NOT_LEADER", Unavailable, true, "Clients switch to the new leader automatically; see `timberline topic describe`.";
    /// The partition currently has no leader.
    NoLeader = "NO_LEADER", Unavailable, true, "Wait for an election. If the error persists, check `timberline cluster info`.";
    /// The broker cannot start without other brokers, which the message names.
    NoCluster = "NO_CLUSTER", Unavailable, true, "Start the brokers that are missing. A new cluster needs all of cluster.seeds to reach each other, and an existing one needs a majority of its brokers. If they are running, check their logs.";
    /// The broker is starting, draining or stopping.
    Draining = "DRAINING", Unavailable, true, "Retry on another broker, or once this one is back.";
    /// A queue or memory limit has been reached.
    Overloaded = "OVERLOADED", ResourceExhausted, true, "Retry after the delay given in the error.";
    /// The disk is full. The broker rejects writes but still serves reads.
    StorageFull = "STORAGE_FULL", ResourceExhausted, true, "Free space on the data directory's disk or shorten retention. Writes then resume automatically.";
    /// The cluster accepts no writes, because it is a standby, is handing its role over or has been replaced.
    ClusterReadOnly = "CLUSTER_READ_ONLY", Unavailable, true, "Connect to the primary cluster; see `timberline standby status`.";
    /// The cluster's role as a primary or standby does not permit the request.
    WrongRole = "WRONG_ROLE", FailedPrecondition, false, "Nothing was changed. See `timberline standby status`.";
    /// A disk write failed. After a failed sync, the data directory is read-only until the broker
    /// restarts.
    StoragePoisoned = "STORAGE_POISONED", Unavailable, true, "Check the disk, and restart the broker if `timberline cluster health` recommends it. Reads are still served.";
    /// The requested records are damaged on this replica, and no other copy exists.
    DataDamaged = "DATA_DAMAGED", DataLoss, false, "Resume reading after the damaged range given in the error metadata. `timberline verify log` and `timberline verify tier` list all damage.";
    /// The records are in tiered storage, and the store has failed or not responded.
    TierUnavailable = "TIER_UNAVAILABLE", Unavailable, true, "Clients retry automatically. If the error persists, see `timberline explain TierUnavailable`.";
    /// There is no such restore point, or it does not have the topic.
    NoRestorePoint = "NO_RESTORE_POINT", NotFound, false, "List the points with `timberline backup list`.";
    /// No restore point could be taken. The message gives the cause.
    BackupFailed = "BACKUP_FAILED", FailedPrecondition, false, "See `timberline explain BackupOld`.";
    /// The target is not empty or not configured for a restore, or the source may still be running.
    RestoreRejected = "RESTORE_REJECTED", FailedPrecondition, false, "Nothing was changed. See docs/operating/backup.md.";
    /// The location cannot become the cluster's store. The message gives the cause.
    StoreRejected = "STORE_REJECTED", FailedPrecondition, false, "Nothing was changed. Check tier.url and the mount on every broker. Only if the missing objects are permanently lost, use --accept-loss.";
    /// No topic has this name or ID.
    UnknownTopic = "UNKNOWN_TOPIC", NotFound, false, "List topics with `timberline topic list`, or create it with `timberline topic create`.";
    /// The topic has no such partition.
    UnknownPartition = "UNKNOWN_PARTITION", NotFound, false, "See the partitions with `timberline topic describe`.";
    /// A topic of this name exists, or its name differs only by `.` and `_`.
    TopicExists = "TOPIC_EXISTS", AlreadyExists, false, "Choose another name, or use the topic that exists.";
    /// Authentication is required, or the credentials are invalid.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, false, "Log in: `timberline` takes --user with the password in TIMBERLINE_PASSWORD, or a certificate; see docs/operating/security.md.";
    /// No ACL allows this operation, or an ACL denies it.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, false, "An administrator can grant access with `timberline acl add`. `timberline acl explain` shows which ACL applies.";
    /// An argument is malformed or out of range; `BadRequest` names the field.
    InvalidArgument = "INVALID_ARGUMENT", InvalidArgument, false, "Correct the named field.";
    /// The topic's name is not allowed.
    InvalidTopicName = "INVALID_TOPIC_NAME", InvalidArgument, false, "Use 1 to 249 characters of a-z, A-Z, 0-9, '.', '_' and '-'.";
    /// A configuration key is unknown or unsupported, or its value is out of range.
    InvalidConfig = "INVALID_CONFIG", InvalidArgument, false, "See the keys with `timberline explain`.";
    /// The replication factor exceeds the number of brokers.
    InvalidReplicationFactor = "INVALID_REPLICATION_FACTOR", InvalidArgument, false, "Use a replication factor no larger than the number of active brokers that are online; see `timberline cluster brokers`.";
    /// No broker with this ID is registered.
    UnknownBroker = "UNKNOWN_BROKER", NotFound, false, "See the brokers with `timberline cluster brokers`.";
    /// Another broker with this ID is running.
    BrokerIdInUse = "BROKER_ID_IN_USE", FailedPrecondition, false, "Give each broker a unique ID, or stop the other broker first.";
    /// The broker's state, such as draining or decommissioning, does not allow this operation.
    BrokerState = "BROKER_STATE", FailedPrecondition, false, "See the brokers' states and free space with `timberline cluster info`. Free space on a broker without room, or make a drained one active with `timberline broker undrain`.";
    /// Too few other brokers are active to take the replicas.
    NotEnoughBrokers = "NOT_ENOUGH_BROKERS", FailedPrecondition, false, "See the brokers' states and free space with `timberline cluster info`. Start or undrain the missing brokers, free space, or add a broker.";
    /// The partition is already being reassigned.
    ReassignmentInProgress = "REASSIGNMENT_IN_PROGRESS", FailedPrecondition, false, "Wait for the reassignment to finish, or cancel it.";
    /// A majority of the partition's replicas is alive, so unclean recovery is unnecessary.
    MajorityAlive = "MAJORITY_ALIVE", FailedPrecondition, false, "Wait for an election, or restart the broker that is blocking it; see docs/operating/unclean-recovery.md.";
    /// No surviving replica can be used for recovery.
    NoSurvivor = "NO_SURVIVOR", FailedPrecondition, false, "Restore a broker that has a replica, or delete and recreate the topic.";
    /// The surviving replicas have diverged, or the chosen one lacks records that another knows to
    /// be committed.
    SurvivorsDiverge = "SURVIVORS_DIVERGE", FailedPrecondition, false, "Compare the replicas with `timberline verify log`, and choose one with --take.";
    /// The data directory was abandoned during an unclean recovery of the cluster.
    DirectoryGivenUp = "DIRECTORY_GIVEN_UP", FailedPrecondition, false, "Keep the directory in case you need its data, and start this broker with an empty one; see docs/operating/unclean-recovery.md.";
    /// The data directory was restored from an older copy.
    DirectoryIsOlder = "DIRECTORY_IS_OLDER", FailedPrecondition, true, "No action is needed. The broker's replicas rejoin once they have been repaired from other brokers.";
    /// The replica cannot become leader, because it is lagging or its broker is disconnected.
    NotInSync = "NOT_IN_SYNC", FailedPrecondition, true, "Wait until the replica is in sync; see `timberline topic describe`.";
    /// No operation with this ID is known.
    UnknownOperation = "UNKNOWN_OPERATION", NotFound, false, "Only the last 100 finished operations are retained; list them with `timberline broker operations`.";
    /// The batch or record is larger than the topic's `max.message.bytes`.
    RecordTooLarge = "RECORD_TOO_LARGE", InvalidArgument, false, "Send smaller records, or raise the topic's max.message.bytes.";
    /// The request exceeds the broker's size limit.
    MessageTooLarge = "MESSAGE_TOO_LARGE", ResourceExhausted, false, "Send smaller requests, or raise limits.message_bytes_max.";
    /// The batch fails its checksum or its structure is wrong.
    CorruptBatch = "CORRUPT_BATCH", InvalidArgument, false, "The client or the network damaged the batch; send it again from intact data.";
    /// The producer's sequence numbers have a gap, or one of its earlier batches was rejected.
    OutOfOrderSequence = "OUT_OF_ORDER_SEQUENCE", FailedPrecondition, false, "Resend from the missing batch, or get a new epoch with InitProducer.";
    /// The batch duplicates one that is older than the producer's last five batches.
    DuplicateSequence = "DUPLICATE_SEQUENCE", FailedPrecondition, false, "The batch was already written, but its offset is no longer known.";
    /// A newer epoch of this producer exists.
    ProducerFenced = "PRODUCER_FENCED", FailedPrecondition, false, "Another instance has taken over this producer ID; stop this instance.";
    /// The broker does not know this producer ID.
    UnknownProducer = "UNKNOWN_PRODUCER", FailedPrecondition, false, "Get a new producer ID with InitProducer.";
    /// The partition is not part of the producer's transaction, or the transaction has ended.
    NotInTransaction = "NOT_IN_TRANSACTION", FailedPrecondition, true, "Resend the batch. If that fails, abort the transaction and begin another.";

    /// The transaction's state does not allow this operation.
    InvalidTransactionState = "INVALID_TRANSACTION_STATE", FailedPrecondition, false, "Abort the transaction and begin another.";

    /// The previous transaction with this transactional ID is still completing.
    ConcurrentTransactions = "CONCURRENT_TRANSACTIONS", Unavailable, true, "Retry shortly. If the error persists, one of that transaction's partitions has no leader.";

    /// No producer has this transactional ID.
    UnknownTransactionalId = "UNKNOWN_TRANSACTIONAL_ID", NotFound, false, "Start a new producer with this transactional ID.";

    /// The offset is before the start or after the end of the log. The error metadata gives the
    /// valid range.
    OffsetOutOfRange = "OFFSET_OUT_OF_RANGE", OutOfRange, false, "Start from `earliest` or `latest`, or from an offset in the valid range.";
    /// The leader cannot yet determine whether the offset is valid.
    OffsetNotAvailable = "OFFSET_NOT_AVAILABLE", Unavailable, true, "Retry shortly.";
    /// This broker is not the coordinator of the group or transactional ID. The error metadata
    /// names the coordinator.
    NotCoordinator = "NOT_COORDINATOR", Unavailable, true, "Clients find the coordinator automatically; see `timberline group describe`.";
    /// No coordinator is available, or the coordinator is still loading its log.
    NoCoordinator = "NO_COORDINATOR", Unavailable, true, "Wait for an election. If the error persists, check `timberline cluster info`.";
    /// No group with this ID has members or committed offsets.
    UnknownGroup = "UNKNOWN_GROUP", NotFound, false, "List groups with `timberline group list`, and queues with `timberline queue list`. A group is created by its first member or commit.";
    /// The caller is no longer a member of the group, or its member epoch is stale.
    MemberFenced = "MEMBER_FENCED", FailedPrecondition, false, "Stop consuming the assigned partitions and rejoin as a new member. The message explains why the member was removed.";
    /// Another consumer joined with the same instance ID.
    InstanceFenced = "INSTANCE_FENCED", FailedPrecondition, false, "Give each static member a unique instance ID, or stop this consumer.";
    /// The application did not poll within its maximum poll interval.
    PollTimeout = "POLL_TIMEOUT", FailedPrecondition, false, "Poll more often, handle fewer records at a time, or raise max_poll_interval_ms; then join again.";
    /// The partition is not assigned to this member.
    NotAssigned = "NOT_ASSIGNED", FailedPrecondition, false, "Commit only assigned partitions, with the assignment's epoch. The partition may have moved to another member.";
    /// The offset is lower than the committed offset, and the request did not ask to rewind.
    CommitBehind = "COMMIT_BEHIND", FailedPrecondition, false, "A delayed older commit can be ignored. To move back deliberately, set rewind or use `timberline group seek`.";
    /// The group has members.
    GroupNotEmpty = "GROUP_NOT_EMPTY", FailedPrecondition, false, "Stop the group's consumers first; `timberline group describe` lists them.";
    /// The group has reached its member limit, or the coordinator its group limit.
    GroupFull = "GROUP_FULL", ResourceExhausted, false, "Stop members or delete groups, or raise the limit under [groups].";
    /// The group's members use another assignor.
    InconsistentAssignor = "INCONSISTENT_ASSIGNOR", FailedPrecondition, false, "Use the assignor that the group has, or stop its members first.";
    /// The request's generation is not the group's current generation.
    IllegalGeneration = "ILLEGAL_GENERATION", FailedPrecondition, false, "Rejoin the group. Clients do this automatically.";
    /// The group is rebalancing.
    RebalanceInProgress = "REBALANCE_IN_PROGRESS", FailedPrecondition, true, "Rejoin the group. Clients do this automatically.";
    /// The ID belongs to a queue but is used for a consumer group, or the reverse.
    WrongGroupType = "WRONG_GROUP_TYPE", FailedPrecondition, false, "Choose another group ID. `timberline group list` and `timberline queue list` show the IDs in use.";
    /// The worker does not hold the record: its lock expired, its leader changed, or it was already
    /// released.
    LockLost = "LOCK_LOST", FailedPrecondition, false, "The record will be delivered again. If processing takes long, renew the lock or raise share.record.lock.duration.ms.";
    /// The record was already accepted, dead-lettered or dropped.
    AlreadyFinished = "ALREADY_FINISHED", FailedPrecondition, false, "No action is needed. The record will not be delivered again.";
    /// The subscription pattern is not a valid regular expression, or is too complex.
    InvalidPattern = "INVALID_PATTERN", InvalidArgument, false, "Use a shorter or simpler regular expression; syntax is that of the Rust `regex` crate.";
    /// The stream's first message was not a hello, or a later one was.
    HandshakeRequired = "HANDSHAKE_REQUIRED", FailedPrecondition, false, "Send exactly one hello, as the first message.";
    /// The peer's protocol version is not supported.
    UnsupportedVersion = "UNSUPPORTED_VERSION", FailedPrecondition, false, "Upgrade the older side.";
    /// The other broker belongs to a different cluster.
    WrongCluster = "WRONG_CLUSTER", FailedPrecondition, false, "Point the seeds at brokers of this cluster; a data directory cannot change clusters. If another cluster now uses a stopped broker's address, start that broker at a new address.";
    /// Another data directory is registered or connected under this broker ID.
    DuplicateBroker = "DUPLICATE_BROKER", AlreadyExists, false, "Give each broker its own ID and data directory.";
    /// A connection reached a different broker than intended.
    WrongReceiver = "WRONG_RECEIVER", FailedPrecondition, true, "Check the intended broker's listen.peer_advertise: that address leads to another broker.";
    /// A message between brokers is malformed.
    MalformedMessage = "MALFORMED_MESSAGE", InvalidArgument, false, "The network or the sender corrupted the message; check the sender's log.";
    /// Another broker cannot be reached.
    PeerUnreachable = "PEER_UNREACHABLE", Unavailable, true, "Check that the broker is running and its peer listener is reachable; `timberline cluster brokers` shows both.";
    /// The feature is not implemented, or requires newer brokers or a higher feature level.
    NotSupported = "NOT_SUPPORTED", Unimplemented, false, "If the message names a version or feature level, upgrade all brokers and check `timberline cluster level`. Otherwise, see the limits in the README.";
    /// The request timed out; its outcome is unknown.
    Timeout = "TIMEOUT", DeadlineExceeded, true, "Retry. Changes carry a request ID and are applied only once.";
    /// An internal error, which indicates a bug in the broker.
    Internal = "INTERNAL", Internal, false, "Check the broker's log and report the bug.";
    /// A copied batch does not start at the log end offset, which the error metadata gives.
    OffsetMismatch = "OFFSET_MISMATCH", FailedPrecondition, false, "Compare the partition with its source, and resume copying at its end offset.";
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An API error: reason, message, metadata and an optional retry delay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The reason; `None` if the peer sent none or one that this version does not know.
    pub reason: Option<Reason>,
    /// The gRPC code.
    pub code: Code,
    /// A human-readable description.
    pub message: String,
    /// Machine-readable details, such as `leader_id`.
    pub metadata: HashMap<String, String>,
    /// How long to wait before trying again.
    pub retry_after: Option<Duration>,
    /// For invalid arguments: the field that is wrong.
    pub field: Option<String>,
}

impl ApiError {
    /// An error with the code of its reason and no metadata.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        ApiError {
            reason: Some(reason),
            code: reason.code(),
            message: message.into(),
            metadata: HashMap::new(),
            retry_after: None,
            field: None,
        }
    }

    /// An `INVALID_ARGUMENT` that names the field.
    pub fn invalid(field: impl Into<String>, message: impl Into<String>) -> Self {
        let mut error = ApiError::new(Reason::InvalidArgument, message);
        error.field = Some(field.into());
        error
    }

    /// Adds a metadata entry.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl ToString) -> Self {
        self.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Names the field that is wrong.
    #[must_use]
    pub fn with_field(mut self, field: &str) -> Self {
        self.field = Some(field.to_owned());
        self
    }

    /// Asks the peer to wait before trying again.
    #[must_use]
    pub fn with_retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    /// Converts to an in-band error.
    pub fn to_item(&self) -> ItemError {
        let mut metadata = self.metadata.clone();
        if let Some(field) = &self.field {
            metadata.insert("field".to_owned(), field.clone());
        }
        ItemError {
            code: self.code as i32,
            reason: self.reason.map_or("", Reason::as_str).to_owned(),
            message: self.message.clone(),
            metadata,
            retry_after_ms: self.retry_after.map(|d| d.as_millis() as i64),
        }
    }

    /// Converts from an in-band error.
    pub fn from_item(item: &ItemError) -> Self {
        let mut metadata = item.metadata.clone();
        ApiError {
            reason: Reason::parse(&item.reason),
            code: Code::from_i32(item.code),
            message: item.message.clone(),
            field: metadata.remove("field"),
            metadata,
            retry_after: item
                .retry_after_ms
                .map(|ms| Duration::from_millis(ms.max(0) as u64)),
        }
    }

    /// Converts to a gRPC status with `ErrorInfo` and, where they apply, `RetryInfo` and
    /// `BadRequest`.
    pub fn to_status(&self) -> Status {
        let mut details = ErrorDetails::new();
        if let Some(reason) = self.reason {
            details.set_error_info(reason.as_str(), DOMAIN, self.metadata.clone());
        }
        if let Some(delay) = self.retry_after {
            details.set_retry_info(Some(delay));
        }
        if let Some(field) = &self.field {
            details.add_bad_request_violation(field.clone(), self.message.clone());
        }
        Status::with_error_details(self.code, self.message.clone(), details)
    }

    /// Converts from a gRPC status. A status without Timberline's `ErrorInfo` keeps its code and
    /// has no reason.
    pub fn from_status(status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info().filter(|info| info.domain == DOMAIN);
        ApiError {
            reason: info.and_then(|info| Reason::parse(&info.reason)),
            code: status.code(),
            message: status.message().to_owned(),
            metadata: info.map(|info| info.metadata.clone()).unwrap_or_default(),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            field: details
                .bad_request()
                .and_then(|bad| bad.field_violations.first())
                .map(|violation| violation.field.clone()),
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.message.is_empty() {
            true => f.write_str(self.code.description())?,
            false => f.write_str(&self.message)?,
        }
        if let Some(reason) = self.reason {
            write!(f, " [{reason}]")?;
        }
        Ok(())
    }
}

impl std::error::Error for ApiError {}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        error.to_status()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_through_status_and_item() {
        for &reason in Reason::ALL {
            assert_eq!(Reason::parse(reason.as_str()), Some(reason));
            let meaning = reason.meaning();
            assert!(
                meaning.ends_with('.') && !meaning.contains("  "),
                "{meaning}"
            );
            let error = ApiError::new(reason, "why")
                .with("leader_id", 7)
                .with_field("topic")
                .with_retry_after(Duration::from_millis(250));
            assert_eq!(ApiError::from_item(&error.to_item()), error);
            assert_eq!(ApiError::from_status(&error.to_status()), error);
        }
    }

    #[test]
    fn a_foreign_status_keeps_its_code() {
        let error = ApiError::from_status(&Status::out_of_range("too big"));
        assert_eq!((error.reason, error.code), (None, Code::OutOfRange));
    }
}
