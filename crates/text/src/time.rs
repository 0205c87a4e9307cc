//! Points in time, such as `2026-11-23T12:00:00Z` and `-15m`.

use std::ops::Range;

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::fmt::temporal::Pieces;

use crate::parse_duration;

/// Ten digits are seconds, as `date +%s` prints them. As milliseconds they would mean 1970.
pub const UNIX_SECONDS: Range<i64> = 1_000_000_000..10_000_000_000;

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
const MILLISECOND_NS: i128 = 1_000_000;

/// Nanoseconds since the Unix epoch. Unlike jiff's `Timestamp`, it includes 9999-12-31, which
/// databases use for "never".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnixTime(pub i128);

impl UnixTime {
    /// Parses a date, RFC 3339 with a zone, `@UNIX_TIME`, or a relative time such as `-15m`.
    ///
    /// # Errors
    /// A message that quotes the text, and lists `alternatives` before the forms of a time.
    pub fn parse(text: &str, now_ms: i64, alternatives: &str) -> Result<UnixTime, String> {
        if let Some(number) = text.strip_prefix('@') {
            return parse_unix(number).map(UnixTime::from_ms).ok_or_else(|| {
                format!("`{text:.40}`: @ must be followed by milliseconds since 1970, or by seconds in ten digits or with the unit s")
            });
        }
        if let Some(age) = text.strip_prefix('-').or_else(|| text.strip_suffix(" ago")) {
            let age_ns = parse_duration(age)?.as_nanos().cast_signed();
            return Ok(UnixTime(UnixTime::from_ms(now_ms).0 - age_ns));
        }
        let time = UnixTime::parse_zoned(text).or_else(|| UnixTime::parse_date(text));
        time.ok_or_else(|| {
            format!(
                "`{text:.40}` is not {alternatives}a time: a date in UTC (2026-11-23), RFC 3339 with a zone (2026-11-23T12:00:00Z, 2026-11-23T13:00:00+01:00), @UNIX_TIME, or a relative time (-15m)"
            )
        })
    }

    /// Parses `YYYY-MM-DD` as midnight UTC.
    pub fn parse_date(text: &str) -> Option<UnixTime> {
        UnixTime::parse_zoned(&format!("{text}T00:00Z"))
    }

    /// Parses RFC 3339. Also accepts what `date`, Git and PostgreSQL print: a space before the time
    /// or the zone, a time without seconds, `UTC`, and offsets such as `+0100` and `+01`.
    pub fn parse_zoned(text: &str) -> Option<UnixTime> {
        let text = match text.strip_suffix("UTC").or(text.strip_suffix("GMT")) {
            Some(local) => format!("{}Z", local.trim_end()),
            None => text.replace(" +", "+").replace(" -", "-"),
        };
        // Without hyphens, a date could be a number.
        let pieces = Pieces::parse(&text).ok();
        let pieces = pieces.filter(|_| text.find('-') == Some("YYYY".len()))?;
        let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
        let local = pieces.date().to_datetime(pieces.time()?);
        (offset.abs() < SignedDuration::from_hours(24))
            .then(|| UnixTime((local.duration_since(EPOCH) - offset).as_nanos()))
    }

    /// Converts milliseconds since the Unix epoch.
    pub fn from_ms(ms: i64) -> UnixTime {
        UnixTime(i128::from(ms) * MILLISECOND_NS)
    }

    /// Milliseconds since the Unix epoch, rounded down.
    pub fn floor_ms(self) -> i64 {
        let ms = self.0.div_euclid(MILLISECOND_NS);
        ms.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Milliseconds since the Unix epoch, rounded up.
    pub fn ceil_ms(self) -> i64 {
        UnixTime(self.0 + MILLISECOND_NS - 1).floor_ms()
    }

    /// `YYYY-MM-DD` in UTC, for the years 0 to 9999.
    pub fn show_date(self) -> Option<String> {
        Some(self.in_utc()?.date().to_string())
    }

    /// RFC 3339 in UTC with so many fractional digits, for the years 0 to 9999.
    pub fn show(self, digits: usize) -> Option<String> {
        Some(format!("{:.digits$}Z", self.in_utc()?))
    }

    fn in_utc(self) -> Option<DateTime> {
        let time = EPOCH.checked_add(SignedDuration::try_from_nanos_i128(self.0)?);
        time.ok().filter(|time| time.year() >= 0)
    }
}

fn parse_unix(text: &str) -> Option<i64> {
    // Later times are microseconds or nanoseconds.
    const YEAR_10000_MS: i64 = 253_402_300_800_000;
    let ms = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(ms), _) => return ms.parse().ok(),
        (_, Some(seconds)) => seconds.parse::<i64>().ok()?.checked_mul(1000)?,
        _ => match text.parse().ok()? {
            seconds if UNIX_SECONDS.contains(&seconds) => seconds * 1000,
            ms => ms,
        },
    };
    (ms < YEAR_10000_MS).then_some(ms)
}

