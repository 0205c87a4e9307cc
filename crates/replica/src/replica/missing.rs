//! Tracks rejected batches, so that a producer's later batches are not written or reported as out
//! of order before the retry.
//!
//! Kafka clients keep five batches in flight per partition. During a leadership change the first
//! may be rejected while the second reaches a leader. The second is then rejected too, and the
//! client resends both in order.
//!
//! The wait is bounded: a producer whose state expired continues mid-sequence and never sends the
//! earlier batches.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use timberline_record::BatchHeader;

/// Time to wait for an earlier batch before checking against the log alone.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Clients refresh their metadata within this time, so none still writes to an earlier leader.
const METADATA_AGE_MAX: Duration = Duration::from_mins(15);
/// Age at which a rejection expires.
const REJECTION_TTL: Duration = Duration::from_secs(60);
/// Maximum tracked producers; the oldest is evicted first.
const PRODUCERS_MAX: usize = 1_000;

/// A producer's rejected batches that are still unwritten.
struct Rejected {
    epoch: i16,
    /// The lowest rejected sequence.
    first: i32,
    since: Instant,
}

#[derive(Default)]
pub(super) struct Missing {
    /// By producer ID.
    rejected: BTreeMap<i64, Rejected>,
    elected_at: Option<Instant>,
}

/// Whether one sequence precedes another, allowing for wraparound.
fn is_before(sequence: i32, other: i32) -> bool {
    (i64::from(other) - i64::from(sequence)).rem_euclid(1 << 31) < 1 << 30 && sequence != other
}

impl Missing {
    /// Records a retriable rejection.
    pub(super) fn record_rejection(&mut self, batch: &BatchHeader, now: Instant) {
        let (id, epoch, first) = (batch.producer_id, batch.producer_epoch, batch.base_sequence);
        let rejected = Rejected {
            epoch,
            first,
            since: now,
        };
        match self.rejected.get_mut(&id) {
            Some(known) if epoch < known.epoch => {}
            Some(known) if epoch == known.epoch && !known.is_expired(now) => {
                if is_before(first, known.first) {
                    *known = rejected;
                }
            }
            Some(known) => *known = rejected,
            None => {
                if self.rejected.len() >= PRODUCERS_MAX {
                    self.evict(now);
                }
                self.rejected.insert(id, rejected);
            }
        }
    }

    fn evict(&mut self, now: Instant) {
        self.rejected
            .retain(|_, rejected| !rejected.is_expired(now));
        let oldest = self
            .rejected
            .iter()
            .min_by_key(|(_, rejected)| rejected.since);
        if let Some(id) = oldest.map(|(&id, _)| id)
            && self.rejected.len() >= PRODUCERS_MAX
        {
            self.rejected.remove(&id);
        }
    }

    /// Drops old rejections on election, since another leader may have written those batches.
    pub(super) fn begin_leading(&mut self, now: Instant) {
        self.elected_at = Some(now);
        self.rejected
            .retain(|_, rejected| now.duration_since(rejected.since) < RETRY_TIMEOUT);
    }

    /// Clears the producer's entry after a successful write.
    pub(super) fn written(&mut self, id: i64) {
        if !self.rejected.is_empty() {
            self.rejected.remove(&id);
        }
    }

    /// Whether this replica rejected an earlier batch.
    pub(super) fn follows_rejected(&self, batch: &BatchHeader) -> bool {
        let rejected = self.rejected.get(&batch.producer_id);
        rejected.is_some_and(|rejected| {
            rejected.epoch == batch.producer_epoch && rejected.first != batch.base_sequence
        })
    }

    /// Whether a client may have sent its previous batch to an earlier leader.
    pub(super) fn is_new_leader(&self, now: Instant) -> bool {
        (self.elected_at).is_none_or(|at| now.duration_since(at) < METADATA_AGE_MAX)
    }

    /// If the client is retrying this batch without an earlier one: the rest of the wait. A response
    /// after that time lets the next attempt succeed, however few retries the client has.
    pub(super) fn remaining_wait(&self, batch: &BatchHeader, now: Instant) -> Option<Duration> {
        let rejected = self.rejected.get(&batch.producer_id)?;
        let is_retry =
            (rejected.epoch, rejected.first) == (batch.producer_epoch, batch.base_sequence);
        RETRY_TIMEOUT
            .checked_sub(now.duration_since(rejected.since))
            .filter(|_| is_retry)
    }

