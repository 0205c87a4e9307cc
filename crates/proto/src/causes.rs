//! Causes on which a receiver acts. Each has a field or an error detail.
//!
//! Stored restore points may state the causes of their damage only in words. This is the only place
//! that reads such words.

use crate::error::ApiError;
use crate::internal::PointDamage;

/// Begins the description of a point's damage if it affects several logs.
const SEVERAL_LOGS: &str = "several partitions, among them ";
/// Begins the description of a failure to copy dead letters.
pub const COPY_PROBLEM: &str = "cannot copy dead letters";

/// A cause that an error's reason does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The disk has failed to read the data, which may still be intact.
    ReadError,
    /// The schema registry is not enabled.
    RegistryDisabled,
    /// The options of a request contradict each other.
    ConflictingOptions,
}

impl Cause {
    /// The key of the detail.
    fn key(self) -> &'static str {
        match self {
            Cause::ReadError => "read_error",
            Cause::RegistryDisabled => "registry_disabled",
            Cause::ConflictingOptions => "conflicting_options",
        }
    }
}

impl ApiError {
    /// Adds a cause to the details.
    #[must_use]
    pub fn with_cause(self, cause: Cause) -> ApiError {
        self.with(cause.key(), true)
    }

    /// Whether the error has this cause.
    pub fn has_cause(&self, cause: Cause) -> bool {
        self.metadata.contains_key(cause.key())
    }
}

impl PointDamage {
    /// Whether only reading the object shows the damage.
    pub fn is_corruption(&self) -> bool {
        self.corrupt || self.what.ends_with("is corrupt")
    }

    /// Whether other partitions are damaged too.
    pub fn affects_several_logs(&self) -> bool {
        self.several_logs || self.what.starts_with(SEVERAL_LOGS)
    }

    /// Sets that fact, and adjusts the description.
    pub fn set_several_logs(&mut self, several_logs: bool) {
        let prefix = if several_logs { SEVERAL_LOGS } else { "" };
        self.what = format!("{prefix}{}", self.what.trim_start_matches(SEVERAL_LOGS));
        self.several_logs = several_logs;
    }

    /// Only the log and the offsets.
    #[must_use]
    pub fn range(&self) -> PointDamage {
        PointDamage {
            what: String::new(),
            corrupt: false,
            several_logs: false,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::error::Reason;

    #[test]
    fn a_cause_is_sent_as_a_detail() {
        for cause in [
            Cause::ReadError,
            Cause::RegistryDisabled,
            Cause::ConflictingOptions,
        ] {
            let error = ApiError::new(Reason::Internal, "failed");
            assert!(!error.has_cause(cause));
            let sent = error.with_cause(cause);
            assert!(ApiError::from_item(&sent.to_item()).has_cause(cause));
            assert!(ApiError::from_status(&sent.to_status()).has_cause(cause));
        }
    }

    #[test]
    fn stored_damage_is_read_with_and_without_its_fields() {
        for (stored, expected) in [
            (
                &b"\x0a\x2bseveral partitions, among them a is corrupt"[..],
                true,
            ),
            (b"\x0a\x01a\x30\x01\x38\x01", true),
            (b"\x0a\x0ca is missing", false),
        ] {
            let damage = PointDamage::decode(stored).unwrap();
            assert_eq!(
                [damage.is_corruption(), damage.affects_several_logs()],
                [expected; 2]
            );
        }
    }
}
