//! Validates incoming messages so that no peer can crash raft-rs.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{INVALID_ID, StateRole};
use timberline_storage::EntryKind;

use super::Group;
use crate::bugs::Bug;
use crate::log_store::LogStore;
use crate::membership::ConfigEntry;
use crate::message::{Append, AppendReply, Body, Candidacy, Envelope, Frame, NodeId, VoteReply};

/// The context value with which raft-rs marks a vote request caused by a leadership transfer.
const TRANSFER: &[u8] = b"CampaignTransfer";
/// Maximum frames per message.
pub const FRAMES_MAX: usize = 4096;
/// Upper bound on valid terms and indexes, so that sums cannot overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// The reason a message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Dropped {
    /// The message is for another replica or group.
    #[error("the message is addressed to another replica or group")]
    Misaddressed,
    /// The message is invalid.
    #[error("malformed: {0}")]
    Malformed(&'static str),
    /// There is no disk space for the message's entries. The leader will resend them.
    #[error("no space for its entries")]
    NoSpace,
    /// The group has stopped.
    #[error("the group has stopped")]
    Stopped,
}

impl<S: LogStore> Group<S> {
    /// Processes a message; effects appear in the next iteration. A snapshot offer is valid only if
    /// its end is already committed locally, which is then reported to the leader.
    ///
    /// # Errors
    /// [`Dropped`]: nothing changed.
    pub fn step(&mut self, envelope: Envelope) -> Result<(), Dropped> {
        if self.stopped.is_some() {
            return Err(Dropped::Stopped);
        }
        let Envelope {
            group,
            from,
            to,
            term,
            body,
        } = envelope;
        if group != self.options.tag || to != self.options.node || from == to || from == 0 {
            return Err(Dropped::Misaddressed);
        }
        if term == 0 || term > NUMBER_MAX {
            return Err(Dropped::Malformed("term"));
        }
        if matches!(body, Body::TimeoutNow) && (!self.may_campaign() || self.is_withheld()) {
            return Ok(());
        }
        if self.step_caching(from, term, &body) {
            return Ok(());
        }
        if let Body::HeartbeatReply { commit, .. } = body {
            self.note_installed(from, commit);
        }
        let granted = match &body {
            Body::PreVoteReply(reply) | Body::VoteReply(reply) if reply.granted => Some(*reply),
            _ => None,
        };
        let accepted = match &body {
            Body::AppendReply(reply) if reply.rejected.is_none() => Some((reply.index, reply.read)),
            _ => None,
        };
        let is_response = matches!(body, Body::AppendReply(_) | Body::HeartbeatReply { .. });
        let rejection = match &body {
            Body::PreVoteReply(reply) => Some(*reply),
            _ => None,
        };
        let is_lagging = match &body {
            Body::PreVote(candidacy) => self.is_ahead_of(from, candidacy),
            _ => false,
        };
        // After a transfer has timed out, the leader appends again, so its target may lose.
        let is_late_transfer = matches!(&body, Body::Vote(candidacy)
            if candidacy.transfer && self.is_leader() && self.is_ahead_of(from, candidacy));
        let mut message = Message::default();
        message.from = from;
        message.to = to;
        message.term = term;
        self.fill(&mut message, body)?;
        if is_response && self.is_leader() && self.raw.raft.prs().get(from).is_some() {
            self.last_response.insert(from, self.awake_ticks);
            if let Some((_, read)) = accepted.filter(|_| term == self.term()) {
                self.note_read(from, read);
            }
        }
        if self.is_leader() || from == self.raw.raft.leader_id {
            self.wake();
        }
        if let Some(rejection) = rejection {
            self.learn_commit(term, &rejection);
        }
        self.inject_bugs(&mut message);
        let of = self.leadership();
        let is_current_response = is_response && term == self.term();
        let before = is_current_response
            .then(|| self.before_response(from))
            .flatten();
        self.run_guarded("stepping", |group| {
            match granted {
                Some(vote) => (group
                    .admit_vote(message, vote.has_uncertain_tail)
                    .into_iter())
                .try_for_each(|message| group.step_raft(message))?,
                None => group.step_raft(message)?,
            }
            group.guard_progress(from);
            if let Some(before) = before {
                group.after_response(from, before, accepted.map(|(index, _)| index));
            }
            Ok(())
        });
        self.wake_if_leadership_changed(of);
        if is_lagging {
            self.campaign_instead();
        } else if is_late_transfer && !self.is_leader() {
            self.campaign();
        }
        Ok(())
    }

