//! What the registry asks about its caller.

use crate::error::Result;

/// A permission. All but the last are for a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right<'a> {
    /// Looking up schemas and settings.
    Read(&'a str),
    /// Registering.
    Write(&'a str),
    /// Deleting.
    Delete(&'a str),
    /// Changing settings.
    Configure(&'a str),
    /// Changing global settings, and choosing IDs.
    Administer,
}

/// A caller's permissions.
pub trait Access {
    /// For filtering. Not audited.
    fn may(&self, right: Right<'_>) -> bool;

    /// # Errors
    /// The caller lacks the right.
    fn require(&self, right: Right<'_>) -> Result<()>;
}
