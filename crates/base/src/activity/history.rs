//! The recent membership changes and commit progress of the groups that this broker coordinates.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_runtime::sync::Mutex;
use timberline_state::groups::core::api::Measured;
use timberline_state::groups::core::events::{Change, MembershipEvent, TOPICS_MAX};
use timberline_state::groups::parts::Tp;
use xxhash_rust::xxh3::xxh3_64;

use super::{Rate, Recent};
use crate::connected::sanitize;
use crate::log_limiter::LogLimiter;

/// Maximum number of membership changes kept per group.
const EVENTS_MAX: usize = 32;
/// Maximum number of topics kept of a change other than the latest.
const EARLIER_TOPICS_MAX: usize = 4;
const REJECTIONS_MAX: usize = 8;
/// Maximum characters kept of a reason that a client gives.
const REASON_CHARS_MAX: usize = 120;
/// A longer pause between commits is an idle period, not the group's commit interval.
const COMMIT_INTERVAL_MAX: Duration = Duration::from_secs(90);

/// A membership change.
#[derive(Clone, Debug)]
pub struct Event {
    pub at: Instant,
    pub membership: MembershipEvent,
    /// The reason that the client gave, if any.
    pub reason: Option<String>,
}

/// A client that could not join a group, or was told that another one has its instance ID.
#[derive(Clone, Debug)]
pub struct Rejection {
    pub at: Instant,
    pub client_id: String,
    pub address: String,
    /// The instance ID, if another client has it.
    pub duplicate: Option<String>,
    pub message: String,
    /// The first few topics that the client wanted to read, if they are known.
    pub topics: Vec<Arc<str>>,
    /// Whether the client wanted to read the topics that match a pattern.
    pub has_pattern: bool,
    /// Whether a client with the same ID has joined since.
    pub has_joined: bool,
}

impl Rejection {
    pub fn new(client: (&str, &str), duplicate: Option<&str>, message: &str) -> Rejection {
        Rejection {
            at: Instant::now(),
            client_id: excerpt(client.0),
            address: client.1.to_owned(),
            has_pattern: false,
            has_joined: false,
            duplicate: duplicate.map(excerpt),
            message: excerpt(message),
            topics: Vec::new(),
        }
    }
}

/// The visible beginning of a client's text.
fn excerpt(text: &str) -> String {
    let visible = text.chars().filter(|char| !char.is_control());
    visible.take(REASON_CHARS_MAX).collect()
}

/// How the committed offset of a partition has moved.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    offset: i64,
    /// When the offset was first seen. Many clients commit an unchanged offset periodically, so
    /// the time of the last commit does not show progress.
    pub moved_at: Instant,
    /// The first offset that was seen, and when.
    first: (Instant, i64),
    /// The highest offset, and how often the group has gone back since it first reached it.
    highest: i64,
    rewinds: u8,
    /// The last two intervals between changes.
    intervals: [Option<Duration>; 2],
    rate: Rate,
}

impl Progress {
    pub fn new(now: Instant, offset: i64) -> Progress {
        Progress {
            offset,
            moved_at: now,
            first: (now, offset),
            highest: offset,
            rewinds: 0,
            intervals: [None; 2],
            rate: Rate::new(now, offset),
        }
    }

    pub fn observe(mut self, now: Instant, offset: i64) -> Progress {
        if offset < self.offset {
            return Progress {
                highest: self.highest,
                rewinds: self.rewinds.saturating_add(1),
                ..Progress::new(now, offset)
            };
        }
        if offset > self.highest {
            (self.highest, self.rewinds) = (offset, 0);
        }
        if offset > self.offset {
            self.intervals = [Some(now - self.moved_at), self.intervals[0]];
            (self.offset, self.moved_at) = (offset, now);
            self.rate.observe(now, offset);
        }
        self
    }

    /// How often the group commits new offsets, if it does so regularly.
    pub fn commit_interval(&self) -> Option<Duration> {
        let shortest = self.intervals.into_iter().min().flatten();
        shortest.filter(|interval| *interval <= COMMIT_INTERVAL_MAX)
    }

