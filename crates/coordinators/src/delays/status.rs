//! Describes the waiting records, for clients, the health report and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use timberline_base::metrics::catalog::{DELAY_DELIVERED, DELAY_OVERDUE, DELAY_WAITING};
use timberline_base::metrics::text::Text;
use timberline_peer::calls;
use timberline_proto::internal::DelayStatusRequest;
use timberline_proto::v1::{DelayPartition, DescribeDelaysResponse, ScheduledRecord};
use timberline_state::delays::overdue::Now;
use timberline_state::delays::schedule::WAITING_MAX;
use timberline_state::metadata::plan::delivery_target;
use timberline_state::metadata::table::{Topic, id_bytes};

use super::scheduler::Scheduler;
use super::{Delayed, Delays};

/// A longer wait of a due record, or for a transaction, is a problem.
const LATE_MS: i64 = 10_000;
/// A partition is reported as full before it rejects the usual batches.
const ROOM_MIN: i64 = WAITING_MAX as i64 / 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

impl Scheduler {
    fn status(&self) -> DelayPartition {
        let Delayed {
            host,
            partition,
            problem,
            ..
        } = &*self.replica;
        let (clock, room, problem) = (&host.replicas.clock, self.room(), problem.lock().clone());
        let mut status = DelayPartition {
            partition: partition.number,
            is_paused: (self.is_paused == self.has_stopped()).then_some(self.is_paused),
            ..DelayPartition::default()
        };
        if !self.is_loaded() {
            status.problem =
                problem.unwrap_or_else(|| "the leader is still indexing the records".to_owned());
            return status;
        }
        let (ends, schedule) = (partition.ends(), self.schedule.lock());
        let now = Now {
            cluster_ms: clock.due_ms().unwrap_or_else(|| clock.now_ms()),
            mono_ms: clock.steady_ms(),
        };
        let is_blocked = self.is_blocked(ends.stable, ends.high_watermark, now.mono_ms);
        (status.next_ms, status.overdue_ms) = self.overdue.lock().measure(&schedule, now);
        // A topic can have too many records if they were written before it got its target.
        let has_excess = schedule.is_full() && schedule.end() < ends.stable;
        // The newest records, and those after an open transaction, are not indexed yet.
        let is_complete = schedule.end() >= ends.high_watermark
            || !is_blocked && !has_excess && schedule.count() > 0;
        status.waiting = is_complete.then_some(schedule.count() as i64);
        let overdue = format!("records have been due for {} s", status.overdue_ms / 1000);
        status.problem = match (problem, schedule.last_invalid()) {
            (Some(problem), _) => problem,
            _ if status.overdue_ms > LATE_MS && self.is_paused => {
                format!("delivery is paused, and {overdue}")
            }
            _ if status.overdue_ms > LATE_MS => overdue,
            _ if is_blocked => format!(
                "an open transaction holds back the records from offset {}",
                ends.stable
            ),
            _ if has_excess => format!(
                "it exceeds its limit of {WAITING_MAX} waiting records, so those from offset {} are not scheduled until others are delivered or trimmed",
                schedule.end()
            ),
            _ if room < ROOM_MIN => {
                format!("it is at or near its limit of {WAITING_MAX} waiting records")
            }
            (_, Some(offset)) => format!(
                "the record at offset {offset} is never delivered, because its time is invalid or it is too large"
            ),
            _ => self.target_problem().unwrap_or_default(),
        };
        status
    }

    /// Why the target does not suit new records, which producers also write during a pause.
    fn target_problem(&self) -> Option<String> {
        let Delayed { host, topic, .. } = &*self.replica;
        let (config, partitions) = (topic.config.load(), topic.partition_count());
        let name = config
            .delivery
            .target
            .as_ref()
            .filter(|_| !self.is_restored())?;
        let total = match delivery_target(&host.replicas.metadata.table(), name, partitions) {
            Ok(target) => target.partitions.len(),
            Err(error) => return Some(error.message),
        };
        let remedy = format!(
            "timberline topic add-partitions {} --total {total}",
            topic.name
        );
        (total > partitions).then(|| {
            format!("the target has more partitions, so keys reach the wrong ones; run `{remedy}`")
        })
    }

    /// Whether open transactions, possibly one after another, have held back a record for too long.
    fn is_blocked(&self, stable: i64, high_watermark: i64, mono_ms: i64) -> bool {
        let mut seen = self.blocked.lock();
        let is_late = |&(_, ms): &(i64, i64)| mono_ms - ms > LATE_MS;
        if seen.back().is_none_or(|(end, _)| *end < high_watermark) {
            seen.push_back((high_watermark, mono_ms));
        }
        while seen.front().is_some_and(|(end, _)| *end <= stable)
            || seen.get(1).is_some_and(is_late)
        {
            seen.pop_front();
        }
        seen.front().is_some_and(is_late)
    }
}

