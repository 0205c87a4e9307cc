//! One iteration of a group: processes proposals, messages, ticks and completed syncs.

use raft::eraftpb::{Entry, Message, MessageType};
use timberline_storage::{EntryKind, Error, HardState};

use super::propose::conf_change;
use super::{Group, Output, Stage};
use crate::bugs::Bug;
use crate::log_store::{LogStore, SHARED_WRITE_BYTES_MAX};
use crate::membership::ConfigEntry;
use crate::message::Frame;
use crate::raft_storage::conf_state;

/// The raft-rs entry buffer shrinks to this capacity after each iteration, because catching up can
/// grow it to thousands of entries.
const RETAINED_ENTRY_CAPACITY: usize = 32;

impl<S: LogStore> Group<S> {
    /// Writes ready hard state and entries to the log, and adds messages and reads to `out`.
    /// Returns whether the commit index advanced.
    pub fn run_iteration(&mut self, now_ms: i64, out: &mut Output) -> bool {
        let before = self.committed;
        self.run_guarded("working", |group| {
            loop {
                group.release_durable(out);
                if !group.raw.has_ready() {
                    break;
                }
                group.process_ready(now_ms, out)?;
            }
            if group.is_leader() && group.has_bug(Bug::CommitOldTerm) {
                let majority = group.raw.raft.mut_prs().maximal_committed_index().0;
                group.raw.raft.raft_log.commit_to(majority);
            }
            group.note_commit();
            if !group.is_leader() {
                group.flows.clear();
            }
            group.notify_commit(out);
            group.confirm_tails(now_ms, out);
            let wanted = group.raw.raft.raft_log.store.boundary_wanted.take();
            if wanted.is_some() {
                group.bound_if_stuck();
            }
            out.close_after = out.close_after.max(wanted);
            group.incoming.clear();
            let unstable = &mut group.raw.raft.raft_log.unstable;
            unstable.entries.shrink_to(RETAINED_ENTRY_CAPACITY);
            group.update_election_timeout();
            group.assert_invariants();
            Ok(())
        });
        self.committed > before
    }

    /// What holds at the end of every iteration.
    fn assert_invariants(&self) {
        let (raft, log) = (&self.raw.raft, self.log());
        debug_assert_eq!(
            (raft.term, raft.vote),
            self.term_and_vote,
            "the term and the vote are written"
        );
        debug_assert!(
            Some(raft.term) >= log.term_at(log.last_index()),
            "no entry is from a later term"
        );
        debug_assert_eq!(
            raft.raft_log.last_index(),
            raft.raft_log.store.end(),
            "every entry is written"
        );
        debug_assert!(
            self.committed <= raft.raft_log.committed,
            "INV-3: only what Raft has committed is readable"
        );
        debug_assert!(
            self.stages
                .iter()
                .is_sorted_by_key(|stage| (stage.number, stage.hard_version)),
            "messages wait in the order of their writes"
        );
        debug_assert!(
            !self.is_leader() || raft.vote == self.options.node,
            "INV-7: a leader has voted for itself"
        );
    }

    /// Releases the messages that were waiting for state that is now durable.
    fn release_durable(&mut self, out: &mut Output) {
        if self.stages.is_empty() && self.term_waits.is_empty() {
            return;
        }
        let durable = self.log().durability();
        let (mut number, mut applied) = (0, None);
        let mut free = Vec::new();
        while let Some(stage) = self.stages.front() {
            let written = stage.last_index.is_none_or(|last| last <= durable.index)
                || self.is_leader() && self.has_bug(Bug::CountUnsynced);
            if !written || stage.hard_version > durable.hard_version {
                break;
            }
            number = stage.number;
            applied = stage.snapshot.or(applied);
            if let Some(stage) = self.stages.pop_front() {
                free.extend(stage.messages);
            }
        }
        // Notify raft-rs of the sync first, since a vote response may be sent below.
        if number > 0 {
            self.raw.on_persist_ready(number);
        }
        if let Some(index) = applied {
            self.raw.advance_apply_to(index);
        }
        for message in free {
            if !self.is_stale_ack(&message) {
                self.post(message, out);
            }
        }
        if !self.term_waits.is_empty() {
            for (version, reply) in std::mem::take(&mut self.term_waits) {
                if version <= durable.hard_version {
                    self.post(reply, out);
                } else {
                    self.term_waits.push((version, reply));
                }
            }
        }
    }

