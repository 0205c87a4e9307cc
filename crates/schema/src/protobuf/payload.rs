//! Checks Protobuf payloads, and converts them to and from JSON.

use std::io;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions, Syntax};
use serde_json::Value;

use super::Protobuf;
use super::maps::sort_maps;
use crate::envelope::{Envelope, read_zigzag, take, utf8, write_zigzag};
use crate::error::{Error, Result, excerpt, fail};
use crate::limits::{Budget, NESTING_MAX, check_output, descend};

impl Protobuf {
    /// Reads the message indexes. Returns the message and its bytes.
    pub(crate) fn open<'a>(&self, data: &Envelope<'a>) -> Result<(MessageDescriptor, &'a [u8])> {
        let mut rest = data.rest;
        let mut next = || read_zigzag(&mut rest).map(|index| index as usize);
        let unknown = || Error::of("the message indexes name no message of the schema");
        // No indexes stand for the first message.
        let count = next()?;
        let mut message = self
            .file
            .messages()
            .nth(if count == 0 { 0 } else { next()? })
            .ok_or_else(unknown)?;
        for _ in 1..count {
            let child = self.uncounted.resolve(&message, next()?);
            message = child.ok_or_else(unknown)?;
        }
        Ok((message, data.separate.unwrap_or(rest)))
    }

    pub(crate) fn validate(&self, data: &Envelope<'_>) -> Result<()> {
        let (message, payload) = self.open(data)?;
        check(&message, payload)
    }

    pub(crate) fn decode(&self, data: &Envelope<'_>) -> Result<String> {
        let (message, payload) = self.open(data)?;
        // This bounds the number of values that the library allocates.
        check(&message, payload)?;
        let decoded = DynamicMessage::decode(message, payload).map_err(Error::of)?;
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .skip_default_fields(false);
        let mut serializer =
            serde_json::Serializer::with_formatter(BoundedOutput(Vec::new()), BoundedNesting(0));
        decoded
            .serialize_with_options(&mut serializer, &options)
            .map_err(Error::of)?;
        String::from_utf8(serializer.into_inner().0).map_err(Error::of)
    }

    pub(crate) fn encode(&self, name: Option<&str>, json: Value, out: &mut Vec<u8>) -> Result<()> {
        let own = |name: &str| {
            self.file
                .parent_pool()
                .get_message_by_name(name)
                .filter(|message| message.parent_file() == self.file && !message.is_map_entry())
        };
        let message = match name {
            None => self.file.messages().next(),
            Some(name) => {
                own(name).or_else(|| own(&format!("{}.{name}", self.file.package_name())))
            }
        };
        let Some(message) = message else {
            fail!(
                "the schema has no message `{}`",
                excerpt(name.unwrap_or_default())
            );
        };
        let path = std::iter::successors(Some(message.clone()), MessageDescriptor::parent_message);
        let mut indexes = Vec::from_iter(path.filter_map(|step| {
            match step.parent_message() {
                Some(parent) => self
                    .uncounted
                    .indexed(&parent)
                    .position(|child| child == step),
                None => self.file.messages().position(|child| child == step),
            }
        }));
        if indexes != [0] {
            indexes.push(indexes.len());
        }
        indexes
            .iter()
            .rev()
            .for_each(|index| write_zigzag(*index as i64, out));
        let mut quoted = json.clone();
        if quote_inexact(&mut quoted) {
            DynamicMessage::deserialize(message.clone(), quoted).map_err(|error| {
                Error(format!(
                    "a large integer must be in range, without a fraction or exponent: {error}"
                ))
            })?;
        }
        let mut payload = DynamicMessage::deserialize(message.clone(), json)
            .map_err(Error::of)?
            .encode_to_vec();
        check(&message, &payload)?;
        sort_maps(&message, &mut payload)?;
        out.extend(payload);
        Ok(())
    }
}

/// Turns the numbers that an integer field would round into strings, which only floats accept.
fn quote_inexact(json: &mut Value) -> bool {
    let quote = |found: bool, child: &mut Value| found | quote_inexact(child);
    match json {
        Value::Array(items) => items.iter_mut().fold(false, quote),
        Value::Object(object) => object.values_mut().fold(false, quote),
        _ => {
            let inexact = 2f64.powi(53)..=2f64.powi(64);
            let number = json
                .as_f64()
                .filter(|number| json.is_f64() && inexact.contains(&number.abs()));
            if let Some(number) = number {
                *json = format!("{number:.1}").into();
            }
            number.is_some()
        }
    }
}

