//! Kafka's classic group protocol. The coordinator decides membership in numbered generations, and
//! the group leader assigns partitions.
//!
//! ```text
//!         join              all joined, or timeout           leader assigns
//! Empty ───────► Joining ─────────────────────────► Syncing ───────────────► Stable
//!   ▲ no members  │   ▲                                │ join or leave         │
//!   └─────────────┘   └────────────────────────────────┴───────────────────────┘
//! ```
//!
//! - `api`: requests and responses. `join`: admission. `rebalance`: the rebalance phases.
//!   `upgrade`: migration to broker-side assignment.
//!
//! **Invariants.** Each request gets exactly one response, possibly delayed. A stable generation is
//! logged before members learn of it, so the next coordinator continues it.

pub mod api;
mod join;
mod rebalance;
mod upgrade;

pub use upgrade::REPLACEABLE;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use self::api::{ClassicRequest, GenerationRecord, MemberIdentity, MemberRecord, Protocol, Reply};
use super::Context;
use super::api::{Call, GroupResponse, MemberView};
use super::group::{Group, Slot, within};
use crate::groups::bugs::Bug;
use crate::groups::core::events::Change;
use crate::groups::error::Error;
use crate::groups::limits::{REBALANCE_MS, SESSION_MS, Settings, TIMER_MS_MAX, injected};
use crate::groups::parts::PartitionSet;
use crate::groups::record::Record;
use crate::groups::subscription::Subscription;

/// The slot reserved for the classic group's timer.
pub(super) const CLASSIC_TIMER_SLOT: Slot = Slot::MAX - 1;

/// The phase of a rebalance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Empty,
    /// Members are joining (Kafka's `PreparingRebalance`).
    Joining {
        /// Deadline for rejoining.
        until_ms: u64,
        /// The first generation also waits for new members, until this time at most.
        latest_ms: Option<u64>,
    },
    /// The leader is assigning (`CompletingRebalance`). Members that do not sync in time are
    /// removed.
    Syncing {
        until_ms: u64,
    },
    Stable,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) instance: Option<Arc<str>>,
    pub(super) client_id: Arc<str>,
    pub(super) address: Arc<str>,
    session_ms: i64,
    rebalance_ms: i64,
    protocols: Vec<Protocol>,
    pub(super) topics: Vec<Arc<str>>,
    pub(super) assignment: Bytes,
    pub(super) held: PartitionSet,
    // The remaining fields are not persisted.
    last_contact_ms: u64,
    /// The pending join request, and whether assignment may be skipped.
    joining: Option<(Call, bool)>,
    /// The pending sync request.
    syncing: Option<Call>,
    /// The member has sent a sync request in this generation.
    has_synced: bool,
}

/// The generation stored in the log.
#[derive(Debug, Default)]
enum Logged {
    #[default]
    Nothing,
    /// The current generation.
    Current,
    /// The previous generation, during a rebalance.
    Previous(Box<GenerationRecord>),
}

/// A group's state for the classic protocol.
#[derive(Debug, Default)]
pub(super) struct Classic {
    pub(super) phase: Phase,
    pub(super) generation: i32,
    pub(super) kind: Arc<str>,
    pub(super) protocol: Arc<str>,
    leader: Arc<str>,
    pub(super) members: BTreeMap<Arc<str>, Member>,
    instances: HashMap<Arc<str>, Arc<str>>,
    /// Issued but unused member IDs and their deadlines. They count toward the member limit.
    pending_members: HashMap<Arc<str>, u64>,
    /// When the timer fires.
    timer_at_ms: Option<u64>,
    logged: Logged,
}

impl Member {
    /// The member's pending requests.
    fn waiting(&self) -> impl Iterator<Item = Call> + use<> {
        let joining = self.joining.as_ref().map(|(call, _)| *call);
        joining.into_iter().chain(self.syncing)
    }

    /// The member's metadata for a protocol.
    pub(super) fn metadata(&self, protocol: &str) -> Bytes {
        let mut known = self.protocols.iter();
        let found = known.find(|(name, _)| **name == *protocol);
        found
            .map(|(_, metadata)| metadata.clone())
            .unwrap_or_default()
    }
}

