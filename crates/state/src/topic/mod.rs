//! Validation of topic names and configuration, independent of brokers and logs.

pub mod config;
pub mod delivery;
pub mod name;
pub mod schemas;
pub mod tiering;
