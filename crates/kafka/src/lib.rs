//! Encodes and decodes Kafka's wire protocol. Performs no I/O.
//!
//! - `wire`: value encodings and the macros that declare messages. `messages`: the schemas.
//! - `frame`: headers and length prefixes. `code`: error codes.
//! - `consumer`: subscriptions and assignments of the classic consumer protocol.
//!
//! **Invariants.** Every count and length is checked against the remaining input, and a decoded
//! message's memory is bounded ([`wire::PREALLOCATED_MAX`]). Records are decoded as slices of their
//! frame and sent as slices, without copying.
//!
//! Existing crates for Kafka's protocol copy record batches, and allocate for counts that a client
//! merely claims.
#![forbid(unsafe_code)]

pub mod code;
pub mod consumer;
pub mod frame;
pub mod messages;
pub mod wire;

pub use code::Code;
pub use frame::{Api, Head, Request};
pub use wire::{Error, Records};
