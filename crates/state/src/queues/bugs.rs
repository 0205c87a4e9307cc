//! Injected bugs, enabled by a test-only feature. The simulator must detect each one.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// All injectable bugs.
    ALL = [
        /// An acknowledgement is confirmed before its commit.
        ConfirmBeforeCommit,
        /// The coordinator lets a deposed leader load the state.
        AcceptOldTerm,
        /// The coordinator accepts writes under an earlier lease.
        AcceptOldLease,
        /// A repeated write is applied again.
        ApplyRepeatedWrite,
        /// A dead letter is finished before it is copied.
        FinishBeforeCopy,
        /// Dead letters are appended before their operation is committed.
        CopyBeforeCommit,
        /// A key's next record is available before its predecessor's acceptance is committed.
        UnblockBeforeCommit,
        /// A new leader ignores retry times.
        ForgetRetryTimes,
        /// A write advances the start offset past changes that it does not include.
        StartAheadOfChanges,
        /// A worker may acknowledge another worker's records.
        IgnoreHolder,
        /// A snapshot omits the finished ranges.
        SnapshotWithoutFinished,
        /// An interrupted final attempt counts although the worker had other records.
        BlameEveryRecord,
        /// A new leader ignores the locks that its predecessor stored.
        ForgetStoredLocks,
    ];
}
