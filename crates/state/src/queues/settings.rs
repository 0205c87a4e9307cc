//! The settings of a queue or a consumer group. Names are Kafka's where Kafka has the setting.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ConfigChange;

use super::bugs::Bug;
use crate::nearest;
use crate::topic::name;

pub const DEAD_LETTER_TOPIC: &str = timberline_proto::procedures::DEAD_LETTER_TOPIC;
pub const BACKOFF: &str = timberline_proto::procedures::BACKOFF;
/// Marks a queue that anything but Kafka's clients has created or worked on. Clients can neither see nor
/// set this key.
pub const NATIVE: &str = "timberline.native";
/// The default back-off of a [`NATIVE`] queue. With five attempts, it outlasts an outage of six minutes.
pub const NATIVE_BACKOFF_MS: &str = "1000,10000,60000,300000";
/// The longest retry delay: seven days.
pub const DELAY_MS_MAX: u32 = 604_800_000;
/// Maximum number of back-off steps.
const BACKOFF_STEPS_MAX: usize = 20;
/// Maximum length of a value, in bytes.
const VALUE_LEN_MAX: usize = 256;

/// Where a group starts in a partition for which it has no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    Earliest,
    Latest,
    /// At the first record that is at most this many milliseconds old.
    AgeMs(i64),
}

/// The effective settings. [`KEYS`] describes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Values {
    pub heartbeat_ms: u32,
    pub session_ms: u32,
    /// `None` if unset, because the default depends on the client's protocol.
    pub start: Option<StartAt>,
    pub read_committed: bool,
    pub lock_ms: u32,
    pub allows_renewal: bool,
    pub delivery_limit: u16,
    pub locks_max: i64,
    pub unfinished_max: i64,
    pub backoff_ms: Vec<u32>,
    pub is_ordered: bool,
    /// `None` selects the [default](crate::topic::dead_letters).
    pub dead_letter_topic: Option<String>,
    pub copies_record: bool,
    /// These two apply to a consumer group with this ID. `None` selects the broker's default.
    pub consumer_heartbeat_ms: Option<u32>,
    pub consumer_session_ms: Option<u32>,
}

/// [`Values`] that start from the defaults of [`KEYS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueSettings {
    values: Values,
    pub bug: Option<Bug>,
}

impl std::ops::Deref for QueueSettings {
    type Target = Values;

    fn deref(&self) -> &Values {
        &self.values
    }
}

/// One setting.
pub struct Key {
    pub name: &'static str,
    pub default: &'static str,
    pub documentation: &'static str,
    /// Applies a value, or describes the accepted values.
    set: fn(&mut Values, &str) -> Result<(), String>,
}

macro_rules! keys {
    ($($name:expr, $default:literal, $field:ident = $parse:expr, $documentation:literal;)*) => {
        &[$(Key {
            name: $name,
            default: $default,
            documentation: $documentation,
            set: |values, text| {
                let parse: fn(&str) -> Result<_, String> = $parse;
                values.$field = parse(text)?;
                Ok(())
            },
        },)*]
    };
}

pub const CONSUMER_HEARTBEAT: &str = "consumer.heartbeat.interval.ms";
pub const CONSUMER_SESSION: &str = "consumer.session.timeout.ms";

/// The settings of a consumer group that uses KIP-848. Their defaults are the broker's.
pub const CONSUMER_KEYS: &[Key] = keys! {
    CONSUMER_HEARTBEAT, "", consumer_heartbeat_ms = |text| number(text, 100..=60_000).map(Some),
        "The interval between a member's heartbeats. At most half of the session timeout is used.";
    CONSUMER_SESSION, "", consumer_session_ms = |text| number(text, 1_000..=1_800_000).map(Some),
        "The time without a heartbeat after which a member is removed. Applies to members that join later.";
};

