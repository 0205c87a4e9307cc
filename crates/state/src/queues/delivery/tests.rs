use std::collections::BTreeSet;

use timberline_proto::v1::QueueRecordState;

use super::*;
use crate::queues::settings::DEAD_LETTER_TOPIC;

const ATTEMPTS: &str = "share.delivery.count.limit";
const BACKOFF: &str = "share.retry.backoff.ms";
const LOCKS: &str = "share.partition.max.record.locks";
const UNFINISHED: &str = "share.partition.max.unfinished.records";
const LOCK_MS: u64 = 30_000;

/// A loaded log. Records have one of `keys` keys, in turn.
struct Records {
    bounds: Range<i64>,
    gap: Range<i64>,
    keys: u64,
}

impl Log for Records {
    fn find(&self, offset: i64) -> Found {
        match offset {
            _ if self.gap.contains(&offset) => Found::Gap(self.gap.end),
            _ if offset < self.gap.start => Found::Records(self.gap.start),
            _ => Found::Records(self.bounds.end),
        }
    }

    fn key_hash(&self, offset: i64) -> Option<u64> {
        Some(offset as u64 % self.keys)
    }
}

struct Queue {
    delivery: Delivery,
    log: Records,
    now: Now,
    /// The committed ranges.
    written: Vec<pb::DeliveryRange>,
}

fn settings(values: &[(&str, &str)]) -> Arc<QueueSettings> {
    let values = values
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()));
    Arc::new(QueueSettings::resolve(&values.collect()))
}

impl Queue {
    fn new(records: i64, values: &[(&str, &str)]) -> Queue {
        Queue {
            delivery: Delivery::new(settings(values), 0),
            log: Records {
                bounds: 0..records,
                gap: 0..0,
                keys: 2,
            },
            now: Now::default(),
            written: Vec::new(),
        }
    }

    fn advance(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.now.wall_ms += ms as i64;
        let needed = (self.delivery).advance(self.now, self.log.bounds.clone(), &self.log);
        assert_eq!(needed, None);
    }

    fn commit(&mut self) {
        self.advance(0);
        while let Some(update) = self.delivery.next_write(4_096) {
            self.written.extend(update.ranges);
            self.delivery.write_committed(self.now);
        }
    }

    fn total(&self, outcome: DeliveryState) -> i64 {
        let ranges = self.written.iter().filter(|range| range.state() == outcome);
        ranges.map(|range| range.count).sum()
    }

    fn fetch_within(
        &mut self,
        worker: WorkerId,
        max_records: i64,
        end: i64,
    ) -> Vec<(i64, i64, u16)> {
        self.advance(0);
        self.delivery.attach(worker);
        let is_idle = self.delivery.holdings(worker).records == 0;
        let mut acquire = |final_attempts| {
            let fetch = Fetch {
                worker,
                token: 0,
                max_records,
                completes_batches: false,
                final_attempts,
            };
            let admit = |offsets: Range<i64>| end.clamp(offsets.start, offsets.end);
            self.delivery.acquire(self.now, fetch, &self.log, admit)
        };
        let mut first = acquire(FinalAttempts::Stop);
        if first.ranges.is_empty() && first.final_attempt.is_some() {
            first = acquire(if is_idle {
                FinalAttempts::Isolate
            } else {
                FinalAttempts::Mix
            });
        }
        let ranges = first.ranges;
        let plain = |range: Acquired| (range.offsets.start, range.offsets.end, range.attempt);
        ranges.into_iter().map(plain).collect()
    }

    /// Returns the start, end and attempt of each range.
    fn fetch(&mut self, worker: WorkerId, max_records: i64) -> Vec<(i64, i64, u16)> {
        self.fetch_within(worker, max_records, i64::MAX)
    }

    fn send(
        &mut self,
        worker: WorkerId,
        offsets: Range<i64>,
        outcome: Outcome,
    ) -> Result<(), NotHeld> {
        (self.delivery).acknowledge(self.now, Holder::Worker(worker), &[(offsets, outcome)])
    }

