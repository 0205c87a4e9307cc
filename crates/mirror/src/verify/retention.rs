//! Tells records that retention has deleted in one cluster from records that are missing.

use std::time::{SystemTime, UNIX_EPOCH};

/// What a topic's retention may delete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retention {
    /// Records with an earlier timestamp have expired.
    expired_before_ms: Option<i64>,
    pub(super) bytes_max: Option<u64>,
}

impl Retention {
    /// Reads a topic's settings through `value`.
    pub(super) fn of<'a>(value: impl Fn(&str) -> Option<&'a String>) -> Retention {
        if !value("cleanup.policy").is_some_and(|policy| policy.contains("delete")) {
            return Retention::default();
        }
        let limit = |key| value(key)?.parse::<u64>().ok();
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_ms = now.unwrap_or_default().as_millis() as i64;
        Retention {
            expired_before_ms: limit("retention.ms").map(|ms| now_ms.saturating_sub_unsigned(ms)),
            bytes_max: limit("retention.bytes"),
        }
    }

    /// For a partition that starts at `start`, as an offset of the other cluster, and has this
    /// size if that is known.
    pub(super) fn before(self, start: i64, size: Option<u64>) -> Deleted {
        Deleted {
            start,
            expired_before_ms: self.expired_before_ms,
            is_full: (self.bytes_max).is_some_and(|max| size.is_none_or(|size| size >= max)),
            delivered_below: 0,
            expired: 0,
            has_others: false,
        }
    }
}

/// The records of one cluster that precede the start of the other's partition.
pub(super) struct Deleted {
    start: i64,
    expired_before_ms: Option<i64>,
    is_full: bool,
    /// In a delay topic, no record waits below this offset.
    pub(super) delivered_below: i64,
    /// How many of them retention explains.
    pub(super) expired: u64,
    /// Whether there are any that it does not explain.
    pub(super) has_others: bool,
}

impl Deleted {
    /// Whether the other cluster's retention has deleted this record. Counts it.
    pub(super) fn excuses(&mut self, offset: i64, timestamp: i64) -> bool {
        if offset >= self.start {
            return false;
        }
        // A negative timestamp means that the record has none.
        let is_old = timestamp >= 0 && Some(timestamp) < self.expired_before_ms;
        let is_expired = self.is_full || is_old || offset < self.delivered_below;
        self.expired += u64::from(is_expired);
        self.has_others |= !is_expired;
        is_expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_a_timestamp_is_not_known_to_have_expired() {
        let retention = Retention {
            expired_before_ms: Some(1_000),
            bytes_max: None,
        };
        let mut deleted = retention.before(1, None);
        let excused = [-1, 0, 999, 1_000].map(|timestamp| deleted.excuses(0, timestamp));
        assert_eq!(excused, [false, true, true, false]);
    }
}
