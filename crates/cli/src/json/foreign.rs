//! Translates other forms of a JSON record: kcat's, rpk's, and one with a document as its value.

use std::collections::BTreeMap;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Field, HeaderJson, ParseError, RecordJson, without_location};

type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

const HEADERS_FORM: &str = r#"write them as [{"key":"source","value":"web"}]"#;
const AS_VALUE: &str = "to store each line as a value, omit --format json";
const BINARY: &str = "kcat's and rpk's JSON cannot hold this record's binary data; copy such topics with `timberline mirror`";

/// Refuses a repeated field, of which a map would keep only the last.
struct Distinct<'a>(Fields<'a>);

impl<'a> Deserialize<'a> for Distinct<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Distinct(Fields::new()))
    }
}

impl<'a> Visitor<'a> for Distinct<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a record")
    }

    fn visit_map<M: MapAccess<'a>>(mut self, mut map: M) -> Result<Self, M::Error> {
        while let Some((name, json)) = map.next_entry()? {
            if self.0.insert(name, json).is_some() {
                return Err(M::Error::custom(format!("duplicate field `{name:.100}`")));
            }
        }
        Ok(self)
    }
}

/// Like [`RecordJson::parse`]. `None` if the text has none of these forms.
pub(super) fn parse(text: &[u8]) -> Option<Result<(RecordJson, usize), ParseError>> {
    let mut objects = serde_json::Deserializer::from_slice(text).into_iter();
    let binary = || ParseError::Invalid {
        line: 1,
        reason: BINARY.to_owned(),
    };
    let is_from_kcat = || memchr::memmem::find(text, br#""payload":"#).is_some();
    let fields = match objects.next()? {
        Ok(Distinct(fields)) => fields,
        Err(error) if error.is_eof() => return Some(Err(ParseError::Unfinished)),
        Err(_) if is_from_kcat() && str::from_utf8(text).is_err() => return Some(Err(binary())),
        Err(error) => return Some(Err(ParseError::invalid(text, &error))),
    };
    if fields.contains_key("payload_error")
        || fields.contains_key("key_error") && fields.contains_key("payload")
    {
        let reason = "kcat could not decode this record, so its JSON lacks the data".to_owned();
        return Some(Err(ParseError::Invalid { line: 1, reason }));
    }
    // Go writes this escape only for invalid UTF-8.
    let is_lossy = fields.contains_key("timestamp")
        && fields
            .values()
            .any(|json| json.get().replace(r"\\", "").contains(r"\ufffd"));
    let record = match translate(fields)? {
        Ok(record) => record,
        Err(invalid) => return Some(Err(invalid.locate(text))),
    };
    Some(match is_lossy {
        true => Err(binary()),
        false => Ok((record, objects.byte_offset())),
    })
}

/// The first field of a record that cannot be accepted.
struct InvalidField<'a> {
    name: &'a str,
    /// A part of the record's text.
    json: &'a RawValue,
    reason: String,
}

impl<'a> InvalidField<'a> {
    /// Checks a field that the input calls `name`, and `RecordJson` calls `own_name`.
    fn check(name: &'a str, own_name: &str, json: &'a RawValue) -> Option<InvalidField<'a>> {
        let alone = serde_json::to_string(&Fields::from([(own_name, json)])).ok()?;
        let reason = without_location(&serde_json::from_str::<RecordJson>(&alone).err()?);
        Some(InvalidField { name, json, reason })
    }

    fn locate(self, text: &[u8]) -> ParseError {
        let start = self.json.get().as_ptr().addr() - text.as_ptr().addr();
        let InvalidField { name, reason, .. } = self;
        let reason = match name {
            "headers" => format!("`headers`: {reason}; {HEADERS_FORM}"),
            _ if reason.starts_with("unknown field") => format!("{reason}; {AS_VALUE}"),
            _ => format!("`{name}`: {reason}"),
        };
        let line = 1 + memchr::memchr_iter(b'\n', &text[..start]).count();
        ParseError::Invalid { line, reason }
    }
}

fn translate(mut fields: Fields<'_>) -> Option<Result<RecordJson, InvalidField<'_>>> {
    // An application's events may have a timestamp or a payload too.
    let is_export = fields.contains_key("offset") && fields.contains_key("partition");
    let mut headers = None;
    if is_export && fields.contains_key("payload") {
        fields.retain(|name, _| !["tstype", "broker"].contains(name));
        headers = fields.remove("headers");
    }
    let mut renamed = Fields::new();
    let mut names = Vec::new();
    for (name, json) in fields {
        let own_name = match name {
            "ts" | "timestamp" if is_export && json.get() == "-1" => continue,
            "ts" | "timestamp" if is_export => "timestamp_ms",
            "payload" if is_export => "value",
            other => other,
        };
        let own_name = match (own_name, json.get().starts_with(['{', '['])) {
            ("key", true) => "key_json",
            ("value", true) => "value_json",
            _ => own_name,
        };
        if renamed.insert(own_name, json).is_some() {
            let reason = format!("another field already gives `{own_name}`");
            return Some(Err(InvalidField { name, json, reason }));
        }
        names.push((name, own_name, json));
    }
    let Ok(mut record) = serde_json::from_str::<RecordJson>(&serde_json::to_string(&renamed).ok()?)
    else {
        names.sort_by_key(|(.., json)| json.get().as_ptr());
        let check = |(name, own_name, json)| InvalidField::check(name, own_name, json);
        return names.into_iter().find_map(check).map(Err);
    };
    if let Some(json) = headers {
        let Some(headers) = kcat_headers(json) else {
            let (name, reason) = ("headers", "they are not in kcat's form".to_owned());
            return Some(Err(InvalidField { name, json, reason }));
        };
        record.headers = headers;
    }
    Some(Ok(record))
}

/// Names alternate with values. Older versions of kcat write an object.
fn kcat_headers(json: &RawValue) -> Option<Vec<HeaderJson>> {
    let items: Vec<Value> = match serde_json::from_str(json.get()).ok()? {
        Value::Array(items) => items,
        Value::Object(pairs) if serde_json::from_str::<Distinct<'_>>(json.get()).is_ok() => pairs
            .into_iter()
            .flat_map(|(name, value)| [name.into(), value])
            .collect(),
        _ => return None,
    };
    let header = |pair: &[Value]| {
        let (key, value) = match pair {
            [Value::String(key), Value::String(text)] => (key.clone(), Field::Text(text.clone())),
            [Value::String(key), Value::Null] => (key.clone(), Field::Null),
            _ => return None,
        };
        Some(HeaderJson {
            key,
            value,
            value_base64: None,
        })
    };
    items.chunks(2).map(header).collect()
}
