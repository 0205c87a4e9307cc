//! The offsets of a dead-letter partition that a queue's redrives have handled.

use std::ops::Range;

use timberline_proto::v1::{OffsetRange, RedrivePosition};
use uuid::Uuid;

use super::offsets::{ALL, Offsets, length};

/// Maximum number of handled ranges that follow an offset which still awaits a redrive.
pub const RANGES_MAX: usize = 10_000;

#[derive(Clone, Debug)]
pub struct Redriven {
    topic: Uuid,
    partition: i32,
    handled: Offsets<()>,
}

impl Redriven {
    /// Finds a partition among a queue's positions.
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
