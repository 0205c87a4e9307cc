//! The JSON representation of a record.
//!
//! Bytes that are not UTF-8 use a separate `…_base64` field. `produce --format json` accepts the
//! output of `consume -o jsonl`.

mod foreign;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use timberline_client::{BatchRecord, ProducerRecord};

/// A decoded key or value, or why it cannot be decoded.
pub(crate) type Decoded = Result<DecodedPart, String>;

pub(crate) struct DecodedPart {
    pub(crate) schema_id: Value,
    pub(crate) json: String,
    /// The name of a Protobuf message.
    pub(crate) message: Option<String>,
}

/// A record header in JSON form.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HeaderJson {
    key: String,
    #[serde(default, skip_serializing_if = "Field::is_missing")]
    value: Field,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

/// A record in JSON form.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecordJson {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    partition: Option<i32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timestamp_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Field::is_missing")]
    key: Field,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    key_json: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_schema_id: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_message: Option<String>,
    #[serde(default, skip_serializing_if = "Field::is_missing")]
    value: Field,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    value_json: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_schema_id: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_message: Option<String>,
    #[serde(default)]
    headers: Vec<HeaderJson>,
}

/// An error from parsing a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    /// The input ends in the middle of the record.
    Unfinished,
    /// The input is not a valid record.
    Invalid {
        /// The 1-based line number.
        line: usize,
        reason: String,
    },
}

fn without_location(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let location = format!(" at line {} column {}", error.line(), error.column());
    message
        .strip_suffix(&location)
        .unwrap_or(&message)
        .to_owned()
}

/// The reason for refusing text that contains an invalid byte.
pub(crate) fn not_utf8(byte: u8) -> String {
    format!(
        "the input is not UTF-8 text: it contains byte {byte:#04x}; convert it first, for example with `iconv -f WINDOWS-1252 -t UTF-8`"
    )
}

impl ParseError {
    fn invalid(text: &[u8], error: &serde_json::Error) -> ParseError {
        let line = error.line();
        let mut why = format!("{} (column {})", without_location(error), error.column());
        let good = std::str::from_utf8(text).err().map(|bad| bad.valid_up_to());
        let before = text
            .split(|&byte| byte == b'\n')
            .take(line)
            .map(|line| line.len() + 1);
        if let Some(bad) = good.filter(|&bad| bad < before.sum()) {
            why = not_utf8(text[bad]);
        }
        ParseError::Invalid { line, reason: why }
    }
}

/// A string field that distinguishes null from absent when serialized.
#[derive(Debug, Default)]
enum Field {
    #[default]
    Missing,
    Null,
    Text(String),
}

impl Field {
    fn is_missing(&self) -> bool {
        matches!(self, Field::Missing)
    }
}

impl Serialize for Field {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Field::Text(text) => serializer.serialize_str(text),
            Field::Null | Field::Missing => serializer.serialize_none(),
        }
    }
}

impl<'de> Deserialize<'de> for Field {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Option::<String>::deserialize(deserializer)? {
            Some(text) => Field::Text(text),
            None => Field::Null,
        })
    }
}

/// JSON's null is a value here, not a tombstone.
fn present<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

/// Encodes bytes as a pair of text and base64 fields.
fn encode_field(bytes: Option<&[u8]>) -> (Field, Option<String>) {
    match bytes {
        None => (Field::Null, None),
        Some(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => (Field::Text(text.to_owned()), None),
            Err(_) => (Field::Missing, Some(STANDARD.encode(bytes))),
        },
    }
}

/// Decodes a pair of text and base64 fields.
fn decode_field(name: &str, text: Field, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Field::Text(_), Some(_)) => Err(format!("both `{name}` and `{name}_base64` are given")),
        (Field::Text(text), None) => Ok(Some(text.into())),
        (_, Some(base64)) => STANDARD
            .decode(&base64)
            .map(|bytes| Some(bytes.into()))
            .map_err(|error| format!("`{name}_base64`: {error}")),
        (_, None) => Ok(None),
    }
}

impl RecordJson {
    /// Parses the JSON object at the start of `text`. Returns the record and the number of bytes
    /// consumed.
    pub(crate) fn parse(text: &[u8]) -> Result<(RecordJson, usize), ParseError> {
        // Serde would also accept an array of unnamed fields.
        if !text.starts_with(b"{") {
            let message = "a record must be a JSON object, {\"value\": …}".to_owned();
            return Err(ParseError::Invalid {
                line: 1,
                reason: message,
            });
        }
        let mut records = serde_json::Deserializer::from_slice(text).into_iter();
        match records.next() {
            Some(Ok(record)) => Ok((record, records.byte_offset())),
            Some(Err(error)) if !error.is_eof() => {
                foreign::parse(text).unwrap_or_else(|| Err(ParseError::invalid(text, &error)))
            }
            _ => Err(ParseError::Unfinished),
        }
    }

    /// Converts a consumed record.
    pub(crate) fn of(topic: &str, partition: i32, record: &BatchRecord) -> RecordJson {
        let (key, key_base64) = encode_field(record.key.as_deref());
        let (value, value_base64) = encode_field(record.value.as_deref());
        let header = |(key, bytes): (&[u8], Option<&[u8]>)| {
            let (value, value_base64) = encode_field(bytes);
            HeaderJson {
                key: String::from_utf8_lossy(key).into_owned(),
                value,
                value_base64,
            }
        };
        RecordJson {
            topic: Some(topic.to_owned()),
            partition: Some(partition),
            offset: Some(record.offset),
            timestamp_ms: Some(record.timestamp_ms),
            key,
            key_base64,
            value,
            value_base64,
            headers: record.headers().map(header).collect(),
            ..RecordJson::default()
        }
    }

