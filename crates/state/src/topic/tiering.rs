//! The rules for combining a topic's tiered storage settings. They are Kafka's.

use timberline_proto::error::ApiError;

use super::config::{Defaults, Explicit, TopicConfig, reject};

/// The key that enables tiered storage.
pub const ENABLE: &str = "remote.storage.enable";

/// Validates a topic's configuration as a whole. `before` is empty for a new topic. `unavailable`
/// is the reason why the cluster cannot start tiering a topic, if there is one.
///
/// # Errors
/// `INVALID_CONFIG`.
pub fn check(
    before: &Explicit,
    after: &Explicit,
    defaults: &Defaults,
    unavailable: Option<&str>,
) -> Result<(), ApiError> {
    let was_enabled = TopicConfig::resolve(before, defaults).tiering.is_enabled;
    let config = TopicConfig::resolve(after, defaults);
    let fail = |key: &str, reason: &str| Err(reject(key, format!("{key}: {reason}")));
    if !config.tiering.is_enabled {
        return match was_enabled && !config.tiering.deletes_when_disabled {
            true => fail(
                ENABLE,
                "disabling tiered storage deletes the records that are no longer local. Confirm that with remote.log.delete.on.disable=true, or only stop uploads with remote.log.copy.disable=true",
            ),
            false => Ok(()),
        };
    }
    if let Some(reason) = unavailable.filter(|_| !was_enabled) {
        return fail(ENABLE, reason);
    }
    if config.compaction.is_some() {
        return fail(
            ENABLE,
            "a compacted topic (cleanup.policy) cannot be tiered",
        );
    }
    let tiering = &config.tiering;
    for (unit, local, total) in [
        ("ms", tiering.local_ms, config.retention_ms),
        ("bytes", tiering.local_bytes, config.retention_bytes),
    ] {
        let key = format!("local.retention.{unit}");
        if let Some(total) = total.filter(|total| local.is_none_or(|local| local > *total)) {
            return fail(
                &key,
                &format!("it must not exceed retention.{unit}, which is {total}"),
            );
        }
        if tiering.is_copy_disabled && local != total {
            let reason =
                "with remote.log.copy.disable=true no more segments are evicted, so it must be -2";
            return fail(&key, &format!("{reason} or equal retention.{unit}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explicit(text: &str) -> Explicit {
        let pairs = text
            .split_whitespace()
            .filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    /// The verdicts are those of Apache Kafka 4.3.1.
    #[test]
    fn combinations_are_accepted_as_in_kafka() {
        let on = "remote.storage.enable=true";
        for (before, after, is_accepted) in [
            ("", "ON cleanup.policy=compact,delete", false),
            ("cleanup.policy=compact", "ON cleanup.policy=delete", true),
            ("", "ON retention.ms=1000 local.retention.ms=2000", false),
            ("", "ON retention.ms=1000 local.retention.ms=1000", true),
            ("", "ON retention.ms=0 local.retention.ms=1", false),
            ("", "ON local.retention.ms=-1", false),
            ("", "ON local.retention.bytes=-1", true),
            (
                "",
                "ON retention.bytes=1000 local.retention.bytes=-1",
                false,
            ),
            ("", "retention.ms=1000 local.retention.ms=2000", true),
            ("", "ON remote.log.copy.disable=true", true),
            (
                "",
                "ON remote.log.copy.disable=true local.retention.bytes=1000",
                false,
            ),
            (
                "",
                "remote.log.copy.disable=true local.retention.bytes=1000",
                true,
            ),
            (on, "remote.storage.enable=false", false),
            (on, "remote.log.copy.disable=true", false),
            (
                on,
                "remote.log.delete.on.disable=true cleanup.policy=compact",
                true,
            ),
        ] {
            let (before, set) = (explicit(before), explicit(&after.replace("ON", on)));
            let checked = check(&before, &set, &Defaults::default(), None);
            assert_eq!(checked.is_ok(), is_accepted, "{after}: {checked:?}");
        }
    }

    #[test]
    fn only_enabling_needs_a_store() {
        let (on, defaults) = (explicit("remote.storage.enable=TRUE"), Defaults::default());
        check(&explicit(""), &on, &defaults, Some("no store")).unwrap_err();
        check(&on, &on, &defaults, Some("no store")).unwrap();
    }
}
