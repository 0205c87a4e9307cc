//! Copies each topic's effective configuration, wherever it was set in the source, and reports
//! settings that cannot be preserved.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_client::{Admin, ConfigChange, ConfigEntry, ConfigSource, Error, NewTopic, Reason};

use crate::error::bare_message;

/// The key for a topic's maximum batch size.
pub(crate) const MESSAGE_BYTES: &str = "max.message.bytes";
/// With `LogAppendTime`, copied records would lose their original timestamps.
const TIMESTAMPS: &str = "message.timestamp.type";
const LOG_APPEND_TIME: &str = "LogAppendTime";
const CLEANUP: &str = "cleanup.policy";
const COMPACT: &str = "compact";
const DELETE: &str = "delete";
/// These keys determine what a topic accepts and retains, so even their defaults are copied.
const ALWAYS_COPIED: [&str; 4] = [CLEANUP, MESSAGE_BYTES, "retention.bytes", "retention.ms"];
/// Kafka 4 and later always report this key as set, by default to 1. Timberline always writes to a
/// majority.
const IN_SYNC: &str = "min.insync.replicas";
const PAUSED: &str = "delivery.paused";
pub(crate) const TARGET: &str = "delivery.target";
/// Every topic accepts records of this size.
const MESSAGE_BYTES_MIN: usize = 64;
/// Durations longer than this count as unlimited.
const UNLIMITED_MS: i64 = 36_500 * 86_400_000;

/// Where a value is set in the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The value is set on the topic.
    Topic,
    /// The value is set in the broker configuration.
    Brokers,
    /// The value is not set, so the built-in default applies.
    BuiltIn,
    /// The value has the effect of the source's empty `cleanup.policy`.
    EmptyPolicy,
}

/// An effective setting of a source topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) origin: Origin,
}

impl Setting {
    fn is_relevant(&self) -> bool {
        let is_default_min_isr = self.key == IN_SYNC && self.value == "1";
        ALWAYS_COPIED.contains(&self.key.as_str())
            || self.origin != Origin::BuiltIn && !is_default_min_isr
    }

    fn alters_records(&self) -> bool {
        alters_records(&self.key, &self.value)
    }

    fn not_preserved_note(&self, reason: &str) -> String {
        format!("{}={} is not kept: {reason}", self.key, self.value)
    }

    /// Whether the two values are equivalent.
    fn is_same(&self, target: &str) -> bool {
        let number = |text: &str| {
            let number: i64 = text.parse().ok()?;
            let is_endless = self.key.ends_with(".ms") && number > UNLIMITED_MS;
            Some(if is_endless { -1 } else { number })
        };
        self.value == target || number(target).is_some() && number(&self.value) == number(target)
    }
}

/// Whether a setting of the target would alter or reject the copied records.
fn alters_records(key: &str, value: &str) -> bool {
    let is_limit = key.starts_with("message.timestamp.")
        && value.parse().is_ok_and(|ms: i64| ms < UNLIMITED_MS);
    is_limit || key == TIMESTAMPS && value == LOG_APPEND_TIME
}

/// Replaces an empty `cleanup.policy`, under which Kafka ignores the retention limits, with settings
/// that also keep all records in the target.
pub(crate) fn replace_empty_policy(settings: &mut [Setting]) {
    if !value_of(settings, CLEANUP).is_some_and(|policy| policy.trim().is_empty()) {
        return;
    }
    for item in settings {
        match item.key.as_str() {
            CLEANUP => DELETE.clone_into(&mut item.value),
            "retention.bytes" | "retention.ms" => {
                (item.value, item.origin) = ("-1".to_owned(), Origin::EmptyPolicy);
            }
            _ => {}
        }
    }
}

pub(crate) fn is_delay_topic(settings: &[Setting]) -> bool {
    value_of(settings, TARGET).is_some_and(|name| !name.is_empty())
}

/// Whether the settings give a topic its first target, or another one.
pub(crate) fn sets_target(before: &[Setting], now: &[Setting]) -> bool {
    is_delay_topic(now) && value_of(before, TARGET) != value_of(now, TARGET)
}

