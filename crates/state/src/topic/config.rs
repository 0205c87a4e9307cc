//! Topic configuration: validated Kafka keys that override the cluster's defaults.

use std::collections::BTreeMap;

use timberline_proto::error::{ApiError, Reason};

use super::delivery::{self, DeliverySettings};
use super::schemas::{self, SchemaSettings};
use crate::nearest;

/// Maximum length of a configuration value, in bytes.
const VALUE_LEN_MAX: usize = 256;
/// Maximum length in bytes of the replica lists that Kafka's reassignment tool sets.
const REPLICA_LIST_LEN_MAX: usize = 32_767;

pub const CLEANUP_POLICY: &str = "cleanup.policy";
/// The policy under which only a newer record of the same key replaces a record.
const COMPACT: &str = "compact";
/// The setting under which batches are acknowledged before they are synced.
pub const WRITE_CACHING: &str = "write.caching";
/// The setting that lists the racks that should lead.
pub const LEADER_RACKS: &str = "leader.racks";
/// The time before which appended records age from their timestamps. The mirror sets it.
pub const TIMESTAMPS_UNTIL: &str = "retention.timestamps.until.ms";
/// Kafka's defaults of `min.cleanable.dirty.ratio` and `delete.retention.ms`.
const DIRTY_RATIO: f64 = 0.5;
const TOMBSTONE_MS: u64 = 86_400_000;
/// The built-in defaults of `retention.ms` and `segment.ms`, of `segment.bytes` and of `max.message.bytes`.
const WEEK_MS: u64 = 7 * 86_400_000;
const SEGMENT_BYTES: u64 = 256 << 20;
const MESSAGE_BYTES: u64 = 1_048_588;

/// Whether the setting is `cleanup.policy=compact`. Older brokers would ignore that setting and
/// delete old records.
pub fn is_compact_policy(name: &str, value: &str) -> bool {
    name == CLEANUP_POLICY && value == COMPACT
}

/// Values set explicitly on a topic.
pub type Explicit = BTreeMap<String, String>;

/// A topic's effective configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct TopicConfig {
    /// The size in bytes at which a segment is rolled.
    pub segment_bytes: u64,
    /// Maximum segment age in ms.
    pub segment_ms: u64,
    /// The retention limit in bytes. `None` means unlimited, as for `retention_ms`.
    pub retention_bytes: Option<u64>,
    pub retention_ms: Option<u64>,
    /// See [`TIMESTAMPS_UNTIL`].
    pub timestamps_until_ms: i64,
    /// Largest batch in bytes, as sent.
    pub max_message_bytes: usize,
    /// `message.timestamp.type=LogAppendTime`: the broker's clock replaces the producer's.
    pub log_append_time: bool,
    /// How far a producer's timestamp may be behind the broker's clock, in ms. `None` means
    /// unlimited, as for `timestamp_after_ms`.
    pub timestamp_before_ms: Option<u64>,
    pub timestamp_after_ms: Option<u64>,
    /// `segment.reuse`: whether the files of deleted segments may be reused for new segments.
    pub reuses_segments: bool,
    /// See [`WRITE_CACHING`].
    pub caches_writes: bool,
    /// Set if `cleanup.policy` includes `compact`.
    pub compaction: Option<CompactionSettings>,
    pub tiering: TierSettings,
    pub schemas: SchemaSettings,
    pub delivery: DeliverySettings,
}

/// A topic's tiered storage settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierSettings {
    /// `remote.storage.enable`
    pub is_enabled: bool,
    /// `remote.log.copy.disable`
    pub is_copy_disabled: bool,
    /// `remote.log.delete.on.disable`
    pub deletes_when_disabled: bool,
    /// The local retention limit in bytes. `None` means unlimited, as for `local_ms`.
    pub local_bytes: Option<u64>,
    pub local_ms: Option<u64>,
}

impl TierSettings {
    /// Whether closed segments are uploaded.
    pub fn uploads(&self) -> bool {
        self.is_enabled && !self.is_copy_disabled
    }
}

