//! Causes on which a receiver acts. Each has a field or an error detail.
//!
//! Older brokers, and the restore points that they have recorded, state these causes only in words. This
//! is the only place that reads such words. Older brokers read ours, so keep writing them.

use crate::error::ApiError;
use crate::internal::PointDamage;
use crate::v1::QueuePartition;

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
    /// The key of the detail, and the words of older brokers.
    fn encoding(self) -> (&'static str, Option<&'static str>) {
        match self {
            Cause::ReadError => ("read_error", Some("(input/output error)")),
            Cause::RegistryDisabled => ("registry_disabled", Some("`timberline registry enable")),
            Cause::ConflictingOptions => ("conflicting_options", None),
        }
    }
}

impl ApiError {
    /// Adds a cause to the details.
    #[must_use]
    pub fn with_cause(self, cause: Cause) -> ApiError {
        self.with(cause.encoding().0, true)
    }

    /// Whether the error has this cause.
    pub fn has_cause(&self, cause: Cause) -> bool {
        let (key, words) = cause.encoding();
        self.metadata.contains_key(key) || words.is_some_and(|words| self.message.contains(words))
    }
}

impl QueuePartition {
    /// Whether the partition's problem is only that dead letters cannot be copied.
    pub fn has_copy_problem(&self) -> bool {
        self.copy_failed || self.problem.starts_with(COPY_PROBLEM)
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
    fn an_error_has_its_cause_in_any_words_and_in_the_words_of_older_brokers() {
        for (cause, older) in [
            (
                Cause::ReadError,
                "offsets 3..9 are damaged: a.seg at 64: the disk cannot read it (input/output error)",
            ),
            (
                Cause::RegistryDisabled,
                "the schema registry is not enabled; see `timberline registry enable`",
            ),
        ] {
            let error = |message: &str| ApiError::new(Reason::Internal, message);
            assert!(error(older).has_cause(cause) && !error("other").has_cause(cause));
            let sent = error("other").with_cause(cause);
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

    #[test]
    fn a_copy_problem_is_told_from_a_read_problem() {
        for (problem, copy_failed, expected) in [
            ("cannot copy dead letters: denied", false, true),
            ("other", true, true),
            ("other", false, false),
        ] {
            let partition = QueuePartition {
                problem: problem.to_owned(),
                copy_failed,
                ..QueuePartition::default()
            };
            assert_eq!(partition.has_copy_problem(), expected);
        }
    }
}