/// Why a delay topic's records cannot follow those of its predecessor.
pub(crate) const NEEDS_OFFSETS: &str = "it is a delay topic, and its copy belongs to an earlier topic, or has other offsets. Delete the copy and start the mirror again. If producers or deliveries have started there, exclude the topic instead";

pub(crate) const LACKS_WAITING: &str = "it has become a delay topic, but its copy has deleted records under the earlier retention. Delete the copy and start the mirror again. If producers or deliveries have started there, exclude the topic instead";

/// Whether the topic has either kind of delay.
pub(crate) fn has_delays(settings: &[Setting]) -> bool {
    is_delay_topic(settings) || value_of(settings, "delivery.delay.ms").is_some_and(|ms| ms != "0")
}

/// These settings are valid and safe only together.
fn concerns_delays(item: &Setting) -> bool {
    item.key.starts_with("delivery.") || item.key == "retention.bytes"
}

/// Removes the brokers' default size limit, which does not apply to a topic with delays.
pub(crate) fn drop_unused_limit(settings: &mut [Setting]) {
    if has_delays(settings)
        && let Some(limit) = settings
            .iter_mut()
            .find(|item| item.key == "retention.bytes")
    {
        "-1".clone_into(&mut limit.value);
    }
}

/// Pauses the copy of a delay topic, because the source's deliveries are copied too.
pub(crate) fn pause_delivery(settings: &mut Vec<Setting>) {
    if is_delay_topic(settings) {
        settings.retain(|item| item.key != PAUSED);
        settings.push(Setting {
            key: PAUSED.to_owned(),
            value: true.to_string(),
            origin: Origin::Topic,
        });
    }
}

/// Each difference between the source and the target, with the topics that it affects.
#[derive(Default)]
pub(crate) struct Differences(BTreeMap<String, Vec<Arc<str>>>);

impl Differences {
    pub(crate) fn add(&mut self, topic: &Arc<str>, found: Vec<String>) {
        for item in found {
            self.0.entry(item).or_default().push(Arc::clone(topic));
        }
    }

    /// Removes all differences and returns one line of text for each.
    pub(crate) fn take(&mut self) -> Vec<String> {
        let found = std::mem::take(&mut self.0).into_iter();
        let line = |(difference, topics): (String, Vec<Arc<str>>)| {
            format!("{}: {difference}", topics.join(", "))
        };
        found.map(line).collect()
    }
}

const TIMESTAMP_TYPE_NOTE: &str =
    "copied records keep their original timestamps. Set it after the producers have migrated";

/// Returns a valid target topic definition and notes on unsupported settings, without creating the
/// topic.
///
/// # Errors
/// The topic cannot be created.
pub(crate) async fn plan(
    admin: &Admin,
    name: &str,
    partitions: i32,
    source: &[Setting],
) -> Result<(NewTopic, Vec<String>), Error> {
    let relevant = source.iter().filter(|item| item.is_relevant());
    let (harmful, preserved): (Vec<_>, Vec<_>) = relevant.partition(|item| item.alters_records());
    let mut notes: Vec<String> = harmful
        .iter()
        .map(|item| item.not_preserved_note(TIMESTAMP_TYPE_NOTE))
        .collect();

    let add = |topic: NewTopic, item: &&Setting| topic.config(&item.key, &item.value);
    // Without these settings, records would be delivered early or never, so they are not optional.
    let required = preserved
        .iter()
        .filter(|item| item.key.starts_with("delivery."));
    let bare = required.fold(NewTopic::new(name, partitions), add);
    let topic = preserved.iter().fold(bare.clone(), add);
    match admin.create_topic(topic.clone().validate_only(true)).await {
        Err(error) if error.reason() == Some(Reason::InvalidConfig) => {}
        checked => return checked.map(|_| (topic, notes)),
    }
    let mut topic = bare.clone();
    for item in preserved {
        let alone = add(bare.clone(), &item).validate_only(true);
        match admin.create_topic(alone).await {
            Ok(_) => topic = add(topic, &item),
            Err(_) if item.key == MESSAGE_BYTES => {
                let wanted = item.value.parse().unwrap_or(usize::MAX);
                let limit = largest_for_new(admin, &bare, wanted).await?;
                topic = topic.config(MESSAGE_BYTES, limit.to_string());
                notes.push(item.not_preserved_note(&format!(
                    "the target brokers accept at most {limit} bytes (limits.message_bytes_max); larger records cannot be copied"
                )));
            }
            Err(error) => notes.push(item.not_preserved_note(&bare_message(&error))),
        }
    }
    Ok((topic, notes))
}

