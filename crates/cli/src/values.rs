//! Parsers for command-line values: sizes, durations, timestamps, escape sequences and key-value
//! pairs.

use std::time::{SystemTime, UNIX_EPOCH};

use timberline_broker::config::ByteSize;
use timberline_client::PointChoice;
use timberline_client::{Codec, ResetTo};
use timberline_text::{UnixTime, without_bom};
pub(crate) use timberline_text::{parse_duration, show_duration, show_time};

/// Parses a size such as `64KiB`. The default unit is bytes.
pub(crate) fn parse_size(text: &str) -> Result<usize, String> {
    let size: ByteSize = text.parse()?;
    usize::try_from(size.0).map_err(|_| format!("{text} is too large"))
}

/// A message's duration in milliseconds.
pub(crate) fn millis(ms: i64) -> std::time::Duration {
    std::time::Duration::from_millis(u64::try_from(ms).unwrap_or(0))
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
    without_bom(text).lines().next().unwrap_or_default()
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
            let duration = parse_duration(item).ok()?;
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
    parse_time(text, "beginning, end, an offset, or ").map(From::Time)
}

/// Parses a TIME into milliseconds since the Unix epoch.
pub(crate) fn parse_instant(text: &str) -> Result<i64, String> {
    parse_time(text, "")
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
    choice.at_ms = Some(parse_time(time, "a point's number or ")?);
    Ok(choice)
}

/// Parses a TIME argument into milliseconds since the Unix epoch. An error names the `alternatives`.
fn parse_time(text: &str, alternatives: &str) -> Result<i64, String> {
    UnixTime::parse(text, unix_ms(SystemTime::now()), alternatives).map(UnixTime::floor_ms)
}

pub(crate) fn unix_ms(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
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

/// The flags that choose an isolation level.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct IsolationArgs {
    /// Omit aborted transactions, and stop before open ones [default].
    #[arg(long, conflicts_with = "uncommitted")]
    committed: bool,
    /// Treat the records of aborted and open transactions like all others.
    #[arg(long)]
    uncommitted: bool,
}

impl IsolationArgs {
    pub(crate) fn is_committed(self) -> bool {
        !self.uncommitted
    }

    pub(crate) fn level(self) -> timberline_client::Isolation {
        match self.is_committed() {
            true => timberline_client::Isolation::ReadCommitted,
            false => timberline_client::Isolation::ReadUncommitted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_chosen_by_its_number_or_by_a_time() {
        assert_eq!(parse_point("42").unwrap().number, Some(42));
        for text in ["2026-12-29T09:24:00Z", "1798536240", "@1798536240000"] {
            let choice = parse_point(text).unwrap();
            assert_eq!(
                (choice.at_ms, choice.number),
                (Some(1_798_536_240_000), None),
                "{text}"
            );
        }
        assert!(parse_point("2026-12-29 09:24:00").is_err());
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
    fn parses_sizes_escapes_and_pairs() {
        assert_eq!(parse_size("64KiB"), Ok(65_536));
        assert_eq!(parse_size("1000"), Ok(1000));
        assert!(parse_size("many").is_err());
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
    }

    #[test]
    fn counts_are_pluralized() {
        assert_eq!(count(0, "broker"), "0 brokers");
        assert_eq!(count(1, "broker"), "1 broker");
        assert_eq!(count_are(1, "broker"), "1 broker is");
        assert_eq!(count_are(2, "broker"), "2 brokers are");
    }
}
