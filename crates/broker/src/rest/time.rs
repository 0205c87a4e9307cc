//! Durations and times in requests.

use chrono::DateTime;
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

/// Rounds up, so that no record is early.
pub(super) fn rfc3339_ms(text: &str) -> Option<i64> {
    // An unescaped plus in a query arrives as a space.
    let with_plus = || {
        text.rsplit_once(' ')
            .map(|(local, offset)| format!("{local}+{offset}"))
    };
    let parse = |text: &str| DateTime::parse_from_rfc3339(text).ok();
    let time = parse(text).or_else(|| parse(&with_plus()?))?;
    let has_fraction = !time.timestamp_subsec_nanos().is_multiple_of(1_000_000);
    Some(time.timestamp_millis() + i64::from(has_fraction))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_exactly_one_zone() {
        for text in [
            "2023-11-14T22:13:20Z",
            "2023-11-14 22:13:20z",
            "2023-11-14t23:13:20+01:00",
            "2023-11-14T23:13:20 01:00",
            "2023-11-14T16:43:19.9990001-05:30",
        ] {
            assert_eq!(rfc3339_ms(text), Some(1_700_000_000_000), "{text}");
        }
        for zone in [
            "", "Z+01:00", "Z 01:00", "+01:00Z", "ZZ", "Z123Z", ".5+01:0Z", ".Z", "+24:00", "é",
        ] {
            assert_eq!(
                rfc3339_ms(&format!("2023-11-14T22:13:20{zone}")),
                None,
                "{zone}"
            );
        }
    }
}