/// Creates the target topic and returns notes on unsupported settings.
///
/// # Errors
/// Creating or configuring the topic fails.
pub(crate) async fn create(
    admin: &Admin,
    name: &str,
    partitions: i32,
    source: &[Setting],
) -> Result<Vec<String>, Error> {
    let (topic, notes) = plan(admin, name, partitions, source).await?;
    let set: Vec<String> = topic.config.keys().cloned().collect();
    admin.create_topic(topic).await?;
    // Remove overrides that equal the target's default, unless the source sets them on the topic
    // too.
    let target = admin.describe_config(name).await?;
    let on_topic = |key: &String| {
        let mut source = source.iter();
        source.any(|item| item.key == *key && item.origin == Origin::Topic)
    };
    let is_default = |key: &String| {
        let entry = target.iter().find(|entry| entry.key == *key);
        entry.is_some_and(|item| item.value == item.default_value)
    };
    let decides = |key: &String| ALWAYS_COPIED.contains(&key.as_str());
    let idle = set
        .iter()
        .filter(|key| decides(key) && !on_topic(key) && is_default(key));
    let resets: Vec<_> = idle.map(ConfigChange::reset).collect();
    if !resets.is_empty() {
        match admin.alter_config(name, &resets, false).await {
            Err(error) if error.is_retriable() => return Err(error),
            // Without the permission, the overrides stay and the effective values are the same.
            _ => {}
        }
    }
    Ok(notes)
}

/// Changes or only validates settings in one request. Returns the reason if the target rejects them.
async fn alter(
    admin: &Admin,
    name: &str,
    settings: &[&Setting],
    validate_only: bool,
) -> Result<Option<String>, Error> {
    if settings.is_empty() {
        return Ok(None);
    }
    let changes = Vec::from_iter(
        settings
            .iter()
            .map(|item| ConfigChange::set(&item.key, &item.value)),
    );
    match admin.alter_config(name, &changes, validate_only).await {
        Err(error) if error.is_retriable() => Err(error),
        altered => Ok(altered.err().map(|error| bare_message(&error))),
    }
}

/// Applies changed source settings to the target and returns notes on unsupported ones. They are
/// applied together, because a new policy with the old limits could delete records.
///
/// # Errors
/// Only retriable errors.
pub(crate) async fn change(
    admin: &Admin,
    name: &str,
    before: &[Setting],
    now: &[Setting],
) -> Result<Vec<String>, Error> {
    let (mut notes, mut changed) = (Vec::new(), Vec::new());
    for item in now {
        let known = before.iter().find(|known| known.key == item.key);
        let counts = item.is_relevant() || known.is_some_and(Setting::is_relevant);
        // An existing copy may never have been paused.
        let is_required = item.key == PAUSED && sets_target(before, now);
        if !is_required && (!counts || known.is_some_and(|known| known.value == item.value)) {
            continue;
        }
        if item.alters_records() {
            notes.push(item.not_preserved_note(TIMESTAMP_TYPE_NOTE));
            continue;
        }
        changed.push(item);
    }
    if changed.is_empty() {
        return Ok(notes);
    }
    let mut rejections = BTreeMap::new();
    if alter(admin, name, &changed, true).await?.is_some() {
        for item in &changed {
            let mut together = changed.clone();
            together
                .retain(|other| other == item || concerns_delays(item) && concerns_delays(other));
            let rejection = alter(admin, name, &together, true).await?;
            rejections.extend(rejection.map(|reason| (item.key.as_str(), reason)));
        }
    }
    let target = match admin.describe_config(name).await {
        Err(error) if error.is_retriable() => return Err(error),
        described => described.unwrap_or_default(),
    };
    withhold_harmful(&changed, now, &target, &mut rejections);
    let mut accepted = Vec::new();
    for item in changed {
        match rejections.get(item.key.as_str()) {
            Some(reason) => notes.push(item.not_preserved_note(reason)),
            None => accepted.push(item),
        }
    }
    if let Some(reason) = alter(admin, name, &accepted, false).await? {
        notes.extend(accepted.iter().map(|item| item.not_preserved_note(&reason)));
    }
    Ok(notes)
}

