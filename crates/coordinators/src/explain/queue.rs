//! Diagnoses why a queue lags. Each partition gets the first cause that applies to it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::ConsumerActivityResponse;
use timberline_proto::v1::{
    AffectedPartition, DescribeQueueResponse, ExplainGroupResponse, GroupFinding, QueuePartition,
    QueueRecordState, Remedy, UnfinishedRecord,
};

use super::findings::{command, span};
use super::millis;

/// Maximum number of partitions that a finding lists, and of those with a line of evidence.
const PARTITIONS_MAX: usize = 20;
const EVIDENCE_MAX: usize = 3;

/// The causes, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NoLeader,
    DeadLettersBlocked,
    Unreadable,
    LeaderChange,
    AccessDenied,
    NoWorkers,
    Quota,
    UnfinishedLimit,
    MemoryLimit,
    LockLimit,
    KeyOrder,
    OpenTransaction,
    Retrying,
    SlowRecord,
    SlowWorkers,
}

impl Cause {
    /// The name, the summary and the advice.
    fn text(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Cause::NoLeader => (
                "no_leader",
                "A partition's leader does not respond.",
                "Restore the brokers that have its replicas.",
            ),
            Cause::DeadLettersBlocked => (
                "dead_letters_blocked",
                "Dead letters cannot be copied, so their records stay unfinished.",
                "Correct the cause in the evidence. Copying then continues by itself.",
            ),
            Cause::Unreadable => (
                "unreadable",
                "The leader cannot read the next record.",
                "Repair the log or the store. To give up a record, use `timberline queue discard`.",
            ),
            Cause::LeaderChange => (
                "leader_change",
                "Delivery is paused until workers finish the records that cannot move to the next leader.",
                "Wait for the leader change. shutdown.drain_timeout limits the pause.",
            ),
            Cause::AccessDenied => (
                "access_denied",
                "A client is denied access to the queue or its topics.",
                "If it is a worker, remove any ACL that denies it, and grant it read permission on the group and its topics.",
            ),
            Cause::NoWorkers => (
                "no_workers",
                "Records are waiting, and no worker fetches them.",
                "Start a worker, or check the logs of those that should be running.",
            ),
            Cause::Quota => ("quota", "The workers are throttled.", "Raise their quota."),
            Cause::UnfinishedLimit => (
                "unfinished_limit",
                "The queue reads no new records because too many are unfinished.",
                "Find out why records fail or share one key, and retry or discard them. Otherwise raise share.partition.max.unfinished.records.",
            ),
            Cause::MemoryLimit => (
                "unfinished_limit",
                "The queue reads no new records because its unfinished ones take too much of the broker's memory.",
                "Find out why records fail or share one key, and retry or discard them.",
            ),
            Cause::LockLimit => (
                "lock_limit",
                "The workers hold as many records as the queue allows.",
                "If workers are idle, raise share.partition.max.record.locks. Otherwise add workers.",
            ),
            Cause::KeyOrder => (
                "key_order",
                "Records wait for an earlier record with the same key.",
                "Look for a failing record or a frequent key. More workers do not help.",
            ),
            Cause::OpenTransaction => (
                "open_transaction",
                "An open transaction holds back this read_committed queue.",
                "End or abort the transaction.",
            ),
            Cause::Retrying => (
                "retrying",
                "Records have failed and wait for their next attempt.",
                "Look for the failure in the workers' logs.",
            ),
            Cause::SlowRecord => (
                "slow_record",
                "A worker holds an old record.",
                "Check that the worker does not hang while it renews the lock.",
            ),
            Cause::SlowWorkers => (
                "slow_workers",
                "The workers have not caught up with the topic.",
                "Add workers, or make them faster.",
            ),
        }
    }

    fn remedies(self) -> &'static [Remedy] {
        match self {
            Cause::NoLeader => &[Remedy::CheckCluster],
            Cause::Unreadable => &[Remedy::CheckCluster, Remedy::DiscardJob],
            Cause::AccessDenied | Cause::Quota => &[Remedy::ChangeAccess],
            Cause::OpenTransaction => &[Remedy::EndTransaction],
            Cause::Retrying => &[Remedy::ListRetryingJobs],
            Cause::SlowRecord | Cause::LeaderChange => &[Remedy::ListLockedJobs],
            Cause::UnfinishedLimit | Cause::MemoryLimit => &[Remedy::ListJobs, Remedy::DiscardJob],
            Cause::KeyOrder => &[Remedy::ListJobs],
            _ => &[],
        }
    }

    fn command(self, group: &str) -> String {
        match self {
            Cause::NoLeader | Cause::Unreadable => "timberline cluster health".to_owned(),
            Cause::AccessDenied => "timberline acl list".to_owned(),
            Cause::Quota => "timberline quota list".to_owned(),
            Cause::OpenTransaction => "timberline transaction list".to_owned(),
            Cause::Retrying => command("queue records", group, " --state retrying"),
            Cause::SlowRecord | Cause::LeaderChange => {
                command("queue records", group, " --state locked")
            }
            Cause::UnfinishedLimit | Cause::MemoryLimit | Cause::KeyOrder => {
                command("queue records", group, "")
            }
            _ => command("queue describe", group, ""),
        }
    }
}

