//! A classic rebalance: members join, the leader assigns partitions, and members receive their
//! assignments.

use std::collections::HashMap;
use std::sync::Arc;

use super::api::{JoinedMember, MemberAssignment, MemberIdentity, Reply};
use super::{Classic, Phase};
use crate::groups::core::Context;
use crate::groups::core::api::{Call, GroupResponse};
use crate::groups::core::events::Change;
use crate::groups::core::group::Group;
use crate::groups::error::Error;
use crate::groups::limits::GENERATION_BYTES_MAX;
use crate::groups::parts::{PartitionSet, Tp};
use crate::groups::topics::Topics;

impl Group {
    /// Starts or extends the join phase.
    pub(super) fn prepare_rebalance(&mut self, context: &mut Context<'_>) {
        let now = context.now.mono_ms;
        let wait = context.settings.initial_rebalance_delay_ms as u64;
        let longest = self.classic.longest_rebalance_ms();
        self.classic.phase = match self.classic.phase {
            Phase::Empty => Phase::Joining {
                until_ms: now + wait.min(longest),
                latest_ms: Some(now + longest),
            },
            // Extend the wait, since more members may follow.
            Phase::Joining {
                latest_ms: Some(latest),
                ..
            } => Phase::Joining {
                until_ms: (now + wait).min(latest),
                latest_ms: Some(latest),
            },
            Phase::Joining { until_ms, .. } => Phase::Joining {
                until_ms,
                latest_ms: None,
            },
            Phase::Syncing { .. } | Phase::Stable => {
                self.classic.interrupt(context);
                Phase::Joining {
                    until_ms: now + longest,
                    latest_ms: None,
                }
            }
        };
        self.complete_if_due(context);
    }

    /// Rebalances after a member left.
    pub(super) fn rebalance_after_leave(&mut self, context: &mut Context<'_>) {
        match self.classic.phase {
            Phase::Empty => {}
            Phase::Joining { .. } => self.complete_if_due(context),
            Phase::Syncing { .. } | Phase::Stable => self.prepare_rebalance(context),
        }
    }

    /// Ends the join phase once all members have joined or it times out.
    pub(super) fn complete_if_due(&mut self, context: &mut Context<'_>) {
        let Phase::Joining {
            until_ms,
            latest_ms,
        } = self.classic.phase
        else {
            return;
        };
        let now = context.now.mono_ms;
        let classic = &mut self.classic;
        let mut members = classic.members.values();
        let all =
            members.all(|member| member.joining.is_some()) && classic.pending_members.is_empty();
        let nobody = classic.members.is_empty();
        if !nobody && now < until_ms && (latest_ms.is_some() || !all) {
            return;
        }
        let absent = classic.members.iter().filter(|(_, member)| {
            // A static member is kept until its session expires.
            member.joining.is_none() && member.instance.is_none()
        });
        let absent: Vec<Arc<str>> = absent.map(|(id, _)| Arc::clone(id)).collect();
        for id in &absent {
            self.report_classic(id, Change::RebalanceTimeout, context);
            self.classic.remove(id);
        }
        let classic = &mut self.classic;
        classic.generation = classic.generation.checked_add(1).unwrap_or(1);
        if classic.members.is_empty() {
            classic.phase = Phase::Empty;
            classic.protocol = Arc::default();
            classic.leader = Arc::default();
            self.empty_since_ms = Some(context.now.wall_ms);
            context.out.records.push(self.record());
            return self.persist_generation(context);
        }
        if !classic.members.values().any(|one| one.joining.is_some()) {
            // Only absent static members remain, so wait for one to return.
            classic.phase = Phase::Joining {
                until_ms: now + classic.longest_rebalance_ms(),
                latest_ms: None,
            };
            return;
        }
        classic.choose();
        classic.phase = Phase::Syncing {
            until_ms: now + classic.longest_rebalance_ms(),
        };
        let mut responses = Vec::new();
        for (id, member) in &mut classic.members {
            member.has_synced = false;
            if let Some((call, _)) = member.joining.take() {
                member.last_contact_ms = now;
                responses.push((call, Arc::clone(id)));
            }
        }
        for (call, id) in responses {
            let joined = self.classic.joined(&id, false);
            context.out.respond(call, GroupResponse::Classic(joined));
        }
        self.rebalances += 1;
        if self.empty_since_ms.take().is_some() || self.epoch == 0 {
            self.epoch += 1;
            context.out.records.push(self.record());
        }
    }

