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
}
