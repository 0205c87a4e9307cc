//! Compares the packages, messages, field types and oneofs of two Protobuf schemas.

use std::collections::HashSet;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor};

use super::Protobuf;
use crate::error::{Error, Result};
use crate::limits::{Budget, PROBLEMS_MAX};

impl Protobuf {
    pub(crate) fn problems_reading(&self, writer: &Protobuf) -> Result<Vec<Error>> {
        let (read, written) = (self.file.package_name(), writer.file.package_name());
        if read != written {
            return Ok(vec![Error(format!(
                "the reader's package is `{read}`, but the writer's is `{written}`"
            ))]);
        }
        let (mut problems, mut seen, mut budget) = (Vec::new(), HashSet::new(), Budget::full());
        let mut pending = Vec::from_iter(writer.file.messages());
        while let Some(written) = pending.pop().filter(|_| problems.len() < PROBLEMS_MAX) {
            if !seen.insert(written.full_name().to_owned()) {
                continue;
            }
            let Some(read) = self
                .file
                .parent_pool()
                .get_message_by_name(written.full_name())
            else {
                problems.push(format!(
                    "the reader lacks the message {}",
                    written.full_name()
                ));
                continue;
            };
            budget.spend(1 + read.fields().len() + written.fields().len())?;
            pending.extend(
                written
                    .child_messages()
                    .filter(|child| !child.is_map_entry()),
            );
            problems.extend(
                missing_required(&read, &written, "writer")
                    .chain(missing_required(&written, &read, "reader")),
            );
            problems.extend(
                read.oneofs()
                    .filter_map(|oneof| merged_fields(&oneof, &written)),
            );
            let oneofs: HashSet<_> = read.oneofs().map(|oneof| oneof.name().to_owned()).collect();
            for field in written.fields() {
                let other = read.get_field(field.number());
                if let Some(oneof) = oneof_of(&field).filter(|name| oneofs.contains(name))
                    && other.as_ref().and_then(oneof_of).as_ref() != Some(&oneof)
                {
                    problems.push(format!(
                        "{} is not in the reader's oneof `{oneof}`",
                        field.full_name()
                    ));
                }
                problems.extend(other.and_then(|other| changed_type(&other, &field, &mut pending)));
            }
        }
        Ok(problems.into_iter().map(Error).collect())
    }
}

fn oneof_of(field: &FieldDescriptor) -> Option<String> {
    field
        .containing_oneof()
        .filter(|oneof| !oneof.is_synthetic())
        .map(|oneof| oneof.name().to_owned())
}

fn missing_required(
    of: &MessageDescriptor,
    other: &MessageDescriptor,
    side: &str,
) -> impl Iterator<Item = String> {
    let missing = of
        .fields()
        .filter(|field| field.is_required() && other.get_field(field.number()).is_none());
    missing.map(move |field| format!("the {side} lacks the required field {}", field.full_name()))
}

/// A reader keeps only one field of a oneof, so the writer must be unable to set two of them.
fn merged_fields(oneof: &OneofDescriptor, writer: &MessageDescriptor) -> Option<String> {
    let written = oneof
        .fields()
        .filter_map(|field| writer.get_field(field.number()));
    let independent: HashSet<_> = written
        .map(|field| oneof_of(&field).ok_or(field.number()))
        .collect();
    (independent.len() > 1).then(|| {
        format!(
            "the writer can set several fields of the reader's oneof {}",
            oneof.full_name()
        )
    })
}

/// The type that stands for all with the same encoding.
fn encoding(kind: Kind) -> Kind {
    match kind {
        Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Kind::Int64,
        Kind::Sint32 => Kind::Sint64,
        Kind::Sfixed32 => Kind::Fixed32,
        Kind::Sfixed64 => Kind::Fixed64,
        Kind::String => Kind::Bytes,
        other => other,
    }
}

/// Adds the writer's message type to `pending`, because an import may have changed.
fn changed_type(
    reader: &FieldDescriptor,
    writer: &FieldDescriptor,
    pending: &mut Vec<MessageDescriptor>,
) -> Option<String> {
    let is_in_map = reader.parent_message().is_map_entry();
    let is_readable = match (encoding(reader.kind()), encoding(writer.kind())) {
        (Kind::Message(read), Kind::Message(written))
            if reader.is_map() && writer.is_map() && !is_in_map =>
        {
            return read
                .fields()
                .zip(written.fields())
                .find_map(|(read, written)| changed_type(&read, &written, pending));
        }
        (Kind::Message(read), Kind::Message(written)) => {
            let is_same =
                read.full_name() == written.full_name() && reader.is_group() == writer.is_group();
            pending.extend(is_same.then_some(written));
            is_same
        }
        // Repeated numbers may be packed.
        (read, written) => {
            read == written && (read == Kind::Bytes || reader.is_list() == writer.is_list())
        }
    };
    let shown = |field: &FieldDescriptor| {
        let label = if field.is_list() {
            "repeated "
        } else if field.is_required() {
            "required "
        } else {
            ""
        };
        format!("{label}{:?}", field.kind())
    };
    let may_be_absent = reader.is_required() && !writer.is_required();
    (!is_readable || may_be_absent).then(|| {
        format!(
            "{}: the reader's {} cannot read the writer's {}",
            writer.full_name(),
            shown(reader),
            shown(writer)
        )
    })
}
