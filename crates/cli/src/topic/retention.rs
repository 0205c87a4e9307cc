//! Warns of lowered retention in readable units, which reveals a forgotten unit, and asks before
//! it deletes records.

use std::io::{IsTerminal, stdin};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use timberline_client::{Admin, ConfigChange, ConfigEntry, Error, Position, Reason, TopicChange};

use super::batch::confirm_all;
use crate::failure::{Failure, cause_of};
use crate::output::warn;
use crate::values::{show_duration, show_size};

const KEYS: [&str; 3] = ["retention.ms", "retention.bytes", "cleanup.policy"];
/// A deletion within this time counts as an effect of the change. That covers a month that is
/// mistakenly given in seconds.
const SOON_MS: i64 = 3_600_000;

fn value<'a>(entries: &'a [ConfigEntry], key: &str) -> Option<&'a str> {
    let entry = entries.iter().find(|entry| entry.key == key)?;
    Some(&entry.value)
}

fn deletes(entries: &[ConfigEntry]) -> bool {
    value(entries, "cleanup.policy").is_none_or(|policy| policy.contains("delete"))
}

/// A limit as it applies. `None` if it is absent, and the maximum if it is unlimited.
fn limit(entries: &[ConfigEntry], key: &str) -> Option<i64> {
    let limit: i64 = value(entries, key)?.trim().parse().ok()?;
    Some(if limit < 0 || !deletes(entries) {
        i64::MAX
    } else {
        limit
    })
}

/// The limits that a change lowers.
pub(super) struct Lowered {
    ms: Option<i64>,
    bytes: Option<i64>,
    /// A limit has changed, but the topic is only compacted.
    is_ignored: bool,
}

impl Lowered {
    pub(super) fn between(before: &[ConfigEntry], after: &[ConfigEntry]) -> Lowered {
        // `after` may have only the settings that have changed.
        let after = &[after, before].concat();
        let is_changed = |key: &&str| value(after, key) != value(before, key);
        let is_ignored = !before.is_empty() && !deletes(after) && KEYS[..2].iter().any(is_changed);
        let lowered = |key| limit(after, key).filter(|new| Some(*new) < limit(before, key));
        Lowered {
            ms: lowered("retention.ms"),
            bytes: lowered("retention.bytes"),
            is_ignored,
        }
    }

    /// Prints a warning for each limit. `deletes` is the verb.
    pub(super) fn warn(&self, topic: &str, deletes: &str) {
        if self.is_ignored {
            warn(&format!(
                "retention does not apply to {topic}, which is compacted; to delete old records too, set cleanup.policy=compact,delete"
            ));
        }
        if let Some(ms) = self.ms {
            let age = show_duration(Duration::from_millis(ms.unsigned_abs()));
            warn(&format!(
                "retention of {topic} {deletes} records that are older than {age}"
            ));
        }
        if let Some(size) = self.bytes.map(show_size) {
            warn(&format!(
                "retention of {topic} {deletes} the oldest records of a partition above {size}"
            ));
        }
    }

    /// Whether the topic may have records beyond the limits.
    async fn affects(&self, admin: &Admin, topic: &str, is_tiered: bool) -> Result<bool, Error> {
        let described = admin.describe_topic(topic).await?;
        let states = &described.partitions;
        if states.len() < described.topic.partitions.len() {
            return Ok(true);
        }
        let filled = states
            .iter()
            .filter(|state| state.high_watermark > state.log_start_offset);
        let filled = Vec::from_iter(filled);
        // The size omits what is only in the store.
        let is_above = |bytes| {
            filled
                .iter()
                .any(|state| is_tiered || state.size_bytes > bytes)
        };
        if self.bytes.is_some_and(is_above) {
            return Ok(true);
        }
        let Some(ms) = self.ms.filter(|_| !filled.is_empty()) else {
            return Ok(false);
        };
        let now_ms = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as i64;
        let kept_from = Position::Timestamp((now_ms + SOON_MS - ms).max(0));
        let items = Vec::from_iter(filled.iter().map(|state| (state.partition, kept_from)));
        for (state, kept) in filled.iter().zip(admin.offsets_now(topic, &items).await?) {
            if kept?.offset > state.log_start_offset {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// At a terminal, asks for confirmation if the changes may delete records of these topics.
pub(super) async fn confirm(
    admin: &Admin,
    cluster: &str,
    topics: &[String],
    changes: &[ConfigChange],
) -> Result<(), Failure> {
    if !stdin().is_terminal() || !changes.iter().any(|change| KEYS.contains(&&*change.key)) {
        return Ok(());
    }
    let mut affected = Vec::new();
    for topic in topics {
        match deletes_records(admin, topic, changes).await {
            Ok(false) => continue,
            Ok(true) => {}
            // The change reports this.
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => continue,
            Err(error) => warn(&format!(
                "it is unknown whether the change deletes records of {topic}: {}",
                cause_of(&error)
            )),
        }
        affected.push(topic.clone());
    }
    confirm_all(
        admin,
        cluster,
        &affected,
        "permanently delete these records",
    )
    .await
}

async fn deletes_records(
    admin: &Admin,
    topic: &str,
    changes: &[ConfigChange],
) -> Result<bool, Error> {
    let before = admin.describe_config(topic).await?;
    let after = admin
        .preview_topic_change(topic, TopicChange::Configure(changes))
        .await?
        .config;
    let lowered = Lowered::between(&before, &after);
    let is_tiered = value(&before, "remote.storage.enable") == Some("true");
    let deletes =
        lowered.ms.or(lowered.bytes).is_some() && lowered.affects(admin, topic, is_tiered).await?;
    if deletes {
        lowered.warn(topic, "would delete");
    }
    Ok(deletes)
}