impl Group {
    /// The number of members, whether they use the classic protocol or server-side assignment.
    pub(super) fn member_count(&self) -> usize {
        self.members.len() + self.classic.members.len()
    }

    /// Whether the group uses, or last used, the classic protocol.
    pub(super) fn is_classic(&self) -> bool {
        self.members.is_empty() && !self.classic.kind.is_empty()
    }

    /// Handles a classic-protocol request. The response may be deferred.
    ///
    /// # Errors
    /// The reason the request is rejected.
    pub(super) fn handle_classic(
        &mut self,
        call: Call,
        request: ClassicRequest,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        if !self.members.is_empty() {
            let reply = match request {
                ClassicRequest::Leave(members) => Reply::Left(self.evict_named(&members, context)),
                _ => Reply::ServerAssigned,
            };
            context.out.respond(call, GroupResponse::Classic(reply));
            return Ok(());
        }
        let result = match request {
            ClassicRequest::Join(join) => self.classic_join(call, *join, context),
            ClassicRequest::Sync {
                member,
                expects,
                assignments: shares,
            } => self.classic_sync(call, &member, &expects, shares, context),
            ClassicRequest::Heartbeat(member) => {
                let heartbeat = self.classic.heartbeat(&member, context.now.mono_ms);
                heartbeat.map(|()| {
                    context
                        .out
                        .respond(call, GroupResponse::Classic(Reply::Success))
                })
            }
            ClassicRequest::Leave(members) => {
                let before = self.classic.members.len();
                let left = members.iter();
                let left = left.map(|member| self.classic_leave(member, context));
                let left = Reply::Left(left.collect());
                context.out.respond(call, GroupResponse::Classic(left));
                match self.classic.members.len() < before {
                    true => self.rebalance_after_leave(context),
                    // The join phase may now be complete.
                    false => self.complete_if_due(context),
                }
                Ok(())
            }
        };
        self.set_classic_timer(context);
        result
    }

    /// Checks that a classic member may commit offsets.
    ///
    /// # Errors
    /// `Fenced`, `Generation`, `Rebalancing`.
    pub(super) fn classic_committer(&self, id: &Arc<str>, generation: i64) -> Result<(), Error> {
        let generation = i32::try_from(generation).unwrap_or(-1);
        let member = MemberIdentity {
            id: Arc::clone(id),
            instance: None,
            generation,
        };
        self.classic.member(&member)?;
        match self.classic.phase {
            Phase::Syncing { .. } => Err(Error::Rebalancing),
            _ => Ok(()),
        }
    }

    /// Handles the classic group's timer.
    pub(super) fn on_classic_timer(&mut self, context: &mut Context<'_>) {
        let now = context.now.mono_ms;
        let classic = &mut self.classic;
        if classic.timer_at_ms.is_some_and(|at| at > now) {
            // This timer entry is stale.
            return;
        }
        classic.timer_at_ms = None;
        classic.pending_members.retain(|_, until| *until > now);
        let expired: Vec<(Arc<str>, Change)> = classic
            .members
            .iter()
            .filter(|(_, member)| classic.is_expired(member, now))
            .map(|(id, member)| {
                match now.saturating_sub(member.last_contact_ms) >= member.session_ms as u64 {
                    true => (Arc::clone(id), Change::SessionExpired),
                    false => (Arc::clone(id), Change::RebalanceTimeout),
                }
            })
            .collect();
        if !expired.is_empty() {
            self.classic.save_logged_generation();
            for (id, change) in &expired {
                self.report_classic(id, *change, context);
                self.classic.remove(id);
            }
            self.rebalance_after_leave(context);
        }
        self.complete_if_due(context);
        self.set_classic_timer(context);
    }

