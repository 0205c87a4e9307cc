//! Everything that a schema ID stands for.

use md5::{Digest, Md5};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use timberline_schema::{Format, Reference, Schema};
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{Result, fail};

const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// All bits for the bytes that belong to words, and none for the others.
static WORD_MASKS: [u64; 256] = {
    let (mut masks, mut byte) = ([0; 256], 0_u8);
    while byte.is_ascii() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.') {
            masks[byte as usize] = u64::MAX;
        }
        byte += 1;
    }
    masks
};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Definition {
    pub(crate) format: Format,
    pub(crate) text: String,
    pub(crate) references: Vec<Reference>,
    /// JSON with sorted keys, as are the rules.
    metadata: Option<String>,
    rule_set: Option<String>,
}

fn parsed(json: Option<&String>) -> Option<Value> {
    serde_json::from_str(json?).ok()
}

impl Definition {
    /// Reads a request or a record's value.
    pub(crate) fn from_json(json: &Value) -> Result<Definition> {
        let kind = &json["schemaType"];
        let Some(format) =
            Format::named(kind.as_str()).filter(|_| kind.is_null() || kind.is_string())
        else {
            fail!(
                INVALID_SCHEMA,
                "Invalid schemaType: expected AVRO, PROTOBUF or JSON"
            );
        };
        let text = match &json["schema"] {
            Value::String(text) => text.clone(),
            Value::Null => fail!(INVALID_SCHEMA, "Empty schema"),
            _ => fail!(INVALID_SCHEMA, "Invalid schema: `schema` must be a string"),
        };
        let Ok(references) = Option::<Vec<Reference>>::deserialize(&json["references"]) else {
            fail!(
                INVALID_SCHEMA,
                "Invalid references: each needs a name, a subject and a version number"
            );
        };
        let object = |name: &str| match json[name].clone() {
            Value::Null => Ok(None),
            Value::Object(mut object) => {
                object.retain(|_, value| !value.is_null());
                let mut value = Value::Object(object);
                value.sort_all_objects();
                Ok(Some(value.to_string()))
            }
            _ => fail!(INVALID_SCHEMA, "`{name}` must be an object"),
        };
        Ok(Definition {
            format,
            text,
            references: references.unwrap_or_default(),
            metadata: object("metadata")?,
            rule_set: object("ruleSet")?,
        })
    }

    /// The fields of a response or record. Those with their default are omitted.
    pub(crate) fn to_json(&self) -> Map<String, Value> {
        let fields = [
            (
                "schemaType",
                (self.format != Format::Avro).then(|| self.format.name().into()),
            ),
            (
                "references",
                (!self.references.is_empty()).then(|| json!(self.references)),
            ),
            ("metadata", self.metadata()),
            ("ruleSet", self.rule_set()),
            ("schema", Some(self.text.as_str().into())),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect()
    }

    pub(crate) fn metadata(&self) -> Option<Value> {
        parsed(self.metadata.as_ref())
    }

    pub(crate) fn rule_set(&self) -> Option<Value> {
        parsed(self.rule_set.as_ref())
    }

    /// Whether this may be a Protobuf schema with a map or a group, in a registry's layout.
    pub(crate) fn has_maps(&self) -> bool {
        self.format == Format::Protobuf
            && (self.text.contains("map<") || self.text.contains(" group "))
    }

    pub(crate) fn has_contract(&self) -> bool {
        self.metadata.is_some() || self.rule_set.is_some()
    }

    pub(crate) fn has_contract_of(&self, other: &Definition) -> bool {
        (&self.metadata, &self.rule_set) == (&other.metadata, &other.rule_set)
    }

    /// A new version keeps the metadata and rules that its request does not state. Otherwise a
    /// serializer's registration would drop them, encryption rules too.
    pub(crate) fn inherit_contract(&mut self, previous: &Definition) {
        self.metadata = self.metadata.take().or_else(|| previous.metadata.clone());
        self.rule_set = self.rule_set.take().or_else(|| previous.rule_set.clone());
    }

    pub(crate) fn bytes(&self) -> usize {
        let references = self
            .references
            .iter()
            .map(|one| size_of::<Reference>() + one.name.len() + one.subject.len());
        let texts = [&self.text]
            .into_iter()
            .chain(&self.metadata)
            .chain(&self.rule_set);
        texts.map(String::len).chain(references).sum()
    }

    /// Equal for equal schemas and references. `parsed` is this definition's schema.
    pub(crate) fn identity(&self, parsed: &Schema, is_normalized: bool) -> u128 {
        let mut references = Vec::from_iter(&self.references);
        references.sort();
        xxh3_128(
            format!(
                "{:?}{references:?}{}",
                self.format,
                parsed.identity(is_normalized)
            )
            .as_bytes(),
        )
    }

    /// Whether the two differ at most in whitespace, key order, metadata and rules.
    pub(crate) fn has_text_of(&self, other: &Definition) -> bool {
        let json = |text| serde_json::from_str::<Value>(text).ok();
        let is_same = self.text == other.text
            || match json(&self.text) {
                None => self
                    .text
                    .split_whitespace()
                    .eq(other.text.split_whitespace()),
                own => own == json(&other.text),
            };
        is_same && (self.format, &self.references) == (other.format, &other.references)
    }

    /// A hash that finds candidates for an equal schema without parsing. It ignores the order of
    /// the words, and the qualifiers of Protobuf's names.
    pub(crate) fn word_hash(&self) -> u64 {
        let drops_qualifiers = self.format == Format::Protobuf;
        let (mut sum, mut word) = (0_u64, 0_u64);
        // Words are short, so one pass without branches is faster than splitting the text.
        for &byte in self.text.as_bytes().iter().chain(b" ") {
            let mask = WORD_MASKS[usize::from(byte)];
            sum = sum.wrapping_add((word ^ (word >> 32)) & !mask);
            word = (word.rotate_left(5) ^ u64::from(byte)).wrapping_mul(HASH_FACTOR) & mask;
            if drops_qualifiers && byte == b'.' {
                word = 0;
            }
        }
        sum
    }

    /// The MD5 of the text, references and metadata, as in Confluent's registry. Rules are hashed
    /// as JSON.
    pub(crate) fn guid(&self) -> u128 {
        let mut hash = Md5::new();
        hash.update(&self.text);
        for reference in &self.references {
            hash.update(&reference.name);
            hash.update(&reference.subject);
            hash.update(reference.version.to_be_bytes());
        }
        if let Some(metadata) = self.metadata() {
            hash.update([1]);
            for name in ["tags", "properties", "sensitive"] {
                hash_strings(&metadata[name], &mut hash);
            }
        }
        if let Some(rules) = &self.rule_set {
            hash.update([1]);
            hash.update(rules);
        }
        u128::from_be_bytes(hash.finalize().into())
    }
}

fn hash_strings(value: &Value, hash: &mut Md5) {
    match value {
        Value::String(text) => hash.update(text),
        Value::Array(items) => items.iter().for_each(|item| hash_strings(item, hash)),
        Value::Object(object) => {
            for (key, value) in object {
                hash.update(key);
                hash_strings(value, hash);
            }
        }
        _ => {}
    }
}

pub(crate) fn parse_guid(text: &str) -> Option<u128> {
    Some(uuid::Uuid::try_parse(text).ok()?.as_u128())
}
