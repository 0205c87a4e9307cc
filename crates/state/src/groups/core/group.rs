//! One group's members, partition ownership and committed offsets.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use timberline_proto::v1::HandlerWait;

use super::Context;
use super::api::{GroupPhase, Link};
use super::classic::{self, Classic};
use super::redrives::Redrives;
use super::repair::Damage;
use super::transactions::PendingOffsets;
use crate::groups::assign::{Assignor, NONE};
use crate::groups::limits::{EPOCH_MAX, POLL_MS, REBALANCE_MS, SESSION_MS, TIMER_MS_MAX};
use crate::groups::parts::{PartitionSet, TopicId, Tp};
use crate::groups::record::{Committed, MemberRecord, Record};
use crate::groups::subscription::{Patterns, Subscription};

/// How long a member's report of a wait is believed.
const WAIT_REPORT_MS: u64 = 10_000;

/// A member's number in its group. Only a static member's replacement reuses it.
pub(super) type Slot = u32;

/// The member that owns a partition, and the epoch at which it became the owner.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) slot: Slot,
    pub(super) epoch: i64,
}

const NO_HOLDER: Holder = Holder {
    slot: NONE,
    epoch: 0,
};

/// An assignment that the member has not acknowledged.
#[derive(Debug)]
pub(super) struct PendingAssignment {
    pub(super) epoch: i64,
    pub(super) sent: PartitionSet,
    /// The acknowledgment deadline.
    pub(super) until_ms: u64,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) id: Arc<str>,
    pub(super) instance: Option<Arc<str>>,
    pub(super) client_id: Arc<str>,
    pub(super) rack: Arc<str>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) session_ms: i64,
    pub(super) rebalance_ms: i64,
    pub(super) poll_ms: i64,
    /// Epoch of the last assignment.
    pub(super) epoch: i64,
    /// Partitions granted and not yet released.
    pub(super) held: PartitionSet,
    /// The target assignment.
    pub(super) target: PartitionSet,
    /// Whether a target assignment has been computed since the member joined.
    pub(super) targeted: bool,
    // The remaining fields are not persisted.
    pub(super) address: Arc<str>,
    /// The assignor that the member requested.
    pub(super) preferred: Option<Assignor>,
    pub(super) link: Option<Link>,
    pub(super) last_contact_ms: u64,
    pub(super) pending_assignment: Option<PendingAssignment>,
    /// The assignment must be sent even if unchanged.
    pub(super) resend_assignment: bool,
    /// The member does not acknowledge an unchanged assignment.
    pub(super) acks_changes_only: bool,
    /// The member has not started consuming its partitions.
    pub(super) idle: bool,
    /// The member was evicted but may not know. Its partitions are freed when its session expires.
    pub(super) evicted: bool,
    /// When the member's timer fires.
    pub(super) timer_ms: Option<u64>,
    /// The wait of its handlers, and when it was reported.
    pub(super) wait: Option<Box<(HandlerWait, u64)>>,
}

/// Clamps a stored timeout to the allowed range.
pub(super) fn within(allowed: &RangeInclusive<i64>, ms: i64) -> i64 {
    ms.clamp(*allowed.start(), *allowed.end())
}

impl Member {
    pub(super) fn of(record: MemberRecord) -> Member {
        Member {
            id: record.id,
            instance: record.instance,
            client_id: record.client_id,
            rack: record.rack,
            subscription: Arc::new(Subscription::trusted(record.topics, record.pattern)),
            session_ms: within(&SESSION_MS, record.session_ms),
            rebalance_ms: within(&REBALANCE_MS, record.rebalance_ms),
            poll_ms: within(&POLL_MS, record.poll_ms),
            epoch: record.epoch.clamp(0, EPOCH_MAX),
            held: PartitionSet::default(),
            target: PartitionSet::default(),
            targeted: false,
            address: Arc::from(""),
            preferred: None,
            link: None,
            last_contact_ms: 0,
            pending_assignment: None,
            resend_assignment: true,
            acks_changes_only: false,
            idle: false,
            evicted: false,
            timer_ms: None,
            wait: None,
        }
    }

    pub(super) fn record(&self) -> MemberRecord {
        let topics = self.subscription.topics.iter();
        let pattern = self.subscription.pattern.as_deref();
        MemberRecord {
            id: Arc::clone(&self.id),
            instance: self.instance.clone(),
            client_id: Arc::clone(&self.client_id),
            rack: Arc::clone(&self.rack),
            topics: topics.map(|name| name.to_string()).collect(),
            pattern: pattern.map(str::to_owned),
            session_ms: self.session_ms,
            rebalance_ms: self.rebalance_ms,
            poll_ms: self.poll_ms,
            epoch: self.epoch,
        }
    }

    /// Updates the member from a record, keeping its partitions.
    pub(super) fn update(&mut self, record: MemberRecord) {
        let epoch = self.epoch.max(record.epoch);
        let new = Member::of(record);
        self.instance = new.instance;
        self.client_id = new.client_id;
        self.rack = new.rack;
        self.subscription = new.subscription;
        self.session_ms = new.session_ms;
        self.rebalance_ms = new.rebalance_ms;
        self.poll_ms = new.poll_ms;
        self.epoch = epoch;
    }

