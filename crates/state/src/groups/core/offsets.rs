//! Commits, fetches, resets and deletes offsets.

use std::collections::HashSet;
use std::sync::Arc;

use super::Groups;
use super::api::{CommitItem, GroupResponse, Now, OffsetSelection};
use super::group::Group;
use super::membership::check_id;
use crate::groups::error::Error;
use crate::groups::limits::{ITEMS_MAX, METADATA_LEN_MAX, OFFSETS_MAX};
use crate::groups::parts::{TopicId, Tp};
use crate::groups::record::{Committed, Record};
use crate::groups::topics::Topics;

type Result<T> = std::result::Result<T, Error>;

/// # Errors
/// The request has more items than the limit allows.
pub(super) fn check_count(count: usize) -> Result<()> {
    if count > ITEMS_MAX {
        let message = format!("a request can have at most {ITEMS_MAX} items");
        return Err(Error::invalid("items", message));
    }
    Ok(())
}

fn check_partition(tp: Tp, topics: &Topics) -> Result<()> {
    let Some(topic) = topics.get(tp.topic) else {
        return Err(Error::UnknownTopic(tp.topic));
    };
    if tp.partition as usize >= topic.partitions() {
        return Err(Error::UnknownPartition {
            partition: tp.partition.into(),
            count: topic.partitions(),
        });
    }
    Ok(())
}

impl Groups {
    pub(super) fn commit(
        &mut self,
        now: Now,
        id: &Arc<str>,
        member: Option<(Arc<str>, i64)>,
        items: Vec<CommitItem>,
    ) -> Result<GroupResponse> {
        check_id("group_id", id)?;
        check_count(items.len())?;
        let new = !self.groups.contains_key(id);
        if new {
            if member.is_some() {
                return Err(Error::Fenced("the group no longer exists"));
            }
            let bad = |item: &CommitItem| check_item(item, &self.topics).is_err();
            if items.iter().all(bad) {
                // Do not create a group if every item is invalid.
                let reject = |item: &CommitItem| match check_item(item, &self.topics) {
                    Ok(()) => Ok(item.tp),
                    Err(error) => Err((item.tp, error)),
                };
                return Ok(GroupResponse::Items(items.iter().map(reject).collect()));
            }
            self.create(now, id)?;
        }
        self.with(now, id, |group, context| {
            let slot = match &member {
                Some((id, generation)) if !group.classic.members.is_empty() => {
                    group.classic_committer(id, *generation)?;
                    None
                }
                Some((id, epoch)) => Some(group.committer(id, *epoch)?),
                None if group.member_count() == 0 => None,
                None => return Err(Error::NotEmpty(group.member_count())),
            };
            let mut results = Vec::with_capacity(items.len());
            for item in items {
                let tp = item.tp;
                let epoch = member.as_ref().map_or(0, |(_, epoch)| *epoch);
                let checked = check_item(&item, context.topics)
                    .and_then(|()| group.check_holder(&item, slot, epoch))
                    .and_then(|()| group.check_forward(&item));
                match checked {
                    Ok(()) if item.deletes => {
                        if group.remove_offset(tp.topic, Some(tp.partition)) {
                            context.out.records.push(Record::OffsetDeleted {
                                group: Arc::clone(&group.id),
                                topic: tp.topic,
                                partition: Some(tp.partition),
                            });
                        }
                        results.push(Ok(tp));
                    }
                    Ok(()) => {
                        let committed = Committed {
                            offset: item.offset,
                            leader_epoch: item.leader_epoch,
                            at_ms: now.wall_ms,
                            metadata: item.metadata,
                        };
                        // Skip a member's unchanged commit. Without members, the commit time
                        // matters for expiry.
                        let same = slot.is_some() && group.is_unchanged(tp, &committed);
                        if !same {
                            context.out.records.push(Record::Offset {
                                group: Arc::clone(&group.id),
                                tp,
                                committed: committed.clone(),
                            });
                            group.set_offset(tp, committed);
                        }
                        results.push(Ok(tp));
                    }
                    Err(error) => results.push(Err((tp, error))),
                }
            }
            Ok(GroupResponse::Items(results))
        })?
    }

    pub(super) fn fetch(
        &self,
        id: &Arc<str>,
        selection: &OffsetSelection,
    ) -> Result<GroupResponse> {
        let group = self.known(id)?;
        Ok(GroupResponse::Offsets(match selection {
            OffsetSelection::All => return Ok(group.fetch_all()),
            OffsetSelection::Selected(topics) => {
                let mut found = Vec::new();
                for (topic, partitions) in topics {
                    match partitions {
                        Some(partitions) => found.extend(partitions.iter().map(|partition| {
                            let (topic, partition) = (*topic, *partition);
                            let tp = Tp { topic, partition };
                            (tp, group.offset(tp).cloned())
                        })),
                        None => {
                            let all = group.offsets.get(topic).into_iter().flatten();
                            found.extend(all.map(|(partition, committed)| {
                                let (topic, partition) = (*topic, *partition);
                                (Tp { topic, partition }, Some(committed.clone()))
                            }));
                        }
                    }
                }
                found
            }
        }))
    }

    pub(super) fn known(&self, id: &Arc<str>) -> Result<&Group> {
        let group = self.groups.get(id);
        group.ok_or_else(|| Error::UnknownGroup(id.to_string()))
    }

    /// Resets offsets to the given values.
    pub(super) fn reset(
        &mut self,
        now: Now,
        id: &Arc<str>,
        offsets: Vec<(Tp, i64)>,
    ) -> Result<GroupResponse> {
        let items = offsets.into_iter().map(|(tp, offset)| CommitItem {
            tp,
            offset,
            leader_epoch: None,
            metadata: Box::default(),
            rewind: true,
            deletes: false,
            allows_unassigned: false,
            validation_error: None,
        });
        self.commit(now, id, None, items.collect())
    }

