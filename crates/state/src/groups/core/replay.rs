//! Replays log records into state, and writes state as a snapshot.
//!
//! A snapshot replaces the state only once complete. One interrupted by a leader change is dropped
//! at the next non-snapshot record.
//!
//! **No record stops a coordinator.** Even an inconsistent record implies that its group exists,
//! and the latest offsets win. Remaining ambiguity affects only that group (`repair`) and is
//! reported by [`Replay::inconsistencies`].

use std::collections::BTreeMap;
use std::sync::Arc;

use super::api::Now;
use super::classic::Classic;
use super::group::{Group, Holder, Member};
use super::{ById, Context, Groups};
use crate::groups::limits::{EPOCH_MAX, Settings};
use crate::groups::parts::{PartitionSet, TopicId, Tp};
use crate::groups::record::Record;
use crate::groups::topics::Topics;

/// Maximum inconsistencies retained; further ones are only counted.
const INCONSISTENCIES_MAX: usize = 100;

/// A record that is unreadable or inconsistent with earlier records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inconsistency {
    /// The affected group, if known.
    pub group: Option<Arc<str>>,
    pub description: &'static str,
}

/// The inconsistencies found in a log.
#[derive(Debug, Default)]
pub(super) struct Inconsistencies {
    first: Vec<Inconsistency>,
    count: usize,
}

impl Inconsistencies {
    fn add(&mut self, group: Option<&Arc<str>>, description: &'static str) {
        self.count += 1;
        if self.first.len() < INCONSISTENCIES_MAX {
            let group = group.cloned();
            self.first.push(Inconsistency { group, description });
        }
    }
}

/// Reads a log from its start.
#[derive(Debug)]
pub struct Replay {
    state: Groups,
    /// The partially read snapshot.
    snapshot: Option<Groups>,
}

impl Replay {
    pub fn new(settings: Arc<Settings>) -> Replay {
        Replay {
            state: Groups::new(settings, Arc::default()),
            snapshot: None,
        }
    }

    /// Applies the next committed record.
    pub fn apply(&mut self, record: Record, in_snapshot: bool) {
        match (&mut self.snapshot, record) {
            (snapshot, Record::SnapshotBegin) => {
                let settings = Arc::clone(&self.state.settings);
                *snapshot = Some(Groups::new(settings, Arc::default()));
            }
            (snapshot, Record::SnapshotEnd) => match snapshot.take() {
                Some(whole) => self.state = whole,
                None => {
                    let description = "a snapshot end without a start";
                    self.state.inconsistent.add(None, description);
                }
            },
            (Some(snapshot), record) if in_snapshot => snapshot.apply(record),
            (snapshot, record) => {
                if in_snapshot && self.state.inconsistent.count == 0 {
                    // The latest record wins.
                    let description = "a snapshot record without a snapshot start";
                    self.state.inconsistent.add(None, description);
                }
                *snapshot = None;
                self.state.apply(record);
            }
        }
    }

    /// Reports an unreadable record whose group is unknown.
    pub fn skip(&mut self, description: &'static str) {
        self.state.inconsistent.add(None, description);
        // A completed snapshot replaces the state, so record the damage in the snapshot too.
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.inconsistent.add(None, description);
        }
    }

    /// The log was restored up to this point, at `now_ms`. Ends the open transactions, of which
    /// those of the `committing` producers are committed, and removes all members unless it `keeps_members`.
    ///
    /// Offsets lose their leader epochs, because the records may have new ones, and their retention
    /// starts again.
    pub fn restored(&mut self, committing: &[i64], keeps_members: bool, now_ms: i64) {
        self.snapshot = None;
        let state = &mut self.state;
        (state.revision, state.producers) = (0, Default::default());
        for group in state.groups.values_mut() {
            for producer in group.pending.keys().copied().collect::<Vec<_>>() {
                group.resolve_pending(producer, committing.contains(&producer));
            }
            if !keeps_members {
                group.clear_members();
                group.classic.disband();
                (group.damage.members, group.empty_since_ms) = (false, Some(now_ms));
            }
            for committed in group.offsets.values_mut().flat_map(BTreeMap::values_mut) {
                (committed.leader_epoch, committed.at_ms) = (None, now_ms);
            }
        }
    }

    /// Moves the offsets of topics that were restored with new IDs. Follows [`Replay::restored`].
    pub fn renew_topics(&mut self, new_ids: &BTreeMap<TopicId, TopicId>) {
        for group in self.state.groups.values_mut() {
            group.changed_topics.extend(group.offsets.keys());
            let offsets = std::mem::take(&mut group.offsets).into_iter();
            let renew = |(id, offsets)| (*new_ids.get(&id).unwrap_or(&id), offsets);
            group.offsets = offsets.map(renew).collect();
            group.redrives.renew_topics(new_ids);
            group.changed_topics.extend(group.offsets.keys());
        }
    }

    /// A group's committed offsets, unless the group is unknown.
    pub fn offsets(&self, group: &str) -> Option<BTreeMap<Tp, i64>> {
        let topics = self.state.groups.get(group)?.offsets.iter();
        let all = topics.flat_map(|(&topic, offsets)| {
            (offsets.iter()).map(move |(&partition, at)| (Tp { topic, partition }, at.offset))
        });
        Some(all.collect())
    }

    /// The first inconsistencies and the total count.
    pub fn inconsistencies(&self) -> (&[Inconsistency], usize) {
        (
            &self.state.inconsistent.first,
            self.state.inconsistent.count,
        )
    }

    /// The metadata revision that the state depends on.
    pub fn revision(&self) -> u64 {
        self.state.revision
    }

    /// Activates the state, giving each member a full session timeout to reconnect.
    pub fn finish(self, now: Now, topics: Arc<Topics>) -> Groups {
        let mut groups = self.state;
        groups.topics = topics;
        let ids: Vec<Arc<str>> = groups.groups.keys().cloned().collect();
        for id in ids {
            let _ = groups.with(now, &id, |group, context| {
                group.inherited_ms = (group.member_count() > 0).then_some(now.mono_ms);
                group.activate(context)
            });
        }
        groups.process_due(now);
        groups
    }

    #[cfg(test)]
    pub(super) fn state(&self) -> &Groups {
        &self.state
    }
}

