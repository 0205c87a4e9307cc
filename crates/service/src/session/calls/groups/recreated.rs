//! Follows the members of a classic group to topics that were deleted and created again.
//!
//! Classic members hold partitions by name and need not rebalance, but the coordinator has recorded
//! the earlier topic's ID, whose name is no longer known.
//!
//! **Invariant.** A member gets a partition only if no other name can be meant. This changes
//! descriptions, never the group's state.

use std::collections::BTreeSet;
use std::sync::Arc;

use timberline_replication::partition::Directory;
use timberline_state::groups::core::api::Description;
use timberline_state::groups::parts::{PartitionSet, TopicId, Tp};

use super::convert;

/// Replaces or removes deleted topics in the assignments of classic members. Returns the topics
/// whose owners are unknown, because more than one deleted topic may have had their name.
pub(super) fn update_assignments(
    directory: &Directory,
    description: &mut Description,
) -> BTreeSet<Arc<str>> {
    let classic = || (description.members.iter()).filter(|member| member.classic.is_some());
    let held = classic().flat_map(|member| member.held.topics().map(|(topic, _)| topic));
    let (deleted, existing): (BTreeSet<_>, BTreeSet<_>) =
        held.partition(|topic| directory.by_id(convert::uuid(*topic)).is_none());
    if deleted.is_empty() {
        return BTreeSet::new();
    }
    let id_of = |name: &str| Some(TopicId(directory.by_name(name)?.id.as_u128()));
    let subscribed = classic().flat_map(|member| member.subscription.topics.iter().cloned());
    let mut names: BTreeSet<_> = subscribed.collect();
    names.retain(|name| id_of(name).is_none_or(|id| !existing.contains(&id)));
    let only_name = (deleted.len() == 1 && names.len() == 1).then(|| names.pop_first());
    let successor = only_name
        .flatten()
        .and_then(|name| directory.by_name(&name));
    for member in (description.members.iter_mut()).filter(|member| member.classic.is_some()) {
        let mut held: PartitionSet = member.held.filter(|tp| existing.contains(&tp.topic));
        for Tp { partition, .. } in member.held.minus(&held).iter() {
            let topic = successor.as_ref();
            if let Some(topic) = topic.filter(|at| (partition as usize) < at.partition_count()) {
                let topic = TopicId(topic.id.as_u128());
                held.insert(Tp { topic, partition });
            }
        }
        (member.target, member.held) = (held.clone(), held);
    }
    names
}
