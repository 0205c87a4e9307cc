//! Runs the examples as real processes against a real broker, and tests their guarantees with
//! `kill -9`.
//!
//! Each test has its own broker, ports and temporary directory. Every wait is bounded, and
//! processes are killed by PID.

#![allow(
    clippy::unwrap_used,
    reason = "a test that finds something missing is to fail there"
)]

mod guide;
mod harness;
mod orders;
mod output;
mod postgres;
mod sqlite;
mod windowed;
