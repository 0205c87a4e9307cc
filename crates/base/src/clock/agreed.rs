//! Computes the cluster time. This module is pure: all clock readings are passed in.
//!
//! A clock is represented by its *offset*: its wall time minus this broker's monotonic (steady)
//! clock, which includes suspends. The offset is constant until the wall clock is set.
//!
//! - The cluster time is the median of the brokers' clocks once a majority of them are close to
//!   that median. Until then the local clock is used. If the majority is lost later, time advances
//!   with the monotonic clock.
//! - Small differences are corrected gradually. A clock jump is adopted after it has lasted several
//!   minutes.
//! - A clock jump never increases the age of stored data: ages are counted from the jump. At
//!   startup a jump cannot be distinguished from downtime, so the newest time in the logs is
//!   trusted for an hour.
//!
//! One host's wrong clock could otherwise make retention delete everything. Limiting deletions
//! would slow the right ones too, and the kernel's flag for a synchronized clock is often missing
//! in containers and virtual machines.

use timberline_storage::Ages;

/// A wall clock within this many ms of the cluster time is used unchanged.
pub(crate) const NEAR_MS: i64 = 500;
/// A clock difference of more than this many ms counts as a clock jump.
pub(crate) const JUMP_MS: i64 = 60_000;
/// Gradual correction is limited to the elapsed time divided by this value.
const CORRECTION_DIVISOR: i64 = 10;
/// The cluster time follows a clock jump once the jump has lasted this many ms.
const FOLLOW_AFTER_MS: i64 = 5 * 60_000;
/// Delay after startup, in ms, before the broker's downtime counts toward the age of stored data.
const STARTUP_GRACE_MS: i64 = 3_600_000;
/// Without peers, the local clock overrides log timestamps after this many ms without a jump.
const STANDALONE_TRUST_MS: i64 = 24 * 3_600_000;

/// One set of clock readings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReadings<'a> {
    /// The monotonic clock, in milliseconds.
    pub steady_ms: i64,
    /// This broker's wall clock.
    pub(crate) own_ms: i64,
    /// Recently reported wall clock offsets of other brokers.
    pub(crate) others_ms: &'a [i64],
    /// The number of participating brokers, including this one.
    pub brokers: usize,
}

/// The effect of new clock readings on the cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing to report.
    None,
    /// The clocks jumped ahead by this many ms. The jump is not adopted yet.
    JumpPending(i64),
    /// The cluster time jumped ahead by this many ms.
    Jumped(i64),
}

/// One broker's view of the agreed time.
#[derive(Debug)]
pub(crate) struct AgreedTime {
    offset_ms: i64,
    /// Whether a majority of the brokers has agreed on the time.
    has_majority: bool,
    /// Whether that majority may be one of only a part of the cluster.
    is_provisional: bool,
    /// Whether a majority that includes other brokers has agreed on the time.
    compared: bool,
    /// The offset of the last median that had a majority.
    median_ms: Option<i64>,
    updated_ms: i64,
    /// The offset of a pending jump, and when it was first seen.
    jump: Option<(i64, i64)>,
    jumped_ms: i64,
    /// A monotonic deadline, and the lower clock offset that is used to compute the age of stored
    /// data until that deadline.
    start: Option<(i64, i64)>,
    /// The clock offset for computing the age of stored data, unless `start` applies.
    ages_ms: i64,
    /// See [`Ages::since_ms`].
    since_ms: i64,
    skew_ms: i64,
}

impl AgreedTime {
    /// Initializes the time from the local clock and from the reference time that was used for data
    /// ages before the restart.
    pub(super) fn new(steady_ms: i64, own_ms: i64, before: Option<Ages>) -> AgreedTime {
        let offset_ms = own_ms - steady_ms;
        AgreedTime {
            offset_ms,
            has_majority: false,
            is_provisional: false,
            compared: false,
            median_ms: None,
            updated_ms: steady_ms,
            jump: None,
            jumped_ms: steady_ms,
            start: before.map(|before| (steady_ms + STARTUP_GRACE_MS, before.now_ms - steady_ms)),
            ages_ms: offset_ms,
            // A time in the future came from a wrong clock.
            since_ms: before.map_or(i64::MIN, |before| before.since_ms.min(own_ms)),
            skew_ms: 0,
        }
    }

