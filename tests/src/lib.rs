//! Harness shared by the product tests.
#![forbid(unsafe_code)]

pub mod compacted;
pub mod rng;