/// A topic's compaction settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionSettings {
    pub dirty_ratio_min: f64,
    pub lag_ms_min: u64,
    /// The maximum compaction lag in ms. `None` means unlimited.
    pub lag_ms_max: Option<u64>,
    /// `delete.retention.ms`
    pub tombstone_ms: u64,
}

/// The values that replace the built-in defaults, and this broker's limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// That of [`CLEANUP_POLICY`] is only given to new topics.
    pub values: Explicit,
    /// The highest allowed value of `max.message.bytes`.
    pub message_bytes_max: u64,
}

impl Default for Defaults {
    fn default() -> Defaults {
        Defaults {
            values: Explicit::new(),
            message_bytes_max: 16 << 20,
        }
    }
}

/// A supported key.
pub struct Key {
    pub name: &'static str,
    pub documentation: &'static str,
    default: fn() -> String,
    check: fn(&str, &Defaults) -> Result<(), String>,
}

impl Key {
    /// The value used when a new topic does not set the key.
    pub fn default_value(&self, defaults: &Defaults) -> String {
        let replaced = defaults.values.get(self.name).cloned();
        replaced.unwrap_or_else(self.default)
    }

    /// The value to report for a topic with this many replicas. Restart scripts compare
    /// `min.insync.replicas` with the in-sync replicas, so it is never below a majority.
    pub fn reported(&self, value: &str, replicas: usize) -> String {
        match value.parse::<usize>() {
            // A higher value may remain from a time when the topic had fewer replicas.
            Ok(_) if self.name == IN_SYNC && replicas >= 3 => majority(replicas).to_string(),
            Ok(count) if self.name == IN_SYNC => count.max(majority(replicas)).to_string(),
            _ => value.to_owned(),
        }
    }

    /// Whether the default is worth showing for a topic that does not set the key.
    pub fn shows_default(&self) -> bool {
        !WITHOUT_EFFECT.contains(&self.name)
            && !TIMESTAMP_LIMITS.contains(&self.name)
            && ![LEADER_RACKS, TIMESTAMPS_UNTIL].contains(&self.name)
            && !schemas::KEYS.contains(&self.name)
            && !delivery::KEYS.contains(&self.name)
    }
}

const IN_SYNC: &str = "min.insync.replicas";
const TIMESTAMP_AFTER: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_BEFORE: &str = "message.timestamp.before.max.ms";
const TIMESTAMP_DIFFERENCE: &str = "message.timestamp.difference.max.ms";
const TIMESTAMP_LIMITS: [&str; 3] = [TIMESTAMP_AFTER, TIMESTAMP_BEFORE, TIMESTAMP_DIFFERENCE];

/// The value that an unset key takes from another key of the topic.
pub fn inherited<'a>(key: &str, config: &'a Explicit) -> Option<&'a String> {
    let is_limit = [TIMESTAMP_AFTER, TIMESTAMP_BEFORE].contains(&key);
    config.get(TIMESTAMP_DIFFERENCE).filter(|_| is_limit)
}

/// Keys accepted only for compatibility.
const WITHOUT_EFFECT: &[&str] = &[
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "follower.replication.throttled.replicas",
    "index.interval.bytes",
    "leader.replication.throttled.replicas",
    "message.downconversion.enable",
    "message.format.version",
    "preallocate",
    "segment.index.bytes",
    "segment.jitter.ms",
    "unclean.leader.election.enable",
];

/// Longer durations mean unlimited, since clients pass their largest integer for that.
const MS_MAX: i64 = 36_500 * 86_400_000;

fn integer(text: &str, low: i64, high: i64) -> Result<i64, String> {
    let value: i64 = text
        .parse()
        .map_err(|_| format!("`{text}` is not a whole number"))?;
    if value < low || value > high {
        return Err(format!(
            "{value} is out of range; it must be from {low} to {high}"
        ));
    }
    Ok(value)
}

fn one_of(text: &str, served: &[&str], later: &[&str]) -> Result<(), String> {
    if served.contains(&text) {
        return Ok(());
    }
    let known = served.join(", ");
    if later.contains(&text) {
        return Err(format!("`{text}` is not supported yet, only {known}"));
    }
    Err(format!("`{text}` is not one of {known}"))
}