/// The settings of a queue.
pub const KEYS: &[Key] = keys! {
    "share.delivery.count.limit", "5", delivery_limit = |text| number(text, 1..=1_000),
        "The number of attempts after which a record becomes a dead letter.";
    BACKOFF, "", backoff_ms = backoff,
        "The delays before the second, third and later attempts, separated by commas. The last one repeats. A queue that only Kafka's clients have used has none by default.";
    DEAD_LETTER_TOPIC, "", dead_letter_topic = topic,
        "The topic that receives rejected records and those out of attempts. The broker creates the default one when it is needed.";
    "errors.deadletterqueue.copy.record.enable", "true", copies_record = boolean,
        "Whether a dead letter has the record's key, value and headers.";
    "share.ordering", "none", is_ordered = |text| either(text, "key", "none"),
        "With `key`, a record is delivered only after all earlier records with its key have finished.";
    "share.record.lock.duration.ms", "30000", lock_ms = |text| number(text, 1_000..=43_200_000),
        "How long a worker may hold a record without acknowledging or renewing it.";
    "share.renew.acknowledge.enable", "true", allows_renewal = boolean,
        "Whether workers may renew locks.";
    "share.auto.offset.reset", "latest", start = start,
        "Where a new queue starts: `earliest`, `latest` or `by_duration:PT1H`. If unset, a gRPC worker starts it at `earliest`.";
    "share.isolation.level", "read_committed",
        read_committed = |text| either(text, "read_committed", "read_uncommitted"),
        "With `read_committed`, the queue waits for open transactions and skips aborted records.";
    "share.partition.max.record.locks", "2000", locks_max = |text| number(text, 1..=100_000),
        "The number of records per partition that workers may hold at once.";
    "share.partition.max.unfinished.records", "100000",
        unfinished_max = |text| number(text, 1..=1_000_000),
        "The number of records per partition that may be locked, in back-off, blocked by their key or waiting to be dead-lettered.";
    "share.heartbeat.interval.ms", "5000", heartbeat_ms = |text| number(text, 100..=60_000),
        "The interval between the heartbeats of a Kafka client.";
    "share.session.timeout.ms", "45000", session_ms = |text| number(text, 1_000..=1_800_000),
        "The time without a heartbeat after which a Kafka client is removed from the group.";
};

fn number<T>(text: &str, range: RangeInclusive<T>) -> Result<T, String>
where
    T: std::str::FromStr + PartialOrd + std::fmt::Display,
{
    let parsed = text.trim().parse().ok();
    let valid = parsed.filter(|value| range.contains(value));
    valid.ok_or_else(|| format!("an integer from {} to {}", range.start(), range.end()))
}

fn either(text: &str, yes: &str, no: &str) -> Result<bool, String> {
    match text == yes || text == no {
        true => Ok(text == yes),
        false => Err(format!("`{yes}` or `{no}`")),
    }
}

fn boolean(text: &str) -> Result<bool, String> {
    either(text, "true", "false")
}

fn backoff(text: &str) -> Result<Vec<u32>, String> {
    let steps = text.split(',').filter(|_| !text.is_empty());
    let steps: Result<Vec<_>, _> = steps.map(|step| number(step, 0..=DELAY_MS_MAX)).collect();
    let valid = steps.ok().filter(|steps| steps.len() <= BACKOFF_STEPS_MAX);
    valid.ok_or_else(|| {
        format!("up to {BACKOFF_STEPS_MAX} integers from 0 to {DELAY_MS_MAX}, separated by commas")
    })
}

fn topic(text: &str) -> Result<Option<String>, String> {
    match name::check(text) {
        _ if text.is_empty() => Ok(None),
        Ok(()) => Ok(Some(text.to_owned())),
        Err(_) => Err("a topic name".to_owned()),
    }
}