    /// Whether an earlier batch may still arrive. `None` if no rejection is recorded.
    pub(super) fn earlier_may_arrive(&self, batch: &BatchHeader, now: Instant) -> Option<bool> {
        let rejected = self.rejected.get(&batch.producer_id)?;
        if rejected.epoch != batch.producer_epoch || rejected.is_expired(now) {
            return None;
        }
        // The client retried this batch without any earlier one.
        let is_first = rejected.first == batch.base_sequence;
        Some(!is_first || now.duration_since(rejected.since) < RETRY_TIMEOUT)
    }
}

impl Rejected {
    fn is_expired(&self, now: Instant) -> bool {
        now.duration_since(self.since) > REJECTION_TTL
    }
}

#[cfg(test)]
mod tests {
    use timberline_record::{BatchBuilder, Codec, ProducerStamp, TimestampType};

    use super::*;

    fn batch(id: i64, epoch: i16, base_sequence: i32) -> BatchHeader {
        let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
        builder.append(0, None, Some(b"a"), &[]).unwrap();
        let stamp = ProducerStamp {
            id,
            epoch,
            base_sequence,
        };
        *builder.build(Some(stamp)).unwrap().header()
    }

    #[test]
    fn only_a_new_leader_waits_and_a_retry_learns_for_how_long() {
        let (mut missing, now) = (Missing::default(), Instant::now());
        missing.begin_leading(now);
        assert!(missing.is_new_leader(now) && !missing.is_new_leader(now + METADATA_AGE_MAX));
        assert_eq!(missing.remaining_wait(&batch(7, 0, 5), now), None);
        missing.record_rejection(&batch(7, 0, 5), now);
        let wait =
            |sequence| missing.remaining_wait(&batch(7, 0, sequence), now + RETRY_TIMEOUT / 4);
        assert_eq!([wait(5), wait(6)], [Some(RETRY_TIMEOUT * 3 / 4), None]);
    }

    #[test]
    fn later_batches_wait_for_a_rejected_batch() {
        let mut missing = Missing::default();
        let now = Instant::now();
        assert_eq!(missing.earlier_may_arrive(&batch(7, 0, 6), now), None);
        missing.record_rejection(&batch(7, 0, 6), now);
        missing.record_rejection(&batch(7, 0, 5), now);
        missing.record_rejection(&batch(7, 0, 7), now);
        let later = now + RETRY_TIMEOUT;
        assert_eq!(missing.earlier_may_arrive(&batch(7, 0, 5), now), Some(true));
        assert_eq!(
            missing.earlier_may_arrive(&batch(7, 0, 5), later),
            Some(false)
        );
        assert_eq!(
            missing.earlier_may_arrive(&batch(7, 0, 6), later),
            Some(true)
        );
        let follows_rejected = |sequence| missing.follows_rejected(&batch(7, 0, sequence));
        assert!(!follows_rejected(5) && follows_rejected(6));
        // A new epoch resets the state, and an older epoch does not restore its batches.
        assert_eq!(missing.earlier_may_arrive(&batch(7, 1, 6), now), None);
        missing.record_rejection(&batch(7, 1, 1), now);
        missing.record_rejection(&batch(7, 0, 9), now);
        assert_eq!(missing.earlier_may_arrive(&batch(7, 1, 2), now), Some(true));
        missing.written(7);
        assert_eq!(missing.earlier_may_arrive(&batch(7, 1, 2), now), None);
    }

    #[test]
    fn new_leader_waits_only_for_recently_rejected_batches() {
        let mut missing = Missing::default();
        let now = Instant::now();
        let later = now + RETRY_TIMEOUT;
        missing.record_rejection(&batch(7, 0, 5), now);
        missing.record_rejection(&batch(8, 0, 5), later);
        missing.begin_leading(later);
        assert_eq!(missing.earlier_may_arrive(&batch(7, 0, 6), later), None);
        assert_eq!(
            missing.earlier_may_arrive(&batch(8, 0, 6), later),
            Some(true)
        );
    }

    #[test]
    fn sequences_wrap_around() {
        assert!(is_before(i32::MAX, 0) && !is_before(0, i32::MAX));
        assert!(is_before(3, 4) && !is_before(4, 3) && !is_before(4, 4));
    }

    #[test]
    fn tracking_is_bounded_in_count_and_time() {
        let mut missing = Missing::default();
        let now = Instant::now();
        for id in 0..=PRODUCERS_MAX as i64 {
            missing.record_rejection(&batch(id, 0, 1), now + Duration::from_millis(id as u64));
        }
        assert_eq!(missing.rejected.len(), PRODUCERS_MAX);
        assert_eq!(missing.earlier_may_arrive(&batch(0, 0, 2), now), None);
        let over = now + REJECTION_TTL + RETRY_TIMEOUT * 2;
        assert_eq!(missing.earlier_may_arrive(&batch(9, 0, 2), over), None);
    }
}
