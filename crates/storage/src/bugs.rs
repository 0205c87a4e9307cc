//! Injected bugs, enabled by a test-only feature. The crash tests must detect each of them.

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// The bugs that affect compaction.
    COMPACTION_BUGS = [
        /// Compaction drops the newest record of a key, too.
        DropNewest,
        /// Aborted records count as newer values.
        SeeAborted,
        /// A compaction decision covers part of an open transaction.
        SeeOpenTransaction,
        /// Aborted records are retained even after their marker is removed.
        KeepAborted,
        /// A marker supersedes records that have the same key.
        MarkerIsKey,
        /// Tombstones are removed before `delete.retention.ms` has elapsed.
        ForgetEarly,
        /// A leader assumes that all replicas have compacted as far as it has.
        ForgetAlone,
        /// A replica serves uncompacted records from a range that all replicas had reported as
        /// compacted.
        ServeUncleaned,
        /// The last batch of the compacted range is removed when it is empty.
        DropLastBatch,
        /// Keys that do not fit in memory are skipped.
        TrustMappedResult,
        /// A compacted segment replaces its inputs without being synced.
        ExchangeUnsynced,
        /// Replaced segments are deleted although a snapshot has pinned them.
        DeleteReplaced,
        /// A repair takes batches from a replica that has compacted less.
        RepairFromAny,
    ];
    /// The bugs that affect tiered storage.
    TIER_BUGS = [
        /// A leader appends a tier pointer that was derived from an outdated one.
        AcceptStalePointer,
        /// The tier pointer is not part of the checkpoint.
        ForgetTierPointer,
        /// A snapshot raises the log start to its first segment.
        SnapshotHidesRemote,
    ];
    /// The other bugs that a single store can expose. [`Bug::DropUntrimmed`] requires two replicas.
    ALL = [
        /// A group commit counts as durable without being synced.
        SkipJournalSync,
        /// A direct sync is skipped but reported as complete.
        SkipDirectSync,
        /// A directly synced frame is acknowledged before a durable group commit records the sync.
        AckEarly,
        /// Recovery accepts a group commit by position and checksum alone, and so replays stale
        /// data from before the journal wrapped around.
        StaleLap,
        /// A group commit is acknowledged before an earlier one is synced.
        AckOutOfOrder,
        /// Recovery takes any later group commit as proof that a torn one was synced.
        TrustSuccessor,
        /// A group commit is acknowledged without its grouped syncs.
        SkipGroupedSync,
        /// Recovery assumes that every grouped sync has finished.
        TrustGroupedSync,
        /// A checkpoint leaves out replicas without new entries.
        ForgetIdle,
        /// After conflicting entries are truncated, appends continue in the same segment.
        RewriteInPlace,
        /// Recovery counts intact bytes that no sync is known to cover, and does not sync them.
        CountUnsynced,
        /// Journal space is freed when the checkpoint begins instead of when its table is durable.
        FreeEarly,
        /// A new file's header is not in the journal.
        NoHeaderRecord,
        /// A checkpoint does not sync closed segments.
        SkipClosed,
        /// Segments are deleted while a durable checkpoint table still lists them.
        DeleteEarly,
        /// Recovery trusts the page cache.
        TrustCache,
        /// Producer state is not part of the checkpoint.
        ForgetProducers,
        /// The commit index is not bounded by what was recovered.
        CommitBeyondEnd,
        /// An index entry from a footer is used without checking its frame.
        TrustIndex,
        /// Recovery restores membership only from the entries that it scans.
        ForgetMembership,
        /// A truncation retains the terms of the removed entries.
        KeepTerms,
        /// A hard state counts as durable before its group commit is synced.
        VoteEarly,
        /// Follower appends do not update producer state.
        ForgetFollowersProducers,
        /// The sync of a truncated entry is credited to its replacement.
        CountCutSyncs,
        /// A snapshot is made live without a sync of its files.
        InstallUnsynced,
        /// A staged segment is journaled like any new segment.
        StagedLive,
        /// Recovery still uses the segments that a snapshot installation replaced.
        KeepReplaced,
        /// The last stable offset is derived from the last entry instead of the last committed
        /// entry.
        StableUncommitted,
        /// A marker does not record the first offset of its transaction.
        ForgetFirst,
    ];
    /// Bugs that have a test of their own.
    OTHERS = [
        /// Segments without records are deleted although the log was not trimmed.
        DropUntrimmed,
        /// A deleted segment enters the pool while a reader still holds it.
        ReuseHeld,
        /// A pooled file is reused by a log that has not yet reached the indexes of the file's old
        /// frames.
        ReuseAhead,
        /// Recovery discards the frames that were acknowledged from the page cache.
        DiscardCached,
    ];
}