    pub(super) fn classic_sync(
        &mut self,
        call: Call,
        named: &MemberIdentity,
        (kind, protocol): &(Option<Arc<str>>, Option<Arc<str>>),
        assignments: Vec<MemberAssignment>,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        let now = context.now.mono_ms;
        let classic = &mut self.classic;
        classic.member(named)?;
        let other = |expected: &Option<Arc<str>>, has: &Arc<str>| {
            expected.as_ref().is_some_and(|expected| expected != has)
        };
        if other(kind, &classic.kind) || other(protocol, &classic.protocol) {
            return Err(Error::OtherProtocol);
        }
        let leads = classic.leader == named.id;
        let phase = classic.phase;
        let Some(member) = classic.members.get_mut(&named.id) else {
            return Err(Error::Fenced("it left"));
        };
        member.last_contact_ms = now;
        match phase {
            Phase::Empty | Phase::Joining { .. } => return Err(Error::Rebalancing),
            Phase::Stable => {
                member.has_synced = true;
                let synced = classic.synced(&named.id);
                context.out.respond(call, GroupResponse::Classic(synced));
                return Ok(());
            }
            Phase::Syncing { .. } => {}
        }
        if leads {
            classic.check_size(&assignments)?;
        }
        let Some(member) = classic.members.get_mut(&named.id) else {
            return Err(Error::Fenced("it left"));
        };
        member.has_synced = true;
        if let Some(before) = member.syncing.replace(call) {
            context
                .out
                .respond(before, GroupResponse::Failed(Error::Rebalancing));
        }
        if !leads {
            return Ok(());
        }
        classic.store_assignments(assignments, context.topics);
        classic.phase = Phase::Stable;
        self.persist_generation(context);
        let classic = &mut self.classic;
        let waiting = classic.members.iter_mut().filter_map(|(id, member)| {
            let call = member.syncing.take()?;
            member.last_contact_ms = now;
            Some((call, Arc::clone(id)))
        });
        let waiting: Vec<_> = waiting.collect();
        for (call, id) in waiting {
            let synced = classic.synced(&id);
            context.out.respond(call, GroupResponse::Classic(synced));
        }
        Ok(())
    }
}

impl Classic {
    fn longest_rebalance_ms(&self) -> u64 {
        let members = self.members.values();
        members
            .map(|member| member.rebalance_ms as u64)
            .max()
            .unwrap_or(0)
    }

    /// Fails pending sync requests so that their members rejoin.
    fn interrupt(&mut self, context: &mut Context<'_>) {
        for member in self.members.values_mut() {
            if let Some(call) = member.syncing.take() {
                let again = GroupResponse::Failed(Error::Rebalancing);
                context.out.respond(call, again);
            }
        }
    }

    /// Elects a protocol that all members support, and keeps the leader if it rejoined.
    fn choose(&mut self) {
        let members: Vec<_> = self.members.values().collect();
        let mut votes: HashMap<&Arc<str>, usize> = HashMap::new();
        for member in &members {
            let mut liked = member.protocols.iter().map(|(name, _)| name);
            let liked = liked.find(|name| members.iter().all(|other| other.knows(name)));
            *votes.entry(liked.unwrap_or(&self.protocol)).or_default() += 1;
        }
        let winner = votes.into_iter().max_by_key(|(name, votes)| {
            let name: &str = name;
            (*votes, std::cmp::Reverse(name.to_owned()))
        });
        if let Some((name, _)) = winner {
            self.protocol = Arc::clone(name);
        }
        let has_joined = |id: &Arc<str>| {
            let member = self.members.get(id);
            member.is_some_and(|member| member.joining.is_some())
        };
        if !has_joined(&self.leader) {
            let first = self.members.keys().find(|id| has_joined(id));
            self.leader = first.cloned().unwrap_or_default();
        }
    }

    /// Checks that the generation fits in a record, using the current assignments if none are
    /// given.
    ///
    /// # Errors
    /// `Full`.
    pub(super) fn check_size(&self, assignments: &[MemberAssignment]) -> Result<(), Error> {
        let members = self.members.values();
        let protocols = members.flat_map(|member| &member.protocols);
        let protocols: usize = protocols.map(|(_, metadata)| metadata.len()).sum();
        let members = self.members.values().filter(|_| assignments.is_empty());
        let has: usize = members.map(|member| member.assignment.len()).sum();
        let given: usize = assignments.iter().map(|share| share.assignment.len()).sum();
        match protocols + has + given <= GENERATION_BYTES_MAX {
            true => Ok(()),
            false => Err(Error::Full {
                what: "the size in bytes of the group's member metadata and assignments",
                limit: GENERATION_BYTES_MAX,
            }),
        }
    }

    fn store_assignments(&mut self, assignments: Vec<MemberAssignment>, topics: &Topics) {
        for member in self.members.values_mut() {
            member.assignment = bytes::Bytes::new();
            member.held = PartitionSet::default();
        }
        for share in assignments {
            let Some(member) = self.members.get_mut(&share.member) else {
                continue;
            };
            member.assignment = share.assignment;
            for (name, numbers) in share.held {
                let Some(topic) = topics.named(&name) else {
                    continue;
                };
                let numbers = numbers.into_iter();
                for partition in numbers.filter(|one| (*one as usize) < topic.partitions()) {
                    let topic = topic.id;
                    member.held.insert(Tp { topic, partition });
                }
            }
        }
    }

    /// Builds a member's join response.
    pub(super) fn joined(&self, id: &Arc<str>, skips: bool) -> Reply {
        let leads = self.leader == *id;
        let joined_members = self.members.iter().filter(|_| leads);
        let joined_members = joined_members.map(|(id, member)| JoinedMember {
            id: Arc::clone(id),
            instance: member.instance.clone(),
            metadata: member.metadata(&self.protocol),
        });
        Reply::Joined {
            member: Arc::clone(id),
            generation: self.generation,
            kind: Arc::clone(&self.kind),
            protocol: Arc::clone(&self.protocol),
            leader: Arc::clone(&self.leader),
            members: joined_members.collect(),
            skip_assignment: skips,
        }
    }

    fn synced(&self, id: &Arc<str>) -> Reply {
        let member = self.members.get(id);
        Reply::Synced {
            kind: Arc::clone(&self.kind),
            protocol: Arc::clone(&self.protocol),
            assignment: member.map(|one| one.assignment.clone()).unwrap_or_default(),
        }
    }
}
