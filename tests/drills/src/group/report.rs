//! Measurements and reports of the group drills.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use timberline_workload::drill::GapSummary;

use super::GroupDrillKind;

/// The JSON result of a group drill. Fields that the drill does not measure are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GroupDrillReport {
    /// Number of completed repetitions.
    pub times: u64,
    /// Number of consumers in the group.
    pub consumers: usize,
    /// Number of partitions in the topic.
    pub partitions: i32,
    /// Session timeout of the consumers, in milliseconds.
    pub session_timeout_ms: u64,
    /// Join drill: time from starting the last consumer until every partition was read by its
    /// assigned member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_join_to_all_consumed_ms: Option<GapSummary>,
    /// Join drill: partitions that lagged by more than 500 ms without being reassigned, summed over
    /// all repetitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_partitions: Option<u64>,
    /// Join drill: partitions that were not reassigned, summed over all repetitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unmoved_partitions: Option<u64>,
    /// Join drill: maximum end-to-end latency on a partition that was not reassigned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worst_unmoved_ms: Option<GapSummary>,
    /// Time until other members were consuming all partitions of a departed consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takeover_ms: Option<Takeovers>,
    /// Number of acknowledged offset commits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commits: Option<u64>,
    /// Number of acknowledged commits after which the coordinator returned a lower offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_commits: Option<u64>,
    /// Number of times that a committed offset decreased.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_back: Option<u64>,
    /// Partitions that were reassigned although no member left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_partitions: Option<u64>,
    /// The longest time that a consumer went without a commit response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worst_commit_gap_ms: Option<GapSummary>,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Records read by members, each counted once.
    pub read: u64,
    /// Number of acknowledged records that no member read, plus the number of lost offset commits.
    pub lost: u64,
    /// Number of redeliveries, which at-least-once delivery permits.
    pub duplicated: u64,
    /// Failed, altered and misplaced records, plus 1 if the drill did not finish.
    pub errors: u64,
    /// Total duration.
    pub seconds: f64,
    /// Why the drill did not finish.
    pub failure: Option<String>,
}

/// Time until other members took over a consumer's partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Takeovers {
    /// Takeover time after a kill, including the wait for the session to expire.
    pub kill: GapSummary,
    /// Takeover time after a consumer began a graceful leave.
    pub leave: GapSummary,
}

impl GroupDrillReport {
    /// Whether there were no losses, errors or committed offset regressions.
    pub fn is_clean(&self) -> bool {
        self.lost == 0 && self.errors == 0 && self.moved_back.unwrap_or(0) == 0
    }

    pub(super) fn fail(&mut self, error: &dyn std::fmt::Display) {
        self.errors += 1;
        self.failure.get_or_insert_with(|| error.to_string());
    }
}

/// Measurements from all repetitions.
#[derive(Default)]
pub(super) struct Measurements {
    pub(super) rounds: u64,
    pub(super) joins: Vec<Duration>,
    pub(super) paused: u64,
    pub(super) unmoved: u64,
    pub(super) worst_unmoved: Vec<Duration>,
    pub(super) kills: Vec<Duration>,
    pub(super) leaves: Vec<Duration>,
    pub(super) commits: u64,
    pub(super) lost_commits: u64,
    pub(super) moved_back: u64,
    pub(super) moved: u64,
    pub(super) commit_gaps: Vec<Duration>,
}

impl Measurements {
    pub(super) fn fill(self, kind: GroupDrillKind, report: &mut GroupDrillReport) {
        report.times = self.rounds;
        match kind {
            GroupDrillKind::GroupJoin => {
                report.last_join_to_all_consumed_ms = Some(GapSummary::of(self.joins));
                report.paused_partitions = Some(self.paused);
                report.unmoved_partitions = Some(self.unmoved);
                report.worst_unmoved_ms = Some(GapSummary::of(self.worst_unmoved));
            }
            GroupDrillKind::GroupKill => {
                report.takeover_ms = Some(Takeovers {
                    kill: GapSummary::of(self.kills),
                    leave: GapSummary::of(self.leaves),
                });
            }
            GroupDrillKind::CoordinatorKill => {
                report.commits = Some(self.commits);
                report.lost_commits = Some(self.lost_commits);
                report.moved_back = Some(self.moved_back);
                report.moved_partitions = Some(self.moved);
                report.worst_commit_gap_ms = Some(GapSummary::of(self.commit_gaps));
                report.lost += self.lost_commits;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_fields_are_stable() {
        let fields = |kind| {
            let mut report = GroupDrillReport::default();
            Measurements::default().fill(kind, &mut report);
            serde_json::to_value(&report).unwrap()
        };
        let join = fields(GroupDrillKind::GroupJoin);
        assert!(join["last_join_to_all_consumed_ms"]["p99"].is_f64());
        assert!(join["paused_partitions"].is_u64() && join["consumers"].is_u64());
        assert!(join.get("commits").is_none());
        let kill = fields(GroupDrillKind::GroupKill);
        assert!(kill["takeover_ms"]["kill"]["max"].is_f64());
        assert!(kill["takeover_ms"]["leave"]["max"].is_f64());
        let coordinator = fields(GroupDrillKind::CoordinatorKill);
        for field in ["times", "commits", "lost", "moved_back"] {
            assert!(coordinator[field].is_u64(), "{field}");
        }
        assert!(coordinator["worst_commit_gap_ms"]["p50"].is_f64());
    }
}