fn start(text: &str) -> Result<Option<StartAt>, String> {
    let parsed = match text {
        "earliest" => Some(StartAt::Earliest),
        "latest" => Some(StartAt::Latest),
        _ => (text.strip_prefix("by_duration:").and_then(duration_ms)).map(StartAt::AgeMs),
    };
    let expected = "`earliest`, `latest` or `by_duration:PnDTnHnMn.nS`";
    parsed.map(Some).ok_or_else(|| expected.to_owned())
}

/// Parses an ISO 8601 duration in days, hours, minutes and seconds.
fn duration_ms(text: &str) -> Option<i64> {
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P').filter(|rest| !rest.is_empty())?;
    let (days, time) = match text.split_once('T') {
        Some((_, "")) => return None,
        Some(parts) => parts,
        None => (text, ""),
    };
    let sum = |mut rest: &str, units: &[(char, f64)]| {
        let mut ms = 0.0;
        for &(unit, factor) in units {
            if let Some((digits, after)) = rest.split_once(unit) {
                let is_digit = |sign: char| sign.is_ascii_digit() || sign == '.' && unit == 'S';
                let value = digits.parse::<f64>().ok();
                ms += value.filter(|_| digits.chars().all(is_digit))? * factor;
                rest = after;
            }
        }
        rest.is_empty().then_some(ms)
    };
    let time = sum(time, &[('H', 3.6e6), ('M', 6e4), ('S', 1e3)])?;
    Some((sum(days, &[('D', 8.64e7)])? + time) as i64)
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings::resolve(&BTreeMap::new())
    }
}

impl QueueSettings {
    /// Applies stored values to the defaults. Values that this version does not know are ignored.
    pub fn resolve(explicit: &BTreeMap<String, String>) -> QueueSettings {
        let mut values = Values::default();
        for key in KEYS {
            let _ = (key.set)(&mut values, key.default);
        }
        values.start = None;
        if explicit.contains_key(NATIVE) {
            values.backoff_ms = backoff(NATIVE_BACKOFF_MS).unwrap_or_default();
        }
        for key in KEYS.iter().chain(CONSUMER_KEYS) {
            if let Some(text) = explicit.get(key.name) {
                let _ = (key.set)(&mut values, text);
            }
        }
        QueueSettings { values, bug: None }
    }

    /// The configured delay after a record's `failures`-th failed attempt.
    pub fn backoff_after(&self, failures: u16) -> u32 {
        let steps = &self.backoff_ms;
        let step = steps.get(usize::from(failures).saturating_sub(1));
        step.or(steps.last()).copied().unwrap_or(0)
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        bug.is_injected(self.bug)
    }
}