fn keep_first(records: &mut Vec<ScheduledRecord>, count: u32) {
    records.sort_by_key(|at| {
        (
            at.deliver_at_ms.unwrap_or(i64::MAX),
            at.partition,
            at.offset,
        )
    });
    records.truncate(count as usize);
}

impl Delays {
    /// Describes one problem of each topic, those of paused topics last.
    pub(super) fn problems<'a>(
        &self,
        replicas: impl Iterator<Item = &'a Arc<Delayed>>,
    ) -> Option<String> {
        const NAMED_MAX: usize = 5;
        let by_topic = BTreeMap::from_iter(replicas.filter_map(|replica| {
            let is_paused = replica.topic.config.load().delivery.is_paused;
            Some(((is_paused, &replica.topic.name), self.problem_of(replica)?))
        }));
        let mut problems = Vec::from_iter(by_topic.into_values());
        if problems.len() > NAMED_MAX {
            let others = problems.split_off(NAMED_MAX).len();
            problems.push(format!("{others} more topic(s) have problems"));
        }
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    fn problem_of(&self, replica: &Delayed) -> Option<String> {
        let problem = match self.scheduler_of(&replica.partition) {
            Some(scheduler) => Some(scheduler.status().problem).filter(|text| !text.is_empty()),
            None => replica.problem.lock().clone(),
        };
        Some(format!(
            "delayed delivery from {}/{}: {}",
            replica.topic.name, replica.partition.number, problem?
        ))
    }

    /// Describes the partitions of a delay topic that this broker leads.
    pub fn local_status(&self, request: &DelayStatusRequest) -> DescribeDelaysResponse {
        let mut response = DescribeDelaysResponse::default();
        let topic = self.host.replicas.directory.by_id_bytes(&request.topic_id);
        for partition in topic.map(|topic| topic.hosted()).unwrap_or_default() {
            let Some(scheduler) = self.scheduler_of(&partition).filter(|at| at.leads()) else {
                continue;
            };
            let start_offset = scheduler
                .is_loaded()
                .then(|| scheduler.schedule.lock().start());
            response.partitions.push(DelayPartition {
                start_offset,
                ..scheduler.status()
            });
            let mut schedule = scheduler.schedule.lock();
            let first = schedule.first(request.max_records as usize);
            response
                .records
                .extend(first.into_iter().map(|entry| ScheduledRecord {
                    partition: partition.number,
                    offset: schedule.location(entry),
                    deliver_at_ms: entry.time_ms(),
                }));
            keep_first(&mut response.records, request.max_records);
        }
        response
    }

    /// Collects the status of a delay topic from its leaders.
    pub async fn status(&self, topic: &Topic, max_records: u32) -> DescribeDelaysResponse {
        let (topology, request) = (
            &self.host.replicas.topology,
            &DelayStatusRequest {
                topic_id: id_bytes(topic.id),
                max_records,
            },
        );
        let numbers = 0..topic.partitions.len() as i32;
        let leaders = BTreeSet::from_iter(
            numbers
                .clone()
                .filter_map(|number| Some(topology.leader_of(topic.id, number)?.1)),
        );
        let calls = leaders.into_iter().map(|leader| async move {
            match topology.peers().filter(|_| leader != topology.me()) {
                Some(peers) => peers
                    .call(leader, &calls::DELAY_STATUS, request, RESPONSE_TIMEOUT)
                    .await
                    .unwrap_or_default(),
                None => self.local_status(request),
            }
        });
        let (mut known, mut records) = (BTreeMap::new(), Vec::new());
        for response in join_all(calls).await {
            known.extend(response.partitions.into_iter().map(|at| (at.partition, at)));
            records.extend(response.records);
        }
        keep_first(&mut records, max_records);
        let unknown = |partition| DelayPartition {
            partition,
            problem: "no leader has responded".to_owned(),
            ..DelayPartition::default()
        };
        let partitions = numbers
            .map(|number| known.remove(&number).unwrap_or_else(|| unknown(number)))
            .collect();
        DescribeDelaysResponse {
            partitions,
            records,
            ..DescribeDelaysResponse::default()
        }
    }

    pub fn write_metrics(&self, text: &mut Text) {
        let schedulers = Vec::from_iter(self.schedulers.lock().values().cloned());
        let all = Vec::from_iter(schedulers.iter().map(|at| at.status()));
        let delivered = self.delivered_records.load(Ordering::Relaxed);
        if delivered > 0 || !all.is_empty() {
            text.unlabeled(&DELAY_DELIVERED, delivered);
        }
        let Some(overdue_ms) = all.iter().map(|at| at.overdue_ms).max() else {
            return;
        };
        let waiting: Option<i64> = all.iter().map(|at| at.waiting).sum();
        if let Some(waiting) = waiting {
            text.unlabeled(&DELAY_WAITING, waiting);
        }
        if waiting.is_some() || overdue_ms > 0 {
            text.unlabeled(&DELAY_OVERDUE, overdue_ms as f64 / 1000.0);
        }
    }
}
