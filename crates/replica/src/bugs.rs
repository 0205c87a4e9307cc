//! Injected bugs, enabled by a test-only feature. The simulator must detect each one.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// Bugs that only affect performance.
    SLOW = [
        /// Entries are sent even if the connection has no send capacity.
        IgnoreCapacity,
        /// A replica keeps its send slot until it has no entries left.
        KeepTurn,
    ];
    /// Bugs that affect transactions.
    TRANSACTIONS = [
        /// A marker is acknowledged before it is committed.
        AckMarkerEarly,
    ];
    /// All bugs except those that affect only performance or transactions.
    ALL = [
        /// Requests are acknowledged by index alone, even if the leader or entry changed.
        AckByIndex,
        /// Sequence numbers are not checked.
        SkipSequences,
        /// An unknown producer may start at any sequence, even if earlier batches are in flight.
        BeginAnywhere,
        /// Batches sent after a rejected one are reported as out of order.
        JudgeEarly,
        /// A duplicate is acknowledged before its original is committed.
        AckDuplicateEarly,
        /// Retention uses possibly stale configuration.
        RetainUnconfirmed,
    ];
}
