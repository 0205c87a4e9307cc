//! Parsers for command-line values: sizes, durations, timestamps, escape sequences and key-value
//! pairs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::DurationError;
use timberline_broker::config::ByteSize;
use timberline_client::PointChoice;
use timberline_client::{Codec, ResetTo};

/// Parses a size such as `64KiB`. The default unit is bytes.
pub(crate) fn parse_size(text: &str) -> Result<usize, String> {
    let size: ByteSize = text.parse()?;
    usize::try_from(size.0).map_err(|_| format!("{text} is too large"))
}

/// Parses a duration such as `5ms` or `1h30m`. Only `0` may omit the unit.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    sum_of_terms(text).map_err(|error| format!("expected a time such as 250ms or 30s: {error}"))
}

/// Parses each number and its unit separately, because humantime panics on a sum of 2^64 seconds.
fn sum_of_terms(mut text: &str) -> Result<Duration, DurationError> {
    let mut sum = Duration::ZERO;
    loop {
        let unit = text.find(char::is_alphabetic).unwrap_or(text.len());
        let next = text[unit..].find(|at: char| at.is_ascii_digit());
        let (term, rest) = text.split_at(next.map_or(text.len(), |next| unit + next));
        sum = sum
            .checked_add(humantime::parse_duration(term)?)
            .ok_or(DurationError::NumberOverflow)?;
        if rest.is_empty() {
            return Ok(sum);
        }
        text = rest;
    }
}

/// Like [`parse_duration`], but refuses `10M`, which would mean months.
pub(crate) fn parse_delay(text: &str) -> Result<Duration, String> {
    match text.contains('M') {
        true => Err("M is ambiguous; write m for minutes, or months".to_owned()),
        false => parse_duration(text),
    }
}

/// Parses a compression codec name.
pub(crate) fn parse_codec(text: &str) -> Result<Codec, String> {
    let names = || Codec::ALL.map(Codec::name).join(", ");
    Codec::ALL
        .into_iter()
        .find(|codec| codec.name() == text)
        .ok_or_else(|| format!("expected one of {}", names()))
}

/// Returns the first line of a file or of standard input, without the leading byte-order mark that
/// some editors add.
pub(crate) fn first_line(text: &str) -> &str {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    text.lines().next().unwrap_or_default()
}

/// Parses `KEY=VALUE`.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("expected KEY=VALUE, found `{text}`")),
    }
}

/// Parses a setting of a topic or a queue, and converts a value such as `7d` or `10GiB` to the unit
/// in the key's name. The broker validates the result.
pub(crate) fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_pair(text)?;
    let convert = |item: &str| match key.rsplit('.').next()? {
        "ms" => {
            let duration = parse_delay(item).ok()?;
            let is_exact = duration.subsec_nanos().is_multiple_of(1_000_000);
            is_exact.then(|| duration.as_millis().to_string())
        }
        "bytes" => Some(parse_size(item).ok()?.to_string()),
        _ => None,
    };
    let items = value
        .split(',')
        .map(|item| convert(item.trim()).unwrap_or_else(|| item.to_owned()));
    let value = items.collect::<Vec<_>>().join(",");
    Ok((key, value))
}

/// Parses text with the escapes `\n`, `\r`, `\t`, `\0`, `\\` and `\xNN`.
pub(crate) fn parse_escaped(text: &str) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match bytes.next() {
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'0') => 0,
            Some(b'\\') => b'\\',
            Some(b'x') => {
                let digits: Vec<u8> = bytes.by_ref().take(2).collect();
                std::str::from_utf8(&digits)
                    .ok()
                    .filter(|digits| digits.len() == 2)
                    .and_then(|digits| u8::from_str_radix(digits, 16).ok())
                    .ok_or("\\x needs two hexadecimal digits")?
            }
            _ => {
                return Err(format!(
                    "unknown escape in `{text}`; supported escapes are \\n \\r \\t \\0 \\\\ \\xNN"
                ));
            }
        });
    }
    Ok(out)
}

/// Like [`parse_escaped`], but rejects empty input.
pub(crate) fn parse_separator(text: &str) -> Result<Separator, String> {
    let bytes = parse_escaped(text)?;
    if bytes.is_empty() {
        return Err("a separator must have at least one character".to_owned());
    }
    Ok(Separator(bytes))
}

/// Separator bytes. A newtype, so that clap does not parse them as a list of numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Separator(pub(crate) Vec<u8>);

