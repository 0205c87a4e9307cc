//! Prints records as the console consumer's default formatter does.

use bytes::Bytes;
use timberline_record::Record;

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
        };
        properties.finish().map(|()| formatter)
    }

    pub(super) fn line(&self, partition: i32, record: &Record) -> Vec<u8> {
        let or_null =
            |bytes: &Option<Bytes>| bytes.as_deref().unwrap_or(self.null.as_bytes()).to_vec();
        let fields = self.fields.iter().map(|field| match field {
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
            Field::Key => or_null(&record.key),
            Field::Value => or_null(&record.value),
        });
        let mut line = Vec::from_iter(fields).join(self.separator.as_bytes());
        line.extend(self.line_end.bytes());
        line
    }
}
