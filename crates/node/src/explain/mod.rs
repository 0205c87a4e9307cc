//! Diagnoses why a consumer group lags. A pure function of the [`Evidence`].
//!
//! Apart from an open transaction, each partition gets only the first [`Cause`] that applies, since
//! a denied or throttled consumer also looks stalled or slow. `findings` describes each cause once.
//! `members` has those about membership, and `queue` does the same for a queue.

mod findings;
mod members;
mod queue;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{AccessDenial, ConsumerActivityResponse, FetchActivity};
use timberline_proto::v1::ExplainGroupResponse;
use timberline_state::groups::core::api::{GroupPhase, MemberView};
use timberline_state::groups::core::events::Change;

pub(crate) use self::queue::diagnose_queue;
use crate::base::activity::{Event, Progress, Rejection};
use crate::replication::positions::Position;

/// Younger transactions are part of normal operation.
const TRANSACTION_AGE_MIN: Duration = Duration::from_secs(2);
/// Older membership changes are ignored.
const EVENT_WINDOW: Duration = Duration::from_secs(1800);
/// A series of disruptions is over after this pause, or after twice its average interval.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(60);
/// The number of disruptions that count as repeated rebalances, and as a crash loop.
const REBALANCES_MIN: usize = 3;
const RESTARTS_MIN: usize = 2;
/// A read that has failed or waited for this long is a cause.
const READ_FAILURE_MIN: Duration = Duration::from_secs(3);
/// The number of consecutive offsets that may plausibly all be transaction markers.
const MARKERS_MAX: i64 = 4;
/// A hot partition receives at least this multiple of the traffic of any other.
const HOT_FACTOR: f64 = 3.0;

pub(crate) fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms.max(0) as u64)
}

/// Everything known about a group.
pub(crate) struct Evidence {
    pub(crate) group: String,
    pub(crate) now: Instant,
    /// How long a record may remain uncommitted.
    pub(crate) max_delay: Duration,
    pub(crate) phase: GroupPhase,
    pub(crate) members: Vec<MemberView>,
    pub(crate) partitions: Vec<PartitionEvidence>,
    /// Membership changes, oldest first.
    pub(crate) events: Vec<Event>,
    pub(crate) rejections: Vec<Rejection>,
    /// When and why a commit has last failed.
    pub(crate) failed_commit: Option<(Instant, String)>,
    pub(crate) activity: ConsumerActivityResponse,
    /// Reasons why the group cannot be declared healthy, although they are not causes of lag.
    pub(crate) gaps: Vec<String>,
}

/// Everything known about a group's use of one partition.
#[derive(Default)]
pub(crate) struct PartitionEvidence {
    pub(crate) topic: String,
    pub(crate) number: i32,
    /// An index into [`Evidence::members`].
    pub(crate) owner: Option<usize>,
    pub(crate) is_subscribed: bool,
    pub(crate) committed: Option<i64>,
    /// A lower bound on the time since the committed offset changed.
    pub(crate) unchanged_for: Option<Duration>,
    pub(crate) progress: Option<Progress>,
    /// Whether an open transaction contains an offset for the partition.
    pub(crate) has_pending_offset: bool,
    pub(crate) fetches: Vec<FetchActivity>,
    /// The leader's response, or the default if there is an `error`.
    pub(crate) position: Position,
    pub(crate) error: Option<ApiError>,
}

/// The causes, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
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

impl PartitionEvidence {
    /// The age of the first uncommitted record.
    fn delay(&self) -> Duration {
        millis(
            self.position
                .age_ms
                .filter(|_| self.position.unread > 0)
                .unwrap_or(0),
        )
    }

    /// How long a record has been available without any progress.
    fn stalled_for(&self) -> Duration {
        self.delay()
            .min(self.unchanged_for.unwrap_or(Duration::MAX))
    }

    fn last_fetch(&self) -> Option<&FetchActivity> {
        self.fetches.iter().min_by_key(|fetch| fetch.idle_ms)
    }

    /// Whether the first uncommitted record was sent to a client.
    fn was_fetched(&self) -> bool {
        self.was_fetched_within(Duration::MAX)
    }

    fn was_fetched_within(&self, age: Duration) -> bool {
        let mut recent = (self.fetches.iter()).filter(|fetch| millis(fetch.idle_ms) <= age);
        recent.any(|fetch| fetch.next_offset > self.position.next_record)
    }

