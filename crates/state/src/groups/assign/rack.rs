//! `rack-aware`: sticky assignment that prefers members in a replica's rack.
//!
//! Partitions are offered evenly to closer members, then balanced as by `sticky`. The result is
//! used only if it improves overall locality.

use super::{AssignorInput, NONE, sticky};

/// Maximum number of passes. The loop usually ends much earlier, once a pass fails to improve
/// locality.
const PASSES_MAX: usize = 16;

pub(super) fn assign(input: &AssignorInput<'_>) -> Vec<u32> {
    let mut owners = sticky::assign(input);
    if input.members.iter().all(|spec| spec.rack.is_none()) {
        return owners;
    }
    let topic_of = input.topic_of();
    let score = |owners: &[u32]| -> u64 {
        let pairs = owners.iter().enumerate();
        pairs
            .filter(|(_, owner)| **owner != NONE)
            .map(|(at, owner)| u64::from(input.locality(topic_of[at], at as u32, *owner)))
            .sum()
    };
    // If subscriptions differ, the balance may change. Balance takes precedence over locality.
    let balance = |owners: &[u32]| -> u64 {
        let mut counts = vec![0_u64; input.members.len()];
        for owner in owners.iter().filter(|owner| **owner != NONE) {
            counts[*owner as usize] += 1;
        }
        counts.into_iter().map(|count| count * count).sum()
    };
    for _ in 0..PASSES_MAX {
        let wanted = preferred_owners(input, &owners, &topic_of);
        let wanted = sticky::Preference { wanted: &wanted };
        let nearer = sticky::from(input, &owners, Some(wanted));
        if balance(&nearer) > balance(&owners) || score(&nearer) <= score(&owners) {
            break;
        }
        owners = nearer;
    }
    owners
}

/// Picks a closer subscriber, still under its fair share, for each partition that could have one.
fn preferred_owners(input: &AssignorInput<'_>, plain: &[u32], topic_of: &[u32]) -> Vec<u32> {
    let subscribers = input.subscribers();
    // Subscribers of each topic by rack.
    let by_rack: Vec<std::collections::BTreeMap<u16, Vec<u32>>> = subscribers
        .iter()
        .map(|members| {
            let mut by_rack = std::collections::BTreeMap::<u16, Vec<u32>>::new();
            for member in members {
                if let Some(rack) = input.members[*member as usize].rack {
                    by_rack.entry(rack).or_default().push(*member);
                }
            }
            by_rack
        })
        .collect();
    let mut wanted = vec![NONE; plain.len()];
    let mut counts = vec![0_usize; input.members.len()];
    let mut nearness = vec![0; plain.len()];
    for (at, owner) in plain.iter().enumerate() {
        if *owner != NONE {
            nearness[at] = input.locality(topic_of[at], at as u32, *owner);
            if nearness[at] == 2 {
                counts[*owner as usize] += 1;
            }
        }
    }
    let assigned = plain.iter().filter(|owner| **owner != NONE).count();
    let share = assigned.div_ceil(input.members.len().max(1));
    // A cursor per topic and rack makes finding a member with capacity cheap.
    let mut cursors = std::collections::HashMap::<(u32, u16), usize>::new();
    for (at, owner) in plain.iter().enumerate() {
        if *owner == NONE || nearness[at] == 2 {
            continue;
        }
        let number = topic_of[at];
        let topic = &input.topics[number as usize];
        let racks = &topic.racks[at - topic.base as usize];
        let better = racks
            .iter()
            .take(if nearness[at] == 1 { 1 } else { racks.len() });
        for rack in better {
            let Some(members) = by_rack[number as usize].get(rack) else {
                continue;
            };
            let cursor = cursors.entry((number, *rack)).or_default();
            // Members that are full stay full, so skip them permanently.
            while *cursor < members.len() && counts[members[*cursor] as usize] >= share {
                *cursor += 1;
            }
            if let Some(member) = members.get(*cursor) {
                counts[*member as usize] += 1;
                wanted[at] = *member;
                break;
            }
        }
    }
    wanted
}