/// Formats a time as RFC 3339 in UTC, or as milliseconds if it is before 1970 or after 9999.
pub fn show_time(unix_ms: i64) -> String {
    let shown = UnixTime::from_ms(unix_ms).show(3).filter(|_| unix_ms >= 0);
    shown.unwrap_or_else(|| format!("@{unix_ms}ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 10_000_000;

    fn parse(text: &str) -> Result<i64, String> {
        UnixTime::parse(text, NOW_MS, "").map(UnixTime::floor_ms)
    }

    #[test]
    fn the_usual_spellings_of_a_time_are_equal() {
        for text in [
            "2026-12-29T09:24:00Z",
            "2026-12-29 09:24:00z",
            "2026-12-29T09:24Z",
            "2026-12-29 09:24:00 UTC",
            "2026-12-29t10:24:00+01:00",
            "2026-12-29 10:24:00 +0100",
            "2026-12-29 10:24:00.000+01",
            "2026-12-29T03:54:00,000-05:30",
            "2026-12-29T10:24:00+01:00[Europe/Paris]",
            "@1798536240",
            "@1798536240s",
            "@1798536240000",
        ] {
            assert_eq!(parse(text), Ok(1_798_536_240_000), "{text}");
        }
        for (text, ms) in [
            ("2023-11-14", 1_699_920_000_000),
            ("1969-12-31T23:59:59.9995Z", -1),
            ("@1700000000ms", 1_700_000_000),
            ("@5", 5),
            ("-15m", 9_100_000),
            ("15m ago", 9_100_000),
            ("-1h30m", 4_600_000),
        ] {
            assert_eq!(parse(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn a_time_has_exactly_one_zone() {
        for zone in [
            "",
            "Z+01:00",
            "+01:00Z",
            "+01:00 UTC",
            "ZZ",
            "Z123Z",
            ".5+01:0Z",
            ".Z",
            "+1",
            "+24:00",
            " CET",
            "[Europe/Paris]",
            "é",
        ] {
            assert!(
                parse(&format!("2023-11-14T22:13:20{zone}")).is_err(),
                "{zone}"
            );
        }
    }

    #[test]
    fn other_text_is_no_time() {
        for text in [
            "",
            "-",
            "-1",
            "-15M",
            "@x",
            "@1798536240000000",
            "2023-11",
            "20231114",
            "23-11-14",
            "2026-02-30",
            "09:24Z",
            "é",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_fraction_of_a_millisecond_is_rounded_either_way() {
        let time = UnixTime::parse_zoned("2023-11-14T16:43:19.9990001-05:30").unwrap();
        assert_eq!(time.floor_ms(), 1_699_999_999_999);
        assert_eq!(time.ceil_ms(), 1_700_000_000_000);
        assert_eq!(UnixTime::from_ms(7).ceil_ms(), 7);
    }

    #[test]
    fn the_years_0_to_9999_are_shown_as_text() {
        for text in ["0000-01-01T00:00:00.000Z", "9999-12-31T23:59:59.999Z"] {
            assert_eq!(UnixTime::parse_zoned(text).unwrap().show(3).unwrap(), text);
        }
        assert_eq!(UnixTime::from_ms(-62_167_219_200_001).show(3), None);
        assert_eq!(UnixTime(0).show(0).unwrap(), "1970-01-01T00:00:00Z");
        assert_eq!(show_time(1_700_000_000_250), "2023-11-14T22:13:20.250Z");
        assert_eq!(show_time(253_402_300_800_000), "@253402300800000ms");
        assert_eq!(show_time(-5), "@-5ms");
    }
}
