//! Groups with inconsistent log records. A bad record affects at most one group.
//!
//! - Contradictory membership: members are evicted and rejoin. Offsets are unaffected.
//! - An unreadable record, which may have been an offset: the group is blocked until an operator
//!   accepts the remaining state ([`Groups::repair`]) or a broker that understands the record
//!   replays the log.

use std::sync::Arc;

use super::api::{GroupResponse, Now, Repair};
use super::group::Group;
use super::{Context, Groups};
use crate::groups::error::Error;
use crate::groups::limits::UNREADABLE_BYTES_MAX;
use crate::groups::record::Record;

/// The damage found in a group's records.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// Partition ownership is unknown.
    pub(super) members: bool,
    /// Unreadable records, preserved verbatim, up to [`UNREADABLE_BYTES_MAX`].
    preserved: Vec<Box<[u8]>>,
    preserved_bytes: usize,
    unreadable: usize,
}

impl Damage {
    /// Whether the group is blocked until repaired.
    pub(super) fn needs_repair(&self) -> bool {
        self.unreadable > 0
    }

    pub(super) fn add(&mut self, record: Box<[u8]>) {
        self.unreadable += 1;
        if self.preserved_bytes + record.len() <= UNREADABLE_BYTES_MAX {
            self.preserved_bytes += record.len();
            self.preserved.push(record);
        }
    }
}

impl Groups {
    /// Returns the error that makes a group unavailable, if any.
    pub(super) fn blocking_error(&self, id: &Arc<str>) -> Option<Error> {
        let group = self.groups.get(id)?;
        let holds = group.damage.needs_repair();
        holds.then(|| Error::Damaged(id.to_string()))
    }

    /// Groups that wait for a repair, in order.
    pub fn damaged(&self) -> Vec<Arc<str>> {
        let groups = self.groups.values();
        let damaged = groups.filter(|group| group.damage.needs_repair());
        let mut damaged: Vec<Arc<str>> = damaged.map(|group| Arc::clone(&group.id)).collect();
        damaged.sort_unstable();
        damaged
    }

    /// Reactivates a damaged group with its readable state. The next snapshot completes the repair.
    pub(super) fn repair(
        &mut self,
        now: Now,
        id: &Arc<str>,
        dry_run: bool,
    ) -> Result<GroupResponse, Error> {
        let group = self.known(id)?;
        let repair = Repair {
            unreadable: group.damage.unreadable,
            offsets: group.offset_count,
        };
        if repair.unreadable > 0 && !dry_run {
            self.with(now, id, |group, context| {
                group.damage = Damage::default();
                // Time spent blocked does not count toward offset expiry.
                group.empty_since_ms = Some(now.wall_ms);
                context.out.records.push(group.record());
            })?;
            self.out.needs_snapshot = true;
        }
        Ok(GroupResponse::Repaired(repair))
    }
}

impl Group {
    /// Evicts all members if ownership is unknown. New assignments wait until the old sessions have
    /// expired.
    pub(super) fn evict_all_if_damaged(&mut self, context: &mut Context<'_>) {
        let is_damaged = std::mem::take(&mut self.damage.members) || self.damage.needs_repair();
        if !is_damaged || self.member_count() == 0 && self.empty_since_ms.is_some() {
            return;
        }
        let members = self.members.values().map(|member| member.session_ms);
        let sessions = members.chain(self.classic.session_times());
        let longest_ms = sessions.fold(context.settings.session_timeout_ms, i64::max);
        self.retarget_after_ms = context.now.mono_ms.saturating_add(longest_ms as u64);
        for member in self.members.values() {
            context.out.records.push(Record::MemberRemoved {
                group: Arc::clone(&self.id),
                member: Arc::clone(&member.id),
            });
        }
        self.empty_since_ms = Some(context.now.wall_ms);
        context.out.records.push(self.record());
        self.clear_members();
        self.end_generation(context);
    }

    /// The unreadable records, for the next snapshot.
    pub(super) fn unreadable_records(&self) -> impl Iterator<Item = Record> + '_ {
        self.damage
            .preserved
            .iter()
            .map(|bytes| Record::Unreadable {
                group: Arc::clone(&self.id),
                bytes: bytes.clone(),
            })
    }
}
