//! State shared by the metadata drill's tasks: the model, acknowledgements and findings.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use timberline_client::{Client, ClientOptions, Error as ClientError, Reason};
use timberline_workload::Verdict;
use timberline_workload::{Latencies, LatencySummary};

use super::model::{Model, Moment};

/// Maximum number of findings described; further ones are only counted.
pub(super) const FINDINGS_MAX: usize = 200;

/// A partition under load: topic, incarnation and partition number.
pub(super) type PartitionKey = (Arc<str>, u64, i32);

/// The kind of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FindingKind {
    /// An incorrect response.
    IncorrectResponse,
    /// A client error that retries should have hidden.
    Error,
    /// A record anomaly, counted by the partition's tracker.
    Record,
}

/// The drill's counters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) topics: u64,
    pub(super) changes: u64,
    pub(super) responses: u64,
    pub(super) incorrect: u64,
    pub(super) errors: u64,
    pub(super) acknowledged: u64,
    pub(super) read: u64,
    pub(super) lost: u64,
    pub(super) duplicated: u64,
}

/// Progress of a partition under load.
#[derive(Clone, Copy, Debug)]
struct PartitionProgress {
    /// Time of the last acknowledgement, or the start of the load.
    last: Instant,
    /// Scheduled send time of the newest acknowledged record.
    due: Option<Instant>,
    /// The last acknowledged offset plus one.
    end: i64,
}

#[derive(Debug, Default)]
struct Progress {
    model: Model,
    counts: Counts,
    /// Response latencies.
    response_latencies: Latencies,
    findings: Vec<String>,
    partitions: BTreeMap<PartitionKey, PartitionProgress>,
    /// The longest acknowledgement gap that ended in this round, and its partition.
    longest: (Duration, Option<PartitionKey>),
    /// Acknowledged commits by group and partition. Each group is named after its topic.
    committed: BTreeMap<String, BTreeMap<i32, i64>>,
}

/// State shared by all tasks of a drill.
pub(super) struct DrillState {
    pub(super) seed: u64,
    /// The client address of each broker.
    addresses: Vec<String>,
    state: Mutex<Progress>,
}

impl DrillState {
    pub(super) fn new(seed: u64, addresses: Vec<String>) -> DrillState {
        DrillState {
            seed,
            addresses,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        // The state is consistent after every step, so ignore poisoning.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bootstrap addresses, starting at index `first`.
    pub(super) fn addresses(&self, first: usize) -> Vec<String> {
        let mut addresses = self.addresses.clone();
        let count = addresses.len().max(1);
        addresses.rotate_left(first % count);
        addresses
    }

    /// Creates a new client whose first bootstrap address is that of the broker at index `first`.
    pub(super) async fn client(&self, first: usize, timeout: Duration) -> Option<Client> {
        let options = ClientOptions::default()
            .bootstrap(self.addresses(first))
            .request_timeout(timeout);
        let begun = Instant::now();
        loop {
            match Client::connect(options.clone()).await {
                Ok(client) => return Some(client),
                // No broker is reachable; retry as a restarted application would.
                Err(_) if begun.elapsed() < timeout => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(error) => {
                    self.failed("connecting", &error);
                    return None;
                }
            }
        }
    }

    /// Runs `work` with the model locked.
    pub(super) fn model<T>(&self, work: impl FnOnce(&mut Model) -> T) -> T {
        work(&mut self.lock().model)
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut Counts)) {
        count(&mut self.lock().counts);
    }

    pub(super) fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// Records a request's latency.
    pub(super) fn record_response(&self, latency: Duration) {
        let mut state = self.lock();
        state.counts.responses += 1;
        state.response_latencies.add(latency);
    }

    /// Summarizes the response latencies.
    pub(super) fn response_latency(&self) -> LatencySummary {
        self.lock().response_latencies.summary()
    }

    /// Records a problem that the drill found.
    pub(super) fn add_finding(&self, kind: FindingKind, description: impl Into<String>) {
        let mut state = self.lock();
        match kind {
            FindingKind::IncorrectResponse => state.counts.incorrect += 1,
            FindingKind::Error => state.counts.errors += 1,
            FindingKind::Record => {}
        }
        if state.findings.len() < FINDINGS_MAX {
            state
                .findings
                .push(format!("{} {}", time_of_day(), description.into()));
        }
    }

    /// Records a client error.
    pub(super) fn failed(&self, doing: &str, error: &ClientError) {
        self.add_finding(FindingKind::Error, format!("{doing}: {error}"));
    }

    /// Returns the problems found, skipping the first `seen`.
    pub(super) fn findings(&self, seen: usize) -> Vec<String> {
        self.lock().findings.iter().skip(seen).cloned().collect()
    }

    /// Classifies a topic error as an incorrect response or a client error.
    pub(super) fn record_rejection(
        &self,
        doing: &str,
        topic: &str,
        requested_at: Moment,
        error: &ClientError,
    ) {
        let judged = match error.reason() {
            Some(Reason::UnknownTopic) => {
                self.model(|model| model.check_missing(topic, requested_at))
            }
            _ => {
                self.failed(doing, error);
                return;
            }
        };
        if let Err(incorrect) = judged {
            self.add_finding(
                FindingKind::IncorrectResponse,
                format!("{doing}: {incorrect}"),
            );
        }
    }

    /// Records the result of reading a topic back.
    pub(super) fn read_back(&self, description: &str, verdict: &Verdict) {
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
            let description = format!(
                "{description}: of {acknowledged} acknowledged records {lost} are lost, {duplicated} duplicated, {altered} altered, {misplaced} misplaced, {out_of_order} out of order; {unknown} were never sent"
            );
            self.add_finding(FindingKind::Record, description);
        }
    }

