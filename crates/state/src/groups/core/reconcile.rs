//! Moves members toward the target assignment without double ownership, as in KIP-848.
//!
//! A member receives the partitions it may keep plus free ones. A revoked partition is reassigned
//! only after its owner acknowledges the revocation or leaves.
//!
//! Only ownership is logged, because a target of 10,000 partitions would take tens of kilobytes at
//! each join. A new coordinator recomputes the target, and the assignor is sticky.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use super::Context;
use super::api::{Message, Start};
use super::group::{Group, Holder, PendingAssignment, Slot};
use crate::groups::assign::{AssignorInput, MemberSpec, NONE, TopicSpec, assign};
use crate::groups::limits::{RETARGET_MS, RETARGET_PER_MS};
use crate::groups::parts::{PartitionSet, TopicId, Tp};
use crate::groups::record::Record;
use crate::groups::subscription::Subscription;
use crate::groups::topics::TopicView;

impl Group {
    /// Computes a new target assignment and starts reconciliation.
    pub(super) fn make_target(&mut self, context: &mut Context<'_>) {
        if self.retarget_at_ms.take().is_none() {
            return;
        }
        let topics = context.topics;
        let members = self.members.values();
        let subscriptions = members.map(|member| &*member.subscription);
        self.patterns.refresh(topics, subscriptions);
        // Sort members in an order that is stable across restarts.
        let members = self.members.iter();
        let named = members.map(|(slot, one)| (one.instance.as_ref().unwrap_or(&one.id), *slot));
        let mut named: Vec<_> = named.collect();
        named.sort_unstable();
        let slots: Vec<Slot> = named.into_iter().map(|(_, slot)| slot).collect();
        let (wanted, specs) = self.member_specs(&slots, context);
        let (demand, total) = self.assignor_input(&slots, &wanted, specs);
        let owners = assign(self.assignor, &demand);
        let pace = (total + slots.len()) / RETARGET_PER_MS;
        self.retarget_after_ms = context.now.mono_ms + RETARGET_MS + pace as u64;
        let before = std::mem::take(&mut self.targets);
        self.set_target(&slots, &demand, &wanted, &owners);
        // A new coordinator knows current ownership but not the previous target.
        let moves = match before.is_empty() {
            true => self.members.values().any(|one| one.held != one.target),
            false => before != self.targets,
        };
        self.rebalances += u64::from(moves);
        for slot in slots {
            self.reconcile(slot, context);
        }
    }

