//! The group coordinator's state machine for one partition of the groups log.
//!
//! Sans-I/O: inputs and time produce records and effects ([`api`]). Inputs apply immediately. The
//! driver holds each effect until all records produced before or with it are committed, and
//! discards the state if they are not.
//!
//! - `group`: state. `classic`: client-side assignment. `membership`, `reconcile`: server-side
//!   assignment.
//! - `offsets`, `transactions`: offset commits. `describe`: views. `timers`, `expiry`: deadlines
//!   and retention. `index`: groups by topic. `redrives`: dead letters that return to a group.
//! - `replay`: log replay and snapshots. `repair`: groups with inconsistent records.
//!
//! **Invariants.** A partition has one owner, which is notified only after ownership is recorded. A
//! commit lowers an offset only on request (INV-9). Epochs only increase. The record that defines a
//! group precedes the group's other records, and each change is written atomically.

pub mod api;
pub mod classic;
mod describe;
pub mod events;
mod expiry;
mod group;
mod index;
mod membership;
mod offsets;
mod reconcile;
mod redrives;
mod repair;
mod replay;
#[cfg(test)]
mod tests;
mod timers;
pub mod transactions;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use self::api::{Effect, GroupResponse, Input, Link, Now, Output};
use self::expiry::Sweep;
use self::group::{Group, Slot};
use self::index::Index;
use self::timers::Timers;
use super::bugs::Bug;
use super::error::Error;
use super::limits::{Settings, injected};
use super::record::Record;
use super::topics::Topics;
use crate::machine::{self, StateMachine};

pub use membership::check_group_id;
pub use redrives::REOPENED_MAX;
use replay::Inconsistencies;
pub use replay::{Inconsistency, Replay};

/// A map by ID, with deterministic order in tests.
#[cfg(not(test))]
type ById<T> = HashMap<Arc<str>, T>;
#[cfg(test)]
type ById<T> = HashMap<Arc<str>, T, std::hash::BuildHasherDefault<std::hash::DefaultHasher>>;

/// All groups of one coordinator.
#[derive(Debug)]
pub struct Groups {
    settings: Arc<Settings>,
    topics: Arc<Topics>,
    groups: ById<Group>,
    index: Index,
    /// Maps each connection to the group member that uses it.
    links: HashMap<Link, (Arc<str>, Slot)>,
    timers: Timers,
    /// Groups that are due for a new target assignment.
    due: BTreeSet<(u64, Arc<str>)>,
    sweep: Sweep,
    /// The highest metadata revision that any record refers to.
    revision: u64,
    /// Classic generations are persisted, because the feature level permits it.
    persists_generations: bool,
    /// Transactional producer state.
    producers: transactions::Producers,
    /// Inconsistencies found during replay.
    inconsistent: Inconsistencies,
    out: Output,
    events: Vec<events::MembershipEvent>,
    /// The groups whose offsets an aborted transaction has discarded.
    aborted: Vec<Arc<str>>,
}

/// The coordinator state available to a group.
struct Context<'a> {
    now: Now,
    settings: &'a Settings,
    topics: &'a Topics,
    links: &'a mut HashMap<Link, (Arc<str>, Slot)>,
    timers: &'a mut Timers,
    due: &'a mut BTreeSet<(u64, Arc<str>)>,
    persists_generations: bool,
    out: &'a mut Output,
    events: &'a mut Vec<events::MembershipEvent>,
}

impl Groups {
    pub fn new(settings: Arc<Settings>, topics: Arc<Topics>) -> Groups {
        Groups {
            settings,
            topics,
            groups: ById::default(),
            index: Index::default(),
            links: HashMap::new(),
            timers: Timers::default(),
            due: BTreeSet::new(),
            sweep: Sweep::default(),
            revision: 0,
            persists_generations: false,
            producers: transactions::Producers::default(),
            inconsistent: Inconsistencies::default(),
            out: Output::default(),
            events: Vec::new(),
            aborted: Vec::new(),
        }
    }

