//! Finds the groups affected by a topic change without scanning all groups.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::group::Group;
use crate::groups::parts::TopicId;

/// Groups indexed by their use of topics.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Groups with members that use server-side assignment.
    assigned: BTreeSet<Arc<str>>,
    /// Groups with committed offsets, by topic.
    committed: HashMap<TopicId, BTreeSet<Arc<str>>>,
}

impl Index {
    /// Updates the index after a group changed.
    pub(super) fn update(&mut self, group: &mut Group) {
        let is_assigned = !group.members.is_empty();
        if std::mem::replace(&mut group.is_indexed, is_assigned) != is_assigned {
            match is_assigned {
                true => self.assigned.insert(Arc::clone(&group.id)),
                false => self.assigned.remove(&group.id),
            };
        }
        for topic in std::mem::take(&mut group.changed_topics) {
            match group.offsets.contains_key(&topic) {
                true => {
                    let groups = self.committed.entry(topic).or_default();
                    groups.insert(Arc::clone(&group.id));
                }
                false => self.remove_from_topic(topic, &group.id),
            }
        }
    }

    /// Removes a deleted group.
    pub(super) fn remove(&mut self, group: &Group) {
        self.assigned.remove(&group.id);
        for topic in group.offsets.keys() {
            self.remove_from_topic(*topic, &group.id);
        }
    }

    fn remove_from_topic(&mut self, topic: TopicId, group: &Arc<str>) {
        if let Some(groups) = self.committed.get_mut(&topic) {
            groups.remove(group);
            if groups.is_empty() {
                self.committed.remove(&topic);
            }
        }
    }

    /// The groups affected by a change that deletes these topics, in order.
    pub(super) fn affected(&self, deleted: &[TopicId]) -> BTreeSet<Arc<str>> {
        let mut groups = self.assigned.clone();
        let committed = deleted.iter().filter_map(|topic| self.committed.get(topic));
        groups.extend(committed.flatten().cloned());
        groups
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.assigned.is_empty() && self.committed.is_empty()
    }
}