/// Kafka ignores the case of booleans, and Python programs send `False`.
fn boolean(text: &str) -> Result<(), String> {
    one_of(&text.to_ascii_lowercase(), &["true", "false"], &[])
}

fn only_false(text: &str) -> Result<(), String> {
    one_of(&text.to_ascii_lowercase(), &["false"], &["true"])
}

/// All supported keys, in display order.
pub const KEYS: &[Key] = &[
    Key {
        name: CLEANUP_POLICY,
        documentation: "delete: retention removes old segments. compact: the newest record of each key is kept (below feature level 5, all records). The two can be combined.",
        default: || "delete".to_owned(),
        check: |text, _| {
            let served = ["delete", COMPACT, "compact,delete", "delete,compact"];
            one_of(&text.replace(", ", ","), &served, &[])
        },
    },
    Key {
        name: "compression.gzip.level",
        documentation: "Accepted for compatibility; has no effect because batches are stored as sent.",
        default: || (-1).to_string(),
        check: |text, _| integer(text, -1, 9).map(drop),
    },
    Key {
        name: "compression.lz4.level",
        documentation: "Accepted for compatibility; has no effect because batches are stored as sent.",
        default: || 9.to_string(),
        check: |text, _| integer(text, 1, 17).map(drop),
    },
    Key {
        name: "compression.type",
        documentation: "Accepted for compatibility; has no effect because batches are stored as sent.",
        default: || "producer".to_owned(),
        check: |text, _| {
            let known = ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];
            one_of(text, &known, &[])
        },
    },
    Key {
        name: "compression.zstd.level",
        documentation: "Accepted for compatibility; has no effect because batches are stored as sent.",
        default: || 3.to_string(),
        check: |text, _| integer(text, -131_072, 22).map(drop),
    },
    Key {
        name: "delete.retention.ms",
        documentation: "How long tombstones and transaction markers are kept after all replicas have compacted up to them, in ms.",
        default: || TOMBSTONE_MS.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: delivery::DELAY,
        documentation: "How long after its append a record becomes readable, in ms. Retention counts from then.",
        default: || 0.to_string(),
        check: |text, _| integer(text, 0, delivery::DELAY_MS_MAX).map(drop),
    },
    Key {
        name: delivery::PAUSED,
        documentation: "Stops the deliveries to delivery.target. The records are kept.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: delivery::TARGET,
        documentation: "The topic to which each record moves at the time in its timberline-deliver-at header. retention.ms is then the longest delay.",
        default: || String::new(),
        check: |text, _| match text {
            "" => Ok(()),
            name => super::name::check(name).map_err(|error| error.message),
        },
    },
    Key {
        name: "file.delete.delay.ms",
        documentation: "Accepted for compatibility; has no effect.",
        default: || 60_000.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: "flush.messages",
        documentation: "Accepted for compatibility; has no effect because every record is synced before it is acknowledged.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 1, i64::MAX).map(drop),
    },
    Key {
        name: "flush.ms",
        documentation: "Accepted for compatibility; has no effect because every record is synced before it is acknowledged.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: "follower.replication.throttled.replicas",
        documentation: "Accepted for compatibility; has no effect. Use cluster.transfer_rate to throttle new replicas.",
        default: || String::new(),
        check: |_, _| Ok(()),
    },
    Key {
        name: "index.interval.bytes",
        documentation: "Accepted for compatibility; has no effect.",
        default: || 4096.to_string(),
        check: |text, _| integer(text, 0, i64::from(i32::MAX)).map(drop),
    },
    Key {
        name: LEADER_RACKS,
        documentation: "The racks that should lead, in order of preference and separated by commas. Empty means the cluster's list, and * any rack.",
        default: || String::new(),
        check: |_, _| Ok(()),
    },
    Key {
        name: "leader.replication.throttled.replicas",
        documentation: "Accepted for compatibility; has no effect. Use cluster.transfer_rate to throttle new replicas.",
        default: || String::new(),
        check: |_, _| Ok(()),
    },
    Key {
        name: "local.retention.bytes",
        documentation: "Bytes that each replica of a tiered partition keeps on its disk. -2 means retention.bytes, and -1 unlimited.",
        default: || (-2).to_string(),
        check: |text, _| integer(text, -2, i64::MAX).map(drop),
    },
    Key {
        name: "local.retention.ms",
        documentation: "How long the replicas of a tiered partition keep records on their disks, in ms. -2 means retention.ms, and -1 unlimited.",
        default: || (-2).to_string(),
        check: |text, _| integer(text, -2, i64::MAX).map(drop),
    },
    Key {
        name: "max.compaction.lag.ms",
        documentation: "Age in ms at which a record is compacted regardless of the dirty ratio. Its segment is closed if necessary.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 1, i64::MAX).map(drop),
    },
    Key {
        name: "max.message.bytes",
        documentation: "Largest record batch, in bytes as sent.",
        default: || MESSAGE_BYTES.to_string(),
        check: |text, defaults| {
            let checked = integer(text, 64, defaults.message_bytes_max as i64).map(drop);
            checked.map_err(|reason| format!("{reason} (the brokers' limits.message_bytes_max)"))
        },
    },
    Key {
        name: "message.downconversion.enable",
        documentation: "Accepted for compatibility; has no effect because old message formats are not served.",
        default: || true.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: "message.format.version",
        documentation: "Accepted for compatibility; has no effect because batches always have format 2.",
        default: || "3.0-IV1".to_owned(),
        check: |_, _| Ok(()),
    },
    Key {
        name: TIMESTAMP_AFTER,
        documentation: "How far a producer's timestamp may be ahead of the broker's clock, in ms.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: TIMESTAMP_BEFORE,
        documentation: "How far a producer's timestamp may be behind the broker's clock, in ms.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: TIMESTAMP_DIFFERENCE,
        documentation: "The value of message.timestamp.before.max.ms and message.timestamp.after.max.ms, unless they are set.",
        default: || i64::MAX.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: "message.timestamp.type",
        documentation: "Source of record timestamps: CreateTime (the producer's clock) or LogAppendTime (the broker's clock).",
        default: || "CreateTime".to_owned(),
        check: |text, _| one_of(text, &["CreateTime", "LogAppendTime"], &[]),
    },
    Key {
        name: "min.cleanable.dirty.ratio",
        documentation: "A partition is compacted when more than this share of its closed segments is not compacted yet.",
        default: || DIRTY_RATIO.to_string(),
        check: |text, _| match text.parse::<f64>() {
            Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(()),
            _ => Err(format!("`{text}` is not a number from 0 to 1")),
        },
    },
    Key {
        name: "min.compaction.lag.ms",
        documentation: "Minimum time between appending a record and compacting it, in ms.",
        default: || 0.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: IN_SYNC,
        documentation: "A record is acknowledged once a majority of the replicas has synced it, so a lower value is reported as that majority.",
        default: || "1".to_owned(),
        check: |text, _| integer(text, 1, i64::from(i8::MAX)).map(drop),
    },
    Key {
        name: "preallocate",
        documentation: "Accepted for compatibility; has no effect.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: "remote.log.copy.disable",
        documentation: "Stops the uploads of a tiered topic. Uploaded records stay readable until they expire.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: "remote.log.delete.on.disable",
        documentation: "Allows remote.storage.enable to be turned off, which deletes the records that are no longer local.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: "remote.storage.enable",
        documentation: "Whether closed segments are uploaded to tiered storage. Requires tier.url on the brokers.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
    Key {
        name: "retention.bytes",
        documentation: "Bytes retained per partition, enforced by deleting whole segments. -1 means unlimited.",
        default: || (-1).to_string(),
        check: |text, _| integer(text, -1, i64::MAX).map(drop),
    },
    Key {
        name: "retention.ms",
        documentation: "How long records are kept after their append, in ms. A segment is deleted when its last record has reached this age. -1 or more than 100 years means unlimited.",
        default: || WEEK_MS.to_string(),
        check: |text, _| integer(text, -1, i64::MAX).map(drop),
    },
    Key {
        name: TIMESTAMPS_UNTIL,
        documentation: "A time in ms since the Unix epoch. Records that were appended earlier age from their timestamps, as in Kafka. The mirror sets this for its copies.",
        default: || 0.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: schemas::STRATEGY,
        documentation: "The subject under which a validated record's schema must be registered. topic: TOPIC-key or TOPIC-value. record: the full name of the record type. topic-record: TOPIC-NAME.",
        default: || "topic".to_owned(),
        check: |text, _| one_of(text, &["topic", "record", "topic-record"], &[]),
    },
    Key {
        name: schemas::VALIDATE_KEY,
        documentation: "As schema.validation.value, for keys.",
        default: || "none".to_owned(),
        check: |text, _| one_of(text, &["none", "id", "content"], &[]),
    },
    Key {
        name: schemas::VALIDATE_VALUE,
        documentation: "none: values are not checked. id: a value must name a schema of its subject in the schema registry. content: it must also match that schema.",
        default: || "none".to_owned(),
        check: |text, _| one_of(text, &["none", "id", "content"], &[]),
    },
    Key {
        name: "segment.bytes",
        documentation: "Maximum segment size in bytes.",
        default: || SEGMENT_BYTES.to_string(),
        check: |text, _| integer(text, 1 << 20, (1 << 31) - 1).map(drop),
    },
    Key {
        name: "segment.index.bytes",
        documentation: "Accepted for compatibility; has no effect because the storage format differs from Kafka's.",
        default: || 10_485_760.to_string(),
        check: |text, _| integer(text, 4, i64::from(i32::MAX)).map(drop),
    },
    Key {
        name: "segment.jitter.ms",
        documentation: "Accepted for compatibility; has no effect.",
        default: || 0.to_string(),
        check: |text, _| integer(text, 0, i64::MAX).map(drop),
    },
    Key {
        name: "segment.ms",
        documentation: "Age in ms at which a segment is closed even if it is not full. A lower retention.ms takes precedence.",
        default: || WEEK_MS.to_string(),
        check: |text, _| integer(text, 1, i64::MAX).map(drop),
    },
    Key {
        name: "segment.reuse",
        documentation: "Whether files of deleted segments are reused for new ones, which is faster. Deleted records then remain on disk, unreadable, until they are overwritten or the new segment is closed.",
        default: || true.to_string(),
        check: |text, _| one_of(text, &["true", "false"], &[]),
    },
    Key {
        name: "unclean.leader.election.enable",
        documentation: "Only false is supported: a replica that lacks acknowledged records is never elected.",
        default: || false.to_string(),
        check: |text, _| only_false(text),
    },
    Key {
        name: WRITE_CACHING,
        documentation: "Whether a batch is acknowledged once a majority has written it, and synced afterwards. A power loss of a majority can then lose the last records. Consumers see only synced records, and transactions are always synced.",
        default: || false.to_string(),
        check: |text, _| boolean(text),
    },
];

