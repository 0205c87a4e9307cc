//! The arguments and results of the topic calls that are not messages.

use std::collections::BTreeMap;

/// A topic to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewTopic {
    /// The topic name: 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'.
    pub name: String,
    /// Number of partitions, at least 1.
    pub partitions: i32,
    /// The number of replicas per partition, or 0 for the cluster default.
    pub replication_factor: i32,
    /// Topic configuration with Kafka's keys, such as `retention.ms`.
    pub config: BTreeMap<String, String>,
    /// Whether to validate the request without creating the topic.
    pub validate_only: bool,
}

impl NewTopic {
    /// A topic with the cluster's default replication and configuration.
    pub fn new(name: impl Into<String>, partitions: i32) -> NewTopic {
        NewTopic {
            name: name.into(),
            partitions,
            ..NewTopic::default()
        }
    }

    /// Sets the replication factor. 0 selects the cluster default.
    #[must_use]
    pub fn replication_factor(mut self, replicas: i32) -> NewTopic {
        self.replication_factor = replicas;
        self
    }

    /// Sets one configuration key.
    #[must_use]
    pub fn config(mut self, key: impl Into<String>, value: impl Into<String>) -> NewTopic {
        self.config.insert(key.into(), value.into());
        self
    }

    /// Validates the request without creating the topic.
    #[must_use]
    pub fn validate_only(mut self, yes: bool) -> NewTopic {
        self.validate_only = yes;
        self
    }
}

/// The result of an offset lookup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffsetInfo {
    /// The partition.
    pub partition: i32,
    /// The offset. For a timestamp after the last record, this is the high watermark.
    pub offset: i64,
    /// Timestamp of the record found, milliseconds since the Unix epoch.
    pub timestamp_ms: Option<i64>,
    /// The epoch of the responding leader.
    pub leader_epoch: i32,
}
