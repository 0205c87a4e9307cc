//! The JSON form of the API's messages, which the CLI, the console and the HTTP API share.
//!
//! [`of`] reads the `.proto` files' descriptors, so a new field appears without a change here.
//!
//! | Field | JSON |
//! |---|---|
//! | absent | null |
//! | a number of any width | a number |
//! | an enum value | its name in lower case without the prefix, such as `replication-factor` |
//! | bytes | a UUID for a topic's ID, and otherwise text with the other bytes escaped |
//! | `ItemError` | its message, and its reason in a further field `reason` |
//!
//! `exceptions` has the fields that scripts know by another name or in another form.
#![forbid(unsafe_code)]

mod exceptions;
mod summaries;

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage, Value as Field,
};
use serde_json::{Map, Value};
use timberline_proto::{DESCRIPTORS, TopicId};

pub use summaries::{cluster, queue};

/// A JSON object.
pub type Object = Map<String, Value>;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the descriptors are generated"));

/// Converts a message of the package `timberline.v1` to an object.
///
/// # Panics
/// The message is of another package.
pub fn of<M: Message>(message: &M) -> Value {
    Value::Object(decode(std::any::type_name::<M>(), &message.encode_to_vec()))
}

/// Converts messages to an array.
pub fn list<'a, M: Message + 'a>(messages: impl IntoIterator<Item = &'a M>) -> Value {
    messages.into_iter().map(of).collect()
}

/// An object for a message that is missing, with null in every field.
pub fn unknown<M: Message + Default>() -> Value {
    let names = decode(std::any::type_name::<M>(), &[]).into_iter();
    names.map(|(name, _)| (name, Value::Null)).collect()
}

/// The fields of both objects. Those of the second prevail.
pub fn merged(mut first: Value, second: Value) -> Value {
    if let (Value::Object(first), Value::Object(second)) = (&mut first, second) {
        first.extend(second);
    }
    first
}

/// A key as text. Bytes that are not UTF-8 are escaped.
pub fn key_text(key: &[u8]) -> String {
    let chunks = key.utf8_chunks();
    chunks
        .map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
        .collect()
}

fn decode(rust_type: &str, encoded: &[u8]) -> Object {
    let name = rust_type.rsplit("::").next().unwrap_or(rust_type);
    let descriptor = POOL.get_message_by_name(&format!("timberline.v1.{name}"));
    let descriptor = descriptor.expect("only the API's messages are converted");
    object(&DynamicMessage::decode(descriptor, encoded).expect("the message was just encoded"))
}

fn object(message: &DynamicMessage) -> Object {
    let (descriptor, mut object) = (message.descriptor(), Object::new());
    for field in descriptor.fields() {
        let is_absent = field.supports_presence() && !message.has_field(&field);
        let content = (!is_absent).then(|| message.get_field(&field));
        let converted = content.map_or(Value::Null, |content| value(&field, &content));
        if !field.is_list()
            && field
                .kind()
                .as_message()
                .is_some_and(|at| at.name() == "ItemError")
        {
            object.insert(field.name().to_owned(), converted["message"].clone());
            object.insert("reason".to_owned(), converted["reason"].clone());
            continue;
        }
        let is_none = converted == "" && exceptions::is_null_if_empty(field.name());
        let name = exceptions::name(descriptor.name(), field.name());
        object.insert(
            name.to_owned(),
            if is_none { Value::Null } else { converted },
        );
    }
    exceptions::reshape(descriptor.name(), &mut object);
    object
}

fn value(field: &FieldDescriptor, content: &Field) -> Value {
    match content {
        Field::Bool(content) => (*content).into(),
        Field::I32(content) => (*content).into(),
        Field::I64(content) => (*content).into(),
        Field::U32(content) => (*content).into(),
        Field::U64(content) => (*content).into(),
        Field::F32(content) => (*content).into(),
        Field::F64(content) => (*content).into(),
        Field::String(content) => content.as_str().into(),
        Field::Bytes(id) if field.name().ends_with("topic_id") => {
            TopicId::from_wire(id).map(|id| id.to_string()).into()
        }
        Field::Bytes(content) => key_text(content).into(),
        Field::EnumNumber(number) => enum_name(&field.kind(), *number).into(),
        Field::Message(message) => object(message).into(),
        Field::List(items) => items.iter().map(|item| value(field, item)).collect(),
        Field::Map(entries) => {
            let entries = entries.iter();
            let mut entries = Object::from_iter(
                entries.map(|(key, item)| (map_key(field, key), value(field, item))),
            );
            entries.sort_keys();
            entries.into()
        }
    }
}

fn map_key(field: &FieldDescriptor, key: &MapKey) -> String {
    match value(field, &key.clone().into()) {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// The name that the generated `as_str` returns.
fn enum_name(kind: &Kind, number: i32) -> String {
    let known = kind.as_enum().and_then(|values| {
        let words = values.name().matches(char::is_uppercase).count();
        let name = values.get_value(number)?.name().to_lowercase();
        Some(Vec::from_iter(name.split('_').skip(words)).join("-"))
    });
    let known = known.filter(|name| name != "unspecified");
    known.unwrap_or_else(|| "unknown".to_owned())
}

#[cfg(test)]
mod tests;
