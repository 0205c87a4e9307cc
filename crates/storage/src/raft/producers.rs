//! Producer state: sequence checks, transaction markers and expiry.

use std::collections::VecDeque;
use std::sync::Arc;

use timberline_record::BatchHeader;

use crate::Ages;
use crate::bugs::Bug;
use crate::error::Result;
use crate::format::marker::{Marker, StoredMarker};
use crate::format::producers::{
    ProducerView, ProducerWrite, Producers, SequenceCheck, TransactionState,
};
use crate::options::LogConfig;
use crate::raft::RaftLog;
use crate::raft::append::{Appended, Draft};
use crate::raft::tail::Entry;

/// The producer state as of the last entry and as of the commit index.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProducerState {
    pub(crate) latest: Producers,
    committed: Producers,
    /// The cached encoding of `committed`.
    encoded: Option<Arc<Vec<u8>>>,
    /// Idle producers whose last write is dated in the future, and when they were noticed.
    ahead: Option<Box<(Producers, i64)>>,
}

impl ProducerState {
    pub(crate) fn new(latest: Producers, committed: Producers) -> ProducerState {
        ProducerState {
            latest,
            committed,
            encoded: None,
            ahead: None,
        }
    }

    pub(crate) fn committed(&self) -> &Producers {
        &self.committed
    }

    pub(super) fn encoded(&mut self) -> Arc<Vec<u8>> {
        let encode = || {
            let mut bytes = Vec::new();
            self.committed.encode(&mut bytes);
            Arc::new(bytes)
        };
        self.encoded.get_or_insert_with(encode).clone()
    }

    pub(super) fn commit(&mut self, write: &ProducerWrite) {
        self.committed.commit(write, &self.latest);
        self.encoded = None;
    }

    /// Adds the write of an entry that recovery could not read.
    pub(crate) fn restore(&mut self, write: &ProducerWrite, is_committed: bool) {
        self.latest.restore(write);
        if is_committed {
            self.committed.restore(write);
            self.encoded = None;
        }
    }

    /// Recomputes the latest state after the uncommitted entries have changed.
    pub(crate) fn reapply(&mut self, uncommitted: &VecDeque<Entry>) {
        self.latest = self.committed.clone();
        for write in uncommitted
            .iter()
            .filter_map(|entry| entry.producer.as_ref())
        {
            self.latest.apply(write);
        }
    }

    pub(super) fn expire(&mut self, ages: &Ages, config: &LogConfig) {
        if let Some(before) = ages.before_ms(config.producer_expiry_ms) {
            self.latest.expire(before);
            if self.committed.expire(before) {
                self.encoded = None;
            }
        }
    }

    /// Expires producers that wrote while the clock was ahead. Their timestamps give no age, so the
    /// age counts from when they were noticed.
    fn expire_ahead(&mut self, ages: &Ages, config: &LogConfig) {
        let expiry_ms = config.producer_expiry_ms;
        let future_ms = ages.now_ms.saturating_add_unsigned(expiry_ms);
        match self.ahead.as_deref() {
            Some((producers, noticed_ms)) if ages.is_over(*noticed_ms, expiry_ms) => {
                // After a restart, the reference time lags, and correct timestamps look ahead too.
                let producers = producers.idle_after(ages.now_ms);
                self.latest.expire_unchanged(&producers);
                if self.committed.expire_unchanged(&producers) {
                    self.encoded = None;
                }
            }
            Some((_, noticed_ms)) if *noticed_ms <= future_ms => return,
            _ => {}
        }
        let producers = self.committed.idle_after(future_ms);
        self.ahead = (!producers.is_empty()).then(|| Box::new((producers, ages.now_ms)));
    }
}

impl RaftLog {
    /// Checks the batch's producer epoch and sequence to decide whether the batch may be appended.
    pub fn check_producer(&self, batch: &BatchHeader) -> SequenceCheck {
        self.state.lock().producers.latest.check(batch)
    }

    /// Whether the producer's state can be kept without evicting one that may still retry.
    pub fn has_room_for_producer(&self, id: i64, now_ms: i64) -> bool {
        id < 0 || self.state.lock().producers.latest.has_room_for(id, now_ms)
    }

    /// Returns the entry index of the producer's last batch in this epoch, if it is still tracked.
    pub fn last_of_producer(&self, id: i64, epoch: i16) -> Option<u64> {
        self.state.lock().producers.latest.last_entry(id, epoch)
    }

    /// Appends a transaction marker, which takes effect on commit.
    ///
    /// # Errors
    /// As [`RaftLog::append_batch`].
    pub fn append_marker(
        self: &Arc<Self>,
        term: u64,
        marker: &Marker,
        now_ms: i64,
    ) -> Result<Appended> {
        let mut state = self.state.lock();
        let producers = &state.producers.latest;
        let after = state.tail.next_offset + 1;
        let first = producers.open_since(marker.producer_id);
        let written = StoredMarker {
            marker: *marker,
            first: first.filter(|_| !self.shared.has_bug(Bug::ForgetFirst)),
            stable: producers
                .stable_without(marker.producer_id)
                .unwrap_or(after),
        };
        let batch = written.to_batch(now_ms)?;
        self.append_in(&mut state, Draft::of(term, &batch, now_ms))
    }

    /// The producer's transaction state, including uncommitted entries.
    pub fn transaction_of(&self, producer_id: i64) -> TransactionState {
        self.state
            .lock()
            .producers
            .latest
            .transaction_of(producer_id)
    }

    /// The tracked producers as of the commit index.
    pub fn producers(&self) -> Vec<ProducerView> {
        self.state.lock().producers.committed().views()
    }

    /// Whether one more producer may begin a transaction.
    pub fn may_open_transaction(&self) -> bool {
        self.state.lock().producers.latest.may_open()
    }

    /// Expires idle producers and frees their memory, even if the log receives no writes.
    pub fn expire_producers(&self, ages: &Ages) {
        let (config, mut state) = (self.config(), self.state.lock());
        state.producers.expire(ages, &config);
        state.producers.expire_ahead(ages, &config);
    }
}
