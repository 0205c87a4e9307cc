//! Prints a file descriptor as a .proto file.
//!
//! **Invariant.** Messages keep their order, because payloads identify them by position.

use std::collections::{HashMap, HashSet};

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind,
    MessageDescriptor, ServiceDescriptor, Syntax,
};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use super::indexes::{PLACEHOLDER_SUFFIX, Uncounted};
use super::options::{assignments, quoted};

/// How the text preserves the indexes of nested messages.
#[derive(Clone, Copy)]
pub(super) enum Layout<'a> {
    /// For a reader that counts maps. It needs placeholders only between nested messages.
    Stored(&'a Uncounted),
    /// For any reader.
    Served(&'a Uncounted),
    /// Like `Served`, without saying which map a placeholder stands for.
    Compared(&'a Uncounted),
}

struct Printer<'a> {
    /// The type name of each field as it was written, by the field's full name.
    written: HashMap<String, &'a str>,
    is_sorted: bool,
    is_proto2: bool,
    layout: Layout<'a>,
}

/// Type names are qualified, unless they are taken from `written`.
pub(super) fn file(
    file: &FileDescriptor,
    written: Option<&FileDescriptorProto>,
    is_sorted: bool,
    layout: Layout<'_>,
) -> String {
    let mut printer = Printer {
        written: HashMap::new(),
        is_sorted,
        layout,
        is_proto2: file.syntax() == Syntax::Proto2,
    };
    if let Some(written) = written {
        printer.note_names(written.package(), &written.message_type);
    }
    let mut head = format!(
        "syntax = \"proto{}\";\n",
        if printer.is_proto2 { 2 } else { 3 }
    );
    if !file.package_name().is_empty() {
        head += &format!("package {};\n", file.package_name());
    }
    let proto = file.file_descriptor_proto();
    let public: HashSet<_> = proto.public_dependency.iter().collect();
    let mut imports = Vec::from_iter((0..).zip(&proto.dependency).map(|(index, path)| {
        format!(
            "import {}{};\n",
            if public.contains(&index) {
                "public "
            } else {
                ""
            },
            quoted(path)
        )
    }));
    if is_sorted {
        imports.sort();
    }
    let is_declared = declared(
        file.extensions()
            .map(|field| (field.is_group(), field.kind())),
    );
    let types = (file.messages().filter(is_declared))
        .map(|message| printer.message(&message))
        .chain(file.enums().map(|values| printer.enumeration(&values)))
        .collect();
    let extensions = file
        .extensions()
        .map(|field| printer.extension(&field))
        .collect();
    paragraphs([
        head,
        imports.concat(),
        statements(&file.options()),
        types,
        extensions,
        file.services().map(|one| service(&one)).collect(),
    ])
}

/// Rejects the messages that maps and groups declare. `fields` says which types are groups.
fn declared(fields: impl Iterator<Item = (bool, Kind)>) -> impl Fn(&MessageDescriptor) -> bool {
    let groups: HashSet<_> = fields
        .filter(|(is_group, _)| *is_group)
        .filter_map(|(_, kind)| Some(kind.as_message()?.full_name().to_owned()))
        .collect();
    move |message| !message.is_map_entry() && !groups.contains(message.full_name())
}

fn paragraphs(all: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(all.into_iter().filter(|text| !text.is_empty())).join("\n")
}

fn block(head: &str, body: &str) -> String {
    if body.is_empty() {
        return format!("{head} {{}}\n");
    }
    let lines = body
        .lines()
        .flat_map(|line| [if line.is_empty() { "" } else { "  " }, line, "\n"]);
    format!("{head} {{\n{}}}\n", String::from_iter(lines))
}

fn statements(options: &DynamicMessage) -> String {
    assignments(options)
        .iter()
        .map(|option| format!("option {option};\n"))
        .collect()
}

fn bracketed(options: &[String]) -> String {
    if options.is_empty() {
        String::new()
    } else {
        format!(" [{}]", options.join(", "))
    }
}

fn range(keyword: &str, first: i64, last: i64) -> String {
    if first == last {
        format!("{keyword} {first};\n")
    } else {
        format!("{keyword} {first} to {last};\n")
    }
}

fn reserved_name(name: &str) -> String {
    format!("reserved {};\n", quoted(name))
}

/// The JSON name of a field that has no such option.
fn camel_case(name: &str) -> String {
    let previous = std::iter::once(' ').chain(name.chars());
    let letters = previous.zip(name.chars()).filter(|(_, char)| *char != '_');
    letters
        .map(|(previous, char)| {
            if previous == '_' {
                char.to_ascii_uppercase()
            } else {
                char
            }
        })
        .collect()
}

fn service(service: &ServiceDescriptor) -> String {
    let methods = service.methods().map(|method| {
        let side = |is_stream, of: MessageDescriptor| {
            format!(
                "({}.{})",
                if is_stream { "stream " } else { "" },
                of.full_name()
            )
        };
        let head = format!(
            "rpc {} {} returns {}",
            method.name(),
            side(method.is_client_streaming(), method.input()),
            side(method.is_server_streaming(), method.output())
        );
        block(&head, &statements(&method.options()))
    });
    block(
        &format!("service {}", service.name()),
        &paragraphs([statements(&service.options()), methods.collect()]),
    )
}

impl<'a> Printer<'a> {
    fn note_names(&mut self, scope: &str, messages: &'a [DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            let name = name.trim_start_matches('.');
            self.written
                .extend(message.field.iter().filter_map(|field| {
                    Some((
                        format!("{name}.{}", field.name()),
                        field.type_name.as_deref()?,
                    ))
                }));
            self.note_names(name, &message.nested_type);
        }
    }

    fn message(&self, message: &MessageDescriptor) -> String {
        block(&format!("message {}", message.name()), &self.body(message))
    }

    /// The nested types, and whether they must precede the fields to keep their indexes.
    fn nested(&self, parent: &MessageDescriptor) -> (String, bool) {
        let fields = parent
            .fields()
            .map(|field| (field.is_group(), field.kind()));
        let extensions = parent
            .child_extensions()
            .map(|field| (field.is_group(), field.kind()));
        let is_declared = declared(fields.chain(extensions));
        let (Layout::Stored(uncounted) | Layout::Served(uncounted) | Layout::Compared(uncounted)) =
            self.layout;
        let mut children = Vec::from_iter(uncounted.indexed(parent));
        children.truncate(
            children
                .iter()
                .rposition(&is_declared)
                .map_or(0, |last| last + 1),
        );
        let implicit = parent
            .child_messages()
            .filter(|child| !is_declared(child))
            .count();
        let leading = children
            .iter()
            .take_while(|child| !is_declared(child))
            .count();
        let precedes_fields = !children.is_empty()
            && match self.layout {
                Layout::Stored(_) => leading < implicit,
                Layout::Served(_) | Layout::Compared(_) => implicit > 0,
            };
        let messages = children.iter().map(|child| match is_declared(child) {
            true => self.message(child),
            false if matches!(self.layout, Layout::Compared(_)) => {
                format!("{PLACEHOLDER_SUFFIX}\n")
            }
            false if precedes_fields => {
                block(&format!("message {}{PLACEHOLDER_SUFFIX}", child.name()), "")
            }
            false => String::new(),
        });
        let enums = parent.child_enums().map(|values| self.enumeration(&values));
        (messages.chain(enums).collect(), precedes_fields)
    }

    fn body(&self, message: &MessageDescriptor) -> String {
        let mut fields = Vec::from_iter(message.fields());
        fields.sort_by_key(|field| {
            if self.is_sorted {
                Some(field.number() as i32)
            } else {
                field.path().last().copied()
            }
        });
        let mut plain = String::new();
        let mut in_oneofs = HashMap::<i32, String>::new();
        for field in &fields {
            let proto = field.field_descriptor_proto();
            let oneof = proto.oneof_index.filter(|_| !proto.proto3_optional());
            *oneof.map_or(&mut plain, |index| in_oneofs.entry(index).or_default()) +=
                &self.member(field);
        }
        let mut oneofs =
            Vec::from_iter((0..).zip(message.oneofs()).filter_map(|(index, oneof)| {
                Some(block(
                    &format!("oneof {}", oneof.name()),
                    &paragraphs([statements(&oneof.options()), in_oneofs.remove(&index)?]),
                ))
            }));
        let numbers = |keyword| {
            move |all: std::ops::Range<u32>| {
                range(keyword, all.start.into(), i64::from(all.end) - 1)
            }
        };
        let mut reserved = Vec::from_iter(
            message
                .reserved_ranges()
                .map(numbers("reserved"))
                .chain(message.reserved_names().map(reserved_name)),
        );
        if self.is_sorted {
            oneofs.sort();
            reserved.sort();
        }
        let (mut nested, precedes_fields) = self.nested(message);
        paragraphs([
            reserved.concat(),
            statements(&message.options()),
            if precedes_fields {
                std::mem::take(&mut nested)
            } else {
                String::new()
            },
            plain,
            oneofs.concat(),
            message
                .extension_ranges()
                .map(numbers("extensions"))
                .collect(),
            nested,
            message
                .child_extensions()
                .map(|field| self.extension(&field))
                .collect(),
        ])
    }

    fn type_name(&self, field: &str, kind: &Kind) -> String {
        match (self.written.get(field), kind) {
            (Some(name), _) => (*name).to_owned(),
            (None, Kind::Message(message)) => format!(".{}", message.full_name()),
            (None, Kind::Enum(values)) => format!(".{}", values.full_name()),
            (None, scalar) => format!("{scalar:?}"),
        }
    }

    fn member(&self, field: &FieldDescriptor) -> String {
        self.field(
            field.full_name(),
            field.field_descriptor_proto(),
            &field.kind(),
            &field.options(),
        )
    }

    fn extension(&self, field: &ExtensionDescriptor) -> String {
        let text = self.field(
            field.full_name(),
            field.field_descriptor_proto(),
            &field.kind(),
            &field.options(),
        );
        block(
            &format!("extend .{}", field.containing_message().full_name()),
            &text,
        )
    }

    fn field(
        &self,
        full_name: &str,
        proto: &FieldDescriptorProto,
        kind: &Kind,
        options: &DynamicMessage,
    ) -> String {
        let (name, mut options) = (proto.name(), assignments(options));
        options.extend(proto.default_value.as_ref().map(|value| match kind {
            Kind::String => format!("default = {}", quoted(value)),
            Kind::Bytes => format!("default = \"{value}\""),
            _ => format!("default = {value}"),
        }));
        let json_name = proto
            .json_name
            .as_ref()
            .filter(|json| **json != camel_case(name) && proto.extendee.is_none());
        options.extend(json_name.map(|json| format!("json_name = {}", quoted(json))));
        let tail = format!("= {}{}", proto.number(), bracketed(&options));
        let label = match proto.label() {
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional
                if proto.proto3_optional() || self.is_proto2 && proto.oneof_index.is_none() =>
            {
                "optional "
            }
            Label::Optional => "",
        };
        match kind {
            Kind::Message(entry) if entry.is_map_entry() => {
                let [key, value] = [entry.map_entry_key_field(), entry.map_entry_value_field()]
                    .map(|field| self.type_name(field.full_name(), &field.kind()));
                format!("map<{key}, {value}> {name} {tail};\n")
            }
            Kind::Message(group) if proto.r#type() == Type::Group && declares(full_name, group) => {
                block(
                    &format!("{label}group {} {tail}", group.name()),
                    &self.body(group),
                )
            }
            _ => format!(
                "{label}{} {name} {tail};\n",
                self.type_name(full_name, kind)
            ),
        }
    }

    fn enumeration(&self, of: &EnumDescriptor) -> String {
        let mut values = Vec::from_iter(of.values());
        values.sort_by_key(|value| value.path().last().copied());
        // The first value is the default.
        if let Some(others) = values.get_mut(1..).filter(|_| self.is_sorted) {
            others.sort_by_key(|value| value.number());
        }
        let numbers = of
            .reserved_ranges()
            .map(|all| range("reserved", (*all.start()).into(), (*all.end()).into()));
        let values = values.iter().map(|value| {
            format!(
                "{} = {}{};\n",
                value.name(),
                value.number(),
                bracketed(&assignments(&value.options()))
            )
        });
        let reserved = numbers
            .chain(of.reserved_names().map(reserved_name))
            .collect();
        block(
            &format!("enum {}", of.name()),
            &paragraphs([reserved, statements(&of.options()), values.collect()]),
        )
    }
}

/// Whether a group belongs to this field. In a forged descriptor, it could contain the field.
fn declares(field: &str, group: &MessageDescriptor) -> bool {
    group.full_name().strip_suffix(group.name()) == field.strip_suffix(&group.name().to_lowercase())
}