fn cause_of(
    partition: &QueuePartition,
    (has_members, has_busy_worker): (bool, bool),
    activity: &ConsumerActivityResponse,
    max_delay: Duration,
) -> Option<Cause> {
    let is_late = |ms: Option<i64>| millis(ms.unwrap_or(0)) > max_delay;
    let lag = partition.lag.unwrap_or(0);
    // A denied topic keeps a worker from joining, and so from reading the others.
    let is_denied = (activity.denials.iter()).any(|denial| {
        denial.is_known_client
            && (!has_members
                || (denial.topic.as_ref()).is_none_or(|topic| *topic == partition.topic))
    });
    if let Some(error) = &partition.error {
        return match ApiError::from_item(error).reason {
            Some(
                Reason::NoLeader | Reason::NotLeader | Reason::PeerUnreachable | Reason::Timeout,
            ) => Some(Cause::NoLeader),
            Some(Reason::DataDamaged | Reason::TierUnavailable) => Some(Cause::Unreadable),
            _ => None,
        };
    }
    Some(match partition.limit.as_str() {
        _ if !partition.problem.is_empty() && partition.dead_letters_pending > 0 => {
            Cause::DeadLettersBlocked
        }
        _ if !partition.problem.is_empty() => Cause::Unreadable,
        _ if lag > 0 && partition.oldest_ms.is_none() => Cause::Unreadable,
        _ if !is_late(partition.oldest_ms) => return None,
        "leader_change" => Cause::LeaderChange,
        _ if partition.workers == 0 && is_denied => Cause::AccessDenied,
        _ if partition.workers == 0 && !has_busy_worker => Cause::NoWorkers,
        _ if !activity.throttles.is_empty() => Cause::Quota,
        "unfinished" => Cause::UnfinishedLimit,
        "memory" => Cause::MemoryLimit,
        "locks" => Cause::LockLimit,
        "key_order" => Cause::KeyOrder,
        _ if is_late(partition.open_transaction_ms) => Cause::OpenTransaction,
        _ if partition.retrying > 0 => Cause::Retrying,
        _ if partition.locked > 0
            && (lag == partition.locked || partition.finished_ahead > lag - partition.locked) =>
        {
            Cause::SlowRecord
        }
        _ => Cause::SlowWorkers,
    })
}

fn evidence(partition: &QueuePartition) -> String {
    let name = format!("{}/{}", partition.topic, partition.partition);
    match &partition.error {
        Some(error) => format!("{name}: {}.", error.message),
        None if !partition.problem.is_empty() => format!("{name}: {}.", partition.problem),
        None if partition.oldest_ms.is_none() => format!(
            "{name}: the store has failed to provide offset {}.",
            partition.start_offset
        ),
        None => format!(
            "{name}: {} unfinished, {} locked, {} in back-off. The oldest is offset {}, written {} ago.",
            partition.lag.unwrap_or(0),
            partition.locked,
            partition.retrying,
            partition.start_offset,
            span(millis(partition.oldest_ms.unwrap_or(0))),
        ),
    }
}

