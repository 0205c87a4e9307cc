//! Tells a poison record from an outage of the handler's dependency.
//!
//! A record's first failed attempt counts against it. A later one counts only if other records succeed:
//!
//! 1. one has started after the record's previous failure, and has succeeded; or
//! 2. the newest record that was tried has succeeded, and no outage has ended since this one first failed.
//!    A record that fails after that success may be a slow victim of an outage, so several later records
//!    must have started for each of those.
//!
//! The first rule cannot hold within one outage. The second lets a poison record fail although no further
//! records arrive.
//!
//! A time limit would turn every longer outage into dead letters, and handling a finished record
//! again as a control would break its key's order.

/// Counts the starts of handlers.
type Tick = u64;

/// The number of successive failures that do not count, from which an outage is assumed.
const OUTAGE_FAILURES: u32 = 3;

/// The number of later starts that outweigh a failure which no success has followed.
const STARTS_PER_FAILURE: Tick = 4;

/// The attempts for one record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempts {
    pub(super) made: u32,
    pub(super) counted: u32,
    started: Tick,
    first_failed: Tick,
    last_failed: Tick,
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    clock: Tick,
    /// The latest starts of a handler that has succeeded, and of a first attempt that has failed.
    newest_success: Tick,
    newest_first_failure: Tick,
    /// The failed first attempts since the last success of a later record.
    late_failures: Tick,
    /// The failures since the last success that did not count.
    unexplained: u32,
    outage_began: Option<Tick>,
    outage_ended: Tick,
}

impl Evidence {
    pub(super) fn on_start(&mut self, attempts: &mut Attempts) {
        self.clock += 1;
        attempts.started = self.clock;
        attempts.made = attempts.made.saturating_add(1);
    }

    pub(super) fn on_success(&mut self, attempts: &Attempts) {
        self.newest_success = self.newest_success.max(attempts.started);
        if attempts.started > self.newest_first_failure {
            self.late_failures = 0;
        }
        if self
            .outage_began
            .is_some_and(|began| attempts.started > began)
        {
            self.outage_ended = self.clock;
        }
        self.forget_outage();
    }

    /// Notes a failure that is not permanent. With `is_unavailable`, the handler has blamed its dependency.
    pub(super) fn on_failure(&mut self, attempts: &mut Attempts, is_unavailable: bool) {
        let is_first = attempts.made == 1;
        if is_first {
            attempts.first_failed = self.clock;
            self.newest_first_failure = self.newest_first_failure.max(attempts.started);
            self.late_failures += 1;
        }
        let has_witness = self.newest_success > attempts.last_failed;
        let is_working = self.newest_success
            >= self.newest_first_failure + (STARTS_PER_FAILURE * self.late_failures).max(1);
        let is_isolated = is_working && attempts.first_failed > self.outage_ended;
        attempts.last_failed = self.clock;
        if !is_unavailable && (is_first || has_witness || is_isolated) {
            attempts.counted = attempts.counted.saturating_add(1);
            return;
        }
        self.unexplained = self.unexplained.saturating_add(1);
        if self.unexplained >= OUTAGE_FAILURES {
            self.outage_began.get_or_insert(self.clock);
        }
    }

    pub(super) fn is_outage(&self) -> bool {
        self.outage_began.is_some()
    }

    pub(super) fn forget_outage(&mut self) {
        (self.unexplained, self.outage_began) = (0, None);
    }
}
