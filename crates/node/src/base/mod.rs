//! What every other layer uses. Nothing here knows partitions or other brokers.

pub(crate) mod activity;
pub(crate) mod addresses;
pub(crate) mod api_errors;
pub(crate) mod backoff;
pub(crate) mod clock;
pub mod config;
pub(crate) mod connected;
pub(crate) mod connection_login;
pub(crate) mod error;
pub(crate) mod events;
mod eviction;
pub(crate) mod lifecycle;
pub(crate) mod listen;
pub(crate) mod log_limiter;
pub(crate) mod metrics;
pub(crate) mod password_login;
pub(crate) mod supervisor;
pub(crate) mod tasks;
pub mod version;
pub(crate) mod warnings;