    /// Acknowledges records and commits that.
    fn end(&mut self, worker: WorkerId, offsets: Range<i64>, outcome: Outcome) {
        self.send(worker, offsets, outcome).unwrap();
        self.commit();
    }

    /// Rejects records, and copies their dead letters.
    fn reject(&mut self, worker: WorkerId, offsets: Range<i64>) {
        self.end(worker, offsets, Outcome::reject(""));
        self.copy();
    }

    /// Copies the pending dead letters, and returns their offsets.
    fn copy(&mut self) -> Vec<i64> {
        let Some(DeadLetterStep::Plan(letters)) = self.delivery.dead_letter_step() else {
            return Vec::new();
        };
        let offsets: Vec<_> = letters.iter().map(|letter| letter.offset).collect();
        self.delivery.begin_forwarding(pb::Forwarding {
            offsets: offsets.clone(),
            ..pb::Forwarding::default()
        });
        self.commit();
        self.delivery.end_forwarding(true);
        self.commit();
        offsets
    }
}

#[test]
fn one_slow_record_does_not_stop_the_next_million() {
    let mut queue = Queue::new(1_000_001, &[]);
    assert_eq!(queue.fetch(1, 1), [(0, 1, 1)]);
    for start in (1..1_000_001).step_by(500) {
        assert_eq!(queue.fetch(2, 500), [(start, start + 500, 1)]);
        queue.end(2, start..start + 500, Outcome::Accept);
    }
    assert_eq!(queue.delivery.start(), 0);
    assert_eq!(queue.delivery.memory_bytes(), 2 * ENTRY_BYTES);
    queue.end(1, 0..1, Outcome::Accept);
    assert_eq!(queue.delivery.start(), 1_000_001);
}

#[test]
fn three_hundred_consumers_are_busy_by_default() {
    let mut queue = Queue::new(100_000, &[]);
    (0..300).for_each(|worker| queue.delivery.attach(worker));
    for worker in 0..300 {
        let first = worker as i64 * 6;
        assert_eq!(queue.fetch(worker, 500), [(first, first + 6, 1)]);
        assert_eq!(queue.fetch(worker, 500), []);
    }
}

#[test]
fn ranges_never_overlap_after_partial_release() {
    let mut queue = Queue::new(30, &[]);
    queue.fetch(1, 10);
    for released in [2..4, 6..7] {
        queue.end(1, released, Outcome::Release(None));
    }
    assert_eq!(queue.fetch(2, 12), [(2, 4, 2), (6, 7, 2), (10, 13, 1)]);
    assert_eq!(queue.fetch(3, 100), [(13, 30, 1)]);
}

#[test]
fn leaving_releases_all_own_locks_in_a_shared_batch() {
    let mut queue = Queue::new(6, &[(BACKOFF, "60000")]);
    for worker in [1, 2, 1] {
        queue.fetch(worker, 2);
    }
    queue.delivery.detach(queue.now, 1, Parting::Closed);
    queue.delivery.detach(queue.now, 2, Parting::Disconnected);
    queue.commit();
    assert_eq!(queue.fetch(3, 100), [(0, 2, 2), (4, 6, 2)]);
    queue.end(3, 0..2, Outcome::Accept);
    queue.end(3, 4..6, Outcome::Accept);
    queue.advance(60_000);
    assert_eq!(queue.fetch(3, 100), [(2, 4, 2)]);
}

#[test]
fn every_lock_expires_after_a_failed_write() {
    let mut queue = Queue::new(4, &[]);
    queue.fetch(1, 4);
    queue.send(1, 1..2, Outcome::Accept).unwrap();
    assert!(queue.delivery.next_write(10).is_some());
    queue.advance(LOCK_MS);
    assert_eq!(queue.delivery.locked(), 0);
    assert_eq!(queue.fetch(2, 100), [], "nothing is committed yet");
    queue.delivery.write_committed(queue.now);
    queue.commit();
    assert_eq!(queue.fetch(2, 100), [(0, 1, 2), (2, 4, 2)]);
}

