//! The progress events and the result of a drill.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gaps::{GapSummary, RoundGaps};
use super::roll::RolledBroker;
use super::tracker::Tracker;
use crate::error::Error;
use crate::ledger::Verdict;

/// Progress events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DrillEvent {
    /// The cluster is ready and the load has started.
    Loaded {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
        /// Records per second.
        rate: f64,
    },
    /// Brokers were killed or stopped.
    FaultInjected {
        /// The 1-based repetition number.
        round: u64,
        /// The broker IDs.
        brokers: Vec<i32>,
        /// Whether one of the brokers was the controller.
        controller: bool,
    },
    /// One broker loses its disk while others are disrupted.
    DiskLost {
        /// The 1-based repetition number.
        round: u64,
        /// The affected broker IDs and the fault injected into each.
        faults: Vec<(i32, &'static str)>,
    },
    /// Brokers joined, and replicas moved onto them.
    Grown {
        /// The 1-based repetition number.
        round: u64,
        /// The broker IDs.
        brokers: Vec<i32>,
        /// Number of replicas that moved.
        moves: usize,
        /// Time from starting the first new broker until the last replica had moved.
        elapsed: Duration,
    },
    /// Brokers have left the cluster.
    Shrunk {
        /// The 1-based repetition number.
        round: u64,
        /// The broker IDs.
        brokers: Vec<i32>,
        /// Whether one of the brokers was the controller.
        controller: bool,
        /// Time from decommissioning the first broker until the last was removed.
        elapsed: Duration,
    },
    /// A broker was restarted as part of a rolling restart.
    Rolled(RolledBroker),
    /// The cluster has recovered.
    Recovered {
        /// The 1-based repetition number.
        round: u64,
        /// The longest acknowledgement gaps in this repetition.
        gaps: RoundGaps,
        /// Time from the fault until unaffected brokers led all partitions, if observed.
        last_leader: Option<Duration>,
        /// Time from restarting the brokers until all replicas were in sync.
        caught_up: Duration,
    },
    /// The load has ended and the records are being read back.
    Reading {
        /// Records acknowledged.
        acknowledged: u64,
    },
}

/// The result of the drill, as printed by `drill -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DrillReport {
    /// Number of completed repetitions.
    pub times: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Records read, each counted once.
    pub read: u64,
    /// Records that were acknowledged but not read.
    pub lost: u64,
    /// Number of duplicate reads.
    pub duplicated: u64,
    /// Failed, altered, misplaced, reordered and unknown records, plus 1 if the drill did not
    /// finish.
    pub errors: u64,
    /// Number of delivery failures; included in `errors`.
    pub failed: u64,
    /// Distribution of each repetition's longest acknowledgement gap in one partition.
    pub worst_partition_gap_ms: GapSummary,
    /// Distribution of each repetition's longest time without any acknowledgement.
    pub any_ack_gap_ms: GapSummary,
    /// Time from the fault until unaffected brokers led all partitions.
    pub last_leader_ms: GapSummary,
    /// Time from restarting the brokers until all replicas were in sync.
    pub caught_up_ms: GapSummary,
    /// Per-broker restart results of the `roll` drill.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub brokers: Vec<RolledBroker>,
    /// Total duration.
    pub seconds: f64,
    /// Why the drill did not finish, or the first record error; reported separately.
    #[serde(skip)]
    pub failure: Option<String>,
}

impl DrillReport {
    /// Whether there were no lost records, duplicates or errors.
    pub fn is_clean(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.errors == 0
    }

    pub(super) fn count(&mut self, verdict: &Verdict) {
        self.acknowledged += verdict.acknowledged;
        self.read += verdict.read;
        self.lost += verdict.lost;
        self.duplicated += verdict.duplicated;
        self.errors += verdict.altered + verdict.misplaced + verdict.unknown + verdict.out_of_order;
    }

    /// Adds the anomalies that the tailing consumer observed.
    pub(super) fn count_tail_anomalies(&mut self, trackers: &[Tracker]) {
        for trackers in trackers {
            let verdict = Verdict {
                acknowledged: 0,
                read: 0,
                ..trackers.verdict()
            };
            self.count(&verdict);
        }
    }

    pub(super) fn fail(&mut self, error: &Error) {
        self.errors += 1;
        self.failure.get_or_insert_with(|| error.to_string());
    }
}