/// Adds to `rejections` the valid changes that would make the target delete records that the source
/// keeps: a policy without its limits, and a lower limit without its policy.
fn withhold_harmful<'a>(
    changed: &[&'a Setting],
    source: &[Setting],
    target: &[ConfigEntry],
    rejections: &mut BTreeMap<&'a str, String>,
) {
    let is_limit = |key: &str| key.starts_with("retention.");
    let in_target = |key: &str| {
        let entry = target.iter().find(|entry| entry.key == key);
        entry.map(|entry| entry.value.as_str())
    };
    let deletes = |policy: Option<&str>| policy.is_none_or(|policy| policy.contains(DELETE));
    let source_deletes = deletes(value_of(source, CLEANUP));
    let changes_policy = changed.iter().any(|item| item.key == CLEANUP);
    if changes_policy && source_deletes && rejections.keys().any(|key| is_limit(key)) {
        let reason = "the target has rejected a retention limit that belongs to it";
        rejections.entry(CLEANUP).or_insert(reason.to_owned());
    }
    let gets_policy = changes_policy && !rejections.contains_key(CLEANUP);
    if source_deletes || gets_policy || !deletes(in_target(CLEANUP)) {
        return;
    }
    let limit = |text: &str| text.parse::<u64>().unwrap_or(u64::MAX);
    for item in changed.iter().filter(|item| is_limit(&item.key)) {
        if limit(&item.value) < in_target(&item.key).map_or(u64::MAX, limit) {
            let reason = "the source only compacts the topic, but the target would delete records";
            rejections.entry(&item.key).or_insert(reason.to_owned());
        }
    }
}

/// Returns the note for a compacted source topic when the target's feature level is too low for
/// compaction.
pub(crate) fn not_compacted(source: &[Setting]) -> Option<String> {
    let Setting { key, value, .. } = source
        .iter()
        .find(|item| item.key == CLEANUP && item.value.contains(COMPACT))?;
    Some(format!(
        "{key}={value}: compaction is not enabled in the target yet, see `timberline cluster level`"
    ))
}

/// Lists the settings that differ between a source topic and its copy.
pub(crate) fn differences(source: &[Setting], target: &[ConfigEntry]) -> Vec<String> {
    let differs = |item: &Setting| {
        let entry = target.iter().find(|entry| entry.key == item.key);
        let Setting { key, value, .. } = item;
        match entry {
            Some(entry) if item.is_same(&entry.value) => None,
            Some(_) if key == TARGET && value.is_empty() => Some("only the copy is a delay topic, so records cannot be copied while it delivers".to_owned()),
            // See `pause_delivery`: this is not the source's value.
            _ if key == PAUSED && is_delay_topic(source) => Some(
                match target
                    .iter()
                    .any(|entry| entry.key == TARGET && !entry.value.is_empty())
                {
                    true => "the copy is not paused, so new records cannot be copied, and both clusters may deliver the others",
                    false => "the copy is not a delay topic, so it never delivers its records",
                }
                .to_owned(),
            ),
            Some(entry) => Some(format!(
                "{key} is {value} in the source and {} in the target",
                entry.value
            )),
            None => Some(format!(
                "{key} is {value} in the source and not set in the target"
            )),
        }
    };
    let is_set_in_target = |item: &Setting| {
        (target.iter()).any(|entry| entry.key == item.key && entry.source() == ConfigSource::Topic)
    };
    let relevant = (source.iter()).filter(|item| item.is_relevant() || is_set_in_target(item));
    relevant.filter_map(differs).collect()
}

