//! A partition's start and end offsets, used for all reads, offset listings and range checks.

use timberline_proto::error::ApiError;

use super::Partition;
use crate::api_errors;

/// A partition's start and end offsets, as known to the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ends {
    /// Offset of the first retained record.
    pub log_start: i64,
    /// The last stable offset: the start of the first open transaction, or else the high watermark.
    pub stable: i64,
    /// The offset after the last readable record.
    pub high_watermark: i64,
}

impl Partition {
    /// The current start and end offsets. A follower's offsets may lag those of the leader.
    pub(crate) fn ends(&self) -> Ends {
        // Read in this order, so that the stable offset never exceeds the high watermark.
        let stable = self.log.stable_offset();
        Ends {
            log_start: self.log.log_start(),
            stable,
            high_watermark: self.log.high_watermark(),
        }
    }

    /// The offsets for seeking to the end or rejecting an offset as out of range.
    ///
    /// # Errors
    /// `OFFSET_NOT_AVAILABLE` if the leader has not committed in its term and may not know all
    /// acknowledged records.
    pub(crate) fn authoritative_ends(&self) -> Result<Ends, ApiError> {
        let leadership = self.leader_state();
        match leadership.is_local && !leadership.committed_in_term {
            true => Err(api_errors::end_unknown()),
            false => Ok(self.ends()),
        }
    }
}