#[test]
fn delivery_pauses_while_acknowledgements_cannot_commit() {
    let mut queue = Queue::new(100, &[(LOCKS, "10")]);
    queue.fetch(1, 100);
    queue.send(1, 0..10, Outcome::Accept).unwrap();
    assert_eq!(queue.fetch(1, 100), []);
    assert_eq!(queue.delivery.limit(), Some(Limit::Locks));
    queue.commit();
    assert_eq!(queue.fetch(1, 100), [(10, 20, 1)]);
}

#[test]
fn a_window_of_undeliverable_offsets_advances() {
    let mut queue = Queue::new(1_000_002, &[(LOCKS, "5"), (UNFINISHED, "5")]);
    queue.log.gap = 0..1_000_000;
    assert_eq!(queue.fetch(1, 100), [(1_000_000, 1_000_002, 1)]);
    queue.commit();
    assert_eq!(queue.total(DeliveryState::Skipped), 1_000_000);
}

#[test]
fn only_the_poison_record_is_dead_lettered() {
    for poison in [0, 1, 250, 499] {
        let mut queue = Queue::new(500, &[(DEAD_LETTER_TOPIC, "dead")]);
        for worker in 0.. {
            let ranges = queue.fetch(worker, 500);
            let held: BTreeSet<i64> = ranges.iter().flat_map(|range| range.0..range.1).collect();
            if held.is_empty() {
                break;
            }
            for range in ranges.iter().filter(|_| !held.contains(&poison)) {
                queue.end(worker, range.0..range.1, Outcome::Accept);
            }
            queue
                .delivery
                .detach(queue.now, worker, Parting::Disconnected);
            queue.commit();
        }
        assert_eq!(queue.copy(), [poison]);
        assert_eq!(queue.total(DeliveryState::Accepted), 499);
    }
}

#[test]
fn a_released_record_removed_by_compaction_finishes() {
    let mut queue = Queue::new(2, &[]);
    queue.fetch(1, 2);
    queue.end(1, 0..2, Outcome::Release(None));
    queue.log.gap = 0..1;
    assert_eq!(queue.fetch(1, 10), [(1, 2, 2)]);
    queue.end(1, 1..2, Outcome::Accept);
    assert_eq!(queue.delivery.start(), 2);
    assert_eq!(queue.total(DeliveryState::Skipped), 1);
}

#[test]
fn a_short_read_locks_only_what_it_sends() {
    let mut queue = Queue::new(10, &[]);
    assert_eq!(queue.fetch_within(1, 10, 3), [(0, 3, 1)]);
    assert_eq!(queue.fetch(2, 10), [(3, 10, 1)]);
}

#[test]
fn lock_expiry_never_reopens_a_finished_record() {
    let mut queue = Queue::new(3, &[]);
    queue.fetch(1, 3);
    queue.end(1, 1..2, Outcome::Accept);
    queue.end(1, 2..3, Outcome::reject(""));
    queue.advance(LOCK_MS);
    queue.commit();
    assert_eq!(queue.fetch(2, 10), [(0, 1, 2)]);
    assert_eq!(queue.total(DeliveryState::Dead), 1);
}

#[test]
fn invalid_acknowledgements_change_nothing() {
    let mut queue = Queue::new(10, &[]);
    queue.fetch(1, 3);
    queue.fetch(2, 1);
    queue.end(1, 0..1, Outcome::Accept);
    for (offsets, cause) in [
        (0..2, NotHeld::Finished(0)),
        (1..4, NotHeld::Unlocked(3)),
        (1..i64::MAX, NotHeld::NeverDelivered(i64::MAX - 1)),
    ] {
        assert_eq!(queue.send(1, offsets, Outcome::Accept), Err(cause));
    }
    assert_eq!(queue.delivery.holdings(1).records, 2);
    queue.advance(LOCK_MS - 1);
    queue.end(1, 1..2, Outcome::Renew);
    queue.advance(1);
    assert_eq!(
        queue.send(1, 2..3, Outcome::Accept),
        Err(NotHeld::Unlocked(2))
    );
    queue.end(1, 1..2, Outcome::Accept);
}

