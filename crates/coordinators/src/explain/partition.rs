//! The evidence about one partition, and the facts that follow from it alone.

use std::time::{Duration, Instant};

use timberline_base::activity::Progress;
use timberline_proto::error::ApiError;
use timberline_proto::internal::FetchActivity;
use timberline_replication::positions::Position;

use super::millis;

/// A read that has failed or waited for this long is a cause.
const READ_FAILURE_MIN: Duration = Duration::from_secs(3);
/// The number of consecutive offsets that may plausibly all be transaction markers.
const MARKERS_MAX: i64 = 4;

/// Everything known about a group's use of one partition.
#[derive(Default)]
pub struct PartitionEvidence {
    pub topic: String,
    pub number: i32,
    /// An index into [`super::Evidence::members`].
    pub owner: Option<usize>,
    pub is_subscribed: bool,
    /// Whether its topic has partitions that the group does not read, which are not in the evidence.
    pub has_unread_siblings: bool,
    pub committed: Option<i64>,
    /// A lower bound on the time since the committed offset changed.
    pub unchanged_for: Option<Duration>,
    pub progress: Option<Progress>,
    /// Whether an open transaction contains an offset for the partition.
    pub has_pending_offset: bool,
    pub fetches: Vec<FetchActivity>,
    /// The leader's response, or the default if there is an `error`.
    pub position: Position,
    pub error: Option<ApiError>,
}

impl PartitionEvidence {
    /// The age of the first uncommitted record.
    pub(super) fn delay(&self) -> Duration {
        millis(
            self.position
                .age_ms
                .filter(|_| self.position.unread > 0)
                .unwrap_or(0),
        )
    }

    /// How long a record has been available without any progress.
    pub(super) fn stalled_for(&self) -> Duration {
        self.delay()
            .min(self.unchanged_for.unwrap_or(Duration::MAX))
    }

    /// Whether more than markers precede the first uncommitted record.
    pub(super) fn skips_records(&self) -> bool {
        let start = self.fetches.iter().map(|fetch| fetch.start_offset).min();
        let from = self.committed.or(start).unwrap_or(self.position.log_start);
        self.position.next_record - from > MARKERS_MAX
    }

    pub(super) fn last_fetch(&self) -> Option<&FetchActivity> {
        self.fetches.iter().min_by_key(|fetch| fetch.idle_ms)
    }

    /// Whether the first uncommitted record was sent to a client.
    pub(super) fn was_fetched(&self) -> bool {
        self.was_fetched_within(Duration::MAX)
    }

    pub(super) fn was_fetched_within(&self, age: Duration) -> bool {
        let mut recent = (self.fetches.iter()).filter(|fetch| millis(fetch.idle_ms) <= age);
        recent.any(|fetch| self.was_sent_by(fetch))
    }

    /// Whether a client got the first uncommitted record, rather than starting after it.
    pub(super) fn was_sent_by(&self, fetch: &FetchActivity) -> bool {
        (fetch.start_offset..fetch.next_offset).contains(&self.position.next_record)
    }

    /// Whether the latest reader started after the first uncommitted record.
    pub(super) fn was_skipped(&self) -> bool {
        (self.last_fetch()).is_some_and(|fetch| fetch.start_offset > self.position.next_record)
    }

    /// Whether a client that had waited for the first uncommitted record got it within `age`.
    pub(super) fn was_awaited_within(&self, age: Duration) -> bool {
        self.fetches.iter().any(|fetch| {
            millis(fetch.resumed_ms) < age
                && (fetch.resumed_offset).is_some_and(|offset| offset <= self.position.next_record)
        })
    }

    /// Whether everything but the last record is committed, as if the application committed each
    /// record's own offset instead of the next one.
    pub(super) fn is_one_behind(&self) -> bool {
        self.committed.is_some() && self.position.unread == 1 && self.was_fetched()
    }

    /// Why the broker cannot deliver the next records.
    pub(super) fn read_failure(&self) -> Option<&str> {
        let is_lasting = |fetch: &&FetchActivity| millis(fetch.failing_ms) >= READ_FAILURE_MIN;
        let latest = self.last_fetch().map(|fetch| fetch.next_offset);
        let failing = self
            .fetches
            .iter()
            .filter(|fetch| Some(fetch.next_offset) == latest);
        let seen = failing
            .filter(is_lasting)
            .map(|fetch| fetch.failure.as_str())
            .next();
        let is_needed =
            self.position.is_unreadable && self.position.unread > 0 && !self.was_fetched();
        seen.or(is_needed.then_some("tiered storage fails to provide the records"))
    }

    pub(super) fn is_beyond_end(&self) -> bool {
        self.committed > Some(self.position.end)
    }

    /// The first offset that was deleted before the group read it.
    pub(super) fn lost_from(&self) -> Option<i64> {
        let (committed, log_start) = (self.committed?, self.position.log_start);
        // A single offset is usually the marker after the last record read.
        // A few may be markers too, if the owner was sent them all.
        let was_sent = |fetch: &FetchActivity| {
            log_start - committed <= MARKERS_MAX
                && fetch.start_offset <= committed
                && fetch.next_offset >= log_start
                && fetch.deleted_offset.is_none()
        };
        let latest = self.last_fetch().filter(|_| self.owner.is_some());
        if committed < log_start - 1 && !latest.is_some_and(was_sent) {
            return Some(committed);
        }
        // The consumer may already have reset its position and committed.
        let earlier = self.progress?.earlier_offset();
        let requested = self.fetches.iter().filter_map(|fetch| fetch.deleted_offset);
        requested
            .filter(|offset| (earlier..log_start - 1).contains(offset))
            .min()
    }

    pub(super) fn read_rate(&self) -> Option<f64> {
        self.progress?.rate()
    }

    /// The observed rate of writes, in offsets per second.
    pub(super) fn write_rate(&self) -> Option<f64> {
        let rates = self.fetches.iter().filter_map(|fetch| fetch.write_rate);
        rates.reduce(f64::max)
    }

    /// An upper bound on the number of records written in the last `period`.
    pub(super) fn received_within(&self, period: Duration, now: Instant) -> f64 {
        let earlier = match self.unchanged_for >= Some(period) {
            true => self.committed,
            false => self.progress.and_then(|at| at.offset_before(now, period)),
        };
        // Not from the log start, because recent records may have been trimmed already.
        (self.position.end - earlier.unwrap_or(0)) as f64
    }
}
