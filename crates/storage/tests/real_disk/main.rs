//! Tests on a real file system, with real threads.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod cold_reads;
mod read_only_root;
mod threads;
