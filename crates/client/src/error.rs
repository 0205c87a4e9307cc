//! The error type of this crate.

use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};

mod handler;

pub use handler::HandlerError;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why an operation failed. Cheap enough to clone: all records of a failed batch get the same
/// error.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker rejected the request. See [`Error::reason`].
    #[error("{}", explained(.0))]
    Api(Box<ApiError>),

    /// The connection failed or was lost. A requested change may or may not have been applied.
    #[error(
        "cannot reach {address}: {message}. Check that the broker is running and that the address is correct"
    )]
    Transport {
        /// Address or addresses tried, HOST:PORT.
        address: String,
        /// The underlying transport error.
        message: String,
        /// Why the connection failed, for each address that was tried.
        causes: Vec<TransportCause>,
    },

    /// The request timed out and may be retried. A requested change may or may not have been
    /// applied.
    #[error(
        "{what} got no response within {after:?}. Check the broker's health, or raise the timeout"
    )]
    Timeout {
        /// The operation that timed out.
        what: String,
        /// The timeout that elapsed.
        after: Duration,
    },

    /// The producer or consumer was closed.
    #[error("closed: no more operations are possible on this handle; create a new one")]
    Closed,

    /// The producer's buffer is full. Returned only by [`crate::Producer::try_send`]; `send` waits
    /// instead.
    #[error(
        "the producer's buffer is full: wait for deliveries, use send(), or raise buffer_bytes"
    )]
    BufferFull,

    /// The topic's metadata is still being fetched. Returned only by [`crate::Producer::try_send`].
    #[error(
        "metadata of topic {topic} is not loaded yet: call prepare() or send() first, or retry shortly"
    )]
    TopicNotReady {
        /// The topic.
        topic: String,
    },

    /// A record was not acknowledged within the delivery timeout.
    #[error("not acknowledged within {after:?}: {}. Last problem: {last}", outcome(*.outcome_unknown))]
    DeliveryTimeout {
        /// If true, the record may have been written. If false, it was definitely not written.
        outcome_unknown: bool,
        /// The delivery timeout.
        after: Duration,
        /// The last error for the batch or its partition, or the condition that the producer was
        /// waiting for.
        last: String,
    },

    /// A record was in flight when the producer's sequence numbering was interrupted. It may or may
    /// not have been written.
    #[error(
        "outcome unknown, the record may or may not have been written: {message}. Read the partition back to find out"
    )]
    OutcomeUnknown {
        /// A description of the cause.
        message: String,
    },

    /// The record's transaction was aborted or can no longer commit. Read-committed consumers will
    /// not see the record.
    #[error(
        "the transaction was aborted: it timed out, an administrator aborted it, or one of its records failed. Resend the records in a new transaction"
    )]
    TransactionAborted,

    /// The record cannot be sent as it is.
    #[error("invalid record: {message}")]
    InvalidRecord {
        /// A description of the problem and the applicable limit.
        message: String,
    },

    /// A record's value is not of the expected format or type.
    #[error("cannot decode the value: {message}")]
    #[non_exhaustive]
    Undecodable {
        /// What is wrong with it.
        message: String,
    },

    /// The schema registry has rejected a request for a typed record.
    #[error("the schema registry responded to {request} with status {status}: {message}")]
    #[non_exhaustive]
    Registry {
        /// The method and the path.
        request: String,
        /// The status of the registry's REST API, such as 409 for an incompatible schema.
        status: u32,
        /// The registry's explanation.
        message: String,
    },

    /// An option has a value out of range.
    #[error("invalid option {option}: {message}")]
    InvalidOption {
        /// The option's name.
        option: &'static str,
        /// A description of the problem.
        message: String,
    },

    /// A fetched batch is malformed or fails its checksum. Seek to `to` to skip it.
    #[error(
        "damaged batch in {topic}/{partition}, offsets [{from}, {to}): {message}. Seek to {to} to skip it"
    )]
    CorruptBatch {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// First offset of the range.
        from: i64,
        /// The end offset of the range (exclusive).
        to: i64,
        /// A description of the problem.
        message: String,
    },

    /// This offset range is damaged on the broker, which has no other copy. Seek to `to` to skip
    /// it.
    #[error(
        "{topic}/{partition} is damaged in offsets [{from}, {to}): {message}. Seek to {to} to skip it"
    )]
    DataDamaged {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// First offset of the range.
        from: i64,
        /// The end offset of the range (exclusive).
        to: i64,
        /// The broker's error message.
        message: String,
    },

    /// The position is outside the log and the reset policy is `OffsetReset::Error`.
    #[error(
        "offset {offset} of {topic}/{partition} is out of range; the valid range is [{log_start}, {high_watermark}]. Seek to earliest, to latest or into this range"
    )]
    OffsetOutOfRange {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// The last readable offset plus one.
        high_watermark: i64,
    },

    /// The partition is not assigned to this consumer.
    #[error(
        "{topic}/{partition} is not assigned to this consumer: assign it first, or leave it to the member of the group that has it"
    )]
    NotAssigned {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
    },

    /// The consumer has no assigned partitions, so the call would wait forever.
    #[error("no partition is assigned: call assign() before recv()")]
    NothingAssigned,

    /// The group has no committed offset for this partition and the reset policy is
    /// `OffsetReset::Error`.
    #[error(
        "group {group} has no committed offset in {topic}/{partition}. Seek to earliest, to latest or to an offset"
    )]
    NoCommittedOffset {
        /// The group.
        group: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
    },

    /// Too many commits are pending.
    #[error("{limit} commits are pending: await some of them, or commit less often")]
    TooManyCommits {
        /// The maximum number of pending commits.
        limit: usize,
    },

    /// A method of the [`RebalanceListener`](crate::RebalanceListener) panicked, or was cancelled at
    /// its deadline.
    #[error("the rebalance listener's `{method}` did not finish: {message}")]
    #[non_exhaustive]
    ListenerUnfinished {
        /// The method's name.
        method: &'static str,
        /// The cause.
        message: String,
    },

    /// The client has no valid token, because its [provider](crate::Login::token_provider) fails or
    /// returns tokens that a broker refuses.
    #[error("the token provider failed: {message}")]
    #[non_exhaustive]
    TokenUnavailable {
        /// The cause.
        message: String,
    },

    /// The handler of [`Client::process`](crate::Client::process) has failed in its last attempt at a
    /// record. The record is not committed.
    #[error(
        "the handler failed at offset {offset} of {topic}/{partition}, in attempt {attempts}: {error}"
    )]
    #[non_exhaustive]
    HandlerFailed {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The record's offset.
        offset: i64,
        /// The number of attempts.
        attempts: u32,
        /// The error of the last attempt.
        error: HandlerError,
    },

    /// A failed record could not be written to the dead-letter topic. The record is not committed.
    #[error(
        "offset {offset} of {topic}/{partition} could not be written to the dead-letter topic: {cause}"
    )]
    #[non_exhaustive]
    DeadLetterFailed {
        /// The original's topic.
        topic: String,
        /// The original's partition.
        partition: i32,
        /// The original's offset.
        offset: i64,
        /// The producer's error.
        cause: Box<Error>,
    },

    /// Handlers were cancelled during the shutdown of [`Client::process`](crate::Client::process).
    /// Their records are not committed.
    #[error(
        "the shutdown cancelled {count} running handler(s), whose records will be delivered again; `drain_timeout` sets how long it waits"
    )]
    #[non_exhaustive]
    HandlersUnfinished {
        /// The number of handlers.
        count: usize,
    },

    /// The broker violated the protocol.
    #[error(
        "protocol violation by the broker: {message}. Check that client and broker have compatible versions"
    )]
    Protocol {
        /// A description of the violation.
        message: String,
    },
}

