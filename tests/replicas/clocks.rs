//! Simulates wall clocks that jump by seconds to decades, drift, or reset to 1970, and may never be
//! corrected. Uses the real clock comparison and time-based retention.
//!
//! ```text
//! SIM_SEEDS=10000 cargo test --release -p timberline-tests --test replicas -- --nocapture clocks::seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test replicas -- --nocapture clocks::seeds   # traced
//! ```
//!
//! A history lasts days, or weeks with default retention: a week for records and offsets, a day for
//! producers (`expiry`). A majority of clocks is always correct; a single broker's is correct at or
//! soon after startup.
//!
//! **Checked.** No record is deleted early in true time. Timestamps are correct when a majority
//! agrees. All expired records are eventually deleted.

mod expiry;

use std::path::Path;
use std::sync::Arc;

use harness::rng::Rng;
use timberline_base::clock::comparison::{Bug, Change, Comparison, ages_before};
use timberline_record::{BatchBuilder, Codec, ProducerStamp, TimestampType};
use timberline_state::groups::core::api::Now;
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    HardState, JOURNAL_BYTES_MIN, LogConfig, RaftLog, ReplicaId, ReplicaSpec, Store, StoreOptions,
};
use uuid::Uuid;

use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::lifecycle::settle;
use expiry::ExpiryChecker;

/// The default numbers of seeds, for runs that simulate days and weeks.
const SEEDS: u64 = 60;
const SEEDS_OF_WEEKS: u64 = 8;
/// The number of seeds within which an injected bug must be detected.
const INJECTED_BUG_SEEDS: u64 = 60;

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;
/// The true time at the start of a run.
const EPOCH: i64 = 56 * YEAR;

/// A run's duration and retention settings. Clocks within a minute of each other are considered to
/// agree.
#[derive(Debug)]
struct Calendar {
    /// Interval between clock checks.
    step: i64,
    /// Duration of the fault phase.
    faults: i64,
    /// The approximate interval between faults.
    fault_every: i64,
    log: fn() -> LogConfig,
    /// Record retention time.
    retention: i64,
    /// Duration of the fault-free phase. It is long enough for all earlier data to expire and for
    /// restarted brokers to trust their computed data ages.
    calm: i64,
    /// Whether producer and group expiry are checked too.
    checks_expiry: bool,
}

const DAYS: Calendar = Calendar {
    step: 10 * SECOND,
    faults: 3 * DAY,
    fault_every: 2 * HOUR,
    log: || LogConfig {
        segment_ms: HOUR as u64,
        retention_ms: Some(4 * HOUR as u64),
        ..LogConfig::default()
    },
    retention: 4 * HOUR,
    calm: 8 * HOUR,
    checks_expiry: false,
};
/// A segment is closed after a week and deleted after another week.
const WEEKS: Calendar = Calendar {
    step: MINUTE,
    faults: 10 * DAY,
    fault_every: 12 * HOUR,
    log: LogConfig::default,
    retention: 7 * DAY,
    calm: 15 * DAY,
    checks_expiry: true,
};

/// The maximum error of a record's timestamp when a majority of clocks agree.
const NEAR: i64 = 65 * SECOND;

#[derive(Clone, Copy, Debug, Default)]
struct Stats {
    jumps: u64,
    restarts: u64,
    /// Number of clock jumps that a broker eventually accepted.
    followed: u64,
    records: u64,
    deleted: u64,
    /// Number of producers and groups that expired on time.
    expired: u64,
}

struct Running {
    store: Store,
    log: Arc<RaftLog>,
    clocks: Comparison,
    /// The origin of the broker's monotonic clock.
    since: i64,
}

struct Broker {
    disk: FaultDisk,
    running: Option<Running>,
    /// The error of the broker's wall clock.
    skew: i64,
    /// When the clock is corrected.
    right_at: Option<i64>,
    /// How fast the broker's clocks run ahead, in parts per million.
    drift_ppm: i64,
    /// The broker is isolated until this time.
    alone_until: i64,
    /// The true write time of each record, by offset.
    written: Vec<i64>,
    expiry: ExpiryChecker,
}