pub(super) fn reject(key: &str, message: String) -> ApiError {
    ApiError::new(Reason::InvalidConfig, message)
        .with("key", display_key(key))
        .with_field("config")
}

/// Truncates and escapes a user-supplied key for use in a message.
fn display_key(key: &str) -> String {
    key.chars().take(80).flat_map(char::escape_debug).collect()
}

/// Looks up a configuration key by name.
///
/// # Errors
/// `INVALID_CONFIG`, which suggests the closest valid key or reports that the key is unsupported.
pub fn key(name: &str) -> Result<&'static Key, ApiError> {
    if let Some(key) = KEYS.iter().find(|key| key.name == name) {
        return Ok(key);
    }
    let display_name = display_key(name);
    let message = match nearest(name, KEYS.iter().map(|key| key.name)) {
        Some(near) => format!("unknown configuration key `{display_name}`; did you mean `{near}`?"),
        None => format!("unknown configuration key `{display_name}`"),
    };
    Err(reject(name, message))
}

/// The number of replicas that must have a record before it is acknowledged.
pub fn majority(replicas: usize) -> usize {
    replicas / 2 + 1
}

/// Validates `min.insync.replicas`. As in Kafka, a value above the replica count means all replicas.
///
/// # Errors
/// `INVALID_CONFIG` if it exceeds a majority.
pub fn check_in_sync(name: &str, value: &str, replicas: usize) -> Result<(), ApiError> {
    let (majority, wanted) = (majority(replicas), value.parse().unwrap_or(1));
    if name != IN_SYNC || replicas.min(wanted) <= majority {
        return Ok(());
    }
    Err(reject(
        name,
        format!(
            "{name}: records are acknowledged when a majority has them, which is {majority} of {replicas}; {wanted} cannot be guaranteed"
        ),
    ))
}

