//! This broker's copy of the registry's state.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::ReadSchemasResponse;
use timberline_record::{Batch, Limits};
use timberline_registry::{Record, State};
use timberline_state::metadata::plan::TERM_STRIDE;
use uuid::Uuid;

use crate::registry::IDS_SKIPPED;

/// What the metadata knows about IDs that the log may lack.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Predecessors {
    /// The highest ID of earlier registries.
    pub(super) retired_id: i32,
    /// The records below this offset are from a restore point, whose source may have continued.
    pub(super) restored_end: i64,
}

#[derive(Default)]
pub(super) struct View {
    pub(super) state: State,
    /// Without a topic, the state is empty.
    pub(super) topic: Option<Uuid>,
    /// The last read, without its batches.
    pub(super) position: ReadSchemasResponse,
    /// Whether the replay has yet to reach the end of the log for the first time.
    pub(super) is_loading: bool,
    /// The term in which IDs were last reserved.
    reserved_in: u64,
}

impl View {
    pub(super) fn empty(topic: Option<Uuid>) -> View {
        View {
            topic,
            is_loading: topic.is_some(),
            ..View::default()
        }
    }

    pub(super) fn check_complete(&self, topic: Option<Uuid>) -> Result<(), ApiError> {
        match self.topic == topic && !self.is_loading {
            true => Ok(()),
            false => Err(ApiError::new(
                Reason::NoLeader,
                "this broker is loading the schemas",
            )),
        }
    }

    /// The number of IDs that the owner must skip.
    fn ids_to_skip(&self, earlier: Predecessors) -> i32 {
        // A restore appends the source's reservations again, in its own term.
        let is_own = self.state.reserved_at() >= Some(earlier.restored_end);
        let reserved_in = if is_own { self.reserved_in } else { 0 };
        let was_recovered = self.position.term >= reserved_in + TERM_STRIDE / 2;
        let was_trimmed = self.position.log_start > self.state.reserved_at().unwrap_or(0);
        let lost = if was_recovered || was_trimmed {
            IDS_SKIPPED
        } else {
            0
        };
        lost.saturating_add(
            earlier
                .retired_id
                .saturating_sub(self.state.highest_id())
                .max(0),
        )
    }

    /// The highest ID that a record may have.
    pub(super) fn highest_id(&self, earlier: Predecessors) -> i32 {
        self.state
            .highest_id()
            .saturating_add(self.ids_to_skip(earlier))
    }

    /// The records that must precede the owner's next change.
    pub(super) fn reservation(&self, earlier: Predecessors) -> Vec<Record> {
        self.state.reservation(self.ids_to_skip(earlier))
    }

    /// Whether the log may have lost records that were applied, or tombstones that were not.
    fn has_diverged(&self, read: &ReadSchemasResponse) -> bool {
        let last = &self.position;
        let was_recovered =
            read.term >= last.term + TERM_STRIDE / 2 || read.end_offset < last.next_offset;
        let was_compacted = read.compacted_below > last.compacted_below.max(last.next_offset);
        last.next_offset > 0 && (was_recovered || was_compacted || read.log_start > last.log_start)
    }

    /// Applies a committed batch that begins at this view's position.
    pub(super) fn extend(&mut self, batch: &Batch) -> Result<(), timberline_record::Error> {
        for record in batch.records(&Limits::stored())? {
            let record = record?;
            let key = record.key.as_deref().unwrap_or_default();
            self.state
                .apply(record.offset, key, record.value.as_deref());
            self.position.next_offset = record.offset + 1;
        }
        if self.state.reserved_at() >= Some(batch.header().base_offset) {
            self.reserved_in = self.position.term;
        }
        self.position.end_offset = self.position.next_offset;
        Ok(())
    }

    /// Applies the read that continues this view, or starts over. Returns whether that was the end.
    pub(super) fn apply(
        &mut self,
        mut read: ReadSchemasResponse,
    ) -> Result<bool, timberline_record::Error> {
        if self.has_diverged(&read) {
            *self = View::empty(self.topic);
            return Ok(false);
        }
        for batch in std::mem::take(&mut read.batches) {
            let batch = Batch::parse(batch)?;
            batch.verify_crc()?;

            if batch.header().is_control() {
                continue;
            }
            for record in batch.records(&Limits::stored())? {
                let record = record?;
                if (self.position.next_offset..read.next_offset).contains(&record.offset) {
                    self.state.apply(
                        record.offset,
                        record.key.as_deref().unwrap_or_default(),
                        record.value.as_deref(),
                    );
                }
            }
            if self.state.reserved_at() >= Some(batch.header().base_offset) {
                self.reserved_in = batch.header().leader_epoch.max(0).unsigned_abs().into();
            }
        }
        let is_at_end = read.next_offset >= read.end_offset;
        self.is_loading &= !is_at_end;
        self.position = read;
        Ok(is_at_end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_skipped_once_after_each_recovery_or_restore() {
        let (mut view, none) = (View::empty(Some(Uuid::max())), Predecessors::default());
        assert_eq!(view.reservation(none), []);
        view.position.term = TERM_STRIDE;
        let mut builder = timberline_record::BatchBuilder::with_options(Default::default());
        for Record { key, value } in view.reservation(none) {
            builder
                .append(0, Some(&key), value.as_deref(), &[])
                .unwrap();
        }
        view.extend(&builder.build(None).unwrap()).unwrap();
        assert_eq!(
            (view.position.next_offset, view.reservation(none)),
            (1, Vec::new())
        );
        let restored = Predecessors {
            restored_end: 1,
            ..none
        };
        assert_eq!(view.highest_id(restored), 2 * IDS_SKIPPED);
    }

    #[test]
    fn the_replay_starts_over_only_if_the_log_may_have_lost_something() {
        let read = |end_offset, log_start, compacted_below, term| ReadSchemasResponse {
            batches: Vec::new(),
            next_offset: 10,
            log_start,
            end_offset,
            compacted_below,
            term,
        };
        for (next, offset) in [
            (read(20, 0, 10, 4), 10),
            (read(20, 0, 11, 3), 0),
            (read(20, 1, 0, 3), 0),
            (read(9, 0, 0, 3), 0),
            (read(20, 0, 0, 2 + TERM_STRIDE), 0),
        ] {
            let mut view = View::empty(Some(Uuid::max()));
            assert!(view.apply(read(10, 0, 0, 3)).unwrap());
            view.apply(next).unwrap();
            assert_eq!(
                (view.position.next_offset, view.is_loading),
                (offset, offset == 0)
            );
        }
    }
}