    /// The agreed time minus the monotonic clock.
    pub(crate) fn offset_ms(&self) -> i64 {
        self.offset_ms
    }

    /// Whether a majority of the brokers has agreed on the time.
    pub(crate) fn has_majority(&self) -> bool {
        self.has_majority && !self.is_provisional
    }

    /// Notes that the last readings may have understated the number of brokers. Their time is used
    /// until the next majority replaces it, but does not count as agreed.
    pub(crate) fn mark_provisional(&mut self) {
        self.is_provisional = self.has_majority;
    }

    /// How far the cluster time has yet to move to the last median of a majority.
    pub(crate) fn pending_change_ms(&self) -> i64 {
        self.median_ms
            .map_or(0, |median_ms| median_ms - self.offset_ms)
    }

    /// How far the local clock is ahead of the cluster time. If the brokers do not agree, the
    /// comparison is with the clock that differs most.
    pub(crate) fn skew_ms(&self) -> i64 {
        self.skew_ms
    }

    /// The reference time for computing the age of stored data.
    pub(super) fn ages(&self, steady_ms: i64) -> Ages {
        let start = self.start.filter(|(until, _)| steady_ms < *until);
        let offset_ms = start.map_or(self.ages_ms, |(_, known)| known.min(self.ages_ms));
        Ages {
            now_ms: steady_ms + offset_ms,
            since_ms: self.since_ms,
        }
    }

    /// Whether the agreed time takes precedence over later timestamps in a log.
    pub(crate) fn is_authoritative(&self, steady_ms: i64) -> bool {
        self.compared || steady_ms - self.jumped_ms >= STANDALONE_TRUST_MS
    }

    /// Applies new clock readings.
    pub(super) fn update(&mut self, readings: &ClockReadings<'_>) -> Change {
        let elapsed_ms = (readings.steady_ms - self.updated_ms).max(0);
        self.updated_ms = readings.steady_ms;
        let own_ms = readings.own_ms - readings.steady_ms;
        let mut offsets = readings.others_ms.to_vec();
        offsets.push(own_ms);
        offsets.sort_unstable();
        let agreed = majority(&offsets, readings.brokers);
        let first = agreed.is_some() && !self.has_majority();
        let first_compared = agreed.is_some() && offsets.len() > 1 && !self.compared;
        let change = match agreed {
            Some(agreed_ms) if first || first_compared => {
                self.jump_to(agreed_ms, readings.steady_ms)
            }
            Some(agreed_ms) => self.follow(agreed_ms, readings.steady_ms, elapsed_ms),
            None if self.has_majority => Change::None,
            None => self.follow(own_ms, readings.steady_ms, elapsed_ms),
        };
        self.has_majority |= agreed.is_some();
        self.is_provisional &= agreed.is_none();
        self.median_ms = agreed.or(self.median_ms);
        self.compared |= first_compared;
        // While the clocks disagree, use the earliest.
        let ages_ms = match self.has_majority {
            true => self.offset_ms,
            false => self.offset_ms.min(offsets[0]),
        };
        // Records written so far keep their timestamps, even if the first majority corrects a wrong
        // time.
        if (ages_ms - self.ages_ms).abs() > JUMP_MS {
            self.since_ms = readings.steady_ms + ages_ms;
            // No downtime counts any more, and a saved time before `since_ms` would stop all ageing.
            self.start = None;
        }
        self.ages_ms = ages_ms;
        self.skew_ms = match self.has_majority {
            true => own_ms - self.offset_ms,
            false => {
                let off = offsets.iter().map(|other| own_ms - other);
                off.max_by_key(|off| off.abs()).unwrap_or(0)
            }
        };
        change
    }

