//! Maps errors from lower-level crates to client errors.

use std::io::ErrorKind;
use std::time::Duration;

use timberline_proto::causes::Cause;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_storage::Store;

/// Retry delay for a full disk. Neither operators nor retention free space faster.
const RETRY_AFTER_FULL: Duration = Duration::from_secs(1);

/// Retry delay during a leadership transfer, which takes about two messages.
const RETRY_AFTER_TRANSFER: Duration = Duration::from_millis(10);

/// Retry delay while an earlier batch is missing. Kafka clients back off for 100 ms before
/// resending a batch after a connection failure.
const RETRY_MISSING: Duration = Duration::from_millis(100);

/// Retry delay after a failure of tiered storage.
const RETRY_TIER: Duration = Duration::from_millis(500);

/// Maps a storage error to a client error.
pub fn from_storage(error: &timberline_storage::Error) -> ApiError {
    use timberline_storage::Error;
    match error {
        Error::StorageFull { .. } => {
            ApiError::new(Reason::StorageFull, error.to_string()).with_retry_after(RETRY_AFTER_FULL)
        }
        Error::Poisoned { .. } => ApiError::new(Reason::StoragePoisoned, error.to_string()),
        Error::OffsetOutOfRange {
            offset,
            log_start,
            high_watermark,
        } => ApiError::new(Reason::OffsetOutOfRange, error.to_string())
            .with("offset", offset)
            .with("log_start", log_start)
            .with("high_watermark", high_watermark),
        Error::Damaged { from, to, .. } => ApiError::new(Reason::DataDamaged, error.to_string())
            .with("damaged_from", from)
            .with("damaged_to", to),
        Error::Unreadable { .. } => {
            ApiError::new(Reason::DataDamaged, error.to_string()).with_cause(Cause::ReadError)
        }
        Error::Uncleaned { .. } => {
            ApiError::new(Reason::NoLeader, error.to_string()).with_retry_after(RETRY_AFTER_FULL)
        }
        Error::Evicted { .. } => ApiError::new(Reason::TierUnavailable, error.to_string()),
        _ if error.is_shortage() => {
            ApiError::new(Reason::Overloaded, error.to_string()).with_retry_after(RETRY_AFTER_FULL)
        }
        _ if is_forbidden(error) => disk_failed(error),
        Error::TooLarge { .. } => ApiError::new(Reason::RecordTooLarge, error.to_string()),
        _ => {
            tracing::error!(%error, "storage");
            ApiError::new(Reason::Internal, error.to_string())
        }
    }
}

/// Maps a tiered storage error to a client error.
pub fn from_tier(error: &timberline_tier::Error) -> ApiError {
    use timberline_tier::Error;
    match error {
        Error::Local(error) => from_storage(error),
        Error::Damaged { from, to, .. } => ApiError::new(Reason::DataDamaged, error.to_string())
            .with("damaged_from", from)
            .with("damaged_to", to),
        Error::NoPoint(message) => ApiError::new(Reason::NoRestorePoint, message.clone()),
        _ => ApiError::new(Reason::TierUnavailable, error.to_string()).with_retry_after(RETRY_TIER),
    }
}

/// Advice for a write that the operating system denied.
pub const PERMISSION_ADVICE: &str = "whether the broker's user owns the files in the data directory, and whether they are immutable (lsattr) or read-only";

/// The error for a local disk failure. Another broker may succeed.
pub fn disk_failed(error: &timberline_storage::Error) -> ApiError {
    let message = match is_forbidden(error) {
        true => format!("{error}; see {PERMISSION_ADVICE}"),
        false => error.to_string(),
    };
    ApiError::new(Reason::StoragePoisoned, message)
}

