//! Durations, such as `250ms` and `1h30m`.

use std::time::Duration;

use jiff::fmt::{friendly, temporal};
use jiff::{Span, SpanRelativeTo, SpanRound, Unit};

/// 30.44 days.
const MONTH: Duration = Duration::from_secs(2_630_016);
/// 365.25 days.
const YEAR: Duration = Duration::from_hours(8766);

/// Parses numbers with units, from the largest unit to the smallest. Only `0` may omit the unit.
///
/// # Errors
/// A message that quotes the text.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let span = friendly::SpanParser::new().parse_span(text);
    span.ok().and_then(length).ok_or_else(|| {
        let units = match text.contains('M') {
            true => "M is ambiguous; write m for minutes, or months",
            false => "the units are ms, s, m, h and d, with the largest first",
        };
        format!("`{text:.40}` is not a duration such as 250ms or 1h30m: {units}")
    })
}

/// Parses the subset of ISO 8601 that Kafka's tools accept, such as `P1DT2H`.
pub fn parse_iso_duration(text: &str) -> Option<Duration> {
    let span = temporal::SpanParser::new().parse_span(text).ok()?;
    length(span).filter(|_| span.get_years() == 0 && span.get_months() == 0)
}

/// Returns `None` for a negative span.
fn length(span: Span) -> Option<Duration> {
    let exact = span.years(0).months(0);
    let exact = exact.to_duration(SpanRelativeTo::days_are_24_hours());
    let years = YEAR * u32::try_from(span.get_years()).ok()?;
    let months = MONTH * u32::try_from(span.get_months()).ok()?;
    Some(years + months + Duration::try_from(exact.ok()?).ok()?)
}

/// Formats a duration in days and smaller units: `1d 2h 30m`.
pub fn show_duration(duration: Duration) -> String {
    let in_days = SpanRound::new().largest(Unit::Day).days_are_24_hours();
    match Span::try_from(duration).and_then(|span| span.round(in_days)) {
        Ok(span) => format!("{span:#}"),
        // It is longer than 19,998 years.
        Err(_) => format!("{}s", duration.as_secs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_sum_of_numbers_with_units() {
        for (text, ms) in [
            ("0", 0),
            ("0ms", 0),
            ("250ms", 250),
            (" 30 s ", 30_000),
            ("1.5s", 1_500),
            ("5m", 300_000),
            ("5min", 300_000),
            ("90m", 5_400_000),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("36h", 129_600_000),
            ("7d", 604_800_000),
            ("7days", 604_800_000),
            ("1w", 604_800_000),
            ("604800000ms", 604_800_000),
            ("2months", 5_260_032_000),
            ("1y", 31_557_600_000),
            ("3650d", 315_360_000_000),
        ] {
            let expected = Duration::from_millis(ms);
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn ambiguous_negative_and_huge_durations_are_refused() {
        for text in [
            "",
            "5",
            "1m5",
            "10M",
            "P10M",
            "-5s",
            "-1y",
            "5s ago",
            "1GiB",
            "é",
            "18446744073709551615s 1000000000ns",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert!(parse_duration("10M").unwrap_err().contains("ambiguous"));
        assert!(parse_duration(&"9".repeat(1 << 20)).unwrap_err().len() < 200);
    }

    #[test]
    fn an_iso_duration_has_no_months() {
        for (text, minutes) in [("PT15M", 15), ("pt15m", 15), ("P1DT2H", 26 * 60)] {
            let expected = Duration::from_mins(minutes);
            assert_eq!(parse_iso_duration(text), Some(expected), "{text}");
        }
        for text in ["P15M", "P1Y", "-PT1H", "15m", "P"] {
            assert_eq!(parse_iso_duration(text), None, "{text}");
        }
    }

    #[test]
    fn a_shown_duration_parses_to_the_same_value() {
        for text in ["0s", "8ms", "1s 500ms", "1m 3s", "1h", "7d", "400d 2h"] {
            assert_eq!(show_duration(parse_duration(text).unwrap()), text);
        }
        assert_eq!(show_duration(Duration::MAX), "18446744073709551615s");
    }
}