    /// Whether a client that had waited for the first uncommitted record got it within `age`.
    fn was_awaited_within(&self, age: Duration) -> bool {
        self.fetches.iter().any(|fetch| {
            millis(fetch.resumed_ms) < age
                && (fetch.resumed_offset).is_some_and(|offset| offset <= self.position.next_record)
        })
    }

    /// Whether everything but the last record is committed, as if the application committed each
    /// record's own offset instead of the next one.
    fn is_one_behind(&self) -> bool {
        self.committed.is_some() && self.position.unread == 1 && self.was_fetched()
    }

    /// Why the broker cannot deliver the next records.
    fn read_failure(&self) -> Option<&str> {
        let is_lasting = |fetch: &&FetchActivity| millis(fetch.failing_ms) >= READ_FAILURE_MIN;
        let latest = self.last_fetch().map(|fetch| fetch.next_offset);
        let failing = self
            .fetches
            .iter()
            .filter(|fetch| Some(fetch.next_offset) == latest);
        let seen = failing
            .filter(is_lasting)
            .map(|fetch| fetch.failure.as_str())
            .next();
        let is_needed =
            self.position.is_unreadable && self.position.unread > 0 && !self.was_fetched();
        seen.or(is_needed.then_some("tiered storage fails to provide the records"))
    }

    /// The first offset that was deleted before the group read it.
    fn lost_from(&self) -> Option<i64> {
        let (committed, log_start) = (self.committed?, self.position.log_start);
        // A single offset is usually the marker after the last record read.
        // A few may be markers too, if the owner was sent them all.
        let was_sent = |fetch: &FetchActivity| {
            log_start - committed <= MARKERS_MAX
                && fetch.start_offset <= committed
                && fetch.next_offset >= log_start
                && fetch.deleted_offset.is_none()
        };
        let latest = self.last_fetch().filter(|_| self.owner.is_some());
        if committed < log_start - 1 && !latest.is_some_and(was_sent) {
            return Some(committed);
        }
        // The consumer may already have reset its position and committed.
        let earlier = self.progress?.earlier_offset();
        let requested = self.fetches.iter().filter_map(|fetch| fetch.deleted_offset);
        requested
            .filter(|offset| (earlier..log_start - 1).contains(offset))
            .min()
    }

    fn read_rate(&self) -> Option<f64> {
        self.progress?.rate()
    }
}

impl Evidence {
    pub(crate) fn new(group: &str, max_delay: Duration, now: Instant) -> Evidence {
        Evidence {
            group: group.to_owned(),
            now,
            max_delay,
            phase: GroupPhase::Empty,
            members: Vec::new(),
            partitions: Vec::new(),
            events: Vec::new(),
            rejections: Vec::new(),
            failed_commit: None,
            activity: ConsumerActivityResponse::default(),
            gaps: Vec::new(),
        }
    }

    /// The delay that is normal for a partition, given how often the group commits.
    fn tolerance(&self, partition: &PartitionEvidence) -> Duration {
        let interval = partition
            .progress
            .and_then(|progress| progress.commit_interval());
        self.max_delay.max(interval.unwrap_or_default() * 3 / 2)
    }

    fn lags(&self, partition: &PartitionEvidence) -> bool {
        partition.delay() >= self.tolerance(partition)
    }

    fn advances(&self, partition: &PartitionEvidence) -> bool {
        partition.stalled_for() < self.tolerance(partition)
    }

    /// Whether the group has offsets for the partition but no longer subscribes to it.
    fn is_unsubscribed(&self, partition: &PartitionEvidence) -> bool {
        let subscribes = |member: &MemberView| {
            member
                .subscription
                .topics
                .iter()
                .any(|topic| **topic == partition.topic)
        };
        partition.owner.is_none()
            && !partition.is_subscribed
            && self.phase == GroupPhase::Stable
            && !self.members.iter().any(subscribes)
    }

    /// The denials that affect the group. Strangers cannot disturb a group that has members.
    fn denials(&self) -> impl Iterator<Item = &AccessDenial> {
        let is_waiting = self.members.is_empty()
            && (self.partitions.is_empty()
                || self
                    .partitions
                    .iter()
                    .any(|partition| partition.position.unread > 0));
        self.activity
            .denials
            .iter()
            .filter(move |denial| denial.is_known_client || is_waiting)
    }