    pub(super) fn current_wait(&self, now_ms: u64) -> Option<HandlerWait> {
        let (wait, at_ms) = self.wait.as_deref()?;
        (now_ms < at_ms + WAIT_REPORT_MS).then(|| wait.clone())
    }

    /// When the member is evicted unless it responds.
    pub(super) fn deadline_ms(&self) -> u64 {
        let session = self.last_contact_ms.saturating_add(self.session_ms as u64);
        let pending = self.pending_assignment.as_ref();
        pending.map_or(session, |pending| session.min(pending.until_ms))
    }
}

/// One group.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: Arc<str>,
    /// The group epoch, which counts changes to the group. Member epochs are taken from it.
    pub(super) epoch: i64,
    pub(super) assignor: Assignor,
    /// When the group became empty, in ms since the Unix epoch.
    pub(super) empty_since_ms: Option<i64>,
    pub(super) members: BTreeMap<Slot, Member>,
    /// The classic protocol's state. Empty while the group has members that use server-side
    /// assignment.
    pub(super) classic: Classic,
    pub(super) by_id: HashMap<Arc<str>, Slot>,
    pub(super) instances: HashMap<Arc<str>, Slot>,
    pub(super) next_slot: Slot,
    /// Current owners, by topic and partition.
    pub(super) holders: HashMap<TopicId, Vec<Holder>>,
    /// Target owners, by topic and partition.
    pub(super) targets: HashMap<TopicId, Vec<Slot>>,
    pub(super) patterns: Patterns,
    pub(super) offsets: BTreeMap<TopicId, BTreeMap<u32, Committed>>,
    pub(super) offset_count: usize,
    /// Offsets of open transactions, by producer, with the transaction's number.
    pub(super) pending: BTreeMap<i64, (i32, PendingOffsets)>,
    /// The number of offsets received in transactions so far.
    pub(super) pending_sequence: u64,
    /// Topics that gained their first offset or lost their last since the index was updated.
    pub(super) changed_topics: Vec<TopicId>,
    /// When the next target assignment is due, if one is scheduled.
    pub(super) retarget_at_ms: Option<u64>,
    /// The earliest time for the next target assignment.
    pub(super) retarget_after_ms: u64,
    /// The number of members that prefer each assignor.
    pub(super) votes: [usize; Assignor::ALL.len()],
    /// The number of rebalances that moved partitions. Not persisted.
    pub(super) rebalances: u64,
    /// When a commit last lowered an offset, in ms since the Unix epoch. Not persisted.
    pub(super) rewound_ms: Option<i64>,
    /// When this coordinator took the group over, if it had members then.
    pub(super) inherited_ms: Option<u64>,
    /// The group has been persisted.
    pub(super) is_written: bool,
    /// Whether the index lists the group as using server-side assignment.
    pub(super) is_indexed: bool,
    /// The group had no members or offsets at the last expiry scan.
    pub(super) is_idle: bool,
    pub(super) damage: Damage,
    pub(super) redrives: Redrives,
}

impl Group {
    pub(super) fn new(id: Arc<str>) -> Group {
        Group {
            id,
            epoch: 0,
            assignor: Assignor::default(),
            empty_since_ms: None,
            members: BTreeMap::new(),
            classic: Classic::default(),
            by_id: HashMap::new(),
            instances: HashMap::new(),
            next_slot: 0,
            holders: HashMap::new(),
            targets: HashMap::new(),
            patterns: Patterns::default(),
            offsets: BTreeMap::new(),
            offset_count: 0,
            pending: BTreeMap::new(),
            pending_sequence: 0,
            changed_topics: Vec::new(),
            retarget_at_ms: None,
            retarget_after_ms: 0,
            votes: Default::default(),
            rebalances: 0,
            rewound_ms: None,
            inherited_ms: None,
            is_written: false,
            is_indexed: false,
            is_idle: false,
            damage: Damage::default(),
            redrives: Redrives::default(),
        }
    }

    pub(super) fn record(&self) -> Record {
        Record::Group {
            group: Arc::clone(&self.id),
            epoch: self.epoch,
            assignor: self.assignor,
            empty_since_ms: self.empty_since_ms,
        }
    }

    pub(super) fn insert_member(&mut self, member: Member) -> Slot {
        let slot = self.next_slot;
        self.next_slot += 1;
        self.put_member(slot, member);
        slot
    }

    pub(super) fn put_member(&mut self, slot: Slot, member: Member) {
        self.by_id.insert(Arc::clone(&member.id), slot);
        if let Some(instance) = &member.instance {
            self.instances.insert(Arc::clone(instance), slot);
        }
        if let Some(assignor) = member.preferred {
            self.votes[assignor as usize] += 1;
        }
        self.members.insert(slot, member);
    }

    pub(super) fn take_member(&mut self, slot: Slot) -> Option<Member> {
        let member = self.members.remove(&slot)?;
        self.by_id.remove(&member.id);
        if let Some(assignor) = member.preferred {
            self.votes[assignor as usize] -= 1;
        }
        if let Some(instance) = &member.instance {
            self.instances.remove(instance);
        }
        Some(member)
    }

