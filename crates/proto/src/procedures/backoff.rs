//! Compares a queue's back-off with the retention of its topics.

use super::{ATTEMPTS, BACKOFF, Calls, warning};
use crate::error::{ApiError, Reason};
use crate::v1;

/// Warns if retention ends before a job's last attempt, with the settings after these changes.
///
/// # Errors
/// `INVALID_CONFIG` if it ends even before each step of a new back-off has been used once.
pub(super) fn check<'a>(
    calls: &dyn Calls,
    topics: impl IntoIterator<Item = &'a String>,
    (before, changes): (&[v1::ConfigEntry], &[v1::ConfigChange]),
) -> Result<Option<v1::Warning>, ApiError> {
    let entry = |key| before.iter().find(|entry| entry.key == key);
    let after = |key| match changes.iter().rfind(|change| change.key == key) {
        Some(change) => change
            .value
            .as_ref()
            .or(entry(key).map(|entry| &entry.default_value)),
        None => entry(key).map(|entry| &entry.value),
    };
    // The default back-off ends early where retention requires that.
    if after(BACKOFF) == entry(BACKOFF).map(|entry| &entry.default_value) {
        return Ok(None);
    }
    let steps = after(BACKOFF).into_iter().flat_map(|text| text.split(','));
    let mut steps =
        Vec::from_iter(steps.filter_map(|step| step.trim().parse::<u32>().ok().map(u64::from)));
    let attempts = after(ATTEMPTS).and_then(|text| text.parse::<u16>().ok());
    let retries = attempts.map_or(steps.len(), |attempts| attempts.saturating_sub(1).into());
    steps.truncate(retries);
    let shortest = topics
        .into_iter()
        .filter_map(|topic| Some((calls.retention_ms(topic)?, topic)))
        .min();
    let (Some(last_ms), Some((retention_ms, topic))) = (steps.last(), shortest) else {
        return Ok(None);
    };
    let listed_ms: u64 = steps.iter().sum();
    let total_ms = listed_ms + last_ms * (retries - steps.len()) as u64;
    let conflict = format!(
        "a job's back-offs take {total_ms} ms in total, but topic {topic} has retention.ms={retention_ms}"
    );
    let advice = "shorten the back-off, or raise retention.ms first";
    if listed_ms >= retention_ms && after(BACKOFF) != entry(BACKOFF).map(|entry| &entry.value) {
        return Err(
            ApiError::new(Reason::InvalidConfig, format!("{conflict}; {advice}"))
                .with("key", BACKOFF),
        );
    }
    Ok((total_ms >= retention_ms).then(|| {
        warning(
            format!("{conflict}, so its last attempts come early"),
            advice,
        )
    }))
}
