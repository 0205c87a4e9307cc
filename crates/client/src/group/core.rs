//! The group membership state machine. It takes events and the current time, emits [`Action`]s, and
//! performs no I/O.
//!
//! **Rules** (see `docs/internals/groups.md` for the coordinator's side):
//!
//! 1. A partition is *held* from [`Action::Start`] until it is released or lost. Only held
//!    partitions may be read or committed.
//! 2. To apply an assignment, the member first releases revoked partitions ([`Action::Release`]:
//!    stop, commit, await the response), then starts new ones and acknowledges the epoch. Retained
//!    partitions are unaffected.
//! 3. If the stream fails or the coordinator moves, consumption and ongoing releases continue, but
//!    an unapplied assignment is discarded. The member reconnects with its ID and the partitions it
//!    holds.
//! 4. A heartbeat response renews the session from the time the heartbeat was *sent*. When the
//!    session expires, all partitions are lost ([`Action::Lost`]) and the member reconnects without
//!    any.
//! 5. A fenced member loses its partitions and joins as a new member. Other non-retriable errors
//!    end the membership. After a successful join, `UNKNOWN_TOPIC` is retried for a few seconds,
//!    because a broker may be lagging.
//! 6. If a heartbeat gets no response for a third of the session timeout, the member rediscovers
//!    the coordinator.
//! 7. To leave, the member releases all partitions and sends a leave message, reconnecting if
//!    necessary until a deadline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};

use crate::backoff::Backoff;
use crate::error::{Error, is_retriable};
use crate::ids::TopicId;

/// A partition identified by topic ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicIdPartition {
    pub(crate) topic: TopicId,
    pub(crate) partition: i32,
}

/// The group's committed offset for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Committed {
    At(i64),
    Nothing,
    /// The coordinator did not report the offset.
    Unknown,
}

/// The member state sent in the join handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinInfo {
    /// The ID and epoch of a reconnecting member.
    pub(crate) member: Option<(String, i64)>,
    pub(crate) owned: Vec<TopicIdPartition>,
}

/// A message from the member to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberMessage {
    Heartbeat {
        applied: Option<i64>,
    },
    /// The current subscription.
    Subscription,
    Leave {
        will_return: bool,
    },
}

/// The coordinator's handshake response: the member ID and effective timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Welcome {
    pub(crate) member: String,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
}

/// A message from the coordinator to the member.
#[derive(Clone, Debug)]
pub(crate) enum CoordinatorMessage {
    Welcome(Welcome),
    HeartbeatAck,
    Assignment {
        epoch: i64,
        partitions: BTreeSet<TopicIdPartition>,
        starts: BTreeMap<TopicIdPartition, Option<i64>>,
    },
    Failure(ApiError),
    GoAway,
}

/// An action for the driver to execute.
#[derive(Debug)]
pub(crate) enum Action {
    /// Find the coordinator after this delay, which the driver may shorten with jitter.
    Locate { pause: Duration },
    /// Open a stream to this address, replacing any existing stream.
    Connect {
        address: Arc<str>,
        join_info: JoinInfo,
    },
    /// Send this message.
    Send(MemberMessage),
    /// Drop the stream.
    Disconnect,
    /// Stop reading these partitions, commit, and call [`Core::released`]. `until` is the
    /// application's deadline.
    Release {
        parts: Vec<TopicIdPartition>,
        until: Instant,
    },
    /// Start reading these partitions.
    Start(Vec<(TopicIdPartition, Committed)>),
    /// Other members may own these partitions: stop immediately without committing.
    Lost {
        parts: Vec<TopicIdPartition>,
        error: Error,
    },
    /// The membership has ended, and no partitions are assigned.
    Ended(Error),
    /// The member has left the group, and no partitions are assigned.
    Left,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The consumer is not a group member and is not trying to join.
    Ended,
    /// Finding the coordinator, or waiting to retry.
    Locating,
    /// Waiting for the response to the handshake sent at this time.
    Connecting(Instant),
    Joined,
}