/// The position at which to start reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum From {
    Beginning,
    End,
    Offset(i64),
    /// Milliseconds since the Unix epoch.
    Time(i64),
}

/// Parses `beginning`, `end`, an offset or a time. A time is a date, RFC 3339 with a zone,
/// `@UNIX_TIME`, or relative such as `-15m`.
pub(crate) fn parse_from(text: &str) -> Result<From, String> {
    match text {
        "beginning" | "earliest" | "start" => return Ok(From::Beginning),
        "end" | "latest" => return Ok(From::End),
        _ => {}
    }
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text
            .parse()
            .map(From::Offset)
            .map_err(|_| format!("offset {text} is too large"));
    }
    parse_time(text, SystemTime::now(), "beginning, end, an offset, or ").map(From::Time)
}

/// Parses a TIME into milliseconds since the Unix epoch.
pub(crate) fn parse_instant(text: &str) -> Result<i64, String> {
    parse_time(text, SystemTime::now(), "")
}

/// Parses the number of a restore point, or a TIME.
pub(crate) fn parse_point(text: &str) -> Result<PointChoice, String> {
    /// Higher numbers are Unix times.
    const NUMBERS: std::ops::Range<u64> = 0..1_000_000_000;
    let mut choice = PointChoice::default();
    let time = match text.parse::<u64>() {
        Ok(number) if NUMBERS.contains(&number) => {
            choice.number = Some(number);
            return Ok(choice);
        }
        Ok(_) => &format!("@{text}"),
        Err(_) => text,
    };
    choice.at_ms = Some(parse_time(time, SystemTime::now(), "a point's number or ")?);
    Ok(choice)
}

/// Parses a TIME argument into milliseconds since the Unix epoch. An error names the `alternatives`.
fn parse_time(text: &str, now: SystemTime, alternatives: &str) -> Result<i64, String> {
    if let Some(number) = text.strip_prefix('@') {
        return parse_unix(number).ok_or_else(|| {
            format!("`{text}`: @ must be followed by milliseconds since 1970, or by seconds in ten digits or with the unit s")
        });
    }
    if let Some(ago) = text.strip_prefix('-').or_else(|| text.strip_suffix(" ago")) {
        if ago
            .split(|sign: char| !sign.is_ascii_alphabetic())
            .any(|unit| unit == "M")
        {
            return Err(format!(
                "`{text}`: M is ambiguous; write m for minutes, or months"
            ));
        }
        let ago = sum_of_terms(ago)
            .map_err(|error| format!("`{text}`: expected a relative time such as -15m: {error}"))?;
        return Ok(unix_ms(now).saturating_sub(i64::try_from(ago.as_millis()).unwrap_or(i64::MAX)));
    }
    let midnight =
        || parse_rfc3339(&format!("{text}T00:00Z")).filter(|_| text.len() == "YYYY-MM-DD".len());
    parse_rfc3339(text).or_else(midnight).ok_or_else(|| {
        format!(
            "`{text}` is not {alternatives}a time: a date in UTC (2026-11-23), RFC 3339 with a zone (2026-11-23T12:00:00Z, 2026-11-23T13:00:00+01:00), @UNIX_TIME, or a relative time (-15m)"
        )
    })
}

/// Ten digits are seconds, as `date +%s` prints them. As milliseconds they would mean 1970.
pub(crate) const SECONDS: std::ops::Range<i64> = 1_000_000_000..10_000_000_000;

fn parse_unix(text: &str) -> Option<i64> {
    // Later times are microseconds or nanoseconds.
    const YEAR_10000_MS: i64 = 253_402_300_800_000;
    let ms = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(ms), _) => return ms.parse().ok(),
        (_, Some(seconds)) => seconds.parse::<i64>().ok()?.checked_mul(1000)?,
        _ => text
            .parse()
            .ok()
            .map(|at| if SECONDS.contains(&at) { at * 1000 } else { at })?,
    };
    (ms < YEAR_10000_MS).then_some(ms)
}