/// Why a connection has failed, from the most specific cause to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TransportCause {
    /// The address is that of another listener or program.
    WrongListener,
    /// The listener accepts no plaintext connections.
    TlsRequired,
    /// The TLS handshake has failed.
    TlsFailed,
    /// Any other cause, which may pass.
    Unreachable,
}

/// The peer's reason for rejecting a connection.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Rejected {
    pub(crate) cause: TransportCause,
    pub(crate) message: String,
}

impl Rejected {
    /// Searches an error and its sources.
    pub(crate) fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Rejected> {
        std::iter::successors(Some(error), |error| error.source())
            .find_map(|error| error.downcast_ref())
    }

    pub(crate) fn to_error(&self, address: &str) -> Error {
        Error::transport(address, self.cause, &self.message)
    }
}

impl Error {
    pub(crate) fn transport(
        address: &str,
        cause: TransportCause,
        message: impl Into<String>,
    ) -> Error {
        Error::Transport {
            address: address.to_owned(),
            message: message.into(),
            causes: vec![cause],
        }
    }

    pub(crate) fn unreachable(address: &str, message: impl Into<String>) -> Error {
        Error::transport(address, TransportCause::Unreachable, message)
    }

    /// The broker's reason, if the broker gave one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Error::Api(error) => error.reason,
            _ => None,
        }
    }

    /// Whether the client's login or permissions do not suffice.
    pub(crate) fn is_access_denied(&self) -> bool {
        matches!(
            self.reason(),
            Some(Reason::Unauthenticated | Reason::PermissionDenied)
        )
    }

    /// Whether the same call may succeed later, unchanged. For a record whose outcome is unknown,
    /// sending it again may write it twice.
    pub fn is_retriable(&self) -> bool {
        match self {
            Error::Api(error) => is_retriable(error),
            Error::Transport { .. }
            | Error::Timeout { .. }
            | Error::BufferFull
            | Error::TopicNotReady { .. }
            | Error::TooManyCommits { .. }
            | Error::TokenUnavailable { .. }
            | Error::DeliveryTimeout { .. } => true,
            _ => false,
        }
    }

    /// Whether the record may have been written despite this error.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Error::DeliveryTimeout {
                outcome_unknown, ..
            } => *outcome_unknown,
            Error::OutcomeUnknown { .. } | Error::Timeout { .. } | Error::Transport { .. } => true,
            Error::Api(error) => {
                matches!(
                    error.reason,
                    Some(Reason::Timeout | Reason::DuplicateSequence)
                )
            }
            _ => false,
        }
    }

    /// Converts the gRPC status of a call to `address`.
    pub(crate) fn from_status(address: &str, status: &tonic::Status) -> Error {
        let error = ApiError::from_status(status);
        let transport = matches!(
            status.code(),
            tonic::Code::Unavailable
                | tonic::Code::Cancelled
                | tonic::Code::Unknown
                | tonic::Code::Internal
        );
        if error.reason.is_none() && transport {
            // The peer's rejection is more informative than the resulting local error.
            if let Some(rejected) = Rejected::find(status) {
                return rejected.to_error(address);
            }
            let mut message = status.message().to_owned();
            let mut source = std::error::Error::source(status);
            while let Some(error) = source {
                let cause = error.to_string();
                if !message.ends_with(&cause) {
                    message = format!("{message}: {cause}");
                }
                source = error.source();
            }
            return Error::unreachable(address, message);
        }
        if error.reason.is_none() && status.code() == tonic::Code::Unimplemented {
            let message = format!("the broker at {address} is of a version that lacks this call");
            return ApiError::new(Reason::NotSupported, message).into();
        }
        error.into()
    }
}