    /// Replaces the key and the value with their JSON, or adds the reason why there is none.
    pub(crate) fn with_decoded(
        mut self,
        [key, value]: [Option<Decoded>; 2],
    ) -> serde_json::Result<RecordJson> {
        let fields = |decoded| match decoded {
            Some(Ok(DecodedPart {
                schema_id,
                json,
                message,
            })) => {
                RawValue::from_string(json).map(|json| (Some(json), Some(schema_id), message, None))
            }
            other => Ok((None, None, None, other.and_then(Result::err))),
        };
        (
            self.key_json,
            self.key_schema_id,
            self.key_message,
            self.key_error,
        ) = fields(key)?;
        (
            self.value_json,
            self.value_schema_id,
            self.value_message,
            self.value_error,
        ) = fields(value)?;
        if self.key_json.is_some() {
            (self.key, self.key_base64) = Default::default();
        }
        if self.value_json.is_some() {
            (self.value, self.value_base64) = Default::default();
        }
        Ok(self)
    }

    /// The Protobuf messages of the key and the value.
    pub(crate) fn messages(&self) -> [Option<String>; 2] {
        [self.key_message.clone(), self.value_message.clone()]
    }

    /// Whether the key and the value were decoded with a schema.
    pub(crate) fn were_decoded(&self) -> [bool; 2] {
        [self.key_schema_id.is_some(), self.value_schema_id.is_some()]
    }

    /// The source topic (empty if unspecified), or `None` if the record was not consumed from a
    /// topic.
    pub(crate) fn source(&self) -> Option<&str> {
        self.offset?;
        Some(self.topic.as_deref().unwrap_or_default())
    }

    /// Converts to a record for `topic`, ignoring the source topic and offset.
    pub(crate) fn into_record(self, topic: std::sync::Arc<str>) -> Result<ProducerRecord, String> {
        let mut record = ProducerRecord::new(topic);
        record.partition = self.partition;
        record.timestamp_ms = self.timestamp_ms;
        record.key = decode_field("key", self.key, self.key_base64)?;
        record.value = decode_field("value", self.value, self.value_base64)?;
        for (name, json, data) in [
            ("key", self.key_json, &mut record.key),
            ("value", self.value_json, &mut record.value),
        ] {
            if let Some(json) = json
                && data.replace(json.get().to_owned().into()).is_some()
            {
                return Err(format!("both `{name}` and `{name}_json` are given"));
            }
        }
        for header in self.headers {
            let value = decode_field("value", header.value, header.value_base64)?;
            record.headers.push((header.key, value));
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ProducerRecord, String> {
        match RecordJson::parse(text.as_bytes()) {
            Ok((json, bytes)) => {
                assert_eq!(bytes, text.len());
                json.into_record("t".into())
            }
            Err(ParseError::Invalid {
                line: 1,
                reason: message,
            }) => Err(message),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_kind_of_bytes_is_read() {
        let record = parse(
            r#"{"topic":"x","partition":3,"offset":9,"timestamp_ms":5,"key":null,"value_base64":"AP8=","headers":[{"key":"a","value":"1"},{"key":"a","value":null},{"key":"b","value_base64":"/w=="}]}"#,
        )
        .unwrap();
        assert_eq!(
            (&*record.topic, record.partition, record.timestamp_ms),
            ("t", Some(3), Some(5))
        );
        assert_eq!(record.key, None);
        assert_eq!(record.value.as_deref(), Some(&[0, 255][..]));
        assert_eq!(record.headers[0], ("a".to_owned(), Some("1".into())));
        assert_eq!(record.headers[1], ("a".to_owned(), None));
        assert_eq!(record.headers[2].1.as_deref(), Some(&[255][..]));
        assert_eq!(parse(r#"{"value":""}"#).unwrap().value, Some(Bytes::new()));
        assert_eq!(parse("{}").unwrap().value, None);
    }

    #[test]
    fn parse_errors_are_descriptive() {
        for (text, part) in [
            (r#"{"vlaue":"x"}"#, "vlaue"),
            (r#"{"value":"x","value_base64":"AA=="}"#, "both"),
            (r#"{"key_base64":"?"}"#, "key_base64"),
            (
                r#"{"value":1}"#,
                "`value`: invalid type: integer `1`, expected a string",
            ),
            (
                r#"{"value":{"n":1},"headers":{"a":"b"}}"#,
                "`headers`: invalid type: map",
            ),
            (
                r#"{"value":{"n":1},"headers":[{"key":1}]}"#,
                "`headers`: invalid type: integer",
            ),
            (
                r#"{"key":[],"timestamp_ms":"now","partition":"one"}"#,
                "`timestamp_ms`: invalid",
            ),
            (r#"{"value":{},"vlaue":1}"#, "unknown field `vlaue`"),
            (
                r#"{"partition":0,"offset":1,"ts":"now","payload":"x"}"#,
                "`ts`: invalid",
            ),
            (
                r#"{"partition":0,"offset":1,"payload":"x","headers":[1]}"#,
                "`headers`: they are not",
            ),
            ("[]", "object"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
