//! The state and the REST API of the schema registry, without I/O.
//!
//! [`State`] is the result of replaying the registry's topic, which has the record format of
//! Confluent's `_schemas`. [`handle`] computes a request's response and the records that must be
//! appended first. It never changes the state; replaying those records does.
#![forbid(unsafe_code)]

mod access;
mod api;
mod compile;
mod definition;
mod error;
mod record;
mod request;
mod settings;
mod state;

pub use access::{Access, Right};
pub use api::{Outcome, handle};
pub use error::{Error, Result};
pub use record::Record;
pub use request::Request;
pub use state::{State, Summary};