/// Unknown fields are errors, because a payload names the schema with which it was written.
fn check(message: &MessageDescriptor, mut payload: &[u8]) -> Result<()> {
    let mut budget = Budget::for_payload(payload);
    check_fields(message, &mut payload, None, &mut budget, 0)
}

/// Reads to the end of the input, or of the group with this number.
fn check_fields(
    message: &MessageDescriptor,
    input: &mut &[u8],
    group: Option<u32>,
    budget: &mut Budget,
    depth: usize,
) -> Result<()> {
    let depth = descend(depth, NESTING_MAX)?;
    let mut required = Vec::new();
    if message.parent_file().syntax() == Syntax::Proto2 {
        budget.spend(message.fields().len() / 8)?;
        required.extend(message.fields().filter(|field| field.is_required()));
    }
    while !input.is_empty() || group.is_some() {
        budget.spend(1 + required.len() / 8)?;
        let (number, wire) = decode_key(input).map_err(Error::of)?;
        if wire == WireType::EndGroup && group == Some(number) {
            break;
        }
        required.retain(|field| field.number() != number);
        let field = message.get_field(number);
        let extension = || {
            message
                .get_extension(number)
                .map(|field| (field.kind(), field.is_list(), field.is_group()))
        };
        let Some((kind, is_list, is_group)) = field
            .as_ref()
            .map(|field| (field.kind(), field.is_list(), field.is_group()))
            .or_else(extension)
        else {
            fail!("{} has no field {number}", message.full_name());
        };
        let checked = match (&kind, wire) {
            (Kind::Message(inner), WireType::StartGroup) if is_group => {
                check_fields(inner, input, Some(number), budget, depth)
            }
            _ if wire == kind.wire_type() && !is_group => check_value(&kind, input, budget, depth),
            (_, WireType::LengthDelimited) if is_list && !is_group => {
                delimited(input).and_then(|mut packed| {
                    while !packed.is_empty() {
                        budget.spend(1)?;
                        check_value(&kind, &mut packed, budget, depth)?;
                    }
                    Ok(())
                })
            }
            _ => Err(Error(format!("expected {kind:?}"))),
        };
        checked
            .map_err(|error| error.at(field.as_ref().map_or("extension", |field| field.name())))?;
    }
    match required.first() {
        Some(field) => fail!("the required field `{}` is missing", field.name()),
        None => Ok(()),
    }
}

fn delimited<'a>(input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = decode_varint(input).map_err(Error::of)?;
    take(input, len as i64)
}

fn check_value(kind: &Kind, input: &mut &[u8], budget: &mut Budget, depth: usize) -> Result<()> {
    match (kind, kind.wire_type()) {
        (Kind::Message(inner), _) => {
            check_fields(inner, &mut delimited(input)?, None, budget, depth)
        }
        (Kind::String, _) => utf8(delimited(input)?).map(drop),
        (Kind::Enum(closed), _) if closed.parent_file().syntax() == Syntax::Proto2 => {
            let number = decode_varint(input).map_err(Error::of)? as i32;
            match closed.get_value(number) {
                Some(_) => Ok(()),
                None => fail!("{} has no value {number}", closed.full_name()),
            }
        }
        (Kind::Bytes, _) => delimited(input).map(drop),
        (_, WireType::ThirtyTwoBit) => take(input, 4).map(drop),
        (_, WireType::SixtyFourBit) => take(input, 8).map(drop),
        _ => decode_varint(input).map(drop).map_err(Error::of),
    }
}

struct BoundedOutput(Vec<u8>);

impl io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_output(self.0.len() + bytes.len()).map_err(io::Error::other)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The content of a `google.protobuf.Any` is decoded only while it is printed.
struct BoundedNesting(usize);

impl serde_json::ser::Formatter for BoundedNesting {
    fn begin_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 = descend(self.0, NESTING_MAX).map_err(io::Error::other)?;
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(b"}")
    }
}
