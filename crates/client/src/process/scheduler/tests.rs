//! Checks the scheduler's invariants against a model, under seeded sequences of events.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::group::options::GroupOptions;

const PARTITIONS: usize = 3;
const RECORDS: i64 = 400;
const MS: Duration = Duration::from_millis(1);

fn options() -> ProcessOptions {
    ProcessOptions::new(GroupOptions::new("g")).buffer_bytes(16 << 10)
}

fn name(partition: usize) -> TopicPartition {
    TopicPartition::new("t", partition as i32)
}

fn key(offset: i64) -> Option<Bytes> {
    (offset % 11 != 0).then(|| (offset * offset % 7).to_string().into())
}

fn record(partition: usize, offset: i64) -> ConsumedRecord {
    let mut record = ConsumedRecord::new("t", partition as i32, offset);
    record.key = key(offset);
    record
}

/// A partition as the consumer and the application see it.
#[derive(Default)]
struct Source {
    position: i64,
    limit: Option<i64>,
    is_paused: bool,
    is_revoked: bool,
    /// The offsets that have ever been finished.
    finished: BTreeSet<i64>,
}

struct Model {
    scheduler: Scheduler,
    sources: [Source; PARTITIONS],
    /// The partition and offset of each task, and whether it writes a dead letter.
    tasks: BTreeMap<JobId, (usize, i64, bool)>,
}

impl Model {
    fn are_ordered(&self, one: i64, other: i64) -> bool {
        match self.scheduler.options.order {
            Order::Key => key(one).is_some() && key(one) == key(other),
            Order::Partition => true,
            Order::None => false,
        }
    }

    fn check_start(&self, partition: usize, offset: i64) {
        let source = &self.sources[partition];
        assert!(!source.is_revoked);
        assert!(self.tasks.len() < self.scheduler.options.concurrency);
        for &(other_partition, other, _) in self.tasks.values() {
            assert!(other_partition != partition || !self.are_ordered(offset, other));
        }
        let mut earlier = (0..offset).filter(|&earlier| self.are_ordered(offset, earlier));
        assert!(earlier.all(|earlier| source.finished.contains(&earlier)));
    }

    fn act(&mut self) {
        while let Some(action) = self.scheduler.next_action() {
            match action {
                Action::Handle(job, record) => {
                    let partition = record.partition as usize;
                    self.check_start(partition, record.offset);
                    self.tasks.insert(job, (partition, record.offset, false));
                }
                Action::WriteDeadLetter(job, failure) => {
                    assert!(failure.attempts >= self.scheduler.options.max_attempts);
                    let record = failure.record;
                    self.tasks
                        .insert(job, (record.partition as usize, record.offset, true));
                }
                // The task ends later, as one does that blocks its thread.
                Action::Cancel(job) => assert!(self.tasks.contains_key(&job)),
                Action::LimitCommits(name, limit) => self.source(&name).limit = limit,
                Action::Pause(name) => self.source(&name).is_paused = true,
                Action::Resume(name) => self.source(&name).is_paused = false,
                Action::Wait(_) | Action::Retrying(_) => {}
                Action::RedriveFinished(..) => panic!("nothing was redriven"),
                Action::Released(name) => self.source(&name).reassign(),
            }
        }
        for source in &self.sources {
            let finished = source.finished.range(..source.committable());
            assert_eq!(finished.count() as i64, source.committable());
        }
        assert!(self.scheduler.bytes < self.scheduler.options.buffer_bytes + 600);
    }

    fn source(&mut self, name: &TopicPartition) -> &mut Source {
        &mut self.sources[name.partition as usize]
    }

    fn read(&mut self, partition: usize) {
        let source = &mut self.sources[partition];
        let has_record = !source.is_paused && !source.is_revoked && source.position < RECORDS;
        if has_record && self.scheduler.wants_record() {
            self.scheduler
                .on_record(record(partition, source.position), PARTITIONS);
            source.position += 1;
        }
    }

    fn end_task(&mut self, now: Instant, job: JobId, fails: bool) {
        let (partition, offset, is_dead_letter) = self.tasks.remove(&job).unwrap();
        let outcome = match fails && !is_dead_letter {
            true => Outcome::HandlerFailed("refused".into()),
            false => {
                self.sources[partition].finished.insert(offset);
                if is_dead_letter {
                    Outcome::DeadLetterWritten
                } else {
                    Outcome::Handled
                }
            }
        };
        self.scheduler.on_task_end(now, job, outcome);
    }
}

impl Source {
    fn committable(&self) -> i64 {
        self.limit.unwrap_or(self.position)
    }

    fn reassign(&mut self) {
        self.position = self.committable();
        (self.limit, self.is_paused, self.is_revoked) = (None, false, false);
    }
}

