//! Expiry of old offsets and empty groups.
//!
//! Groups are scanned every [`EXPIRY_INTERVAL_MS`], [`EXPIRY_GROUPS`] at a time so that requests
//! are not delayed.

use std::sync::Arc;

use super::api::Now;
use super::group::Group;
use super::{Context, Groups};
use crate::groups::limits::{EXPIRY_GROUPS, EXPIRY_INTERVAL_MS};
use crate::groups::parts::Tp;
use crate::groups::record::Record;

/// Progress of an expiry scan.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// When the next scan starts.
    at_ms: u64,
    /// Groups not yet scanned.
    remaining: Vec<Arc<str>>,
}

impl Sweep {
    pub(super) fn due_ms(&self) -> u64 {
        match self.remaining.is_empty() {
            true => self.at_ms,
            false => 0,
        }
    }
}

impl Groups {
    /// Scans the next groups, if due.
    pub(super) fn expire(&mut self, now: Now) {
        if self.sweep.remaining.is_empty() {
            if now.mono_ms < self.sweep.at_ms {
                return;
            }
            self.sweep.at_ms = now.mono_ms + EXPIRY_INTERVAL_MS;
            self.sweep.remaining = self.groups.keys().cloned().collect();
        }
        let from = self.sweep.remaining.len().saturating_sub(EXPIRY_GROUPS);
        for id in self.sweep.remaining.split_off(from) {
            let over = self.with(now, &id, |group, context| group.expire(context));
            if over == Ok(true) {
                self.remove_group(&id);
            }
        }
        if self.sweep.remaining.is_empty() {
            self.sweep.remaining = Vec::new();
            self.shrink();
        }
    }

    /// Frees the memory of removed groups and members. Hash tables do not shrink automatically.
    fn shrink(&mut self) {
        self.groups.shrink_to(2 * self.groups.len());
        self.links.shrink_to(2 * self.links.len());
        self.timers.shrink();
    }

    /// Deletes a group and all its state.
    pub(super) fn remove_group(&mut self, id: &Arc<str>) {
        let Some(group) = self.groups.remove(id) else {
            return;
        };
        self.index.remove(&group);
        if group.is_written {
            let group = group.id;
            self.out.records.push(Record::GroupDeleted { group });
        }
    }
}

impl Group {
    /// Expires old offsets of empty groups and unsubscribed topics (KIP-211). Returns whether the
    /// group itself expired.
    fn expire(&mut self, context: &mut Context<'_>) -> bool {
        if self.damage.needs_repair() {
            // Preserve a damaged group's state for repair.
            return false;
        }
        let now = context.now;
        self.bound_times(now.wall_ms);
        let before = self.offset_count;
        let retention_ms = context.settings.offsets_retention_ms as u64;
        if let Some(old_ms) = now.ages.before_ms(retention_ms)
            && self.empty_since_ms.is_none_or(|since| since <= old_ms)
        {
            for tp in self.old_offsets(old_ms, context) {
                self.remove_offset(tp.topic, Some(tp.partition));
                context.out.records.push(Record::OffsetDeleted {
                    group: Arc::clone(&self.id),
                    topic: tp.topic,
                    partition: Some(tp.partition),
                });
            }
        }
        let is_used = self.member_count() > 0 || self.offset_count > 0 || !self.pending.is_empty();
        if is_used || self.classic.has_pending_members() {
            self.is_idle = false;
            return false;
        }
        // Keep the group for one more scan, since a member that just left may query it.
        std::mem::replace(&mut self.is_idle, true) || before > 0
    }

    fn old_offsets(&self, old_ms: i64, context: &Context<'_>) -> Vec<Tp> {
        let old = self
            .all_offsets()
            .filter(|(_, committed)| committed.at_ms <= old_ms);
        let mut old: Vec<Tp> = old.map(|(tp, _)| tp).collect();
        if !old.is_empty() && self.member_count() > 0 {
            let subscribed = self.subscribed(context.topics);
            old.retain(|tp| !subscribed.contains(&tp.topic));
        }
        old
    }
}
