//! Injected bugs, enabled by a test-only feature. The simulator must detect each one.

/// A realistic bug that tests can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A transaction can begin before the partitions have received the previous transaction's
    /// outcome.
    BeginWhileEnding,
    /// Two producers with the same transactional ID receive the same epoch.
    ShareEpoch,
    /// A fenced producer's end request returns the next epoch.
    ReportToAnyProducer,
    /// Participants added to an open transaction are not persisted.
    ForgetParts,
}

impl Bug {
    /// All injectable bugs.
    pub const ALL: &[Bug] = &[
        Bug::BeginWhileEnding,
        Bug::ShareEpoch,
        Bug::ReportToAnyProducer,
        Bug::ForgetParts,
    ];
}