    fn follow(&mut self, reported_ms: i64, steady_ms: i64, elapsed_ms: i64) -> Change {
        let off_ms = reported_ms - self.offset_ms;
        if off_ms.abs() <= JUMP_MS {
            self.jump = None;
            let max_step_ms = elapsed_ms / CORRECTION_DIVISOR;
            self.offset_ms += match off_ms.abs() <= NEAR_MS {
                true => off_ms,
                false => off_ms.clamp(-max_step_ms, max_step_ms),
            };
            return Change::None;
        }
        match self.jump {
            Some((to_ms, since_ms)) if (to_ms - reported_ms).abs() <= JUMP_MS => {
                match steady_ms - since_ms >= FOLLOW_AFTER_MS {
                    true => self.jump_to(reported_ms, steady_ms),
                    false => Change::None,
                }
            }
            _ => {
                self.jump = Some((reported_ms, steady_ms));
                Change::JumpPending(off_ms)
            }
        }
    }

    fn jump_to(&mut self, reported_ms: i64, steady_ms: i64) -> Change {
        let off_ms = reported_ms - self.offset_ms;
        self.jump = None;
        self.offset_ms = reported_ms;
        if off_ms.abs() <= JUMP_MS {
            return Change::None;
        }
        self.jumped_ms = steady_ms;
        Change::Jumped(off_ms)
    }
}

