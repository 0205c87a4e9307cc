//! Value encodings. [`Input`] and [`Output`] know the message version and whether it is *flexible*,
//! which means varint lengths and tagged fields at the end of each structure.

mod input;
mod output;
pub(crate) mod schema;
mod values;

pub use input::{Input, PREALLOCATED_MAX};
pub use output::{Output, total};
pub use values::Records;

/// A decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The message is truncated.
    #[error("the message ends {0} bytes too soon")]
    Short(usize),
    /// An element count exceeds the number of remaining bytes.
    #[error("{count} elements cannot fit in the remaining {left} bytes")]
    Count {
        /// The declared element count.
        count: usize,
        /// The remaining bytes.
        left: usize,
    },
    /// A required value has a negative length.
    #[error("a required value is missing")]
    Missing,
    /// A string is not valid UTF-8.
    #[error("a string is not UTF-8")]
    Text,
    /// An overlong varint.
    #[error("a varint exceeds 32 bits")]
    Number,
    /// The decoded message would exceed the memory limit.
    #[error(
        "the message has too many elements: an array can have 1,000,000, and all of them 64 MiB in memory"
    )]
    Parts,
}

/// A value with a wire encoding.
pub trait Wire: Sized {
    /// Decodes a value.
    ///
    /// # Errors
    /// [`Error`].
    fn read(input: &mut Input) -> Result<Self, Error>;

    /// Encodes the value.
    fn write(&self, output: &mut Output);
}

/// A type with an encoding for null.
pub trait Nullable: Sized {
    /// Like [`Wire::read`], but returns `None` for null.
    ///
    /// # Errors
    /// [`Error`].
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error>;

    /// Like [`Wire::write`], but encodes `None` as null.
    fn write_option(value: Option<&Self>, output: &mut Output);
}
