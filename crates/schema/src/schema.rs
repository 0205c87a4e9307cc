//! A parsed schema of any format.

use crate::avro::{Avro, AvroEncoding};
use crate::envelope::{Envelope, prefix};
use crate::error::{Result, fail};
use crate::json::JsonSchema;
use crate::limits::{PROBLEMS_MAX, SCHEMA_BYTES_MAX, STEPS_MAX, TOTAL_BYTES_MAX};
use crate::protobuf::Protobuf;
use crate::source::{
    Dependency, Format, count_values, has_inexact_number, parse_json, with_sorted_keys,
};

/// A schema with its references resolved.
pub struct Schema {
    parsed: Parsed,
    /// An estimate of the memory for the texts and their JSON values.
    value_bytes: usize,
}

enum Parsed {
    Avro(Avro),
    Protobuf(Protobuf),
    Json(JsonSchema),
}

impl Schema {
    /// Parses a schema. Each dependency must follow those that it needs. Protobuf is accepted as
    /// text or as a file descriptor in base64.
    ///
    /// # Errors
    /// The schema is invalid, lacks a dependency or exceeds a limit.
    pub fn parse(format: Format, text: &str, dependencies: &[Dependency<'_>]) -> Result<Schema> {
        let source_bytes =
            text.len() + dependencies.iter().map(|one| one.text.len()).sum::<usize>();
        if text.len() > SCHEMA_BYTES_MAX {
            fail!("the schema exceeds {SCHEMA_BYTES_MAX} bytes");
        }
        if source_bytes > TOTAL_BYTES_MAX {
            fail!("the schema and its references exceed {TOTAL_BYTES_MAX} bytes");
        }
        if text.trim().is_empty() {
            fail!("the schema is empty");
        }
        let texts = dependencies.iter().map(|one| one.text).chain([text]);
        let values: usize = texts.map(|text| count_values(text.as_bytes())).sum();
        if values > STEPS_MAX {
            fail!("the schema and its references have too many values");
        }
        let parsed = match format {
            Format::Avro => Parsed::Avro(Avro::parse(text, dependencies)?),
            Format::Protobuf => Parsed::Protobuf(Protobuf::parse(text, dependencies)?),
            Format::Json => Parsed::Json(JsonSchema::parse(text, dependencies)?),
        };
        Ok(Schema {
            parsed,
            value_bytes: 4 * source_bytes + size_of::<serde_json::Value>() * values,
        })
    }

    /// The schema's format.
    pub fn format(&self) -> Format {
        match &self.parsed {
            Parsed::Avro(_) => Format::Avro,
            Parsed::Protobuf(_) => Format::Protobuf,
            Parsed::Json(_) => Format::Json,
        }
    }

    /// The schema in a standard layout, without comments.
    pub fn text(&self) -> &str {
        match &self.parsed {
            Parsed::Avro(avro) => &avro.text,
            Parsed::Protobuf(protobuf) => &protobuf.text,
            Parsed::Json(json) => &json.text,
        }
    }

    /// Like [`Schema::text`], with Protobuf's fields and JSON Schema's keys sorted.
    ///
    /// # Errors
    /// An Avro default does not have its field's type.
    pub fn normalized_text(&self) -> Result<String> {
        match &self.parsed {
            Parsed::Avro(avro) => avro.check_defaults().map(|()| avro.text.clone()),
            Parsed::Protobuf(protobuf) => Ok(protobuf.normalized_text()),
            _ => Ok(self.identity(true)),
        }
    }

    /// A text that is equal for equal schemas, whatever their key order and spelling of names.
    pub fn identity(&self, is_normalized: bool) -> String {
        match &self.parsed {
            Parsed::Protobuf(protobuf) => protobuf.identity(is_normalized),
            _ if has_inexact_number(self.text()) => self.text().to_owned(),
            _ => parse_json(self.text().as_bytes())
                .map_or_else(|_| self.text().to_owned(), with_sorted_keys),
        }
    }

    /// For a Protobuf schema that was sent as a descriptor with custom options, the descriptor that
    /// Confluent's registry would store.
    pub fn without_custom_options(&self) -> Option<String> {
        match &self.parsed {
            Parsed::Protobuf(protobuf) => protobuf.without_custom_options(),
            _ => None,
        }
    }

    /// # Errors
    /// A pattern or keyword that cannot be evaluated, so that the payloads that need it are rejected.
    pub fn check_supported(&self) -> Result<()> {
        match &self.parsed {
            Parsed::Json(json) => json.check_supported(),
            _ => Ok(()),
        }
    }

    /// Gives the entry type of each Protobuf `map<>` a message index, as serializers do by default.
    /// After parsing, only the messages that the text declares have one.
    pub fn count_maps(&mut self) {
        if let Parsed::Protobuf(protobuf) = &mut self.parsed {
            protobuf.count_maps();
        }
    }

    /// Gives no map a message index, as Java's serializer does if it normalizes. A descriptor is
    /// not changed, because the serializers that send one always count maps.
    pub fn skip_maps(&mut self) {
        if let Parsed::Protobuf(protobuf) = &mut self.parsed {
            protobuf.skip_maps();
        }
    }

    /// Whether both are Protobuf schemas that differ at most in the message indexes of their maps.
    pub fn differs_only_in_map_indexes(&self, other: &Schema, is_normalized: bool) -> bool {
        matches!((&self.parsed, &other.parsed), (Parsed::Protobuf(one), Parsed::Protobuf(other))
            if one.identity_without_maps_counted(is_normalized)
                == other.identity_without_maps_counted(is_normalized))
    }

    /// If a Protobuf map shifts the index of a nested message, a text in which an empty message
    /// occupies the map's index.
    pub fn text_with_placeholders(&self) -> Option<String> {
        match &self.parsed {
            Parsed::Protobuf(protobuf) => protobuf.text_with_placeholders(),
            _ => None,
        }
    }

    /// Whether each payload names its message, as in Protobuf.
    pub fn has_messages(&self) -> bool {
        matches!(&self.parsed, Parsed::Protobuf(_))
    }

    /// A Protobuf schema's file descriptor in base64.
    pub fn serialized(&self) -> Option<String> {
        match &self.parsed {
            Parsed::Protobuf(protobuf) => Some(protobuf.serialized()),
            _ => None,
        }
    }

    /// An estimate of the memory that the schema occupies.
    pub fn memory_bytes(&self) -> usize {
        match &self.parsed {
            Parsed::Avro(_) => 1024 + self.value_bytes,
            Parsed::Protobuf(protobuf) => protobuf.memory_bytes(),
            Parsed::Json(json) => json.memory_bytes() + self.value_bytes,
        }
    }

    /// Why a reader with this schema may be unable to read what `writer` wrote. A comparison that
    /// exceeds a limit counts as incompatible.
    pub fn problems_reading(&self, writer: &Schema) -> Vec<String> {
        let found = match (&self.parsed, &writer.parsed) {
            (Parsed::Avro(reader), Parsed::Avro(writer)) => reader.problems_reading(writer),
            (Parsed::Protobuf(reader), Parsed::Protobuf(writer)) => reader.problems_reading(writer),
            (Parsed::Json(reader), Parsed::Json(writer)) => reader.problems_reading(writer),
            _ => return vec!["the schemas have different types".to_owned()],
        };
        match found {
            Ok(problems) => (problems.into_iter().take(PROBLEMS_MAX))
                .map(|problem| problem.0)
                .collect(),
            Err(limit) => vec![format!("the schemas are too complex to compare: {limit}")],
        }
    }

    /// The name from which serializers derive a subject: the full name of the Avro type or Protobuf
    /// message, or the title of the JSON Schema.
    ///
    /// # Errors
    /// There is none.
    pub fn record_name(&self, data: &Envelope<'_>) -> Result<String> {
        let name = match &self.parsed {
            Parsed::Avro(avro) => Some(avro.name().to_owned()),
            Parsed::Protobuf(protobuf) => Some(protobuf.open(data)?.0.full_name().to_owned()),
            Parsed::Json(json) => json.title.clone(),
        };
        match name {
            Some(name) => Ok(name),
            None => fail!("the schema has no title"),
        }
    }

    /// # Errors
    /// Where and why the payload does not match the schema.
    pub fn validate(&self, data: &Envelope<'_>) -> Result<()> {
        match &self.parsed {
            Parsed::Avro(avro) => avro.read::<false>(data.payload()).map(drop),
            Parsed::Protobuf(protobuf) => protobuf.validate(data),
            Parsed::Json(json) => json.validate(data.payload()),
        }
    }

    /// Converts a payload to one line of JSON.
    ///
    /// # Errors
    /// Where and why the payload is unreadable.
    pub fn decode(&self, data: &Envelope<'_>) -> Result<String> {
        match &self.parsed {
            Parsed::Avro(avro) => avro.read::<true>(data.payload()),
            Parsed::Protobuf(protobuf) => protobuf.decode(data),
            Parsed::Json(_) => crate::json::on_one_line(data.payload()),
        }
    }

    /// Converts JSON to a key or value that starts with `id`. `message` selects a Protobuf message
    /// other than the first.
    ///
    /// # Errors
    /// Where and why the JSON does not match the schema.
    pub fn encode(&self, id: i32, message: Option<&str>, json: &[u8]) -> Result<Vec<u8>> {
        self.encode_from(AvroEncoding::Text, id, message, json)
    }

    /// Like [`Schema::encode`], with a choice of the JSON encoding for Avro.
    ///
    /// # Errors
    /// Where and why the JSON does not match the schema.
    pub fn encode_from(
        &self,
        encoding: AvroEncoding,
        id: i32,
        message: Option<&str>,
        json: &[u8],
    ) -> Result<Vec<u8>> {
        let mut out = prefix(id);
        match &self.parsed {
            Parsed::Protobuf(protobuf) => protobuf.encode(message, parse_json(json)?, &mut out)?,
            _ if message.is_some() => fail!("only a Protobuf schema has messages"),
            Parsed::Avro(avro) => avro.write(json, encoding, &mut out)?,
            Parsed::Json(schema) => schema.validate(json).map(|()| out.extend(json))?,
        }
        Ok(out)
    }
}
