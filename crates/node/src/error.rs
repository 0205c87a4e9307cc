//! Why a broker does not start, or stops.

use std::net::SocketAddr;

/// Errors of a broker as a whole; what a client sees are `ApiError`s.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// A listener can't be opened.
    #[error("cannot listen on {address} ({key}): {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The configuration key that names it.
        key: &'static str,
        /// What the system says.
        source: std::io::Error,
    },
    /// The broker's certificate can't be used.
    #[error("TLS: {0}")]
    Tls(#[from] timberline_tls::Error),
    /// The data directory can't be opened or written.
    #[error(transparent)]
    Storage(#[from] timberline_storage::Error),
    /// The metadata log can't be read or understood. Nothing was changed.
    #[error("the metadata log: {0}")]
    Metadata(String),
    /// The data directory belongs to another broker.
    #[error(
        "the data directory belongs to broker {found}, this is broker {configured}: choose another --data-dir. Alternatively, only if broker {found} is not running elsewhere, start it with --broker-id {found}"
    )]
    WrongBroker {
        /// Who wrote it.
        found: i32,
        /// Who is starting.
        configured: i32,
    },
    /// The data directory is of a cluster that this broker was removed from.
    #[error(
        "broker {broker} was removed from the cluster that its data directory belongs to; it can rejoin with an empty directory"
    )]
    Removed {
        /// Who is starting.
        broker: i32,
    },
    /// What was asked for would do harm, or can't be done. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// A change that starting needs was refused.
    #[error("starting: {0}")]
    Start(String),
    /// The cluster refuses this broker, for a reason that waiting does not change.
    #[error("starting: {0}")]
    NotLetIn(Box<timberline_proto::error::ApiError>),
    /// A thread or a registry can't be made.
    #[error("{what}: {why}")]
    System {
        /// What was tried.
        what: &'static str,
        /// What came of it.
        why: String,
    },
}
