//! Formats a topic's description and configuration.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use timberline_client::v1::{CompactionStatus, DescribeTopicResponse, PartitionState};
use timberline_client::{ConfigEntry, ConfigSource, PartitionInfo, TopicInfo};
use timberline_json as json;

use super::tier;
use crate::output::{columns, key_values};
use crate::partition::brokers;
use crate::values::{count, show_size};

/// All partitions, with their state if the leader reported it.
fn partitions_of(topic: &DescribeTopicResponse) -> Vec<(Option<&PartitionState>, &PartitionInfo)> {
    let state = |number| {
        let mut states = topic.partitions.iter();
        states.find(|state| state.partition == number)
    };
    let infos = topic.topic().partitions.iter();
    infos.map(|info| (state(info.partition), info)).collect()
}

/// The replicas that are out of sync, or `None` if the partition has no leader to determine that.
fn out_of_sync(info: &PartitionInfo) -> Option<Vec<i32>> {
    let is_lagging = |id: &i32| !info.in_sync.contains(id) || info.offline.contains(id);
    let lagging = info.replicas.iter().copied().filter(is_lagging);
    info.leader_id.map(|_| lagging.collect())
}

/// The replicas that the partitions have, and the factor if it differs.
fn replicas_text(topic: &TopicInfo) -> String {
    let counts = BTreeSet::from_iter(
        topic
            .partitions
            .iter()
            .map(|info| info.replicas.len() as i32),
    );
    let factor = topic.replication_factor;
    match (counts.first(), counts.last()) {
        (Some(least), Some(most)) if least != most => {
            format!("{least} to {most}, but the replication factor is {factor}")
        }
        (Some(all), _) if *all != factor => {
            format!("{all}, but the replication factor is {factor}")
        }
        _ => factor.to_string(),
    }
}

fn replication_text(partitions: &[PartitionInfo]) -> String {
    let is_changing = |info: &&PartitionInfo| !info.adding.is_empty() || !info.removing.is_empty();
    let changing = partitions.iter().filter(is_changing).count();
    let states: Vec<_> = partitions.iter().map(out_of_sync).collect();
    let leaderless = states.iter().filter(|ids| ids.is_none()).count();
    let lagging = states
        .iter()
        .flatten()
        .filter(|ids| !ids.is_empty())
        .count();
    let problems = [
        (leaderless, "without a leader"),
        (lagging, "under-replicated"),
        (changing, "being reassigned"),
    ];
    let problems = problems.into_iter().filter(|(number, _)| *number > 0);
    let problems =
        problems.map(|(number, state)| format!("{} {state}", count(number, "partition")));
    match leaderless + lagging + changing {
        0 => "all replicas in sync".to_owned(),
        _ => problems.collect::<Vec<_>>().join(", "),
    }
}

pub(super) fn description_value(topic: &DescribeTopicResponse) -> Value {
    let partitions = partitions_of(topic)
        .into_iter()
        .map(|(state, info)| match state {
            Some(state) => json::merged(json::of(info), json::of(state)),
            None => json::merged(json::unknown::<PartitionState>(), json::of(info)),
        });
    let parts =
        json!({"partitions": Value::from_iter(partitions), "config": json::list(&topic.config)});
    json::merged(json::of(topic.topic()), parts)
}

