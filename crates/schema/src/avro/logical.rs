//! The logical types that are shown as text: dates, timestamps and decimals.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Map, Value};

const SECOND_NS: u128 = 1_000_000_000;
const DAY_NS: u128 = 86_400 * SECOND_NS;
/// The start of the year 10000.
const END_NS: u128 = 253_402_300_800 * SECOND_NS;
/// The digits that fit into 128 bits.
const PRECISION_MAX: u64 = 38;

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
                return match (number("precision"), number("scale").unwrap_or(0)) {
                    (Some(precision @ 1..=PRECISION_MAX), scale) if scale <= precision => {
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

    /// RFC 3339 for the years 1970 to 9999.
    pub(super) fn show_time(self, count: i64) -> Option<String> {
        let Logical::Time { unit_ns } = self else {
            return None;
        };
        let ns =
            Some(u128::try_from(count).ok()? * u128::from(unit_ns)).filter(|ns| *ns < END_NS)?;
        let time = UNIX_EPOCH + Duration::new((ns / SECOND_NS) as u64, (ns % SECOND_NS) as u32);
        let text = humantime::format_rfc3339_nanos(time).to_string();
        Some(match u128::from(unit_ns) {
            DAY_NS => text.split_once('T')?.0.to_owned(),
            _ => format!("{}Z", &text[..text.len() - 1 - unit_ns.ilog10() as usize]),
        })
    }

    pub(super) fn parse_time(self, text: &str) -> Option<i64> {
        let Logical::Time { unit_ns } = self else {
            return None;
        };
        let unit_ns = u128::from(unit_ns);
        let time = match unit_ns {
            _ if !text.is_ascii() => return None,
            DAY_NS => humantime::parse_rfc3339(&format!("{text}T00:00:00Z")),
            _ => humantime::parse_rfc3339(text),
        };
        let ns = time.ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos();
        i64::try_from(ns / unit_ns)
            .ok()
            .filter(|_| ns.is_multiple_of(unit_ns))
    }
}

/// Drops the leading bytes of a two's complement number that only repeat its sign.
fn shortest(mut bytes: &[u8]) -> &[u8] {
    while let [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] = bytes {
        bytes = &bytes[1..];
    }
    bytes
}

pub(super) fn show_decimal(bytes: &[u8], scale: usize) -> Option<String> {
    let bytes = Some(shortest(bytes)).filter(|bytes| bytes.len() <= size_of::<i128>())?;
    let is_negative = bytes.first().is_some_and(|first| *first >= 0x80);
    let number = (bytes.iter()).fold(-i128::from(is_negative), |number, byte| {
        number << 8 | i128::from(*byte)
    });
    let mut text = format!("{:01$}", number.unsigned_abs(), scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    Some(if is_negative {
        format!("-{text}")
    } else {
        text
    })
}

/// Returns `None` if the number would have to be rounded or does not fit.
pub(super) fn parse_decimal(text: &str, precision: u32, scale: usize) -> Option<Vec<u8>> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = fraction.trim_end_matches('0');
    let number: i128 = format!("{whole}{fraction:0<scale$}").parse().ok()?;
    let fits = whole.ends_with(|last: char| last.is_ascii_digit())
        && fraction.len() <= scale
        && number.unsigned_abs() < 10_u128.pow(precision);
    fits.then(|| shortest(&number.to_be_bytes()).to_vec())
}