/// Also accepts a space before the time or the zone, a time without seconds, `UTC`, and offsets such
/// as `+0100` and `+01`.
fn parse_rfc3339(text: &str) -> Option<i64> {
    let (date, rest) = text
        .split_once(['T', 't', ' '])
        .filter(|(date, _)| date.len() == 10)?;
    let (time, zone) = rest.split_at(rest.find(|at: char| !"0123456789:.,".contains(at))?);
    let offset_minutes = match zone.trim_start() {
        "Z" | "z" | "UTC" | "GMT" => 0,
        zone => {
            let (sign, digits) = zone.split_at_checked(1)?;
            let sign = [("+", 1), ("-", -1)].iter().find(|at| at.0 == sign)?.1;
            let (hours, minutes) = digits.split_at_checked(2)?;
            let minutes = match minutes {
                "" => "00",
                _ => minutes.strip_prefix(':').unwrap_or(minutes),
            };
            let number = |part: &str, end: i64| {
                let is_valid = part.len() == 2 && part.bytes().all(|at| at.is_ascii_digit());
                part.parse::<i64>().ok().filter(|at| is_valid && *at < end)
            };
            sign * (number(hours, 24)? * 60 + number(minutes, 60)?)
        }
    };
    let seconds = if time.len() == "HH:MM".len() {
        ":00"
    } else {
        ""
    };
    let local = format!("{date}T{}{seconds}Z", time.replace(',', "."));
    Some(unix_ms(humantime::parse_rfc3339(&local).ok()?) - offset_minutes * 60_000)
}

