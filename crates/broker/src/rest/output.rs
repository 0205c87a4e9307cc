//! Records in the JSON of the CLI. They are serialized directly, because a tree would take many times
//! their size.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;
use timberline_proto::v1::{Record, RecordHeader};

use super::limits::Limits;
use super::response::{Reply, Result, ok};

/// A record, after the fields of an object.
pub(super) struct Output(pub(super) Value, pub(super) Record);

struct Header<'a>(&'a RecordHeader);

/// Bytes that are not UTF-8 get a separate field.
fn add_bytes<M: SerializeMap>(
    map: &mut M,
    name: &str,
    bytes: Option<&[u8]>,
) -> Result<(), M::Error> {
    match bytes.map(str::from_utf8).transpose() {
        Ok(text) => map.serialize_entry(name, &text),
        Err(_) => map.serialize_entry(
            &format!("{name}_base64"),
            &bytes.map(|bytes| STANDARD.encode(bytes)),
        ),
    }
}

impl Serialize for Header<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("key", &self.0.key)?;
        add_bytes(&mut map, "value", self.0.value.as_deref())?;
        map.end()
    }
}

impl Serialize for Output {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (Output(fields, record), mut map) = (self, serializer.serialize_map(None)?);
        for (name, value) in fields.as_object().into_iter().flatten() {
            map.serialize_entry(name, value)?;
        }
        map.serialize_entry("offset", &record.offset)?;
        map.serialize_entry("timestamp_ms", &record.timestamp_ms)?;
        add_bytes(&mut map, "key", record.key.as_deref())?;
        add_bytes(&mut map, "value", record.value.as_deref())?;
        map.serialize_entry(
            "headers",
            &Vec::from_iter(record.headers.iter().map(Header)),
        )?;
        map.end()
    }
}

/// An upper bound on the memory for a record and its JSON, which takes six bytes for a control character.
pub(super) fn memory_of(record: &Record) -> usize {
    7 * prost::Message::encoded_len(record) + 1024 + 128 * record.headers.len()
}

/// Responds with `records`, and the fields of an object.
pub(super) async fn with_records(
    limits: &Limits,
    records: impl Iterator<Item = Output> + Send + 'static,
    fields: Value,
) -> Result<Reply> {
    #[derive(serde::Serialize)]
    struct Body {
        records: Vec<Output>,
        #[serde(flatten)]
        fields: Value,
    }

    limits
        .compute(move || {
            ok(&Body {
                records: records.collect(),
                fields,
            })
        })
        .await
}
