//! Chooses the causes of a group's lag.
//!
//! Apart from an open transaction, each partition gets only the first [`Cause`] that applies, since
//! a denied or throttled consumer also looks stalled or slow.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use timberline_proto::error::Reason;
use timberline_proto::internal::AccessDenial;
use timberline_state::groups::core::api::GroupPhase;

use super::{Evidence, PartitionEvidence, millis};

/// A hot partition receives at least this multiple of the traffic of any other.
const HOT_FACTOR: f64 = 3.0;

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

/// Why the group cannot continue from its offset, whatever its members do.
fn obstacle(partition: &PartitionEvidence, denials: &[&AccessDenial]) -> Option<Cause> {
    match partition.error.as_ref().map(|error| error.reason) {
        Some(Some(Reason::NoLeader | Reason::NotLeader | Reason::PeerUnreachable)) => {
            return Some(Cause::NoLeader);
        }
        Some(Some(Reason::DataDamaged)) => return Some(Cause::Unreadable),
        _ if partition.read_failure().is_some() => return Some(Cause::Unreadable),
        Some(_) => return Some(Cause::Unknown),
        None => {}
    }
    if denials.iter().any(|denial| {
        denial
                .topic
                .as_ref()
                .is_none_or(|topic| *topic == partition.topic)
                // A stranger who only looked at the group must not hide why it has stopped.
                && (denial.is_known_client || partition.committed.is_none())
    }) {
        return Some(Cause::AccessDenied);
    }
    if partition.lost_from().is_some() {
        return Some(Cause::RecordsLost);
    }
    partition.is_beyond_end().then_some(Cause::BeyondEnd)
}

impl Evidence {
    /// `busy` holds the members that are working through a backlog.
    fn cause_of(
        &self,
        partition: &PartitionEvidence,
        busy: &HashSet<usize>,
        denials: &[&AccessDenial],
    ) -> Option<Cause> {
        if let Some(cause) = obstacle(partition, denials) {
            return Some(cause);
        }
        let position = &partition.position;
        // The fetches of a group without members may be those of a client that has exited.
        let is_at_transaction = !self.members.is_empty()
            && position
                .open_transaction
                .is_some_and(|open| open.offset <= position.next_record);
        if position.unread == 0 || is_at_transaction && self.blocking_producer(partition).is_some()
        {
            return None;
        }
        if let Some(cause) = self.cause_of_restarts(partition) {
            return Some(cause);
        }
        let is_throttled = partition.last_fetch().and_then(|at| at.is_throttled);
        // Clients that assign partitions themselves are no members.
        let is_fetching =
            (partition.last_fetch()).is_some_and(|at| millis(at.idle_ms) < self.max_delay);
        let is_read = partition.owner.is_some() || is_throttled.is_some() && is_fetching;
        if !self.activity.throttles.is_empty() && is_read && is_throttled != Some(false) {
            return Some(Cause::Quota);
        }
        let is_age_uncertain = position.is_unreadable || self.may_hide_old_records(partition);
        if is_age_uncertain && !self.lags(partition) {
            // The age of the first uncommitted record is only a lower bound.
            return Some(Cause::Unknown);
        }
        self.lags(partition)
            .then(|| self.cause_of_lag(partition, busy))
    }

    /// Whether commits are overdue, and compaction may have removed older unread records.
    fn may_hide_old_records(&self, partition: &PartitionEvidence) -> bool {
        let owned_for = partition.owner.map(|owner| self.member_age(owner));
        let uncommitted_for = partition.unchanged_for.or(owned_for);
        partition.skips_records() && uncommitted_for >= Some(self.tolerance(partition))
    }

    /// Why a partition lags although its records can be read. A member is blamed last, once every
    /// other explanation is excluded.
    fn cause_of_lag(&self, partition: &PartitionEvidence, busy: &HashSet<usize>) -> Cause {
        let stable_for = self
            .events
            .last()
            .map_or(Duration::MAX, |event| self.now - event.at);
        let is_moving = self.advances(partition) && partition.read_rate().is_some();
        match partition.owner {
            // Clients that assign partitions themselves commit without being members.
            None if is_moving && partition.stalled_for() < stable_for => Cause::SlowConsumers,
            Some(owner) if busy.contains(&owner) => Cause::SlowConsumers,
            _ if self.awaits_members(partition).is_some() => Cause::Unknown,
            _ if self.members.is_empty() => Cause::NoMembers,
            _ if self.advances(partition) || stable_for < self.max_delay => Cause::Unknown,
            _ if self.phase != GroupPhase::Stable => Cause::Rebalances,
            _ if partition.has_pending_offset => Cause::PendingOffsets,
            Some(owner) if self.is_silent(owner) => Cause::StalledMember(owner),
            _ if self.has_commit_failed() || self.may_have_lost_commit(partition) => Cause::Unknown,
            _ if partition.was_awaited_within(self.tolerance(partition)) => Cause::Unknown,
            // A client that fetches nothing may be unable to reach the leader.
            Some(owner)
                if partition.was_fetched_within(self.member_age(owner))
                    && !partition.is_one_behind() =>
            {
                Cause::StalledMember(owner)
            }
            None if !partition.was_fetched()
                || partition
                    .last_fetch()
                    .is_some_and(|at| millis(at.idle_ms) >= self.max_delay) =>
            {
                Cause::Unassigned
            }
            _ => Cause::Unknown,
        }
    }

