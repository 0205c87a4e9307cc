//! The W3C Trace Context `traceparent` record header, which identifies a record's trace.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use crate::Header;

/// Length of a version 00 value, which has the form `00-` trace ID `-` parent ID `-` flags.
const LEN: usize = 55;

/// The trace context of a record, which identifies the span that produced it.
///
/// Values are written in version 00. For later versions, only the fields shared with version 00 are
/// read, as the specification requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TraceParent {
    /// The trace ID, which must not be all zeros.
    pub trace_id: [u8; 16],
    /// The ID of the parent span, which must not be all zeros.
    pub span_id: [u8; 8],
    /// The trace flags. Bit 0 means that the trace is sampled.
    pub flags: u8,
}

impl TraceParent {
    /// The header's key.
    pub const KEY: &'static str = "traceparent";

    /// Whether the sender samples the trace.
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }

    /// Parses a header value. Returns `None` if it is invalid.
    pub fn parse(value: &[u8]) -> Option<TraceParent> {
        let text = std::str::from_utf8(value).ok()?;
        let version: [u8; 1] = hex(text.get(..2)?)?;
        match version {
            [0xff] => return None,
            [0] if text.len() != LEN => return None,
            // Later versions may add fields after another dash.
            _ if text.len() > LEN && text.as_bytes()[LEN] != b'-' => return None,
            _ => {}
        }
        let dashes = [2, 35, 52].map(|at| text.as_bytes().get(at) == Some(&b'-'));
        let [flags] = hex(text.get(53..55)?)?;
        let found = TraceParent {
            trace_id: hex(text.get(3..35)?)?,
            span_id: hex(text.get(36..52)?)?,
            flags,
        };
        let valid = found.trace_id != [0; 16] && found.span_id != [0; 8];
        (dashes == [true; 3] && valid).then_some(found)
    }

    /// Parses the first `traceparent` header, if any.
    pub fn of(headers: &[Header]) -> Option<TraceParent> {
        let mut headers = headers.iter();
        let found = headers.find(|header| header.key == TraceParent::KEY.as_bytes())?;
        TraceParent::parse(found.value.as_deref()?)
    }

    /// The header's value.
    pub fn to_value(&self) -> Bytes {
        Bytes::from(self.to_string())
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace, span) = (
            u128::from_be_bytes(self.trace_id),
            u64::from_be_bytes(self.span_id),
        );
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

/// The text is not a valid `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a W3C traceparent such as 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
)]
pub struct NoTraceParent;

impl FromStr for TraceParent {
    type Err = NoTraceParent;

    fn from_str(text: &str) -> Result<TraceParent, NoTraceParent> {
        TraceParent::parse(text.as_bytes()).ok_or(NoTraceParent)
    }
}

/// Decodes hexadecimal digits, which the specification requires to be lowercase.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; N];
    if text.len() != 2 * N {
        return None;
    }
    for (byte, &[high, low]) in bytes.iter_mut().zip(text.as_bytes().as_chunks().0) {
        *byte = digit(high)? << 4 | digit(low)?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn valid_value_round_trips() {
        let read: TraceParent = GOOD.parse().unwrap();
        assert!(read.is_sampled());
        assert_eq!(read.span_id[0], 0xb7);
        assert_eq!(read.to_string(), GOOD);
        let not_sampled = GOOD.replace("-01", "-00");
        assert!(!not_sampled.parse::<TraceParent>().unwrap().is_sampled());
    }

    #[test]
    fn known_fields_of_later_versions_are_parsed() {
        for later in [
            GOOD.replace("00-0a", "01-0a"),
            GOOD.replace("00-0a", "cc-0a") + "-more",
        ] {
            assert_eq!(later.parse::<TraceParent>().unwrap().to_string(), GOOD);
        }
    }

    #[test]
    fn invalid_values_are_rejected() {
        let none = [
            String::new(),
            "00".to_owned(),
            GOOD[..54].to_owned(),
            format!("{GOOD}-"),
            format!("{GOOD}0"),
            GOOD.to_uppercase(),
            GOOD.replace("00-0a", "ff-0a"),
            GOOD.replace("00-0a", "01-0a") + "more",
            GOOD.replace('-', "_"),
            GOOD.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            GOOD.replace("b7ad6b7169203331", &"0".repeat(16)),
            GOOD.replace("319c", "31ü"),
        ];
        for text in none {
            assert_eq!(text.parse::<TraceParent>(), Err(NoTraceParent), "{text}");
        }
    }

    #[test]
    fn first_traceparent_header_is_used() {
        let header =
            |key: &'static str, value: &str| Header::new(key, Some(Bytes::from(value.to_owned())));
        let other = GOOD.replace("-01", "-00");
        let headers = [
            header("k", GOOD),
            header(TraceParent::KEY, GOOD),
            header(TraceParent::KEY, &other),
        ];
        assert_eq!(TraceParent::of(&headers), GOOD.parse().ok());
        assert_eq!(TraceParent::of(&headers[..1]), None);
        assert_eq!(TraceParent::of(&[header(TraceParent::KEY, "junk")]), None);
        let null = Header::new(TraceParent::KEY, None::<Bytes>);
        assert_eq!(TraceParent::of(&[null]), None);
    }
}
