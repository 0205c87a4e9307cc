//! The error of this crate.

/// Why a schema or payload is invalid, as a phrase for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

/// The result of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

macro_rules! fail {
    ($($message:tt)*) => { return Err($crate::error::Error(format!($($message)*))) };
}
pub(crate) use fail;

/// A longer message gets no further locations.
const MESSAGE_BYTES_MAX: usize = 300;
const EXCERPT_CHARS_MAX: usize = 100;

impl Error {
    /// From a library's error, which may quote its input.
    pub(crate) fn of(cause: impl std::fmt::Display) -> Error {
        Error(shorten(&cause.to_string(), MESSAGE_BYTES_MAX))
    }

    /// Prepends a step to the error's location, as in `/items/0/price: …`.
    pub(crate) fn at(self, step: &str) -> Error {
        match self.0.starts_with('/') {
            _ if self.0.len() > MESSAGE_BYTES_MAX => self,
            true => Error(format!("/{}{self}", excerpt(step))),
            false => Error(format!("/{}: {self}", excerpt(step))),
        }
    }
}

/// The beginning of a user's text, for a message.
pub fn excerpt(text: &str) -> String {
    shorten(text, EXCERPT_CHARS_MAX)
}

fn shorten(text: &str, chars_max: usize) -> String {
    let mut chars = text
        .chars()
        .map(|char| if char.is_control() { ' ' } else { char });
    let mut shown: String = chars.by_ref().take(chars_max).collect();
    shown.extend(chars.next().map(|_| '…'));
    shown
}