    fn process_ready(&mut self, now_ms: i64, out: &mut Output) -> Result<(), String> {
        let mut ready = self.raw.ready();
        let number = ready.number();
        if let Some(hard) = ready.hs()
            && (hard.term, hard.vote) != self.term_and_vote
        {
            self.term_and_vote = (hard.term, hard.vote);
            let hard = HardState {
                term: hard.term,
                vote: hard.vote,
                // The log fills in the commit index.
                commit: 0,
            };
            self.hard_version = self.log().set_hard_state(hard);
        }
        let entries = ready.take_entries();
        let installed = Some(ready.snapshot().get_metadata().index).filter(|&index| index > 0);
        let awaited = installed.filter(|_| !self.has_bug(Bug::InstallEarly));
        let mut last_index = entries.last().map(|entry| entry.index).or(awaited);
        let mut rest = entries.as_slice();
        while let [entry, later @ ..] = rest {
            rest = &later[self.write(entry, later, now_ms)?..];
        }
        let store = self.raw.raft.mut_store();
        store.last_index = store.end();
        if last_index.is_some() && store.deferred.is_some() {
            // The deferred no-op needs no sync.
            last_index = Some(store.log.last_index());
        }
        let mut messages = ready.take_messages();
        messages.append(&mut ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        let mut waiting = Vec::new();
        let term_is_durable = self.has_bug(Bug::SpeakEarly)
            || self.log().durability().hard_version >= self.hard_version;
        for message in messages {
            if self.is_stale_ack(&message) {
                continue;
            }
            match self.required_durability(&message) {
                RequiredDurability::Nothing => self.post(message, out),
                RequiredDurability::Term if term_is_durable => self.post(message, out),
                RequiredDurability::Term => self.term_waits.push((self.hard_version, message)),
                RequiredDurability::All => waiting.push(message),
            }
        }
        if term_is_durable {
            self.report_cached(&waiting, out);
        }
        self.stages.push_back(Stage {
            number,
            last_index,
            snapshot: installed,
            hard_version: self.hard_version,
            messages: waiting,
        });
        if let Some(last) = committed.last().map(|entry| entry.index) {
            // On a slow disk, entries may be trimmed before they are applied, and raft-rs then
            // omits them.
            while let Some(index) = self.next_config(last) {
                self.apply(index)?;
            }
            self.raw.advance_apply_to(last);
            self.resign_if_removed();
        }
        Ok(())
    }

    /// Whether this is an acknowledgment to a deposed leader, whose entries may be truncated in
    /// this iteration.
    fn is_stale_ack(&self, message: &Message) -> bool {
        message.term < self.raw.raft.term
            && message.get_msg_type() == MessageType::MsgAppendResponse
            && !message.reject
    }

    /// Writes one entry unless it is already in the log, as a leader's own proposals are. Returns how
    /// many of the `later` entries have shared the write.
    fn write(&mut self, entry: &Entry, later: &[Entry], now_ms: i64) -> Result<usize, String> {
        let (index, term) = (entry.index, entry.term);
        if self.resolve_deferred(index, term, now_ms)? {
            return Ok(0);
        }
        let last = self.log().last_index();
        if index <= last {
            if self.log().term_at(index) == Some(term) {
                return Ok(0);
            }
            self.log()
                .truncate_after(index - 1)
                .map_err(|error| format!("truncating entries after {}: {error}", index - 1))?;
            self.discard_after(index - 1);
        }
        let failed = |error| format!("appending entry {index}: {error}");
        let Some(frame) = self.incoming.remove(&(index, term)) else {
            if term != self.elected {
                return Err(format!("entry {index} came without its payload"));
            }
            if self.defer(index, term) {
                return Ok(0);
            }
            let written = self.write_noop(term, now_ms);
            return self
                .record_write_result(written)
                .map(|()| 0)
                .map_err(failed);
        };
        let (kind, mut bytes) = (frame.header.kind, frame.payload.len());
        let mut frames = vec![frame];
        for next in later
            .iter()
            .take_while(|next| kind == EntryKind::Data && next.term == term)
        {
            let shares_write = |frame: &Frame| {
                bytes += frame.payload.len();
                frame.header.kind == EntryKind::Data && bytes <= SHARED_WRITE_BYTES_MAX
            };
            if !self
                .incoming
                .get(&(next.index, term))
                .is_some_and(shares_write)
            {
                break;
            }
            frames.extend(self.incoming.remove(&(next.index, term)));
        }
        let written = self.log().append_frames(&frames);
        self.record_write_result(written).map_err(failed)?;
        if kind == EntryKind::Config {
            let store = self.raw.raft.mut_store();
            store.configs.insert(index, frames[0].payload.clone());
        }
        Ok(frames.len() - 1)
    }

    /// Records whether a failed write can be retried. In that case nothing was written, because a
    /// partial write makes the data directory unwritable.
    pub(super) fn record_write_result<T>(&mut self, written: Result<T, Error>) -> Result<T, Error> {
        let may_pass = |error: &Error| error.is_shortage() || matches!(error, Error::Io { .. });
        self.transient_failure = written.as_ref().is_err_and(may_pass);
        written
    }

    /// [`required_durability`], with injected bugs.
    fn required_durability(&self, message: &Message) -> RequiredDurability {
        match message.get_msg_type() {
            MessageType::MsgAppendResponse if self.has_bug(Bug::AcceptEarly) => {
                RequiredDurability::Nothing
            }
            MessageType::MsgRequestVoteResponse if self.has_bug(Bug::VoteEarly) => {
                RequiredDurability::Nothing
            }
            _ => required_durability(message),
        }
    }

    /// Drops pending waits and acknowledgments for truncated entries after `index`.
    pub(super) fn discard_after(&mut self, index: u64) {
        self.raw.raft.mut_store().configs.split_off(&(index + 1));
        for stage in &mut self.stages {
            stage.last_index = stage.last_index.map(|last| last.min(index));
            stage.messages.retain(|message| {
                message.get_msg_type() != MessageType::MsgAppendResponse
                    || message.reject
                    || message.index <= index
            });
        }
    }

    /// The first unapplied configuration entry up to `to`.
    pub(super) fn next_config(&self, to: u64) -> Option<u64> {
        let configs = &self.raw.raft.raft_log.store.configs;
        configs.range(..=to).next().map(|(&index, _)| index)
    }

    /// Applies a committed entry. Only configuration entries affect the group itself.
    fn apply(&mut self, index: u64) -> Result<(), String> {
        let Some(payload) = self.raw.raft.mut_store().configs.remove(&index) else {
            return Ok(());
        };
        let entry = ConfigEntry::decode(&payload).map_err(|error| error.to_string())?;
        let applied = if entry.is_forced() {
            // In a bootstrap or an unclean recovery, raft-rs requires the membership changes to be
            // applied one at a time.
            let mut last = Err(raft::Error::ProposalDropped);
            if self.membership.is_joint() {
                last = self.raw.apply_conf_change(&conf_change(&[]));
            }
            for change in &entry.changes {
                last = self.raw.apply_conf_change(&conf_change(&[*change]));
            }
            last
        } else {
            self.raw.apply_conf_change(&conf_change(&entry.changes))
        };
        if self.has_bug(Bug::IgnoreOutgoing) {
            if entry.result.is_joint() {
                let _ = self.raw.apply_conf_change(&conf_change(&[]));
            }
            self.membership = entry.result;
            return Ok(());
        }
        let state = applied.map_err(|error| format!("membership at {index}: {error}"))?;
        if sorted(&state) != sorted(&conf_state(&entry.result)) {
            return Err(format!(
                "membership at {index} is {:?} in the log and {state:?} in raft",
                entry.result
            ));
        }
        tracing::debug!(node = self.options.node, index, members = ?entry.result, "membership");
        self.membership = entry.result;
        self.revision = self.revision.max(entry.revision);
        self.broadcast_commit = true;
        // The succession order has changed, so the election timeout must be recomputed.
        self.timeout = (0, 0, 0);
        Ok(())
    }

    /// Steps down if the leader is no longer a voter. The most up-to-date remaining voter campaigns
    /// immediately. Otherwise, members that are unaware of the commit might elect another replica
    /// that is being removed.
    fn resign_if_removed(&mut self) {
        let node = self.options.node;
        if !self.is_leader() || self.membership.is_voter(node) {
            return;
        }
        let (term, prs) = (self.raw.raft.term, self.raw.raft.prs());
        let staying = self.membership.voters.iter().filter_map(|member| {
            let progress = prs.get(member.node).filter(|one| one.recent_active);
            progress.map(|progress| (progress.matched, member.node))
        });
        let successor = staying.max();
        self.raw.raft.become_follower(term, 0);
        if let Some((_, to)) = successor {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgTimeoutNow);
            (message.from, message.to, message.term) = (node, to, term);
            self.raw.raft.msgs.push(message);
        }
    }