    /// Offsets committed per second. Going over the same ones again is not progress.
    pub fn rate(&self) -> Option<f64> {
        let rate = self.rate.per_second(self.moved_at, self.offset);
        rate.filter(|_| self.rewinds < 2)
    }

    /// The highest offset that is known to have been committed at least `age` ago.
    pub fn offset_before(&self, now: Instant, age: Duration) -> Option<i64> {
        let known = [self.first, self.rate.older, self.rate.newer].into_iter();
        let early = known.filter(|(at, _)| now.saturating_duration_since(*at) >= age);
        early.map(|(_, offset)| offset).max()
    }

    /// The committed offset from which the rate is computed.
    pub fn earlier_offset(&self) -> i64 {
        self.rate.older.1
    }
}

/// The longest pause within a consumer's series of commits. Clients commit every 5 s by default.
const COMMIT_SERIES_GAP: Duration = Duration::from_secs(12);

type ProgressByGroup = HashMap<Arc<str>, HashMap<Tp, Progress>>;

/// A commit that was rejected or could not be written.
#[derive(Clone, Default)]
pub struct FailedCommit {
    pub cause: String,
    /// Whether the sender was not a current member. Such failures are part of every rebalance.
    pub is_of_rebalance: bool,
}

/// The last failed commit in a rebalance and the last other one, oldest first.
type FailedCommits = Vec<(Instant, FailedCommit)>;

/// The history of one group.
#[derive(Default)]
pub struct GroupHistory {
    /// Oldest first.
    pub events: Vec<Event>,
    /// The topics of members that have left.
    pub former_topics: BTreeSet<Arc<str>>,
    pub rejections: Vec<Rejection>,
    pub progress: HashMap<Tp, Progress>,
    pub failed_commits: FailedCommits,
}

/// The histories of all groups.
#[derive(Default)]
pub struct Histories {
    events: Mutex<Recent<Arc<str>, VecDeque<Event>, 512>>,
    former_topics: Mutex<Recent<Arc<str>, BTreeSet<Arc<str>>, 512>>,
    /// Reasons for imminent changes, by a hash of the group and member IDs.
    reasons: Mutex<Recent<u64, String, 256>>,
    /// By partition of the groups topic.
    progress: Mutex<BTreeMap<i32, ProgressByGroup>>,
    log: LogLimiter<(Arc<str>, Change)>,
    rejections: Mutex<Recent<Arc<str>, VecDeque<Rejection>, 512>>,
    rejection_log: LogLimiter<Arc<str>>,
    failed_commits: Mutex<Recent<Arc<str>, FailedCommits, 512>>,
    outside_commits: Mutex<Recent<Arc<str>, (), 512>>,
}

fn member_key(group: &str, member: &str) -> u64 {
    xxh3_64(format!("{group}\0{member}").as_bytes())
}

impl Histories {
    /// Stores the reason that a member gives for the request it is about to make.
    pub fn record_reason(&self, group: &str, member: &str, reason: &str) {
        *self
            .reasons
            .lock()
            .update(member_key(group, member), Instant::now()) = excerpt(reason);
    }

    /// Stores and logs a rejection. It replaces an earlier one of the same connection.
    pub fn record_rejection(&self, group: &str, rejection: Rejection) {
        if let Some(suppressed) = self.rejection_log.due(Arc::from(group)) {
            let (client_id, why) = (&rejection.client_id, &rejection.message);
            tracing::warn!(group, client_id, why, suppressed, "rejected a group member");
        }
        let mut all = self.rejections.lock();
        let known = all.update(Arc::from(group), rejection.at);
        known.retain(|earlier| earlier.address != rejection.address);
        if known.len() == REJECTIONS_MAX {
            known.pop_front();
        }
        known.push_back(rejection);
    }

