//! `range`: splits each topic into one range per subscriber. Co-partitioned topics with the same
//! subscribers are assigned identically, so equal keys reach the same member.

use super::{AssignorInput, NONE};

pub(super) fn assign(demand: &AssignorInput<'_>) -> Vec<u32> {
    let mut owners = vec![NONE; demand.held.len()];
    for (topic, subscribers) in demand.topics.iter().zip(demand.subscribers()) {
        if subscribers.is_empty() {
            continue;
        }
        let each = topic.racks.len() / subscribers.len();
        let longer = topic.racks.len() % subscribers.len();
        let mut next = topic.base as usize;
        for (at, member) in subscribers.into_iter().enumerate() {
            let len = each + usize::from(at < longer);
            owners[next..next + len].fill(member);
            next += len;
        }
    }
    owners
}
