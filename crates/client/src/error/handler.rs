//! The error that an application's handler returns.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use super::{BoxError, describe};

/// The failure of a handler of [`Client::process`](crate::Client::process). Any error converts to it, and
/// is then retried. Two are equal if their messages are.
#[derive(Clone, Debug)]
pub struct HandlerError {
    error: Arc<dyn std::error::Error + Send + Sync>,
    kind: Kind,
}

/// What the handler blames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Unknown,
    Permanent,
    Unavailable,
}

// The error is never modified, and `Error` has these traits.
impl std::panic::RefUnwindSafe for HandlerError {}
impl std::panic::UnwindSafe for HandlerError {}

impl HandlerError {
    /// A failure that a retry cannot correct, such as a malformed record. The attempt is the last.
    pub fn permanent(error: impl Into<BoxError>) -> HandlerError {
        HandlerError {
            error: error.into().into(),
            kind: Kind::Permanent,
        }
    }

    /// A failure of a dependency. The attempt never counts against the record, even if other records succeed.
    pub fn unavailable(error: impl Into<BoxError>) -> HandlerError {
        HandlerError {
            error: error.into().into(),
            kind: Kind::Unavailable,
        }
    }

    /// Whether the error was created by [`permanent`](Self::permanent).
    pub fn is_permanent(&self) -> bool {
        self.kind == Kind::Permanent
    }

    /// Whether the error was created by [`unavailable`](Self::unavailable).
    pub fn is_unavailable(&self) -> bool {
        self.kind == Kind::Unavailable
    }

    /// Converts a handler's error. One that `anyhow::bail!` has wrapped keeps its meaning.
    pub(crate) fn of(error: impl Into<HandlerError> + 'static) -> HandlerError {
        let wrapper = (&error as &dyn Any).downcast_ref::<anyhow::Error>();
        let kind = wrapper
            .and_then(anyhow::Error::downcast_ref::<HandlerError>)
            .map(|inner| inner.kind);
        let converted = error.into();
        HandlerError {
            kind: kind.unwrap_or(converted.kind),
            ..converted
        }
    }

    /// The application's error.
    pub fn get_ref(&self) -> &(dyn std::error::Error + Send + Sync + 'static) {
        &*self.error
    }
}

impl<E: Into<BoxError>> From<E> for HandlerError {
    fn from(error: E) -> HandlerError {
        HandlerError {
            error: error.into().into(),
            kind: Kind::Unknown,
        }
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(&*self.error))
    }
}

impl PartialEq for HandlerError {
    fn eq(&self, other: &HandlerError) -> bool {
        self.to_string() == other.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anyhow_keeps_the_meaning_of_an_error() {
        let wrapped = anyhow::anyhow!(HandlerError::permanent("malformed")).context("parsing");
        let error = HandlerError::of(wrapped);
        assert!(error.is_permanent());
        assert_eq!(error.to_string(), "parsing: malformed");
        assert!(!HandlerError::of(anyhow::anyhow!("refused")).is_permanent());
    }
}
