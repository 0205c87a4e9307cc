//! Decides what may still be written as a disk fills (ADR 0063). Performs no I/O.
//!
//! **Invariant.** Each [`Priority`] stops while some space is left for the higher ones.

use crate::files::space::DiskSpace;
use crate::format::frame::EntryKind;
use crate::options::LogConfig;

/// How far into the free space and the reserve file a write may go. The lowest stops first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// New records and new replicas leave the margin.
    New,
    /// Records that a leader has already accepted leave half of the margin.
    Replicated,
    /// Writes that a commit waits for use all free space.
    Awaited,
    /// The coordinators' logs also use their own part of the reserve, and a quarter of the rest.
    State,
    /// Writes that lead to a deletion leave half of the reserve's minimum size.
    FreesSpace,
    /// The metadata log, checkpoints and recovery use everything.
    Essential,
}

/// The sizes of the reserve file, without the part for the coordinators' logs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReserveSize {
    pub(crate) minimum: u64,
    /// At least the minimum. It grows with the number of logs.
    pub(crate) for_logs: u64,
}

/// Why a follower writes what its leader has sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Urgency {
    /// The other replicas commit without it.
    Routine,
    /// The leader cannot commit without it.
    Awaited,
    /// It lets the follower delete more than it adds.
    FreesSpace,
}

impl Priority {
    /// The lowest priority of any write to this log.
    pub(crate) fn of_log(config: &LogConfig) -> Priority {
        match (config.makes_space, config.is_state_log) {
            (true, _) => Priority::Essential,
            (false, true) => Priority::State,
            (false, false) => Priority::New,
        }
    }

    /// The priority of an entry that has been admitted to a log of this priority.
    pub(crate) fn of_entry(self, kind: EntryKind) -> Priority {
        self.max(match kind {
            // Moving a replica off a full disk requires membership changes.
            EntryKind::LogStart
            | EntryKind::Tier
            | EntryKind::Decision
            | EntryKind::Noop
            | EntryKind::Config => Priority::FreesSpace,
            _ => Priority::Awaited,
        })
    }

    /// The priority of an entry that a follower receives.
    pub(crate) fn of_replicated(self, kind: EntryKind, urgency: Urgency) -> Priority {
        match (kind, urgency) {
            (_, Urgency::FreesSpace) => self.max(Priority::FreesSpace),
            (EntryKind::Data, Urgency::Routine) => self.max(Priority::Replicated),
            _ => self.of_entry(kind),
        }
    }

    /// The priority of a snapshot that a follower receives.
    pub(crate) fn of_snapshot(self, urgency: Urgency) -> Priority {
        self.max(match urgency {
            Urgency::Routine => Priority::New,
            Urgency::Awaited => Priority::Awaited,
            Urgency::FreesSpace => Priority::FreesSpace,
        })
    }

    /// Whether `bytes` are expected to fit. Without a margin, the size is unknown, and they are tried.
    pub(crate) fn fits(self, bytes: u64, space: DiskSpace, reserve_minimum: u64) -> bool {
        let (free, margin) = (space.free_bytes, space.margin_bytes);
        let available = match self {
            _ if margin == 0 => return true,
            Priority::New => free.checked_sub(margin),
            Priority::Replicated => free.checked_sub(margin / 2),
            Priority::Awaited | Priority::State => Some(free),
            Priority::FreesSpace => Some(free + reserve_minimum / 2),
            Priority::Essential => Some(free + reserve_minimum),
        };
        available.is_some_and(|available| bytes <= available)
    }

    /// The size to which a write may shrink the reserve file. `None` if it may not use it.
    pub(crate) fn reserve_floor(self, size: ReserveSize) -> Option<u64> {
        match self {
            Priority::New | Priority::Replicated | Priority::Awaited => None,
            Priority::State => Some(size.for_logs / 4 * 3),
            Priority::FreesSpace => Some(size.minimum / 2),
            Priority::Essential => Some(0),
        }
    }
}

/// Whether a follower has room for what it lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CatchUp {
    /// The last write succeeded.
    #[default]
    Following,
    /// Entries or a snapshot did not fit.
    LacksRoom,
    /// The follower has given up a snapshot. The leader sends entries instead if it has them.
    Rejected,
    /// A snapshot seems to fit after an earlier one was given up.
    Retrying,
    /// It has given up a second snapshot, so it cannot catch up beside its old copy.
    Stuck,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CatchUpEvent {
    Stored,
    DidNotFit,
    SnapshotFits,
    SnapshotGivenUp,
}