struct History {
    calendar: &'static Calendar,
    rng: Rng,
    now: i64,
    brokers: Vec<Broker>,
    injected_bug: Option<Bug>,
    stats: Stats,
    verbose: bool,
}

fn spec() -> ReplicaSpec {
    ReplicaSpec {
        replica: ReplicaId(7),
        topic: Uuid::from_u128(7),
        partition: 0,
    }
}

impl Broker {
    fn steady(&self, now: i64) -> i64 {
        let since = self.running.as_ref().map_or(now, |running| running.since);
        (now - since) + (now - since) * self.drift_ppm / 1_000_000
    }

    fn wall(&self, now: i64) -> i64 {
        EPOCH + now + self.skew + now * self.drift_ppm / 1_000_000
    }

    fn is_right(&self) -> bool {
        self.skew == 0
    }

    /// The broker's view of the time.
    fn time(&self, now: i64) -> Now {
        let steady = self.steady(now);
        let clocks = self.running.as_ref().map(|running| &running.clocks);
        Now {
            mono_ms: steady as u64,
            wall_ms: steady + clocks.map_or(0, |clocks| clocks.offset_ms()),
            ages: clocks.map(|clocks| clocks.ages(steady)).unwrap_or_default(),
        }
    }
}

impl History {
    fn new(
        calendar: &'static Calendar,
        seed: u64,
        injected_bug: Option<Bug>,
        verbose: bool,
    ) -> History {
        let mut rng = Rng::new(seed);
        let count = rng.pick(&[1, 3, 3, 5]);
        let brokers = (0..count).map(|at| Broker {
            disk: FaultDisk::new(seed.wrapping_mul(41) + at),
            running: None,
            skew: 0,
            right_at: None,
            drift_ppm: rng.below(61) as i64 - 30,
            alone_until: 0,
            written: Vec::new(),
            expiry: ExpiryChecker::default(),
        });
        History {
            calendar,
            brokers: brokers.collect(),
            rng,
            now: 0,
            injected_bug,
            stats: Stats::default(),
            verbose,
        }
    }