/// Warns of settings of an existing target topic that change or reject the copied records.
pub(crate) fn alterations(target: &[ConfigEntry]) -> Vec<String> {
    let harmful = (target.iter()).filter(|entry| alters_records(&entry.key, &entry.value));
    let note = |ConfigEntry { key, value, .. }: &ConfigEntry| {
        let effect = match key.as_str() {
            TIMESTAMPS => "replaces the timestamps of copied records",
            _ => "can reject copied records",
        };
        format!("{key}={value} in the target {effect}. Remove it until the producers have migrated")
    };
    harmful.map(note).collect()
}

/// Warns of retention that a source topic inherits from its brokers, if the target's default keeps
/// fewer records. Without the target's entries, Timberline's own defaults are assumed.
pub(crate) fn shorter_defaults(source: &[Setting], target: &[ConfigEntry]) -> Vec<String> {
    // The policy to which a key applies, the key, and its default.
    const LIMITS: [(&str, &str, &str); 4] = [
        (DELETE, "retention.bytes", "-1"),
        (DELETE, "retention.ms", "604800000"),
        (COMPACT, "delete.retention.ms", "86400000"),
        (COMPACT, "min.compaction.lag.ms", "0"),
    ];
    const RISK: &str = "A tool that removes undeclared topic settings, such as Terraform or Strimzi, would then delete records";
    let inherited =
        |key: &str| (source.iter()).find(|item| item.key == key && item.origin != Origin::Topic);
    let policy = value_of(source, CLEANUP).unwrap_or(DELETE);
    let mut found = Vec::from_iter(inherited(CLEANUP).filter(|_| policy == COMPACT).map(|_| {
        format!(
            "{CLEANUP}={COMPACT} is the default of the source's brokers, but not of the target's. {RISK}: declare it for the topic"
        )
    }));
    let limit = |text: &str| text.parse::<u64>().unwrap_or(u64::MAX);
    // The default size limit does not apply to delays, and no limit deletes a waiting record.
    let applies =
        |key| !is_delay_topic(source) && (key != "retention.bytes" || !has_delays(source));
    let limits = LIMITS
        .into_iter()
        .filter(|(of, key, ..)| policy.contains(of) && applies(*key));
    let notes = limits.filter_map(|(_, key, built_in)| {
        let entry = target.iter().find(|entry| entry.key == key);
        let default = entry.map_or(built_in, |entry| &entry.default_value);
        let item = inherited(key).filter(|item| !item.is_same(default))?;
        let origin = match item.origin {
            Origin::EmptyPolicy => {
                "replaces the source's empty cleanup.policy, but the target's default"
            }
            _ => "is the default of the source's brokers, but the target's",
        };
        (limit(default) < limit(&item.value)).then(|| {
            format!(
                "{key}={} {origin} is {default}. {RISK}: declare it for the topic, or raise the default with `timberline cluster defaults --set`",
                item.value
            )
        })
    });
    found.extend(notes);
    found
}

fn value_of<'a>(source: &'a [Setting], key: &str) -> Option<&'a str> {
    let item = source.iter().find(|item| item.key == key);
    item.map(|item| item.value.as_str())
}

/// Warns of settings that are copied, but have another effect on a copy.
pub(crate) fn caveats(source: &[Setting]) -> Vec<String> {
    let delay = value_of(source, "delivery.delay.ms").filter(|ms| *ms != "0");
    let delay = delay.map(|ms| format!("delivery.delay.ms={ms}: a record is copied only after this delay, and its delay starts again in the copy"));
    size_limit_note(source).into_iter().chain(delay).collect()
}

/// Warns that the same `retention.bytes` can keep fewer records of a copy.
fn size_limit_note(source: &[Setting]) -> Option<String> {
    let bytes: u64 = value_of(source, "retention.bytes")?.parse().ok()?;
    let deletes = value_of(source, CLEANUP).is_none_or(|policy| policy.contains(DELETE));
    deletes.then(|| {
        format!(
            "retention.bytes={bytes} can keep fewer records in the target, because the copy is compressed with LZ4 and is larger than gzip or zstd. If they are needed, first create the target topic with a higher limit"
        )
    })
}

