//! Lists, describes and measures groups from their in-memory state.

use std::cmp::Reverse;
use std::sync::Arc;

use super::Groups;
use super::api::{Description, GroupRead, GroupResponse, Measured, MemberView, Summary, rank};
use super::group::Group;
use crate::groups::error::Error;

impl Groups {
    /// Lists groups, sorted by ID.
    pub(super) fn list(&self, prefix: &str) -> Vec<Summary> {
        let groups = self.groups.values();
        let mut found: Vec<Summary> = groups
            .filter(|group| group.id.starts_with(prefix))
            .map(summary)
            .collect();
        found.sort_unstable_by(|a, b| a.group.cmp(&b.group));
        found
    }

    /// Collects metrics within the limits, preferring active and recently active groups.
    pub fn measure(&self, groups_max: usize, offsets_max: usize) -> GroupResponse {
        fn ranked(group: &Group) -> (Reverse<i64>, &str) {
            rank(group.member_count(), group.empty_since_ms, &group.id)
        }
        let mut groups: Vec<&Group> = self.groups.values().collect();
        let busy = groups.iter().filter(|group| group.member_count() > 0);
        let busy = busy.count();
        // Sort only the groups that fit the limit.
        if groups_max < groups.len() {
            groups.select_nth_unstable_by(groups_max, |a, b| ranked(a).cmp(&ranked(b)));
            groups.truncate(groups_max);
        }
        groups.sort_unstable_by(|a, b| ranked(a).cmp(&ranked(b)));
        let mut remaining = offsets_max;
        let mut measured = Vec::with_capacity(groups.len());
        for group in groups {
            if let Some(left) = remaining.checked_sub(group.offset_count) {
                remaining = left;
                let offsets = group.all_offsets();
                measured.push(Measured {
                    group: Arc::clone(&group.id),
                    members: group.member_count(),
                    empty_since_ms: group.empty_since_ms,
                    rebalances: group.rebalances,
                    offsets: offsets
                        .map(|(tp, committed)| (tp, committed.offset))
                        .collect(),
                });
            }
        }
        let included = measured.iter().filter(|group| group.members > 0);
        GroupResponse::Measured {
            omitted: self.groups.len() - measured.len(),
            active_omitted: busy - included.count(),
            groups: measured,
        }
    }

    pub(super) fn describe(&self, now_ms: u64, id: &Arc<str>) -> Result<GroupResponse, Error> {
        let group = self.known(id)?;
        let offsets = group.all_offsets();
        Ok(GroupResponse::Description(Box::new(Description {
            offsets: offsets
                .map(|(tp, committed)| (tp, committed.clone()))
                .collect(),
            ..without_offsets(group, now_ms)
        })))
    }

    /// Returns `None` instead of an error.
    pub(super) fn read(
        &self,
        now_ms: u64,
        id: &Arc<str>,
        read: GroupRead,
    ) -> Option<GroupResponse> {
        let group = self.groups.get(id)?;
        match read {
            GroupRead::Members => Some(GroupResponse::Description(Box::new(without_offsets(
                group, now_ms,
            )))),
            GroupRead::StableOffsets if !group.pending.is_empty() => None,
            _ if group.damage.needs_repair() => None,
            GroupRead::Offsets | GroupRead::StableOffsets => Some(group.fetch_all()),
        }
    }
}

fn without_offsets(group: &Group, now_ms: u64) -> Description {
    let members = group.members.values().map(|member| MemberView {
        id: Arc::clone(&member.id),
        instance: member.instance.clone(),
        client_id: Arc::clone(&member.client_id),
        address: Arc::clone(&member.address),
        rack: Arc::clone(&member.rack),
        epoch: member.epoch,
        subscription: Arc::clone(&member.subscription),
        held: member.held.clone(),
        target: member.target.clone(),
        connected: member.link.is_some(),
        silent_ms: now_ms.saturating_sub(member.last_contact_ms) as i64,
        session_ms: member.session_ms,
        classic: None,
        wait: member.current_wait(now_ms),
    });
    let classic = group.classic.views(now_ms);
    Description {
        summary: summary(group),
        epoch: group.epoch,
        dead_letter_topic: group.redrives.dead_letter_topic.clone(),
        reopened: group.redrives.reopened_count(),
        rewound_ms: group.rewound_ms,
        inherited_ago_ms: group.inherited_ms.map(|at| now_ms.saturating_sub(at)),
        members: members.chain(classic).collect(),
        offsets: Vec::new(),
    }
}

fn summary(group: &Group) -> Summary {
    Summary {
        group: Arc::clone(&group.id),
        state: group.state(),
        assignor: group.assignor,
        members: group.member_count(),
        classic: group.is_classic().then(|| {
            let (kind, protocol) = (&group.classic.kind, &group.classic.protocol);
            (Arc::clone(kind), Arc::clone(protocol))
        }),
    }
}
