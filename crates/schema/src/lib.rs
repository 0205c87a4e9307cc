//! Avro, Protobuf and JSON Schema: parsing, compatibility, and conversion between payloads and JSON.
//!
//! Schemas and payloads are untrusted, so every operation has [`limits`]. This crate performs no
//! I/O: an import or `$ref` resolves only to a [`Dependency`] that the caller provides.
#![forbid(unsafe_code)]

mod avro;
mod envelope;
mod error;
mod json;
pub mod limits;
mod protobuf;
mod references;
mod rules;
mod schema;
mod source;

pub use avro::{AvroEncoding, java_identity};
pub use envelope::{Envelope, Part, SchemaId};
pub use error::{Error, Result, excerpt};
pub use references::{Reference, References};
pub use rules::check_write_rules;
pub use schema::Schema;
pub use source::{Dependency, Format};