/// An assignment that is not applied yet.
struct Pending {
    epoch: i64,
    partitions: BTreeSet<TopicIdPartition>,
    starts: BTreeMap<TopicIdPartition, Option<i64>>,
}

struct Leaving {
    until: Instant,
    will_return: bool,
    sent: bool,
}

/// Configuration of the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoreConfig {
    pub(crate) backoff: Backoff,
}

/// Number of unacknowledged heartbeats at which the coordinator counts as unresponsive.
const PENDING_HEARTBEATS_MAX: usize = 256;
/// Minimum handshake timeout. The response waits for a commit to the group's log.
const JOIN_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// How long a previously joined member retries `UNKNOWN_TOPIC`.
const UNKNOWN_TOPIC_GRACE: Duration = Duration::from_secs(5);

/// The state of one member.
pub(crate) struct Core {
    phase: Phase,
    backoff: Backoff,
    /// The number of failures since the last heartbeat response.
    failures: u32,
    member: Option<String>,
    /// The epoch of the last applied assignment.
    epoch: i64,
    /// The highest known coordinator epoch. Hints with a lower epoch are stale.
    coordinator_epoch: i64,
    held: BTreeSet<TopicIdPartition>,
    /// The held partitions that are being released.
    releasing: BTreeSet<TopicIdPartition>,
    pending: Option<Pending>,
    /// The last epoch applied on the current stream.
    applied: Option<i64>,
    heartbeat_interval: Duration,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    /// When the session was last renewed.
    confirmed_at: Option<Instant>,
    /// Send times of unacknowledged heartbeats.
    pending_heartbeats: VecDeque<Instant>,
    next_heartbeat: Instant,
    /// When coordinators started returning `UNKNOWN_TOPIC`.
    unknown_topic_since: Option<Instant>,
    leaving: Option<Leaving>,
    actions: VecDeque<Action>,
}

impl Core {
    /// A member that is about to join.
    pub(crate) fn new(now: Instant, config: CoreConfig) -> Core {
        Core {
            phase: Phase::Locating,
            backoff: config.backoff,
            failures: 0,
            member: None,
            epoch: 0,
            coordinator_epoch: -1,
            held: BTreeSet::new(),
            releasing: BTreeSet::new(),
            pending: None,
            applied: None,
            heartbeat_interval: Duration::from_secs(1),
            session_timeout: Duration::from_secs(10),
            rebalance_timeout: Duration::from_secs(60),
            confirmed_at: None,
            pending_heartbeats: VecDeque::new(),
            next_heartbeat: now,
            unknown_topic_since: None,
            leaving: None,
            actions: VecDeque::from([Action::Locate {
                pause: Duration::ZERO,
            }]),
        }
    }

    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the member ID and epoch to use in commits.
    pub(crate) fn identity(&self) -> Option<(&str, i64)> {
        Some((self.member.as_deref()?, self.epoch))
    }

    pub(crate) fn holds(&self, tp: &TopicIdPartition) -> bool {
        self.held.contains(tp)
    }

