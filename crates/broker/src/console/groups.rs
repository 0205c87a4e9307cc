//! Group pages: lag, assignments and rebalances.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{ExplainGroupRequest, GroupFinding, GroupPartition, TopicPartitions};
use uuid::Uuid;

use super::Console;
use super::history::{
    GROUPS_MAX, GroupChange, GroupHistory, History, SAMPLE_MS, Series, state_name,
};
use super::lag::{self, lag_of};
use timberline_node::{Operation, Overview, Resource};
use timberline_state::metadata::table::topic_id;

/// Maximum number of groups listed.
const LISTED_MAX: usize = 500;
/// Maximum partitions listed per group; those with the highest lag take priority.
const PARTITIONS_MAX: usize = 1000;
/// Maximum topics listed per group.
const TOPICS_MAX: usize = 5;

#[derive(Serialize)]
pub(super) struct List {
    me: i32,
    sample_ms: u64,
    groups: Vec<Row>,
    /// Number of groups that match the filter; `count` is the total.
    found: usize,
    count: usize,
    /// Errors from coordinators that did not respond.
    errors: Vec<String>,
}

#[derive(Serialize)]
struct Row {
    id: String,
    state: &'static str,
    members: usize,
    coordinator: i32,
    lag: Option<i64>,
    lag_ms: Option<i64>,
    topics: Vec<String>,
    topics_count: usize,
    lag_chart: Series<i64>,
    lag_ms_chart: Series<i64>,
}

/// The sampled groups that the visitor may see.
pub(super) fn shown_groups<'a>(
    cluster: &Overview,
    history: &'a History,
) -> impl Iterator<Item = (&'a String, &'a GroupHistory)> {
    history
        .groups
        .iter()
        .filter(|(id, _)| cluster.shows(Resource::Group(id)))
}

/// Whether a group's samples include topics that the visitor may not see.
fn has_hidden_topics(cluster: &Overview, group: &GroupHistory) -> bool {
    let topics = group.last.partitions.iter().map(|entry| &entry.topic);
    BTreeSet::from_iter(topics)
        .into_iter()
        .any(|topic| !cluster.shows(Resource::Topic(topic)))
}

/// Has the visitor's first matching groups sampled. Returns the reasons why their samples are incomplete.
pub(super) fn request_samples(
    console: &Console,
    cluster: &Overview,
    filter: &str,
    count: usize,
) -> Vec<String> {
    let (history, mut unsampled) = (&mut *console.history.lock(), 0);
    let (mut partial, mut age_ms, now_ms) = (0, 0, timberline_node::now_ms());
    let matching = history
        .group_ids
        .iter()
        .filter(|id| id.contains(filter) && cluster.shows(Resource::Group(id)));
    for (at, id) in matching.take(count).enumerate() {
        let has_room = history.requested_groups.len() < 4 * GROUPS_MAX
            || history.requested_groups.contains_key(id);
        if at < GROUPS_MAX && has_room {
            history
                .requested_groups
                .insert(id.clone(), std::time::Instant::now());
        }
        let Some(group) = history.groups.get(id) else {
            unsampled += 1;
            continue;
        };
        age_ms = age_ms.max(now_ms - group.at_ms);
        partial += usize::from(
            group
                .last
                .partitions
                .iter()
                .any(|at| at.error.is_some() && cluster.shows(Resource::Topic(&at.topic))),
        );
    }
    let mut errors = history.group_errors.clone();
    if unsampled > 0 {
        errors.push(format!("{unsampled} of the groups have not been sampled"));
    }
    if partial > 0 {
        errors.push(format!(
            "the lag of {partial} of the groups omits partitions in which it is unknown"
        ));
    }
    if age_ms > 3 * SAMPLE_MS as i64 {
        errors.push(format!("the samples are up to {} s old", age_ms / 1000));
    }
    if !history.has_sampled_groups {
        errors.push("the groups have not been sampled yet".to_owned());
    }
    errors
}

