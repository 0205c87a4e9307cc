//! Avro through the registry, with serde.

use std::collections::HashMap;
use std::sync::Arc;

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::writer::datum::GenericDatumWriter;
use apache_avro::{AvroResult, Schema as AvroSchema};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::registry::{Cache, Reference, Registry, Schema, Unusable, unframe};
use super::{Conversion, Format, present, undecodable, unencodable};
use crate::client::Client;
use crate::error::{Error, Result};

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Format<T> {
    /// Avro with a schema ID, as Confluent's serializers write it. A [`Schema::Text`] is also the reader's schema,
    /// to which records of other versions are resolved. With [`Schema::Latest`], serde's defaults fill the
    /// fields that a record lacks.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the schema is invalid.
    pub fn avro(client: &Client, schema: impl Into<Schema>) -> Result<Format<T>> {
        let schema = schema.into();
        let reader = match &schema {
            Schema::Text(text) => {
                Some(
                    AvroSchema::parse_str(text).map_err(|error| Error::InvalidOption {
                        option: "schema",
                        message: error.to_string(),
                    })?,
                )
            }
            Schema::Latest => None,
        };
        Ok(Format(Arc::new(Avro {
            aliases: Aliases::of(&schema),
            registry: Registry::new(client, "AVRO", schema),
            reader,
            writers: Cache::default(),
        })))
    }
}

struct Avro {
    registry: Registry,
    reader: Option<AvroSchema>,
    aliases: Aliases,
    writers: Cache<u32, Writer>,
}

/// The reader's name for each alias of a field, by the unqualified name of its record. The library ignores them.
#[derive(Default)]
struct Aliases(HashMap<(String, String), String>);

/// Calls `visit` with the unqualified name and the fields of each record in a schema.
fn each_record(schema: &mut Value, visit: &mut impl FnMut(&str, &mut [Value])) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|item| each_record(item, visit)),
        Value::Object(object) => {
            let name = object
                .get("name")
                .and_then(Value::as_str)
                .unwrap_or_default();
            let name = name.rsplit('.').next().unwrap_or_default().to_owned();
            if let Some(Value::Array(fields)) = object.get_mut("fields") {
                visit(&name, fields);
            }
            object
                .values_mut()
                .for_each(|value| each_record(value, visit));
        }
        _ => {}
    }
}

fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Aliases {
    fn of(reader: &Schema) -> Aliases {
        let mut aliases = Aliases::default();
        if let Schema::Text(text) = reader {
            each_record(
                &mut text.parse().unwrap_or_default(),
                &mut |record, fields| {
                    for field in &*fields {
                        for alias in field["aliases"].as_array().into_iter().flatten() {
                            aliases.0.insert(
                                (record.to_owned(), text_of(alias)),
                                text_of(&field["name"]),
                            );
                        }
                    }
                },
            );
        }
        aliases
    }

    /// Gives a writer's fields the reader's names.
    fn apply(&self, writer: String) -> String {
        let Some(mut schema) = writer.parse::<Value>().ok().filter(|_| !self.0.is_empty()) else {
            return writer;
        };
        each_record(&mut schema, &mut |record, fields| {
            let names = Vec::from_iter(fields.iter().map(|field| text_of(&field["name"])));
            for (field, old) in fields.iter_mut().zip(&names) {
                let new = self.0.get(&(record.to_owned(), old.clone()));
                if let Some(new) = new.filter(|new| !names.contains(new)) {
                    field["name"] = new.as_str().into();
                }
            }
        });
        schema.to_string()
    }
}

/// A registered schema, and those to which it refers. Each of them follows its own references.
struct Writer {
    schema: AvroSchema,
    referenced: Vec<AvroSchema>,
}

impl Writer {
    fn schemata(&self) -> Vec<&AvroSchema> {
        self.referenced.iter().chain([&self.schema]).collect()
    }

    fn write(&self, value: &impl Serialize, bytes: &mut Vec<u8>) -> AvroResult<usize> {
        let writer = GenericDatumWriter::builder(&self.schema).schemata(self.schemata())?;
        writer.build()?.write_ser(bytes, value)
    }

    fn read<T: DeserializeOwned>(
        &self,
        reader: Option<&AvroSchema>,
        bytes: &mut &[u8],
    ) -> AvroResult<T> {
        let builder = GenericDatumReader::builder(&self.schema).writer_schemata(self.schemata())?;
        apache_avro::from_value(
            &builder
                .maybe_reader_schema(reader)
                .build()?
                .read_value(bytes)?,
        )
    }
}

impl Avro {
    async fn writer(&self, id: u32) -> Result<Arc<Writer>, Unusable> {
        let load = async {
            let (found, mut referenced) = (self.registry.schema(id, "").await?, Vec::new());
            self.collect(&found.references, &mut referenced).await?;
            let texts = referenced
                .into_iter()
                .map(|(_, text)| self.aliases.apply(text));
            let parsed = AvroSchema::parse_str_with_list(&self.aliases.apply(found.schema), texts);
            let (schema, referenced) =
                parsed.map_err(|error| Unusable::Schema(format!("schema {id}: {error}")))?;
            Ok(Writer { schema, referenced })
        };
        self.writers.get(id, load).await
    }

    /// The registry admits no cycles.
    fn collect<'a>(
        &'a self,
        references: &'a [Reference],
        all: &'a mut Vec<(Reference, String)>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for reference in references {
                if all.iter().all(|(known, _)| known != reference) {
                    let found = self.registry.referenced(reference).await?;
                    self.collect(&found.references, all).await?;
                    all.push((reference.clone(), found.schema));
                }
            }
            Ok(())
        })
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Conversion<T> for Avro {
    fn encode<'a>(&'a self, topic: &'a str, value: &'a T) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let (id, mut bytes) = self.registry.frame(topic).await?;
            let writer = self.writer(id).await.map_err(Unusable::for_writing)?;
            writer.write(value, &mut bytes).map_err(unencodable)?;
            Ok(Some(bytes.into()))
        })
    }

    fn decode<'a>(&'a self, value: Option<&'a [u8]>) -> BoxFuture<'a, Result<T>> {
        Box::pin(async move {
            let (id, mut bytes) = unframe(present(value)?)?;
            let writer = self.writer(id).await.map_err(Unusable::for_reading)?;
            let decoded = writer
                .read(self.reader.as_ref(), &mut bytes)
                .map_err(undecodable)?;
            match bytes.len() {
                0 => Ok(decoded),
                left => Err(undecodable(format!(
                    "{left} bytes follow the datum of schema {id}"
                ))),
            }
        })
    }
}
