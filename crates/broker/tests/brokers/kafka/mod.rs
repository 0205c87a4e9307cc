//! Wire-level tests of the Kafka protocol, including the quirks of third-party clients.
//! `tests/kafka` runs those clients.

mod access;
mod admin;
mod audit;
mod bad_input;
pub(crate) mod client;
mod cluster;
mod coordinator_logs;
mod fetch;
mod groups;
mod offsets;
mod records;
mod shares;
mod transactions;

pub(crate) use client::Client;