pub(super) fn list(console: &Console, cluster: &Overview, filter: &str) -> List {
    let errors = request_samples(console, cluster, filter, LISTED_MAX);
    let history = &*console.history.lock();
    let visible = Vec::from_iter(
        history
            .group_ids
            .iter()
            .filter(|id| cluster.shows(Resource::Group(id))),
    );
    let matching = || visible.iter().copied().filter(|id| id.contains(filter));

    let found = || shown_groups(cluster, history).filter(|(id, _)| id.contains(filter));
    let rows = found().take(LISTED_MAX).map(|(id, group)| {
        let mut filtered;
        let group = if has_hidden_topics(cluster, group) {
            filtered = GroupHistory {
                last: group.last.clone(),
                ..GroupHistory::default()
            };
            filtered
                .last
                .partitions
                .retain(|entry| cluster.shows(Resource::Topic(&entry.topic)));
            filtered.last.has_hidden_topics = true;
            &filtered
        } else {
            group
        };
        let last = &group.last;
        let (lag, lag_ms) = lag_of(last);
        let topics: BTreeSet<&str> = last
            .partitions
            .iter()
            .map(|entry| entry.topic.as_str())
            .collect();
        Row {
            id: id.clone(),
            state: state_name(last.state()),
            members: last.members.len(),
            coordinator: last.coordinator_id,
            lag,
            lag_ms,
            topics_count: topics.len(),
            topics: topics
                .into_iter()
                .take(TOPICS_MAX)
                .map(str::to_owned)
                .collect(),
            lag_chart: group.lag.clone(),
            lag_ms_chart: group.lag_ms.clone(),
        }
    });

    List {
        me: cluster.me(),
        sample_ms: SAMPLE_MS,
        groups: rows.collect(),
        found: found().count().max(matching().count()),
        count: shown_groups(cluster, history).count().max(visible.len()),
        errors,
    }
}

#[derive(Serialize)]
pub(super) struct GroupPage {
    me: i32,
    sample_ms: u64,
    id: String,
    state: &'static str,
    assignor: String,
    epoch: i64,
    coordinator: i32,
    lag: Option<i64>,
    lag_ms: Option<i64>,
    members: Vec<Member>,
    partitions: Vec<PartitionRow>,
    partitions_count: usize,
    lag_chart: Series<i64>,
    lag_ms_chart: Series<i64>,
    /// The group's recent changes, newest first.
    changes: Vec<GroupChange>,
    explanation: Value,
    dead_letter_topic: String,
    reopened: i32,
    may_reset: bool,
    /// The group's topics that the visitor may read, which a reset requires.
    readable_topics: BTreeSet<String>,
}

#[derive(Serialize)]
struct Member {
    id: String,
    instance: Option<String>,
    client: String,
    address: String,
    rack: String,
    epoch: i64,
    connected: bool,
    assigned: Vec<Assigned>,
    /// Whether the member still has partitions to release or acquire.
    moving: bool,
}

#[derive(Serialize)]
struct Assigned {
    topic: String,
    partitions: Vec<i32>,
}

