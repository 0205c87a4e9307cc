//! Injected bugs that the group simulations must detect.

/// A realistic bug that tests can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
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
}

impl Bug {
    /// All injectable bugs.
    #[cfg(test)]
    pub(crate) const ALL: &[Bug] = &[
        Bug::ForgetHeader,
        Bug::SnapshotDuringRebalance,
        Bug::KeepStaleRound,
        Bug::SameIdTwice,
        Bug::CutChanges,
    ];
}
