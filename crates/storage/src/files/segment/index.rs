//! Maintains a segment's sparse index, or its partial index until that is built.

use std::sync::Arc;

use super::Segment;
use crate::files::partial_index::{FrameStart, PartialIndex};
use crate::format::frame::FrameHeader;
use crate::format::index::{PayloadSummary, SparseIndex};

impl Segment {
    pub(crate) fn index_push(
        &self,
        header: &FrameHeader,
        pos: u64,
        chain: u64,
        noted: PayloadSummary,
    ) {
        self.age.track_timestamp(noted.max_timestamp);
        if header.next_offset() > header.base_offset {
            (self.age).track_batch(header.next_offset(), header.append_time_ms);
        }
        match self.index.lock().as_mut().map(Arc::make_mut) {
            Some(index) => index.push(header.index, header.base_offset, pos, chain, noted),
            None => self.partial_index.lock().add(header, pos),
        }
    }

    /// Adds a verified frame to the partial index, unless there is a whole one.
    pub(crate) fn index_verified(&self, header: &FrameHeader, pos: u64) {
        if !self.is_sealed() && self.index.lock().is_none() {
            self.partial_index.lock().add(header, pos);
        }
    }

    /// Searches the partial index. Only a scan of the whole segment can index around damage.
    pub(crate) fn find_without_index(
        &self,
        find: impl FnOnce(&PartialIndex) -> Option<FrameStart>,
    ) -> Option<FrameStart> {
        let found = find(&self.partial_index.lock())?;
        (found.pos < self.end() && self.damaged.lock().is_empty()).then_some(found)
    }

    /// The position of a known frame at or before `pos`.
    pub(super) fn frame_before(&self, pos: u64) -> Option<u64> {
        match self.index.lock().as_ref() {
            Some(index) => Some(index.by_position(pos)?.pos),
            None => Some(self.partial_index.lock().by_position(pos)?.pos),
        }
    }

    pub(crate) fn index(&self) -> Option<Arc<SparseIndex>> {
        self.index.lock().clone()
    }

    /// Installs an index built up to `built_to`. Returns false if newer frames must be indexed
    /// first, or if [`Segment::repairs`] has changed since the scan began. An index maintained by
    /// the writer is never replaced.
    pub(crate) fn install_index(&self, index: &SparseIndex, built_to: u64, repairs: u64) -> bool {
        let mut slot = self.index.lock();
        if repairs != self.repairs() {
            return false;
        }
        if slot.is_some() && !self.is_sealed() {
            return true;
        }
        if !self.is_sealed() && self.end() != built_to {
            return false;
        }
        *slot = Some(Arc::new(index.clone()));
        *self.partial_index.lock() = PartialIndex::default();
        true
    }
}