/// Whether the error indicates files owned by another user or a file system that became read-only.
fn is_forbidden(error: &timberline_storage::Error) -> bool {
    let kinds = [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
    matches!(error, timberline_storage::Error::Io { source, .. } if kinds.contains(&source.kind()))
}

/// The error during a leadership transfer. The client looks up the new leader.
pub fn transferring_leadership() -> ApiError {
    ApiError::new(
        Reason::NoLeader,
        "the partition's leadership is being transferred",
    )
    .with_retry_after(RETRY_AFTER_TRANSFER)
}

/// The error for a batch sent after one that must be resent. The delay is longer if this broker
/// never saw the earlier batch.
pub fn earlier_batch_missing(rejected_locally: bool, remaining_wait: Option<Duration>) -> ApiError {
    let message = "an earlier batch was rejected or is still in flight: resend both in order";
    let error = ApiError::new(Reason::NoLeader, message).with_retry_after(match rejected_locally {
        true => RETRY_AFTER_TRANSFER,
        false => RETRY_MISSING,
    });
    match remaining_wait {
        Some(wait) => error.with_detail(
            timberline_proto::detail::HOLD_MS,
            wait.as_millis() as u64 + 1,
        ),
        None => error,
    }
}

/// The error for a new producer of a partition that is full of recent ones.
pub fn too_many_producers() -> ApiError {
    use timberline_storage::{RECENT_PRODUCERS_MAX, RETRY_WINDOW_MS};
    let message = format!(
        "{RECENT_PRODUCERS_MAX} producers, which is the limit, have written to this partition in {} minutes; reuse producers, or spread them over more partitions",
        RETRY_WINDOW_MS / 60_000
    );
    static LOG: std::sync::LazyLock<super::log_limiter::LogLimiter<()>> =
        std::sync::LazyLock::new(Default::default);
    if let Some(left_out) = LOG.due(()) {
        tracing::warn!(left_out, "a write was refused: {message}");
    }
    ApiError::new(Reason::Overloaded, message)
}

/// Maps a batch validation error to a client error.
pub fn from_record(error: &timberline_record::Error) -> ApiError {
    use timberline_record::Error;
    let reason = if error.is_limit() {
        Reason::RecordTooLarge
    } else {
        Reason::CorruptBatch
    };
    let rejected = ApiError::new(reason, error.to_string()).with_field("batch");
    // Truncation and checksum errors can occur in transit. Other errors would recur on every retry.
    match error {
        Error::Truncated { .. } | Error::CrcMismatch { .. } => rejected,
        _ => rejected.with_detail(detail::MALFORMED, true),
    }
}

/// The error during shutdown.
pub fn draining() -> ApiError {
    ApiError::new(Reason::Draining, "this broker is shutting down")
        .with_retry_after(Duration::from_millis(500))
}

/// The error for a task or thread that has ended, which happens only during shutdown.
pub fn task_ended() -> ApiError {
    draining()
}

/// The error returned while the leader cannot confirm the partition's end offset.
pub fn end_unknown() -> ApiError {
    ApiError::new(
        Reason::OffsetNotAvailable,
        "the partition's leader has not confirmed its end offset yet",
    )
    .with_retry_after(RETRY_AFTER_TRANSFER)
}

/// The error returned while a replica does not know whether a trim is committed.
pub fn start_unknown() -> ApiError {
    let message = "the partition's start offset is not confirmed yet";
    ApiError::new(Reason::NoLeader, message).with_retry_after(RETRY_AFTER_TRANSFER)
}

/// The error for a batch that the disks of these brokers have no room for.
pub fn disks_full(brokers: &[i32]) -> ApiError {
    let ids = Vec::from_iter(brokers.iter().map(i32::to_string)).join(", ");
    let message = format!("the disk is full on broker(s) {ids}");
    ApiError::new(Reason::StorageFull, message).with_retry_after(RETRY_AFTER_FULL)
}

/// `NO_LEADER` for a partition that is being restored, which all clients retry.
pub fn loading() -> ApiError {
    let message = "the partition is being restored; see `timberline backup status`";
    ApiError::new(Reason::NoLeader, message).with_retry_after(RETRY_AFTER_TRANSFER)
}

/// `NO_LEADER` for a delayed record, so that clients retry.
pub fn time_unknown() -> ApiError {
    let message = "a delay needs the cluster time, but the brokers' clocks do not agree or have just jumped, or too few brokers respond; see `timberline cluster health`";
    ApiError::new(Reason::NoLeader, message).with_retry_after(RETRY_AFTER_TRANSFER)
}

/// `NO_LEADER` for a delay topic that may be full, so that clients retry.
pub fn room_unknown() -> ApiError {
    let message = "the partition may have reached its limit of waiting records; its leader has yet to count the latest ones";
    ApiError::new(Reason::NoLeader, message).with_retry_after(RETRY_AFTER_TRANSFER)
}

/// `PRODUCER_FENCED` for a producer of the cluster that was restored.
pub fn fenced_by_restore(producer: i64) -> ApiError {
    let message = "the cluster was restored since this producer started; restart the producer";
    ApiError::new(Reason::ProducerFenced, message).with("producer_id", producer)
}

/// `OFFSET_OUT_OF_RANGE` with the valid range.
pub fn out_of_range(offset: i64, log: &timberline_storage::RaftLog) -> ApiError {
    from_storage(&timberline_storage::Error::OffsetOutOfRange {
        offset,
        log_start: log.segments().log_start(),
        high_watermark: log.records().high_watermark(),
    })
}

/// The error for a record without a key in a compacted topic.
pub fn without_key() -> ApiError {
    let message = "the topic is compacted (cleanup.policy), so each record needs a key";
    ApiError::invalid("key", message).with_detail(detail::MALFORMED, true)
}

/// Replaces `NO_LEADER` with `STORAGE_POISONED` if local storage has failed, because an
/// election would not help.
pub fn prefer_storage_error(store: &Store, error: ApiError) -> ApiError {
    match store.poisoned() {
        Some(message) if error.reason == Some(Reason::NoLeader) => {
            ApiError::new(Reason::StoragePoisoned, message)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_another_user_are_not_reported_as_a_broker_fault() {
        let rejected = timberline_storage::Error::Io {
            what: "opening 1.seg".to_owned(),
            source: ErrorKind::PermissionDenied.into(),
        };
        let reported = from_storage(&rejected);
        assert_eq!(reported.reason, Some(Reason::StoragePoisoned));
        assert!(reported.message.contains("own"), "{}", reported.message);
    }
}