/// Validates changes and applies them to explicit values.
///
/// # Errors
/// `INVALID_CONFIG`, which names the key.
pub fn change(
    before: &BTreeMap<String, String>,
    changes: &[ConfigChange],
) -> Result<BTreeMap<String, String>, ApiError> {
    let invalid =
        |key: &str, message| ApiError::new(Reason::InvalidConfig, message).with_field(key);
    let mut after = before.clone();
    for change in changes {
        let Some(text) = change.value.as_deref().map(str::trim) else {
            after.retain(|key, _| key == NATIVE || *key != change.key);
            continue;
        };
        let Some(key) = KEYS
            .iter()
            .chain(CONSUMER_KEYS)
            .find(|key| key.name == change.key)
        else {
            let name: String = change.key.chars().take(80).collect();
            let similar = nearest(&name, KEYS.iter().map(|key| key.name));
            // Settings of other kinds of groups are not mistyped.
            let is_other = |prefix| name.starts_with(prefix);
            let similar = similar.filter(|_| !["consumer.", "streams."].into_iter().any(is_other));
            let hint = similar.map_or_else(String::new, |key| format!("; did you mean `{key}`?"));
            let message = format!("{name:?} is not a supported group setting{hint}");
            return Err(invalid("changes", message));
        };
        let text = match key.default {
            "true" | "false" => text.to_ascii_lowercase(),
            _ => text.to_owned(),
        };
        let checked = match text.len() <= VALUE_LEN_MAX {
            true => (key.set)(&mut Values::default(), &text),
            false => Err(format!("at most {VALUE_LEN_MAX} bytes long")),
        };
        checked
            .map_err(|expected| invalid(key.name, format!("{} must be {expected}", key.name)))?;
        match text.is_empty() {
            true => after.remove(key.name),
            false => after.insert(key.name.to_owned(), text),
        };
    }
    let settings = QueueSettings::resolve(&after);
    if settings.session_ms <= settings.heartbeat_ms {
        let message = "share.session.timeout.ms must exceed share.heartbeat.interval.ms";
        return Err(invalid("share.session.timeout.ms", message.to_owned()));
    }
    if let Some((session, heartbeat)) =
        (settings.consumer_session_ms).zip(settings.consumer_heartbeat_ms)
        && session <= heartbeat
    {
        let message = format!("{CONSUMER_SESSION} must exceed {CONSUMER_HEARTBEAT}");
        return Err(invalid(CONSUMER_SESSION, message));
    }
    Ok(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(key: &str, value: &str) -> Result<QueueSettings, ApiError> {
        let (key, value) = (key.to_owned(), Some(value.to_owned()));
        let values = change(&BTreeMap::new(), &[ConfigChange { key, value }])?;
        Ok(QueueSettings::resolve(&values))
    }

    #[test]
    fn every_default_is_valid_and_documented() {
        let page = include_str!("../../../../docs/using/queues.md");
        for key in KEYS {
            set(key.name, key.default).unwrap();
            assert!(page.contains(&format!("| `{}`", key.name)), "{}", key.name);
        }
    }

    #[test]
    fn the_last_backoff_step_repeats() {
        let settings = set("share.retry.backoff.ms", "1000, 60000").unwrap();
        let delays = [1, 2, 3].map(|failures| settings.backoff_after(failures));
        assert_eq!(delays, [1_000, 60_000, 60_000]);
        assert_eq!(QueueSettings::default().backoff_after(1), 0);
    }

    #[test]
    fn a_native_queue_outlasts_an_outage_of_minutes_unless_it_has_its_own_backoff() {
        let mut values = BTreeMap::from([(NATIVE.to_owned(), String::new())]);
        let settings = QueueSettings::resolve(&values);
        let delays = (1..settings.delivery_limit).map(|failures| settings.backoff_after(failures));
        assert_eq!(delays.sum::<u32>(), 371_000);
        values.insert(BACKOFF.to_owned(), "0".to_owned());
        assert_eq!(QueueSettings::resolve(&values).backoff_after(1), 0);
    }

    #[test]
    fn durations_follow_iso_8601() {
        for (text, ms) in [
            ("PT1H", 3_600_000),
            ("P1DT1M0.5S", 86_460_500),
            ("P2D", 172_800_000),
        ] {
            assert_eq!(duration_ms(text), Some(ms), "{text}");
        }
        for text in [
            "", "P", "PT", "1H", "PT-1H", "PT1.5H", "PT1S1H", "P1H", "PTS", "PT1e3S",
        ] {
            assert_eq!(duration_ms(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_the_accepted_ones() {
        for (key, value, expected) in [
            ("share.delivery.count.limit", "0", "from 1 to 1000"),
            ("share.retry.backoff.ms", "1s", "separated by commas"),
            ("share.retry.backoff.ms", "1,,2", "separated by commas"),
            ("share.ordering", "KEY", "`key` or `none`"),
            ("share.orderin", "key", "did you mean `share.ordering`"),
            (DEAD_LETTER_TOPIC, "a b", "a topic name"),
            ("share.session.timeout.ms", "5000", "must exceed"),
        ] {
            let error = set(key, value).unwrap_err();
            assert_eq!(error.reason, Some(Reason::InvalidConfig));
            assert!(error.message.contains(expected), "{}", error.message);
        }
    }
}
