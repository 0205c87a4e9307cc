//! A partition's start and end offsets, used for all reads, offset listings and range checks.

use timberline_base::api_errors;
use timberline_proto::error::ApiError;
use timberline_storage::OffsetBounds;

use super::{Partition, TopicHandle};

impl Partition {
    /// The current start and end offsets. A follower's offsets may lag those of the leader.
    pub fn ends(&self) -> OffsetBounds {
        self.log.records().bounds()
    }

    /// The offset from which the topic's delay withholds records, or `None` until that is known.
    pub fn released(&self, topic: &TopicHandle) -> Option<i64> {
        match topic.config.load().delivery.delay_ms {
            0 => Some(i64::MAX),
            delay_ms => {
                let (passed_ms, end) = *self.released.lock();
                (passed_ms >= delay_ms).then_some(end)
            }
        }
    }

    /// The offset at which readers stop.
    pub fn readable_end(&self, topic: &TopicHandle, is_committed: bool) -> i64 {
        let ends = self.ends();
        let end = if is_committed {
            ends.stable
        } else {
            ends.high_watermark
        };
        end.min(self.released(topic).unwrap_or(0).max(ends.log_start))
    }

    /// Makes the records below `end` readable under this delay.
    pub fn release(&self, delay_ms: i64, end: i64) {
        if std::mem::replace(&mut *self.released.lock(), (delay_ms, end)) != (delay_ms, end) {
            self.waiters.wake();
        }
    }

    /// The offsets for seeking to the end or rejecting an offset as out of range.
    ///
    /// # Errors
    /// `OFFSET_NOT_AVAILABLE` if the leader has not committed in its term and may not know all
    /// acknowledged records.
    pub fn authoritative_ends(&self) -> Result<OffsetBounds, ApiError> {
        let leadership = self.leader_state();
        match leadership.is_local && !leadership.committed_in_term {
            true => Err(api_errors::end_unknown()),
            false => Ok(self.ends()),
        }
    }

    /// Checks that the records from `offset` on are not deleted by a trim that is in the log, and
    /// that an earlier leader may have acknowledged.
    ///
    /// # Errors
    /// `NO_LEADER` until this replica knows whether the trim is committed.
    pub fn check_not_trimmed(&self, offset: i64) -> Result<(), ApiError> {
        let doubtful = self.log.segments().log_start()..self.log.records().proposed_start();
        let leadership = self.leader_state();
        let is_current = leadership.is_local && leadership.committed_in_term;
        match doubtful.contains(&offset) && !is_current {
            true => Err(api_errors::start_unknown()),
            false => Ok(()),
        }
    }
}