    fn note(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            let hours = self.now as f64 / HOUR as f64;
            eprintln!("{hours:7.2} h  {}", message());
        }
    }

    fn run(&mut self) -> Check {
        let Calendar {
            step,
            faults,
            fault_every,
            calm,
            ..
        } = *self.calendar;
        for at in 0..self.brokers.len() {
            self.start(at)?;
        }
        let mut is_calm = false;
        while self.now < faults + calm {
            self.now += step;
            if self.now < faults && self.rng.below(fault_every as u64) < step as u64 {
                self.fault()?;
            }
            if self.now >= faults && !is_calm {
                is_calm = true;
                for broker in &mut self.brokers {
                    (broker.skew, broker.right_at, broker.alone_until) = (0, None, 0);
                }
            }
            for at in 0..self.brokers.len() {
                self.step(at)?;
            }
        }
        for (at, broker) in self.brokers.iter_mut().enumerate() {
            let left = broker
                .running
                .as_ref()
                .map_or(0, |r| r.log.segments().log_start());
            let old = broker
                .written
                .iter()
                .filter(|at| **at < faults - HOUR)
                .count();
            ensure!(
                left >= old as i64,
                "b{at}: {old} records are too old and the log begins at {left}"
            );
            let time = broker.time(self.now);
            if let (true, Some(running)) = (self.calendar.checks_expiry, &broker.running) {
                let expired = broker.expiry.check_expired(faults, &running.log, time);
                self.stats.expired += expired.map_err(|reason| format!("b{at}: {reason}"))?;
            }
        }
        Ok(())
    }

    fn fault(&mut self) -> Check {
        let at = self.rng.below(self.brokers.len() as u64) as usize;
        match self.rng.below(4) {
            0 => self.restart(at),
            1 => {
                self.brokers[at].alone_until =
                    self.now + self.rng.pick(&[MINUTE, 20 * MINUTE, 3 * HOUR]);
                Ok(())
            }
            _ => {
                if self.brokers.len() > 1 || self.brokers[at].steady(self.now) > HOUR {
                    self.jump(at);
                }
                Ok(())
            }
        }
    }

    /// A clock may jump if a majority of the clocks stay correct, or if it is the only clock.
    fn may_jump(&self, at: usize) -> bool {
        let others = self.brokers.iter().enumerate().filter(|(of, _)| *of != at);
        let right = others.filter(|(_, broker)| broker.is_right()).count();
        self.brokers.len() == 1 || right * 2 > self.brokers.len()
    }

    fn jump(&mut self, at: usize) {
        if !self.may_jump(at) {
            return;
        }
        let off = self.rng.pick(&[
            -EPOCH,
            -30 * DAY,
            -2 * HOUR,
            -20 * SECOND,
            20 * SECOND,
            2 * HOUR,
            30 * DAY,
            20 * YEAR,
        ]);
        let lasts = self
            .rng
            .pick(&[MINUTE, 10 * MINUTE, 5 * HOUR, self.calendar.faults]);
        self.stats.jumps += 1;
        let broker = &mut self.brokers[at];
        (broker.skew, broker.right_at) = (off, Some(self.now + lasts));
        self.note(|| {
            format!(
                "b{at}: its clock is {} s off, for {} s",
                off / SECOND,
                lasts / SECOND
            )
        });
    }

    /// Whether a broker uses the correct time.
    fn is_right(&self, at: usize) -> bool {
        let broker = &self.brokers[at];
        let steady = broker.steady(self.now);
        let offset = broker.running.as_ref().map(|r| r.clocks.offset_ms());
        offset.is_some_and(|offset| (steady + offset - EPOCH - self.now).abs() <= NEAR)
    }

    fn restart(&mut self, at: usize) -> Check {
        if self.brokers.len() == 1 && !(self.brokers[at].is_right() && self.is_right(at)) {
            // A clock change while a broker is down is indistinguishable from downtime.
            return Ok(());
        }
        self.stats.restarts += 1;
        let down = self.rng.pick(&[0, 0, MINUTE]);
        if let Some(running) = self.brokers[at].running.take() {
            self.brokers[at].disk.crash_after(0);
            drop(running);
        }
        self.brokers[at].disk.kill();
        self.now += down;
        if self.rng.chance(50) {
            self.jump(at);
        }
        if self.brokers.len() == 1 {
            let broker = &mut self.brokers[at];
            let soon = self.now + 30 * MINUTE;
            broker.right_at = broker.right_at.map(|at| at.min(soon));
        }
        self.note(|| format!("b{at} starts again"));
        self.start(at)
    }

    fn start(&mut self, at: usize) -> Check {
        let (now, injected_bug, log_config) = (self.now, self.injected_bug, self.calendar.log);
        let broker = &mut self.brokers[at];
        let disk = Arc::new(broker.disk.clone()) as Arc<dyn Disk>;
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            directory_id: Some(Uuid::from_u128(1 + at as u128)),
            ..StoreOptions::default()
        };
        let opened = Store::open(disk, Path::new(DIR), options);
        let opened = opened.map_err(|error| format!("b{at}: recovery: {error}"))?;
        let before = ages_before(&opened.store, &opened.logs);
        let log = match opened.logs.into_iter().next() {
            Some(log) => log,
            None => {
                let made = opened.store.create_replica(spec(), log_config());
                made.map_err(|error| format!("b{at}: {error}"))?
            }
        };
        log.set_config(log_config());
        log.commit_to(log.last_index());
        broker
            .written
            .truncate(log.segments().end_offset() as usize);
        let own = broker.wall(now);
        broker.running = Some(Running {
            store: opened.store,
            log,
            clocks: match injected_bug {
                Some(bug) => Comparison::with_injected_bug(0, own, before, bug),
                None => Comparison::new(0, own, before),
            },
            since: now,
        });
        let time = broker.time(now);
        if let (true, Some(running)) = (self.calendar.checks_expiry, &broker.running) {
            broker.expiry.start(&running.log, time);
        }
        Ok(())
    }

    /// Compares clocks and performs the leader's work.
    fn step(&mut self, at: usize) -> Check {
        let now = self.now;
        if self.brokers[at].right_at.is_some_and(|then| then <= now) {
            (self.brokers[at].skew, self.brokers[at].right_at) = (0, None);
            self.note(|| format!("b{at}: its clock is set right"));
        }
        let is_alone = |broker: &Broker| broker.alone_until > now;
        let mut samples = Vec::new();
        if !is_alone(&self.brokers[at]) {
            for other in 0..self.brokers.len() {
                if other != at && !is_alone(&self.brokers[other]) && self.rng.chance(90) {
                    samples.push((other, self.brokers[other].wall(now), self.rng.below(400)));
                }
            }
        }
        let count = self.brokers.len();
        let leads = (samples.len() + 1) * 2 > count;
        let (steady, own) = (self.brokers[at].steady(now), self.brokers[at].wall(now));
        let Some(running) = &mut self.brokers[at].running else {
            return Ok(());
        };
        for (other, wall, elapsed) in samples {
            let elapsed = elapsed as i64;
            running
                .clocks
                .record_peer_time(other as i32, wall, steady - elapsed, steady);
        }
        let change = running.clocks.update(steady, own, count);
        let ages = running.clocks.ages(steady);
        running.store.save_ages(ages);
        running.store.write_ages();
        if let Change::Jumped(by) = change {
            self.stats.followed += 1;
            self.note(|| format!("b{at} follows a jump of {} s", by / SECOND));
        }
        // A broker can lead only while it is connected to a majority.
        if leads && self.rng.chance(3) {
            self.write(at)?;
        }
        if leads && self.rng.chance(10) {
            self.retain(at)?;
        }
        Ok(())
    }

    fn write(&mut self, at: usize) -> Check {
        let (now, of) = (self.now, self.brokers.len());
        let steady = self.brokers[at].steady(now);
        let broker = &mut self.brokers[at];
        let Some(running) = &broker.running else {
            return Ok(());
        };
        let last = running.log.last_append_time_ms();
        let agreed = steady + running.clocks.offset_ms();
        let stamp = running.clocks.append_time_ms(steady, agreed, last);
        if of > 1 && running.clocks.has_majority() {
            let off = stamp - (EPOCH + now);
            ensure!(
                off.abs() <= NEAR,
                "b{at}: a record is stamped {off} ms off the right time"
            );
        }
        // Some producers let the broker set the timestamp.
        let time = match of > 1 && self.rng.chance(50) {
            true => EPOCH + now,
            false => stamp,
        };
        let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
        let appended = builder.append(time, None, Some(b"a record"), &[]);
        appended.map_err(|error| error.to_string())?;
        // Each batch has a different producer.
        let stamp_of = |id| ProducerStamp {
            id,
            epoch: 0,
            base_sequence: 0,
        };
        let producer = self.calendar.checks_expiry.then(|| stamp_of(now));
        let batch = builder.build(producer);
        let batch = batch.map_err(|error| error.to_string())?;
        let appended = running.log.append_batch(1, &batch, stamp);
        appended.map_err(|error| format!("b{at}: {error}"))?;
        let offset = broker.written.len() as i64;
        broker.written.push(now);
        self.stats.records += 1;
        commit(&running.log);
        settle(&running.store)?;
        let time = broker.time(now);
        match self.calendar.checks_expiry {
            true => broker.expiry.write(now, batch.header(), offset, time),
            false => Ok(()),
        }
    }

    fn retain(&mut self, at: usize) -> Check {
        let (now, retention) = (self.now, self.calendar.retention);
        let steady = self.brokers[at].steady(now);
        let broker = &mut self.brokers[at];
        let time = broker.time(now);
        let checks_expiry = self.calendar.checks_expiry && self.rng.chance(10);
        if let (true, Some(running)) = (checks_expiry, &broker.running) {
            let known = broker.expiry.check_expiry(now, &running.log, time);
            known.map_err(|reason| format!("b{at}: {reason}"))?;
        }
        let Some(running) = &broker.running else {
            return Ok(());
        };
        let ages = running.clocks.ages(steady);
        let (store, log) = (&running.store, &running.log);
        log.maybe_roll(&ages).map_err(|error| error.to_string())?;
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).map_err(|error| error.to_string())?;
        }
        store.read_next_age();
        let Some(target) = log.retention_target(&ages) else {
            return Ok(());
        };
        let deleted = &broker.written[log.segments().log_start() as usize..target as usize];
        if let Some(young) = deleted
            .iter()
            .find(|written| now - **written < retention - 2 * NEAR)
        {
            return Err(format!(
                "b{at}: a record goes that is {} s old, of {} s",
                (now - young) / SECOND,
                retention / SECOND
            ));
        }
        self.stats.deleted += deleted.len() as u64;
        let stamp = log.last_append_time_ms();
        let appended = log.append_log_start(1, target, stamp);
        appended.map_err(|error| format!("b{at}: {error}"))?;
        commit(log);
        settle(store)
    }
}