fn finding(
    cause: Cause,
    group: &str,
    mut partitions: Vec<&QueuePartition>,
    activity: &ConsumerActivityResponse,
) -> GroupFinding {
    partitions.sort_by_key(|partition| Reverse(partition.lag));
    let mut lines: Vec<String> = match cause {
        Cause::AccessDenied => activity
            .denials
            .iter()
            .map(|denial| denial.description.clone())
            .collect(),
        Cause::Quota => activity.throttles.clone(),
        _ => Vec::new(),
    };
    lines.dedup();
    lines.truncate(EVIDENCE_MAX);
    lines.extend(
        partitions
            .iter()
            .take(EVIDENCE_MAX)
            .map(|partition| evidence(partition)),
    );
    let affected = partitions
        .iter()
        .take(PARTITIONS_MAX)
        .map(|partition| AffectedPartition {
            topic: partition.topic.clone(),
            partition: partition.partition,
            offset: Some(partition.start_offset),
        });
    let (name, summary, advice) = cause.text();
    GroupFinding {
        cause: name.to_owned(),
        summary: summary.to_owned(),
        evidence: lines,
        advice: advice.to_owned(),
        command: cause.command(group),
        partitions: affected.collect(),
        catch_up_ms: None,
        remedies: cause
            .remedies()
            .iter()
            .map(|remedy| *remedy as i32)
            .collect(),
    }
}

/// The partitions in which a blocked key may contribute to a finding. Those whose leader has reported
/// one come first, and then those with the most lag.
pub fn blocked_partitions<'a>(
    queue: &'a DescribeQueueResponse,
    finding: &GroupFinding,
) -> Vec<&'a QueuePartition> {
    let affected = finding.partitions.iter().filter_map(|affected| {
        let mut partitions = queue.partitions.iter();
        partitions.find(|at| at.topic == affected.topic && at.partition == affected.partition)
    });
    // A locked record blocks its key in any busy queue. Without workers, the leader may not have
    // loaded the keys.
    let mut candidates = Vec::from_iter(affected.filter(|at| {
        at.error.is_none()
            && (at.retrying + at.dead_letters_pending > 0
                || is_about_keys(finding) && at.blocking_offset.is_some())
    }));
    candidates.sort_by_key(|at| at.blocking_offset.is_none());
    candidates
}

/// Whether freeing a blocked key is the remedy for a finding.
fn is_about_keys(finding: &GroupFinding) -> bool {
    let causes = [
        Cause::KeyOrder,
        Cause::UnfinishedLimit,
        Cause::Retrying,
        Cause::SlowRecord,
    ];
    causes.iter().any(|cause| finding.cause == cause.text().0)
}

/// Names the record that blocks a key, and the command that frees the key. `record` is absent if the
/// caller may not read it.
pub fn add_blocking_record(
    finding: &mut GroupFinding,
    group: &str,
    (partition, offset): (&QueuePartition, i64),
    record: Option<UnfinishedRecord>,
) {
    let record = record.unwrap_or_default();
    let key = record.key.as_deref().map(String::from_utf8_lossy);
    let key = key.map_or("its key".to_owned(), |key| format!("the key {key:?}"));
    let (remaining, attempts) = (
        span(millis(record.remaining_ms.unwrap_or(0))),
        record.attempts,
    );
    let position = format!(
        " --topic={} --partition {} --offset {offset}",
        partition.topic, partition.partition
    );
    let (state, remedy) = match record.state() {
        QueueRecordState::Retrying => (
            format!(" Attempt {attempts} has failed, and the next is in {remaining}."),
            Some((
                "queue retry",
                "",
                "Retry it now, or give it up with `timberline queue discard`.",
            )),
        ),
        QueueRecordState::Locked => (
            format!(" It is in attempt {attempts}, held by {}.", record.holder),
            Some((
                "queue retry",
                " --force",
                "If that worker hangs, stop it and retry the record. Otherwise the key is too frequent, and more workers do not help.",
            )),
        ),
        _ => (String::new(), None),
    };
    let (topic, number) = (&partition.topic, partition.partition);
    finding.evidence.push(format!(
        "Offset {offset} of {topic}/{number} blocks {key}.{state}"
    ));
    if let Some((subcommand, flag, advice)) = remedy {
        let command = command(subcommand, group, &format!("{position}{flag}"));
        if is_about_keys(finding) {
            (finding.advice, finding.command) = (advice.to_owned(), command);
            finding.remedies = vec![Remedy::RetryJob.into()];
            if record.state() == QueueRecordState::Retrying {
                finding.push_remedies(Remedy::DiscardJob);
            }
        } else if record.state() == QueueRecordState::Retrying {
            finding.advice += &format!(" To free the blocked key, run `{command}`.");
            finding.push_remedies(Remedy::RetryJob);
        }
    }
}

/// Names the examined topics, because a deleted one leaves the queue even if it is created again.
fn topics_of(queue: &DescribeQueueResponse) -> String {
    let names = BTreeSet::from_iter(queue.partitions.iter().map(|at| at.topic.as_str()));
    match names.len() {
        ..=EVIDENCE_MAX => Vec::from_iter(names).join(", "),
        count => format!("its {count} topics"),
    }
}