/// Returns the largest `max.message.bytes`, up to `wanted`, that the topic accepts.
///
/// # Errors
/// The errors of a configuration change.
pub(crate) async fn largest_message(
    admin: &Admin,
    topic: &str,
    wanted: usize,
) -> Result<usize, Error> {
    let accepts = async |bytes: usize| {
        let change = ConfigChange::set(MESSAGE_BYTES, bytes.to_string());
        is_valid(admin.alter_config(topic, &[change], true).await.map(drop))
    };
    largest(wanted, accepts).await
}

/// Like [`largest_message`], for a topic that does not exist yet.
async fn largest_for_new(admin: &Admin, topic: &NewTopic, wanted: usize) -> Result<usize, Error> {
    let accepts = async |bytes: usize| {
        let topic = topic.clone().config(MESSAGE_BYTES, bytes.to_string());
        is_valid(
            admin
                .create_topic(topic.validate_only(true))
                .await
                .map(drop),
        )
    };
    largest(wanted, accepts).await
}

/// Like [`largest_message`], whether or not the topic exists.
pub(crate) async fn broker_limit(
    admin: &Admin,
    topic: &str,
    wanted: usize,
) -> Result<usize, Error> {
    match largest_for_new(admin, &NewTopic::new(topic, 1), wanted).await {
        Err(error) if error.reason() == Some(Reason::TopicExists) => {
            largest_message(admin, topic, wanted).await
        }
        limit => limit,
    }
}

/// Finds the largest size limit that the target accepts, up to `wanted` bytes.
async fn largest(
    wanted: usize,
    accepts: impl AsyncFn(usize) -> Result<bool, Error>,
) -> Result<usize, Error> {
    let wanted = wanted.min(i32::MAX as usize);
    if accepts(wanted).await? {
        return Ok(wanted);
    }
    let (mut accepted, mut rejected) = (MESSAGE_BYTES_MIN, wanted);
    while rejected - accepted > 1 {
        let candidate = accepted + (rejected - accepted) / 2;
        match accepts(candidate).await? {
            true => accepted = candidate,
            false => rejected = candidate,
        }
    }
    Ok(accepted)
}