    fn step_raft(&mut self, message: Message) -> Result<(), String> {
        match self.raw.step(message) {
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether a voter that asks for votes lacks entries that this replica has.
    fn is_ahead_of(&self, from: NodeId, candidacy: &Candidacy) -> bool {
        let log = &self.raw.raft.raft_log;
        self.membership.is_voter(from)
            && !log.is_up_to_date(candidacy.last_index, candidacy.last_term)
    }

    /// Campaigns when there is no leader and a lagging voter requests votes. The two replicas may
    /// form a majority, and this replica's own election timeout may be seconds away.
    fn campaign_instead(&mut self) {
        let raft = &self.raw.raft;
        let is_campaigning = matches!(raft.state, StateRole::Follower | StateRole::PreCandidate);
        let is_due = raft.election_elapsed >= self.options.timing.election_ticks;
        if raft.leader_id == INVALID_ID && is_campaigning && is_due {
            self.campaign();
        }
    }

    /// Applies injected bugs to a message.
    fn inject_bugs(&mut self, message: &mut Message) {
        let raft = &self.raw.raft;
        let (last, own, term) = (raft.raft_log.last_index(), raft.id, raft.term);
        match message.get_msg_type() {
            MessageType::MsgRequestVote
                if self.has_bug(Bug::VoteTwice) && message.term == term && raft.vote != own =>
            {
                self.raw.raft.vote = 0;
                self.raw.raft.leader_id = 0;
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.has_bug(Bug::VoteForShorter) =>
            {
                (message.index, message.log_term) = (last, message.term);
            }
            MessageType::MsgAppend if self.has_bug(Bug::CutByOldAppend) => {
                self.truncate_at_stale_append(message)
            }
            MessageType::MsgTimeoutNow
                if self.has_bug(Bug::CrownSuccessor)
                    && message.term == term
                    && raft.promotable() =>
            {
                self.run_guarded("taking over", |group| {
                    group.raw.raft.become_candidate();
                    group.raw.raft.become_leader();
                    Ok(())
                });
            }
            _ => {}
        }
    }

    /// Injected bug: truncates the log at the end of a stale append.
    fn truncate_at_stale_append(&mut self, message: &Message) {
        let log = &self.raw.raft.raft_log;
        let entries = message.get_entries();
        let known = entries.iter().all(|e| log.match_term(e.index, e.term));
        let end = message.index + entries.len() as u64;
        let settled = log.last_index() == self.log().last_index();
        let cuts = message.term == self.term() && known && settled && !self.is_leader();
        if cuts && !entries.is_empty() && message.index >= log.committed && end < log.last_index() {
            let entries = entries.to_vec();
            self.run_guarded("cutting", |group| {
                let cut = group.log().truncate_after(end);
                cut.map_err(|error| error.to_string())?;
                group.discard_after(end);
                group.raw.raft.mut_store().last_index = end;
                group.raw.raft.raft_log.persisted = group.raw.raft.raft_log.persisted.min(end);
                group.raw.raft.raft_log.append(&entries);
                Ok(())
            });
        }
    }

    fn fill(&mut self, message: &mut Message, body: Body) -> Result<(), Dropped> {
        let last = self.raw.raft.raft_log.last_index();
        match body {
            Body::PreVote(candidacy) => {
                message.set_msg_type(MessageType::MsgRequestPreVote);
                candidacy_of(message, &candidacy)?;
            }
            Body::Vote(candidacy) => {
                message.set_msg_type(MessageType::MsgRequestVote);
                candidacy_of(message, &candidacy)?;
            }
            Body::PreVoteReply(reply) => {
                message.set_msg_type(MessageType::MsgRequestPreVoteResponse);
                reply_of(message, &reply)?;
            }
            Body::VoteReply(reply) => {
                message.set_msg_type(MessageType::MsgRequestVoteResponse);
                reply_of(message, &reply)?;
            }
            Body::Append(append) => self.append_of(message, append)?,
            Body::AppendReply(reply) => {
                // A late response may reach a former leader that has lost its unsynced entries.
                // Such a response is not counted.
                let leads = self.is_leader() && message.term == self.term();
                let sent = if leads { last } else { NUMBER_MAX };
                append_reply_of(message, &reply, sent)?;
                message.commit = message.commit.min(last);
            }
            Body::Heartbeat { commit, .. } => {
                message.set_msg_type(MessageType::MsgHeartbeat);
                // The leader's commit index covers only entries this replica acknowledged, so
                // missing ones were lost locally (INV-6).
                if commit > last {
                    self.lost_end = true;
                    self.stop(format!(
                        "the replica acknowledged entries up to {commit}, but its log ends at {last}: acknowledged entries were lost"
                    ));
                    return Err(Dropped::Stopped);
                }
                message.commit = commit;
            }
            Body::HeartbeatReply { commit, .. } => {
                message.set_msg_type(MessageType::MsgHeartbeatResponse);
                message.commit = commit.min(last);
            }
            Body::TimeoutNow => message.set_msg_type(MessageType::MsgTimeoutNow),
            // The snapshot's last entry is already committed, so raft-rs only responds with its
            // commit index.
            Body::Snapshot(mark) if mark.index <= self.raw.raft.raft_log.committed => {
                message.set_msg_type(MessageType::MsgSnapshot);
            }
            Body::Snapshot(_) => {
                return Err(Dropped::Malformed(
                    "snapshots must be transferred separately",
                ));
            }
            Body::Cached { .. }
            | Body::LogEndQuery { .. }
            | Body::LogEnd { .. }
            | Body::PossibleLoss(_) => {
                return Err(Dropped::Malformed("not a Raft message"));
            }
        }
        Ok(())
    }

    fn append_of(&mut self, message: &mut Message, append: Append) -> Result<(), Dropped> {
        let Append {
            prev_index,
            prev_term,
            commit,
            mut frames,
        } = append;
        if prev_index > NUMBER_MAX || prev_term > message.term || frames.len() > FRAMES_MAX {
            return Err(Dropped::Malformed("append"));
        }
        // raft-rs reports term 0 for any index outside the log, so a previous term of 0 would match
        // a missing entry.
        if prev_index > 0 && prev_term == 0 {
            return Err(Dropped::Malformed("an entry without a term"));
        }
        let (mut index, mut term) = (prev_index, prev_term);
        let mut entries = Vec::with_capacity(frames.len());
        for frame in &frames {
            let header = &frame.header;
            let follows = header.index == index + 1
                && header.term >= term.max(1)
                && header.term <= message.term
                && header.payload_len as usize == frame.payload.len();
            if !follows {
                return Err(Dropped::Malformed("frames are not consecutive"));
            }
            (index, term) = (header.index, header.term);
            let mut entry = Entry::default();
            (entry.index, entry.term) = (index, term);
            if header.kind == EntryKind::Config {
                ConfigEntry::decode(&frame.payload)
                    .map_err(|_| Dropped::Malformed("configuration entry"))?;
                entry.set_entry_type(EntryType::EntryConfChangeV2);
            }
            entries.push(entry);
        }
        // raft-rs rejects frames that do not continue the log, and needs no space for that.
        if self.raw.raft.raft_log.match_term(prev_index, prev_term) {
            let fitting = self.reserve_frames(&frames)?;
            frames.truncate(fitting);
            entries.truncate(fitting);
        }
        message.set_msg_type(MessageType::MsgAppend);
        message.index = prev_index;
        message.log_term = prev_term;
        message.commit = commit;
        message.set_entries(entries.into());
        for frame in frames {
            let key = (frame.header.index, frame.header.term);
            self.incoming.insert(key, frame);
        }
        Ok(())
    }

    /// Reserves disk space, including for unwritten entries, because raft-rs cannot undo accepting
    /// an entry. Returns how many of the frames fit.
    fn reserve_frames(&self, frames: &[Frame]) -> Result<usize, Dropped> {
        let log = &self.raw.raft.raft_log;
        let is_stored = |frame: &&Frame| {
            frame.header.index <= log.committed
                || log.match_term(frame.header.index, frame.header.term)
        };
        let stored = frames.iter().take_while(is_stored).count();
        let Some(first) = frames.get(stored) else {
            return Ok(stored);
        };
        let bytes = |frame: &Frame| frame.payload.len() as u64;
        let (index, kind) = (first.header.index, first.header.kind);
        let unwritten = self.incoming.range(..(index, 0)).map(|(_, frame)| frame);
        let waiting: u64 = unwritten.map(bytes).sum();
        let fits = |kind, new: u64| self.log().reserve_replicated(kind, waiting + new).is_ok();
        if fits(EntryKind::Data, frames[stored..].iter().map(bytes).sum()) {
            return Ok(frames.len());
        }
        // An entry without records may use the reserved space.
        if waiting == 0 && fits(kind, bytes(first)) {
            return Ok(stored + 1);
        }
        Err(Dropped::NoSpace)
    }

    /// Uses the commit index of a vote rejection, which is valid in any term. raft-rs drops
    /// rejections from lower terms, so candidates could otherwise keep requesting a removed
    /// replica's vote forever.
    fn learn_commit(&mut self, term: u64, reply: &VoteReply) {
        let raft = &self.raw.raft;
        let stands = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
        let index = reply.commit;
        if reply.granted || term >= raft.term || !stands || index > raft.raft_log.last_index() {
            return;
        }
        self.run_guarded("processing a commit notification", |group| {
            let raft = &mut group.raw.raft;
            if raft.raft_log.maybe_commit(index, reply.commit_term) {
                // A committed membership change must be applied before campaigning again.
                raft.become_follower(raft.term, 0);
            }
            Ok(())
        });
    }

    /// While probing, raft-rs may set the next index at or below the matched index. Later versions
    /// of raft-rs do not.
    fn guard_progress(&mut self, from: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(from)
            && progress.next_idx <= progress.matched
        {
            progress.next_idx = progress.matched + 1;
        }
    }
}

fn candidacy_of(message: &mut Message, candidacy: &Candidacy) -> Result<(), Dropped> {
    if candidacy.last_term > message.term || candidacy.last_index > NUMBER_MAX {
        return Err(Dropped::Malformed("candidacy"));
    }
    message.index = candidacy.last_index;
    message.log_term = candidacy.last_term;
    message.commit = candidacy.commit;
    message.commit_term = candidacy.commit_term;
    if candidacy.transfer {
        message.context = TRANSFER.into();
    }
    Ok(())
}

fn reply_of(message: &mut Message, reply: &VoteReply) -> Result<(), Dropped> {
    if reply.commit > NUMBER_MAX || reply.commit_term > NUMBER_MAX {
        return Err(Dropped::Malformed("vote"));
    }
    message.reject = !reply.granted;
    message.commit = reply.commit;
    message.commit_term = reply.commit_term;
    Ok(())
}

fn append_reply_of(message: &mut Message, reply: &AppendReply, sent: u64) -> Result<(), Dropped> {
    message.set_msg_type(MessageType::MsgAppendResponse);
    message.index = reply.index;
    message.commit = reply.commit;
    match reply.rejected {
        None if reply.index > sent => {
            return Err(Dropped::Malformed("more acknowledged than was sent"));
        }
        None => {}
        Some(mismatch) => {
            if mismatch.hint > NUMBER_MAX || reply.index > NUMBER_MAX {
                return Err(Dropped::Malformed("refusal"));
            }
            message.reject = true;
            message.reject_hint = mismatch.hint;
            message.log_term = mismatch.hint_term;
        }
    }
    Ok(())
}

/// Whether a vote request is part of a leadership transfer.
pub(super) fn is_transfer(message: &Message) -> bool {
    message.context.as_ref() == TRANSFER
}
