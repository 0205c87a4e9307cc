//! A real broker on loopback ports, driven with plain tonic clients.

pub(crate) mod support;

mod admin;
mod bad_input;
mod cluster;
pub(crate) mod console;
mod consume;
pub(crate) mod disk;
mod groups;
mod hanging;
mod lifecycle;
mod limits;
mod live;
mod many;
mod produce;
mod released;
mod transactions;
