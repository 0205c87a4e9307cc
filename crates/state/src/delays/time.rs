//! A record's delivery time.

use crate::topic::delivery::DAY_MS;

/// The header with the delivery time, as decimal Unix milliseconds. The last one counts.
pub const DELIVER_AT: &str = "timberline-deliver-at";

/// The longest delay must be accepted although a producer rounds up, or its clock is slightly ahead.
const TOLERANCE_MS: i64 = 500;

/// Parses the header's value. Stored progress depends on the result, so it must never change.
///
/// # Errors
/// Why the value is not a time.
pub fn parse(value: Option<&[u8]>) -> Result<i64, String> {
    let value = value.unwrap_or_default();
    let text = String::from_utf8_lossy(&value[..value.len().min(40)]);
    let number = text
        .parse()
        .ok()
        .filter(|_| value.len() < 40 && value.iter().all(u8::is_ascii_digit));
    let flaw = match number {
        Some(ms @ 100_000_000_000..10_000_000_000_000) => return Ok(ms),
        Some(1_000_000_000..100_000_000_000) => "seems to be in seconds",
        Some(10_000_000_000_000..1_000_000_000_000_000) => {
            return Err(format!(
                "the delivery time {text} is centuries in the future"
            ));
        }
        Some(1_000_000_000_000_000..) => "seems to be in microseconds or nanoseconds",
        _ => "is not a time",
    };
    Err(format!(
        "the delivery time {text:?} {flaw}; use Unix milliseconds in decimal digits"
    ))
}

/// Checks the time of a new record. A recent one is valid, because a producer's retries take time.
///
/// # Errors
/// Why the time is not accepted.
pub fn check(time_ms: i64, now_ms: i64, max_delay_ms: i64) -> Result<(), String> {
    match time_ms - now_ms {
        delay if delay < -DAY_MS => Err(format!(
            "the delivery time {time_ms} is more than a day before the cluster's time, {now_ms}"
        )),
        delay if delay > max_delay_ms + TOLERANCE_MS => Err(format!(
            "the delay of {delay} ms exceeds the limit of {max_delay_ms} ms, which is the delay topic's retention.ms; `delay enable --max-delay` or `max_delay` sets it"
        )),
        _ => Ok(()),
    }
}
