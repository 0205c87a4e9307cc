//! Diagnoses why a consumer group lags. A pure function of the [`Evidence`].
//!
//! This file and `partition` derive facts from the evidence, `rules` and `causes` choose the causes, and
//! `findings` describes each of them once. `members` has those about membership, and `queue` does
//! the same for a queue.

mod causes;
mod findings;
mod members;
mod partition;
mod queue;
mod rules;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use timberline_base::activity::{Event, FailedCommit, Rejection};
use timberline_proto::internal::{AccessDenial, ConsumerActivityResponse, FetchActivity};
use timberline_proto::v1::ExplainGroupResponse;
use timberline_state::groups::core::api::{GroupPhase, MemberView};
use timberline_state::groups::core::events::Change;

pub use self::partition::PartitionEvidence;
pub use self::queue::{add_blocking_record, blocked_partitions, diagnose_queue};
use self::rules::Cause;

/// Younger transactions are part of normal operation.
const TRANSACTION_AGE_MIN: Duration = Duration::from_secs(2);
/// Older membership changes are ignored.
const EVENT_WINDOW: Duration = Duration::from_mins(30);
/// A series of disruptions is over after this pause, or after twice its average interval.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(60);
/// Clients can wait for a hung coordinator for their request timeout, 60 s in librdkafka, and then
/// have to rejoin.
const COORDINATOR_SEARCH_MAX: Duration = Duration::from_mins(2);
/// The number of disruptions that count as repeated rebalances, and as a crash loop.
const REBALANCES_MIN: usize = 3;
const RESTARTS_MIN: usize = 2;

pub fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms.max(0) as u64)
}

/// Everything known about a group.
pub struct Evidence {
    pub group: String,
    pub now: Instant,
    /// How long a record may remain uncommitted.
    pub max_delay: Duration,
    /// The shortest observed interval between commits, in any partition.
    pub commit_interval: Option<Duration>,
    /// The time since a commit last lowered an offset.
    pub rewound_ago: Option<Duration>,
    /// The time since the group's members were left to find a new coordinator.
    pub inherited_ago: Option<Duration>,
    pub phase: GroupPhase,
    pub members: Vec<MemberView>,
    pub partitions: Vec<PartitionEvidence>,
    /// Membership changes, oldest first.
    pub events: Vec<Event>,
    pub rejections: Vec<Rejection>,
    /// When and why commits have last failed.
    pub failed_commits: Vec<(Instant, FailedCommit)>,
    pub activity: ConsumerActivityResponse,
    /// Reasons why the group cannot be declared healthy, although they are not causes of lag.
    pub gaps: Vec<String>,
}

impl Evidence {
    pub fn new(group: &str, max_delay: Duration, now: Instant) -> Evidence {
        Evidence {
            group: group.to_owned(),
            now,
            max_delay,
            commit_interval: None,
            rewound_ago: None,
            inherited_ago: None,
            phase: GroupPhase::Empty,
            members: Vec::new(),
            partitions: Vec::new(),
            events: Vec::new(),
            rejections: Vec::new(),
            failed_commits: Vec::new(),
            activity: ConsumerActivityResponse::default(),
            gaps: Vec::new(),
        }
    }

    /// The delay that is normal for a partition, given how often the group commits.
    fn tolerance(&self, partition: &PartitionEvidence) -> Duration {
        let interval = partition
            .progress
            .and_then(|progress| progress.commit_interval());
        let interval = interval.or(self.commit_interval);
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

    fn unsubscribed_lag(&self) -> i64 {
        let unsubscribed = self
            .partitions
            .iter()
            .filter(|partition| self.is_unsubscribed(partition));
        unsubscribed
            .map(|partition| partition.position.unread)
            .sum()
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

    /// Describes the denial of a client that is not known to belong to the group.
    fn denied_stranger(&self) -> Option<String> {
        let denial = self.activity.denials.first();
        let denial = denial.filter(|_| self.denials().next().is_none())?;
        Some(format!(
            "{} It may be meant to be a member.",
            denial.description
        ))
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
        self.failed_commits.iter().any(|(at, _)| is_recent(*at))
    }

    /// Whether a commit has failed since the partition last advanced, other than in a rebalance.
    /// The application may then have processed its records.
    fn may_have_lost_commit(&self, partition: &PartitionEvidence) -> bool {
        self.failed_commits.iter().any(|(at, failed)| {
            let ago = self.now.saturating_duration_since(*at);
            !failed.is_of_rebalance && ago <= partition.stalled_for()
        })
    }

    /// The time since the coordinator changed, if the members may still be waiting for the old one.
    fn awaits_members(&self, partition: &PartitionEvidence) -> Option<Duration> {
        // Offsets are first sampled a moment after the change.
        const SLACK: Duration = Duration::from_secs(5);
        let has_left = self.members.is_empty()
            && (self.events.last()).is_some_and(|event| event.membership.change == Change::Left);
        self.inherited_ago.filter(|ago| {
            let has_advanced = (partition.unchanged_for).is_some_and(|time| time + SLACK < *ago);
            *ago < COORDINATOR_SEARCH_MAX && !has_advanced && !has_left
        })
    }

    /// Whether a member has stopped sending heartbeats. Their interval is unknown, but is usually
    /// at most a third of the session timeout.
    fn is_silent(&self, member: usize) -> bool {
        let member = &self.members[member];
        let limit = (millis(member.session_ms) * 2 / 3).max(Duration::from_secs(10));
        !member.connected || millis(member.silent_ms) >= self.max_delay.max(limit)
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

    /// A partition's fetches without those of earlier processes, whose settings and positions may
    /// have differed. Without an owner that has fetched, only the latest one counts.
    pub fn current_fetches<'a>(&self, partition: &'a PartitionEvidence) -> Vec<&'a FetchActivity> {
        let age = partition.owner.map(|owner| self.member_age(owner));
        let is_current = |fetch: &&FetchActivity| Some(millis(fetch.idle_ms)) <= age;
        let mut current = Vec::from_iter(partition.fetches.iter().filter(is_current));
        if current.is_empty() {
            current.extend(partition.last_fetch());
        }
        current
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
        let next = partition.position.next_record;
        let is_blocked = self.current_fetches(partition).iter().any(|fetch| {
            let waits = fetch.next_offset == open.offset;
            // A seek may have put the group past the start of the transaction.
            let is_past = next > open.offset && partition.position.unread > 0;
            fetch.read_committed && (next == open.offset || is_past || waits && next < open.offset)
        });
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
}

pub fn diagnose(evidence: &Evidence) -> ExplainGroupResponse {
    let mut explanation = findings::report(evidence, &evidence.causes());
    explanation.notes.extend(evidence.single_duplicate());
    explanation.notes.extend(evidence.denied_stranger());
    explanation
}
