//! What the tasks of a metadata drill know together: what may be true, what was promised, and what was found wrong.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use timberline_client::{Client, ClientOptions, Error as ClientError, Reason};

use super::model::{Model, Moment};
use crate::latency::{Latencies, LatencySummary};
use crate::ledger::Verdict;

/// Findings that are told in words; the rest is only counted.
pub(super) const FINDINGS_MAX: usize = 200;

/// One partition under load: topic, turn of its place, number.
pub(super) type Lane = (Arc<str>, u64, i32);

/// What was wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrong {
    /// An answer.
    Untrue,
    /// Somebody got an error that should have ridden it out.
    Error,
    /// A record, and it is counted by its partition's books.
    Record,
}

/// Counts of everything.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) topics: u64,
    pub(super) changes: u64,
    pub(super) answers: u64,
    pub(super) untrue: u64,
    pub(super) errors: u64,
    pub(super) acknowledged: u64,
    pub(super) read: u64,
    pub(super) lost: u64,
    pub(super) duplicated: u64,
}

/// How a partition under load does.
#[derive(Clone, Copy, Debug)]
struct Pulse {
    /// The last acknowledgement, or when the load began.
    last: Instant,
    /// When the youngest acknowledged record was due.
    due: Option<Instant>,
    /// Behind the last record that was acknowledged.
    end: i64,
}

#[derive(Debug, Default)]
struct Progress {
    model: Model,
    counts: Counts,
    /// How long answers took.
    answers: Latencies,
    findings: Vec<String>,
    lanes: BTreeMap<Lane, Pulse>,
    /// The longest gap between two acknowledgements of a partition that ended in this round.
    longest: (Duration, Option<Lane>),
    /// What groups were told to have committed, by group and partition; each reads the topic that it is named after.
    committed: BTreeMap<String, BTreeMap<i32, i64>>,
}

/// Shared by all tasks of a drill.
pub(super) struct Notes {
    pub(super) seed: u64,
    /// Clients' addresses, by broker.
    addresses: Vec<String>,
    state: Mutex<Progress>,
}

