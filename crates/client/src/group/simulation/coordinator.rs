//! A synchronous in-memory model of the coordinator described in `docs/internals/groups.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};

use super::super::core::{CoordinatorMessage, JoinInfo, TopicIdPartition, Welcome};
use super::tp;

pub(super) const SESSION: Duration = Duration::from_millis(900);
pub(super) const HEARTBEAT: Duration = Duration::from_millis(150);
pub(super) const REBALANCE: Duration = Duration::from_millis(1500);
pub(super) const PARTITIONS: i32 = 7;

#[derive(Debug)]
pub(super) struct Member {
    pub(super) epoch: i64,
    pub(super) held: BTreeSet<TopicIdPartition>,
    instance: Option<String>,
    last_seen_at: Instant,
    pub(super) link: Option<u64>,
    pending_assignment: Option<PendingAssignment>,
    target: BTreeSet<TopicIdPartition>,
    needs_assignment: bool,
    /// Whether the member replaced another member and has received no assignment yet.
    idle: bool,
    evicted: bool,
}

#[derive(Debug)]
struct PendingAssignment {
    epoch: i64,
    partitions: BTreeSet<TopicIdPartition>,
    until: Instant,
}

/// Outgoing messages with their stream IDs.
pub(super) type Outbox = Vec<(u64, CoordinatorMessage)>;

#[derive(Default)]
pub(super) struct Coordinator {
    pub(super) term: i64,
    epoch: i64,
    next_member: u64,
    pub(super) members: BTreeMap<String, Member>,
    /// The owner of each partition and the epoch in which it was assigned.
    holders: BTreeMap<TopicIdPartition, (String, i64)>,
    pub(super) committed: BTreeMap<TopicIdPartition, i64>,
    pub(super) outbox: Outbox,
    /// Acknowledged partition releases, each with the member and the partitions that it released.
    pub(super) acked: Vec<(String, Vec<TopicIdPartition>)>,
}

fn failure(reason: Reason, message: &str) -> CoordinatorMessage {
    CoordinatorMessage::Failure(ApiError::new(reason, message))
}

impl Coordinator {
    fn member_of(&self, link: u64) -> Option<String> {
        let mut members = self.members.iter();
        let found = members.find(|(_, member)| member.link == Some(link))?;
        Some(found.0.clone())
    }

    pub(super) fn hello(
        &mut self,
        now: Instant,
        link: u64,
        greeting: &JoinInfo,
        instance: Option<&str>,
    ) {
        let id = match &greeting.member {
            Some((id, epoch)) => {
                let known = self.members.get_mut(id);
                let Some(member) = known.filter(|item| *epoch <= item.epoch && !item.evicted)
                else {
                    self.outbox
                        .push((link, failure(Reason::MemberFenced, "unknown")));
                    return;
                };
                member.link = Some(link);
                member.last_seen_at = now;
                member.pending_assignment = None;
                member.needs_assignment = true;
                let owned: BTreeSet<TopicIdPartition> = greeting.owned.iter().copied().collect();
                let unknown: Vec<TopicIdPartition> =
                    member.held.difference(&owned).copied().collect();
                self.release(&id.clone(), &unknown);
                id.clone()
            }
            None => {
                self.next_member += 1;
                self.epoch += 1;
                let id = format!("m{}", self.next_member);
                let mut member = Member {
                    epoch: self.epoch,
                    held: BTreeSet::new(),
                    instance: instance.map(str::to_owned),
                    last_seen_at: now,
                    link: Some(link),
                    pending_assignment: None,
                    target: BTreeSet::new(),
                    needs_assignment: false,
                    idle: false,
                    evicted: false,
                };
                let same =
                    |item: &Member| item.instance.is_some() && item.instance == member.instance;
                let replaced = self.members.iter().find(|(_, item)| same(item));
                if let Some(old) = replaced.map(|(id, _)| id.clone()) {
                    let old = self.members.remove(&old).unwrap();
                    if let Some(link) = old.link {
                        self.outbox
                            .push((link, failure(Reason::InstanceFenced, "replaced")));
                    }
                    member.held = old.held;
                    member.needs_assignment = true;
                    member.idle = true;
                    for tp in &member.held {
                        self.holders.insert(*tp, (id.clone(), self.epoch));
                    }
                }
                self.members.insert(id.clone(), member);
                id
            }
        };
        let welcome = CoordinatorMessage::Welcome(Welcome {
            member: id,
            heartbeat_interval: HEARTBEAT,
            session_timeout: SESSION,
            rebalance_timeout: REBALANCE,
        });
        self.outbox.push((link, welcome));
        self.retarget(now);
    }

    pub(super) fn heartbeat(&mut self, now: Instant, link: u64, applied: Option<i64>) {
        let Some(id) = self.member_of(link) else {
            return;
        };
        let member = self.members.get_mut(&id).unwrap();
        member.last_seen_at = now;
        self.outbox.push((link, CoordinatorMessage::HeartbeatAck));
        let acked = member
            .pending_assignment
            .take_if(|item| Some(item.epoch) == applied);
        if let Some(pending) = acked {
            let removed: Vec<TopicIdPartition> = member
                .held
                .difference(&pending.partitions)
                .copied()
                .collect();
            self.acked.push((id.clone(), removed.clone()));
            self.release(&id, &removed);
            self.reconcile(now);
        }
    }