/// Whether a configuration was accepted.
fn is_valid(checked: Result<(), Error>) -> Result<bool, Error> {
    match checked {
        Err(error) if error.reason() == Some(Reason::InvalidConfig) => Ok(false),
        checked => checked.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(key: &str, value: &str, origin: Origin) -> Setting {
        Setting {
            key: key.to_owned(),
            value: value.to_owned(),
            origin,
        }
    }

    fn entry(key: &str, value: &str) -> ConfigEntry {
        ConfigEntry {
            key: key.to_owned(),
            value: value.to_owned(),
            ..ConfigEntry::default()
        }
    }

    #[test]
    fn a_default_that_keeps_fewer_records_is_reported() {
        for (value, origin, default, is_reported) in [
            ("-1", Origin::Brokers, "3000", true),
            ("604800000", Origin::BuiltIn, "3000", true),
            ("-1", Origin::Topic, "3000", false),
            ("1000", Origin::Brokers, "3000", false),
            ("-1", Origin::Brokers, "-1", false),
        ] {
            let mut target = entry("retention.ms", value);
            target.default_value = default.to_owned();
            let notes = shorter_defaults(&[setting("retention.ms", value, origin)], &[target]);
            assert_eq!(notes.len(), usize::from(is_reported), "{value} {default}");
        }
    }

    #[test]
    fn a_default_that_compacts_earlier_is_reported() {
        for (policy, count) in [("compact", 2), ("compact,delete", 2), ("delete", 0)] {
            let source = [
                setting(CLEANUP, policy, Origin::Topic),
                setting("min.compaction.lag.ms", "1000", Origin::Brokers),
                setting("delete.retention.ms", "86400001", Origin::Brokers),
            ];
            assert_eq!(shorter_defaults(&source, &[]).len(), count, "{policy}");
        }
    }

    #[test]
    fn a_change_that_deletes_records_without_its_counterpart_is_withheld() {
        const MS: &str = "retention.ms";
        // The source's policy and limit, the changed keys, the target's policy, and the keys that are
        // not applied, of which the target has rejected the first `rejected`.
        for (policy, ms, keys, in_target, rejected, expected) in [
            (
                COMPACT,
                "5",
                &[CLEANUP, MS][..],
                DELETE,
                1,
                &[CLEANUP, MS][..],
            ),
            (COMPACT, "5", &[MS], DELETE, 0, &[MS]),
            (COMPACT, "-1", &[CLEANUP, MS], DELETE, 1, &[CLEANUP]),
            (COMPACT, "5", &[CLEANUP, MS], DELETE, 0, &[]),
            (COMPACT, "5", &[CLEANUP, MS], DELETE, 1, &[MS]),
            (COMPACT, "5", &[MS], COMPACT, 0, &[]),
            (DELETE, "5", &[MS], DELETE, 0, &[]),
            (DELETE, "5", &[CLEANUP, MS], COMPACT, 1, &[MS, CLEANUP]),
        ] {
            let source = [(CLEANUP, policy), (MS, ms)];
            let source = source.map(|(key, value)| setting(key, value, Origin::Topic));
            let changed = Vec::from_iter(source.iter().filter(|item| keys.contains(&&*item.key)));
            let target = [entry(CLEANUP, in_target), entry(MS, "1000")];
            let rejected = expected[..rejected].iter();
            let mut rejections = rejected.map(|key| (*key, String::new())).collect();
            withhold_harmful(&changed, &source, &target, &mut rejections);
            let mut expected = expected.to_vec();
            expected.sort_unstable();
            let withheld = Vec::from_iter(rejections.into_keys());
            assert_eq!(withheld, expected, "{policy} {ms} {keys:?} {in_target}");
        }
    }

    #[test]
    fn an_empty_policy_becomes_unlimited_retention() {
        let mut source = [
            setting(CLEANUP, "", Origin::Topic),
            setting("retention.ms", "3000", Origin::BuiltIn),
        ];
        replace_empty_policy(&mut source);
        let values = Vec::from_iter(source.iter().map(|item| item.value.as_str()));
        assert_eq!(values, [DELETE, "-1"]);
        let notes = shorter_defaults(&source, &[]);
        assert!(
            matches!(&notes[..], [note] if note.contains("empty cleanup.policy")),
            "{notes:?}"
        );
    }

    #[test]
    fn a_setting_of_only_the_target_is_a_difference() {
        let source = [setting(TIMESTAMPS, "CreateTime", Origin::BuiltIn)];
        let mut target = entry(TIMESTAMPS, LOG_APPEND_TIME);
        target.set_source(ConfigSource::Topic);
        assert_eq!(differences(&source, &[target]).len(), 1);
    }

    #[test]
    fn a_target_that_changes_timestamps_is_reported() {
        let limit = "message.timestamp.before.max.ms";
        let harmless = [
            entry(TIMESTAMPS, "CreateTime"),
            entry(limit, &i64::MAX.to_string()),
        ];
        assert_eq!(alterations(&harmless), [""; 0]);
        let harmful = [entry(TIMESTAMPS, LOG_APPEND_TIME), entry(limit, "1000")];
        assert_eq!(alterations(&harmful).len(), 2);
    }

    #[test]
    fn only_relevant_differences_are_reported() {
        let source = [
            setting("retention.ms", "-1", Origin::Brokers),
            setting("retention.bytes", "-1", Origin::BuiltIn),
            setting("segment.bytes", "1073741824", Origin::BuiltIn),
            setting("segment.ms", "5", Origin::Topic),
            setting("min.insync.replicas", "2", Origin::Topic),
        ];
        let mut target = [
            entry("retention.ms", &i64::MAX.to_string()),
            entry("retention.bytes", "-1"),
            entry("segment.bytes", "7"),
            entry("segment.ms", "5"),
        ];
        let insync = "min.insync.replicas is 2 in the source and not set in the target".to_owned();
        assert_eq!(differences(&source, &target), std::slice::from_ref(&insync));
        target[0].value = "604800000".to_owned();
        let retention = "retention.ms is -1 in the source and 604800000 in the target".to_owned();
        assert_eq!(differences(&source, &target), [retention, insync]);
    }
}
