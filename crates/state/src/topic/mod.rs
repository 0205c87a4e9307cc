//! Validation of topic names and configuration, independent of brokers and logs.

pub mod config;
pub mod dead_letters;
pub mod defaults;
pub mod delivery;
pub mod name;
pub mod schemas;
pub mod tiering;
