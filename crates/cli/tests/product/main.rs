//! The real binary, as users run it: processes, files, pipes, signals. What it prints is a contract.
//!
//! Every test has a broker of its own on free ports over a temporary directory, and every wait is bounded. Processes are
//! ended by their id.

#![allow(
    clippy::unwrap_used,
    reason = "a test that finds something missing is to fail there"
)]

mod access;
mod admin;
mod bad_input;
mod chaos;
mod clock;
mod cluster;
mod compaction;
mod consume;
mod debug;
mod deploy;
mod dev;
mod drills;
mod errors;
mod group;
mod harness;
mod kill;
mod last_resort;
mod leaderless;
mod mirror;
mod nearby;
mod produce;
mod server;
mod tls;
mod tour;
mod trio;
mod warnings;
