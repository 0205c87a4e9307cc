//! Parses the body of a produce request.

use std::marker::PhantomData;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{
    Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer,
};
use serde_json::value::RawValue;
use timberline_proto::v1::{ProduceRecord, RecordHeader};
use timberline_service::OutgoingRecord;
use timberline_state::delays::time::{DELIVER_AT, parse as parse_time};

use super::response::{Reply, Result, invalid};
use super::time::delivery_ms;

const RECORDS_MAX: usize = 100_000;
const HEADERS_MAX: usize = 4_096;

/// How keys and values are written.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    /// A string is text, and anything else is JSON.
    Plain,
    Json,
    Base64,
    /// JSON for a schema of this type.
    Schema(&'static str),
}

impl Format {
    pub(super) fn of(media_type: &str) -> Result<Format> {
        Ok(match media_type {
            // The last two are the defaults of curl and of JavaScript's fetch.
            "" | "application/json" | "application/x-www-form-urlencoded" | "text/plain" => {
                Format::Plain
            }
            "application/vnd.kafka.json.v2+json" => Format::Json,
            "application/vnd.kafka.binary.v2+json" | "application/vnd.kafka.v2+json" => {
                Format::Base64
            }
            "application/vnd.kafka.avro.v2+json" => Format::Schema("AVRO"),
            "application/vnd.kafka.protobuf.v2+json" => Format::Schema("PROTOBUF"),
            "application/vnd.kafka.jsonschema.v2+json" => Format::Schema("JSON"),
            _ => {
                return Err(Reply::error(
                    415,
                    "the content type must be application/json, or application/vnd.kafka.FORMAT.v2+json with json, binary, avro, protobuf or jsonschema",
                ));
            }
        })
    }
}

/// A struct that is not also accepted as an array of its fields.
struct Object<T>(T);

impl<'a, T: Deserialize<'a>> Deserialize<'a> for Object<T> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer
            .deserialize_map(Object(PhantomData))
            .map(Object)
    }
}

impl<'a, T: Deserialize<'a>> Visitor<'a> for Object<PhantomData<T>> {
    type Value = T;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, map: M) -> Result<T, M::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}

/// An array of objects that fails as soon as it is too long.
pub(super) struct List<T, const MAX: usize>(pub(super) Vec<T>);

impl<'a, T: Deserialize<'a>, const MAX: usize> Deserialize<'a> for List<T, MAX> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(List(Vec::new()))
    }
}

impl<'a, T: Deserialize<'a>, const MAX: usize> Visitor<'a> for List<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an array of objects")
    }

    fn visit_seq<S: SeqAccess<'a>>(mut self, mut items: S) -> Result<Self, S::Error> {
        while let Some(Object(item)) = items.next_element()? {
            if self.0.len() == MAX {
                return Err(S::Error::custom(format!(
                    "the array has more than {MAX} items"
                )));
            }
            self.0.push(item);
        }
        Ok(self)
    }
}

pub(super) fn parse_object<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T> {
    let parsed = serde_json::from_slice(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body))
        .map(|Object(value)| value);
    parsed.map_err(|error| {
        Reply::error(
            if error.is_data() { 422 } else { 400 },
            format!("invalid body: {error}"),
        )
    })
}

/// Unknown fields are refused, because a misspelled delay would deliver a record early.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body<'a> {
    #[serde(borrow)]
    records: List<Item<'a>, RECORDS_MAX>,
    key_schema: Option<String>,
    key_schema_id: Option<i32>,
    value_schema: Option<String>,
    value_schema_id: Option<i32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Item<'a> {
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_base64: Option<&'a RawValue>,
    value: Option<&'a RawValue>,
    value_base64: Option<&'a RawValue>,
    headers: Option<List<Header<'a>, HEADERS_MAX>>,
    partition: Option<i32>,
    timestamp_ms: Option<i64>,
    delay: Option<&'a RawValue>,
    deliver_at: Option<&'a RawValue>,
    /// A record that was read has these two fields.
    #[serde(rename = "topic")]
    _topic: Option<IgnoredAny>,
    #[serde(rename = "offset")]
    _offset: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header<'a> {
    key: String,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    value_base64: Option<&'a RawValue>,
}

/// A request's body, and what applies to all its records.
pub(super) struct Input {
    pub(super) body: Bytes,
    pub(super) format: Format,
    pub(super) partition: Option<i32>,
    pub(super) delivery_ms: Option<i64>,
    pub(super) now_ms: i64,
    /// A time that has passed on all brokers.
    pub(super) passed_ms: i64,
}

pub(super) struct Parsed {
    pub(super) records: Vec<OutgoingRecord>,
    /// The delivery time of each record that is delayed.
    pub(super) times: Vec<Option<i64>>,
    /// The ID and the text of the key's schema, and of the value's.
    pub(super) schemas: [(Option<i32>, Option<String>); 2],
}