    pub(crate) fn is_joined(&self) -> bool {
        self.phase == Phase::Joined
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let heartbeat = (self.phase == Phase::Joined).then_some(self.next_heartbeat);
        let leave = self.leaving.as_ref().map(|leaving| leaving.until);
        [
            heartbeat,
            leave,
            self.response_deadline(),
            self.confirmed_until(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// When exclusive ownership of the held partitions expires. `None` if none is held.
    fn confirmed_until(&self) -> Option<Instant> {
        let confirmed = self.confirmed_at.filter(|_| !self.held.is_empty());
        confirmed.map(|at| at + self.session_timeout)
    }

    /// The deadline for the coordinator's next response.
    fn response_deadline(&self) -> Option<Instant> {
        let timeout = self.session_timeout / 3;
        match self.phase {
            Phase::Connecting(since) => Some(since + timeout.max(JOIN_TIMEOUT_MIN)),
            Phase::Joined => self.pending_heartbeats.front().map(|&sent| sent + timeout),
            Phase::Ended | Phase::Locating => None,
        }
    }

    // Timers.

    pub(crate) fn tick(&mut self, now: Instant) {
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self.leaving.as_ref().map(|leaving| leaving.until)) {
            return self.finish_leave();
        }
        if due(self.confirmed_until()) {
            let error = ApiError::new(
                Reason::MemberFenced,
                "the group's coordinator did not respond within the session timeout",
            );
            self.lose(error.into());
            if matches!(self.phase, Phase::Connecting(_) | Phase::Joined) {
                // Messages in flight on this stream still refer to the lost partitions.
                return self.rediscover_coordinator();
            }
        }
        if due(self.response_deadline()) {
            return self.rediscover_coordinator();
        }
        if self.phase == Phase::Joined && self.next_heartbeat <= now {
            self.send_heartbeat(now);
        }
    }

    fn send_heartbeat(&mut self, now: Instant) {
        if self.pending_heartbeats.len() >= PENDING_HEARTBEATS_MAX {
            return self.rediscover_coordinator();
        }
        self.pending_heartbeats.push_back(now);
        self.next_heartbeat = now + self.heartbeat_interval;
        let applied = self.applied;
        self.actions
            .push_back(Action::Send(MemberMessage::Heartbeat { applied }));
    }

    // Coordinator discovery.

    /// Handles the result of [`Action::Locate`]: the coordinator's address and epoch.
    pub(crate) fn located(&mut self, now: Instant, found: Result<(Arc<str>, i64), Error>) {
        if self.phase != Phase::Locating {
            return;
        }
        match found {
            Ok((address, epoch)) => {
                self.coordinator_epoch = self.coordinator_epoch.max(epoch);
                self.connect(now, address);
            }
            Err(error) if error.is_retriable() => self.locate(Duration::ZERO),
            Err(error) => self.end(error),
        }
    }

    fn locate(&mut self, min_delay: Duration) {
        self.phase = Phase::Locating;
        // Retry the first failure immediately.
        let pause = match self.failures {
            0 => Duration::ZERO,
            _ => self.backoff.next_nominal_delay(),
        };
        self.failures = self.failures.saturating_add(1);
        self.actions.push_back(Action::Locate {
            pause: pause.max(min_delay),
        });
    }

    fn connect(&mut self, now: Instant, address: Arc<str>) {
        self.phase = Phase::Connecting(now);
        self.reset_stream_state();
        let member = self.member.clone().map(|member| (member, self.epoch));
        let owned = self.held.iter().copied().collect();
        self.actions.push_back(Action::Connect {
            address,
            join_info: JoinInfo { member, owned },
        });
    }

    /// Clears the per-stream state.
    fn reset_stream_state(&mut self) {
        self.pending_heartbeats.clear();
        self.pending = None;
        self.applied = None;
        if let Some(leaving) = &mut self.leaving {
            leaving.sent = false;
        }
    }

    fn rediscover_coordinator(&mut self) {
        self.actions.push_back(Action::Disconnect);
        self.reset_stream_state();
        self.locate(Duration::ZERO);
    }

    /// Handles the end of the stream, whether graceful or not.
    pub(crate) fn on_stream_end(&mut self, graceful: bool) {
        if !matches!(self.phase, Phase::Connecting(_) | Phase::Joined) {
            return;
        }
        if graceful && self.leaving.as_ref().is_some_and(|leaving| leaving.sent) {
            return self.finish_leave();
        }
        self.reset_stream_state();
        self.locate(Duration::ZERO);
    }

    // Coordinator messages.

    pub(crate) fn on_message(&mut self, now: Instant, message: CoordinatorMessage) {
        match (self.phase, message) {
            (Phase::Connecting(since), CoordinatorMessage::Welcome(welcome)) => {
                self.welcome(now, since, welcome)
            }
            (Phase::Joined, CoordinatorMessage::HeartbeatAck) => {
                if let Some(sent) = self.pending_heartbeats.pop_front() {
                    self.confirmed_at = self.confirmed_at.max(Some(sent));
                }
                self.failures = 0;
                self.backoff.reset();
            }
            (
                Phase::Joined,
                CoordinatorMessage::Assignment {
                    epoch,
                    partitions,
                    starts,
                },
            ) => {
                let pending = Pending {
                    epoch,
                    partitions,
                    starts,
                };
                self.assign(now, pending);
            }
            (Phase::Connecting(_) | Phase::Joined, CoordinatorMessage::Failure(error)) => {
                self.fail(now, error)
            }
            (Phase::Connecting(_) | Phase::Joined, CoordinatorMessage::GoAway) => {
                self.rediscover_coordinator()
            }
            _ => {}
        }
    }

    fn welcome(&mut self, now: Instant, since: Instant, message: Welcome) {
        self.member = Some(message.member);
        self.heartbeat_interval = message.heartbeat_interval;
        self.session_timeout = message.session_timeout;
        self.rebalance_timeout = message.rebalance_timeout;
        self.confirmed_at = self.confirmed_at.max(Some(since));
        self.phase = Phase::Joined;
        self.next_heartbeat = now + self.heartbeat_interval;
        self.send_leave();
    }

    fn assign(&mut self, now: Instant, mut pending: Pending) {
        self.unknown_topic_since = None;
        if self.leaving.is_some() {
            return;
        }
        // The start offsets of partitions that the member still owns are stale, because the final
        // commit for those partitions may be pending.
        pending.starts.retain(|tp, _| !self.held.contains(tp));
        let revoked = self.held.difference(&pending.partitions);
        let revoked = revoked.filter(|tp| !self.releasing.contains(tp));
        let revoked: Vec<TopicIdPartition> = revoked.copied().collect();
        self.pending = Some(pending);
        // Reserve a quarter of the timeout for the final commit.
        self.release(revoked, now + self.rebalance_timeout * 3 / 4);
        self.apply(now);
    }

    fn release(&mut self, parts: Vec<TopicIdPartition>, until: Instant) {
        if !parts.is_empty() {
            self.releasing.extend(parts.iter().copied());
            self.actions.push_back(Action::Release { parts, until });
        }
    }

    /// Reports that these partitions are stopped and their offsets committed.
    pub(crate) fn released(&mut self, now: Instant, parts: &[TopicIdPartition]) {
        for tp in parts {
            if self.releasing.remove(tp) {
                self.held.remove(tp);
            }
        }
        self.apply(now);
        self.send_leave();
    }

    /// Applies the pending assignment once all revoked partitions are released.
    fn apply(&mut self, now: Instant) {
        if !self.releasing.is_empty() {
            return;
        }
        let Some(pending) = self.pending.take() else {
            return;
        };
        let new = pending.partitions.difference(&self.held);
        let start = |tp: &TopicIdPartition| match pending.starts.get(tp) {
            Some(Some(offset)) => (*tp, Committed::At(*offset)),
            Some(None) => (*tp, Committed::Nothing),
            // The partition was reassigned to this member before the coordinator learned that the
            // member had released it.
            None => (*tp, Committed::Unknown),
        };
        let new: Vec<_> = new.map(start).collect();
        self.held = pending.partitions;
        self.epoch = pending.epoch;
        self.applied = Some(pending.epoch);
        if !new.is_empty() {
            self.actions.push_back(Action::Start(new));
        }
        self.send_heartbeat(now);
    }

    fn fail(&mut self, now: Instant, error: ApiError) {
        self.actions.push_back(Action::Disconnect);
        self.reset_stream_state();
        match error.reason {
            Some(Reason::MemberFenced) => {
                self.lose(error.into());
                self.member = None;
                self.epoch = 0;
                if self.leaving.is_some() {
                    return self.finish_leave();
                }
                self.locate(Duration::ZERO);
            }
            _ if is_retriable(&error) => match coordinator_hint(&error) {
                // Epochs only increase, so redirects cannot loop.
                Some((address, epoch)) if epoch > self.coordinator_epoch => {
                    self.coordinator_epoch = epoch;
                    self.connect(now, address);
                }
                _ => self.locate(error.retry_after.unwrap_or_default()),
            },
            Some(Reason::UnknownTopic) if self.should_retry_unknown_topic(now) => {
                self.locate(Duration::ZERO)
            }
            _ => self.end(error.into()),
        }
    }

    fn should_retry_unknown_topic(&mut self, now: Instant) -> bool {
        let since = *self.unknown_topic_since.get_or_insert(now);
        self.confirmed_at.is_some() && now.saturating_duration_since(since) < UNKNOWN_TOPIC_GRACE
    }

    /// Marks all held partitions as lost.
    fn lose(&mut self, error: Error) {
        let parts: Vec<TopicIdPartition> = std::mem::take(&mut self.held).into_iter().collect();
        self.releasing.clear();
        self.pending = None;
        if !parts.is_empty() {
            self.actions.push_back(Action::Lost { parts, error });
        }
    }

    /// Ends the membership, because the coordinator no longer lets this client commit.
    pub(crate) fn on_access_denied(&mut self, error: Error) {
        if self.is_joined() {
            self.actions.push_back(Action::Disconnect);
            self.reset_stream_state();
            self.end(error);
        }
    }

    fn end(&mut self, error: Error) {
        self.lose(error.clone());
        self.phase = Phase::Ended;
        self.member = None;
        self.epoch = 0;
        match self.leaving.take() {
            Some(_) => self.actions.push_back(Action::Left),
            None => self.actions.push_back(Action::Ended(error)),
        }
    }

    // Application requests.

    /// Joins again after the membership ended, as a new member.
    pub(crate) fn rejoin(&mut self) {
        if self.phase == Phase::Ended && self.leaving.is_none() {
            self.failures = 0;
            self.backoff.reset();
            self.locate(Duration::ZERO);
        }
    }

    /// Sends the changed subscription if joined. Otherwise the next handshake includes it.
    pub(crate) fn on_subscription_change(&mut self) {
        if self.phase == Phase::Joined {
            self.actions
                .push_back(Action::Send(MemberMessage::Subscription));
        }
    }

    /// Releases all partitions and leaves the group. Steps unfinished at `until` are abandoned.
    pub(crate) fn leave(&mut self, until: Instant, will_return: bool) {
        if self.phase == Phase::Ended {
            return self.actions.push_back(Action::Left);
        }
        self.pending = None;
        self.leaving = Some(Leaving {
            until,
            will_return,
            sent: false,
        });
        let rest = self.held.difference(&self.releasing).copied().collect();
        self.release(rest, until);
        self.send_leave();
    }

    fn send_leave(&mut self) {
        let Some(leaving) = &mut self.leaving else {
            return;
        };
        if !self.held.is_empty() {
            return;
        }
        if self.phase == Phase::Joined {
            if !std::mem::replace(&mut leaving.sent, true) {
                let will_return = leaving.will_return;
                self.actions
                    .push_back(Action::Send(MemberMessage::Leave { will_return }));
            }
        } else if self.member.is_none() && self.phase == Phase::Locating {
            // The member has not joined, so there is no coordinator to notify.
            self.finish_leave();
        }
    }

    fn finish_leave(&mut self) {
        let error = Error::Closed;
        self.lose(error);
        if matches!(self.phase, Phase::Connecting(_) | Phase::Joined) {
            self.actions.push_back(Action::Disconnect);
        }
        self.phase = Phase::Ended;
        self.leaving = None;
        self.actions.push_back(Action::Left);
    }
}

/// Extracts the coordinator's address and epoch from a `NOT_COORDINATOR` error.
fn coordinator_hint(error: &ApiError) -> Option<(Arc<str>, i64)> {
    if error.reason != Some(Reason::NotCoordinator) {
        return None;
    }
    let address = error.metadata.get("coordinator_address")?;
    let epoch = error.metadata.get("coordinator_epoch")?.parse().ok()?;
    let address = Some(address.as_str()).filter(|address| !address.is_empty())?;
    Some((address.into(), epoch))
}