/// Returns a record's group, creating it if necessary.
fn named<'a>(groups: &'a mut ById<Group>, id: &Arc<str>) -> &'a mut Group {
    let group = groups.entry(Arc::clone(id));
    let group = group.or_insert_with(|| Group::new(Arc::clone(id)));
    group.is_written = true;
    group
}

/// Like [`named`], but reports a missing group as inconsistent.
fn known<'a>(
    groups: &'a mut ById<Group>,
    id: &Arc<str>,
    inconsistent: &mut Inconsistencies,
) -> &'a mut Group {
    if !groups.contains_key(id) {
        inconsistent.add(Some(id), "a record for an unknown group");
    }
    named(groups, id)
}

impl Groups {
    /// Applies a committed record.
    fn apply(&mut self, record: Record) {
        let (groups, inconsistent) = (&mut self.groups, &mut self.inconsistent);
        match record {
            Record::Group {
                group: id,
                epoch,
                assignor,
                empty_since_ms,
            } => {
                let group = named(groups, &id);
                group.see_epoch(epoch);
                group.assignor = assignor;
                group.empty_since_ms = empty_since_ms;
                if empty_since_ms.is_some() {
                    if !group.members.is_empty() {
                        inconsistent.add(Some(&id), "a group with members is marked as empty");
                    }
                    group.clear_members();
                    group.classic.disband();
                    group.damage.members = false;
                }
            }
            Record::Member { group: id, member } => {
                let group = known(groups, &id, inconsistent);
                group.see_epoch(member.epoch);
                if !group.classic.members.is_empty() {
                    inconsistent.add(Some(&id), "members of both protocols");
                    group.classic.disband();
                }
                let slot = group.by_id.get(&member.id).copied();
                let known = slot.and_then(|slot| group.members.get_mut(&slot));
                match known {
                    Some(known) => known.update(*member),
                    None => {
                        group.insert_member(Member::of(*member));
                    }
                }
            }
            Record::MemberRemoved { group: id, member } => {
                let group = groups.get_mut(&id);
                let gone = group.and_then(|group| {
                    let slot = group.by_id.get(&member).copied()?;
                    let gone = group.take_member(slot)?;
                    gone.held.iter().for_each(|tp| group.free(tp));
                    Some(())
                });
                if gone.is_none() {
                    inconsistent.add(Some(&id), "removal of an unknown member");
                }
            }
            Record::Grant {
                group: id,
                member,
                epoch,
                added,
                removed,
            } => {
                let group = known(groups, &id, inconsistent);
                if let Some(description) = group.granted(&member, epoch, &added, &removed) {
                    inconsistent.add(Some(&id), description);
                    group.damage.members = true;
                }
            }
            Record::Offset {
                group,
                tp,
                committed,
            } => known(groups, &group, inconsistent).set_offset(tp, committed),
            Record::PendingOffset {
                transaction: group,
                of,
                tp,
                committed,
            } => {
                known(groups, &group, inconsistent).add_pending(of, tp, committed);
                self.producers.opened(of.producer, &group);
            }
            Record::TransactionEnded {
                transaction: of,
                commits,
                at_ms,
            } => {
                for id in self.producers.ended(of, at_ms) {
                    if let Some(group) = groups.get_mut(&id) {
                        group.resolve_pending(of.producer, commits);
                    }
                }
            }
            Record::OffsetDeleted {
                group: id,
                topic,
                partition,
            } => match groups.get_mut(&id) {
                Some(group) => {
                    group.remove_offset(topic, partition);
                }
                None => inconsistent.add(Some(&id), "offset deletion for an unknown group"),
            },
            Record::Redrives { group, change } => {
                let change = prost::Message::decode(&change[..]).unwrap_or_default();
                known(groups, &group, inconsistent).redrives.apply(change);
            }
            Record::GroupDeleted { group } => {
                groups.remove(&group);
            }
            Record::Generation {
                group: id,
                generation,
            } => {
                let group = known(groups, &id, inconsistent);
                if !group.members.is_empty() && !generation.members.is_empty() {
                    inconsistent.add(Some(&id), "members of both protocols");
                    group.damage.members = true;
                }
                group.classic = Classic::of(*generation);
            }
            Record::Unreadable { group: id, bytes } => {
                inconsistent.add(Some(&id), "a record that can't be read");
                named(groups, &id).damage.add(bytes);
            }
            Record::Revision(revision) => self.revision = self.revision.max(revision),
            // `Replay` handles snapshot boundaries.
            Record::Mark | Record::SnapshotBegin | Record::SnapshotEnd => {}
        }
    }