impl Input {
    pub(super) fn parse(&self) -> Result<Parsed> {
        let body: Body<'_> = parse_object(&self.body)?;
        let schemas = [
            (body.key_schema_id, body.key_schema),
            (body.value_schema_id, body.value_schema),
        ];
        if body.records.0.is_empty() {
            return Err(invalid("`records` is empty"));
        }
        if !matches!(self.format, Format::Schema(_)) && schemas != [(None, None), (None, None)] {
            return Err(invalid(
                "a schema needs its content type, such as application/vnd.kafka.avro.v2+json",
            ));
        }
        let items = body.records.0.into_iter().enumerate();
        let (records, times) = items
            .map(|(index, item)| {
                self.record(item)
                    .map_err(|flaw| invalid(format!("record {index}: {flaw}")))
            })
            .collect::<Result<_>>()?;
        Ok(Parsed {
            records,
            times,
            schemas,
        })
    }

    /// The content of a JSON string. Without escapes, that is a part of the body.
    fn text(&self, json: &str) -> Result<Bytes, String> {
        match json
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
        {
            Some(text) if !text.contains('\\') => Ok(self.body.slice_ref(text.as_bytes())),
            _ => serde_json::from_str::<String>(json)
                .map(Bytes::from)
                .map_err(|error| error.to_string()),
        }
    }

    fn bytes(
        &self,
        name: &str,
        format: Format,
        fields: [Option<&RawValue>; 2],
    ) -> Result<Option<Bytes>, String> {
        let bytes = match (format, fields.map(|field| field.map(RawValue::get))) {
            (_, [None, None]) => return Ok(None),
            (Format::Plain, [None, Some(json)]) | (Format::Base64, [Some(json), None]) => {
                self.text(json).and_then(|text| {
                    STANDARD
                        .decode(text)
                        .map(Bytes::from)
                        .map_err(|error| format!("invalid base64: {error}"))
                })
            }
            (_, [_, Some(_)]) => Err(
                "its base64 field needs application/json, and excludes the plain field".to_owned(),
            ),
            (Format::Plain, [Some(json), None]) if json.starts_with('"') => self.text(json),
            (_, [Some(json), None]) => Ok(self.body.slice_ref(json.as_bytes())),
        };
        bytes.map(Some).map_err(|flaw| format!("{name}: {flaw}"))
    }

    fn record(&self, item: Item<'_>) -> Result<(OutgoingRecord, Option<i64>), String> {
        // Bridges that add headers to version 2 encode them in base64.
        let header_format = if self.format == Format::Plain {
            Format::Plain
        } else {
            Format::Base64
        };
        let headers = item
            .headers
            .into_iter()
            .flat_map(|list| list.0)
            .map(|header| {
                Ok(RecordHeader {
                    value: self.bytes(
                        "header",
                        header_format,
                        [header.value, header.value_base64],
                    )?,
                    key: header.key,
                })
            });
        let mut headers = headers.collect::<Result<Vec<_>, String>>()?;
        let [delay, deliver_at] = [item.delay, item.deliver_at].map(|field| {
            field.map(|json| {
                serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned())
            })
        });
        let mut time = delivery_ms(delay.as_deref(), deliver_at.as_deref(), self.now_ms)?;
        // A delivered record still has its header, with a past time.
        if let (None, Some(header)) = (
            time,
            headers.iter().rfind(|header| header.key == DELIVER_AT),
        ) {
            // A time that may have passed must not replace the request's delay.
            let past_ms = self.delivery_ms.map_or(self.passed_ms, |_| self.now_ms);
            time = Some(parse_time(header.value.as_deref())?).filter(|ms| *ms > past_ms);
        }
        let time = time.or(self.delivery_ms);
        if let Some(ms) = time {
            headers.retain(|header| header.key != DELIVER_AT);
            headers.push(RecordHeader {
                key: DELIVER_AT.to_owned(),
                value: Some(ms.to_string().into()),
            });
        }
        let is_json = |json: &RawValue| {
            matches!(self.format, Format::Json | Format::Schema("JSON"))
                || self.format == Format::Plain && !json.get().starts_with('"')
        };
        let key = match item
            .key
            .filter(|json| is_json(json) && item.key_base64.is_none())
        {
            Some(json) => Some(canonical(json.get())?.into()),
            None => self.bytes("key", self.format, [item.key, item.key_base64])?,
        };
        let value = self.bytes("value", self.format, [item.value, item.value_base64])?;
        let record = ProduceRecord {
            key,
            value,
            headers,
            timestamp_ms: item.timestamp_ms,
        };
        Ok((
            OutgoingRecord {
                record,
                partition: self.partition.or(item.partition),
                is_delayed: time.is_some(),
            },
            time,
        ))
    }
}

/// Removes whitespace and optional escapes from valid JSON, so that equal keys share a partition.
fn canonical(mut json: &str) -> Result<String, String> {
    let mut out = String::with_capacity(json.len());
    loop {
        let (before, rest) = json.split_at(json.find('"').unwrap_or(json.len()));
        out.extend(before.split_ascii_whitespace());
        let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
        let Some(text) = strings.next() else {
            return Ok(out);
        };
        out += &text
            .and_then(|text| serde_json::to_string(&text))
            .map_err(|error| format!("key: {error}"))?;
        json = &rest[strings.byte_offset()..];
    }
}