/// Validates one configuration key and its value.
///
/// # Errors
/// `INVALID_CONFIG`, which names the key and its allowed values.
pub fn check(name: &str, value: &str, defaults: &Defaults) -> Result<(), ApiError> {
    let key = key(name)?;
    let len_max = match name.ends_with(".throttled.replicas") {
        true => REPLICA_LIST_LEN_MAX,
        false => VALUE_LEN_MAX,
    };
    if value.len() > len_max {
        return Err(reject(
            name,
            format!("the value of `{name}` is longer than {len_max} bytes"),
        ));
    }
    (key.check)(value, defaults).map_err(|reason| reject(name, format!("{name}: {reason}")))
}

impl TopicConfig {
    /// Applies explicit values over the defaults. A value that is no longer valid (written under a
    /// higher limit) is treated as unset.
    pub fn resolve(explicit: &Explicit, defaults: &Defaults) -> TopicConfig {
        let own = |name: &str| {
            explicit
                .get(name)
                .filter(|value| check(name, value, defaults).is_ok())
        };
        let text = |name: &str| own(name).or(defaults.values.get(name));
        let number = |name: &str| text(name).and_then(|value| value.parse::<i64>().ok());
        // As in Kafka, -1 explicitly sets the limit to unlimited.
        let bound = |name: &str, default: Option<u64>| match number(name) {
            Some(value) => u64::try_from(value).ok(),
            None => default,
        };
        let keeps_all = own(CLEANUP_POLICY).is_some_and(|policy| policy == COMPACT);
        let size = |name: &str, default: u64| bound(name, Some(default)).unwrap_or(default);
        let compacts = own(CLEANUP_POLICY).is_some_and(|policy| policy.contains(COMPACT));
        let compaction = compacts.then(|| CompactionSettings {
            dirty_ratio_min: text("min.cleanable.dirty.ratio")
                .and_then(|ratio| ratio.parse().ok())
                .unwrap_or(DIRTY_RATIO),
            lag_ms_min: size("min.compaction.lag.ms", 0),
            lag_ms_max: bound("max.compaction.lag.ms", None).filter(|ms| *ms <= MS_MAX as u64),
            tombstone_ms: size("delete.retention.ms", TOMBSTONE_MS),
        });
        let retention_bytes = bound("retention.bytes", None).filter(|_| !keeps_all);
        let retention_ms =
            bound("retention.ms", Some(WEEK_MS)).filter(|ms| !keeps_all && *ms <= MS_MAX as u64);
        let is_true =
            |name: &str| text(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let local = |name: &str, total: Option<u64>| match number(name) {
            Some(-2) => total,
            _ => bound(name, total),
        };
        // Releases that did not enforce the limits accepted such large values as "unlimited".
        let timestamp_limit = |name: &str| {
            let limit = own(name).or(own(TIMESTAMP_DIFFERENCE)).or(text(name))?;
            limit.parse().ok().filter(|ms| *ms < MS_MAX as u64)
        };
        TopicConfig {
            compaction,
            schemas: SchemaSettings::of(explicit),
            delivery: DeliverySettings::of(explicit, retention_ms),
            timestamp_before_ms: timestamp_limit(TIMESTAMP_BEFORE),
            timestamp_after_ms: timestamp_limit(TIMESTAMP_AFTER),
            tiering: TierSettings {
                is_enabled: is_true("remote.storage.enable"),
                is_copy_disabled: is_true("remote.log.copy.disable"),
                deletes_when_disabled: is_true("remote.log.delete.on.disable"),
                local_bytes: local("local.retention.bytes", retention_bytes),
                local_ms: local("local.retention.ms", retention_ms)
                    .filter(|ms| *ms <= MS_MAX as u64),
            },
            reuses_segments: text("segment.reuse").is_none_or(|reuses| reuses == "true"),
            caches_writes: is_true(WRITE_CACHING),
            segment_bytes: size("segment.bytes", SEGMENT_BYTES),
            segment_ms: size("segment.ms", WEEK_MS).min(MS_MAX as u64),
            retention_bytes,
            retention_ms,
            timestamps_until_ms: number(TIMESTAMPS_UNTIL).unwrap_or(0),
            max_message_bytes: size("max.message.bytes", MESSAGE_BYTES)
                .min(defaults.message_bytes_max) as usize,
            log_append_time: text("message.timestamp.type").is_some_and(|v| v == "LogAppendTime"),
        }
        .keeping_delayed_records()
    }

    /// Keeps retention and compaction from removing records before they are delivered.
    fn keeping_delayed_records(mut self) -> TopicConfig {
        const SEGMENT_MS_MIN: u64 = 60_000;
        if !self.delivery.is_used() {
            return self;
        }
        let delay_ms = self.delivery.delay_ms.unsigned_abs();
        (self.retention_bytes, self.timestamps_until_ms) = (None, 0);
        self.retention_ms = self.retention_ms.map(|ms| ms + delay_ms);
        if let Some(compaction) = &mut self.compaction {
            compaction.lag_ms_min = compaction.lag_ms_min.saturating_add(delay_ms);
        }
        if self.delivery.target.is_some() {
            // The scheduler deletes delivered records instead.
            self.retention_ms = None;
            self.segment_ms = self
                .segment_ms
                .min(self.delivery.delivered_retention_ms().max(SEGMENT_MS_MIN));
        }
        self
    }

    /// The time that readers get for a record that is released late. It is short enough not to
    /// postpone the removal of a punctual one.
    pub fn release_grace_ms(&self) -> u64 {
        const GRACE_MS_MAX: u64 = 1_800_000;
        let lag_ms = self.compaction.map(|settings| settings.lag_ms_min);
        let kept_ms = self
            .retention_ms
            .into_iter()
            .chain(lag_ms)
            .min()
            .unwrap_or(0);
        GRACE_MS_MAX.min(kept_ms.saturating_sub(self.delivery.delay_ms.unsigned_abs()) / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Defaults {
        Defaults::default()
    }

    #[test]
    fn every_key_is_documented() {
        let page = include_str!("../../../../docs/reference/topic-settings.md");
        for key in KEYS {
            assert!(page.contains(&format!("| `{}`", key.name)), "{}", key.name);
        }
    }

    #[test]
    fn keys_and_ranges_are_checked() {
        for (name, value) in [
            ("retention.ms", "-1"),
            ("retention.ms", "86400000"),
            ("retention.bytes", "0"),
            ("segment.bytes", "1048576"),
            ("max.message.bytes", "2000000"),
            ("message.timestamp.type", "LogAppendTime"),
            ("cleanup.policy", "delete"),
            ("compression.type", "producer"),
            ("compression.type", "zstd"),
            ("min.insync.replicas", "1"),
            ("remote.storage.enable", "False"),
            ("remote.log.copy.disable", "true"),
            ("remote.log.delete.on.disable", "false"),
            ("local.retention.ms", "-2"),
            ("cleanup.policy", "compact, delete"),
            ("retention.bytes", "9223372036854775807"),
            ("leader.replication.throttled.replicas", &"0:1,".repeat(100)),
            ("local.retention.bytes", "1000000"),
        ] {
            check(name, value, &defaults()).unwrap();
        }
        let huge = "9".repeat(300);
        for (name, value, part) in [
            ("retention.ms", "-2", "range"),
            ("retention.ms", "soon", "whole number"),
            ("retention.ms", huge.as_str(), "longer"),
            ("retension.ms", "1", "`retention.ms`"),
            (
                "unclean.leader.election.enable",
                "true",
                "not supported yet",
            ),
            ("cleanup.policy", "squeeze", "not one of"),
            ("compression.type", "rar", "not one of"),
            ("min.insync.replicas", "0", "range"),
            ("max.message.bytes", "99999999999", "range"),
            ("segment.bytes", "1", "range"),
            ("\0", "1", "unknown"),
        ] {
            let error = check(name, value, &defaults()).unwrap_err();
            assert_eq!(error.reason, Some(Reason::InvalidConfig));
            assert!(error.message.contains(part), "{}", error.message);
        }
    }

    #[test]
    fn stream_processor_settings_are_accepted_if_already_satisfied() {
        let forever = i64::MAX.to_string();
        let set = [
            ("retention.ms", forever.as_str()),
            ("segment.ms", &forever),
            ("flush.messages", "1"),
            ("min.compaction.lag.ms", "86400000"),
            ("min.cleanable.dirty.ratio", "0.01"),
            ("unclean.leader.election.enable", "false"),
        ];
        for (name, value) in set {
            check(name, value, &defaults()).unwrap();
        }
        check("unclean.leader.election.enable", "true", &defaults()).unwrap_err();
        check("min.cleanable.dirty.ratio", "2", &defaults()).unwrap_err();
        let set = set.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let topic = TopicConfig::resolve(&set.into(), &defaults());
        assert_eq!(topic.retention_ms, None);
        assert!(topic.segment_ms < i64::MAX as u64);
    }

    #[test]
    fn the_minimum_of_in_sync_replicas_is_a_majority() {
        let key = key(IN_SYNC).unwrap();
        for (value, replicas, reported) in
            [("1", 1, "1"), ("2", 1, "2"), ("1", 2, "2"), ("1", 5, "3")]
        {
            check_in_sync(IN_SYNC, value, replicas).unwrap();
            assert_eq!(key.reported(value, replicas), reported);
        }
        assert_eq!(key.reported("3", 3), "2");
        check_in_sync(IN_SYNC, "3", 3).unwrap_err();
        check_in_sync(IN_SYNC, "4", 3).unwrap_err();
    }

    #[test]
    fn every_default_passes_its_own_check() {
        for key in KEYS {
            let value = key.default_value(&defaults());
            check(key.name, &value, &defaults()).unwrap();
        }
    }

    #[test]
    fn compact_policy_disables_retention() {
        let explicit = |policy: &str| {
            Explicit::from([
                ("cleanup.policy".to_owned(), policy.to_owned()),
                ("retention.ms".to_owned(), "1000".to_owned()),
            ])
        };
        let config = TopicConfig::resolve(&explicit("compact"), &defaults());
        assert_eq!((config.retention_ms, config.retention_bytes), (None, None));
        for policy in ["delete", "compact,delete"] {
            let config = TopicConfig::resolve(&explicit(policy), &defaults());
            assert_eq!(config.retention_ms, Some(1000));
        }
    }

    #[test]
    fn explicit_values_win_and_minus_one_means_unlimited() {
        let explicit = Explicit::from([
            ("retention.ms".to_owned(), "-1".to_owned()),
            ("retention.bytes".to_owned(), "5000000".to_owned()),
            ("max.message.bytes".to_owned(), "99999999999".to_owned()),
            (
                "message.timestamp.type".to_owned(),
                "LogAppendTime".to_owned(),
            ),
        ]);
        let config = TopicConfig::resolve(&explicit, &defaults());
        assert_eq!(config.retention_ms, None);
        assert_eq!(config.retention_bytes, Some(5_000_000));
        assert_eq!(config.max_message_bytes, 1_048_588);
        assert!(config.log_append_time);
        assert_eq!(
            TopicConfig::resolve(&Explicit::new(), &defaults()).retention_ms,
            Some(604_800_000)
        );
    }
}