    pub(super) fn leave(&mut self, now: Instant, link: u64) {
        if let Some(id) = self.member_of(link) {
            let held = self.members[&id].held.iter().copied().collect();
            self.acked.push((id.clone(), held));
            self.remove(now, &id);
        }
    }

    pub(super) fn on_disconnect(&mut self, link: u64) {
        if let Some(id) = self.member_of(link) {
            self.members.get_mut(&id).unwrap().link = None;
        }
    }

    /// Evicts a member with the given reason.
    pub(super) fn evict(&mut self, now: Instant, link: u64, reason: Reason) {
        if let Some(id) = self.member_of(link) {
            self.outbox
                .push((link, failure(reason, "the test wants it")));
            // The member may read until it receives the error or its session expires.
            let member = self.members.get_mut(&id).unwrap();
            member.evicted = true;
            member.link = None;
            member.pending_assignment = None;
            let _ = now;
        }
    }

    /// Simulates a coordinator failover: connections are lost, and every member's session timeout
    /// restarts.
    pub(super) fn fail_over(&mut self, now: Instant) {
        self.term += 1;
        self.outbox.clear();
        for member in self.members.values_mut() {
            member.link = None;
            member.pending_assignment = None;
            member.last_seen_at = now;
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let due = |member: &Member| {
            let session = member.last_seen_at + SESSION;
            let ack = member.pending_assignment.as_ref().map(|item| item.until);
            ack.map_or(session, |ack| ack.min(session))
        };
        self.members.values().map(due).min()
    }

    pub(super) fn tick(&mut self, now: Instant) {
        let removed = self.members.iter();
        let removed = removed.filter(|(_, member)| member.last_seen_at + SESSION <= now);
        let removed: Vec<String> = removed.map(|(id, _)| id.clone()).collect();
        for id in removed {
            if let Some(link) = self.members[&id].link {
                self.outbox
                    .push((link, failure(Reason::MemberFenced, "silent")));
            }
            self.remove(now, &id);
        }
        for member in self.members.values_mut() {
            if member
                .pending_assignment
                .as_ref()
                .is_some_and(|item| item.until <= now)
            {
                member.evicted = true;
                member.pending_assignment = None;
                if let Some(link) = member.link.take() {
                    self.outbox
                        .push((link, failure(Reason::MemberFenced, "slow")));
                }
            }
        }
    }

    /// Returns whether the commit is accepted.
    pub(super) fn commit(
        &mut self,
        member: &str,
        epoch: i64,
        tp: TopicIdPartition,
        offset: i64,
    ) -> bool {
        let holder = self.holders.get(&tp);
        let taken = holder.is_some_and(|(id, granted)| id == member && *granted <= epoch);
        let known = self
            .members
            .get(member)
            .is_some_and(|item| epoch <= item.epoch);
        if !taken || !known {
            return false;
        }
        let before = self.committed.entry(tp).or_insert(offset);
        assert!(
            *before <= offset,
            "a commit goes back: {tp:?} from {before} to {offset}"
        );
        *before = offset;
        true
    }

    fn release(&mut self, id: &str, parts: &[TopicIdPartition]) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        for tp in parts {
            member.held.remove(tp);
            self.holders.remove(tp);
        }
    }

    fn remove(&mut self, now: Instant, id: &str) {
        if let Some(member) = self.members.remove(id) {
            for tp in &member.held {
                self.holders.remove(tp);
            }
        }
        self.retarget(now);
    }

    fn retarget(&mut self, now: Instant) {
        let count = self.members.len();
        if count == 0 {
            return;
        }
        let quota = (PARTITIONS as usize).div_ceil(count);
        let mut left: BTreeSet<TopicIdPartition> = (0..PARTITIONS).map(tp).collect();
        for member in self.members.values_mut() {
            member.target = member.held.iter().copied().take(quota).collect();
            left = &left - &member.target;
        }
        for tp in left {
            let least_loaded = self
                .members
                .values_mut()
                .min_by_key(|item| item.target.len());
            least_loaded.unwrap().target.insert(tp);
        }
        self.reconcile(now);
    }

    fn reconcile(&mut self, now: Instant) {
        for (id, member) in &mut self.members {
            let Some(link) = member.link.filter(|_| member.pending_assignment.is_none()) else {
                continue;
            };
            let keep = &member.held & &member.target;
            let free = |tp: &&TopicIdPartition| !self.holders.contains_key(tp);
            let grants: BTreeSet<TopicIdPartition> =
                member.target.iter().filter(free).copied().collect();
            let moves = keep != member.held || !grants.is_empty();
            if !moves && !member.needs_assignment {
                continue;
            }
            if moves {
                self.epoch += 1;
                member.epoch = self.epoch;
            }
            for tp in &grants {
                self.holders.insert(*tp, (id.clone(), self.epoch));
            }
            let new: Vec<TopicIdPartition> = match std::mem::take(&mut member.idle) {
                true => (&keep | &grants).into_iter().collect(),
                false => grants.iter().copied().collect(),
            };
            member.held.extend(grants.iter().copied());
            member.needs_assignment = false;
            let assigned = &keep | &grants;
            member.pending_assignment = Some(PendingAssignment {
                epoch: member.epoch,
                partitions: assigned.clone(),
                until: now + REBALANCE,
            });
            let start = |tp: TopicIdPartition| (tp, self.committed.get(&tp).copied());
            let assignment = CoordinatorMessage::Assignment {
                epoch: member.epoch,
                partitions: assigned,
                starts: new.into_iter().map(start).collect(),
            };
            self.outbox.push((link, assignment));
        }
    }
}
