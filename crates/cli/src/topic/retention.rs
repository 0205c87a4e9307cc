//! Warns of a lowered retention limit in readable units, which reveals a forgotten unit.

use std::time::Duration;

use timberline_client::ConfigEntry;

use crate::values::show_size;

/// A key's value. `None` if it is absent, and the maximum if it is unlimited.
fn limit(entries: &[ConfigEntry], key: &str) -> Option<i64> {
    let entry = entries.iter().find(|entry| entry.key == key)?;
    let value: i64 = entry.value.parse().ok()?;
    Some(if value < 0 { i64::MAX } else { value })
}

/// One warning for each limit that is lower than before.
pub(super) fn warnings(
    topic: &str,
    before: &[ConfigEntry],
    after: &[ConfigEntry],
) -> impl Iterator<Item = String> + use<> {
    let lowered = |key| limit(after, key).filter(|new| Some(*new) < limit(before, key));
    let age = lowered("retention.ms").map(|ms| {
        let age = humantime::format_duration(Duration::from_millis(ms.unsigned_abs()));
        format!("retention of {topic} now deletes records that are older than {age}")
    });
    let size = lowered("retention.bytes").map(|bytes| {
        let size = show_size(bytes);
        format!("retention of {topic} now deletes the oldest records of a partition above {size}")
    });
    age.into_iter().chain(size)
}
