//! Injected bugs, enabled by a test-only feature. The simulator must detect each of them.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// All bugs.
    ALL = [
        /// An upload that failed is recorded as if it had succeeded.
        IgnoreFailedUpload,
        /// An object lists only the aborted transactions whose markers it contains.
        OnlyOwnAborts,
        /// A sweep also deletes objects that were written after its pointer.
        SweepNewer,
        /// A sweep treats a page that it cannot read as empty.
        SweepAfterError,
        /// Eviction is allowed without checking the objects.
        EvictUnchecked,
        /// Blocks are served without verifying their checksums.
        TrustBlocks,
    ];
    /// Bugs in backup and restore.
    BACKUP = [
        /// The logs are cut one after the other, without a pause.
        OrderedCuts,
        /// A cut is used although its broker resumed on its own.
        NoTimeoutCheck,
        /// A cut is used although another replica has been elected.
        UnconfirmedLeader,
        /// A restore point is taken although a log has no cut.
        PartialPoint,
        /// A sweep disregards the oldest restore point.
        EarlyDelete,
        /// A restore aborts the transactions that were decided to commit.
        AbortDecided,
        /// A restore commits all transactions that were open.
        CommitOpen,
        /// A restore point uses objects or records that were compacted after its cut.
        LaterCompaction,
        /// A restore point lacks the records that were trimmed after its cut.
        LaterTrim,
        /// A restore point combines older records with a tail from which tombstones were removed.
        MixPurges,
        /// A restore point uses objects up to the end of the pointer, beyond its cut.
        UploadedPastCut,
        /// A sweep disregards the restore points that are kept after their retention.
        SweepKept,
    ];
}