#[test]
fn records_in_back_off_are_bounded_and_their_retries_continue() {
    let mut queue = Queue::new(100, &[(UNFINISHED, "10"), (BACKOFF, "1000")]);
    assert_eq!(queue.fetch(1, 100), [(0, 10, 1)]);
    queue.end(1, 0..10, Outcome::Release(None));
    queue.advance(999);
    assert_eq!(queue.fetch(1, 100), []);
    assert_eq!(queue.delivery.limit(), Some(Limit::Unfinished));
    queue.advance(1);
    assert_eq!(queue.fetch(1, 100), [(0, 10, 2)]);
}

#[test]
fn retention_counts_every_record_that_it_overtakes() {
    let mut queue = Queue::new(5_000, &[(DEAD_LETTER_TOPIC, "dead")]);
    queue.fetch(1, 4);
    queue.end(1, 0..1, Outcome::Release(Some(60_000)));
    queue.end(1, 1..2, Outcome::reject(""));
    queue.log.bounds.start = 4_000;
    queue.commit();
    queue.end(1, 2..3, Outcome::Accept);
    queue.end(1, 3..4, Outcome::Release(None));
    assert_eq!(queue.copy(), [1]);
    assert_eq!(queue.total(DeliveryState::Lost), 3_998);
    assert_eq!(queue.fetch(1, 1), [(4_000, 4_001, 1)]);
}

#[test]
fn a_back_off_blocks_only_its_own_key() {
    let mut queue = Queue::new(6, &[("share.ordering", "key")]);
    assert_eq!(queue.fetch(1, 10), [(0, 2, 1)]);
    queue.end(1, 0..1, Outcome::Release(Some(1_000)));
    queue.send(1, 1..2, Outcome::Accept).unwrap();
    assert_eq!(queue.fetch(1, 10), [], "the acceptance is not committed");
    queue.commit();
    assert_eq!(queue.fetch(1, 10), [(3, 4, 1)]);
    queue.advance(1_000);
    assert_eq!(queue.fetch(1, 10), [(0, 1, 2)]);
}

#[test]
fn redriven_records_follow_the_others_of_their_key_one_at_a_time() {
    let mut queue = Queue::new(3, &[("share.ordering", "key")]);
    queue.log.keys = 1;
    for offset in 0..2 {
        queue.fetch(1, 10);
        queue.reject(1, offset..offset + 1);
    }
    assert_eq!(queue.fetch(1, 10), [(2, 3, 1)]);
    queue
        .delivery
        .reopen(&[(0, Some(0)), (1, Some(0))])
        .unwrap();
    queue.commit();
    assert_eq!(queue.fetch(2, 10), []);
    queue.end(1, 2..3, Outcome::Accept);
    for offset in 0..2 {
        assert_eq!(queue.fetch(2, 10), [(offset, offset + 1, 1)]);
        queue.end(2, offset..offset + 1, Outcome::Accept);
    }
}

#[test]
fn records_are_reopened_together_or_not_at_all() {
    let mut queue = Queue::new(30, &[(UNFINISHED, "5")]);
    for start in (0..30).step_by(5) {
        queue.fetch(1, 5);
        queue.reject(1, start..start + 5);
    }
    let records: Vec<_> = (0..30).map(|offset| (offset, None)).collect();
    assert_eq!(queue.delivery.reopen(&[(0, None), (0, None)]), Ok(1));
    assert_eq!(queue.delivery.reopen(&records[..20]), Ok(1));
    assert_eq!(
        queue.delivery.reopen(&records[20..]),
        Err(NotReopened::Full)
    );
    queue.commit();
    assert_eq!(queue.fetch(1, 100), [(0, 20, 1)]);
}

