//! Checks the settings of delayed delivery.
//!
//! **Invariant.** A target is not a delay topic, and at most one delay topic delivers to it.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};

use super::DELAYS_LEVEL;
use crate::metadata::table::{Table, Topic};
use crate::topic::config::{Defaults, Explicit, TopicConfig};
use crate::topic::delivery::{
    DELAY, DeliverySettings, KEYS, PAUSED, RESTORED, TARGET, is_paused, target_of,
};
use crate::topic::name::is_internal;
use crate::topic::schemas::ROLE;

fn invalid<T>(key: &str, message: String) -> Result<T, ApiError> {
    Err(ApiError::new(Reason::InvalidConfig, message)
        .with("key", key)
        .with_field("config"))
}

/// The topics that name this target. Examines every topic.
pub fn delay_topics_of<'a>(table: &'a Table, target: &str) -> impl Iterator<Item = &'a Arc<Topic>> {
    table
        .topics()
        .filter(move |topic| target_of(&topic.config) == Some(target))
}

/// The delay topic for a target's new records: the one that delivers, or else the only paused one.
pub fn delay_topic_of<'a>(table: &'a Table, target: &str) -> Option<&'a Arc<Topic>> {
    let sources = Vec::from_iter(
        delay_topics_of(table, target).filter(|topic| !topic.config.contains_key(RESTORED)),
    );
    sources
        .iter()
        .copied()
        .find(|topic| sources.len() == 1 || !is_paused(&topic.config))
}

/// Retention and compaction count from the end of the current delay, so a much shorter delay would
/// remove the records that it releases.
pub(super) fn check_reduction(
    before: &Explicit,
    after: &Explicit,
    defaults: &Defaults,
) -> Result<(), ApiError> {
    let delay_of = |config| DeliverySettings::of(config, None).delay_ms;
    let needed = 2 * (delay_of(before) - delay_of(after)).max(0).unsigned_abs();
    let mut undelayed = after.clone();
    undelayed.remove(DELAY);
    let config = TopicConfig::resolve(&undelayed, defaults);
    let lag_ms = config
        .compaction
        .map(|at| at.lag_ms_min)
        .filter(|ms| *ms > 0);
    for (key, limit) in [
        ("retention.ms", config.retention_ms),
        ("min.compaction.lag.ms", lag_ms),
    ] {
        if limit.is_some_and(|ms| ms < needed) {
            return invalid(
                DELAY,
                format!(
                    "the records that this change releases could be deleted before they are read; set {key} to at least {needed} until they are"
                ),
            );
        }
    }
    Ok(())
}

/// Looks up the target of a delay topic with this many partitions.
///
/// # Errors
/// `INVALID_CONFIG` if it is missing or unsuitable.
pub fn delivery_target<'a>(
    table: &'a Table,
    name: &str,
    partitions: usize,
) -> Result<&'a Arc<Topic>, ApiError> {
    let flaw = match table.topic_named(name) {
        None => "does not exist".to_owned(),
        Some(topic) if is_internal(name) || topic.config.contains_key(ROLE) => {
            "is managed by the broker".to_owned()
        }
        Some(topic) if target_of(&topic.config).is_some() => "is a delay topic itself".to_owned(),
        Some(topic) if topic.partitions.len() < partitions => format!(
            "has {} partition(s), but needs {partitions}",
            topic.partitions.len()
        ),
        Some(topic) => return Ok(topic),
    };
    invalid(TARGET, format!("the delivery target `{name}` {flaw}"))
}

pub(super) fn check_level(table: &Table, config: &Explicit) -> Result<(), ApiError> {
    match KEYS.iter().find(|key| config.contains_key(**key)) {
        Some(key) if table.feature_level() < DELAYS_LEVEL => invalid(
            key,
            format!(
                "delayed delivery requires feature level {DELAYS_LEVEL}; see `timberline cluster level`"
            ),
        ),
        _ => Ok(()),
    }
}

fn conflicting(explicit: &Explicit, conflict: &str) -> Result<(), ApiError> {
    let key = target_of(explicit).map_or(DELAY, |_| TARGET);
    invalid(key, format!("a topic cannot have {key} if it {conflict}"))
}

/// Checks a topic's delays against the queues and delay topics that refer to its name.
pub(super) fn check_name(table: &Table, name: &str, explicit: &Explicit) -> Result<(), ApiError> {
    let delivery = DeliverySettings::of(explicit, None);
    if !delivery.is_used() {
        return Ok(());
    }
    if !table.dead_letter_queues_of(name).is_empty() {
        return conflicting(explicit, "receives a queue's dead letters");
    }
    if delivery.target.is_some() && delay_topics_of(table, name).next().is_some() {
        return conflicting(explicit, "is a delivery target itself");
    }
    Ok(())
}

/// Checks a topic's configuration and partition count as they are after a change.
pub(super) fn check_topic(
    table: &Table,
    name: &str,
    explicit: &Explicit,
    partitions: usize,
) -> Result<(), ApiError> {
    check_level(table, explicit)?;
    let config = TopicConfig::resolve(explicit, &Defaults::default());
    let (delivery, target) = (&config.delivery, target_of(explicit));
    if delivery.is_paused && target.is_none() {
        return invalid(
            PAUSED,
            format!("{PAUSED} applies only to a topic with {TARGET}; set or reset both together"),
        );
    }
    if !delivery.is_used() {
        return Ok(());
    }
    check_name(table, name, explicit)?;
    let mut conflicts = vec![
        (
            explicit
                .get("retention.bytes")
                .is_some_and(|bytes| bytes != "-1"),
            "has retention.bytes, which would delete waiting records",
        ),
        (
            explicit.contains_key(ROLE),
            "belongs to the schema registry",
        ),
    ];
    if target.is_some() {
        conflicts.extend([
            (
                config.compaction.is_some(),
                "is compacted, which would delete waiting records",
            ),
            (
                config.tiering.is_enabled,
                "is tiered; only its target can be",
            ),
            (
                config.schemas.validates(),
                "validates schemas; its target's validation applies",
            ),
            (delivery.delay_ms > 0, "has delivery.delay.ms"),
            (target == Some(name), "is a delivery target itself"),
        ]);
    }
    if let Some((_, conflict)) = conflicts.iter().find(|(applies, _)| *applies) {
        return conflicting(explicit, conflict);
    }
    // A paused copy may precede its target, or exist beside its original.
    let Some(target) = target.filter(|_| !delivery.is_paused) else {
        return Ok(());
    };
    delivery_target(table, target, partitions)?;
    match delay_topic_of(table, target) {
        Some(other) if other.name != name && !is_paused(&other.config) => invalid(
            TARGET,
            format!("`{}` already delivers to `{target}`", other.name),
        ),
        _ => Ok(()),
    }
}
