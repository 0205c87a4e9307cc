//! The offsets of a dead-letter partition that redrives have handled, and the lease of a redrive.

use std::ops::Range;

use timberline_proto::internal::{RedriveLease, redrive_lease::Action};
use timberline_proto::v1::{OffsetRange, RedrivePosition};
use uuid::Uuid;

use crate::offsets::{ALL, Offsets, length};

/// Maximum number of handled ranges that follow an offset which still awaits a redrive.
pub const RANGES_MAX: usize = 10_000;

/// A redrive that does not renew its lease for this long has failed.
const LEASE_MS: u64 = 15_000;

/// Lets one page of a redrive run at a time. It has the holder's ID and its end, and is not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lease(Option<(u64, u64)>);

impl Lease {
    /// Returns false if another redrive has the lease, or may have had it since it was acquired.
    pub(crate) fn request(&mut self, request: RedriveLease, now_ms: u64) -> bool {
        let is_own = self.0.is_some_and(|(id, _)| id == request.id);
        let is_free = self.0.is_none_or(|(_, until_ms)| until_ms <= now_ms);
        match request.action() {
            Action::Release => self.0 = self.0.filter(|_| !is_own),
            action if is_own || is_free && action == Action::Acquire => {
                self.0 = Some((request.id, now_ms + LEASE_MS));
            }
            Action::Acquire | Action::Renew => return false,
        }
        true
    }
}

#[derive(Clone, Debug)]
pub struct Redriven {
    topic: Uuid,
    partition: i32,
    handled: Offsets<()>,
}

impl Redriven {
    /// Finds a partition among the positions of a queue or a group.
    pub fn of(positions: &[RedrivePosition], topic: Uuid, partition: i32) -> Redriven {
        let mut handled = Offsets::default();
        let is_own = |at: &&RedrivePosition| {
            at.topic_id[..] == topic.as_bytes()[..] && at.partition == partition
        };
        if let Some(stored) = positions.iter().find(is_own) {
            handled.set(0..stored.offset, ());
            (stored.handled.iter()).for_each(|range| handled.set(range.from..range.to, ()));
        }
        Redriven {
            topic,
            partition,
            handled,
        }
    }

    pub fn add(&mut self, offsets: Range<i64>) {
        self.handled.set(offsets, ());
    }

    pub(crate) fn remove(&mut self, offset: i64) {
        self.handled.remove(offset..offset.saturating_add(1));
    }

    pub fn contains(&self, offset: i64) -> bool {
        self.handled.get(offset).is_some()
    }

    /// The first offset at or after `from` that is not handled.
    pub fn next(&self, from: i64) -> i64 {
        let first = self.handled.within(from..ALL.end).next();
        first
            .filter(|(range, ())| range.start == from)
            .map_or(from, |(range, ())| range.end)
    }

    /// The number of offsets in a range that are not handled.
    pub fn awaiting(&self, offsets: Range<i64>) -> i64 {
        (length(&offsets) - self.handled.count_within(offsets)).max(0)
    }

    pub fn position(&self) -> RedrivePosition {
        let offset = self.next(0);
        let later = self.handled.within(offset..ALL.end);
        RedrivePosition {
            topic_id: self.topic.as_bytes().to_vec().into(),
            partition: self.partition,
            offset,
            handled: later
                .map(|(range, ())| OffsetRange {
                    from: range.start,
                    to: range.end,
                })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_position_advances_once_the_earlier_offsets_are_handled() {
        let mut redriven = Redriven::of(&[], Uuid::max(), 1);
        redriven.add(2..4);
        redriven.add(6..7);
        let mut stored = Redriven::of(&[redriven.position()], Uuid::max(), 1);
        assert_eq!(
            (stored.next(0), stored.next(2), stored.awaiting(0..10)),
            (0, 4, 7)
        );
        stored.add(0..2);
        let position = stored.position();
        assert_eq!(
            (position.offset, position.handled),
            (4, vec![OffsetRange { from: 6, to: 7 }])
        );
        assert_eq!(
            Redriven::of(&[stored.position()], Uuid::max(), 0).awaiting(0..10),
            10
        );
    }
}
