//! Tests of real brokers on loopback ports, in one binary because they share most of their code.

#![allow(clippy::unwrap_used, reason = "tests")]

mod cluster;
mod e2e;
mod kafka;