    /// Emits the whole state, for use between [`Record::SnapshotBegin`] and
    /// [`Record::SnapshotEnd`].
    pub(super) fn each_record(&self, mut emit: impl FnMut(&Record)) {
        emit(&Record::Revision(self.revision));
        // Ended transactions must precede the offsets of open ones.
        self.producers.records().for_each(|record| emit(&record));
        for group in self.groups.values().filter(|group| group.is_written) {
            group.snapshot(&self.settings, &mut emit);
        }
    }
}

impl Group {
    fn see_epoch(&mut self, epoch: i64) {
        self.epoch = self.epoch.max(epoch.min(EPOCH_MAX));
    }

    /// Applies an assignment change and returns any inconsistency.
    fn granted(
        &mut self,
        member: &Arc<str>,
        epoch: i64,
        added: &PartitionSet,
        removed: &PartitionSet,
    ) -> Option<&'static str> {
        self.see_epoch(epoch);
        let epoch = epoch.min(EPOCH_MAX);
        let Some(slot) = self.by_id.get(member).copied() else {
            return Some("an assignment to an unknown member");
        };
        for tp in removed.iter() {
            // Partitions of a deleted topic may already be released.
            if self.holder(tp).is_some_and(|holder| holder.slot == slot) {
                self.free(tp);
            }
        }
        let is_free = |tp| self.holder(tp).is_none_or(|holder| holder.slot == slot);
        if !added.iter().all(is_free) {
            return Some("a partition is granted that another member holds");
        }
        for tp in added.iter() {
            self.set_holder(tp, Holder { slot, epoch });
        }
        if let Some(member) = self.members.get_mut(&slot) {
            member.epoch = member.epoch.max(epoch);
            member.held.subtract(removed);
            member.held.add(added);
        }
        None
    }

    fn activate(&mut self, context: &mut Context<'_>) {
        self.evict_all_if_damaged(context);
        if self.member_count() == 0 && self.empty_since_ms.is_none() {
            // The previous coordinator logged the last member's removal but not the empty state.
            self.empty_since_ms = Some(context.now.wall_ms);
            context.out.records.push(self.record());
        }
        let slots: Vec<_> = self.members.keys().copied().collect();
        for slot in slots {
            if let Some(member) = self.members.get_mut(&slot) {
                member.last_contact_ms = context.now.mono_ms;
            }
            self.set_timer(slot, context);
        }
        self.renew_classic_sessions(context.now.mono_ms);
        self.set_classic_timer(context);
        self.retarget(context);
    }

    fn snapshot(&self, settings: &Settings, emit: &mut impl FnMut(&Record)) {
        emit(&self.record());
        self.unreadable_records().for_each(|record| emit(&record));
        if let Some(generation) = self.logged_generation(settings) {
            emit(&generation);
        }
        for member in self.members.values() {
            emit(&Record::Member {
                group: Arc::clone(&self.id),
                member: Box::new(member.record()),
            });
            let mut by_epoch: BTreeMap<i64, PartitionSet> = BTreeMap::new();
            for tp in member.held.iter() {
                if let Some(holder) = self.holder(tp) {
                    by_epoch.entry(holder.epoch).or_default().insert(tp);
                }
            }
            for (epoch, added) in by_epoch {
                emit(&Record::Grant {
                    group: Arc::clone(&self.id),
                    member: Arc::clone(&member.id),
                    epoch,
                    added,
                    removed: PartitionSet::default(),
                });
            }
        }
        for (tp, committed) in self.all_offsets() {
            emit(&Record::Offset {
                group: Arc::clone(&self.id),
                tp,
                committed: committed.clone(),
            });
        }
        self.redrive_records().for_each(|record| emit(&record));
        self.pending_records().for_each(|record| emit(&record));
    }
}