    pub fn record_failed_commit(&self, group: &str, error: &ApiError) -> FailedCommit {
        let of_rebalances = [
            Reason::GroupNotEmpty,
            Reason::IllegalGeneration,
            Reason::InstanceFenced,
            Reason::MemberFenced,
            Reason::NotAssigned,
            Reason::RebalanceInProgress,
        ];
        let failed = FailedCommit {
            cause: excerpt(&error.message),
            is_of_rebalance: (error.reason).is_some_and(|reason| of_rebalances.contains(&reason)),
        };
        let (mut all, now) = (self.failed_commits.lock(), Instant::now());
        let known = all.update(Arc::from(group), now);
        known.retain(|(_, earlier)| earlier.is_of_rebalance != failed.is_of_rebalance);
        known.push((now, failed.clone()));
        failed
    }

    /// Stores and logs a membership change.
    pub fn record_event(&self, membership: MembershipEvent) {
        let MembershipEvent {
            group,
            member,
            client_id,
            change,
            ..
        } = &membership;
        let reason = self.reasons.lock().0.remove(&member_key(group, member));
        let is_requested = matches!(change, Change::Left | Change::Rejoined);
        let reason = reason
            .map(|(_, reason)| reason)
            .filter(|reason| is_requested && !reason.is_empty());
        if let Some(suppressed) = self.log.due((Arc::clone(group), *change)) {
            let (group, member, client_id) = (&**group, &**member, &**client_id);
            let what = change.description();
            match change.is_eviction() {
                true => tracing::warn!(
                    group,
                    member,
                    client_id,
                    suppressed,
                    "expelled a group member that {what}"
                ),
                false => tracing::info!(
                    group,
                    member,
                    client_id,
                    reason,
                    suppressed,
                    "group rebalance: a member {what}"
                ),
            }
        }
        // The event itself may be forgotten before the rejection.
        if *change == Change::Joined
            && let Some((_, rejections)) = self.rejections.lock().0.get_mut(group)
        {
            let client_id = excerpt(&sanitize(client_id));
            (rejections.iter_mut()).for_each(|at| at.has_joined |= at.client_id == client_id);
        }
        let at = Instant::now();
        if change.is_departure() {
            let mut all = self.former_topics.lock();
            let known = all.update(Arc::clone(group), at);
            let room = TOPICS_MAX - known.len();
            let new = (membership.topics.iter()).filter(|topic| !known.contains(*topic));
            let new = Vec::from_iter(new.take(room).cloned());
            known.extend(new);
        }
        let mut all = self.events.lock();
        let events = all.update(Arc::clone(group), at);
        if let Some(previous) = events.back_mut() {
            previous.membership.topics.truncate(EARLIER_TOPICS_MAX);
            previous.membership.topics.shrink_to_fit();
        }
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(Event {
            at,
            membership,
            reason,
        });
    }

    /// Updates the progress of a coordinator's groups, and drops that of groups not in the sample.
    pub fn record_offsets(&self, coordinator: i32, sample: Vec<Measured>) {
        let (mut all, now) = (self.progress.lock(), Instant::now());
        let mut before = all.remove(&coordinator).unwrap_or_default();
        let update = |measured: Measured| {
            let known = before.remove(&measured.group).unwrap_or_default();
            let offsets = measured
                .offsets
                .into_iter()
                .map(|(tp, offset)| match known.get(&tp) {
                    Some(progress) => (tp, progress.observe(now, offset)),
                    None => (tp, Progress::new(now, offset)),
                });
            (measured.group, offsets.collect())
        };
        all.insert(coordinator, sample.into_iter().map(update).collect());
    }

    /// Drops the membership changes of a deleted group.
    pub fn remove(&self, group: &str) {
        self.events.lock().0.remove(group);
        self.former_topics.lock().0.remove(group);
        self.rejections.lock().0.remove(group);
        self.failed_commits.lock().0.remove(group);
    }

    /// Drops the progress of a group whose offsets an administrator has set.
    pub fn forget_progress(&self, group: &str) {
        for groups in self.progress.lock().values_mut() {
            groups.remove(group);
        }
    }