#[derive(Serialize)]
struct PartitionRow {
    topic: String,
    partition: i32,
    member: String,
    committed: Option<i64>,
    committed_at_ms: Option<i64>,
    metadata: String,
    start: Option<i64>,
    end: Option<i64>,
    lag: Option<i64>,
    lag_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl PartitionRow {
    fn of(entry: GroupPartition) -> PartitionRow {
        PartitionRow {
            topic: entry.topic,
            partition: entry.partition,
            member: entry.member_id,
            committed: entry.committed_offset,
            committed_at_ms: entry.committed_at_ms,
            metadata: entry.metadata,
            start: entry.log_start_offset,
            end: entry.end_offset,
            lag: entry.lag,
            lag_ms: entry.lag_ms,
            error: entry.error.map(|error| error.message),
        }
    }
}

fn assigned(cluster: &Overview, all: &[TopicPartitions]) -> Vec<Assigned> {
    let table = cluster.table();
    let name = |bytes: &[u8]| {
        let id: Uuid = topic_id(bytes).unwrap_or_default();
        let known = table
            .topic(id)
            .filter(|topic| cluster.shows(Resource::Topic(&topic.name)));
        known.map_or_else(|| id.to_string(), |topic| topic.name.clone())
    };
    let all = all.iter().map(|entry| Assigned {
        topic: name(&entry.topic_id),
        partitions: entry.partitions.clone(),
    });
    let mut all: Vec<Assigned> = all.collect();
    all.sort_by(|a, b| a.topic.cmp(&b.topic));
    all
}

/// The diagnosis, with the fields of `timberline group explain -o json`, and the remedies.
pub(super) async fn explain(cluster: &Overview, id: &str) -> Value {
    let finding = |finding: GroupFinding| {
        let partitions = finding
            .partitions
            .iter()
            .map(|at| json!({"topic": at.topic, "partition": at.partition, "offset": at.offset}));
        let may_configure = finding
            .partitions
            .first()
            .is_some_and(|at| cluster.may(Operation::AlterConfigs, Resource::Topic(&at.topic)));
        json!({
            "may_configure": may_configure,
            "cause": finding.cause,
            "summary": finding.summary,
            "evidence": finding.evidence,
            "advice": finding.advice,
            "command": finding.command,
            "partitions": partitions.collect::<Value>(),
            "remedies": finding.remedies().map(|remedy| remedy.as_str_name()).collect::<Value>(),
            "catch_up_ms": finding.catch_up_ms,
        })
    };
    match cluster
        .call(ExplainGroupRequest {
            group_id: id.to_owned(),
            max_delay_ms: 0,
        })
        .await
    {
        Ok(response) => json!({
            "status": response.status,
            "summary": response.summary,
            "findings": response.findings.into_iter().map(finding).collect::<Value>(),
            "notes": response.notes,
        }),
        Err(error) => {
            json!({"status": "unknown", "summary": error.message, "findings": [], "notes": []})
        }
    }
}

pub(super) async fn details(
    console: &Console,
    cluster: &Overview,
    id: &str,
) -> Result<GroupPage, ApiError> {
    let (group, explanation) =
        tokio::join!(lag::describe(cluster, id.to_owned()), explain(cluster, id));
    let group = group?;
    let (lag, lag_ms) = lag_of(&group);
    let state = state_name(group.state());
    // Lock order: resolving topic names locks the cluster metadata, which must happen before the
    // sample history is locked.
    let members = group.members.into_iter().map(|entry| Member {
        assigned: assigned(cluster, &entry.assigned),
        moving: entry.assigned != entry.target,
        id: entry.member_id,
        instance: entry.instance_id,
        client: entry.client_id,
        address: entry.client_address,
        rack: entry.rack,
        epoch: entry.member_epoch,
        connected: entry.connected,
    });
    let members: Vec<Member> = members.collect();
    let topics = BTreeSet::from_iter(group.partitions.iter().map(|entry| entry.topic.clone()));
    let may_read = |topic: &String| cluster.may(Operation::Read, Resource::Topic(topic));
    let readable_topics: BTreeSet<String> = topics.into_iter().filter(may_read).collect();
    let may_reset = cluster.may(Operation::Read, Resource::Group(id))
        && (group.partitions.is_empty() || !readable_topics.is_empty());
    let partitions_count = group.partitions.len();
    let mut partitions: Vec<PartitionRow> =
        group.partitions.into_iter().map(PartitionRow::of).collect();
    if partitions_count > PARTITIONS_MAX {
        partitions.sort_by_key(|entry| std::cmp::Reverse(entry.lag));
        partitions.truncate(PARTITIONS_MAX);
        partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    }
    let history = console.history.lock();
    let group_history = history
        .groups
        .get(id)
        .filter(|sampled| !has_hidden_topics(cluster, sampled));
    Ok(GroupPage {
        dead_letter_topic: group.dead_letter_topic,
        reopened: group.reopened_records,
        may_reset,
        readable_topics,
        explanation,
        me: cluster.me(),
        sample_ms: SAMPLE_MS,
        id: group.group_id,
        state,
        assignor: group.assignor,
        epoch: group.group_epoch,
        coordinator: group.coordinator_id,
        lag,
        lag_ms,
        members,
        partitions,
        partitions_count,
        lag_chart: group_history
            .map(|entry| entry.lag.clone())
            .unwrap_or_default(),
        lag_ms_chart: group_history
            .map(|entry| entry.lag_ms.clone())
            .unwrap_or_default(),
        changes: group_history
            .map(|entry| entry.changes.iter().rev().cloned().collect())
            .unwrap_or_default(),
    })
}
