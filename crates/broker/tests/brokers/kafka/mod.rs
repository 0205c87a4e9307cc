//! Wire-level tests of the Kafka protocol, including the quirks of third-party clients.
//! `tests/kafka` runs those clients.

mod access;
mod admin;
mod audit;
mod bad_input;
mod cluster;
mod coordinator_logs;
mod fetch;
mod groups;
mod offsets;
mod records;
mod shares;
mod transactions;

pub(crate) use timberline_test_cluster::kafka::{self as client, Client};