/// With `stuck`, that offset of partition 0 never finishes, and there are no rebalances.
fn run(seed: u64, options: ProcessOptions, stuck: Option<i64>) -> Model {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut now = Instant::now();
    let mut model = Model {
        scheduler: Scheduler::new(options),
        sources: Default::default(),
        tasks: BTreeMap::new(),
    };
    for _ in 0..200_000 {
        let partition = random.random_range(0..PARTITIONS);
        match random.random_range(0..200) {
            0 if stuck.is_none() && model.scheduler.holds(&name(partition)) => {
                model.sources[partition].is_revoked = true;
                let deadline = now + random.random_range(0..30) * MS;
                model.scheduler.drain(&[name(partition)], deadline);
            }
            1..100 => model.read(partition),
            100..170 => {
                let can_end = |(_, task): &(_, &(_, _, _))| (task.0, Some(task.1)) != (0, stuck);
                if let Some((&job, _)) = model.tasks.iter().filter(can_end).choose(&mut random) {
                    model.end_task(now, job, random.random_ratio(1, 4));
                }
            }
            _ => {
                now += 10 * MS;
                model.scheduler.tick(now);
            }
        }
        model.act();
        let mut unhindered = model.sources.iter().skip(usize::from(stuck.is_some()));
        if unhindered.all(|source| source.committable() == RECORDS) {
            return model;
        }
    }
    panic!("seed {seed} makes no progress");
}

fn varied(seed: u64) -> ProcessOptions {
    let order = [Order::Key, Order::Partition, Order::None][seed as usize % 3];
    let options = options().order(order).concurrency(2 + seed as usize % 7);
    options
        .max_attempts(3)
        .retry_backoff(MS)
        .dead_letter_topic("dead")
}

#[test]
fn records_finish_in_order_before_they_are_committed() {
    for seed in 0..21 {
        let model = run(seed, varied(seed), None);
        assert_eq!(model.scheduler.bytes, 0);
        assert_eq!(model.scheduler.jobs.len(), model.tasks.len());
    }
}

#[test]
fn a_stuck_record_pauses_only_its_partition() {
    for seed in 0..6 {
        let model = run(seed, varied(seed), Some(5));
        assert_eq!(model.sources[0].committable(), 5);
        assert!(model.sources[0].is_paused && model.sources[0].position < 20);
    }
}

fn started(scheduler: &mut Scheduler) -> Vec<JobId> {
    let actions = std::iter::from_fn(|| scheduler.next_action());
    let job = |action| match action {
        Action::Handle(job, _) => Some(job),
        _ => None,
    };
    actions.filter_map(job).collect()
}

fn refused() -> Outcome {
    Outcome::HandlerFailed("refused".into())
}

#[test]
fn a_record_that_fails_while_a_later_one_succeeds_backs_off_and_ends_the_call() {
    let options = options().max_attempts(5).retry_backoff_max(500 * MS);
    let mut scheduler = Scheduler::new(options.order(Order::None));
    scheduler.on_record(record(0, 7), 1);
    scheduler.on_record(record(0, 8), 1);
    let mut now = Instant::now();
    assert_eq!(started(&mut scheduler), [0, 1]);
    for delay in [100, 200, 400, 500] {
        scheduler.on_task_end(now, 0, refused());
        scheduler.on_task_end(now, 1, Outcome::Handled);
        scheduler.tick(now + (delay - 1) * MS);
        assert!(started(&mut scheduler).is_empty());
        now += delay * MS;
        assert_eq!(scheduler.next_wake(), Some(now));
        scheduler.tick(now);
        assert_eq!(started(&mut scheduler), [0]);
    }
    scheduler.on_task_end(now, 0, Outcome::HandlerFailed("last".into()));
    assert!(started(&mut scheduler).is_empty());
    let error = scheduler.result().unwrap().clone().unwrap_err();
    assert_eq!(
        error.to_string(),
        "the handler failed at offset 7 of t/0, in attempt 5: last"
    );
}

/// Fails every attempt for an hour, and returns their number.
fn fail_for_an_hour(scheduler: &mut Scheduler, now: &mut Instant) -> usize {
    let (end, mut attempts) = (*now + Duration::from_hours(1), 0);
    while *now < end {
        scheduler.tick(*now);
        for job in started(scheduler) {
            attempts += 1;
            scheduler.on_task_end(*now, job, refused());
        }
        *now += 100 * MS;
    }
    attempts
}

