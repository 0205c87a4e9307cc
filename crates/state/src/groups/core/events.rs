//! Membership changes, reported for logs and diagnosis. They are not persisted.

use std::sync::Arc;

use super::group::{Group, Slot};
use super::{Context, Groups};

/// Maximum number of events buffered between two calls of [`Groups::take_events`].
const EVENTS_MAX: usize = 1024;
/// Maximum number of topics in an event.
pub const TOPICS_MAX: usize = 1_000;

/// What happened to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    Joined,
    /// An existing member asked for a new assignment.
    Rejoined,
    Resubscribed,
    Left,
    /// Another client joined with the member's instance ID.
    Replaced,
    SessionExpired,
    PollTimeout,
    RebalanceTimeout,
    InvalidSubscription,
}

impl Change {
    /// Whether the coordinator removed the member against its will.
    pub fn is_eviction(self) -> bool {
        matches!(
            self,
            Change::SessionExpired
                | Change::PollTimeout
                | Change::RebalanceTimeout
                | Change::InvalidSubscription
        )
    }

    /// Whether the membership ended.
    pub fn is_departure(self) -> bool {
        self.is_eviction() || matches!(self, Change::Left | Change::Replaced)
    }

    /// A verb phrase whose subject is the member.
    pub fn description(self) -> &'static str {
        match self {
            Change::Joined => "joined",
            Change::Rejoined => "requested a rebalance",
            Change::Resubscribed => "changed its subscription",
            Change::Left => "left",
            Change::Replaced => "was replaced by a client with the same instance ID",
            Change::SessionExpired => "sent no heartbeat within its session timeout",
            Change::PollTimeout => "exceeded its maximum poll interval",
            Change::RebalanceTimeout => "exceeded its rebalance timeout",
            Change::InvalidSubscription => "sent an invalid subscription",
        }
    }
}

/// A change to one member of a group.
#[derive(Clone, Debug)]
pub struct MembershipEvent {
    pub group: Arc<str>,
    pub member: Arc<str>,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub change: Change,
    /// The subscribed topics, including those that match a pattern.
    pub topics: Vec<Arc<str>>,
}

impl Groups {
    /// Takes the membership changes since the last call, oldest first.
    pub fn take_events(&mut self) -> Vec<MembershipEvent> {
        std::mem::take(&mut self.events)
    }

    /// Takes the groups whose offsets were in a transaction that has been aborted since the last call.
    pub fn take_aborted(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.aborted)
    }

    pub(super) fn report_aborted(&mut self, group: &Arc<str>) {
        if self.aborted.len() < EVENTS_MAX {
            self.aborted.push(Arc::clone(group));
        }
    }
}

impl Group {
    /// Reports a change to a member that uses server-side assignment.
    pub(super) fn report(&self, slot: Slot, change: Change, context: &mut Context<'_>) {
        // An evicted member was reported when it was evicted.
        if let Some(member) = self.members.get(&slot).filter(|member| !member.evicted) {
            let resolved = self.patterns.resolve(&member.subscription, context.topics);
            let topics = resolved.into_iter().filter_map(|id| context.topics.get(id));
            let matched = topics.map(|topic| Arc::clone(&topic.name));
            let mut names = Vec::from_iter(matched.take(TOPICS_MAX));
            names.extend(member.subscription.topics.iter().cloned());
            names.sort_unstable();
            names.dedup();
            self.push_event(
                [&member.id, &member.client_id, &member.address],
                &names,
                change,
                context,
            );
        }
    }

    /// Reports a change to a classic member.
    pub(super) fn report_classic(&self, id: &Arc<str>, change: Change, context: &mut Context<'_>) {
        if let Some(member) = self.classic.members.get(id) {
            self.push_event(
                [id, &member.client_id, &member.address],
                &member.topics,
                change,
                context,
            );
        }
    }

    fn push_event(
        &self,
        names: [&Arc<str>; 3],
        topics: &[Arc<str>],
        change: Change,
        context: &mut Context<'_>,
    ) {
        let [member, client_id, address] = names.map(Arc::clone);
        let group = Arc::clone(&self.id);
        if context.events.len() < EVENTS_MAX {
            context.events.push(MembershipEvent {
                group,
                member,
                client_id,
                address,
                change,
                topics: topics.iter().take(TOPICS_MAX).cloned().collect(),
            });
        }
    }
}