impl CatchUp {
    pub(crate) fn after(self, event: CatchUpEvent) -> CatchUp {
        use CatchUp::{Following, LacksRoom, Rejected, Retrying, Stuck};
        use CatchUpEvent::{DidNotFit, SnapshotFits, SnapshotGivenUp, Stored};
        match (self, event) {
            (_, Stored) | (Following | LacksRoom, SnapshotFits) => Following,
            (Following | LacksRoom, DidNotFit) => LacksRoom,
            (Following | LacksRoom, SnapshotGivenUp) | (Rejected | Retrying, DidNotFit) => Rejected,
            (Rejected | Retrying | Stuck, SnapshotFits) => Retrying,
            (Rejected | Retrying | Stuck, SnapshotGivenUp) | (Stuck, DidNotFit) => Stuck,
        }
    }
}

/// What a leader does with new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The leader and a majority have room.
    Accept,
    /// Rejects them, and passes its leadership to a replica with room.
    Transfer,
    /// Trims would wait behind entries that no majority can store.
    Reject,
}

impl Admission {
    /// `full` and `with_room` count the voters that are online, including the leader.
    pub fn decide(voters: usize, full: usize, with_room: usize, is_leader_full: bool) -> Admission {
        match (full == 0, with_room * 2 > voters, is_leader_full) {
            (true, ..) | (_, true, false) => Admission::Accept,
            (false, true, true) => Admission::Transfer,
            (false, false, _) => Admission::Reject,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{Awaited, Essential, FreesSpace, New, Replicated, State};
    use super::*;

    #[test]
    fn each_priority_stops_at_its_limit() {
        let space = DiskSpace {
            total_bytes: 2000,
            free_bytes: 150,
            margin_bytes: 100,
        };
        let size = ReserveSize {
            minimum: 40,
            for_logs: 80,
        };
        for (priority, most, floor) in [
            (New, 50, None),
            (Replicated, 100, None),
            (Awaited, 150, None),
            (State, 150, Some(60)),
            (FreesSpace, 170, Some(20)),
            (Essential, 190, Some(0)),
        ] {
            let fits = [most, most + 1].map(|bytes| priority.fits(bytes, space, size.minimum));
            assert_eq!(
                (fits, priority.reserve_floor(size)),
                ([true, false], floor),
                "{priority:?}"
            );
        }
        assert!(!New.fits(
            0,
            DiskSpace {
                free_bytes: 99,
                ..space
            },
            40
        ));
    }

    #[test]
    fn each_write_has_its_priority() {
        use EntryKind::{Command, Data, LogStart};
        // Each row: on the leader, and on a follower with each urgency.
        for (log, kind, expected) in [
            (New, Some(Data), [Awaited, Replicated, Awaited, FreesSpace]),
            (New, Some(Command), [Awaited, Awaited, Awaited, FreesSpace]),
            (New, Some(LogStart), [FreesSpace; 4]),
            (New, None, [New, New, Awaited, FreesSpace]),
            (State, Some(Data), [State, State, State, FreesSpace]),
            (State, Some(LogStart), [FreesSpace; 4]),
            (State, None, [State, State, State, FreesSpace]),
            (Essential, Some(Command), [Essential; 4]),
            (Essential, None, [Essential; 4]),
        ] {
            let followers = [Urgency::Routine, Urgency::Awaited, Urgency::FreesSpace].map(
                |urgency| match kind {
                    Some(kind) => log.of_replicated(kind, urgency),
                    None => log.of_snapshot(urgency),
                },
            );
            assert_eq!(
                kind.map_or(log, |kind| log.of_entry(kind)),
                expected[0],
                "{log:?} {kind:?}"
            );
            assert_eq!(followers, expected[1..], "{log:?} {kind:?}");
        }
    }

    #[test]
    fn a_follower_is_stuck_after_two_snapshots_without_a_write() {
        use CatchUp::{Following, LacksRoom, Rejected, Retrying, Stuck};
        use CatchUpEvent::{DidNotFit, SnapshotFits, SnapshotGivenUp, Stored};
        for (state, expected) in [
            (Following, [Following, LacksRoom, Following, Rejected]),
            (LacksRoom, [Following, LacksRoom, Following, Rejected]),
            (Rejected, [Following, Rejected, Retrying, Stuck]),
            (Retrying, [Following, Rejected, Retrying, Stuck]),
            (Stuck, [Following, Stuck, Retrying, Stuck]),
        ] {
            let events = [Stored, DidNotFit, SnapshotFits, SnapshotGivenUp];
            assert_eq!(
                events.map(|event| state.after(event)),
                expected,
                "{state:?}"
            );
        }
    }

    #[test]
    fn records_need_room_on_the_leader_and_a_majority() {
        for (voters, full, with_room, is_leader_full, expected) in [
            (3, 0, 1, false, Admission::Accept),
            (3, 1, 2, false, Admission::Accept),
            (3, 1, 2, true, Admission::Transfer),
            (3, 1, 1, false, Admission::Reject),
            (3, 2, 1, true, Admission::Reject),
            (1, 1, 0, true, Admission::Reject),
        ] {
            assert_eq!(
                Admission::decide(voters, full, with_room, is_leader_full),
                expected
            );
        }
    }
}
