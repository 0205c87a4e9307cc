//! Kafka's protocol, byte by byte: what other people's clients rely on and what they get wrong. `tests/kafka` runs those clients.

mod access;
mod admin;
mod bad_input;
mod client;
mod cluster;
mod coordinator_logs;
mod fetch;
mod groups;
mod offsets;
mod records;
mod transactions;

pub(crate) use client::Client;
