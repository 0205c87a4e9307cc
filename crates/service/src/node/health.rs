//! The broker's health report. `ClusterInfo`, the console and the metrics all show this one.

use std::time::Instant;

use timberline_proto::v1;

use super::Node;

/// Maximum damaged groups per report.
const DAMAGED_GROUPS_MAX: usize = 100;
/// How long producer evictions are reported after the last one.
const EVICTION_REPORT_MS: i64 = 600_000;

impl Node {
    /// This broker's own state. Of its identity, only the ID is set.
    pub(crate) fn status(&self) -> v1::BrokerStatus {
        let (stats, groups) = (self.replicas.store.stats(), self.groups.problems());
        let damaged = groups.damaged.iter().take(DAMAGED_GROUPS_MAX);
        let is_recent = |at| self.clock.now_ms().saturating_sub(at) <= EVICTION_REPORT_MS;
        let evicted = match stats.producer_dropped_ms.is_some_and(is_recent) {
            true => stats.producers_dropped,
            false => 0,
        };
        let (tasks, failures) = self.lifecycle.tasks.report(Instant::now());
        v1::BrokerStatus {
            broker: Some(v1::BrokerInfo {
                broker_id: self.config.broker.id,
                ..v1::BrokerInfo::default()
            }),
            disk_free_bytes: stats.disk_free_bytes.unwrap_or(0) as i64,
            disk_total_bytes: stats.disk_total_bytes.unwrap_or(0) as i64,
            disk_full: self.topology.is_disk_full(self.config.broker.id),
            log_size_bytes: stats.log_bytes as i64,
            uptime_ms: self.started.elapsed().as_millis() as i64,
            writable: self.replicas.store.poisoned().is_none(),
            damaged_partitions: Some(self.metadata.partition_counts().1 as i32),
            damaged_groups: damaged.map(ToString::to_string).collect(),
            unreadable_group_partitions: groups.broken,
            producers_forgotten: evicted as i64,
            not_ready: self.not_ready_while_serving().unwrap_or_default(),
            warnings: [self.lifecycle.warnings.all(), failures].concat(),
            tasks,
        }
    }
}
