//! A partition's start and end offsets, used for all reads, offset listings and range checks.

use timberline_proto::error::ApiError;
use timberline_storage::OffsetBounds;

use super::Partition;
use crate::base::api_errors;

impl Partition {
    /// The current start and end offsets. A follower's offsets may lag those of the leader.
    pub(crate) fn ends(&self) -> OffsetBounds {
        self.log.records().bounds()
    }

    /// The offsets for seeking to the end or rejecting an offset as out of range.
    ///
    /// # Errors
    /// `OFFSET_NOT_AVAILABLE` if the leader has not committed in its term and may not know all
    /// acknowledged records.
    pub(crate) fn authoritative_ends(&self) -> Result<OffsetBounds, ApiError> {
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
    pub(crate) fn check_not_trimmed(&self, offset: i64) -> Result<(), ApiError> {
        let doubtful = self.log.segments().log_start()..self.log.records().proposed_start();
        let leadership = self.leader_state();
        let is_current = leadership.is_local && leadership.committed_in_term;
        match doubtful.contains(&offset) && !is_current {
            true => Err(api_errors::start_unknown()),
            false => Ok(()),
        }
    }
}