    /// The events within `window` that caused an avoidable rebalance, if there are at least `min`
    /// and the series continues. Members that only join, or only leave, are scaling the group.
    fn disruptions(&self, window: Duration, min: usize) -> Vec<&Event> {
        let (mut found, mut previous) = (Vec::new(), None::<&Event>);
        for event in self
            .events
            .iter()
            .filter(|event| self.now - event.at <= window.min(EVENT_WINDOW))
        {
            let before = previous.map(|previous| previous.membership.change);
            match event.membership.change {
                Change::Joined if before.is_some_and(Change::is_departure) => {
                    found.extend(previous)
                }
                // A cooperative rebalance includes one rejoin.
                Change::Rejoined if before == Some(Change::Rejoined) => found.push(event),
                Change::Resubscribed => found.push(event),
                _ => {}
            }
            previous = Some(event);
        }
        let continues = |first: &Event, last: &Event| {
            let interval = (last.at - first.at) / (found.len() as u32 - 1);
            self.now - last.at <= QUIET_PERIOD_MIN.max(2 * interval)
        };
        match found[..] {
            [first, .., last] if found.len() >= min && continues(first, last) => found,
            _ => Vec::new(),
        }
    }

    fn rebalances_repeatedly(&self) -> bool {
        self.exceed_rolling_restart(&self.disruptions(EVENT_WINDOW, REBALANCES_MIN))
    }

    /// Whether the disruptions are more than an orderly replacement of each member.
    fn exceed_rolling_restart(&self, disruptions: &[&Event]) -> bool {
        disruptions.iter().any(|disruption| {
            let is_its_join = |event: &Event| {
                event.at >= disruptions[0].at
                    && event.membership.change == Change::Joined
                    && event.membership.member == disruption.membership.member
            };
            !matches!(
                disruption.membership.change,
                Change::Left | Change::Replaced
            ) || self.events.iter().any(is_its_join)
        })
    }

    /// Whether a commit has failed too recently for a member to be blamed.
    fn has_commit_failed(&self) -> bool {
        let is_recent = |at: Instant| self.now.saturating_duration_since(at) < self.max_delay;
        (self.failed_commit.as_ref()).is_some_and(|(at, _)| is_recent(*at))
    }

    /// Whether a member has stopped sending heartbeats.
    fn is_silent(&self, member: usize) -> bool {
        let member = &self.members[member];
        !member.connected || millis(member.silent_ms) >= self.max_delay.max(Duration::from_secs(10))
    }

    /// The time since a current member joined, if that is remembered.
    fn member_age(&self, member: usize) -> Duration {
        let joins = self
            .events
            .iter()
            .rev()
            .filter(|event| event.membership.change == Change::Joined);
        let mut joins = joins.filter(|event| event.membership.member == self.members[member].id);
        joins
            .next()
            .map_or(Duration::MAX, |event| self.now - event.at)
    }

    /// The departures of members that were restarted without getting past the partition's record.
    fn restarts(&self, partition: &PartitionEvidence) -> Vec<&Event> {
        let stalled_for = partition.stalled_for();
        let mut restarts = self.disruptions(stalled_for, RESTARTS_MIN);
        restarts.retain(|event| event.membership.change.is_departure());
        let is_loop = restarts.len() >= RESTARTS_MIN
            && self.exceed_rolling_restart(&restarts)
            && stalled_for >= self.tolerance(partition) / 2
            // An owner that outlived the restarts is not the one that crashes.
            && partition.owner.is_none_or(|owner| self.member_age(owner) <= self.now - restarts[0].at);
        if is_loop { restarts } else { Vec::new() }
    }

    /// The producer whose open transaction the group is waiting for.
    fn blocking_producer(&self, partition: &PartitionEvidence) -> Option<i64> {
        let open = partition.position.open_transaction?;
        let mut fetches = partition.fetches.iter();
        let waits = fetches.any(|fetch| fetch.read_committed && fetch.next_offset == open.offset);
        let may_wait = partition.fetches.iter().any(|fetch| fetch.read_committed);
        let next = partition.position.next_record;
        let is_blocked = may_wait && next == open.offset || waits && next < open.offset;
        // A group that advances regularly is used to waiting for its producer's transactions.
        let age_min = match partition
            .progress
            .and_then(|progress| progress.commit_interval())
        {
            Some(_) => self.tolerance(partition),
            None => TRANSACTION_AGE_MIN,
        };
        (is_blocked && millis(open.age_ms) >= age_min).then_some(open.producer_id)
    }