    /// Removes all members and assignments.
    pub(super) fn clear_members(&mut self) {
        self.members.clear();
        self.votes = Default::default();
        self.by_id.clear();
        self.instances.clear();
        self.holders.clear();
        self.targets.clear();
    }

    pub(super) fn holder(&self, tp: Tp) -> Option<Holder> {
        let holders = self.holders.get(&tp.topic)?;
        let holder = holders.get(tp.partition as usize)?;
        (holder.slot != NONE).then_some(*holder)
    }

    pub(super) fn set_holder(&mut self, tp: Tp, holder: Holder) {
        let holders = self.holders.entry(tp.topic).or_default();
        let at = tp.partition as usize;
        if holders.len() <= at {
            holders.resize(at + 1, NO_HOLDER);
        }
        holders[at] = holder;
    }

    pub(super) fn free(&mut self, tp: Tp) {
        if let Some(holders) = self.holders.get_mut(&tp.topic)
            && let Some(holder) = holders.get_mut(tp.partition as usize)
        {
            *holder = NO_HOLDER;
        }
    }

    pub(super) fn target_owner(&self, tp: Tp) -> Option<Slot> {
        let targets = self.targets.get(&tp.topic)?;
        let slot = *targets.get(tp.partition as usize)?;
        (slot != NONE).then_some(slot)
    }

    pub(super) fn set_offset(&mut self, tp: Tp, committed: Committed) {
        self.supersede(tp, u64::MAX);
        self.put_offset(tp, committed);
    }

    pub(super) fn put_offset(&mut self, tp: Tp, committed: Committed) {
        let topic = self.offsets.entry(tp.topic).or_default();
        if topic.is_empty() {
            self.changed_topics.push(tp.topic);
        }
        let (offset, at_ms) = (committed.offset, committed.at_ms);
        match topic.insert(tp.partition, committed) {
            Some(before) if offset < before.offset => self.rewound_ms = Some(at_ms),
            Some(_) => {}
            None => self.offset_count += 1,
        }
    }

    pub(super) fn offset(&self, tp: Tp) -> Option<&Committed> {
        self.offsets.get(&tp.topic)?.get(&tp.partition)
    }

    /// Clamps future timestamps from a wrong clock to now.
    pub(super) fn bound_times(&mut self, now_ms: i64) {
        self.empty_since_ms = self.empty_since_ms.map(|since| since.min(now_ms));
        let offsets = self.offsets.values_mut().flat_map(BTreeMap::values_mut);
        for committed in offsets {
            committed.at_ms = committed.at_ms.min(now_ms);
        }
    }

    /// Returns whether any offset was removed.
    pub(super) fn remove_offset(&mut self, topic: TopicId, partition: Option<u32>) -> bool {
        let Some(of_topic) = self.offsets.get_mut(&topic) else {
            return false;
        };
        let forgotten = match partition {
            Some(number) => usize::from(of_topic.remove(&number).is_some()),
            None => std::mem::take(of_topic).len(),
        };
        if of_topic.is_empty() {
            self.offsets.remove(&topic);
            self.changed_topics.push(topic);
        }
        self.offset_count -= forgotten;
        forgotten > 0
    }

    pub(super) fn state(&self) -> GroupPhase {
        if self.damage.needs_repair() {
            return GroupPhase::Damaged;
        }
        if self.members.is_empty() {
            return match self.classic.phase {
                classic::Phase::Empty => GroupPhase::Empty,
                classic::Phase::Joining { .. } => GroupPhase::Assigning,
                classic::Phase::Syncing { .. } => GroupPhase::Reconciling,
                classic::Phase::Stable => GroupPhase::Stable,
            };
        }
        if self.retarget_at_ms.is_some() {
            return GroupPhase::Assigning;
        }
        let settled =
            |member: &Member| member.pending_assignment.is_none() && member.held == member.target;
        match self.members.values().all(settled) {
            true => GroupPhase::Stable,
            false => GroupPhase::Reconciling,
        }
    }

    /// Schedules a new target assignment.
    pub(super) fn retarget(&mut self, context: &mut Context<'_>) {
        if self.retarget_at_ms.is_none() && !self.members.is_empty() {
            let at = self.retarget_after_ms.max(context.now.mono_ms);
            self.retarget_at_ms = Some(at);
            context.due.insert((at, Arc::clone(&self.id)));
        }
    }

    /// Sets a member's timer if it is unset or would fire too late.
    pub(super) fn set_timer(&mut self, slot: Slot, context: &mut Context<'_>) {
        if let Some(member) = self.members.get_mut(&slot) {
            let soon = context.now.mono_ms.saturating_add(TIMER_MS_MAX);
            let deadline = member.deadline_ms().min(soon);
            if member.timer_ms.is_none_or(|timer| timer > deadline) {
                member.timer_ms = Some(deadline);
                context.timers.push(deadline, &self.id, slot);
            }
        }
    }
}
