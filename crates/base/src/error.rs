//! Errors that stop a broker or prevent it from starting.

use std::net::SocketAddr;

/// Broker-level errors. Clients receive `ApiError`s instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] timberline_config::ConfigError),
    /// A listener cannot be opened.
    #[error("cannot listen on {address} ({key}): {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The configuration key that sets the address.
        key: &'static str,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The broker's certificate cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] timberline_tls::Error),
    /// The data directory cannot be opened or written.
    #[error(transparent)]
    Storage(#[from] timberline_storage::Error),
    /// The metadata log cannot be read or decoded. Nothing was changed.
    #[error("the metadata log: {0}")]
    Metadata(String),
    /// The data directory belongs to another broker.
    #[error(
        "the data directory belongs to broker {found}, this is broker {configured}: choose another --data-dir. Alternatively, only if broker {found} is not running elsewhere, start it with --broker-id {found}"
    )]
    WrongBroker {
        /// The broker ID in the data directory.
        found: i32,
        /// The configured broker ID.
        configured: i32,
    },
    /// The data directory belongs to a cluster from which this broker was removed.
    #[error(
        "broker {broker} was removed from the cluster that its data directory belongs to; it can rejoin with an empty directory"
    )]
    Removed {
        /// The configured broker ID.
        broker: i32,
    },
    /// The operation is unsafe or impossible. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// A change required for startup was rejected.
    #[error("starting: {0}")]
    Start(String),
    /// The cluster rejected this broker with a permanent error.
    #[error("starting: {0}")]
    NotLetIn(Box<timberline_proto::error::ApiError>),
    /// A thread or a registry cannot be created.
    #[error("{what}: {why}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The cause.
        why: String,
    },
}
