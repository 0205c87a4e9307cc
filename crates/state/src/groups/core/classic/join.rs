//! Admits members and decides whether a join requires a rebalance.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::api::{Join, MemberIdentity, Reply};
use super::{Classic, Member, Phase};
use crate::groups::core::Context;
use crate::groups::core::api::{Call, GroupResponse};
use crate::groups::core::events::Change;
use crate::groups::core::group::Group;
use crate::groups::core::membership::{check_id, check_range, check_text, member_limit_error};
use crate::groups::error::Error;
use crate::groups::limits::{PROTOCOLS_MAX, REBALANCE_MS, SESSION_MS};
use crate::groups::parts::{PartitionSet, Tp};
use crate::groups::topics::Topics;

fn check(join: &Join) -> Result<(), Error> {
    if let Some(instance) = &join.member.instance {
        check_id("instance_id", instance)?;
    }
    check_text("client_id", &join.client_id)?;
    check_range("session_timeout_ms", join.session_ms, 0, &SESSION_MS)?;
    let rebalance = join.rebalance_ms.max(*REBALANCE_MS.start());
    check_range("rebalance_timeout_ms", rebalance, 0, &REBALANCE_MS)?;
    if join.kind.is_empty() || join.protocols.is_empty() || join.protocols.len() > PROTOCOLS_MAX {
        return Err(Error::OtherProtocol);
    }
    Ok(())
}

/// Some clients list their topics in a random order.
fn are_same_topics(one: &[Arc<str>], other: &[Arc<str>]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}

impl Group {
    pub(super) fn classic_join(
        &mut self,
        call: Call,
        join: Join,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        check(&join)?;
        let classic = &mut self.classic;
        classic.check_protocols(&join)?;
        if !join.member.id.is_empty() {
            classic.check_instance(&join.member)?;
            if classic.members.contains_key(&join.member.id) {
                return self.classic_rejoin(call, join, context);
            }
            if classic.pending_members.remove(&join.member.id).is_none() {
                return Err(Error::Fenced("its session expired, or it left"));
            }
            let id = Arc::clone(&join.member.id);
            return self.admit(call, id, join, context);
        }
        let instance = join.member.instance.as_ref();
        if let Some(old) = instance.and_then(|instance| classic.instances.get(instance).cloned()) {
            return self.replace_static_member(call, &old, join, context);
        }
        let id = Arc::clone(&join.new_id);
        if join.requires_member_id && join.member.instance.is_none() {
            let limit = context.settings.members_max;
            if classic.members.len() + classic.pending_members.len() >= limit {
                return Err(member_limit_error(context.settings));
            }
            let until = context.now.mono_ms.saturating_add(join.session_ms as u64);
            classic.pending_members.insert(Arc::clone(&id), until);
            let promised = GroupResponse::Classic(Reply::MemberIdRequired(id));
            context.out.respond(call, promised);
            return Ok(());
        }
        self.admit(call, id, join, context)
    }

    /// Adds a new member.
    fn admit(
        &mut self,
        call: Call,
        id: Arc<str>,
        join: Join,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        if self.classic.members.len() >= context.settings.members_max {
            return Err(member_limit_error(context.settings));
        }
        self.classic.save_logged_generation();
        if let Some(instance) = &join.member.instance {
            let (instance, id) = (Arc::clone(instance), Arc::clone(&id));
            self.classic.instances.insert(instance, id);
        }
        if self.classic.members.is_empty() {
            self.classic.kind = Arc::clone(&join.kind);
        }
        let member = Member::new(call, join, context.now.mono_ms);
        self.classic.members.insert(Arc::clone(&id), member);
        self.report_classic(&id, Change::Joined, context);
        self.prepare_rebalance(context);
        Ok(())
    }

    /// Handles a known member that rejoins, changes its metadata or retries.
    fn classic_rejoin(
        &mut self,
        call: Call,
        join: Join,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        self.classic.save_logged_generation();
        let id = Arc::clone(&join.member.id);
        let leads = self.classic.leader == id;
        let phase = self.classic.phase;
        let Some(member) = self.classic.members.get_mut(&id) else {
            return Err(Error::Fenced("it left"));
        };
        let same = member.protocols == join.protocols;
        let change = match are_same_topics(&member.topics, &join.topics) {
            true => Change::Rejoined,
            false => Change::Resubscribed,
        };
        if let Some((before, _)) = member.joining.take() {
            let superseded = GroupResponse::Failed(Error::Rebalancing);
            context.out.respond(before, superseded);
        }
        member.update(&join, context.now.mono_ms);
        let responds_immediately = match phase {
            Phase::Syncing { .. } => same,
            // A rejoining leader triggers a rebalance.
            Phase::Stable => same && !leads,
            Phase::Empty | Phase::Joining { .. } => false,
        };
        if responds_immediately {
            let joined = self.classic.joined(&id, false);
            context.out.respond(call, GroupResponse::Classic(joined));
            return Ok(());
        }
        member.joining = Some((call, join.may_skip));
        if !matches!(phase, Phase::Joining { .. }) {
            self.report_classic(&id, change, context);
        }
        self.prepare_rebalance(context);
        Ok(())
    }

