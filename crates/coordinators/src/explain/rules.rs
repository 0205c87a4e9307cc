//! The order in which the causes of a group's lag are considered.
//!
//! The list of causes is closed. A case that a rule gets wrong becomes `Unknown`.

use std::collections::HashSet;
use std::time::Duration;

use timberline_proto::error::Reason;
use timberline_proto::internal::AccessDenial;
use timberline_proto::v1::Remedy;
use timberline_state::groups::core::api::{GroupPhase, MemberView};

use self::Cause::*;
use self::Verdict::{Fine, Is, Restarts, StalledOwner};
use super::{Evidence, PartitionEvidence, millis};

/// The causes, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    GroupDamaged,
    AccessDenied,
    NoLeader,
    Unreadable,
    RecordsLost,
    BeyondEnd,
    DuplicateInstance,
    RejectedJoin,
    /// With the producer ID.
    OpenTransaction(i64),
    PendingOffsets,
    HandlersWaiting,
    HandlerRetries,
    PollTimeout,
    CrashLoop,
    Rebalances,
    Quota,
    NoMembers,
    Unassigned,
    /// With the member's index.
    StalledMember(usize),
    HotPartition,
    SlowConsumers,
    Unknown,
}

impl Cause {
    /// Restarts also hold up the partitions that nobody got to fetch.
    pub(super) fn explains_rebalances(self) -> bool {
        matches!(self, DuplicateInstance | PollTimeout | CrashLoop)
    }

    pub(super) fn remedies(self) -> &'static [Remedy] {
        match self {
            AccessDenied | Quota => &[Remedy::ChangeAccess],
            NoLeader | Unreadable => &[Remedy::CheckCluster],
            RecordsLost => &[Remedy::Seek, Remedy::ChangeRetention],
            BeyondEnd | CrashLoop => &[Remedy::Seek],
            OpenTransaction(_) | PendingOffsets => &[Remedy::EndTransaction],
            _ => &[],
        }
    }
}

enum Verdict {
    Fine,
    Is(Cause),
    /// The cause depends on why the members restart.
    Restarts,
    StalledOwner,
}

pub(super) fn is_waiting(member: &MemberView) -> bool {
    member
        .wait
        .as_ref()
        .is_some_and(|wait| !wait.others_succeed)
}

type PartitionRule = (Verdict, fn(&Case<'_>) -> bool);
type GroupRule = (Cause, fn(&Evidence) -> bool);

/// A partition gets only the first verdict that applies, since a denied or throttled consumer also
/// looks stalled or slow. Without one, the cause is unknown.
#[rustfmt::skip]
const PARTITION_RULES: &[PartitionRule] = &[
    // The group cannot continue from its offset, whatever its members do.
    (Is(NoLeader), |case| case.fails_with(&[Reason::NoLeader, Reason::NotLeader, Reason::PeerUnreachable])),
    (Is(Unreadable), |case| case.fails_with(&[Reason::DataDamaged]) || case.partition.read_failure().is_some()),
    (Is(Unknown), |case| case.partition.error.is_some()),
    (Is(AccessDenied), |case| case.is_denied()),
    (Is(RecordsLost), |case| case.partition.lost_from().is_some()),
    (Is(BeyondEnd), |case| case.partition.is_beyond_end()),
    // An open transaction is reported in addition to these causes.
    (Fine, |case| case.partition.position.unread == 0 || case.is_at_transaction()),
    // These need not have caused a delay yet.
    (Is(HandlersWaiting), |case| case.partition.owner.is_some_and(|owner| is_waiting(&case.group.members[owner]))),
    (Restarts, |case| case.group.cause_of_restarts(case.partition).is_some()),
    (Is(Quota), |case| case.is_throttled()),
    (Is(Unknown), |case| !case.group.lags(case.partition) && case.is_age_uncertain()),
    (Fine, |case| !case.group.lags(case.partition)),
    // The records can be read, but are late. A member is blamed last.
    (Is(SlowConsumers), |case| case.has_busy_reader()),
    (Is(Unknown), |case| case.group.awaits_members(case.partition).is_some()),
    (Is(NoMembers), |case| case.group.members.is_empty()),
    (Is(Unknown), |case| case.group.advances(case.partition) || case.stable_for() < case.group.max_delay),
    (Is(Rebalances), |case| case.group.phase != GroupPhase::Stable),
    (Is(PendingOffsets), |case| case.partition.has_pending_offset),
    (StalledOwner, |case| case.partition.owner.is_some_and(|owner| case.group.is_silent(owner))),
    (Is(HandlerRetries), |case| case.partition.owner.is_some_and(|owner| case.group.members[owner].wait.is_some())),
    (Is(Unknown), |case| case.group.has_commit_failed() || case.group.may_have_lost_commit(case.partition)),
    (Is(Unknown), |case| case.partition.was_awaited_within(case.group.tolerance(case.partition))),
    // A client that fetches nothing may be unable to reach the leader.
    (StalledOwner, |case| case.has_owner_fetched() && !case.partition.is_one_behind()),
    (Is(Unassigned), |case| case.partition.owner.is_none() && (!case.partition.was_fetched() || case.is_fetching() == Some(false))),
];

/// Causes that are reported even if they affect no partition.
pub(super) const GROUP_RULES: &[GroupRule] = &[
    (AccessDenied, |group| group.denials().next().is_some()),
    (DuplicateInstance, |group| !group.duplicates().is_empty()),
    (RejectedJoin, |group| !group.rejected_joins().is_empty()),
    (HandlersWaiting, |group| {
        group.members.iter().any(is_waiting)
    }),
    (Rebalances, Evidence::rebalances_repeatedly),
];

/// Why a group without any cause is still not known to be healthy.
#[derive(Clone, Copy)]
pub(super) enum Doubt {
    MissingEvidence,
    RejectedInstance,
    UnsubscribedLag,
    UnknownLag,
}

type DoubtRule = (Doubt, fn(&Evidence) -> bool);

pub(super) const DOUBTS: &[DoubtRule] = &[
    (Doubt::MissingEvidence, |group| !group.gaps.is_empty()),
    (Doubt::RejectedInstance, |group| {
        group.single_duplicate().is_some()
    }),
    (Doubt::UnsubscribedLag, |group| group.unsubscribed_lag() > 0),
    (Doubt::UnknownLag, |group| {
        group
            .partitions
            .iter()
            .any(|partition| partition.error.is_some())
    }),
];

/// One partition of a group.
pub(super) struct Case<'a> {
    pub(super) group: &'a Evidence,
    pub(super) partition: &'a PartitionEvidence,
    /// The members that are working through a backlog.
    pub(super) busy: &'a HashSet<usize>,
    pub(super) denials: &'a [&'a AccessDenial],
}

