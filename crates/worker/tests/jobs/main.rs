//! Jobs against a broker that is a process of its own.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod examples;
mod harness;
mod workers;