    /// Replaces a restarted static member under a new ID, without a rebalance if its subscription
    /// is unchanged.
    fn replace_static_member(
        &mut self,
        call: Call,
        old: &Arc<str>,
        join: Join,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        self.classic.save_logged_generation();
        let id = Arc::clone(&join.new_id);
        let led = self.classic.leader == *old;
        self.report_classic(old, Change::Replaced, context);
        let Some(mut member) = self.classic.remove(old) else {
            return Err(Error::InstanceFenced);
        };
        for call in member.waiting() {
            let fenced = GroupResponse::Failed(Error::InstanceFenced);
            context.out.respond(call, fenced);
        }
        (member.joining, member.syncing) = (None, None);
        // Ignore the owned partitions and generation in the metadata.
        let same = are_same_topics(&member.topics, &join.topics) && member.names().eq(join.names());
        member.update(&join, context.now.mono_ms);
        member.instance.clone_from(&join.member.instance);
        let may_skip = join.may_skip;
        if let Some(instance) = &join.member.instance {
            let (instance, id) = (Arc::clone(instance), Arc::clone(&id));
            self.classic.instances.insert(instance, id);
        }
        if led {
            self.classic.leader = Arc::clone(&id);
        }
        self.classic.members.insert(Arc::clone(&id), member);
        self.report_classic(&id, Change::Joined, context);
        let stays = same
            && self.classic.phase == Phase::Stable
            // A leader that cannot skip the assignment gets no members, so it would miss new partitions.
            && (!led || may_skip || self.classic.assigns_all_partitions(context.topics))
            && self.classic.check_size(&[]).is_ok();
        if !stays && let Some(member) = self.classic.members.get_mut(&id) {
            member.joining = Some((call, may_skip));
        }
        match stays {
            true => {
                self.persist_generation(context);
                let mut joined = self.classic.joined(&id, led && may_skip);
                // As in Kafka, the response names the previous ID as the leader, so the member assigns nothing.
                if let Reply::Joined {
                    leader, members, ..
                } = &mut joined
                    && led
                    && !may_skip
                {
                    (*leader, *members) = (Arc::clone(old), Vec::new());
                }
                context.out.respond(call, GroupResponse::Classic(joined));
            }
            false => self.prepare_rebalance(context),
        }
        Ok(())
    }

    /// Removes a member and fails its pending requests.
    pub(super) fn classic_leave(
        &mut self,
        named: &MemberIdentity,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let classic = &mut self.classic;
        let instance = named.instance.as_ref();
        let id = match instance.filter(|_| named.id.is_empty()) {
            Some(instance) => classic.instances.get(instance).cloned(),
            None => {
                classic.check_instance(named)?;
                Some(Arc::clone(&named.id))
            }
        };
        let id = id.ok_or(Error::Fenced("no member has this instance ID"))?;
        if classic.pending_members.remove(&id).is_some() {
            return Ok(());
        }
        classic.save_logged_generation();
        self.report_classic(&id, Change::Left, context);
        let removed = self.classic.remove(&id);
        let removed = removed.ok_or(Error::Fenced("its session expired, or it left"))?;
        for call in removed.waiting() {
            let fenced = GroupResponse::Failed(Error::Fenced("it left"));
            context.out.respond(call, fenced);
        }
        Ok(())
    }
}

impl Classic {
    /// Whether every partition of the subscribed topics has an owner.
    fn assigns_all_partitions(&self, topics: &Topics) -> bool {
        let (mut held, mut names) = (PartitionSet::default(), BTreeSet::new());
        for member in self.members.values() {
            held.add(&member.held);
            names.extend(&member.topics);
        }
        let mut subscribed = names.into_iter().filter_map(|name| topics.named(name));
        subscribed.all(|topic| {
            let (count, topic) = (topic.partitions() as u32, topic.id);
            (0..count).all(|partition| held.contains(Tp { topic, partition }))
        })
    }

    /// Requires a common protocol type and at least one common protocol.
    fn check_protocols(&self, join: &Join) -> Result<(), Error> {
        let mut others = self.members.iter().filter(|(id, member)| {
            let same = member.instance.is_some() && member.instance == join.member.instance;
            **id != join.member.id && !same
        });
        let others: Vec<&Member> = others.by_ref().map(|(_, member)| member).collect();
        let common = |(name, _): &(Arc<str>, _)| others.iter().all(|other| other.knows(name));
        match others.is_empty() || self.kind == join.kind && join.protocols.iter().any(common) {
            true => Ok(()),
            false => Err(Error::OtherProtocol),
        }
    }
}

impl Join {
    /// The protocols that the member supports.
    fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.protocols.iter().map(|(name, _)| name)
    }
}

impl Member {
    fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.protocols.iter().map(|(name, _)| name)
    }

    fn new(call: Call, join: Join, now_ms: u64) -> Member {
        let mut member = Member {
            instance: join.member.instance.clone(),
            client_id: Arc::clone(&join.client_id),
            address: Arc::clone(&join.address),
            session_ms: 0,
            rebalance_ms: 0,
            protocols: Vec::new(),
            topics: Vec::new(),
            assignment: bytes::Bytes::new(),
            held: PartitionSet::default(),
            last_contact_ms: 0,
            joining: Some((call, join.may_skip)),
            syncing: None,
            has_synced: false,
        };
        member.update(&join, now_ms);
        member
    }

    /// Updates the member from a join request.
    fn update(&mut self, join: &Join, now_ms: u64) {
        self.session_ms = join.session_ms;
        self.rebalance_ms = join.rebalance_ms.max(*REBALANCE_MS.start());
        self.protocols.clone_from(&join.protocols);
        self.topics.clone_from(&join.topics);
        self.client_id = Arc::clone(&join.client_id);
        self.address = Arc::clone(&join.address);
        self.last_contact_ms = now_ms;
    }

    pub(super) fn knows(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(name, _)| **name == *protocol)
    }
}
