//! Responses that wait for a commit or, under write caching, for a majority's writes. They are sent in log order.

use std::collections::VecDeque;

use super::Replica;
use crate::host::Host;
use crate::rejection::{Acked, Acknowledgement, Rejection, epoch_of};

/// Queue capacity retained while idle.
const RETAINED_PENDING_CAPACITY: usize = 64;

pub(super) struct Pending<W> {
    acked: Acked,
    /// The waiting request, or `None` for a log start change that no request waits for.
    waiter: Option<W>,
}

impl<O: Host> Replica<O> {
    pub(super) fn acked_at(&self, index: u64) -> Acked {
        Acked {
            index,
            base_offset: 0,
            leader_epoch: epoch_of(self.group.term()),
            log_append_time_ms: None,
            duplicate: false,
            log_start: self.log().segments().log_start(),
            acknowledgement: Acknowledgement::Synced,
        }
    }

    /// Queues the response in index order, since a duplicate may refer to an earlier entry.
    pub(super) fn respond_when_committed(&mut self, acked: Acked, waiter: Option<O::Waiter>) {
        debug_assert!(
            acked.index <= self.log().last_index(),
            "a response waits for an entry of the log"
        );
        let pending = Pending { acked, waiter };
        let goes_last = |last: &Pending<O::Waiter>| last.acked.index <= acked.index;
        if self.pending.back().is_none_or(goes_last) {
            self.pending.push_back(pending);
        } else {
            let at = self.pending.partition_point(goes_last);
            self.pending.insert(at, pending);
        }
    }

    pub(super) fn send_responses(&mut self, host: &mut O) {
        let log_start = self.log().segments().log_start();
        let (committed, mut cached) = (self.group.commit_index(), None);
        let is_done = |first: &&Pending<O::Waiter>| {
            first.acked.index <= committed
                || first.acked.acknowledgement == Acknowledgement::Cached
                    && first.acked.index <= *cached.get_or_insert_with(|| self.group.cached_index())
        };
        let done = self.pending.iter().take_while(is_done).count();
        for Pending { acked, waiter } in self.pending.drain(..done) {
            debug_assert_eq!(
                acked.leader_epoch,
                epoch_of(self.group.term()),
                "INV-7: a request is acknowledged in the term that received it"
            );
            if let Some(waiter) = waiter {
                let acked = Acked { log_start, ..acked };
                host.respond(&self.partition, waiter, Ok(acked));
            }
        }
        if self.pending.is_empty() && self.pending.capacity() > RETAINED_PENDING_CAPACITY {
            self.pending = VecDeque::new();
        }
    }

    /// Fails all pending requests, whose durability is unknown.
    pub(crate) fn reject_pending(&mut self, reason: impl Fn() -> Rejection, host: &mut O) {
        for pending in self.pending.drain(..) {
            if let Some(waiter) = pending.waiter {
                host.respond(&self.partition, waiter, Err(reason()));
            }
        }
    }
}