/// Whether the same request may succeed later. Uses the status code if a newer broker returns an
/// unknown reason.
pub(crate) fn is_retriable(error: &ApiError) -> bool {
    use tonic::Code;
    match error.reason {
        Some(reason) => reason.is_retriable(),
        None => matches!(
            error.code,
            Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded | Code::Aborted
        ),
    }
}

/// Whether the error reports an unknown topic or partition. The broker may be lagging, so confirm
/// with a metadata lookup.
pub(crate) fn is_not_found(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(Reason::UnknownTopic | Reason::UnknownPartition)
    )
}

/// A missing result is not a success.
pub(crate) fn check_result_count(received: usize, requested: usize) -> Result<()> {
    if received == requested {
        return Ok(());
    }
    Err(Error::Protocol {
        message: format!("received {received} results for {requested} items"),
    })
}

impl From<timberline_proto::v1::ItemError> for Error {
    fn from(error: timberline_proto::v1::ItemError) -> Self {
        ApiError::from_item(&error).into()
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Error {
        Error::Api(Box::new(error))
    }
}

/// An application's error with its causes, on one line.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// The message of a caught panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied());
    format!("it panicked: {}", text.unwrap_or("no message"))
}

fn explained(error: &ApiError) -> String {
    match error.reason {
        Some(reason) => format!("{error}. {}", reason.advice()),
        None => error.to_string(),
    }
}

fn outcome(unknown: bool) -> &'static str {
    if unknown {
        "the outcome is unknown, the record may or may not have been written"
    } else {
        "the record was not written"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_the_broker_lacks_is_not_supported() {
        let error = Error::from_status("a:1", &tonic::Status::unimplemented(""));
        assert_eq!(error.reason(), Some(Reason::NotSupported));
        assert!(!error.is_retriable());
        assert!(error.to_string().contains("upgrade all brokers"), "{error}");
    }
}
