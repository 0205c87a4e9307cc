//! The errors of the REST API, with Confluent's codes.

use serde_json::json;
use timberline_schema::excerpt;

pub(crate) const BAD_REQUEST: u32 = 400;
pub(crate) const FORBIDDEN: u32 = 40301;
pub(crate) const NO_ROUTE: u32 = 404;
pub(crate) const NO_SUBJECT: u32 = 40401;
pub(crate) const NO_VERSION: u32 = 40402;
pub(crate) const NO_SCHEMA: u32 = 40403;
pub(crate) const SUBJECT_SOFT_DELETED: u32 = 40404;
pub(crate) const SUBJECT_NOT_SOFT_DELETED: u32 = 40405;
pub(crate) const VERSION_SOFT_DELETED: u32 = 40406;
pub(crate) const VERSION_NOT_SOFT_DELETED: u32 = 40407;
pub(crate) const NO_CONFIG: u32 = 40408;
pub(crate) const NO_MODE: u32 = 40409;
pub(crate) const WRONG_METHOD: u32 = 405;
pub(crate) const INCOMPATIBLE: u32 = 409;
pub(crate) const UNPROCESSABLE: u32 = 422;
pub(crate) const INVALID_SCHEMA: u32 = 42201;
pub(crate) const INVALID_VERSION: u32 = 42202;
pub(crate) const INVALID_LEVEL: u32 = 42203;
pub(crate) const INVALID_MODE: u32 = 42204;
pub(crate) const NOT_PERMITTED: u32 = 42205;
pub(crate) const REFERENCED: u32 = 42206;
pub(crate) const INVALID_SUBJECT: u32 = 42208;
pub(crate) const TOO_LARGE: u32 = 42209;

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The HTTP status, optionally followed by two more digits.
    pub code: u32,
    /// A sentence for the user.
    pub message: String,
}

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

macro_rules! fail {
    ($code:ident, $($message:tt)*) => {
        return Err($crate::error::Error::new($crate::error::$code, format!($($message)*)))
    };
}
pub(crate) use fail;

impl Error {
    pub(crate) fn new(code: u32, message: impl Into<String>) -> Error {
        Error {
            code,
            message: message.into(),
        }
    }

    /// The error for a caller who lacks a right.
    pub fn forbidden(message: String) -> Error {
        Error::new(FORBIDDEN, message)
    }

    /// The error for a change that the registry's role or mode prevents.
    pub fn not_permitted(message: String) -> Error {
        Error::new(NOT_PERMITTED, message)
    }

    pub(crate) fn no_subject(subject: &str) -> Error {
        Error::new(
            NO_SUBJECT,
            format!("Subject '{}' not found.", excerpt(subject)),
        )
    }

    pub(crate) fn no_schema() -> Error {
        Error::new(NO_SCHEMA, "Schema not found")
    }

    /// The HTTP status.
    pub fn status(&self) -> u32 {
        if self.code < 1000 {
            self.code
        } else {
            self.code / 100
        }
    }

    /// The response's JSON.
    pub fn body(&self) -> String {
        json!({"error_code": self.code, "message": self.message}).to_string()
    }
}

impl From<timberline_schema::Error> for Error {
    fn from(cause: timberline_schema::Error) -> Error {
        Error::new(INVALID_SCHEMA, format!("Invalid schema: {cause}"))
    }
}