    /// Notes an accepted commit by no member. In a group that has had members, that is how Kafka's
    /// tools set offsets, which is not progress. A series of them comes from a consumer.
    pub fn record_outside_commit(&self, group: &str) {
        if !self.events.lock().0.contains_key(group) {
            return;
        }
        let (mut all, now) = (self.outside_commits.lock(), Instant::now());
        let previous = all.0.get(group).map(|(at, ())| *at);
        all.update(Arc::from(group), now);
        drop(all);
        if previous.is_none_or(|at| now - at > COMMIT_SERIES_GAP) {
            self.forget_progress(group);
        }
    }

    /// Forgets that former members read these topics, because their offsets were deleted.
    pub fn forget_topics(&self, group: &str, topics: &BTreeSet<String>) {
        if let Some((_, former)) = self.former_topics.lock().0.get_mut(group) {
            former.retain(|topic| !topics.contains(&**topic));
        }
        let mut all = self.events.lock();
        for event in (all.0.get_mut(group).into_iter()).flat_map(|(_, events)| events) {
            (event.membership.topics).retain(|topic| !topics.contains(&**topic));
        }
    }

    pub fn of(&self, group: &str) -> GroupHistory {
        let events = self
            .events
            .lock()
            .0
            .get(group)
            .map(|(_, events)| events.clone());
        let progress = self
            .progress
            .lock()
            .values()
            .find_map(|groups| groups.get(group).cloned());
        let rejections = self.rejections.lock().0.get(group).cloned();
        let failed_commits = self.failed_commits.lock().0.get(group).cloned();
        let former_topics = self.former_topics.lock().0.get(group).cloned();
        GroupHistory {
            former_topics: former_topics.map(|(_, known)| known).unwrap_or_default(),
            failed_commits: failed_commits.map(|(_, known)| known).unwrap_or_default(),
            rejections: rejections
                .map(|(_, known)| known)
                .unwrap_or_default()
                .into(),
            events: events.unwrap_or_default().into(),
            progress: progress.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topics_of_former_members_are_remembered_longer_than_their_events() {
        let histories = Histories::default();
        for number in 0..=EVENTS_MAX {
            histories.record_event(MembershipEvent {
                group: "g".into(),
                member: "m".into(),
                client_id: "app".into(),
                address: "".into(),
                change: Change::Left,
                topics: Vec::from_iter((0..10).map(|at| format!("{number}-{at}").into())),
            });
        }
        assert_eq!(histories.of("g").former_topics.len(), 10 * (EVENTS_MAX + 1));
    }

    #[test]
    fn a_failure_in_a_rebalance_does_not_replace_another() {
        let histories = Histories::default();
        for (reason, cause) in [
            (Reason::InvalidArgument, "too large"),
            (Reason::MemberFenced, "fenced"),
            (Reason::GroupNotEmpty, "not empty"),
        ] {
            histories.record_failed_commit("g", &ApiError::new(reason, cause));
        }
        let failed = histories.of("g").failed_commits.into_iter();
        let causes = Vec::from_iter(failed.map(|(_, failed)| failed.cause));
        assert_eq!(causes, ["too large", "not empty"]);
    }

    #[test]
    fn a_join_after_a_rejection_is_remembered_longer_than_its_event() {
        let histories = Histories::default();
        histories.record_rejection("g", Rejection::new(("app", "a"), None, ""));
        histories.record_rejection("g", Rejection::new(("other", "b"), None, ""));
        for client_id in std::iter::once("app").chain(["third"; EVENTS_MAX]) {
            histories.record_event(MembershipEvent {
                group: "g".into(),
                member: "m".into(),
                client_id: client_id.into(),
                address: "".into(),
                change: Change::Joined,
                topics: Vec::new(),
            });
        }
        let rejections = histories.of("g").rejections;
        let joined = Vec::from_iter(rejections.iter().map(|at| at.has_joined));
        assert_eq!(joined, [true, false]);
    }
}
