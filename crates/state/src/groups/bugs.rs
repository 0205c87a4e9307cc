//! Injected bugs that the group simulations must detect.

timberline_record::injected_bugs! {
    cfg(test);
    /// All injectable bugs.
    ALL = [
        /// The group record is not written automatically before the first change.
        ForgetHeader,
        /// An incomplete classic generation is written into snapshots.
        SnapshotDuringRebalance,
        /// A stale classic generation stays in the log when the group switches to server-side
        /// assignment.
        KeepStaleRound,
        /// A member that uses server-side assignment may reuse a classic member's ID.
        SameIdTwice,
        /// The records of one change are not written atomically.
        CutChanges,
    ];
}