    /// `busy` holds the members that are working through a backlog.
    fn cause_of(
        &self,
        partition: &PartitionEvidence,
        busy: &HashSet<usize>,
        denials: &[&AccessDenial],
    ) -> Option<Cause> {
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
        let position = &partition.position;
        if partition.committed > Some(position.end) {
            return Some(Cause::BeyondEnd);
        }
        // The fetches of a group without members may be those of a client that has exited.
        let is_at_transaction = !self.members.is_empty()
            && position
                .open_transaction
                .is_some_and(|open| open.offset == position.next_record);
        if position.unread == 0 || is_at_transaction && self.blocking_producer(partition).is_some()
        {
            return None;
        }
        if let Some(cause) = self.cause_of_restarts(partition) {
            return Some(cause);
        }
        if !self.activity.throttles.is_empty() && partition.owner.is_some() {
            return Some(Cause::Quota);
        }
        if !self.lags(partition) {
            return None;
        }
        let stable_for = self
            .events
            .last()
            .map_or(Duration::MAX, |event| self.now - event.at);
        let is_moving = self.advances(partition) && partition.read_rate().is_some();
        Some(match partition.owner {
            // Clients that assign partitions themselves commit without being members.
            None if is_moving && partition.stalled_for() < stable_for => Cause::SlowConsumers,
            _ if self.members.is_empty() => Cause::NoMembers,
            Some(owner) if busy.contains(&owner) => Cause::SlowConsumers,
            _ if self.advances(partition) || stable_for < self.max_delay => Cause::Unknown,
            _ if self.phase != GroupPhase::Stable => Cause::Rebalances,
            _ if partition.has_pending_offset => Cause::PendingOffsets,
            Some(owner) if self.is_silent(owner) => Cause::StalledMember(owner),
            _ if self.has_commit_failed() => Cause::Unknown,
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
        })
    }

    /// Whether a partition has received far more records than each of its topic's other partitions
    /// since its first unread record.
    fn is_hot(&self, hot: &PartitionEvidence) -> bool {
        let mut others = self
            .partitions
            .iter()
            .filter(|other| other.topic == hot.topic && other.number != hot.number);
        let received = others.clone().map(|other| {
            let active = hot
                .delay()
                .saturating_sub(other.unchanged_for.unwrap_or_default());
            let read = match other.read_rate() {
                _ if active.is_zero() => 0.0,
                // What it read before its first known commit may be a backlog of the same age.
                _ if other
                    .progress
                    .is_some_and(|at| self.now - at.known_since < hot.delay()) =>
                {
                    f64::INFINITY
                }
                // An idle period dilutes the rate, so everything that it was measured from counts.
                Some(rate) => {
                    let measured = other.progress.map_or(0, |known| known.measured_offsets());
                    (rate * active.as_secs_f64()).max(measured as f64)
                }
                None => f64::INFINITY,
            };
            (other.position.unread as f64 + read)
                .min((other.position.end - other.position.log_start) as f64)
        });
        // The backlog may be older than the other partitions, or than a change of the keys.
        let write_rate = |partition: &PartitionEvidence| {
            let rates = partition.fetches.iter().filter_map(|at| at.write_rate);
            rates.reduce(f64::max).filter(|rate| *rate > 0.0)
        };
        let is_as_busy = |other| {
            (write_rate(other).zip(write_rate(hot))).is_some_and(|(other, hot)| hot < 2.0 * other)
        };
        !others.any(is_as_busy)
            && received
                .reduce(f64::max)
                .is_some_and(|most| hot.position.unread as f64 >= HOT_FACTOR * most)
    }

    /// Groups the affected partitions by cause, highest lag first.
    fn causes(&self) -> BTreeMap<Cause, Vec<&PartitionEvidence>> {
        if self.phase == GroupPhase::Damaged {
            return BTreeMap::from([(Cause::GroupDamaged, Vec::new())]);
        }
        let mut partitions: Vec<_> = self
            .partitions
            .iter()
            .filter(|partition| !self.is_unsubscribed(partition))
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
                // The hot partition also delays the other partitions of its consumer.
                slow.retain(|other| other.owner != worst.owner);
                causes.insert(Cause::HotPartition, vec![worst]);
            }
            causes.extend((!slow.is_empty()).then_some((Cause::SlowConsumers, slow)));
        }
        causes
    }
}

pub(crate) fn diagnose(evidence: &Evidence) -> ExplainGroupResponse {
    let mut explanation = findings::report(evidence, &evidence.causes());
    explanation.notes.extend(evidence.single_duplicate());
    explanation
}