/// The median of the sorted offsets, if a majority of brokers is close to it.
fn majority(reported_ms: &[i64], brokers: usize) -> Option<i64> {
    let middle = reported_ms[(reported_ms.len() - 1) / 2];
    let near = reported_ms
        .iter()
        .filter(|offsets| (*offsets - middle).abs() <= JUMP_MS);
    (near.count() * 2 > brokers.max(reported_ms.len())).then_some(middle)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000;
    const MINUTE: i64 = 60 * SECOND;
    const HOUR: i64 = 60 * MINUTE;
    const DAY: i64 = 24 * HOUR;
    const YEAR: i64 = 365 * DAY;
    /// The correct wall-clock time when the monotonic clock is zero.
    const ORIGIN_MS: i64 = 56 * YEAR;

    /// A simulated broker that updates its time every second. The true time is `ORIGIN_MS` plus the
    /// monotonic clock.
    struct World {
        agreed: AgreedTime,
        steady_ms: i64,
        brokers: usize,
        /// The errors of the local clock and of the peers' clocks.
        own: i64,
        others: Vec<i64>,
        changes: Vec<Change>,
    }

    impl World {
        fn new(own: i64, brokers: usize, known: Option<i64>) -> World {
            let before = known.map(|known| Ages::at(ORIGIN_MS + known));
            World {
                agreed: AgreedTime::new(0, ORIGIN_MS + own, before),
                steady_ms: 0,
                brokers,
                own,
                others: Vec::new(),
                changes: Vec::new(),
            }
        }

        fn run(&mut self, for_ms: i64) {
            let until = self.steady_ms + for_ms;
            while self.steady_ms < until {
                self.steady_ms += SECOND;
                let others: Vec<i64> = self.others.iter().map(|off| ORIGIN_MS + off).collect();
                let change = self.agreed.update(&ClockReadings {
                    steady_ms: self.steady_ms,
                    own_ms: ORIGIN_MS + self.steady_ms + self.own,
                    others_ms: &others,
                    brokers: self.brokers,
                });
                if change != Change::None {
                    self.changes.push(change);
                }
            }
        }

        /// The error of the agreed time.
        fn error_ms(&self) -> i64 {
            self.agreed.offset_ms() - ORIGIN_MS
        }

        /// Whether a record with the timestamp `stamped`, relative to `ORIGIN_MS`, has expired.
        fn is_expired(&self, stamped: i64, retention_ms: i64) -> bool {
            let ages = self.agreed.ages(self.steady_ms);
            ages.is_over(ORIGIN_MS + stamped, retention_ms as u64)
        }
    }

    #[test]
    fn a_majority_of_the_seeds_yields_to_that_of_the_cluster() {
        let mut world = World::new(HOUR, 3, None);
        world.others = vec![HOUR, 0];
        world.run(SECOND);
        world.agreed.mark_provisional();
        world.brokers = 5;
        world.run(10 * MINUTE);
        assert_eq!(
            (world.agreed.has_majority(), world.error_ms()),
            (false, HOUR)
        );
        world.others.extend([0, 0]);
        world.run(SECOND);
        assert_eq!((world.agreed.has_majority(), world.error_ms()), (true, 0));
    }

    #[test]
    fn a_brief_jump_is_ignored_and_does_not_age_data() {
        for jump in [-30 * YEAR, -30 * DAY, 30 * DAY, 30 * YEAR] {
            let mut world = World::new(0, 1, None);
            world.run(HOUR);
            world.own = jump;
            world.run(FOLLOW_AFTER_MS);
            assert_eq!(world.error_ms(), 0);
            assert!(!world.is_expired(0, 2 * HOUR));
            assert!(world.is_expired(0, HOUR), "ages go on meanwhile");
            world.own = 0;
            world.run(DAY);
            assert_eq!(world.changes, [Change::JumpPending(jump)]);
            assert_eq!(world.error_ms(), 0);
        }
    }

    #[test]
    fn a_lasting_jump_is_adopted_and_ages_count_from_it() {
        for jump in [-30 * YEAR, 30 * YEAR] {
            let mut world = World::new(0, 1, None);
            world.run(HOUR);
            world.own = jump;
            world.run(FOLLOW_AFTER_MS + SECOND);
            assert_eq!(world.error_ms(), jump);
            let followed = world.steady_ms;
            world.run(2 * HOUR);
            assert!(!world.is_expired(0, 2 * HOUR), "written before the jump");
            world.run(SECOND);
            // A record with a future timestamp ages from when it was first seen; see the log's
            // tests.
            assert!(jump < 0 || world.is_expired(0, 2 * HOUR));
            assert!(world.is_expired(followed + jump, 2 * HOUR));
            assert_eq!(
                world.changes,
                [Change::JumpPending(jump), Change::Jumped(jump)]
            );
        }
    }

    #[test]
    fn small_differences_are_corrected_gradually() {
        let mut world = World::new(0, 1, None);
        world.run(MINUTE);
        world.own = 10 * SECOND;
        world.run(10 * SECOND);
        assert_eq!(world.error_ms(), SECOND);
        world.run(2 * MINUTE);
        assert_eq!(world.error_ms(), 10 * SECOND);
        assert_eq!(world.changes, []);
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        for wrong in [-20 * YEAR, -40 * SECOND, 40 * SECOND, 20 * YEAR] {
            // Test from the broker with the wrong clock, and from another broker.
            for (own, others) in [(wrong, vec![0, 0]), (0, vec![0, wrong])] {
                let mut world = World::new(own, 3, None);
                world.others = others;
                world.run(SECOND);
                assert_eq!(world.error_ms(), 0, "{own}");
                assert_eq!(world.agreed.skew_ms(), own);
                assert!(!world.is_expired(0, HOUR));
                // The agreed time keeps advancing without a majority.
                world.others.clear();
                world.run(3 * HOUR);
                assert_eq!(world.error_ms(), 0, "{own}");
                assert!(world.is_expired(0, HOUR));
            }
        }
    }

    #[test]
    fn skew_between_two_brokers_does_not_age_data() {
        for (own, other) in [(30 * DAY, 0), (0, 30 * DAY)] {
            let mut world = World::new(own, 2, None);
            world.others = vec![other];
            world.run(HOUR);
            assert!(!world.is_expired(0, 2 * HOUR), "{own} {other}");
            assert_eq!(world.agreed.skew_ms(), own - other);
            // The other broker goes down.
            world.others.clear();
            world.run(HOUR);
            assert!(!world.is_expired(0, 2 * HOUR + SECOND), "{own} {other}");
        }
    }

    #[test]
    fn downtime_counts_as_age_an_hour_after_startup() {
        // Either the broker was down for ten days, or its clock is ten days ahead.
        let mut world = World::new(0, 1, Some(-10 * DAY));
        world.run(STARTUP_GRACE_MS - SECOND);
        assert!(!world.is_expired(-11 * DAY, 2 * DAY));
        assert!(world.is_expired(-11 * DAY, DAY), "that much is certain");
        world.run(SECOND);
        assert!(world.is_expired(-11 * DAY, 2 * DAY));
        assert!(world.is_expired(-11 * DAY, 10 * DAY));
    }

    #[test]
    fn a_clock_correction_after_startup_does_not_age_data() {
        // A clock without a battery starts in 1970.
        let mut world = World::new(-ORIGIN_MS, 1, Some(-DAY));
        world.run(MINUTE);
        world.own = 0;
        world.run(DAY);
        assert_eq!(world.error_ms(), 0);
        assert!(
            !world.is_expired(-ORIGIN_MS, 2 * DAY),
            "written by the wrong clock"
        );
        assert!(!world.agreed.is_authoritative(world.steady_ms));
        world.run(DAY);
        assert!(world.agreed.is_authoritative(world.steady_ms));
    }

    #[test]
    fn repeated_restarts_with_a_fast_clock_do_not_age_data() {
        let mut world = World::new(30 * DAY, 1, Some(0));
        let mut since = world.steady_ms;
        for _ in 0..5 {
            world.run(10 * MINUTE);
            let before = world.agreed.ages(world.steady_ms);
            let own = ORIGIN_MS + world.steady_ms + world.own;
            world.agreed = AgreedTime::new(world.steady_ms, own, Some(before));
            assert!(!world.is_expired(0, HOUR));
            since += 10 * MINUTE;
            assert_eq!(before.now_ms, ORIGIN_MS + since);
        }
    }

    #[test]
    fn aging_resumes_after_a_restart_following_a_spurious_jump() {
        let before = Ages {
            now_ms: ORIGIN_MS + YEAR,
            since_ms: ORIGIN_MS + YEAR,
        };
        let agreed = AgreedTime::new(0, ORIGIN_MS, Some(before));
        assert!(agreed.ages(HOUR + 1).is_over(ORIGIN_MS, HOUR as u64));
    }

    #[test]
    fn the_first_majority_does_not_age_earlier_records() {
        // One of three brokers is down, and this broker's clock starts in 1970.
        let mut world = World::new(-ORIGIN_MS, 3, Some(-MINUTE));
        world.others = vec![0];
        world.run(10 * MINUTE);
        assert!(!world.agreed.has_majority());
        world.others = vec![0, 0];
        world.run(2 * HOUR);
        assert_eq!(world.error_ms(), 0);
        assert!(!world.is_expired(-ORIGIN_MS, 2 * HOUR), "written meanwhile");
        world.run(2 * SECOND);
        assert!(world.is_expired(-ORIGIN_MS, 2 * HOUR));
    }

    #[test]
    fn ages_count_from_a_correction_soon_after_startup() {
        let mut world = World::new(-YEAR, 3, Some(-YEAR));
        world.run(MINUTE);
        world.others = vec![0, 0];
        world.run(MINUTE);
        assert!(!world.is_expired(-YEAR, MINUTE));
        world.run(2 * SECOND);
        assert!(world.is_expired(0, MINUTE));
    }

    #[test]
    fn a_late_majority_is_adopted_immediately() {
        let mut world = World::new(YEAR, 3, None);
        world.run(MINUTE);
        assert_eq!(world.error_ms(), YEAR);
        world.others = vec![0, 0];
        world.run(SECOND);
        assert_eq!(world.error_ms(), 0);
        assert!(world.agreed.is_authoritative(world.steady_ms));
        assert_eq!(world.changes, [Change::Jumped(-YEAR)]);
    }
}
