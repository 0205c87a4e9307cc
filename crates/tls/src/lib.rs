//! TLS for brokers and clients, and how they dial.
//!
//! - `files`: certificates and keys, as they lie on disk. `broker`: one broker's certificate, for those who call it and for its own calls.
//!   `client`: whom a client trusts, and as whom it comes. `incoming`: a connection that is plain or not, as its first byte says. `outgoing`:
//!   one that was dialed. `dial`: by which of a name's addresses. `visitors`: certificates that are shown by HTTP.
//!
//! **Invariants.** A name is checked whenever a certificate is. A key that everybody on the host may read is refused.
#![forbid(unsafe_code)]

mod broker;
mod client;
mod dial;
mod files;
mod incoming;
mod outgoing;
mod visitors;

use std::path::PathBuf;

pub use broker::{BrokerFiles, BrokerTls, ClientsShow, Purpose};
pub use client::{ClientTls, TLS_FAILED, TLS_ONLY};
pub use dial::{dial, dial_prepared, is_this_host, resolve};
pub use incoming::{Incoming, Shown, Takes, asks_for_tls};
pub use outgoing::Outgoing;

/// What encrypts, signs and hashes.
#[allow(
    deprecated,
    reason = "ring builds with a C compiler in seconds; post-quantum key exchange would require aws-lc"
)]
fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    std::sync::Arc::new(rustls::crypto::ring::default_provider())
}

/// Why there is no TLS.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file can't be read.
    #[error("{}: {source}", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// A file holds something else.
    #[error("{}: {why}", file.display())]
    Invalid {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Certificate, key and CA do not go together, or the system has no CAs.
    #[error("{0}")]
    Unusable(String),
}
