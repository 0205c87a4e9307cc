//! Live migration to server-side assignment (KIP-848). Classic members keep their partitions, and
//! the protocol layer asks them to rejoin.

use std::sync::Arc;

use super::Classic;
use super::api::MemberIdentity;
use crate::groups::core::Context;
use crate::groups::core::api::{GroupResponse, Join};
use crate::groups::core::events::Change;
use crate::groups::core::group::{Group, Holder, Member};
use crate::groups::core::membership::member_limit_error;
use crate::groups::error::Error;
use crate::groups::limits::REBALANCE_MS;
use crate::groups::parts::PartitionSet;
use crate::groups::record::{MemberRecord, Record};

/// Client assignors that the broker can replace. Others, such as that of Kafka Streams, carry
/// additional data.
pub const REPLACEABLE: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

impl Group {
    /// Checks that the broker can assign partitions to the group's classic members and the joining
    /// member.
    ///
    /// # Errors
    /// `OtherProtocol`, `Full`, `Invalid`.
    pub(in crate::groups::core) fn check_upgrade(
        &self,
        join: &Join,
        context: &Context<'_>,
    ) -> Result<(), Error> {
        let classic = &self.classic;
        if classic.members.is_empty() {
            return Ok(());
        }
        let mut ways = classic
            .members
            .values()
            .flat_map(|member| &member.protocols);
        if ways.any(|(name, _)| !REPLACEABLE.contains(&&**name)) {
            return Err(Error::OtherProtocol);
        }
        let namesake = classic.members.get(&join.new_id);
        if namesake.is_some_and(|member| member.instance != join.instance) {
            let reason = "another member of the group has this id";
            return Err(Error::invalid("new_member_id", reason));
        }
        let instance = join.instance.as_ref();
        let replaces = instance.is_some_and(|instance| classic.instances.contains_key(instance));
        (classic.members.len() < context.settings.members_max + usize::from(replaces))
            .ok_or_else(|| member_limit_error(context.settings))
    }

    /// Converts any classic members to members that use server-side assignment.
    pub(in crate::groups::core) fn upgrade(&mut self, context: &mut Context<'_>) {
        if self.classic.members.is_empty() {
            return;
        }
        let generation = self.classic.generation;
        let next = Classic {
            generation: generation.checked_add(1).unwrap_or(1),
            logged: std::mem::take(&mut self.classic.logged),
            ..Classic::default()
        };
        let classic = std::mem::replace(&mut self.classic, next);
        self.persist_generation(context);
        self.epoch = self.epoch.max(generation.into());
        self.empty_since_ms = None;
        context.out.records.push(self.record());
        for (id, old) in classic.members {
            for call in old.waiting() {
                let again = GroupResponse::Failed(Error::Rebalancing);
                context.out.respond(call, again);
            }
            if old.joining.is_some() && old.assignment.is_empty() {
                // The member never completed a generation and may not know its ID, so it joins as
                // new.
                continue;
            }
            let record = MemberRecord {
                id,
                instance: old.instance,
                client_id: old.client_id,
                rack: Arc::from(""),
                topics: old.topics.iter().map(ToString::to_string).collect(),
                pattern: None,
                session_ms: old.session_ms,
                rebalance_ms: old.rebalance_ms.max(*REBALANCE_MS.start()),
                poll_ms: context.settings.max_poll_interval_ms,
                epoch: generation.into(),
            };
            let mut member = Member::of(record);
            member.address = old.address;
            member.last_contact_ms = context.now.mono_ms;
            // The leader may have assigned a partition twice.
            member.held = old.held.filter(|tp| self.holder(tp).is_none());
            let (group, epoch) = (Arc::clone(&self.id), member.epoch);
            context.out.records.push(Record::Member {
                group: Arc::clone(&group),
                member: Box::new(member.record()),
            });
            context.out.records.push(Record::Grant {
                group,
                member: Arc::clone(&member.id),
                epoch,
                added: member.held.clone(),
                removed: PartitionSet::default(),
            });
            let held = member.held.clone();
            let slot = self.insert_member(member);
            for tp in held.iter() {
                self.set_holder(tp, Holder { slot, epoch });
            }
            self.set_timer(slot, context);
        }
        self.retarget(context);
    }

    /// Removes members that use server-side assignment, at their own or an administrator's request.
    pub(super) fn evict_named(
        &mut self,
        members: &[MemberIdentity],
        context: &mut Context<'_>,
    ) -> Vec<Result<(), Error>> {
        let mut results = Vec::with_capacity(members.len());
        for named in members {
            let instance = named.instance.as_ref().filter(|_| named.id.is_empty());
            let slot = match instance {
                Some(instance) => self.instances.get(instance),
                None => self.by_id.get(&named.id),
            };
            results.push(match slot.copied() {
                Some(slot) => {
                    self.evict(slot, Change::Left, Error::Fenced("it left"), context);
                    Ok(())
                }
                None => Err(Error::Fenced("its session expired, or it left")),
            });
        }
        results
    }
}