    /// Keeps the commit index below a sole voter's unsynced no-op. raft-rs treats the no-op as
    /// committed immediately, but a power loss could remove it after a learner has received it.
    pub(super) fn confirmed_commit(&self, committed: u64) -> u64 {
        let deferred = self.raw.raft.raft_log.store.deferred.map(|(noop, _)| noop);
        let unsynced = self.unsynced_noop;
        let unsynced = unsynced.filter(|noop| self.log().durability().index < *noop);
        let first = deferred.or(unsynced);
        first.map_or(committed, |noop| committed.min(noop - 1))
    }

    /// Advances the high watermark to the commit index, which may exceed the local synced index.
    /// The log must already match the state of raft-rs.
    fn note_commit(&mut self) {
        let mut committed = self.confirmed_commit(self.raw.raft.raft_log.committed);
        if self.unsynced_noop.is_some_and(|noop| committed >= noop) {
            self.unsynced_noop = None;
        }
        if self.has_bug(Bug::CommitAll) {
            committed = self.raw.raft.raft_log.last_index();
        }
        if committed > self.committed {
            self.log().commit_to(committed);
            self.committed = committed;
        }
    }
}

/// The state that must be durable before a message is sent.
///
/// raft-rs would hold all messages of a follower until everything before them is persisted. A slow
/// sync would then delay the responses to heartbeats, and cause an election.
enum RequiredDurability {
    /// No durable state is required.
    Nothing,
    /// The sender's term must be durable.
    Term,
    /// The hard state and all entries written so far must be durable.
    All,
}

fn required_durability(message: &Message) -> RequiredDurability {
    match message.get_msg_type() {
        MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => {
            RequiredDurability::Nothing
        }
        // An elected leader's term is already durable, but a sole voter's may not be.
        MessageType::MsgAppend
        | MessageType::MsgHeartbeat
        | MessageType::MsgTimeoutNow
        | MessageType::MsgSnapshot
        | MessageType::MsgHeartbeatResponse => RequiredDurability::Term,
        MessageType::MsgAppendResponse if message.reject => RequiredDurability::Term,
        _ => RequiredDurability::All,
    }
}

fn sorted(state: &raft::eraftpb::ConfState) -> [Vec<u64>; 4] {
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    [
        sorted(state.get_voters()),
        sorted(state.get_voters_outgoing()),
        sorted(state.get_learners()),
        sorted(state.get_learners_next()),
    ]
}