pub(crate) fn unix_ms(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// Formats a time as RFC 3339 in UTC, or as milliseconds if it is out of range.
pub(crate) fn show_time(unix_ms: i64) -> String {
    /// The end of the year 9999.
    const MS_MAX: u64 = 253_402_300_799_999;
    match u64::try_from(unix_ms) {
        Ok(ms) if ms <= MS_MAX => {
            let time = UNIX_EPOCH + Duration::from_millis(ms);
            humantime::format_rfc3339_millis(time).to_string()
        }
        _ => format!("@{unix_ms}ms"),
    }
}

/// Formats a byte count with binary units.
pub(crate) fn show_size(bytes: i64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    if value.abs() < 1024.0 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    value /= 1024.0;
    while value.abs() >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// Formats a count with its noun and verb: `1 broker is`, `2 brokers are`.
pub(crate) fn count_are(number: usize, noun: &str) -> String {
    let be = if number == 1 { "is" } else { "are" };
    format!("{} {be}", count(number as u64, noun))
}

/// Formats a count with its noun: `1 broker`, `2 brokers`.
pub(crate) fn count(number: impl TryInto<u64>, noun: &str) -> String {
    let number = number.try_into().unwrap_or(0);
    match number {
        1 => format!("1 {noun}"),
        many => format!("{many} {noun}s"),
    }
}

impl From {
    /// The same position, as the target of a reset.
    pub(crate) fn reset_to(self) -> ResetTo {
        match self {
            From::Beginning => ResetTo::Earliest,
            From::End => ResetTo::Latest,
            From::Offset(offset) => ResetTo::Offset(offset),
            From::Time(ms) => ResetTo::Timestamp(ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_chosen_by_its_number_or_by_any_usual_spelling_of_a_time() {
        assert_eq!(parse_point("42").unwrap().number, Some(42));
        for text in [
            "2026-12-29T09:24:00Z",
            "2026-12-29 09:24:00Z",
            "2026-12-29T09:24Z",
            "2026-12-29 09:24:00 UTC",
            "2026-12-29 10:24:00 +0100",
            "2026-12-29 10:24:00.000+01",
            "2026-12-29T03:54:00,000-05:30",
            "1798536240",
            "@1798536240000",
        ] {
            let choice = parse_point(text).unwrap();
            assert_eq!(
                (choice.at_ms, choice.number),
                (Some(1_798_536_240_000), None),
                "{text}"
            );
        }
        assert!(parse_point("15m ago").is_ok());
        for text in [
            "2026-12-29 09:24:00",
            "2026-02-30",
            "2026-12-29 09:24 CET",
            "2026-12-29T09:24+1",
            "09:24Z",
            "é",
        ] {
            assert!(parse_point(text).is_err(), "{text}");
        }
    }

    #[test]
    fn password_is_the_first_line_without_bom() {
        for text in ["pencil", "pencil\n", "\u{feff}pencil\r\nmore\n"] {
            assert_eq!(first_line(text), "pencil");
        }
        assert_eq!(first_line("\u{feff}"), "");
    }

    #[test]
    fn from_is_a_word_an_offset_or_a_time() {
        for (text, from) in [
            ("beginning", From::Beginning),
            ("end", From::End),
            ("0", From::Offset(0)),
            ("12345", From::Offset(12_345)),
            ("@1700000000000", From::Time(1_700_000_000_000)),
            ("@1700000000", From::Time(1_700_000_000_000)),
            ("@1700000000ms", From::Time(1_700_000_000)),
            ("@5s", From::Time(5_000)),
            ("@5", From::Time(5)),
            ("2023-11-14", From::Time(1_699_920_000_000)),
            ("earliest", From::Beginning),
            ("latest", From::End),
            ("2023-11-14T22:13:20Z", From::Time(1_700_000_000_000)),
            ("2023-11-14T22:13:20.250Z", From::Time(1_700_000_000_250)),
            ("2023-11-14T23:13:20+01:00", From::Time(1_700_000_000_000)),
            ("2023-11-14T16:43:20-05:30", From::Time(1_700_000_000_000)),
        ] {
            assert_eq!(parse_from(text), Ok(from), "{text}");
        }
        for text in [
            "",
            "first",
            "-1",
            "2023-11-14T22:13:20",
            "2023-11",
            "@x",
            "-",
            "1.5",
            "2023-11-14T22:13:20+25:00",
            "99999999999999999999",
        ] {
            assert!(parse_from(text).is_err(), "{text}");
        }
    }

    #[test]
    fn relative_time_counts_from_now() {
        parse_time("-15M", SystemTime::now(), "").unwrap_err();
        parse_time("-15months", SystemTime::now(), "").unwrap();
        let now = UNIX_EPOCH + Duration::from_secs(10_000);
        assert_eq!(parse_time("-15m", now, ""), Ok(9_100_000));
        assert_eq!(parse_time("-1h30m", now, ""), Ok(4_600_000));
    }

    #[test]
    fn parses_sizes_durations_escapes_and_pairs() {
        assert_eq!(parse_size("64KiB"), Ok(65_536));
        assert_eq!(parse_size("1000"), Ok(1000));
        assert!(parse_size("many").is_err());
        assert_eq!(parse_duration("0"), Ok(Duration::ZERO));
        assert_eq!(parse_duration("5ms"), Ok(Duration::from_millis(5)));
        assert_eq!(parse_duration("1h 1.5m2s"), Ok(Duration::from_secs(3692)));
        for text in ["", "5", "1m5", "18446744073709551615s 1000000000ns"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_escaped(r"a\tb\n\x00\\").unwrap(), b"a\tb\n\0\\");
        assert!(parse_escaped(r"\q").is_err() && parse_escaped(r"\x1").is_err());
        assert!(parse_separator("").is_err());
        assert_eq!(parse_pair("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(parse_pair("=b").is_err() && parse_pair("a").is_err());
        assert_eq!(parse_codec("zstd"), Ok(Codec::Zstd));
        assert!(parse_codec("rar").unwrap_err().contains("lz4"));
    }

    #[test]
    fn a_setting_is_converted_to_the_unit_of_its_key() {
        for (text, value) in [
            ("retention.ms=7d", "604800000"),
            ("retention.ms=1h30m", "5400000"),
            ("retention.bytes=10GiB", "10737418240"),
            ("share.retry.backoff.ms=500,1s, 1m", "500,1000,60000"),
            // The others are unchanged.
            ("retention.ms=-1", "-1"),
            ("retention.ms=", ""),
            ("retention.ms=6M", "6M"),
            ("retention.ms=500us", "500us"),
            ("retention.ms=1GiB", "1GiB"),
            ("retention.bytes=7d", "7d"),
            ("cleanup.policy=compact, delete", "compact, delete"),
        ] {
            assert_eq!(parse_setting(text).unwrap().1, value, "{text}");
        }
    }

    #[test]
    fn formats_human_readable_values() {
        assert_eq!(show_size(1023), "1023 B");
        assert_eq!(show_size(1536), "1.5 KiB");
        assert_eq!(show_time(1_700_000_000_250), "2023-11-14T22:13:20.250Z");
        assert_eq!(show_time(-5), "@-5ms");
    }

    #[test]
    fn counts_are_pluralized() {
        assert_eq!(count(0, "broker"), "0 brokers");
        assert_eq!(count(1, "broker"), "1 broker");
        assert_eq!(count_are(1, "broker"), "1 broker is");
        assert_eq!(count_are(2, "broker"), "2 brokers are");
    }
}
