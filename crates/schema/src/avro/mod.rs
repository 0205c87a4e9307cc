//! Apache Avro. Named types are stored once and referred to by index, because they can be recursive.

mod compatibility;
mod java;
mod logical;
mod parse;
mod read;
mod write;

use serde_json::Value;

pub use self::java::java_identity;
use self::logical::Logical;

/// How JSON represents Avro's decimals and unions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AvroEncoding {
    /// As in Avro's specification: a decimal is a string of bytes, and a union names its type.
    Standard,
    /// As decoding prints them: a decimal is text, and a union need not name its type.
    Text,
    /// Like `Text`, but rejects a value that may be meant as `Standard`.
    Unknown,
}

pub(crate) struct Avro {
    pub(crate) text: String,
    root: Type,
    named: Vec<Named>,
}

enum Type {
    Null,
    Boolean,
    Int(Logical),
    Long(Logical),
    Float,
    Double,
    Bytes(Logical),
    String,
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
    Named(usize),
}

struct Named {
    /// The full name. An alias may be relative to its namespace.
    name: String,
    aliases: Vec<String>,
    kind: Kind,
}

enum Kind {
    Record(Vec<Field>),
    Enum {
        symbols: Vec<String>,
        has_default: bool,
    },
    Fixed(usize, Logical),
}

struct Field {
    name: String,
    aliases: Vec<String>,
    of: Type,
    default: Option<Value>,
}

impl Avro {
    pub(crate) fn name(&self) -> &str {
        self.root.name(&self.named)
    }
}

impl Type {
    /// The name that identifies the type in a union.
    fn name<'a>(&self, named: &'a [Named]) -> &'a str {
        match self {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Int(_) => "int",
            Type::Long(_) => "long",
            Type::Float => "float",
            Type::Double => "double",
            Type::Bytes(_) => "bytes",
            Type::String => "string",
            Type::Array(_) => "array",
            Type::Map(_) => "map",
            Type::Union(_) => "union",
            Type::Named(index) => &named[*index].name,
        }
    }
}

/// Whether a union has at most one type besides null, so that JSON need not name the type.
fn is_optional(branches: &[Type]) -> bool {
    matches!(branches, [_] | [Type::Null, _] | [_, Type::Null])
}

/// Splits a full name into its namespace and its name.
fn split_name(full: &str) -> (&str, &str) {
    full.rsplit_once('.').unwrap_or(("", full))
}
