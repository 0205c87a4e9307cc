//! Tests jobs against a broker that runs as a separate process.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod examples;
mod harness;
mod workers;