impl Case<'_> {
    pub(super) fn cause(&self) -> Option<Cause> {
        let rule = PARTITION_RULES.iter().find(|(_, applies)| applies(self));
        match rule.map_or(&Is(Unknown), |(verdict, _)| verdict) {
            Fine => None,
            Is(cause) => Some(*cause),
            Restarts => self.group.cause_of_restarts(self.partition),
            StalledOwner => self.partition.owner.map(StalledMember),
        }
    }

    fn fails_with(&self, reasons: &[Reason]) -> bool {
        let reason = self.partition.error.as_ref().and_then(|error| error.reason);
        reason.is_some_and(|reason| reasons.contains(&reason))
    }

    /// A stranger who only looked at the group must not hide why it has stopped.
    fn is_denied(&self) -> bool {
        self.denials.iter().any(|denial| {
            (denial.topic.as_ref()).is_none_or(|topic| *topic == self.partition.topic)
                && (denial.is_known_client || self.partition.committed.is_none())
        })
    }

    /// The fetches of a group without members may be those of a client that has exited.
    fn is_at_transaction(&self) -> bool {
        let position = &self.partition.position;
        !self.group.members.is_empty()
            && position
                .open_transaction
                .is_some_and(|open| open.offset <= position.next_record)
            && self.group.blocking_producer(self.partition).is_some()
    }

    fn is_fetching(&self) -> Option<bool> {
        Some(millis(self.partition.last_fetch()?.idle_ms) < self.group.max_delay)
    }

    fn is_throttled(&self) -> bool {
        let is_throttled = self
            .partition
            .last_fetch()
            .and_then(|fetch| fetch.is_throttled);
        // Clients that assign partitions themselves are no members.
        let is_read = self.partition.owner.is_some()
            || is_throttled.is_some() && self.is_fetching() == Some(true);
        !self.group.activity.throttles.is_empty() && is_read && is_throttled != Some(false)
    }

    /// Whether the age of the first uncommitted record is only a lower bound. If commits are overdue,
    /// compaction may have removed older unread records.
    fn is_age_uncertain(&self) -> bool {
        let partition = self.partition;
        let is_overdue =
            partition.unchanged_for.or(self.owned_for()) >= Some(self.group.tolerance(partition));
        partition.position.is_unreadable || partition.skips_records() && is_overdue
    }

    fn owned_for(&self) -> Option<Duration> {
        Some(self.group.member_age(self.partition.owner?))
    }

    fn has_owner_fetched(&self) -> bool {
        self.owned_for()
            .is_some_and(|time| self.partition.was_fetched_within(time))
    }

    fn stable_for(&self) -> Duration {
        self.group
            .events
            .last()
            .map_or(Duration::MAX, |event| self.group.now - event.at)
    }

    fn has_busy_reader(&self) -> bool {
        let partition = self.partition;
        match partition.owner {
            Some(owner) => self.busy.contains(&owner),
            // Clients that assign partitions themselves commit without being members.
            None => {
                self.group.advances(partition)
                    && partition.read_rate().is_some()
                    && partition.stalled_for() < self.stable_for()
            }
        }
    }
}