#[test]
fn a_clock_that_was_set_back_does_not_lengthen_a_back_off() {
    let mut queue = Queue::new(1, &[]);
    queue.fetch(1, 1);
    queue.end(1, 0..1, Outcome::Release(Some(1_000)));
    queue.now.wall_ms -= 86_400_000;
    let (header, ranges) = (pb::DeliveryHeader::default(), queue.written.clone());
    queue.delivery = Delivery::load(settings(&[]), queue.now, &header, ranges, i64::MAX);
    queue.advance(999);
    assert_eq!(queue.fetch(1, 1), []);
    queue.advance(1);
    assert_eq!(queue.fetch(1, 1), [(0, 1, 2)]);
}

#[test]
fn state_beyond_the_valid_end_of_the_log_is_discarded() {
    let mut queue = Queue::new(10, &[(ATTEMPTS, "1")]);
    queue.fetch(1, 10);
    queue.end(1, 2..10, Outcome::Accept);
    let (header, ranges) = (pb::DeliveryHeader::default(), queue.written.clone());
    queue.delivery = Delivery::load(settings(&[]), queue.now, &header, ranges, 6);
    assert_eq!(queue.fetch(1, 100), [(0, 2, 1), (6, 10, 1)]);
}

#[test]
fn a_change_caused_by_a_commit_is_not_merged_into_that_commit() {
    let mut queue = Queue::new(2, &[]);
    queue.fetch(1, 2);
    queue.end(1, 0..1, Outcome::Release(None));
    queue.send(1, 1..2, Outcome::Release(None)).unwrap();
    // Offset 0 is lost now, and offset 1 when its release commits.
    queue.log.bounds.start = 2;
    queue.commit();
    assert_eq!(queue.total(DeliveryState::Lost), 2);
}

impl Queue {
    fn part(&mut self, worker: WorkerId, parting: Parting) {
        self.delivery.detach(self.now, worker, parting);
        self.commit();
    }

    /// Loads the state at another leader. No offset may have been written twice.
    fn change_leader(&mut self) {
        let (header, settings) = (
            pb::DeliveryHeader::default(),
            Arc::clone(self.delivery.settings()),
        );
        self.delivery = Delivery::load(settings, self.now, &header, self.written.clone(), i64::MAX);
    }

    fn intervene(
        &mut self,
        offset: i64,
        intervention: Intervention,
        force: bool,
    ) -> Result<(), NotAltered> {
        let result = self
            .delivery
            .intervene(self.now, &[offset], intervention, force)[0];
        self.commit();
        result
    }
}

#[test]
fn a_single_attempt_is_repeated_alone_after_a_crash_among_others() {
    let mut queue = Queue::new(3, &[(ATTEMPTS, "1")]);
    assert_eq!(queue.fetch(1, 10), [(0, 3, 1)]);
    queue.part(1, Parting::Disconnected);
    queue.change_leader();
    assert_eq!(queue.fetch(2, 10), [(0, 1, 1)]);
    queue.part(2, Parting::Disconnected);
    for offset in 1..3 {
        assert_eq!(queue.fetch(3, 10), [(offset, offset + 1, 1)]);
        queue.end(3, offset..offset + 1, Outcome::Accept);
    }
    assert_eq!(queue.total(DeliveryState::Dead), 1);
}

#[test]
fn a_suspect_record_waits_for_an_idle_worker_and_lets_others_pass() {
    let mut queue = Queue::new(1, &[(ATTEMPTS, "2")]);
    queue.fetch(1, 1);
    queue.end(1, 0..1, Outcome::Release(None));
    assert_eq!(queue.fetch(1, 1), [(0, 1, 2)]);
    queue.delivery.end_isolation(1);
    queue.log.bounds.end = 2;
    assert_eq!(queue.fetch(2, 10), [(1, 2, 1)]);
    queue.part(1, Parting::Disconnected);
    queue.log.bounds.end = 3;
    assert_eq!(queue.fetch(2, 10), [(2, 3, 1)]);
    assert_eq!(queue.fetch(3, 10), [(0, 1, 2)]);
    assert_eq!(queue.total(DeliveryState::Dead), 0);
}

