//! TLS and TCP connection setup for brokers and clients.
//!
//! - `files`: PEM files. `broker`, `client`: TLS configurations. `peers`: who is a broker.
//! - `incoming`, `outgoing`: plaintext or TLS connections. `dial`: address selection.
//! - `optional_auth`: optional client certificates on the HTTP listener. `http`: a GET client.
//!
//! **Invariants.** Verifying a server's certificate always includes its name. World-readable keys
//! are rejected.
#![forbid(unsafe_code)]

mod broker;
mod client;
mod dial;
mod explain;
mod files;
#[cfg(feature = "http")]
pub mod http;
mod incoming;
mod optional_auth;
mod outgoing;
mod peers;

use std::path::PathBuf;

pub use crate::explain::{HandshakeError, TLS_ABSENT, TLS_FAILED, TLS_ONLY};
pub use broker::{BrokerFiles, BrokerTls, ClientAuth, Purpose};
pub use client::ClientTls;
pub use dial::{dial, dial_prepared, is_this_host, resolve};
pub use files::certified_hosts;
pub use incoming::{Accepts, Incoming, PeerCertificate, asks_for_tls};
pub use outgoing::Outgoing;

/// The cryptography provider.
fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    std::sync::Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// A TLS configuration error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file cannot be read.
    #[error("{}: {source}", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file has invalid contents.
    #[error("{}: {why}", file.display())]
    Invalid {
        /// The file.
        file: PathBuf,
        /// A description of the problem.
        why: String,
    },
    /// The certificate, key and CA do not match, or the system has no CA certificates.
    #[error("{0}")]
    Unusable(String),
}