/// `gaps` are the reasons why the queue cannot be declared healthy.
pub fn diagnose_queue(
    queue: &DescribeQueueResponse,
    activity: &ConsumerActivityResponse,
    max_delay: Duration,
    mut gaps: Vec<String>,
) -> ExplainGroupResponse {
    let mut by_cause = BTreeMap::<Cause, Vec<&QueuePartition>>::new();
    // A worker that is busy with a record of one partition does not fetch from the others.
    let busy = queue.partitions.iter().filter(|at| at.locked > 0);
    let busy: BTreeSet<&str> = busy.map(|at| at.topic.as_str()).collect();
    for partition in &queue.partitions {
        let workers = (
            !queue.members.is_empty(),
            busy.contains(partition.topic.as_str()),
        );
        match cause_of(partition, workers, activity, max_delay) {
            Some(cause) => by_cause.entry(cause).or_default().push(partition),
            None if partition.error.is_some() && gaps.len() < EVIDENCE_MAX => {
                gaps.push(evidence(partition));
            }
            None => {}
        }
    }
    let mut without_state = queue.partitions.iter().filter(|at| at.totals.is_none());
    if let Some(at) = without_state.find(|at| at.log_start_offset > Some(0)) {
        gaps.push(format!(
            "Records of {}/{} were deleted before any worker read that partition. They are not counted as lost.",
            at.topic, at.partition
        ));
    }
    let has_trimmed = |at: &&QueuePartition| at.log_start_offset > Some(at.start_offset);
    if let Some(at) = (queue.partitions.iter().filter(has_trimmed)).find(|at| at.locked > 0) {
        gaps.push(format!(
            "Offset {} of {}/{} was deleted while it was unfinished, so its age is unknown. A worker may still hold it; see `{}`.",
            at.start_offset,
            at.topic,
            at.partition,
            Cause::SlowRecord.command(&queue.group_id),
        ));
    }
    if let Some(at) = (queue.partitions.iter().filter(has_trimmed)).find(|at| at.locked == 0) {
        gaps.push(format!(
            "Offset {} of {}/{} was deleted before the queue finished it. Such records may not be counted as lost yet.",
            at.start_offset, at.topic, at.partition,
        ));
    }
    let is_unread = |topic: &String| queue.partitions.iter().all(|at| at.topic != *topic);
    let is_kept_out = (activity.denials.iter())
        .any(|denial| queue.partitions.is_empty() || denial.topic.as_ref().is_some_and(is_unread));
    // A denied stranger may be the missing worker, but does not prove that there is one.
    let lacks_workers = by_cause.contains_key(&Cause::NoWorkers);
    if is_kept_out || lacks_workers && !activity.denials.is_empty() {
        by_cause.entry(Cause::AccessDenied).or_default();
    } else if queue.partitions.is_empty() {
        gaps.push("No worker has fetched from a topic that you may describe.".to_owned());
    }
    let findings = by_cause
        .into_iter()
        .map(|(cause, partitions)| finding(cause, &queue.group_id, partitions, activity));
    let findings: Vec<_> = findings.collect();
    let (status, summary) = match findings.first() {
        Some(first) => ("problem", first.summary.clone()),
        None if gaps.is_empty() => (
            "healthy",
            format!(
                "No unfinished record in {} is older than {}.",
                topics_of(queue),
                span(max_delay)
            ),
        ),
        None => ("unknown", "Some evidence is missing.".to_owned()),
    };
    let totals = || {
        queue
            .partitions
            .iter()
            .filter_map(|partition| partition.totals)
    };
    for (count, fate) in [
        (
            totals().map(|totals| totals.lost).sum::<i64>(),
            "deleted by retention or a trim before they were finished",
        ),
        (
            totals().map(|totals| totals.dropped).sum(),
            "dropped by an earlier release, because the queue had no dead-letter topic",
        ),
        (
            totals().map(|totals| totals.discarded).sum(),
            "discarded by an operator",
        ),
        (
            totals().map(|totals| totals.dead_lettered).sum(),
            "copied to the dead-letter topic",
        ),
    ] {
        if count > 0 {
            gaps.push(format!("Records {fate}: {count}."));
        }
    }
    if let Some(count) = queue.awaiting_redrive.filter(|count| *count > 0) {
        let bound = if queue.shares_dead_letter_topic {
            "at most "
        } else {
            ""
        };
        gaps.push(format!(
            "Dead letters that await a redrive: {bound}{count}."
        ));
    } else if queue.awaiting_redrive.is_none() && totals().any(|totals| totals.dead_lettered > 0) {
        gaps.push(
            "It is unknown how many dead letters await a redrive; check the dead-letter topic."
                .to_owned(),
        );
    }
    ExplainGroupResponse {
        status: status.to_owned(),
        summary,
        findings,
        notes: gaps,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The causes for one partition whose worker has left ten records unfinished for a minute.
    fn causes(change: fn(&mut QueuePartition)) -> Vec<String> {
        let mut partition = QueuePartition {
            lag: Some(10),
            oldest_ms: Some(60_000),
            workers: 1,
            ..QueuePartition::default()
        };
        change(&mut partition);
        let findings = diagnosis(partition).1.findings;
        findings.into_iter().map(|finding| finding.cause).collect()
    }

    fn diagnosis(partition: QueuePartition) -> (DescribeQueueResponse, ExplainGroupResponse) {
        let queue = DescribeQueueResponse {
            partitions: vec![partition],
            ..DescribeQueueResponse::default()
        };
        let found = diagnose_queue(
            &queue,
            &Default::default(),
            Duration::from_secs(12),
            Vec::new(),
        );
        (queue, found)
    }

    #[test]
    fn a_slow_record_may_block_its_key() {
        let (queue, found) = diagnosis(QueuePartition {
            lag: Some(3),
            oldest_ms: Some(60_000),
            workers: 1,
            locked: 1,
            finished_ahead: 20,
            blocking_offset: Some(0),
            ..QueuePartition::default()
        });
        assert_eq!(blocked_partitions(&queue, &found.findings[0]).len(), 1);
    }

    #[test]
    fn a_queue_with_a_deleted_unfinished_record_is_not_healthy() {
        for locked in [0, 1] {
            let (_, found) = diagnosis(QueuePartition {
                lag: Some(locked),
                oldest_ms: Some(0),
                locked,
                log_start_offset: Some(1),
                totals: Some(Default::default()),
                ..QueuePartition::default()
            });
            assert_eq!(found.status, "unknown");
        }
    }

    #[test]
    fn each_state_has_its_cause() {
        assert_eq!(causes(|_| {}), ["slow_workers"]);
        assert_eq!(causes(|at| at.workers = 0), ["no_workers"]);
        assert_eq!(causes(|at| at.retrying = 1), ["retrying"]);
        assert_eq!(causes(|at| at.limit = "locks".into()), ["lock_limit"]);
        assert_eq!(
            causes(|at| at.limit = "memory".into()),
            ["unfinished_limit"]
        );
        assert_eq!(
            causes(|at| at.limit = "leader_change".into()),
            ["leader_change"]
        );
        assert_eq!(causes(|at| at.limit = "key_order".into()), ["key_order"]);
        assert_eq!(
            causes(|at| (at.locked, at.finished_ahead) = (1, 500)),
            ["slow_record"]
        );
        assert_eq!(
            causes(|at| (at.lag, at.locked, at.finished_ahead) = (Some(1), 1, 1)),
            ["slow_record"]
        );
        assert_eq!(
            causes(|at| (at.lag, at.locked) = (Some(1), 1)),
            ["slow_record"]
        );
        assert_eq!(
            causes(|at| at.open_transaction_ms = Some(60_000)),
            ["open_transaction"]
        );
    }

    #[test]
    fn only_an_error_about_the_leader_blames_the_leader() {
        fn fail(partition: &mut QueuePartition, reason: Reason) {
            partition.error = Some(ApiError::new(reason, "x").to_item());
        }
        assert_eq!(causes(|at| fail(at, Reason::NoLeader)), ["no_leader"]);
        assert_eq!(causes(|at| fail(at, Reason::DataDamaged)), ["unreadable"]);
        assert_eq!(causes(|at| at.oldest_ms = None), ["unreadable"]);
        assert_eq!(causes(|at| fail(at, Reason::Internal)), [""; 0]);
    }

    #[test]
    fn only_failures_are_reported_before_a_record_is_late() {
        assert_eq!(
            causes(|at| (at.oldest_ms, at.workers) = (Some(0), 0)),
            [""; 0]
        );
        assert_eq!(
            causes(|at| (at.oldest_ms, at.problem) = (Some(0), "x".into())),
            ["unreadable"]
        );
        assert_eq!(
            causes(|at| (at.dead_letters_pending, at.problem) = (1, "x".into())),
            ["dead_letters_blocked"]
        );
    }
}
