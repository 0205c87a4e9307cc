//! Joins, heartbeats and departures of members that use server-side assignment.

use std::sync::Arc;

use super::api::{Join, Link, Message, Now, Resume};
use super::events::Change;
use super::group::{Group, Holder, Member, Slot};
use super::{Context, Groups, classic};
use crate::groups::assign::Assignor;
use crate::groups::bugs::Bug;
use crate::groups::error::Error;
use crate::groups::limits::{
    ID_LEN_MAX, POLL_MS, REBALANCE_MS, SESSION_MS, Settings, TEXT_LEN_MAX, injected, is_id,
};
use crate::groups::parts::PartitionSet;
use crate::groups::record::{MemberRecord, Record};
use crate::groups::subscription::Subscription;
use crate::groups::topics::Topics;

/// # Errors
/// The ID is empty, too long or contains control characters.
pub(crate) fn check_id(field: &'static str, id: &str) -> Result<(), Error> {
    if !is_id(id) {
        let reason = format!("{field} must have 1 to {ID_LEN_MAX} bytes and no control characters");
        return Err(Error::invalid(field, reason));
    }
    Ok(())
}

/// # Errors
/// The errors of `check_id`, for a group ID.
pub fn check_group_id(id: &str) -> Result<(), Error> {
    check_id("group_id", id)
}

pub(super) fn check_text(field: &'static str, text: &str) -> Result<(), Error> {
    if text.len() > TEXT_LEN_MAX || text.chars().any(char::is_control) {
        let reason =
            format!("{field} must have at most {TEXT_LEN_MAX} bytes and no control characters");
        return Err(Error::invalid(field, reason));
    }
    Ok(())
}

pub(super) fn check_range(
    field: &'static str,
    requested: i64,
    default: i64,
    allowed: &std::ops::RangeInclusive<i64>,
) -> Result<i64, Error> {
    let value = if requested == 0 { default } else { requested };
    if !allowed.contains(&value) {
        let (low, high) = (allowed.start(), allowed.end());
        let reason = format!("{field} is {value}, but must be from {low} to {high}");
        return Err(Error::invalid(field, reason));
    }
    Ok(value)
}

/// Validates a join and builds the member record.
fn checked(join: &Join, settings: &Settings) -> Result<MemberRecord, Error> {
    check_id("group_id", &join.group)?;
    if let Some(instance) = &join.instance {
        check_id("instance_id", instance)?;
    }
    check_id("new_member_id", &join.new_id)?;
    check_text("client_id", &join.client_id)?;
    check_text("rack", &join.rack)?;
    let session = settings.session_timeout_ms;
    let rebalance = settings.rebalance_timeout_ms;
    let poll = settings.max_poll_interval_ms;
    Ok(MemberRecord {
        id: Arc::clone(&join.new_id),
        instance: join.instance.clone(),
        client_id: Arc::clone(&join.client_id),
        rack: Arc::clone(&join.rack),
        topics: Vec::new(),
        pattern: None,
        session_ms: check_range("session_timeout_ms", join.session_ms, session, &SESSION_MS)?,
        rebalance_ms: check_range(
            "rebalance_timeout_ms",
            join.rebalance_ms,
            rebalance,
            &REBALANCE_MS,
        )?,
        poll_ms: check_range("max_poll_interval_ms", join.poll_ms, poll, &POLL_MS)?,
        epoch: 0,
    })
}

