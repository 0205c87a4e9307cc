//! Tiered storage errors.

use std::sync::Arc;

/// A tiered storage error.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store failed or did not respond. Nothing is known about the object; retry later.
    #[error("{0}")]
    Unavailable(String),
    /// The store responded, but the object is missing or does not have the expected content.
    #[error("{0}")]
    BadObject(Flaw),
    /// A root or page is missing or corrupt. The partition's leader rebuilds it.
    #[error("the manifest must be rebuilt: {0}")]
    BadManifest(Flaw),
    /// There is no such restore point, or it is not clear which one is meant.
    #[error("{0}")]
    NoPoint(String),
    /// The object that holds offsets `from..to` is missing or corrupt.
    #[error("offsets {from}..{to} are damaged in tiered storage: {what}")]
    Damaged {
        /// The first offset that cannot be served.
        from: i64,
        /// The first offset after the damage.
        to: i64,
        /// The check that failed.
        what: Flaw,
    },
    /// An error of the local log.
    #[error(transparent)]
    Local(Arc<timberline_storage::Error>),
}

/// What is wrong with an object.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{what}")]
#[non_exhaustive]
pub struct Flaw {
    /// The check that failed.
    pub what: String,
    /// Whether the object has other bytes than expected, which a listing does not show.
    pub is_corrupt: bool,
}

impl From<String> for Flaw {
    fn from(what: String) -> Flaw {
        Flaw {
            what,
            is_corrupt: false,
        }
    }
}

impl From<timberline_storage::Error> for Error {
    fn from(error: timberline_storage::Error) -> Error {
        Error::Local(Arc::new(error))
    }
}

impl Error {
    /// Attributes a bad object to the offsets that it holds.
    pub(crate) fn at_offsets(self, from: i64, to: i64) -> Error {
        match self {
            Error::BadObject(what) => Error::Damaged { from, to, what },
            other => other,
        }
    }

    /// The error for a task that has ended, which happens only during shutdown.
    pub(crate) fn stopping() -> Error {
        Error::Unavailable("the broker is stopping".into())
    }
}

/// A setting that prevents the store from being used.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {message}")]
#[non_exhaustive]
pub struct OpenError {
    /// The configuration key.
    pub key: &'static str,
    /// The problem. It never contains a credential.
    pub message: String,
}

pub(crate) fn invalid(key: &'static str, message: impl ToString) -> OpenError {
    let message = message.to_string();
    OpenError { key, message }
}

/// Results of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
