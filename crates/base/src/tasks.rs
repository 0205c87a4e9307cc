//! The state of the background tasks, which is part of the broker's health report. `supervisor`
//! starts them.
//!
//! **Invariant.** A task counts as working only if it said so, and has not been silent since.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::v1::{self, TaskState};
use timberline_runtime::sync::Mutex;

use super::warnings::differs_in_words;

/// A periodic task fails if it has not reported for this many intervals, plus the slack.
const SILENT_INTERVALS: u32 = 3;
const SILENT_SLACK: Duration = Duration::from_mins(2);

/// All tasks of a broker, by name.
#[derive(Default)]
pub struct Tasks(Mutex<BTreeMap<&'static str, Task>>);

/// Where a task reports its state. Clones share it.
#[derive(Clone)]
pub struct Task {
    name: &'static str,
    state: Arc<Mutex<State>>,
}

struct State {
    has_worked: bool,
    failure: Option<Failure>,
    /// How long a failure must last before it is reported.
    tolerance: Duration,
    interval: Option<Duration>,
    reported_at: Instant,
    #[cfg(feature = "task-faults")]
    injected: Option<Failure>,
}

#[derive(Clone)]
struct Failure {
    why: String,
    since: Instant,
    /// Whether another part of the report names the cause.
    is_consequence: bool,
    is_logged: bool,
}

impl Failure {
    fn new(why: String, since: Instant) -> Failure {
        Failure {
            why,
            since,
            is_consequence: false,
            is_logged: false,
        }
    }
}

impl Tasks {
    /// Adds a task that has not run. It replaces any earlier one with its name.
    pub(super) fn add(&self, name: &'static str) -> Task {
        let state = State {
            has_worked: false,
            failure: None,
            tolerance: Duration::ZERO,
            interval: None,
            reported_at: Instant::now(),
            #[cfg(feature = "task-faults")]
            injected: None,
        };
        let state = Arc::new(Mutex::new(state));
        let task = Task { name, state };
        self.0.lock().insert(name, task.clone());
        task
    }

    /// The state of each task, and the warnings about those that fail.
    pub fn report(&self, now: Instant) -> (Vec<v1::TaskStatus>, Vec<String>) {
        let (mut statuses, mut warnings) = (Vec::new(), Vec::new());
        for task in self.0.lock().values() {
            let state = task.state.lock();
            let mut status = v1::TaskStatus {
                name: task.name.to_owned(),
                ..v1::TaskStatus::default()
            };
            status.set_state(match state.has_worked {
                true => TaskState::Working,
                false => TaskState::NotRun,
            });
            if let Some(failure) = state.failure_at(now) {
                let (lasts, why) = (now.saturating_duration_since(failure.since), failure.why);
                if !failure.is_consequence {
                    let (name, seconds) = (task.name, lasts.as_secs());
                    warnings.push(format!("{why} (task {name}, for {seconds} s)"));
                }
                status.set_state(TaskState::Failing);
                (status.cause, status.failing_ms) = (why, lasts.as_millis() as i64);
            }
            statuses.push(status);
        }
        (statuses, warnings)
    }

    /// Makes a task appear to fail, whatever it reports. Returns whether there is such a task.
    #[cfg(feature = "task-faults")]
    pub fn inject_failure(&self, name: &str, why: Option<&str>) -> bool {
        let failure = why.map(|why| Failure::new(why.to_owned(), Instant::now()));
        let task = self.0.lock().get(name).cloned();
        task.map(|task| task.state.lock().injected = failure)
            .is_some()
    }
}

impl State {
    fn failure_at(&self, now: Instant) -> Option<Failure> {
        #[cfg(feature = "task-faults")]
        if self.injected.is_some() {
            return self.injected.clone();
        }
        let elapsed = |since| now.saturating_duration_since(since);
        let lasting = (self.failure.clone()).filter(|at| elapsed(at.since) >= self.tolerance);
        lasting.or_else(|| {
            let limit = self.interval?.saturating_mul(SILENT_INTERVALS);
            let why = "a background task has stopped making progress";
            (elapsed(self.reported_at) > limit.saturating_add(SILENT_SLACK))
                .then(|| Failure::new(why.to_owned(), self.reported_at))
        })
    }
}

impl Task {
    /// Declares that the task reports about this often, so that its silence is a failure.
    pub fn reports_every(&self, interval: Duration) {
        self.state.lock().interval = Some(interval);
    }

    /// Reports only failures that last this long, because shorter ones are normal.
    pub fn tolerates(&self, failures: Duration) {
        self.state.lock().tolerance = failures;
    }

    /// Reports that the latest work has succeeded.
    pub fn works(&self) {
        self.recover(true);
    }

    /// Reports that the task is alive, but has no result yet.
    pub fn waits(&self) {
        self.recover(false);
    }

    fn recover(&self, has_worked: bool) {
        let mut state = self.state.lock();
        (state.has_worked, state.reported_at) = (has_worked, Instant::now());
        if state
            .failure
            .take()
            .is_some_and(|failure| failure.is_logged)
        {
            tracing::info!(task = self.name, "a task no longer fails");
        }
    }

    /// Reports a failure, which becomes a warning. The text must make sense without the task's name.
    pub fn fails(&self, why: impl Display) {
        self.fail(why.to_string(), false);
    }

    /// Reports a failure whose cause the health report names elsewhere.
    pub fn fails_in_consequence(&self, why: impl Display) {
        self.fail(why.to_string(), true);
    }

    /// Reports a failure if there is one, and otherwise success.
    pub fn report(&self, failure: Option<impl Display>) {
        match failure {
            Some(why) => self.fails(why),
            None => self.works(),
        }
    }

    fn fail(&self, why: String, is_consequence: bool) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let earlier = state.failure.take();
        let mut failure = Failure::new(why, earlier.as_ref().map_or(now, |at| at.since));
        failure.is_consequence = is_consequence;
        failure.is_logged =
            earlier.is_some_and(|at| at.is_logged && !differs_in_words(&at.why, &failure.why));
        if !failure.is_logged && !is_consequence && now - failure.since >= state.tolerance {
            failure.is_logged = true;
            tracing::warn!(task = self.name, "{}", failure.why);
        }
        (state.failure, state.reported_at) = (Some(failure), now);
    }

    /// The latest failure, even if it is still tolerated.
    pub(super) fn last_failure(&self) -> Option<String> {
        Some(self.state.lock().failure.as_ref()?.why.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_after(tasks: &Tasks, seconds: u64) -> (TaskState, usize) {
        let (statuses, warnings) = tasks.report(Instant::now() + Duration::from_secs(seconds));
        (statuses[0].state(), warnings.len())
    }

    #[test]
    fn a_task_works_only_after_it_said_so_and_until_it_falls_silent() {
        let tasks = Tasks::default();
        let task = tasks.add("t");
        task.reports_every(Duration::from_secs(100));
        assert_eq!(state_after(&tasks, 0), (TaskState::NotRun, 0));
        assert_eq!(state_after(&tasks, 500), (TaskState::Failing, 1));
        task.works();
        assert_eq!(state_after(&tasks, 300), (TaskState::Working, 0));
        assert_eq!(state_after(&tasks, 500), (TaskState::Failing, 1));
    }

    #[test]
    fn a_failure_is_reported_once_it_outlasts_the_tolerance() {
        let tasks = Tasks::default();
        let task = tasks.add("t");
        task.tolerates(Duration::from_secs(100));
        task.works();
        task.fails("first");
        task.fails("second");
        assert_eq!(state_after(&tasks, 0), (TaskState::Working, 0));
        let (statuses, warnings) = tasks.report(Instant::now() + Duration::from_secs(100));
        assert!(statuses[0].cause == "second" && statuses[0].failing_ms >= 100_000);
        assert!(warnings[0].starts_with("second (task t, for 1"));
        task.fails_in_consequence("third");
        assert_eq!(state_after(&tasks, 100), (TaskState::Failing, 0));
        task.works();
        assert_eq!(state_after(&tasks, 100), (TaskState::Working, 0));
    }
}
