//! Loads the configuration from a TOML file, then the environment, then flags. Every error names
//! the key and where it was set.
//!
//! Keys are declared once, in `schema`. The reference (`docs/reference/configuration.md`), [`explain`] and
//! validation are derived from that declaration. The configuration is read only at startup.

mod derived;
mod ephemeral;
mod load;
mod memory;
mod reference;
mod schema;
mod setting;
mod units;

pub(crate) use derived::SHARED_KEYS;
pub use ephemeral::{EPHEMERAL_LISTENERS, ephemeral_settings};
pub use load::{ConfigError, Overrides, load, misspelt_variables};
pub use memory::{MEMORY_MIN, memory_limit};
pub use reference::{explain, topic_keys};
pub(crate) use schema::BackupSection;
pub use schema::{AccessSection, BrokerConfig, CanarySection, GroupsSection, keys};
pub use setting::{
    AccessMode, AvroEncoding, HostPorts, LogFormat, Maybe, Setting, TierCredentials, TlsUse,
    UserNames,
};
pub use timberline_state::nearest;
pub use units::{ByteSize, Span};

#[cfg(test)]
mod tests;
