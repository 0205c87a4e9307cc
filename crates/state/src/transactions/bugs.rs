//! Injected bugs, enabled by a test-only feature. The simulator must detect each one.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// All injectable bugs.
    ALL = [
        /// A transaction can begin before the partitions have received the previous transaction's
        /// outcome.
        BeginWhileEnding,
        /// Two producers with the same transactional ID receive the same epoch.
        ShareEpoch,
        /// A fenced producer's end request returns the next epoch.
        ReportToAnyProducer,
        /// Participants added to an open transaction are not persisted.
        ForgetParts,
    ];
}