    pub(super) fn delete_offsets(
        &mut self,
        now: Now,
        id: &Arc<str>,
        selection: &OffsetSelection,
    ) -> Result<GroupResponse> {
        self.with(now, id, |group, context| {
            let subscribed = group.subscribed(context.topics);
            let topics: Vec<(TopicId, Option<Vec<u32>>)> = match selection {
                OffsetSelection::All => group.offsets.keys().map(|topic| (*topic, None)).collect(),
                OffsetSelection::Selected(topics) => topics.clone(),
            };
            let mut results = Vec::new();
            for (topic, partitions) in topics {
                let partitions = partitions.unwrap_or_else(|| {
                    let all = group.offsets.get(&topic).into_iter().flatten();
                    all.map(|(partition, _)| *partition).collect()
                });
                for partition in partitions {
                    let tp = Tp { topic, partition };
                    if let Err(error @ Error::UnknownPartition { .. }) =
                        check_partition(tp, context.topics)
                        && group.offset(tp).is_none()
                    {
                        results.push(Err((tp, error)));
                        continue;
                    }
                    if subscribed.contains(&topic) {
                        let members = group.member_count();
                        results.push(Err((tp, Error::NotEmpty(members))));
                        continue;
                    }
                    if group.remove_offset(topic, Some(partition)) {
                        context.out.records.push(Record::OffsetDeleted {
                            group: Arc::clone(&group.id),
                            topic,
                            partition: Some(partition),
                        });
                    }
                    results.push(Ok(tp));
                }
            }
            Ok(GroupResponse::Items(results))
        })?
    }

    pub(super) fn delete_group(&mut self, id: &Arc<str>) -> Result<GroupResponse> {
        let members = self.known(id)?.member_count();
        if members > 0 {
            return Err(Error::NotEmpty(members));
        }
        self.remove_group(id);
        Ok(GroupResponse::Done)
    }
}

pub(super) fn check_item(item: &CommitItem, topics: &Topics) -> Result<()> {
    if let Some(error) = &item.validation_error {
        return Err(error.clone());
    }
    check_partition(item.tp, topics)?;
    if item.offset < 0 && !item.deletes {
        let message = format!("the offset must not be negative, but is {}", item.offset);
        return Err(Error::invalid("offset", message));
    }
    if item.metadata.len() > METADATA_LEN_MAX {
        let message = format!("metadata must have at most {METADATA_LEN_MAX} bytes");
        return Err(Error::invalid("metadata", message));
    }
    Ok(())
}

impl Group {
    pub(super) fn committer(&self, id: &Arc<str>, epoch: i64) -> Result<u32> {
        let slot = self.by_id.get(id).copied();
        let member = slot.and_then(|slot| Some((slot, self.members.get(&slot)?)));
        match member {
            Some((slot, member)) if epoch <= member.epoch => Ok(slot),
            Some(_) => Err(Error::Fenced("it has an epoch that it was never given")),
            None => Err(Error::Fenced("its session expired, or it left")),
        }
    }

    /// A member may commit an offset only for a partition that it owns, and only with an epoch in
    /// which it owned that partition (KIP-1251).
    pub(super) fn check_holder(
        &self,
        item: &CommitItem,
        slot: Option<u32>,
        epoch: i64,
    ) -> Result<()> {
        let Some(slot) = slot else { return Ok(()) };
        let is_current = || {
            self.members
                .get(&slot)
                .is_some_and(|member| member.epoch == epoch)
        };
        match self.holder(item.tp) {
            Some(holder) if holder.slot == slot && holder.epoch <= epoch => Ok(()),
            _ if item.allows_unassigned && is_current() => Ok(()),
            _ => Err(Error::NotAssigned),
        }
    }

    fn check_forward(&self, item: &CommitItem) -> Result<()> {
        match self.offset(item.tp) {
            Some(before) if item.offset < before.offset && !item.rewind => {
                Err(Error::CommitBehind {
                    committed: before.offset,
                })
            }
            None if self.offset_count >= OFFSETS_MAX => Err(Error::Full {
                what: "the group's number of committed offsets",
                limit: OFFSETS_MAX,
            }),
            _ => Ok(()),
        }
    }

    fn is_unchanged(&self, tp: Tp, new: &Committed) -> bool {
        self.offset(tp).is_some_and(|old| {
            old.offset == new.offset
                && old.leader_epoch == new.leader_epoch
                && old.metadata == new.metadata
        })
    }

    pub(super) fn fetch_all(&self) -> GroupResponse {
        let mut all = Vec::with_capacity(self.offset_count);
        all.extend((self.all_offsets()).map(|(tp, committed)| (tp, Some(committed.clone()))));
        GroupResponse::Offsets(all)
    }

    pub(super) fn all_offsets(&self) -> impl Iterator<Item = (Tp, &Committed)> {
        self.offsets.iter().flat_map(|(topic, partitions)| {
            partitions.iter().map(|(partition, committed)| {
                let (topic, partition) = (*topic, *partition);
                (Tp { topic, partition }, committed)
            })
        })
    }

    /// The topics that members subscribe to.
    pub(super) fn subscribed(&self, topics: &Topics) -> HashSet<TopicId> {
        let mut seen = HashSet::new();
        let members = self.members.values();
        let classic = self.classic.members.values();
        let named = classic.flat_map(|member| &member.topics);
        let named = named.filter_map(|name| topics.named(name));
        members
            .filter(|member| seen.insert(&*member.subscription))
            .flat_map(|member| self.patterns.resolve(&member.subscription, topics))
            .chain(named.map(|topic| topic.id))
            .collect()
    }
}