    // Tracking of partitions under load.

    /// Starts tracking the load on a partition.
    pub(super) fn track_partition(&self, key: PartitionKey) {
        let progress = PartitionProgress {
            last: Instant::now(),
            due: None,
            end: 0,
        };
        self.lock().partitions.insert(key, progress);
    }

    /// Records that a record scheduled at `due` was acknowledged at `offset`.
    pub(super) fn acknowledged(&self, key: &PartitionKey, due: Instant, offset: i64) {
        let now = Instant::now();
        let mut state = self.lock();
        let Some(progress) = state.partitions.get_mut(key) else {
            return;
        };
        let gap = now.saturating_duration_since(progress.last);
        progress.last = now;
        progress.due = progress.due.max(Some(due));
        progress.end = progress.end.max(offset + 1);
        if gap > state.longest.0 {
            state.longest = (gap, Some(key.clone()));
        }
    }

    /// Stops tracking a partition's load.
    pub(super) fn untrack_partition(&self, key: &PartitionKey) {
        self.lock().partitions.remove(key);
    }

    /// Partitions under load that have not acknowledged any record scheduled after `since`.
    pub(super) fn stalled_since(&self, since: Instant) -> Vec<PartitionKey> {
        let state = self.lock();
        let silent = state
            .partitions
            .iter()
            .filter(|(_, progress)| progress.due.is_none_or(|due| due <= since));
        silent.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the longest gap since the last call, including ongoing gaps, and its partition.
    pub(super) fn take_longest(&self) -> (Duration, String) {
        let now = Instant::now();
        let mut state = self.lock();
        let (mut longest, mut key) = std::mem::take(&mut state.longest);
        for (open, progress) in &state.partitions {
            let gap = now.saturating_duration_since(progress.last);
            if gap > longest {
                (longest, key) = (gap, Some(open.clone()));
            }
        }
        let at = key.map_or(String::new(), |(topic, _, partition)| {
            format!("{topic}/{partition}")
        });
        (longest, at)
    }

    /// A topic's partitions under load, with their minimum end offsets.
    pub(super) fn ends(&self, topic: &str) -> Vec<(PartitionKey, i64)> {
        let state = self.lock();
        let lanes = state
            .partitions
            .iter()
            .filter(|((name, ..), _)| &**name == topic);
        lanes
            .map(|(key, progress)| (key.clone(), progress.end))
            .collect()
    }

    /// Whether the partition is still under load.
    pub(super) fn is_tracked(&self, key: &PartitionKey) -> bool {
        self.lock().partitions.contains_key(key)
    }

    // Tracking of consumer groups.

    /// Records an acknowledged commit.
    pub(super) fn committed(&self, group: &str, partition: i32, offset: i64) {
        let mut state = self.lock();
        let group = state.committed.entry(group.to_owned()).or_default();
        let known = group.entry(partition).or_insert(offset);
        *known = offset.max(*known);
    }

    /// The expected committed offsets of each group.
    pub(super) fn groups(&self) -> BTreeMap<String, BTreeMap<i32, i64>> {
        self.lock().committed.clone()
    }

    /// Stops tracking a group whose topic is about to be deleted.
    pub(super) fn untrack_group(&self, group: &str) {
        self.lock().committed.remove(group);
    }
}

/// The current time in the format of the broker logs.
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
