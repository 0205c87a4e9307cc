//! Responses that wait for a commit, in log order.

use std::collections::VecDeque;

use super::Replica;
use crate::outside::Outside;
use crate::refusal::{Acked, Refusal, epoch_of};

/// Queue capacity retained while idle.
const PENDING_KEPT: usize = 64;

pub(super) struct Pending<W> {
    acked: Acked,
    /// `None` for a log start change that no request waits for.
    waiter: Option<W>,
}

impl<O: Outside> Replica<O> {
    pub(super) fn acked_at(&self, index: u64) -> Acked {
        Acked {
            index,
            base_offset: 0,
            leader_epoch: epoch_of(self.group.term()),
            log_append_time_ms: None,
            duplicate: false,
            log_start: self.log().log_start(),
        }
    }

    /// Queues the response in index order, since a duplicate may refer to an earlier entry.
    pub(super) fn answer_when_committed(&mut self, acked: Acked, waiter: Option<O::Waiter>) {
        let pending = Pending { acked, waiter };
        let goes_last = |last: &Pending<O::Waiter>| last.acked.index <= acked.index;
        if self.pending.back().is_none_or(goes_last) {
            self.pending.push_back(pending);
        } else {
            let at = self.pending.partition_point(goes_last);
            self.pending.insert(at, pending);
        }
    }

    pub(super) fn answer_committed(&mut self, committed: u64, outside: &mut O) {
        let log_start = self.log().log_start();
        let is_done = |first: &Pending<O::Waiter>| first.acked.index <= committed;
        while self.pending.front().is_some_and(is_done)
            && let Some(Pending { acked, waiter }) = self.pending.pop_front()
        {
            if let Some(waiter) = waiter {
                let acked = Acked { log_start, ..acked };
                outside.answer(&self.partition, waiter, Ok(acked));
            }
        }
        if self.pending.is_empty() && self.pending.capacity() > PENDING_KEPT {
            self.pending = VecDeque::new();
        }
    }

    /// Fails all pending requests, whose durability is unknown.
    pub(crate) fn refuse_pending(&mut self, why: impl Fn() -> Refusal, outside: &mut O) {
        for pending in self.pending.drain(..) {
            if let Some(waiter) = pending.waiter {
                outside.answer(&self.partition, waiter, Err(why()));
            }
        }
    }
}
