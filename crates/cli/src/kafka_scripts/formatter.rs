//! Prints records as the console consumer's default formatter does.

use bytes::{Buf, Bytes};
use timberline_record::Record;

use super::UNSUPPORTED;
use super::properties::Properties;
use crate::failure::Failure;

#[derive(Clone, Copy, PartialEq)]
enum Field {
    Timestamp,
    Partition,
    Offset,
    Headers,
    Key,
    Value,
}

const FIELDS: [(&str, Field); 6] = [
    ("print.timestamp", Field::Timestamp),
    ("print.partition", Field::Partition),
    ("print.offset", Field::Offset),
    ("print.headers", Field::Headers),
    ("print.key", Field::Key),
    ("print.value", Field::Value),
];

pub(super) struct Formatter {
    fields: Vec<Field>,
    separator: String,
    header_separator: String,
    line_end: String,
    null: String,
    key_width: Option<usize>,
    value_width: Option<usize>,
}

/// The size of a deserializer's integers, or `None` for text.
fn integer_width(class: Option<String>) -> Result<Option<usize>, Failure> {
    let Some(class) = class else { return Ok(None) };
    match class.strip_prefix("org.apache.kafka.common.serialization.") {
        Some("StringDeserializer") => Ok(None),
        Some("ShortDeserializer") => Ok(Some(2)),
        Some("IntegerDeserializer") => Ok(Some(4)),
        Some("LongDeserializer") => Ok(Some(8)),
        _ => Err(Failure::failed(format!("{class} is not supported")).next(UNSUPPORTED)),
    }
}

impl Formatter {
    pub(super) fn of(mut properties: Properties) -> Result<Formatter, Failure> {
        let fields = FIELDS
            .into_iter()
            .filter(|(key, field)| properties.flag(key, *field == Field::Value));
        let formatter = Formatter {
            fields: fields.map(|(_, field)| field).collect(),
            separator: properties.text("key.separator", "\t"),
            header_separator: properties.text("headers.separator", ","),
            line_end: properties.text("line.separator", "\n"),
            null: properties.text("null.literal", "null"),
            key_width: integer_width(properties.take("key.deserializer"))?,
            value_width: integer_width(properties.take("value.deserializer"))?,
        };
        properties.finish().map(|()| formatter)
    }

    pub(super) fn line(&self, partition: i32, record: &Record) -> Result<Vec<u8>, Failure> {
        let or_null =
            |bytes: &Option<Bytes>| bytes.as_deref().unwrap_or(self.null.as_bytes()).to_vec();
        let decode = |bytes: &Option<Bytes>, width: Option<usize>| match bytes.as_deref().zip(width)
        {
            None => Ok(or_null(bytes)),
            Some((mut bytes, width)) if bytes.len() == width => {
                Ok(bytes.get_int(width).to_string().into_bytes())
            }
            Some((_, width)) => Err(Failure::failed(format!(
                "offset {} of partition {partition} has no integer of {width} bytes",
                record.offset
            ))),
        };
        let fields = self.fields.iter().map(|field| {
            Ok(match field {
                Field::Timestamp => format!("CreateTime:{}", record.timestamp).into(),
                Field::Partition => format!("Partition:{partition}").into(),
                Field::Offset => format!("Offset:{}", record.offset).into(),
                Field::Headers if record.headers.is_empty() => "NO_HEADERS".into(),
                Field::Headers => {
                    let pairs = record
                        .headers
                        .iter()
                        .map(|header| [header.key.to_vec(), or_null(&header.value)].join(&b':'));
                    Vec::from_iter(pairs).join(self.header_separator.as_bytes())
                }
                Field::Key => decode(&record.key, self.key_width)?,
                Field::Value => decode(&record.value, self.value_width)?,
            })
        });
        let mut line = fields
            .collect::<Result<Vec<Vec<u8>>, Failure>>()?
            .join(self.separator.as_bytes());
        line.extend(self.line_end.bytes());
        Ok(line)
    }
}
