//! A log's part in write caching: whether its unsynced entries may be reported, and whether a restart of
//! the host may have taken some that were (ADR 0083). `store/caching` persists this state.

use std::sync::atomic::Ordering;

use super::RaftLog;

/// How long a possible loss is reported.
const LOSS_REPORT_MS: i64 = 86_400_000;

/// Whether a log acknowledges entries from the page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Caching {
    #[default]
    Off,
    /// The data directory durably lists the log, so it may.
    On,
    /// It no longer does, but stays listed until this index is durable.
    Ending(u64),
}

/// A leader was elected although every replica that had the last records may have lost them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PossibleLoss {
    /// Acknowledged records from this offset may be missing.
    pub offset: i64,
    /// The time of the election, in Unix milliseconds.
    pub at_ms: i64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CacheState {
    pub(crate) caching: Caching,
    /// See [`RaftLog::uncertain_tail`].
    pub(crate) uncertain_tail: Option<u64>,
    pub(crate) loss: Option<PossibleLoss>,
}

impl RaftLog {
    pub(crate) fn caches_writes(&self) -> bool {
        self.cache.lock().caching == Caching::On
    }

    /// The last index, if the log may acknowledge entries from the page cache now. Recovery finds the entries
    /// up to it after a crash of the process.
    pub fn cached_index(&self) -> Option<u64> {
        if !self.caches_writes() {
            return None;
        }
        let shared = &self.shared;
        // Recovery finds only the segments that the journal or a checkpoint table names.
        let is_recorded = self
            .segments
            .read()
            .last()
            .is_some_and(|last| last.is_recorded());
        let is_disk_behind =
            shared.held_bytes.load(Ordering::Relaxed) > shared.options.cached_bytes_max;
        if is_disk_behind {
            self.scheduler.has_withheld.store(true, Ordering::Relaxed);
        }
        (is_recorded && !is_disk_behind && shared.poisoned().is_none()).then(|| self.last_index())
    }

    /// Whether the log may lack entries that it has acknowledged from the page cache. If so, returns a
    /// number that differs after each restart.
    pub fn uncertain_tail(&self) -> Option<u64> {
        self.cache.lock().uncertain_tail
    }

    /// Records that the log again has every acknowledged entry.
    pub fn confirm_tail(&self) {
        if self.cache.lock().uncertain_tail.take().is_some() {
            self.scheduler.want_cache_list();
        }
    }

    /// Records that acknowledged records after the end of the log may be lost. Returns that offset.
    pub fn record_possible_loss(&self, now_ms: i64) -> i64 {
        let end = self.segments.end_offset();
        self.add_possible_loss(PossibleLoss {
            offset: end,
            at_ms: now_ms,
        });
        end
    }

    /// Records a possible loss of this partition. Of several within a day, the lowest offset counts.
    pub fn add_possible_loss(&self, loss: PossibleLoss) {
        let known = self.possible_loss(loss.at_ms).unwrap_or(loss);
        self.cache.lock().loss = Some(PossibleLoss {
            offset: known.offset.min(loss.offset),
            at_ms: known.at_ms.max(loss.at_ms),
        });
        self.scheduler.want_cache_list();
    }

    /// The possible loss that this replica has recorded within the last day.
    pub fn possible_loss(&self, now_ms: i64) -> Option<PossibleLoss> {
        let loss = self.cache.lock().loss;
        loss.filter(|loss| now_ms.saturating_sub(loss.at_ms) <= LOSS_REPORT_MS)
    }

    /// Follows the configuration. Returns whether the data directory must list the log.
    pub(crate) fn update_caching(&self, is_wanted: bool) -> bool {
        let mut cache = self.cache.lock();
        if cache.caching == Caching::On && !is_wanted {
            // An entry that is being acknowledged was appended before this lock was taken.
            cache.caching = Caching::Ending(self.last_index());
        }
        if matches!(cache.caching, Caching::Ending(index) if self.durable_index() >= index.min(self.last_index()))
        {
            cache.caching = Caching::Off;
        }
        is_wanted || cache.caching != Caching::Off
    }
}
