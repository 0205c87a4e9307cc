//! Age calculation that tolerates clock jumps.

/// The reference time for calculating ages. It may lag the time assigned to new entries while that
/// time is not yet trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ages {
    /// The reference time, in ms since the Unix epoch.
    pub now_ms: i64,
    /// The time of the last clock jump. Earlier timestamps are not comparable with later ones, so
    /// ages count from this time at the earliest.
    pub since_ms: i64,
}

impl Ages {
    /// Returns a reference time for a clock that has never jumped.
    pub fn at(now_ms: i64) -> Ages {
        let since_ms = i64::MIN;
        Ages { now_ms, since_ms }
    }

    /// Whether more than `max_ms` have elapsed since `from_ms`.
    pub fn is_over(&self, from_ms: i64, max_ms: u64) -> bool {
        let age_ms = self.now_ms.saturating_sub(from_ms.max(self.since_ms));
        age_ms > i64::try_from(max_ms).unwrap_or(i64::MAX)
    }

    /// Returns the latest timestamp that is at least `max_ms` old, or `None` if nothing can be that
    /// old yet.
    pub fn before_ms(&self, max_ms: u64) -> Option<i64> {
        let max_ms = i64::try_from(max_ms).unwrap_or(i64::MAX);
        let before_ms = self.now_ms.saturating_sub(max_ms);
        (before_ms >= self.since_ms).then_some(before_ms)
    }
}
