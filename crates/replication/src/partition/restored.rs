//! A partition that was created from a restore point.

use std::sync::Arc;

use timberline_base::api_errors;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_state::metadata::plan::TERM_STRIDE;
use timberline_storage::TierPointer;

use super::Partition;

/// The unchanging part of a partition's restore.
pub struct Restored {
    pub topic: Arc<pb::TopicRestore>,
    pub log_start: i64,
    /// The records below this offset come from the point.
    pub end: i64,
    /// The first offset of the records that follow. A failover leaves those before it unused.
    pub next: i64,
    /// The pointer with which the log started.
    pub pointer: Option<TierPointer>,
}

impl Restored {
    /// Returns `None` for a partition that was added after the restore.
    pub fn of(topic: &Arc<pb::TopicRestore>, number: i32) -> Option<Box<Restored>> {
        let partition = topic.partitions.get(usize::try_from(number).ok()?)?;
        Some(Box::new(Restored {
            topic: Arc::clone(topic),
            log_start: partition.log_start,
            end: partition.end,
            next: partition.end + partition.skipped,
            pointer: TierPointer::from_bytes(&partition.pointer),
        }))
    }

    /// The first term of the earliest restore after `term`, if there was one.
    pub fn restore_after(&self, term: u64) -> Option<u64> {
        let firsts = self.topic.origins.iter().map(|origin| origin.below_term);
        firsts.filter(|first| term < *first).min()
    }

    /// Whether a consumer of this term has read the same records below `end`. That holds if the source
    /// has not been restored or recovered since, each of which skips a stride of terms. It also holds
    /// across promotions, which use no offset again.
    pub fn is_recent_term_of_source(&self, term: u64) -> bool {
        let first = self.first_term();
        let is_recent = term >= first.saturating_sub(TERM_STRIDE + TERM_STRIDE / 2);
        term < first && (is_recent || !self.topic.objects_id.is_empty())
    }

    /// The term of the log's first entry. It exceeds every term of the origins.
    pub(crate) fn first_term(&self) -> u64 {
        let origin = self.topic.origins.first();
        origin.map_or(1, |origin| origin.below_term)
    }
}

impl Partition {
    /// Whether the log still lacks records of its restore point, or the markers that end their
    /// transactions. Clients cannot use the partition until then.
    pub fn is_loading(&self) -> bool {
        self.restored.as_ref().is_some_and(|restored| {
            let ends = self.ends();
            ends.stable < restored.next || ends.log_start < restored.log_start
        })
    }

    /// # Errors
    /// `NO_LEADER` while [`Partition::is_loading`].
    pub fn check_loaded(&self) -> Result<(), ApiError> {
        match self.is_loading() {
            true => Err(api_errors::loading()),
            false => Ok(()),
        }
    }
}