#[test]
fn only_a_second_close_ends_a_final_attempt() {
    let mut queue = Queue::new(1, &[(ATTEMPTS, "2"), (BACKOFF, "60000")]);
    for (worker, attempt) in [(1, 1), (2, 2), (3, 2)] {
        assert_eq!(queue.fetch(worker, 1), [(0, 1, attempt)]);
        queue.end(worker, 0..1, Outcome::Leave);
    }
    assert_eq!(queue.total(DeliveryState::Dead), 1);
}

#[test]
fn a_stored_lock_works_at_the_next_leader_and_its_expiry_costs_no_attempt() {
    let mut queue = Queue::new(4, &[("share.ordering", "key")]);
    queue.fetch(1, 10);
    queue.delivery.store_locks(queue.now, |_| true);
    queue.commit();
    queue.change_leader();
    assert_eq!(queue.fetch(2, 10), []);
    let accept = [(0..1, Outcome::Accept)];
    assert_eq!(
        queue
            .delivery
            .acknowledge(queue.now, Holder::Token(2), &accept),
        Err(NotHeld::Unlocked(0))
    );
    queue
        .delivery
        .acknowledge(queue.now, Holder::Token(0), &accept)
        .unwrap();
    queue.advance(LOCK_MS);
    queue.commit();
    assert_eq!(queue.fetch(2, 10), [(1, 3, 1)]);
}

#[test]
fn a_stored_lock_is_renewed_for_its_full_duration() {
    let mut queue = Queue::new(1, &[]);
    queue.fetch(1, 1);
    queue.advance(LOCK_MS - 1_000);
    queue.delivery.store_locks(queue.now, |_| true);
    queue.commit();
    queue.change_leader();
    (queue.delivery).configure(settings(&[("share.record.lock.duration.ms", "5000")]));
    let renew = [(0..1, Outcome::Renew)];
    (queue.delivery)
        .acknowledge(queue.now, Holder::Token(0), &renew)
        .unwrap();
    queue.advance(LOCK_MS - 1);
    assert_eq!(queue.delivery.locked(), 1);
}

#[test]
fn a_reopened_record_waits_for_a_stored_lock_of_its_key() {
    let mut queue = Queue::new(2, &[("share.ordering", "key")]);
    queue.log.keys = 1;
    queue.fetch(1, 10);
    queue.reject(1, 0..1);
    assert_eq!(queue.fetch(1, 10), [(1, 2, 1)]);
    queue.delivery.reopen(&[(0, Some(0))]).unwrap();
    queue.delivery.store_locks(queue.now, |_| true);
    queue.commit();
    // The coordinator keeps only the last state of each offset.
    queue.written.drain(..queue.written.len() - 2);
    queue.change_leader();
    assert_eq!(queue.fetch(2, 10), []);
    let accept = [(1..2, Outcome::Accept)];
    (queue.delivery)
        .acknowledge(queue.now, Holder::Token(0), &accept)
        .unwrap();
    queue.commit();
    assert_eq!(queue.fetch(2, 10), [(0, 1, 1)]);
}

#[test]
fn a_record_that_finishes_before_its_key_is_read_blocks_until_the_commit() {
    let mut queue = Queue::new(2, &[("share.ordering", "key")]);
    queue.log.keys = 1;
    queue.fetch(1, 10);
    queue.delivery.store_locks(queue.now, |_| true);
    queue.commit();
    queue.change_leader();
    let accept = [(0..1, Outcome::Accept)];
    (queue.delivery)
        .acknowledge(queue.now, Holder::Token(0), &accept)
        .unwrap();
    assert_eq!(queue.fetch(2, 10), []);
    queue.commit();
    assert_eq!(queue.fetch(2, 10), [(1, 2, 1)]);
}

#[test]
fn a_blocking_record_in_back_off_is_preferred_to_one_that_is_ready() {
    let mut queue = Queue::new(4, &[("share.ordering", "key")]);
    queue.fetch(1, 10);
    queue.end(1, 0..1, Outcome::Return);
    queue.end(1, 1..2, Outcome::Release(Some(60_000)));
    assert_eq!(queue.delivery.blocking_offset(), Some(1));
}

