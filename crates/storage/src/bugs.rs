//! Deliberate mistakes behind a test-only feature: each must be found by the crash tests, or they prove nothing.

use crate::options::StoreOptions;

/// A mistake that an engineer could make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A cycle counts as durable without its sync.
    SkipJournalSync,
    /// A direct sync counts without having happened.
    SkipDirectSync,
    /// A directly synced frame is acknowledged when its sync is done, not when a synced cycle names it.
    AckEarly,
    /// A journal cycle is accepted by its place and checksum alone: a stale lap is replayed.
    StaleLap,
    /// A checkpoint leaves out replicas without new entries.
    ForgetIdle,
    /// A conflict truncation goes on writing in the same file.
    RewriteInPlace,
    /// Recovery counts intact bytes that no sync is known to cover, and does not sync them.
    CountUnsynced,
    /// A lap is freed when the checkpoint begins, not when its table is durable.
    FreeEarly,
    /// A new file's header is not in the journal.
    NoHeaderRecord,
    /// A checkpoint does not sync closed segments.
    SkipClosed,
    /// Files are deleted before a durable table does without them.
    DeleteEarly,
    /// Recovery believes the page cache.
    TrustCache,
    /// Producer state is not part of the checkpoint.
    ForgetProducers,
    /// The commit index is not bounded by what was recovered.
    CommitBeyondEnd,
    /// A sparse index read from a footer is believed without looking at the frame.
    TrustIndex,
    /// Recovery knows no membership but that of the entries it walks.
    ForgetMembership,
    /// A truncation leaves the terms of the entries it cuts.
    KeepTerms,
    /// A hard state counts as durable when a cycle takes it, not when that is synced.
    VoteEarly,
    /// What a follower appends says nothing of its producer.
    ForgetFollowersProducers,
    /// The sync of an entry that was cut counts for the one in its place.
    CountCutSyncs,
    /// Files of entries without records go although nothing was trimmed.
    DropUntrimmed,
    /// A snapshot is made live without a sync of its files.
    InstallUnsynced,
    /// A staged file is told of in the journal like any new one.
    StagedLive,
    /// After an install the files that it replaced still count in recovery.
    KeepReplaced,
    /// What is stable goes by the last entry instead of the last committed one.
    StableUncommitted,
    /// A marker does not tell where its transaction began.
    ForgetFirst,
    /// Compaction drops the newest record of a key, too.
    DropNewest,
    /// Aborted records count as newer values.
    SeeAborted,
    /// A decision reaches into a transaction that is open.
    SeeOpenTransaction,
    /// Aborted records stay, also when their marker goes.
    KeepAborted,
    /// A marker counts as a newer value of the key that it has.
    MarkerIsKey,
    /// Tombstones go without the wait of `delete.retention.ms`.
    ForgetEarly,
    /// A leader takes what it has cleaned for what all have.
    ForgetAlone,
    /// A replica serves what it has not cleaned although all once had.
    ServeUncleaned,
    /// The batch at the end of what is compacted goes when it is empty.
    DropLastBatch,
    /// Keys that do not fit into memory are passed over.
    MapTellsResult,
    /// A kept file takes the place of others without a sync.
    ExchangeUnsynced,
    /// Replaced files are deleted although a snapshot holds them.
    DeleteReplaced,
    /// A repair takes batches from a replica that has compacted less.
    RepairFromAny,
    /// A deleted file comes to the pool while a reader holds it.
    ReuseHeld,
    /// A file of the pool goes to a log that has not reached the indexes of its old frames.
    ReuseAhead,
}

impl Bug {
    /// Those of compaction.
    pub const OF_COMPACTION: &[Bug] = &[
        Bug::DropNewest,
        Bug::SeeAborted,
        Bug::SeeOpenTransaction,
        Bug::KeepAborted,
        Bug::MarkerIsKey,
        Bug::ForgetEarly,
        Bug::ForgetAlone,
        Bug::ServeUncleaned,
        Bug::DropLastBatch,
        Bug::MapTellsResult,
        Bug::ExchangeUnsynced,
        Bug::DeleteReplaced,
        Bug::RepairFromAny,
    ];

    /// The others that show with one store; [`Bug::DropUntrimmed`] takes one replica that asks another.
    pub const ALL: &[Bug] = &[
        Bug::SkipJournalSync,
        Bug::SkipDirectSync,
        Bug::AckEarly,
        Bug::StaleLap,
        Bug::ForgetIdle,
        Bug::RewriteInPlace,
        Bug::CountUnsynced,
        Bug::FreeEarly,
        Bug::NoHeaderRecord,
        Bug::SkipClosed,
        Bug::DeleteEarly,
        Bug::TrustCache,
        Bug::ForgetProducers,
        Bug::CommitBeyondEnd,
        Bug::TrustIndex,
        Bug::ForgetMembership,
        Bug::KeepTerms,
        Bug::VoteEarly,
        Bug::ForgetFollowersProducers,
        Bug::CountCutSyncs,
        Bug::InstallUnsynced,
        Bug::StagedLive,
        Bug::KeepReplaced,
        Bug::StableUncommitted,
        Bug::ForgetFirst,
    ];
}

/// Whether the options ask for this mistake.
pub(crate) fn planted(options: &StoreOptions, bug: Bug) -> bool {
    #[cfg(feature = "planted-bugs")]
    return options.bug == Some(bug);
    #[cfg(not(feature = "planted-bugs"))]
    {
        let _ = (options, bug);
        false
    }
}
