//! How long the waiting records of a [`Schedule`] have been due.
//!
//! A record is due from its delivery time or, if it names none, from its append. It cannot have been
//! due since before the partition last caught up, which bounds the result for a record that arrives
//! after its time. That bound uses the monotonic clock, so a wrong cluster time does not outlast its
//! correction.

use super::schedule::Schedule;

/// A reading of both clocks.
#[derive(Clone, Copy)]
pub struct Now {
    pub cluster_ms: i64,
    pub mono_ms: i64,
}

/// The first waiting record that names no time.
#[derive(Clone, Copy)]
struct Untimed {
    offset: i64,
    appended_ms: Option<i64>,
    /// A wrong clock may have dated the append in the future.
    seen_mono_ms: i64,
}

#[derive(Default)]
pub struct Overdue {
    /// All records that were due at this monotonic time are delivered.
    caught_up_ms: Option<i64>,
    /// The pending batch has all records that were due at this monotonic time.
    planned_ms: Option<i64>,
    untimed: Option<Untimed>,
}

impl Overdue {
    /// The offset whose append time [`Overdue::set_append_time`] needs, if it has changed.
    pub fn offset_to_look_up(&mut self, schedule: &Schedule) -> Option<i64> {
        let first = schedule.first_untimed();
        self.untimed.take_if(|_| first.is_none());
        first.filter(|first| self.untimed.is_none_or(|known| known.offset != *first))
    }

    pub fn set_append_time(&mut self, offset: i64, appended_ms: Option<i64>, mono_ms: i64) {
        self.untimed = Some(Untimed {
            offset,
            appended_ms,
            seen_mono_ms: mono_ms,
        });
    }

    /// Notes the state of the schedule after [`Schedule::step`].
    pub fn observe(&mut self, schedule: &Schedule, now: Now) {
        let is_later = |ms: Option<i64>| ms.is_none_or(|ms| ms > now.cluster_ms);
        if is_later(schedule.next_ms()) {
            self.caught_up_ms = Some(now.mono_ms);
        } else if is_later(schedule.next_unplanned_ms()) {
            self.planned_ms = Some(now.mono_ms);
        }
    }

    /// Accompanies [`Schedule::sent`].
    pub fn sent(&mut self, is_delivered: bool) {
        let planned_ms = self.planned_ms.take().filter(|_| is_delivered);
        self.caught_up_ms = self.caught_up_ms.max(planned_ms);
    }

    /// The earliest time at which a waiting record is due, and the longest time for which one has
    /// been due.
    pub fn measure(&self, schedule: &Schedule, now: Now) -> (Option<i64>, i64) {
        let untimed_ms = schedule.first_untimed().map(|_| {
            self.untimed.map_or(now.cluster_ms, |record| {
                let seen_ms = now.cluster_ms - (now.mono_ms - record.seen_mono_ms);
                record.appended_ms.map_or(seen_ms, |ms| ms.min(seen_ms))
            })
        });
        let next_ms = untimed_ms.into_iter().chain(schedule.next_timed_ms()).min();
        let behind_ms = self.caught_up_ms.map_or(i64::MAX, |ms| now.mono_ms - ms);
        let overdue_ms = next_ms.map_or(0, |ms| (now.cluster_ms - ms).min(behind_ms).max(0));
        (next_ms, overdue_ms)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::delays::schedule::{BATCH_BYTES, Entry, Step, UNTIMED};

    const START_MS: i64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// A partition and its leader, which looks at the schedule as the scheduler does.
    #[derive(Default)]
    struct Leader {
        schedule: Schedule,
        overdue: Overdue,
        append_times: Vec<i64>,
        mono_ms: i64,
        skew_ms: i64,
    }

    impl Leader {
        fn now(&self) -> Now {
            Now {
                cluster_ms: START_MS + self.mono_ms + self.skew_ms,
                mono_ms: self.mono_ms,
            }
        }

        fn append(&mut self, time_ms: i64, bytes: usize) {
            let entry = Entry::new(Some(time_ms), self.append_times.len() as i64, bytes);
            let last_ms = self.append_times.last().copied().unwrap_or(0);
            self.append_times.push(last_ms.max(self.now().cluster_ms));
            assert!(self.schedule.index(entry));
        }

        fn look(&mut self) -> i64 {
            if let Some(offset) = self.overdue.offset_to_look_up(&self.schedule) {
                let appended_ms = Some(self.append_times[offset as usize]);
                self.overdue
                    .set_append_time(offset, appended_ms, self.mono_ms);
            }
            self.overdue.observe(&self.schedule, self.now());
            self.overdue.measure(&self.schedule, self.now()).1
        }

        fn send_batch(&mut self, is_delivered: bool) {
            loop {
                let step = self.schedule.step(Some(self.now().cluster_ms)).unwrap();
                self.look();
                match step {
                    Step::AllocateProducer => self.schedule.set_producer(Bytes::new(), 1),
                    Step::Store(_) => self.schedule.stored(),
                    Step::Send(..) => break,
                }
            }
            self.schedule.sent(is_delivered);
            self.overdue.sent(is_delivered);
        }
    }

    #[test]
    fn a_new_leader_reports_the_oldest_record_of_either_kind() {
        for times in [[START_MS, UNTIMED], [UNTIMED, START_MS + 60_000]] {
            let mut leader = Leader::default();
            for time_ms in times {
                leader.append(time_ms, 1);
                leader.mono_ms += 60_000;
            }
            assert_eq!(leader.look(), 120_000);
        }
    }

    #[test]
    fn a_corrected_clock_hides_no_record() {
        let mut leader = Leader {
            skew_ms: HOUR_MS,
            ..Leader::default()
        };
        leader.look();
        leader.append(UNTIMED, 1);
        leader.look();
        (leader.skew_ms, leader.mono_ms) = (0, 30_000);
        assert_eq!(leader.look(), 30_000);
    }

    #[test]
    fn a_stream_of_records_that_are_due_on_arrival_is_not_overdue() {
        for time_ms in [UNTIMED, START_MS - HOUR_MS] {
            let mut leader = Leader::default();
            leader.look();
            for _ in 0..1000 {
                leader.append(time_ms, 1);
                leader.mono_ms += 20;
                assert!(leader.look() <= 20);
                leader.send_batch(true);
            }
        }
    }

    #[test]
    fn a_failed_or_partial_delivery_leaves_records_overdue() {
        for is_delivered in [false, true] {
            let mut leader = Leader::default();
            leader.append(START_MS, BATCH_BYTES);
            leader.append(START_MS, if is_delivered { 1 } else { BATCH_BYTES });
            leader.mono_ms = 30_000;
            leader.send_batch(true);
            if !is_delivered {
                leader.send_batch(false);
            }
            assert_eq!(leader.look(), 30_000);
        }
    }

    #[test]
    fn a_trimmed_record_no_longer_counts() {
        let mut leader = Leader::default();
        for _ in 0..2 {
            leader.append(UNTIMED, 1);
            leader.look();
            leader.mono_ms += 60_000;
        }
        leader.schedule.trim(1);
        assert_eq!(leader.look(), 60_000);
    }
}
