//! The cluster's defaults for topics, which every broker applies whatever its own file says.
//!
//! An administrator sets a default at run time. For any other, the cluster adopts the value that deletes
//! least of all that a broker's file has ever had, so that no file can delete records.

use timberline_proto::error::ApiError;
use timberline_proto::v1::ConfigChange;

use super::config::{self, CLEANUP_POLICY, Defaults, Explicit, reject};

/// The topic keys that a broker's file has defaults for, each with the file's key.
pub const FILE_KEYS: [(&str, &str); 5] = [
    ("max.message.bytes", "log.max_message_bytes"),
    ("retention.bytes", "log.retention_bytes"),
    ("retention.ms", "log.retention_time"),
    ("segment.bytes", "log.segment_bytes"),
    ("segment.ms", "log.segment_time"),
];

/// The topic keys that can have a default.
pub const KEYS: [&str; 12] = [
    CLEANUP_POLICY,
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
    "segment.ms",
];

/// Whether one limit keeps or accepts more than another. -1 is unlimited.
pub fn keeps_more(value: &str, other: &str) -> bool {
    let limit = |text: &str| text.parse::<i64>().ok().map(i64::cast_unsigned);
    limit(value) > limit(other)
}

/// The values of all keys that an existing topic inherits.
pub fn inherited(defaults: &Defaults) -> Explicit {
    let names = KEYS.iter().filter(|name| **name != CLEANUP_POLICY);
    let keys = names.filter_map(|name| config::key(name).ok());
    keys.map(|key| (key.name.to_owned(), key.default_value(defaults)))
        .collect()
}

/// The stored defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterDefaults {
    /// From the brokers' files.
    pub adopted: Explicit,
    /// From administrators. These take precedence.
    pub set: Explicit,
}

impl ClusterDefaults {
    /// Adopts those values of a file that keep more.
    pub fn adopt<'a>(&mut self, value_of: impl Fn(&str) -> Option<&'a String>) {
        for (key, _) in FILE_KEYS {
            let known = self.adopted.get(key);
            let keeps = |value: &&String| known.is_none_or(|known| keeps_more(value, known));
            if let Some(value) = value_of(key).filter(keeps) {
                self.adopted.insert(key.to_owned(), value.clone());
            }
        }
    }

    /// The defaults on a broker with this file. Its registration may not have committed yet.
    pub fn with_file(&self, file: &Defaults) -> Defaults {
        let mut all = self.clone();
        all.adopt(|key| file.values.get(key));
        all.adopted.extend(all.set);
        Defaults {
            values: all.adopted,
            message_bytes_max: file.message_bytes_max,
        }
    }

    /// Validates an administrator's changes, and returns their result.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, which names the key.
    pub fn changed(&self, changes: &[ConfigChange], file: &Defaults) -> Result<Self, ApiError> {
        let mut after = self.clone();
        for ConfigChange { key, value } in changes {
            if !KEYS.contains(&config::key(key)?.name) {
                let message = format!("only these keys have a default: {}", KEYS.join(", "));
                return Err(reject(
                    key,
                    format!("{key} is set on each topic; {message}"),
                ));
            }
            match value {
                Some(value) => {
                    config::check(key, value, file)?;
                    after.set.insert(key.clone(), value.clone())
                }
                None => after.set.remove(key),
            };
        }
        Ok(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::config::TopicConfig;

    fn file(retention_ms: &str) -> Defaults {
        Defaults {
            values: [("retention.ms".to_owned(), retention_ms.to_owned())].into(),
            ..Defaults::default()
        }
    }

    fn retention(cluster: &ClusterDefaults, file: &Defaults) -> Option<u64> {
        TopicConfig::resolve(&Explicit::new(), &cluster.with_file(file)).retention_ms
    }

    fn change(key: &str, value: Option<&str>) -> [ConfigChange; 1] {
        let (key, value) = (key.to_owned(), value.map(str::to_owned));
        [ConfigChange { key, value }]
    }

    #[test]
    fn no_file_lowers_a_default_and_an_administrator_does() {
        let mut cluster = ClusterDefaults::default();
        for value in ["900", "10000", "5"] {
            let file = file(value);
            cluster.adopt(|key| file.values.get(key));
        }
        assert_eq!(retention(&cluster, &file("5")), Some(10_000));
        assert_eq!(retention(&cluster, &file("-1")), None);
        let lower = change("retention.ms", Some("7"));
        let cluster = cluster.changed(&lower, &file("5")).unwrap();
        assert_eq!(retention(&cluster, &file("-1")), Some(7));
        let cluster = cluster.changed(&change("retention.ms", None), &file("5"));
        assert_eq!(retention(&cluster.unwrap(), &file("5")), Some(10_000));
    }

    #[test]
    fn a_default_policy_compacts_no_existing_topic() {
        let (compact, file) = (change(CLEANUP_POLICY, Some("compact")), file("5"));
        let cluster = ClusterDefaults::default().changed(&compact, &file).unwrap();
        let config = TopicConfig::resolve(&Explicit::new(), &cluster.with_file(&file));
        assert_eq!((config.compaction, config.retention_ms), (None, Some(5)));
    }

    #[test]
    fn other_keys_and_invalid_values_are_refused() {
        for (key, value) in [("write.caching", "true"), ("retention.ms", "x"), ("a", "1")] {
            let changed = ClusterDefaults::default().changed(&change(key, Some(value)), &file("5"));
            assert!(
                changed.is_err_and(|error| error.message.contains(key)),
                "{key}"
            );
        }
    }
}
