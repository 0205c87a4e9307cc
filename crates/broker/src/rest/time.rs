//! Durations and times in requests.

use timberline_state::delays::time;
use timberline_state::topic::delivery::DELAY_MS_MAX;
use timberline_text::{UnixTime, parse_duration};

/// Parses a duration such as `10s` into milliseconds.
pub(super) fn duration_ms(text: &str) -> Result<i64, String> {
    let ms = parse_duration(text)?.as_nanos().div_ceil(1_000_000);
    let ms = i64::try_from(ms).ok().filter(|ms| *ms <= DELAY_MS_MAX);
    ms.ok_or_else(|| format!("`{text:.40}` is longer than ten years"))
}

/// Parses a time into Unix milliseconds. Rounds up, so that no record is early.
pub(super) fn time_ms(text: &str, now_ms: i64, alternatives: &str) -> Result<i64, String> {
    // An unescaped plus in a query arrives as a space.
    let with_plus = text
        .rsplit_once(' ')
        .and_then(|(local, offset)| UnixTime::parse_zoned(&format!("{local}+{offset}")));
    let time = with_plus.map_or_else(|| UnixTime::parse(text, now_ms, alternatives), Ok);
    time.map(UnixTime::ceil_ms)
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
        (None, Some(text)) => time_ms(text, now_ms, "Unix milliseconds or "),
    };
    time.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_space_before_an_offset_is_a_plus_and_fractions_round_up() {
        for text in [
            "2023-11-14 22:13:20z",
            "2023-11-14T23:13:20 01:00",
            "2023-11-14T16:43:19.9990001-05:30",
        ] {
            assert_eq!(time_ms(text, 0, ""), Ok(1_700_000_000_000), "{text}");
        }
        for text in ["2023-11-14 22:13", "2023-11-14T22:13:20Z 01:00"] {
            assert!(time_ms(text, 0, "").is_err(), "{text}");
        }
    }
}
