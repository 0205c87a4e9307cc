//! Encoding and versioning of keyed state.

use std::ops::{Deref, DerefMut};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::BoxError;

/// The state of a key or window. It is decoded for each event and re-encoded if it changes.
pub trait State: Default + 'static {
    /// The encoding's name. Snapshots with a different name are rejected.
    const NAME: &'static str;

    /// The version stored with each value. Increase it when the encoding changes. Snapshots with a
    /// higher version are rejected.
    const VERSION: u8 = 1;

    /// Appends the value in the encoding of [`VERSION`](Self::VERSION); at most 64 MiB.
    ///
    /// # Errors
    /// Any error ends the worker with [`Error::State`](crate::Error::State).
    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Reads a value of this or any earlier version: a value keeps its version until it changes.
    ///
    /// # Errors
    /// Any error ends the worker with [`Error::State`](crate::Error::State).
    fn decode(version: u8, bytes: &[u8]) -> Result<Self, BoxError>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl State for $type {
            const NAME: &'static str = stringify!($type);

            fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
                bytes.extend_from_slice(&self.to_le_bytes());
                Ok(())
            }

            fn decode(_: u8, bytes: &[u8]) -> Result<Self, BoxError> {
                Ok(<$type>::from_le_bytes(bytes.try_into()?))
            }
        }
    )*};
}

numbers!(u64, i64, f64);

impl State for Vec<u8> {
    const NAME: &'static str = "bytes";

    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        bytes.extend_from_slice(self);
        Ok(())
    }

    fn decode(_: u8, bytes: &[u8]) -> Result<Self, BoxError> {
        Ok(bytes.to_vec())
    }
}

/// The depth at which serde_json stops reading.
const JSON_NESTING_MAX: usize = 128;

/// State in JSON. A new version of the job may add fields with `#[serde(default)]`. JSON has no NaN
/// and no infinity, and floats keep their last bit only with serde_json's feature
/// `float_roundtrip`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Json<T>(pub T);

impl<T: Default + Serialize + DeserializeOwned + 'static> State for Json<T> {
    const NAME: &'static str = "json";

    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        let start = bytes.len();
        serde_json::to_writer(&mut *bytes, &self.0)?;
        // A stored value that cannot be read would stop the worker after every restart.
        let text = std::str::from_utf8(&bytes[start..])?;
        let containers = text.bytes().filter(|byte| matches!(byte, b'[' | b'{'));
        if text.contains("null") || containers.count() >= JSON_NESTING_MAX {
            serde_json::from_str::<T>(text).map_err(|error| {
                format!("the state could not be read back, as with NaN or infinity: {error}")
            })?;
        }
        Ok(())
    }

    fn decode(_: u8, bytes: &[u8]) -> Result<Self, BoxError> {
        Ok(Json(serde_json::from_slice(bytes)?))
    }
}

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_that_cannot_be_read_is_not_written() {
        let deep = (0..JSON_NESTING_MAX).fold(json!(1), |inner, _| json!([inner]));
        assert!(Json(deep).encode(&mut Vec::new()).is_err());
        assert!(Json(f64::NAN).encode(&mut Vec::new()).is_err());
        Json(None::<f64>).encode(&mut vec![0xff]).unwrap();
    }
}