impl Notes {
    pub(super) fn new(seed: u64, addresses: Vec<String>) -> Notes {
        Notes {
            seed,
            addresses,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        // Every step leaves it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clients' addresses, beginning with that of this broker, by its place among them.
    pub(super) fn addresses(&self, first: usize) -> Vec<String> {
        let mut addresses = self.addresses.clone();
        let count = addresses.len().max(1);
        addresses.rotate_left(first % count);
        addresses
    }

    /// A client of its own, as a program has that was started just now. It asks this broker first.
    pub(super) async fn client(&self, first: usize, patience: Duration) -> Option<Client> {
        let options = ClientOptions::default()
            .bootstrap(self.addresses(first))
            .request_timeout(patience);
        let begun = Instant::now();
        loop {
            match Client::connect(options.clone()).await {
                Ok(client) => return Some(client),
                // Nobody is there: a program that is started then is started again.
                Err(_) if begun.elapsed() < patience => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(error) => {
                    self.failed("connecting", &error);
                    return None;
                }
            }
        }
    }

    /// Works with the model.
    pub(super) fn model<T>(&self, work: impl FnOnce(&mut Model) -> T) -> T {
        work(&mut self.lock().model)
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut Counts)) {
        count(&mut self.lock().counts);
    }

    pub(super) fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// A question got its answer, or an error.
    pub(super) fn answered(&self, took: Duration) {
        let mut state = self.lock();
        state.counts.answers += 1;
        state.answers.add(took);
    }

    /// How long answers took.
    pub(super) fn answers(&self) -> LatencySummary {
        self.lock().answers.summary()
    }

    /// Something is wrong.
    pub(super) fn found(&self, wrong: Wrong, what: impl Into<String>) {
        let mut state = self.lock();
        match wrong {
            Wrong::Untrue => state.counts.untrue += 1,
            Wrong::Error => state.counts.errors += 1,
            Wrong::Record => {}
        }
        if state.findings.len() < FINDINGS_MAX {
            state
                .findings
                .push(format!("{} {}", time_of_day(), what.into()));
        }
    }

    /// Somebody got an error.
    pub(super) fn failed(&self, doing: &str, error: &ClientError) {
        self.found(Wrong::Error, format!("{doing}: {error}"));
    }

    /// What was found since the last `seen` findings.
    pub(super) fn findings(&self, seen: usize) -> Vec<String> {
        self.lock().findings.iter().skip(seen).cloned().collect()
    }

    /// Judges an error about a topic that was asked for at `asked`: it is untrue, or it is an error.
    pub(super) fn refused(&self, doing: &str, topic: &str, asked: Moment, error: &ClientError) {
        let judged = match error.reason() {
            Some(Reason::UnknownTopic) => self.model(|model| model.denied(topic, asked)),
            _ => {
                self.failed(doing, error);
                return;
            }
        };
        if let Err(untrue) = judged {
            self.found(Wrong::Untrue, format!("{doing}: {untrue}"));
        }
    }

    /// A topic was read back.
    pub(super) fn read_back(&self, what: &str, verdict: &Verdict) {
        let strange = verdict.altered + verdict.misplaced + verdict.unknown + verdict.out_of_order;
        self.count(|counts| {
            counts.acknowledged += verdict.acknowledged;
            counts.read += verdict.read;
            counts.lost += verdict.lost;
            counts.duplicated += verdict.duplicated;
            counts.errors += strange;
        });
        if !verdict.is_clean() {
            let Verdict {
                acknowledged,
                lost,
                duplicated,
                altered,
                misplaced,
                unknown,
                out_of_order,
                ..
            } = verdict;
            let what = format!(
                "{what}: of {acknowledged} acknowledged records {lost} are lost, {duplicated} duplicated, {altered} altered, {misplaced} misplaced, {out_of_order} out of order; {unknown} were never sent"
            );
            self.found(Wrong::Record, what);
        }
    }

    // The load.

    /// A partition gets a load from now on.
    pub(super) fn begin_lane(&self, lane: Lane) {
        let pulse = Pulse {
            last: Instant::now(),
            due: None,
            end: 0,
        };
        self.lock().lanes.insert(lane, pulse);
    }

    /// A record that was due at `due` is acknowledged at this offset.
    pub(super) fn acknowledged(&self, lane: &Lane, due: Instant, offset: i64) {
        let now = Instant::now();
        let mut state = self.lock();
        let Some(pulse) = state.lanes.get_mut(lane) else {
            return;
        };
        let gap = now.saturating_duration_since(pulse.last);
        pulse.last = now;
        pulse.due = pulse.due.max(Some(due));
        pulse.end = pulse.end.max(offset + 1);
        if gap > state.longest.0 {
            state.longest = (gap, Some(lane.clone()));
        }
    }

    /// It gets no more.
    pub(super) fn end_lane(&self, lane: &Lane) {
        self.lock().lanes.remove(lane);
    }

    /// Partitions under load of which no record that was due after `since` is acknowledged.
    pub(super) fn silent_since(&self, since: Instant) -> Vec<Lane> {
        let state = self.lock();
        let silent = state
            .lanes
            .iter()
            .filter(|(_, pulse)| pulse.due.is_none_or(|due| due <= since));
        silent.map(|(lane, _)| lane.clone()).collect()
    }

    /// The longest gap since the last call, and where it was; one that is open counts as long as it is.
    pub(super) fn take_longest(&self) -> (Duration, String) {
        let now = Instant::now();
        let mut state = self.lock();
        let (mut longest, mut lane) = std::mem::take(&mut state.longest);
        for (open, pulse) in &state.lanes {
            let gap = now.saturating_duration_since(pulse.last);
            if gap > longest {
                (longest, lane) = (gap, Some(open.clone()));
            }
        }
        let at = lane.map_or(String::new(), |(topic, _, partition)| {
            format!("{topic}/{partition}")
        });
        (longest, at)
    }

    /// The partitions of a topic under load, and behind which offset each must end.
    pub(super) fn ends(&self, topic: &str) -> Vec<(Lane, i64)> {
        let state = self.lock();
        let lanes = state
            .lanes
            .iter()
            .filter(|((name, ..), _)| &**name == topic);
        lanes
            .map(|(lane, pulse)| (lane.clone(), pulse.end))
            .collect()
    }

    /// Whether it still gets a load.
    pub(super) fn is_lane(&self, lane: &Lane) -> bool {
        self.lock().lanes.contains_key(lane)
    }

    // Groups.

    /// A member was told that its group has committed this.
    pub(super) fn committed(&self, group: &str, partition: i32, offset: i64) {
        let mut state = self.lock();
        let group = state.committed.entry(group.to_owned()).or_default();
        let known = group.entry(partition).or_insert(offset);
        *known = offset.max(*known);
    }

    /// What groups must have committed.
    pub(super) fn groups(&self) -> BTreeMap<String, BTreeMap<i32, i64>> {
        self.lock().committed.clone()
    }

    /// Its topic is about to go: nothing is known of it any more.
    pub(super) fn forget_group(&self, group: &str) {
        self.lock().committed.remove(group);
    }
}

/// As the brokers' logs have it, to find the place there.
fn time_of_day() -> String {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let seconds = since.as_secs() % 86_400;
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60,
        since.subsec_millis()
    )
}