#[test]
fn outages_fail_no_record_and_are_probed_gently() {
    let options = options().order(Order::None).buffer_bytes(64 << 20);
    let (mut scheduler, mut now) = (Scheduler::new(options), Instant::now());
    (0..50).for_each(|offset| scheduler.on_record(record(0, offset), 1));
    for _ in 0..3 {
        let attempts = fail_for_an_hour(&mut scheduler, &mut now);
        assert!((360..480).contains(&attempts), "{attempts}");
        assert!(!scheduler.is_stopping());
        // The dependency returns for one record.
        now = scheduler.next_wake().unwrap();
        scheduler.tick(now);
        let [probe] = started(&mut scheduler)[..] else {
            panic!("not one probe");
        };
        scheduler.on_task_end(now, probe, Outcome::Handled);
    }
    scheduler.tick(now + 10_000 * MS);
    assert_eq!(started(&mut scheduler).len(), 47);
}

#[test]
fn a_success_from_before_an_outage_is_no_evidence() {
    let (mut scheduler, mut now) = (Scheduler::new(options().order(Order::None)), Instant::now());
    (0..3).for_each(|offset| scheduler.on_record(record(0, offset), 1));
    assert_eq!(started(&mut scheduler), [0, 1, 2]);
    for (job, outcome) in [(0, refused()), (2, refused()), (1, Outcome::Handled)] {
        scheduler.on_task_end(now, job, outcome);
    }
    fail_for_an_hour(&mut scheduler, &mut now);
    assert!(!scheduler.is_stopping());
}

#[test]
fn a_slow_failure_counts_only_if_many_later_records_have_succeeded() {
    for (records, is_poison) in [(3, false), (10, true)] {
        let (mut scheduler, mut now) =
            (Scheduler::new(options().order(Order::None)), Instant::now());
        (0..records).for_each(|offset| scheduler.on_record(record(0, offset), 1));
        for job in started(&mut scheduler).into_iter().skip(1) {
            scheduler.on_task_end(now, job, Outcome::Handled);
        }
        scheduler.on_task_end(now, 0, refused());
        fail_for_an_hour(&mut scheduler, &mut now);
        assert_eq!(scheduler.is_stopping(), is_poison);
    }
}

#[test]
fn the_probes_get_past_a_long_run_of_poison_records() {
    let options = options().order(Order::None).buffer_bytes(64 << 20);
    let (mut scheduler, began, mut offset) = (Scheduler::new(options), Instant::now(), 0);
    let mut now = began;
    while offset < 1_500 {
        now = scheduler
            .next_wake()
            .filter(|_| !scheduler.wants_record())
            .unwrap_or(now);
        scheduler.tick(now);
        if scheduler.wants_record() {
            scheduler.on_record(record(0, offset), 1);
            offset += 1;
        }
        for job in started(&mut scheduler) {
            scheduler.on_task_end(now, job, refused());
        }
    }
    assert!(now - began < Duration::from_mins(1), "{:?}", now - began);
}

#[test]
fn a_redriven_record_waits_for_its_key_and_limits_no_commit() {
    let mut scheduler = Scheduler::new(options().order(Order::Partition));
    scheduler.on_record(record(0, 50), 1);
    assert!(scheduler.on_redriven(record(0, 3)));
    assert_eq!(started(&mut scheduler), [0]);
    for job in [0, 1] {
        scheduler.on_task_end(Instant::now(), job, Outcome::Handled);
        let actions = Vec::from_iter(std::iter::from_fn(|| scheduler.next_action()));
        std::assert_matches!(
            (job, &actions[..]),
            (0, [Action::LimitCommits(_, None), Action::Handle(1, _)])
                | (1, [Action::RedriveFinished(_, 3)])
        );
    }
}

#[test]
fn reading_stops_while_many_records_wait_for_a_retry() {
    let mut scheduler = Scheduler::new(options().order(Order::None).buffer_bytes(64 << 20));
    let mut offset = 0;
    while scheduler.wants_record() {
        scheduler.on_record(record(0, offset), 1);
        offset += 1;
        for job in started(&mut scheduler) {
            scheduler.on_task_end(Instant::now(), job, Outcome::HandlerFailed("down".into()));
        }
    }
    assert_eq!(offset, RETRIES_MAX as i64);
}

#[test]
fn a_reset_position_lowers_the_commit_limit() {
    let mut scheduler = Scheduler::new(options());
    scheduler.on_record(record(0, 50), 1);
    assert_eq!(started(&mut scheduler), [0]);
    scheduler.on_record(record(0, 3), 1);
    let actions = Vec::from_iter(std::iter::from_fn(|| scheduler.next_action()));
    assert!(matches!(
        actions[..],
        [
            Action::Cancel(0),
            Action::Released(_),
            Action::LimitCommits(_, Some(3)),
            Action::Handle(1, _)
        ]
    ));
}
