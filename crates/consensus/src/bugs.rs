//! Injected bugs, enabled by a test-only feature. The simulator must detect each one.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// Bugs that only affect performance.
    SLOW = [
        /// Each heartbeat response from a lagging follower resends all missing entries.
        SendAgain,
    ];
    /// Bugs that affect correctness.
    ALL = [
        /// Entries are accepted before they are synced.
        AcceptEarly,
        /// A vote is sent before it is synced.
        VoteEarly,
        /// A leader counts its own entries before they are synced.
        CountUnsynced,
        /// Term and vote are lost on restart.
        ForgetHardState,
        /// A replica grants every vote request.
        VoteTwice,
        /// A vote is granted without comparing logs.
        VoteForShorter,
        /// A stale append truncates the log.
        CutByOldAppend,
        /// A follower acknowledges its whole log instead of only the entries that the leader sent.
        AcceptAll,
        /// The whole log is marked as committed.
        CommitAll,
        /// A joint configuration counts the incoming voters only.
        IgnoreOutgoing,
        /// A leader commits entries that a majority has, regardless of their term (Raft section
        /// 5.4.2).
        CommitOldTerm,
        /// The target of a leadership transfer becomes leader without an election.
        CrownSuccessor,
        /// A sole voter sends leader messages before its term is synced.
        SpeakEarly,
        /// An election is not recorded if the new leader is deposed in the iteration in which it
        /// was elected.
        ForgetElection,
        /// A removed member may leave as soon as the leader knows that the change is committed.
        LeaveEarly,
        /// A quiescent follower never checks that its leader's shard is alive.
        QuietForever,
        /// A snapshot is accepted before it is on stable storage.
        InstallEarly,
        /// A follower is offered a snapshot from before it was a member.
        OfferUnnamed,
        /// A snapshot waits for a segment to be sealed, but sealing requires the follower that is
        /// waiting for the snapshot.
        WaitForSeal,
        /// A replica campaigns although unapplied entries were trimmed.
        StandUnapplied,
    ];
    /// Bugs in write caching, which only the simulation of whole brokers uses.
    CACHING = [
        /// An entry is acknowledged when only the leader has it in its page cache.
        CacheAlone,
        /// The vote of a replica counts although it may have lost cached entries.
        TrustUncertainTail,
    ];
}
