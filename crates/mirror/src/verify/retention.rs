//! Tells records that retention has deleted in one cluster from records that are missing.

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

/// What a topic's retention may delete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retention {
    /// Records with an earlier timestamp have expired.
    expired_before_ms: Option<i64>,
    bytes_max: Option<u64>,
    is_tiered: bool,
}

/// Estimates how many of a partition's bytes are at or after `offset`. Adds a tenth, because
/// records differ in size.
pub(super) fn share_from(offset: i64, offsets: &Range<i64>, bytes: u64) -> u64 {
    let share = (offsets.end - offset) as f64 / (offsets.end - offsets.start).max(1) as f64;
    (bytes as f64 * (1.1 * share).min(1.0)) as u64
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
            is_tiered: value("remote.storage.enable").is_some_and(|enabled| enabled == "true"),
        }
    }

    /// Whether a partition's size on a broker's disk decides what is deleted.
    pub(super) fn limits_local_size(self) -> bool {
        self.bytes_max.is_some() && !self.is_tiered
    }

    /// For a partition that starts at `start`, as an offset of the other cluster, and has this
    /// size if that is known.
    pub(super) fn before(self, start: i64, size: Option<u64>) -> Deleted {
        Deleted {
            start,
            expired_before_ms: self.expired_before_ms,
            is_full: (self.bytes_max).is_some_and(|max| size.is_none_or(|size| size >= max)),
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
        let is_expired = self.is_full || Some(timestamp) < self.expired_before_ms;
        self.expired += u64::from(is_expired);
        self.has_others |= !is_expired;
        is_expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_limit_excuses_only_what_the_source_could_delete_too() {
        let (policy, limit) = ("delete".to_owned(), "1000".to_owned());
        let retention = Retention::of(|key| match key {
            "cleanup.policy" => Some(&policy),
            "retention.bytes" => Some(&limit),
            _ => None,
        });
        for (source_bytes, is_excused) in [(930, false), (1200, false), (1500, true)] {
            let kept = share_from(30, &(0..100), source_bytes);
            assert_eq!(retention.before(30, Some(kept)).excuses(0, 0), is_excused);
        }
    }
}