    /// Returns all subscribed topics in order, and each member's subscription.
    fn member_specs<'a>(
        &self,
        slots: &[Slot],
        context: &Context<'a>,
    ) -> (Vec<&'a TopicView>, Vec<MemberSpec>) {
        let topics = context.topics;
        // Most members have the same subscription: it is resolved once.
        let mut resolved: HashMap<&Subscription, Vec<TopicId>> = HashMap::new();
        for member in self.members.values() {
            let subscription = &*member.subscription;
            if !resolved.contains_key(subscription) {
                let ids = self.patterns.resolve(subscription, topics);
                resolved.insert(subscription, ids);
            }
        }
        let ids: BTreeSet<TopicId> = resolved.values().flatten().copied().collect();
        let wanted: Vec<&TopicView> = ids.iter().filter_map(|id| topics.get(*id)).collect();
        let numbers: HashMap<TopicId, u32> = wanted.iter().map(|one| one.id).zip(0..).collect();
        let numbered: HashMap<&Subscription, Rc<[u32]>> = resolved
            .iter()
            .map(|(subscription, ids)| {
                let ids = ids.iter().filter_map(|id| numbers.get(id).copied());
                (*subscription, ids.collect())
            })
            .collect();
        let specs = slots
            .iter()
            .filter_map(|slot| self.members.get(slot))
            .map(|member| MemberSpec {
                topics: numbered
                    .get(&*member.subscription)
                    .map_or_else(|| Rc::from([]), Rc::clone),
                rack: topics.known_rack(&member.rack),
            })
            .collect();
        (wanted, specs)
    }

    fn assignor_input<'a>(
        &self,
        slots: &[Slot],
        wanted: &[&'a TopicView],
        members: Vec<MemberSpec>,
    ) -> (AssignorInput<'a>, usize) {
        let positions: HashMap<Slot, u32> = slots.iter().copied().zip(0..).collect();
        let mut topics = Vec::with_capacity(wanted.len());
        let mut held = Vec::new();
        for topic in wanted {
            topics.push(TopicSpec {
                racks: &topic.racks,
                base: held.len() as u32,
            });
            let holders = self.holders.get(&topic.id);
            for number in 0..topic.partitions() {
                let holder = holders.and_then(|holders| holders.get(number));
                let position = holder.and_then(|holder| positions.get(&holder.slot));
                held.push(position.copied().unwrap_or(NONE));
            }
        }
        let total = held.len();
        let demand = AssignorInput {
            members,
            topics,
            held,
        };
        (demand, total)
    }

    fn set_target(
        &mut self,
        slots: &[Slot],
        demand: &AssignorInput<'_>,
        wanted: &[&TopicView],
        owners: &[u32],
    ) {
        for member in self.members.values_mut() {
            member.target = PartitionSet::default();
            member.targeted = true;
        }
        self.targets.clear();
        for (topic, view) in demand.topics.iter().zip(wanted) {
            let owners = &owners[topic.base as usize..topic.base as usize + view.partitions()];
            let mut targets = Vec::with_capacity(owners.len());
            for (partition, owner) in (0..).zip(owners) {
                let slot = slots.get(*owner as usize).copied().unwrap_or(NONE);
                targets.push(slot);
                if let Some(member) = self.members.get_mut(&slot) {
                    let topic = view.id;
                    member.target.insert(Tp { topic, partition });
                }
            }
            self.targets.insert(view.id, targets);
        }
    }

    /// Sends a connected member its assignment, if needed.
    pub(super) fn reconcile(&mut self, slot: Slot, context: &mut Context<'_>) {
        let Some(member) = self.members.get(&slot) else {
            return;
        };
        let Some(link) = member.link else { return };
        if member.pending_assignment.is_some() || !member.targeted {
            return;
        }
        let mut assigned = member.held.and(&member.target);
        let revokes = assigned.len() < member.held.len();
        let grants = member.target.filter(|tp| self.holder(tp).is_none());
        if !member.resend_assignment && !revokes && grants.is_empty() {
            return;
        }
        let moves = revokes || !grants.is_empty();
        if moves {
            self.epoch += 1;
        }
        assigned.add(&grants);
        let group_epoch = self.epoch;
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        debug_assert!(member.epoch <= group_epoch, "epochs only increase");
        if moves {
            member.epoch = group_epoch;
            context.out.records.push(Record::Grant {
                group: Arc::clone(&self.id),
                member: Arc::clone(&member.id),
                epoch: group_epoch,
                added: grants.clone(),
                removed: PartitionSet::default(),
            });
        }
        member.held.add(&grants);
        member.resend_assignment = false;
        let idle = std::mem::take(&mut member.idle);
        let until_ms = context
            .now
            .mono_ms
            .saturating_add(member.rebalance_ms as u64);
        let epoch = member.epoch;
        let is_confirmed = moves || !member.acks_changes_only;
        member.pending_assignment = is_confirmed.then(|| PendingAssignment {
            epoch,
            sent: assigned.clone(),
            until_ms,
        });
        for tp in grants.iter() {
            self.set_holder(tp, Holder { slot, epoch });
        }
        let new = if idle { &assigned } else { &grants };
        // If a partition has offsets in an open transaction, the member fetches its offset after
        // the transaction ends.
        let stable = new.iter().filter(|tp| !self.is_pending(*tp));
        let starts = stable.map(|tp| Start {
            tp,
            committed: self
                .offset(tp)
                .map(|committed| (committed.offset, committed.leader_epoch)),
        });
        let message = Message::Assignment {
            epoch,
            starts: starts.collect(),
            partitions: assigned,
        };
        context.out.send(link, message);
        self.set_timer(slot, context);
    }

    /// Handles an acknowledged assignment by releasing revoked partitions.
    pub(super) fn applied(&mut self, slot: Slot, epoch: i64, context: &mut Context<'_>) {
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        // Ignore acknowledgments of earlier assignments.
        let Some(pending) = member.pending_assignment.take_if(|one| one.epoch == epoch) else {
            return;
        };
        let released = member.held.minus(&pending.sent);
        self.release(slot, &released, context);
        self.reconcile(slot, context);
    }

    /// Releases partitions and grants them to their target owners.
    pub(super) fn release(&mut self, slot: Slot, parts: &PartitionSet, context: &mut Context<'_>) {
        let Some(member) = self.members.get_mut(&slot) else {
            return;
        };
        if parts.is_empty() {
            return;
        }
        debug_assert!(
            parts.minus(&member.held).is_empty(),
            "only a partition's owner releases it"
        );
        member.held.subtract(parts);
        context.out.records.push(Record::Grant {
            group: Arc::clone(&self.id),
            member: Arc::clone(&member.id),
            epoch: member.epoch,
            added: PartitionSet::default(),
            removed: parts.clone(),
        });
        let mut heirs = BTreeSet::new();
        for tp in parts.iter() {
            self.free(tp);
            heirs.extend(self.target_owner(tp));
        }
        heirs.remove(&slot);
        for heir in heirs {
            self.reconcile(heir, context);
        }
    }

    /// Drops all state of a deleted topic, without revocation.
    pub(super) fn drop_topic(&mut self, topic: TopicId, context: &mut Context<'_>) {
        let group = Arc::clone(&self.id);
        if self.remove_offset(topic, None) {
            context.out.records.push(Record::OffsetDeleted {
                group: Arc::clone(&group),
                topic,
                partition: None,
            });
        }
        self.targets.remove(&topic);
        if self.holders.remove(&topic).is_none() {
            return;
        }
        for member in self.members.values_mut() {
            member.target.remove_topic(topic);
            let removed = member.held.filter(|tp| tp.topic == topic);
            if removed.is_empty() {
                continue;
            }
            member.held.remove_topic(topic);
            member.resend_assignment = true;
            if let Some(pending) = &mut member.pending_assignment {
                pending.sent.remove_topic(topic);
            }
            context.out.records.push(Record::Grant {
                group: Arc::clone(&group),
                member: Arc::clone(&member.id),
                epoch: member.epoch,
                added: PartitionSet::default(),
                removed,
            });
        }
    }
}