/// Named topics must not be internal, and must exist unless `waits` is set.
fn check_topics(subscription: &Subscription, waits: bool, topics: &Topics) -> Result<(), Error> {
    for name in &subscription.topics {
        match topics.named(name) {
            None if waits => {}
            None => return Err(Error::UnknownTopicNamed(name.to_string())),
            Some(topic) if topic.internal => {
                let reason = format!("`{name}` is internal and reserved for the broker");
                return Err(Error::invalid("subscription.topics", reason));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

impl Groups {
    pub(super) fn join(&mut self, now: Now, link: Link, join: Join) -> Result<(), Error> {
        let record = checked(&join, &self.settings)?;
        let id = Arc::clone(&join.group);
        let new = !self.groups.contains_key(&id);
        if new {
            if join.returning.is_some() {
                return Err(Error::Fenced("the group no longer exists"));
            }
            self.create(now, &id)?;
        }
        let joined = self.with(now, &id, |group, context| {
            group.join(link, join, record, context)
        })?;
        if new && joined.is_err() {
            self.groups.remove(&id);
        }
        joined
    }

    pub(super) fn resume(&mut self, now: Now, link: Link, resume: &Resume) -> Result<(), Error> {
        let resumed = self.with(now, &resume.group, |group, context| {
            group.resume(link, resume, context)
        });
        resumed.unwrap_or(Err(Error::Fenced("the group no longer exists")))
    }

    /// Creates a group, which is persisted with its first change.
    pub(super) fn create(&mut self, now: Now, id: &Arc<str>) -> Result<(), Error> {
        let limit = self.settings.groups_max;
        if self.groups.len() >= limit {
            let what = "the coordinator's number of groups";
            return Err(Error::Full { what, limit });
        }
        let mut group = Group::new(Arc::clone(id));
        group.empty_since_ms = Some(now.wall_ms);
        self.groups.insert(Arc::clone(id), group);
        Ok(())
    }
}

pub(super) fn member_limit_error(settings: &Settings) -> Error {
    Error::Full {
        what: "the group's number of members",
        limit: settings.members_max,
    }
}

impl Group {
    fn join(
        &mut self,
        link: Link,
        join: Join,
        record: MemberRecord,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        self.check_upgrade(&join, context)?;
        self.patterns.admit(&join.subscription)?;
        let known = join.returning.is_none() && self.by_id.contains_key(&join.new_id);
        let again = known.then(|| (Arc::clone(&join.new_id), 0));
        if let Some((id, epoch)) = join.returning.as_ref().or(again.as_ref()) {
            let slot = self.returning(id, *epoch, &join)?;
            self.check_assignor(&join)?;
            return self.rejoin(slot, link, join, record, context);
        }
        check_topics(
            &join.subscription,
            join.allows_missing_topics,
            context.topics,
        )?;
        if !self.classic.members.is_empty() {
            // The first member that uses server-side assignment chooses the assignor.
            self.assignor = join.assignor.unwrap_or(self.assignor);
            self.upgrade(context);
            if !injected(context.settings, Bug::SameIdTwice)
                && let Ok(slot) = self.returning(&join.new_id, 0, &join)
            {
                // The joining member was a classic member.
                return self.rejoin(slot, link, join, record, context);
            }
        }
        let instance = join.instance.as_ref();
        let replaced = instance.and_then(|instance| self.instances.get(instance).copied());
        let is_alone = self.members.len() <= usize::from(replaced.is_some());
        if !is_alone {
            self.check_assignor(&join)?;
        }
        if replaced.is_none() && self.members.len() >= context.settings.members_max {
            return Err(member_limit_error(context.settings));
        }
        let assignor = match is_alone {
            true => join.assignor.unwrap_or(self.assignor),
            false => self.elect_assignor(join.assignor, replaced),
        };
        let changed = self.members.is_empty() || assignor != self.assignor;
        self.assignor = assignor;
        self.epoch += 1;
        if changed {
            self.empty_since_ms = None;
            context.out.records.push(self.record());
        }
        let mut member = Member::of(record);
        member.epoch = self.epoch;
        member.subscription = Arc::new(join.subscription);
        member.address = join.address;
        member.preferred = join.assignor;
        member.last_contact_ms = context.now.mono_ms;
        member.link = Some(link);
        let slot = match replaced {
            Some(slot) => {
                self.report(slot, Change::Replaced, context);
                self.replace(slot, member, context);
                slot
            }
            None => {
                let member_record = Box::new(member.record());
                context.out.records.push(Record::Member {
                    group: Arc::clone(&self.id),
                    member: member_record,
                });
                self.insert_member(member)
            }
        };
        context.links.insert(link, (Arc::clone(&self.id), slot));
        self.report(slot, Change::Joined, context);
        self.welcome(slot, context);
        self.set_timer(slot, context);
        self.retarget(context);
        self.reconcile(slot, context);
        Ok(())
    }

    fn check_assignor(&self, join: &Join) -> Result<(), Error> {
        match join.assignor {
            Some(requested) if requested != self.assignor && !join.votes => {
                Err(Error::InconsistentAssignor(self.assignor.name()))
            }
            _ => Ok(()),
        }
    }

    /// Elects the assignor by vote on a join. Ties and unknown preferences, including those sent to
    /// an earlier coordinator, favor the current one.
    fn elect_assignor(&self, comes: Option<Assignor>, replaced: Option<Slot>) -> Assignor {
        let mut counts = self.votes;
        counts[self.assignor as usize] += self.members.len() - self.votes.iter().sum::<usize>();
        counts[comes.unwrap_or(self.assignor) as usize] += 1;
        if let Some(old) = replaced.and_then(|slot| self.members.get(&slot)) {
            counts[old.preferred.unwrap_or(self.assignor) as usize] -= 1;
        }
        let votes = |candidate: Assignor| counts[candidate as usize];
        let mut winner = self.assignor;
        for candidate in Assignor::ALL {
            if votes(candidate) > votes(winner) {
                winner = candidate;
            }
        }
        winner
    }

    fn returning(&self, id: &Arc<str>, epoch: i64, join: &Join) -> Result<Slot, Error> {
        let slot = self.by_id.get(id).copied();
        let Some((slot, member)) = slot.and_then(|slot| Some((slot, self.members.get(&slot)?)))
        else {
            let taken = join.instance.as_ref();
            return Err(
                match taken.is_some_and(|instance| self.instances.contains_key(instance)) {
                    true => Error::InstanceFenced,
                    false => Error::Fenced("its session expired, or it left"),
                },
            );
        };
        if epoch > member.epoch {
            return Err(Error::Fenced("it has an epoch that it was never given"));
        }
        if member.evicted {
            return Err(Error::Fenced("it did not release partitions in time"));
        }
        if member.instance != join.instance {
            let reason = "a rejoining member must keep its instance ID";
            return Err(Error::invalid("instance_id", reason));
        }
        Ok(slot)
    }

    /// Handles a member that rejoins on a new stream, possibly after a coordinator change.
    fn rejoin(
        &mut self,
        slot: Slot,
        link: Link,
        join: Join,
        mut record: MemberRecord,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let Some(member) = self.members.get_mut(&slot) else {
            return Err(Error::Fenced("it left"));
        };
        let before = member.record();
        record.id = Arc::clone(&member.id);
        let changed = *member.subscription != join.subscription || member.rack != record.rack;
        member.update(record);
        member.subscription = Arc::new(join.subscription);
        let after = member.record();
        if after != before {
            context.out.records.push(Record::Member {
                group: Arc::clone(&self.id),
                member: Box::new(after),
            });
        }
        self.link(slot, link, join.address, context);
        if changed {
            self.retarget(context);
        }
        self.hold_only(slot, &join.owned, context);
        Ok(())
    }

    /// Resumes a member from its persisted state.
    fn resume(
        &mut self,
        link: Link,
        resume: &Resume,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let slot = self.by_id.get(&resume.member).copied();
        let member = slot.and_then(|slot| Some((slot, self.members.get(&slot)?)));
        let Some((slot, member)) = member.filter(|(_, member)| !member.evicted) else {
            return Err(Error::Fenced("its session expired, or it left"));
        };
        let epoch = resume.epoch.unwrap_or(member.epoch);
        if epoch > member.epoch {
            return Err(Error::Fenced("it has an epoch that it was never given"));
        }
        // The member never learned of partitions that were granted after its epoch.
        let was_notified = |tp| self.holder(tp).is_some_and(|holder| holder.epoch <= epoch);
        let owned = resume.owned.clone();
        let owned = owned.unwrap_or_else(|| member.held.filter(was_notified));
        self.link(slot, link, Arc::clone(&resume.address), context);
        if let Some(member) = self.members.get_mut(&slot) {
            member.acks_changes_only = true;
        }
        self.hold_only(slot, &owned, context);
        Ok(())
    }

    /// Attaches a member to a new stream and resends its assignment.
    fn link(&mut self, slot: Slot, link: Link, address: Arc<str>, context: &mut Context<'_>) {
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        if let Some(old) = member.link.replace(link) {
            context.links.remove(&old);
            let reason = Error::Fenced("it rejoined on another stream");
            context.out.send(old, Message::End(reason));
        }
        member.address = address;
        member.last_contact_ms = context.now.mono_ms;
        member.pending_assignment = None;
        member.resend_assignment = true;
        member.acks_changes_only = false;
        context.links.insert(link, (Arc::clone(&self.id), slot));
        self.welcome(slot, context);
        self.set_timer(slot, context);
    }

    /// Releases partitions that were granted on a broken stream and never applied.
    fn hold_only(&mut self, slot: Slot, owned: &PartitionSet, context: &mut Context<'_>) {
        if let Some(member) = self.members.get(&slot) {
            let unknown = member.held.minus(owned);
            self.release(slot, &unknown, context);
            self.reconcile(slot, context);
        }
    }

    /// Replaces a static member, keeping its partitions. The new epoch fences the old member's
    /// commits.
    fn replace(&mut self, slot: Slot, mut member: Member, context: &mut Context<'_>) {
        let Some(old) = self.take_member(slot) else {
            return;
        };
        if let Some(link) = old.link {
            context.links.remove(&link);
            context.out.send(link, Message::End(Error::InstanceFenced));
        }
        let group = Arc::clone(&self.id);
        context.out.records.push(Record::MemberRemoved {
            group: Arc::clone(&group),
            member: old.id,
        });
        context.out.records.push(Record::Member {
            group: Arc::clone(&group),
            member: Box::new(member.record()),
        });
        if !old.held.is_empty() {
            context.out.records.push(Record::Grant {
                group,
                member: Arc::clone(&member.id),
                epoch: member.epoch,
                added: old.held.clone(),
                removed: PartitionSet::default(),
            });
        }
        for tp in old.held.iter() {
            let epoch = member.epoch;
            self.set_holder(tp, Holder { slot, epoch });
        }
        member.held = old.held;
        member.target = old.target;
        member.targeted = old.targeted;
        member.idle = true;
        // A pending timer of the old member now applies to the new one.
        member.timer_ms = old.timer_ms;
        self.put_member(slot, member);
    }

    fn welcome(&self, slot: Slot, context: &mut Context<'_>) {
        let Some(member) = self.members.get(&slot) else {
            return;
        };
        if let Some(link) = member.link {
            let message = Message::Welcome {
                member: Arc::clone(&member.id),
                assignor: self.assignor,
                session_ms: member.session_ms,
                rebalance_ms: member.rebalance_ms,
                poll_ms: member.poll_ms,
            };
            context.out.send(link, message);
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        slot: Slot,
        applied: Option<i64>,
        since_poll_ms: i64,
        context: &mut Context<'_>,
    ) {
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        if since_poll_ms > member.poll_ms {
            let reason = Error::PollTimeout {
                since_ms: since_poll_ms,
                max_ms: member.poll_ms,
            };
            return self.evict(slot, Change::PollTimeout, reason, context);
        }
        member.last_contact_ms = context.now.mono_ms;
        let link = member.link;
        if let Some(epoch) = applied {
            self.applied(slot, epoch, context);
        }
        // Respond after any new assignment, so that polling clients receive it immediately.
        if let Some(link) = link {
            context.out.send(link, Message::Heartbeat);
        }
    }

    pub(super) fn subscribe(
        &mut self,
        slot: Slot,
        subscription: Subscription,
        waits: bool,
        context: &mut Context<'_>,
    ) {
        let admitted = self.patterns.admit(&subscription);
        let admitted = admitted.and_then(|()| check_topics(&subscription, waits, context.topics));
        if let Err(reason) = admitted {
            return self.evict(slot, Change::InvalidSubscription, reason, context);
        }
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        member.last_contact_ms = context.now.mono_ms;
        if *member.subscription != subscription {
            member.subscription = Arc::new(subscription);
            context.out.records.push(Record::Member {
                group: Arc::clone(&self.id),
                member: Box::new(member.record()),
            });
            self.retarget(context);
            self.report(slot, Change::Resubscribed, context);
        }
    }

    pub(super) fn leave(&mut self, slot: Slot, will_return: bool, context: &mut Context<'_>) {
        let Some(member) = self.members.get(&slot) else {
            return;
        };
        if let Some(link) = member.link {
            context.out.send(link, Message::Left);
        }
        if will_return && member.instance.is_some() {
            return self.unlink(slot, context);
        }
        self.report(slot, Change::Left, context);
        self.remove(slot, context);
    }

    /// Handles a closed stream. The member can reconnect until its session expires.
    pub(super) fn unlink(&mut self, slot: Slot, context: &mut Context<'_>) {
        if let Some(member) = self.members.get_mut(&slot)
            && let Some(link) = member.link.take()
        {
            context.links.remove(&link);
        }
    }

    pub(super) fn evict(
        &mut self,
        slot: Slot,
        change: Change,
        reason: Error,
        context: &mut Context<'_>,
    ) {
        self.report(slot, change, context);
        let link = self.members.get(&slot).and_then(|member| member.link);
        if let Some(link) = link {
            context.out.send(link, Message::End(reason));
        }
        self.remove(slot, context);
    }

    /// Removes a member and frees its partitions.
    fn remove(&mut self, slot: Slot, context: &mut Context<'_>) {
        let Some(member) = self.take_member(slot) else {
            return;
        };
        if let Some(link) = member.link {
            context.links.remove(&link);
        }
        for tp in member.held.iter() {
            self.free(tp);
        }
        context.out.records.push(Record::MemberRemoved {
            group: Arc::clone(&self.id),
            member: member.id,
        });
        if self.members.is_empty() {
            self.empty_since_ms = Some(context.now.wall_ms);
            self.targets.clear();
            self.holders.clear();
            context.out.records.push(self.record());
        }
        self.retarget(context);
    }

    /// Handles a member's timer.
    pub(super) fn on_timer(&mut self, slot: Slot, context: &mut Context<'_>) {
        if slot == classic::CLASSIC_TIMER_SLOT {
            return self.on_classic_timer(context);
        }
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        let now = context.now.mono_ms;
        if member.timer_ms.is_some_and(|timer| timer > now) {
            // This timer entry is stale.
            return;
        }
        member.timer_ms = None;
        if member.deadline_ms() > now {
            return self.set_timer(slot, context);
        }
        let session_deadline = member
            .last_contact_ms
            .saturating_add(member.session_ms as u64);
        if session_deadline <= now {
            return self.evict(
                slot,
                Change::SessionExpired,
                Error::Fenced("its session expired"),
                context,
            );
        }
        self.report(slot, Change::RebalanceTimeout, context);
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        // The member may miss the notification and keep consuming until its session expires.
        member.evicted = true;
        member.pending_assignment = None;
        if let Some(link) = member.link {
            let reason = "it did not release partitions within its rebalance timeout";
            context.out.send(link, Message::End(Error::Fenced(reason)));
        }
        self.unlink(slot, context);
        self.set_timer(slot, context);
    }
}