pub(super) fn description_table(topic: &DescribeTopicResponse, wide: bool) -> String {
    let partitions = partitions_of(topic);
    let reported = || partitions.iter().filter_map(|(state, _)| *state);
    let size: i64 = reported().map(|state| state.size_bytes).sum();
    let offsets: i64 = reported()
        .map(|state| state.high_watermark - state.log_start_offset)
        .sum();
    let silent = partitions.len() - reported().count();
    let sum = |text: String| match silent {
        0 => text,
        missing => format!("{text} without {}", count(missing, "partition")),
    };
    let mut head = vec![
        ("topic", topic.topic().name.clone()),
        ("id", topic.topic().id().to_string()),
        ("replicas", replicas_text(topic.topic())),
        ("state", replication_text(&topic.topic().partitions)),
        ("offsets", sum(offsets.to_string())),
        ("size", sum(show_size(size))),
    ];
    let compaction = Vec::from_iter(reported().filter_map(|state| state.compaction));
    let tiered = Vec::from_iter(
        reported().filter_map(|state| Some((state.partition, state.tier.as_ref()?))),
    );
    if !compaction.is_empty() {
        head.push(("compaction", compaction_text(&compaction, size)));
    }
    if !tiered.is_empty() {
        head.push(("tiered", tier::summary(&tiered)));
    }
    head.extend(tier::only_in_store(reported()).map(|text| ("only in the store", text)));
    let head = key_values(&head);
    let rows = partitions
        .iter()
        .map(|(state, info)| {
            let damaged = |state: &PartitionState| -> i64 {
                let ranges = state.quarantined.iter();
                ranges.map(|range| range.to - range.from).sum()
            };
            let cell = |show: &dyn Fn(&PartitionState) -> String| {
                state.map_or_else(|| "-".to_owned(), show)
            };
            vec![
                info.partition.to_string(),
                info.leader_id
                    .map_or("none".to_owned(), |id| id.to_string()),
                cell(&|state| state.leader_epoch.to_string()),
                cell(&|state| state.log_start_offset.to_string()),
                cell(&|state| state.high_watermark.to_string()),
                cell(&|state| show_size(state.size_bytes)),
                cell(&|state| state.segments.to_string()),
                cell(&|state| damaged(state).to_string()),
                brokers(&info.replicas),
                match out_of_sync(info) {
                    None => "unknown".to_owned(),
                    Some(ids) if ids.is_empty() => "-".to_owned(),
                    Some(ids) => brokers(&ids),
                },
            ]
        })
        .collect();
    let headers = [
        "PARTITION",
        "LEADER",
        "EPOCH",
        "START",
        "END",
        "SIZE",
        "SEGMENTS",
        "DAMAGED",
        "REPLICAS",
        "OUT OF SYNC",
    ];
    let mut text = format!("{head}\n{}", columns(&headers, &headers[..8], rows));
    if !tiered.is_empty() {
        text += &tier::table(&tiered);
    }
    let unreported = partitions.iter().filter(|(state, _)| state.is_none());
    let leaders: BTreeSet<i32> = unreported.filter_map(|(_, info)| info.leader_id).collect();
    for id in leaders {
        text.push_str(&format!(
            "\nBroker {id} did not respond for its partitions; see `timberline cluster health`.\n"
        ));
    }
    let set = topic
        .config
        .iter()
        .filter(|entry| wide || entry.source() == ConfigSource::Topic);
    let set: Vec<_> = set.cloned().collect();
    if !set.is_empty() {
        text.push('\n');
        text.push_str(&config_table(&set, wide));
    }
    text
}

fn compaction_text(partitions: &[CompactionStatus], size: i64) -> String {
    let dirty: i64 = partitions.iter().map(|status| status.dirty_bytes).sum();
    let saved: i64 = partitions.iter().map(|status| status.saved_bytes).sum();
    let percent = (dirty * 100 / size.max(1)).min(100);
    let text = format!(
        "{} dirty ({percent} %), {} saved",
        show_size(dirty),
        show_size(saved)
    );
    match partitions.iter().filter(|status| status.pending).count() {
        0 => text,
        pending => format!("{text}, in progress in {}", count(pending, "partition")),
    }
}

pub(crate) fn config_table(entries: &[ConfigEntry], wide: bool) -> String {
    let mut headers = vec!["KEY", "VALUE", "SET BY"];
    if wide {
        headers.extend(["DEFAULT", "WHAT IT DOES"]);
    }
    let row = |entry: &ConfigEntry| {
        let mut row = vec![
            entry.key.clone(),
            entry.value.clone(),
            entry.source().as_str().to_owned(),
        ];
        if wide {
            row.extend([entry.default_value.clone(), entry.documentation.clone()]);
        }
        row
    };
    columns(&headers, &[], entries.iter().map(row).collect())
}