    pub(super) fn set_classic_timer(&mut self, context: &mut Context<'_>) {
        let Some(due) = self.classic.deadline_ms() else {
            return;
        };
        let due = due.min(context.now.mono_ms.saturating_add(TIMER_MS_MAX));
        // A timer that fires early reschedules itself.
        if self.classic.timer_at_ms.is_none_or(|at| at > due) {
            self.classic.timer_at_ms = Some(due);
            context.timers.push(due, &self.id, CLASSIC_TIMER_SLOT);
        }
    }

    /// Restarts all session timeouts after a coordinator change or stall.
    pub(super) fn renew_classic_sessions(&mut self, now_ms: u64) {
        for member in self.classic.members.values_mut() {
            member.last_contact_ms = now_ms;
        }
    }

    /// Persists the generation.
    fn persist_generation(&mut self, context: &mut Context<'_>) {
        let is_stale = !matches!(self.classic.logged, Logged::Nothing);
        let is_stale = is_stale && !injected(context.settings, Bug::KeepStaleRound);
        if context.persists_generations || is_stale {
            self.classic.logged = Logged::Current;
            context.out.records.push(Record::Generation {
                group: Arc::clone(&self.id),
                generation: Box::new(self.classic.record()),
            });
        }
    }

    /// The last persisted generation, for snapshots.
    pub(super) fn logged_generation(&self, settings: &Settings) -> Option<Record> {
        let record = match &self.classic.logged {
            Logged::Nothing => return None,
            Logged::Previous(record) if !injected(settings, Bug::SnapshotDuringRebalance) => {
                record.clone()
            }
            Logged::Previous(_) | Logged::Current => Box::new(self.classic.record()),
        };
        let group = Arc::clone(&self.id);
        Some(Record::Generation {
            group,
            generation: record,
        })
    }

    /// Ends the generation so that members must rejoin.
    pub(super) fn end_generation(&mut self, context: &mut Context<'_>) {
        self.classic.save_logged_generation();
        self.classic.disband();
        self.classic.generation = self.classic.generation.checked_add(1).unwrap_or(1);
        if !matches!(self.classic.logged, Logged::Nothing) {
            self.persist_generation(context);
        }
    }
}

impl Classic {
    /// Saves the persisted generation before membership changes.
    fn save_logged_generation(&mut self) {
        if let Logged::Current = self.logged {
            self.logged = Logged::Previous(Box::new(self.record()));
        }
    }

    /// Removes all members.
    pub(super) fn disband(&mut self) {
        self.phase = Phase::Empty;
        self.protocol = Arc::default();
        self.leader = Arc::default();
        self.members.clear();
        self.instances.clear();
    }

    /// Whether a client has been issued a member ID but has not yet joined with it.
    pub(super) fn has_pending_members(&self) -> bool {
        !self.pending_members.is_empty()
    }

