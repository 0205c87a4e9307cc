//! How a key or value names its schema, in the format of Confluent's serializers.

use crate::error::{Result, fail};

const WITH_ID: u8 = 0;
const WITH_GUID: u8 = 1;

/// The key or the value of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The key.
    Key,
    /// The value.
    Value,
}

impl Part {
    /// The suffix of a topic's subject.
    pub fn name(self) -> &'static str {
        match self {
            Part::Key => "key",
            Part::Value => "value",
        }
    }

    /// The record header that may name the schema.
    pub fn header(self) -> &'static str {
        match self {
            Part::Key => "__key_schema_id",
            Part::Value => "__value_schema_id",
        }
    }
}

/// The name of a schema in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SchemaId {
    /// The number that the registry has assigned.
    Id(i32),
    /// A hash of the schema.
    Guid(u128),
}

impl std::fmt::Display for SchemaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SchemaId::Id(id) => write!(f, "{id}"),
            SchemaId::Guid(guid) => {
                let hex = format!("{guid:032x}");
                f.write_str(
                    &[0..8, 8..12, 12..16, 16..20, 20..32]
                        .map(|part| &hex[part])
                        .join("-"),
                )
            }
        }
    }
}

/// A key or value whose schema ID has been read.
#[derive(Clone, Copy, Debug)]
pub struct Envelope<'a> {
    /// The writer's schema.
    pub id: SchemaId,
    /// What follows the ID. For Protobuf, it starts with the message indexes.
    pub(crate) rest: &'a [u8],
    /// The whole key or value, if the ID was in a header.
    pub(crate) separate: Option<&'a [u8]>,
}

impl<'a> Envelope<'a> {
    /// Reads the ID from the value of [`Part::header`], or else from the start of `data`.
    ///
    /// # Errors
    /// There is no ID.
    pub fn open(data: &'a [u8], header: Option<&'a [u8]>) -> Result<Envelope<'a>> {
        let found = match header.unwrap_or(data).split_first() {
            Some((&WITH_ID, rest)) => (rest.split_first_chunk())
                .map(|(id, rest)| (SchemaId::Id(i32::from_be_bytes(*id)), rest)),
            Some((&WITH_GUID, rest)) if header.is_some() => (rest.split_first_chunk())
                .map(|(id, rest)| (SchemaId::Guid(u128::from_be_bytes(*id)), rest)),
            _ => None,
        };
        match found {
            Some((id, rest)) => Ok(Envelope {
                id,
                rest,
                separate: header.and(Some(data)),
            }),
            None if header.is_some() => fail!("the header with its schema ID is malformed"),
            None => fail!("it does not start with a zero byte and a schema ID"),
        }
    }

    /// The payload of a format without message indexes.
    pub(crate) fn payload(&self) -> &'a [u8] {
        self.separate.unwrap_or(self.rest)
    }
}

pub(crate) fn prefix(id: i32) -> Vec<u8> {
    [&[WITH_ID][..], &id.to_be_bytes()].concat()
}

/// Reads a zigzag integer, the encoding of Avro's numbers and of Protobuf's message indexes.
#[inline]
pub(crate) fn read_zigzag(input: &mut &[u8]) -> Result<i64> {
    match prost::encoding::decode_varint(input) {
        Ok(raw) => Ok((raw >> 1) as i64 ^ -((raw & 1) as i64)),
        Err(_) => fail!("a number is truncated or too long"),
    }
}

pub(crate) fn write_zigzag(number: i64, out: &mut Vec<u8>) {
    prost::encoding::encode_varint(((number << 1) ^ (number >> 63)) as u64, out);
}

#[inline]
pub(crate) fn take<'a>(input: &mut &'a [u8], len: i64) -> Result<&'a [u8]> {
    match usize::try_from(len)
        .ok()
        .and_then(|len| input.split_off(..len))
    {
        Some(taken) => Ok(taken),
        None => fail!("expected {len} bytes, but {} remain", input.len()),
    }
}

#[inline]
pub(crate) fn utf8(bytes: &[u8]) -> Result<&str> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text),
        Err(_) => fail!("the text is not UTF-8"),
    }
}