    /// Whether a partition has received far more records than each of its topic's other partitions
    /// since its first unread record.
    pub(super) fn is_hot(&self, hot: &PartitionEvidence) -> bool {
        let others = (self.partitions.iter())
            .filter(|other| other.topic == hot.topic && other.number != hot.number);
        let is_cooler = |other: &PartitionEvidence| {
            let (received, unread) = (
                other.received_within(hot.delay(), self.now),
                hot.position.unread as f64,
            );
            // The backlog may be older than the other partition, or than a change of the keys.
            let rates = other.write_rate().zip(hot.write_rate());
            let is_counted = unread >= HOT_FACTOR * received
                && rates.is_none_or(|(other, hot)| hot >= 2.0 * other);
            // Without a count for that whole time, the recent rate must account for the backlog.
            let is_measured = rates.is_some_and(|(other, rate)| {
                rate >= HOT_FACTOR * other && 2.0 * rate * hot.delay().as_secs_f64() >= unread
            });
            other.error.is_none() && (is_counted || is_measured)
        };
        !hot.has_unread_siblings
            && others.clone().next().is_some()
            && others.into_iter().all(is_cooler)
    }

    /// Groups the affected partitions by cause, highest lag first.
    pub(super) fn causes(&self) -> BTreeMap<Cause, Vec<&PartitionEvidence>> {
        if self.phase == GroupPhase::Damaged {
            return BTreeMap::from([(Cause::GroupDamaged, Vec::new())]);
        }
        let mut partitions: Vec<_> = self
            .partitions
            .iter()
            // A wrong offset loses records whether or not a member waits for them now.
            .filter(|partition| {
                !self.is_unsubscribed(partition)
                    || partition.lost_from().is_some()
                    || partition.error.is_none() && partition.is_beyond_end()
            })
            .collect();
        partitions.sort_by_key(|partition| std::cmp::Reverse(partition.position.unread));
        let working = partitions.iter().filter(|partition| {
            self.lags(partition) && self.advances(partition) && partition.read_rate().is_some()
        });
        let busy = working.filter_map(|partition| partition.owner).collect();
        let denials: Vec<_> = self.denials().collect();
        let mut causes = BTreeMap::<_, Vec<_>>::new();
        for partition in partitions {
            let blocked = self
                .blocking_producer(partition)
                .map(Cause::OpenTransaction);
            for cause in blocked
                .into_iter()
                .chain(self.cause_of(partition, &busy, &denials))
            {
                causes.entry(cause).or_default().push(partition);
            }
        }
        if !denials.is_empty() {
            causes.entry(Cause::AccessDenied).or_default();
        }
        if !self.duplicates().is_empty() {
            causes.entry(Cause::DuplicateInstance).or_default();
        }
        if !self.rejected_joins().is_empty() {
            causes.entry(Cause::RejectedJoin).or_default();
        }
        let of_restarts = [
            Cause::DuplicateInstance,
            Cause::PollTimeout,
            Cause::CrashLoop,
        ];
        let is_explained = of_restarts.iter().any(|cause| causes.contains_key(cause));
        if is_explained {
            // The restarts also hold up the partitions that nobody got to fetch.
            causes.remove(&Cause::Rebalances);
        } else if self.rebalances_repeatedly() {
            causes.entry(Cause::Rebalances).or_default();
        }
        if let Some(mut slow) = causes.remove(&Cause::SlowConsumers) {
            let worst = slow[0];
            if self.is_hot(worst) {
                // The hot partition also delays the other partitions of its consumer, but does not
                // explain a backlog that exceeds its own.
                slow.remove(0);
                let shared = slow.iter().filter(|other| other.owner == worst.owner);
                if shared.map(|other| other.position.unread).sum::<i64>() < worst.position.unread {
                    slow.retain(|other| other.owner != worst.owner);
                }
                causes.insert(Cause::HotPartition, vec![worst]);
            }
            causes.extend((!slow.is_empty()).then_some((Cause::SlowConsumers, slow)));
        }
        causes
    }
}
