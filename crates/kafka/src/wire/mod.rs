//! Values on the wire. An [`Input`] and an [`Output`] know the version of their message, and whether it is a *flexible* one: lengths are
//! varints then, and optional fields with numbers of their own follow at the end of each structure.

mod input;
mod output;
pub(crate) mod schema;
mod values;

pub use input::{Input, ROOM};
pub use output::{Output, total};
pub use values::Records;

/// Why bytes are no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// It ends in the middle of a value.
    #[error("the message ends {0} bytes too soon")]
    Short(usize),
    /// More elements than there are bytes.
    #[error("{count} elements cannot fit in the remaining {left} bytes")]
    Count {
        /// Elements.
        count: usize,
        /// Bytes.
        left: usize,
    },
    /// A length below zero where something must be.
    #[error("a required value is missing")]
    Missing,
    /// Not UTF-8.
    #[error("a string is not UTF-8")]
    Text,
    /// A varint without an end.
    #[error("a varint exceeds 32 bits")]
    Number,
    /// It would take more memory than a message may.
    #[error("the message has too many elements")]
    Parts,
}

/// What can be read and written.
pub trait Wire: Sized {
    /// Takes a value off the front.
    ///
    /// # Errors
    /// [`Error`].
    fn read(input: &mut Input) -> Result<Self, Error>;

    /// Appends it.
    fn write(&self, output: &mut Output);
}

/// What has a form of its own for nothing.
pub trait Nullable: Sized {
    /// As [`Wire::read`]; `None`: null.
    ///
    /// # Errors
    /// [`Error`].
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error>;

    /// As [`Wire::write`].
    fn write_option(value: Option<&Self>, output: &mut Output);
}