    /// The members' session timeouts in ms.
    pub(super) fn session_times(&self) -> impl Iterator<Item = i64> + '_ {
        self.members.values().map(|member| member.session_ms)
    }

    /// Returns the member if it belongs to the current generation.
    fn member(&self, named: &MemberIdentity) -> Result<&Member, Error> {
        self.check_instance(named)?;
        let member = self.members.get(&named.id);
        let member = member.ok_or(Error::Fenced("its session expired, or it left"))?;
        match named.generation == self.generation {
            true => Ok(member),
            false => Err(Error::Generation(self.generation)),
        }
    }

    /// An instance ID belongs to one member at a time: the member that joined last.
    fn check_instance(&self, named: &MemberIdentity) -> Result<(), Error> {
        let known = named.instance.as_ref();
        match known.and_then(|instance| self.instances.get(instance)) {
            Some(id) if *id != named.id => Err(Error::InstanceFenced),
            _ => Ok(()),
        }
    }

    fn heartbeat(&mut self, named: &MemberIdentity, now_ms: u64) -> Result<(), Error> {
        self.member(named)?;
        if let Some(member) = self.members.get_mut(&named.id) {
            member.last_contact_ms = now_ms;
        }
        match self.phase {
            Phase::Joining { .. } => Err(Error::Rebalancing),
            _ => Ok(()),
        }
    }

    fn remove(&mut self, id: &Arc<str>) -> Option<Member> {
        let member = self.members.remove(id)?;
        if let Some(instance) = &member.instance {
            self.instances.remove(instance);
        }
        Some(member)
    }

    /// Whether the member's session has expired. A session cannot expire while the member has a
    /// pending request.
    fn is_expired(&self, member: &Member, now_ms: u64) -> bool {
        self.member_deadline_ms(member)
            .is_some_and(|until| until <= now_ms)
    }

    fn member_deadline_ms(&self, member: &Member) -> Option<u64> {
        if member.joining.is_some() || member.syncing.is_some() {
            return None;
        }
        let session = member
            .last_contact_ms
            .saturating_add(member.session_ms as u64);
        Some(match self.phase {
            Phase::Syncing { until_ms } if !member.has_synced => session.min(until_ms),
            _ => session,
        })
    }

    /// The next deadline.
    fn deadline_ms(&self) -> Option<u64> {
        let members = self.members.values();
        let sessions = members.filter_map(|member| self.member_deadline_ms(member));
        let promised = self.pending_members.values().copied();
        let phase = match self.phase {
            Phase::Joining { until_ms, .. } | Phase::Syncing { until_ms } => Some(until_ms),
            Phase::Empty | Phase::Stable => None,
        };
        sessions.chain(promised).chain(phase).min()
    }

    /// Returns the members' details for a group description.
    pub(super) fn views(&self, now_ms: u64) -> impl Iterator<Item = MemberView> + '_ {
        self.members.iter().map(move |(id, member)| MemberView {
            wait: None,
            id: Arc::clone(id),
            instance: member.instance.clone(),
            client_id: Arc::clone(&member.client_id),
            address: Arc::clone(&member.address),
            rack: Arc::from(""),
            epoch: self.generation.into(),
            subscription: Arc::new(Subscription {
                topics: member.topics.clone(),
                pattern: None,
            }),
            held: member.held.clone(),
            target: member.held.clone(),
            connected: true,
            silent_ms: now_ms.saturating_sub(member.last_contact_ms) as i64,
            session_ms: member.session_ms,
            classic: Some((member.metadata(&self.protocol), member.assignment.clone())),
        })
    }

    fn record(&self) -> GenerationRecord {
        let members = self.members.iter().map(|(id, member)| MemberRecord {
            id: Arc::clone(id),
            instance: member.instance.clone(),
            client_id: Arc::clone(&member.client_id),
            address: Arc::clone(&member.address),
            session_ms: member.session_ms,
            rebalance_ms: member.rebalance_ms,
            protocols: member.protocols.clone(),
            topics: member.topics.clone(),
            assignment: member.assignment.clone(),
            held: member.held.clone(),
        });
        GenerationRecord {
            generation: self.generation,
            kind: Arc::clone(&self.kind),
            protocol: Arc::clone(&self.protocol),
            leader: Arc::clone(&self.leader),
            members: members.collect(),
        }
    }

    /// Restores a persisted generation.
    pub(super) fn of(record: GenerationRecord) -> Classic {
        let mut classic = Classic {
            phase: match record.members.is_empty() {
                true => Phase::Empty,
                false => Phase::Stable,
            },
            generation: record.generation,
            kind: record.kind,
            protocol: record.protocol,
            leader: record.leader,
            logged: Logged::Current,
            ..Classic::default()
        };
        for member in record.members {
            if let Some(instance) = &member.instance {
                let id = Arc::clone(&member.id);
                classic.instances.insert(Arc::clone(instance), id);
            }
            let known = Member {
                instance: member.instance,
                client_id: member.client_id,
                address: member.address,
                session_ms: within(&SESSION_MS, member.session_ms),
                rebalance_ms: within(&REBALANCE_MS, member.rebalance_ms),
                protocols: member.protocols,
                topics: member.topics,
                assignment: member.assignment,
                held: member.held,
                last_contact_ms: 0,
                joining: None,
                syncing: None,
                has_synced: true,
            };
            classic.members.insert(member.id, known);
        }
        classic
    }
}
