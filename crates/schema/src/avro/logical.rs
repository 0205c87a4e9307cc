//! The logical types that are shown as text: dates, timestamps and decimals.

use num_bigint::BigInt;
use serde_json::{Map, Value};
use timberline_text::UnixTime;

const DAY_NS: i128 = 86_400_000_000_000;
/// Bounds the time of a conversion.
const PRECISION_MAX: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Logical {
    None,
    /// A count of units since 1970.
    Time {
        unit_ns: u64,
    },
    Decimal {
        precision: u32,
        scale: usize,
    },
}

impl Logical {
    /// As Avro specifies, an invalid logical type is ignored.
    pub(super) fn of(base: &str, attributes: &Map<String, Value>) -> Logical {
        let number = |key| attributes.get(key).and_then(Value::as_u64);
        let unit_ns = match (base, attributes.get("logicalType").and_then(Value::as_str)) {
            ("int", Some("date")) => DAY_NS as u64,
            ("long", Some("timestamp-millis")) => 1_000_000,
            ("long", Some("timestamp-micros")) => 1_000,
            ("long", Some("timestamp-nanos")) => 1,
            ("bytes" | "fixed", Some("decimal")) => {
                let scale = attributes.get("scale").map_or(Some(0), Value::as_u64);
                return match (
                    number("precision").map(|digits| digits.min(PRECISION_MAX)),
                    scale,
                ) {
                    (Some(precision @ 1..), Some(scale)) if scale <= precision => {
                        Logical::Decimal {
                            precision: precision as u32,
                            scale: scale as usize,
                        }
                    }
                    _ => Logical::None,
                };
            }
            _ => return Logical::None,
        };
        Logical::Time { unit_ns }
    }

    /// RFC 3339 for the years 0 to 9999.
    pub(super) fn show_time(self, count: i64) -> Option<String> {
        let Logical::Time { unit_ns } = self else {
            return None;
        };
        let time = UnixTime(i128::from(count) * i128::from(unit_ns));
        match i128::from(unit_ns) {
            DAY_NS => time.show_date(),
            _ => time.show(9 - unit_ns.ilog10() as usize),
        }
    }

    pub(super) fn parse_time(self, text: &str) -> Option<i64> {
        let Logical::Time { unit_ns } = self else {
            return None;
        };
        let unit_ns = i128::from(unit_ns);
        let UnixTime(ns) = match unit_ns {
            DAY_NS => UnixTime::parse_date(text),
            _ => UnixTime::parse_zoned(text),
        }?;
        i64::try_from(ns / unit_ns)
            .ok()
            .filter(|_| ns % unit_ns == 0)
    }
}

pub(super) fn show_decimal(bytes: &[u8], scale: usize) -> Option<String> {
    // A digit has fewer than four bits.
    let number = Some(BigInt::from_signed_bytes_be(bytes))
        .filter(|number| number.bits() <= 4 * PRECISION_MAX)?;
    let mut text = format!("{:01$}", number.magnitude(), scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    Some(if number < BigInt::ZERO {
        format!("-{text}")
    } else {
        text
    })
}

/// Returns `None` if the number would have to be rounded or does not fit.
pub(super) fn parse_decimal(text: &str, precision: u32, scale: usize) -> Option<Vec<u8>> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = fraction.trim_end_matches('0');
    let unscaled = format!("{whole}{fraction:0<scale$}");
    let digits = unscaled
        .strip_prefix(['+', '-'])
        .unwrap_or(&unscaled)
        .trim_start_matches('0');
    let fits = whole.ends_with(|last: char| last.is_ascii_digit())
        && fraction.len() <= scale
        && digits.len() <= precision as usize
        && digits.bytes().all(|digit| digit.is_ascii_digit());
    Some(
        fits.then(|| unscaled.parse::<BigInt>())?
            .ok()?
            .to_signed_bytes_be(),
    )
}

/// Whether the bytes are an unscaled decimal of at most `precision` digits.
pub(super) fn is_decimal(bytes: &[u8], precision: u32) -> bool {
    let digits = show_decimal(bytes, 0).map(|text| text.trim_start_matches('-').len());
    // A larger declared precision has been reduced to the maximum.
    let is_unbounded = u64::from(precision) == PRECISION_MAX;
    !bytes.is_empty() && (is_unbounded || digits.is_some_and(|digits| digits <= precision as usize))
}
