//! Tests of the batch format.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod golden;
mod hostile;
mod roundtrip;