fn commit(log: &Arc<RaftLog>) {
    let last = log.last_index();
    log.set_hard_state(HardState {
        term: 1,
        vote: 0,
        commit: last,
    });
    log.commit_to(last);
}

fn run(
    calendar: &'static Calendar,
    seed: u64,
    injected_bug: Option<Bug>,
    verbose: bool,
) -> (Stats, Option<String>) {
    let mut history = History::new(calendar, seed, injected_bug, verbose);
    let failure = history.run().err();
    (history.stats, failure)
}

/// Runs simulations of one kind, and returns the counts of expected events.
fn run_all(calendar: &'static Calendar, seeds: u64) -> Stats {
    if let Some(seed) = crate::env("SIM_SEED") {
        let (stats, failure) = run(calendar, seed, None, true);
        eprintln!("{stats:?}");
        assert_eq!(failure, None, "seed {seed}");
        return stats;
    }
    let from = crate::env("SIM_FROM").unwrap_or(0);
    let until = from + crate::env("SIM_SEEDS").unwrap_or(seeds);
    let (mut all, mut failures) = (Stats::default(), Vec::new());
    for seed in from..until {
        let (stats, failure) = run(calendar, seed, None, false);
        all.jumps += stats.jumps;
        all.restarts += stats.restarts;
        all.followed += stats.followed;
        all.records += stats.records;
        all.deleted += stats.deleted;
        all.expired += stats.expired;
        failures.extend(failure.map(|reason| (seed, reason)));
    }
    eprintln!("{} histories: {all:?}", until - from);
    assert!(failures.is_empty(), "{failures:?}");
    let met = [
        all.jumps,
        all.restarts,
        all.followed,
        all.records,
        all.deleted,
    ];
    assert!(
        met.iter().all(|met| *met > 0) || until - from < seeds,
        "hollow: {all:?}"
    );
    all
}

#[test]
fn seeds() {
    run_all(&DAYS, SEEDS);
}

/// Uses default retention: a week for records and offsets, a day for producers.
#[test]
fn weeks() {
    assert!(run_all(&WEEKS, SEEDS_OF_WEEKS).expired > 0);
}

#[test]
fn injected_bugs_are_detected() {
    for bug in [Bug::AgeByOwnClock, Bug::ForgetAges] {
        for (calendar, name) in [(&DAYS, "days"), (&WEEKS, "weeks")] {
            let failed = |seed| Some((seed, run(calendar, seed, Some(bug), false).1?));
            let found = (0..INJECTED_BUG_SEEDS).find_map(failed);
            let (seed, failure) = found.unwrap_or_else(|| panic!("{bug:?} is missed in {name}"));
            eprintln!("  {bug:?} in {name}: seed {seed}: {failure:.160}");
        }
    }
}
