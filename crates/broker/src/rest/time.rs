//! Durations and times in requests.

use std::time::UNIX_EPOCH;

use timberline_state::delays::time;
use timberline_state::topic::delivery::DELAY_MS_MAX;

/// Parses a duration such as `10s` into milliseconds.
pub(super) fn duration_ms(text: &str) -> Result<i64, String> {
    // The parser takes M for months, and panics if the sum is exactly 2^64 seconds.
    let parsed = std::panic::catch_unwind(|| humantime::parse_duration(text).ok())
        .ok()
        .flatten()
        .filter(|_| !text.contains('M'));
    let ms =
        parsed.and_then(|duration| i64::try_from(duration.as_nanos().div_ceil(1_000_000)).ok());
    ms.filter(|ms| *ms <= DELAY_MS_MAX).ok_or_else(|| {
        format!(
            "`{text:.40}` is not a duration with a unit, such as 10s or 2h, of at most ten years"
        )
    })
}

fn rfc3339_ms(text: &str) -> Option<i64> {
    // An unescaped plus in a query arrives as a space.
    let (local, zone) = text.split_at(text.rfind(['Z', 'z', '+', '-', ' '])?);
    let ms = |text: String| {
        Some(
            humantime::parse_rfc3339(&text)
                .ok()?
                .duration_since(UNIX_EPOCH)
                .ok()?
                .as_nanos()
                .div_ceil(1_000_000) as i64,
        )
    };
    let offset_ms = match zone.split_at(1) {
        ("Z" | "z", rest) => rest.is_empty().then_some(0)?,
        (sign, offset) => {
            ms(format!("1970-01-01T{offset}:00Z"))? * if sign == "-" { -1 } else { 1 }
        }
    };
    Some(ms(format!("{}Z", local.to_ascii_uppercase()))? - offset_ms)
}

/// The delivery time in Unix milliseconds, if one of the two fields is given.
pub(super) fn delivery_ms(
    delay: Option<&str>,
    deliver_at: Option<&str>,
    now_ms: i64,
) -> Result<Option<i64>, String> {
    let time = match (delay, deliver_at) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => Err("`delay` and `deliver_at` exclude each other".to_owned()),
        (Some(delay), None) => duration_ms(delay).map(|ms| now_ms + 1 + ms),
        (None, Some(text)) if text.bytes().all(|byte| byte.is_ascii_digit()) => {
            time::parse(Some(text.as_bytes()))
        }
        (None, Some(text)) => rfc3339_ms(text).ok_or_else(|| {
            format!("`{text:.40}` is neither Unix milliseconds nor a time in RFC 3339 with a zone")
        }),
    };
    time.map(Some)
}
