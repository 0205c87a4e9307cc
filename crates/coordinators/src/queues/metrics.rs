//! Queue metrics. Each queue is reported by its coordinator.

use timberline_base::metrics::catalog::{
    SHARE_GROUP_DEAD_LETTERS, SHARE_GROUP_FAILING, SHARE_GROUP_FINISHED, SHARE_GROUP_LAG,
    SHARE_GROUP_LIMITED, SHARE_GROUP_OLDEST, SHARE_GROUP_RECORDS, SHARE_GROUP_WORKERS,
    SHARE_GROUPS, SHARE_GROUPS_MEMORY,
};
use timberline_base::metrics::text::Text;
use timberline_proto::v1::{DescribeQueueResponse, QueuePartition, QueueTotals};

use crate::queues::Queues;
use crate::queues::monitor::oldest_ms;

fn sum(queue: &DescribeQueueResponse, value: impl Fn(&QueuePartition) -> i64) -> i64 {
    queue.partitions.iter().map(value).sum()
}

/// Writes series for at most `groups_max` queues, those with the oldest records.
pub fn write(queues: &Queues, groups_max: usize, text: &mut Text) {
    if !queues.coordinators.is_in_use() {
        return;
    }
    let mut all = queues.monitor.latest();
    text.unlabeled(&SHARE_GROUPS, all.len());
    text.unlabeled(&SHARE_GROUPS_MEMORY, queues.coordinators.memory_bytes());
    all.truncate(groups_max);
    type Gauge = fn(&DescribeQueueResponse) -> Option<f64>;
    let gauges: [(_, Gauge); 6] = [
        (&SHARE_GROUP_DEAD_LETTERS, |queue| {
            Some(queue.awaiting_redrive? as f64)
        }),
        (&SHARE_GROUP_LAG, |queue| {
            queue
                .partitions
                .iter()
                .map(|at| at.lag)
                .sum::<Option<i64>>()
                .map(|lag| lag as f64)
        }),
        (&SHARE_GROUP_OLDEST, |queue| {
            oldest_ms(queue).map(|ms| ms as f64 / 1000.0)
        }),
        (&SHARE_GROUP_WORKERS, |queue| Some(queue.workers.into())),
        (&SHARE_GROUP_LIMITED, |queue| {
            Some(sum(queue, |at| (!at.limit.is_empty()).into()) as f64)
        }),
        (&SHARE_GROUP_FAILING, |queue| {
            Some(sum(queue, |at| (!at.problem.is_empty()).into()) as f64)
        }),
    ];
    for (spec, gauge) in gauges {
        let mut samples = text.metric(spec);
        for (queue, value) in all.iter().filter_map(|queue| Some((queue, gauge(queue)?))) {
            samples.add(&[&queue.group_id], value);
        }
    }
    let mut records = text.metric(&SHARE_GROUP_RECORDS);
    for queue in &all {
        let group = queue.group_id.as_str();
        records.add(&[group, "locked"], sum(queue, |at| at.locked));
        records.add(&[group, "retrying"], sum(queue, |at| at.retrying));
        records.add(
            &[group, "dead_letter_pending"],
            sum(queue, |at| at.dead_letters_pending),
        );
    }
    let mut finished = text.metric(&SHARE_GROUP_FINISHED);
    for queue in &all {
        let mut add = |outcome, total: fn(QueueTotals) -> i64| {
            finished.add(
                &[&queue.group_id, outcome],
                sum(queue, |at| at.totals.map_or(0, total)),
            );
        };
        add("accepted", |totals| totals.accepted);
        add("dead_lettered", |totals| totals.dead_lettered);
        add("dropped", |totals| totals.dropped);
        add("lost", |totals| totals.lost);
        add("skipped", |totals| totals.skipped);
        add("discarded", |totals| totals.discarded);
    }
}