    /// Runs `work` on a group. The records it writes form one atomic change.
    fn with<R>(
        &mut self,
        now: Now,
        id: &str,
        work: impl FnOnce(&mut Group, &mut Context<'_>) -> R,
    ) -> Result<R, Error> {
        let Some(group) = self.groups.get_mut(id) else {
            return Err(Error::UnknownGroup(id.to_owned()));
        };
        let begins = self.out.records.len();
        let mut context = Context {
            now,
            settings: &self.settings,
            topics: &self.topics,
            links: &mut self.links,
            timers: &mut self.timers,
            due: &mut self.due,
            persists_generations: self.persists_generations,
            out: &mut self.out,
            events: &mut self.events,
        };
        let result = work(group, &mut context);
        group.is_idle &= group.member_count() == 0;
        self.index.update(group);
        let records = &mut self.out.records;
        if begins < records.len() {
            let is_first = !group.is_written && !matches!(records[begins], Record::Group { .. });
            if is_first && !injected(&self.settings, Bug::ForgetHeader) {
                records.insert(begins, group.record());
            }
            group.is_written = true;
            let cut = injected(&self.settings, Bug::CutChanges);
            let ends = if cut { records.len() } else { begins + 1 };
            self.out.changes.extend(begins..ends);
        }
        Ok(result)
    }

    /// Like [`Groups::with`], for the member on a connection. Does nothing if the connection no
    /// longer has a member.
    fn with_link(
        &mut self,
        now: Now,
        link: Link,
        work: impl FnOnce(&mut Group, Slot, &mut Context<'_>),
    ) {
        if let Some((id, slot)) = self.links.get(&link).cloned() {
            let _ = self.with(now, &id, |group, context| work(group, slot, context));
        }
    }

    fn apply_input(&mut self, now: Now, input: Input) {
        if let Some(why) = input
            .requires_undamaged()
            .and_then(|id| self.blocking_error(id))
        {
            return match (&input, input.call()) {
                (Input::Join { link, .. } | Input::Resume { link, .. }, _) => {
                    self.out.send(*link, api::Message::End(why));
                }
                (_, Some(call)) => self.out.respond(call, GroupResponse::Failed(why)),
                _ => {}
            };
        }
        match input {
            Input::Join { link, join } => {
                if let Err(error) = self.join(now, link, *join) {
                    self.out.send(link, api::Message::End(error));
                }
            }
            Input::Resume { link, resume } => {
                if let Err(error) = self.resume(now, link, &resume) {
                    self.out.send(link, api::Message::End(error));
                }
            }
            Input::Heartbeat {
                link,
                applied,
                since_poll_ms,
            } => self.with_link(now, link, |group, slot, context| {
                group.heartbeat(slot, applied, since_poll_ms, context);
            }),
            Input::Subscribe {
                link,
                subscription,
                allows_missing_topics: waits,
            } => {
                self.with_link(now, link, |group, slot, context| {
                    group.subscribe(slot, subscription, waits, context);
                });
            }
            Input::Leave { link, will_return } => {
                self.with_link(now, link, |group, slot, context| {
                    group.leave(slot, will_return, context);
                });
            }
            Input::Disconnected { link } => {
                self.with_link(now, link, |group, slot, context| {
                    group.unlink(slot, context);
                });
            }
            Input::Topics(topics) => self.set_topics(now, topics),
            Input::List { call, prefix } => {
                let response = GroupResponse::Groups(self.list(&prefix));
                self.out.respond(call, response);
            }
            Input::Measure {
                call,
                groups_max,
                offsets_max,
            } => {
                let response = self.measure(groups_max, offsets_max);
                self.out.respond(call, response);
            }
            Input::Commit {
                call,
                group,
                member,
                items,
            } => {
                let result = self.commit(now, &group, member, items);
                self.respond(call, result);
            }
            Input::CommitInTransaction {
                call,
                group,
                transaction: member,
                of,
                items,
            } => {
                let result = self.commit_in_transaction(now, &group, member, of, items);
                self.respond(call, result);
            }
            Input::EndTransaction {
                call,
                transaction: of,
                commits,
            } => {
                let response = self.end_transaction(now, of, commits);
                self.out.respond(call, response);
            }
            Input::Pending { call, group } => {
                let response = self.pending(&group);
                self.out.respond(call, response);
            }
            Input::Fetch {
                call,
                group,
                selection,
            } => {
                let result = self.fetch(&group, &selection);
                self.respond(call, result);
            }
            Input::Reset {
                call,
                group,
                offsets,
            } => {
                let result = self.reset(now, &group, offsets);
                self.respond(call, result);
            }
            Input::DeleteOffsets {
                call,
                group,
                selection,
            } => {
                let result = self.delete_offsets(now, &group, &selection);
                self.respond(call, result);
            }
            Input::DeleteGroup { call, group } => {
                let result = self.delete_group(&group);
                self.respond(call, result);
            }
            Input::Repair {
                call,
                group,
                dry_run,
            } => {
                let result = self.repair(now, &group, dry_run);
                self.respond(call, result);
            }
            Input::Classic {
                call,
                group,
                request,
            } => {
                if let Err(error) = self.handle_classic(now, call, &group, request) {
                    self.out.respond(call, GroupResponse::Failed(error));
                }
            }
            Input::Redrive {
                call,
                group,
                request,
            } => {
                let result = self.with(now, &group, |group, context| {
                    group.redrive(*request, context)
                });
                self.respond(call, result.flatten());
            }
            Input::ReportHandlers {
                call,
                group,
                report,
            } => {
                let result = self.with(now, &group, |group, context| {
                    group.on_report(*report, context)
                });
                self.respond(call, result.flatten());
            }
            Input::Describe { call, group } => {
                let result = self.describe(now.mono_ms, &group);
                self.respond(call, result);
            }
            Input::ReadEach { call, groups, read } => {
                let found = groups.iter().map(|id| self.read(now.mono_ms, id, read));
                self.out.respond(call, GroupResponse::Each(found.collect()));
            }
        }
    }

    fn respond(&mut self, call: api::Call, result: Result<GroupResponse, Error>) {
        self.out
            .respond(call, result.unwrap_or_else(GroupResponse::Failed));
    }

    /// Processes due assignments, timeouts and offset expiry.
    fn process_due(&mut self, now: Now) {
        while let Some((id, slot)) = self.timers.pop(now.mono_ms) {
            let _ = self.with(now, &id, |group, context| group.on_timer(slot, context));
        }
        while let Some((at, id)) = self.due.first() {
            if *at > now.mono_ms {
                break;
            }
            let id = Arc::clone(id);
            self.due.pop_first();
            let revision = self.topics.revision;
            let made = self.with(now, &id, |group, context| group.make_target(context));
            if made.is_ok() && revision > self.revision {
                self.revision = revision;
                self.out.records.push(Record::Revision(revision));
            }
        }
        self.expire(now);
    }

    /// Enables persisting classic generations. Otherwise members rejoin after a coordinator change.
    pub fn persist_generations(&mut self, keeps: bool) {
        self.persists_generations = keeps;
    }

    fn handle_classic(
        &mut self,
        now: Now,
        call: api::Call,
        id: &Arc<str>,
        request: classic::api::ClassicRequest,
    ) -> Result<(), Error> {
        check_group_id(id)?;
        let new = !self.groups.contains_key(id);
        if new {
            match request {
                classic::api::ClassicRequest::Join(_) => self.create(now, id)?,
                _ => return Err(Error::Fenced("the group no longer exists")),
            }
        }
        let result = self.with(now, id, |group, context| {
            group.handle_classic(call, request, context)
        })?;
        if new && result.is_err() {
            self.groups.remove(id);
        }
        result
    }

    /// How many groups there are.
    pub fn count(&self) -> usize {
        self.groups.len()
    }

    fn set_topics(&mut self, now: Now, topics: Arc<Topics>) {
        let before = std::mem::replace(&mut self.topics, topics);
        let deleted: Vec<_> = before
            .all()
            .map(|topic| topic.id)
            .filter(|id| self.topics.get(*id).is_none())
            .collect();
        for id in self.index.affected(&deleted) {
            let _ = self.with(now, &id, |group, context| {
                for topic in &deleted {
                    group.drop_topic(*topic, context);
                }
                group.retarget(context);
            });
        }
    }
}

impl StateMachine for Groups {
    type Input = Input;
    type Effect = Effect;

    fn input(&mut self, now: Now, input: Input) {
        self.apply_input(now, input);
    }

    fn tick(&mut self, now: Now) {
        self.process_due(now);
    }

    fn deadline_ms(&self) -> u64 {
        let due = self.due.first().map(|(at, _)| *at);
        let timer = self.timers.next_ms();
        let all = [due, timer].into_iter().flatten();
        all.min().unwrap_or(u64::MAX).min(self.sweep.due_ms())
    }

    /// Restarts every member's session timeout.
    fn reset_timeouts(&mut self, now: Now) {
        for group in self.groups.values_mut() {
            group.renew_classic_sessions(now.mono_ms);
        }
        let members = self.groups.values_mut();
        let members = members.flat_map(|group| group.members.values_mut());
        for member in members.filter(|member| !member.evicted) {
            member.last_contact_ms = now.mono_ms;
            if let Some(pending) = &mut member.pending_assignment {
                pending.until_ms = now.mono_ms.saturating_add(member.rebalance_ms as u64);
            }
        }
    }

    fn take_output(&mut self) -> machine::Output<Effect> {
        let output = std::mem::take(&mut self.out);
        let records = output.records.iter().map(|record| record.encode(false));
        machine::Output {
            records: records.zip(output.atomic_with_previous()).collect(),
            effects: output.effects,
            needs_snapshot: output.needs_snapshot,
        }
    }

    fn snapshot(&self, emit: &mut dyn FnMut(Vec<u8>)) {
        emit(Record::SnapshotBegin.encode(false));
        self.each_record(|record| emit(record.encode(record.is_state())));
        emit(Record::SnapshotEnd.encode(false));
    }
}