#[test]
fn a_blocking_record_in_back_off_is_preferred_to_one_that_runs() {
    let mut queue = Queue::new(4, &[("share.ordering", "key")]);
    queue.fetch(1, 10);
    queue.end(1, 1..2, Outcome::Release(Some(60_000)));
    assert_eq!(queue.delivery.blocking_offset(), Some(1));
    assert_eq!(queue.delivery.limit(), Some(Limit::KeyOrder));
}

#[test]
fn a_record_whose_key_is_unknown_is_not_listed_as_blocked() {
    let mut queue = Queue::new(1, &[("share.ordering", "key")]);
    queue.delivery.read_up_to(1);
    assert_eq!(
        queue.delivery.list(0, 1, None)[0].state,
        QueueRecordState::Unread
    );
    assert_eq!(queue.delivery.limit(), None);
}

#[test]
fn a_pause_is_reported_as_a_limit() {
    let mut queue = Queue::new(1, &[]);
    queue.delivery.is_paused = true;
    assert_eq!(queue.fetch(1, 1), []);
    assert_eq!(queue.delivery.limit(), Some(Limit::LeaderChange));
}

#[test]
fn later_records_overtake_those_that_cannot_be_read() {
    let mut queue = Queue::new(5_000, &[]);
    queue.delivery.postpone_below(4_000);
    assert_eq!(queue.fetch(1, 1), [(4_000, 4_001, 1)]);
    assert_eq!(queue.delivery.first_postponed(), Some(0));
    queue.delivery.postpone_below(0);
    assert_eq!(queue.fetch(1, 1), [(0, 1, 1)]);
}

#[test]
fn an_operator_frees_a_key_by_a_retry_or_a_discard() {
    use Intervention::{Discard, Retry};
    use QueueRecordState::{Blocked, Locked, Retrying};
    let mut queue = Queue::new(4, &[("share.ordering", "key"), (BACKOFF, "60000")]);
    queue.fetch(1, 10);
    queue.end(1, 0..1, Outcome::Release(None));
    let listed = queue.delivery.list(0, 3, None).into_iter();
    assert_eq!(
        Vec::from_iter(listed.map(|at| (at.state, at.attempts, at.worker, at.blocked_by))),
        [
            (Retrying, 1, None, None),
            (Locked, 1, Some(1), None),
            (Blocked, 0, None, Some(0))
        ]
    );
    assert_eq!(queue.delivery.blocking_offset(), Some(0));
    assert_eq!(
        queue.intervene(2, Retry, false),
        Err(NotAltered::Blocked(0))
    );
    assert_eq!(queue.intervene(1, Discard, false), Err(NotAltered::Locked));
    assert_eq!(
        queue.intervene(i64::MAX, Discard, false),
        Err(NotAltered::Absent)
    );
    queue.intervene(0, Retry, false).unwrap();
    queue.intervene(1, Discard, true).unwrap();
    assert_eq!(queue.intervene(1, Retry, false), Err(NotAltered::Finished));
    assert_eq!(queue.fetch(2, 10), [(0, 1, 2), (3, 4, 1)]);
    assert_eq!(queue.total(DeliveryState::Discarded), 1);
}

#[test]
fn a_crash_among_others_does_not_make_the_first_close_count() {
    let mut queue = Queue::new(1, &[(ATTEMPTS, "1")]);
    for (worker, parting) in [
        (1, Parting::Disconnected),
        (2, Parting::Closed),
        (3, Parting::Closed),
    ] {
        assert_eq!(queue.fetch(worker, 1), [(0, 1, 1)]);
        queue.part(worker, parting);
    }
    assert_eq!(queue.total(DeliveryState::Dead), 1);
}

#[test]
fn a_shorter_lock_setting_does_not_shorten_renewals() {
    let mut queue = Queue::new(1, &[]);
    queue.fetch(1, 1);
    (queue.delivery).configure(settings(&[("share.record.lock.duration.ms", "1000")]));
    queue.end(1, 0..1, Outcome::Renew);
    queue.advance(LOCK_MS - 1);
    queue.end(1, 0..1, Outcome::Accept);
}
