//! Batches that a leader waits for: one that was refused comes again, and what its producer sent behind it must not be written, nor
//! judged, before that.
//!
//! Kafka's clients have five batches of a partition under way and wait for none of them. When a leadership moves, the first may be
//! refused and the second find a leader: here, when the hand-over was given up, or at another broker, which knows nothing of the first.
//! The second is then refused as the first was. Clients send both again, in order, once all that is under way has its answer.
//!
//! Only for a time: a producer that nobody remembers goes on in the middle of its sequences and will never send those before.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use timberline_record::BatchHeader;

/// How long the batch before one is waited for. Then it is judged by what the log has.
const PATIENCE: Duration = Duration::from_secs(1);
/// What was refused longer ago is not waited for.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// Producers for which something is missing; the one that waits for longest is forgotten first.
const PRODUCERS_MAX: usize = 1_000;

/// What was refused of a producer, and not written since.
struct Refused {
    epoch: i16,
    /// The first sequence among it.
    first: i32,
    since: Instant,
}

/// By producer.
#[derive(Default)]
pub(super) struct Missing(BTreeMap<i64, Refused>);

/// Whether one sequence is before another: they start over, so half of them count as behind.
fn is_before(one: i32, other: i32) -> bool {
    (i64::from(other) - i64::from(one)).rem_euclid(1 << 31) < 1 << 30 && one != other
}

impl Missing {
    /// The batch was refused, and comes again.
    pub(super) fn refused(&mut self, batch: &BatchHeader, now: Instant) {
        let (id, epoch, first) = (batch.producer_id, batch.producer_epoch, batch.base_sequence);
        let refused = Refused {
            epoch,
            first,
            since: now,
        };
        match self.0.get_mut(&id) {
            Some(known) if epoch < known.epoch => {}
            Some(known) if epoch == known.epoch && !known.is_over(now) => {
                if is_before(first, known.first) {
                    *known = refused;
                }
            }
            Some(known) => *known = refused,
            None => {
                if self.0.len() >= PRODUCERS_MAX {
                    self.forget(now);
                }
                self.0.insert(id, refused);
            }
        }
    }

    fn forget(&mut self, now: Instant) {
        self.0.retain(|_, refused| !refused.is_over(now));
        let oldest = self.0.iter().min_by_key(|(_, refused)| refused.since);
        if let Some(id) = oldest.map(|(&id, _)| id)
            && self.0.len() >= PRODUCERS_MAX
        {
            self.0.remove(&id);
        }
    }

    /// A leadership begins here. What was refused a while ago may have been written by another leader, and would never come.
    pub(super) fn begin_leading(&mut self, now: Instant) {
        self.0
            .retain(|_, refused| now.duration_since(refused.since) < PATIENCE);
    }

    /// A batch of the producer was written: what was missing came before it.
    pub(super) fn written(&mut self, id: i64) {
        if !self.0.is_empty() {
            self.0.remove(&id);
        }
    }

    /// Whether a batch before this one was refused here.
    pub(super) fn is_behind_refused(&self, batch: &BatchHeader) -> bool {
        let refused = self.0.get(&batch.producer_id);
        refused.is_some_and(|refused| {
            refused.epoch == batch.producer_epoch && refused.first != batch.base_sequence
        })
    }

    /// Whether something before the batch may still come. `None`: nothing of its producer was refused here.
    pub(super) fn may_come(&self, batch: &BatchHeader, now: Instant) -> Option<bool> {
        let refused = self.0.get(&batch.producer_id)?;
        if refused.epoch != batch.producer_epoch || refused.is_over(now) {
            return None;
        }
        // Its client has sent it again, and nothing before it.
        let is_first = refused.first == batch.base_sequence;
        Some(!is_first || now.duration_since(refused.since) < PATIENCE)
    }
}

impl Refused {
    fn is_over(&self, now: Instant) -> bool {
        now.duration_since(self.since) > REMEMBERED_FOR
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
    fn what_is_behind_a_refused_batch_waits_for_it() {
        let mut missing = Missing::default();
        let now = Instant::now();
        assert_eq!(missing.may_come(&batch(7, 0, 6), now), None);
        missing.refused(&batch(7, 0, 6), now);
        missing.refused(&batch(7, 0, 5), now);
        missing.refused(&batch(7, 0, 7), now);
        let later = now + PATIENCE;
        assert_eq!(missing.may_come(&batch(7, 0, 5), now), Some(true));
        assert_eq!(missing.may_come(&batch(7, 0, 5), later), Some(false));
        assert_eq!(missing.may_come(&batch(7, 0, 6), later), Some(true));
        let behind = |sequence| missing.is_behind_refused(&batch(7, 0, sequence));
        assert!(!behind(5) && behind(6));
        // An epoch begins anew, and an older one does not bring its batches back.
        assert_eq!(missing.may_come(&batch(7, 1, 6), now), None);
        missing.refused(&batch(7, 1, 1), now);
        missing.refused(&batch(7, 0, 9), now);
        assert_eq!(missing.may_come(&batch(7, 1, 2), now), Some(true));
        missing.written(7);
        assert_eq!(missing.may_come(&batch(7, 1, 2), now), None);
    }

    #[test]
    fn a_new_leader_waits_only_for_what_it_has_just_refused() {
        let mut missing = Missing::default();
        let now = Instant::now();
        let later = now + PATIENCE;
        missing.refused(&batch(7, 0, 5), now);
        missing.refused(&batch(8, 0, 5), later);
        missing.begin_leading(later);
        assert_eq!(missing.may_come(&batch(7, 0, 6), later), None);
        assert_eq!(missing.may_come(&batch(8, 0, 6), later), Some(true));
    }

    #[test]
    fn sequences_start_over() {
        assert!(is_before(i32::MAX, 0) && !is_before(0, i32::MAX));
        assert!(is_before(3, 4) && !is_before(4, 3) && !is_before(4, 4));
    }

    #[test]
    fn it_is_bounded_in_number_and_time() {
        let mut missing = Missing::default();
        let now = Instant::now();
        for id in 0..=PRODUCERS_MAX as i64 {
            missing.refused(&batch(id, 0, 1), now + Duration::from_millis(id as u64));
        }
        assert_eq!(missing.0.len(), PRODUCERS_MAX);
        assert_eq!(missing.may_come(&batch(0, 0, 2), now), None);
        let over = now + REMEMBERED_FOR + PATIENCE * 2;
        assert_eq!(missing.may_come(&batch(9, 0, 2), over), None);
    }
}
