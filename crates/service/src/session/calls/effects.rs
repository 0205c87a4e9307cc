//! Decides which changes of a topic are destructive: those that can delete its records, or strand the old
//! values of its keys. The command-line tool and the console confirm them.

use std::collections::HashMap;
use std::time::Duration;

use timberline_proto::health::show_bytes;
use timberline_proto::v1;
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::table::Topic;
use timberline_state::topic::config::TopicConfig;

/// A deletion within this time counts as an effect of the change. That covers a month that is mistakenly
/// given in seconds.
const SOON_MS: u64 = 3_600_000;

/// What a change does to a topic's records.
pub(super) struct Effect {
    pub(super) message: String,
    /// Younger records are not affected.
    age_ms: u64,
    /// Smaller partitions are not affected.
    bytes: u64,
}

fn show_ms(ms: u64) -> String {
    timberline_text::show_duration(Duration::from_millis(ms))
}

fn effect(message: String) -> Effect {
    Effect {
        message,
        age_ms: 0,
        bytes: 0,
    }
}

pub(super) fn warning(message: String) -> v1::Warning {
    v1::Warning {
        message,
        advice: String::new(),
    }
}

/// The new limit, if it is lower. `None` is unlimited.
fn lowered(before: Option<u64>, after: Option<u64>) -> Option<u64> {
    after.filter(|after| before.is_none_or(|before| *after < before))
}

pub(super) fn of_settings(topic: &Topic, before: &TopicConfig, after: &TopicConfig) -> Vec<Effect> {
    let (name, mut effects) = (&topic.name, Vec::new());
    let ages_sooner = after.timestamps_until_ms > before.timestamps_until_ms;
    if let Some(ms) = lowered(
        before.retention_ms.filter(|_| !ages_sooner),
        after.retention_ms,
    ) {
        // Copied records are older than their append.
        let has_copies = after.timestamps_until_ms > 0 || topic.restore.is_some();
        effects.push(Effect {
            message: format!(
                "retention of {name} deletes records that are older than {}",
                show_ms(ms)
            ),
            age_ms: if has_copies { 0 } else { ms },
            bytes: 0,
        });
    }
    if let Some(bytes) = lowered(before.retention_bytes, after.retention_bytes) {
        let message = format!(
            "retention of {name} deletes the oldest records of a partition above {}",
            show_bytes(bytes as _)
        );
        effects.push(Effect {
            bytes,
            ..effect(message)
        });
    }
    match (before.compaction, after.compaction) {
        (None, Some(_)) => effects.push(effect(format!(
            "compaction of {name} deletes all but the newest record of each key, and the records without a key"
        ))),
        (Some(before), Some(after)) => {
            if after.lag_ms_min < before.lag_ms_min {
                effects.push(effect(format!(
                    "compaction of {name} deletes a key's earlier values once they are older than {}",
                    show_ms(after.lag_ms_min)
                )));
            }
            if after.tombstone_ms < before.tombstone_ms {
                effects.push(effect(format!(
                    "compaction of {name} deletes tombstones after {}, so a slower consumer misses deletions",
                    show_ms(after.tombstone_ms)
                )));
            }
        }
        (_, None) => {}
    }
    if before.tiering.is_enabled && !after.tiering.is_enabled {
        effects.push(effect(format!(
            "the records of {name} that are only in the store are deleted"
        )));
    }
    effects
}

pub(super) fn of_new_partitions(topic: &Topic, config: &TopicConfig) -> Option<Effect> {
    config.compaction?;
    Some(effect(format!(
        "keys of the compacted topic {} move to other partitions. Their old values stay in the former ones, where no later value or tombstone replaces them",
        topic.name
    )))
}

/// The topics that have records on which an effect acts, with those effects. A partition whose leader does
/// not respond may have any record.
pub(super) async fn harmful<'a>(
    replicas: &LocalReplicas,
    topics: &'a [(&'a Topic, Vec<Effect>)],
) -> Vec<(&'a Topic, Vec<&'a Effect>)> {
    let mut queries = Vec::new();
    for (topic, _) in topics.iter().filter(|(_, effects)| !effects.is_empty()) {
        queries.extend(topic.numbered().map(|(partition, _)| PositionQuery {
            topic: topic.id,
            partition,
            age_of: Some(0),
            time_ms: None,
            counts_aborted: true,
        }));
    }
    // For each topic, the age of its oldest record and the size of its largest partition.
    let mut extents = HashMap::new();
    for (query, position) in queries
        .iter()
        .zip(fetch_positions(replicas, &queries).await)
    {
        let (age_ms, bytes) = match position {
            Ok(position) if position.end <= position.log_start => continue,
            Ok(position) => (position.age_ms.map(i64::unsigned_abs), position.size_bytes),
            Err(_) => (None, None),
        };
        let (oldest, largest) = extents.entry(query.topic).or_insert((0, 0));
        *oldest = age_ms.unwrap_or(u64::MAX).max(*oldest);
        *largest = bytes.unwrap_or(u64::MAX).max(*largest);
    }
    let mut found = Vec::new();
    for (topic, effects) in topics {
        let Some(&(age_ms, bytes)) = extents.get(&topic.id) else {
            continue;
        };
        let acts = |at: &&Effect| at.age_ms <= age_ms.saturating_add(SOON_MS) && at.bytes <= bytes;
        let acting = Vec::from_iter(effects.iter().filter(acts));
        if !acting.is_empty() {
            found.push((*topic, acting));
        }
    }
    found
}
