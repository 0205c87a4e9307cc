//! Prints options in a fixed order, and removes custom ones.

use prost::Message;
use prost_reflect::{DynamicMessage, Kind, Value};

/// The number of the options in `confluent/meta.proto`, which carry the tags for encryption.
const CONFLUENT_META: u32 = 1088;

/// Removes the custom options other than Confluent's from a descriptor that was decoded without their
/// declarations. Returns whether it had any.
pub(super) fn remove_unknown(declaration: &mut DynamicMessage) -> bool {
    let (mut has_removed, mut kept) = (false, Vec::new());
    for field in declaration.take_unknown_fields() {
        match field.number() {
            CONFLUENT_META => field.encode(&mut kept),
            _ => has_removed = true,
        }
    }
    // These bytes have just been encoded.
    let _ = declaration.merge(&kept[..]);
    for (_, value) in declaration.fields_mut() {
        let children = match value {
            Value::List(items) => items,
            child => std::slice::from_mut(child),
        };
        for child in children.iter_mut().filter_map(Value::as_message_mut) {
            has_removed |= remove_unknown(child);
        }
    }
    has_removed
}

/// Each option as `name = value`.
pub(super) fn assignments(options: &DynamicMessage) -> Vec<String> {
    members(options, ["(", ")"], " = ")
}

fn members(message: &DynamicMessage, [open, close]: [&str; 2], separator: &str) -> Vec<String> {
    let fields = message
        .fields()
        .map(|(field, value)| (field.name().to_owned(), field.kind(), value));
    let extensions = message.extensions().map(|(field, value)| {
        (
            format!("{open}{}{close}", field.full_name()),
            field.kind(),
            value,
        )
    });
    let mut all = Vec::new();
    for (name, kind, value) in fields.chain(extensions) {
        all.extend(
            literals(value, &kind)
                .iter()
                .map(|literal| format!("{name}{separator}{literal}")),
        );
    }
    all
}

/// One literal for each occurrence of a field.
fn literals(value: &Value, kind: &Kind) -> Vec<String> {
    vec![match value {
        Value::List(items) => return items.iter().flat_map(|item| literals(item, kind)).collect(),
        Value::Map(entries) => {
            let kind = kind
                .as_message()
                .map_or(Kind::String, |entry| entry.map_entry_value_field().kind());
            let text = |value: &Value| literals(value, &kind).concat();
            let mut all = Vec::from_iter(entries.iter().map(|(key, value)| {
                format!(
                    "{{ key: {}, value: {} }}",
                    text(&key.clone().into()),
                    text(value)
                )
            }));
            all.sort();
            return all;
        }
        Value::Message(message) => {
            format!("{{ {} }}", members(message, ["[", "]"], ": ").join(", "))
        }
        Value::EnumNumber(number) => {
            let known = kind.as_enum().and_then(|values| values.get_value(*number));
            known.map_or_else(|| number.to_string(), |value| value.name().to_owned())
        }
        Value::String(text) => quoted(text),
        Value::Bytes(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::F32(number) => format!("{number:?}").to_lowercase(),
        Value::F64(number) => format!("{number:?}").to_lowercase(),
        Value::Bool(_) | Value::I32(_) | Value::I64(_) | Value::U32(_) | Value::U64(_) => {
            value.to_string()
        }
    }]
}

pub(super) fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for char in text.chars() {
        match char {
            '"' | '\\' | '\n' => out.extend(char.escape_default()),
            _ if char.is_ascii_control() => out += &format!("\\{:03o}", u32::from(char)),
            _ => out.push(char),
        }
    }
    out + "\""
}
