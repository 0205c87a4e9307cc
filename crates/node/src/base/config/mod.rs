//! Loads the configuration from a TOML file, then the environment, then flags. Every error names
//! the key and where it was set.
//!
//! Keys are declared once, in `schema`. The reference (`docs/reference/configuration.md`), [`explain`] and
//! validation are derived from that declaration. The configuration is read only at startup.

mod derived;
mod load;
mod memory;
mod reference;
mod schema;
mod setting;
mod units;

pub use load::{ConfigError, Overrides, load, misspelt_variables};
pub use memory::{MEMORY_MIN, memory_limit};
pub use reference::{default_file, explain, reference_markdown, topic_keys};
pub use schema::{
    AccessSection, BackupSection, BrokerConfig, BrokerSection, CanarySection, ClusterSection,
    ConsoleSection, GroupsSection, KafkaSection, Key, LimitsSection, ListenSection, LogSection,
    LoggingSection, MetricsSection, ShutdownSection, StorageSection, TierSection, TlsSection, keys,
};
pub use setting::{
    AccessMode, AvroEncoding, CertificateNames, HostNames, HostPorts, LogFormat, Maybe,
    NamedAddresses, Setting, TierCredentials, TlsUse, UserNames,
};
pub use timberline_state::nearest;
pub use units::{ByteSize, Span};

#[cfg(test)]
mod tests;
