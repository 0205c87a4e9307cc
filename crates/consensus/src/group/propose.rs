//! Leader operations: appends, membership changes and leadership transfer.

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use timberline_storage::{Appended, EntryKind};

use super::Group;
use crate::error::ProposalRejection;
use crate::log_store::{LogStore, Proposal};
use crate::membership::{Change, ConfigEntry, MEMBERS_MAX, Member, Membership};
use crate::message::NodeId;

impl<S: LogStore> Group<S> {
    /// Appends an entry and starts replicating it. It is later committed, or dropped by another
    /// leader.
    ///
    /// # Errors
    /// [`ProposalRejection`]; nothing was appended.
    pub fn propose(
        &mut self,
        proposal: &Proposal,
        now_ms: i64,
    ) -> Result<Appended, ProposalRejection> {
        self.check_leader()?;
        self.wake();
        self.write_deferred(now_ms)?;
        let log = self.log();
        // Entries that trim, evict or compact may use reserved disk space, because they free space.
        if !matches!(
            proposal,
            Proposal::LogStart(_) | Proposal::Tier(_) | Proposal::Decision(_)
        ) {
            log.reserve(proposal.len() as u64)?;
        }
        let appended = log.append(self.term(), proposal, now_ms)?;
        self.propose_stubs(appended, vec![Entry::default(); proposal.entries()])?;
        Ok(appended)
    }

    /// Checks that an entry could be appended now, ignoring disk space.
    ///
    /// # Errors
    /// [`ProposalRejection`].
    pub fn check_leader(&self) -> Result<(), ProposalRejection> {
        if let Some(reason) = &self.stopped {
            return Err(ProposalRejection::Stopped(reason.clone()));
        }
        if !self.is_leader() {
            return Err(ProposalRejection::NotLeader {
                leader: self.leader(),
            });
        }
        if self.is_transferring_leadership() {
            return Err(ProposalRejection::TransferringLeadership);
        }
        // A newly elected leader must write its no-op first.
        if self.raw.raft.raft_log.last_index() != self.raw.raft.raft_log.store.end() {
            return Err(ProposalRejection::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Passes the entries that end with `appended` to raft-rs, without the payloads of batches.
    fn propose_stubs(
        &mut self,
        appended: Appended,
        entries: Vec<Entry>,
    ) -> Result<(), ProposalRejection> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.options.node;
        message.set_entries(entries.into());
        self.run_guarded("proposing", |group| {
            group.raw.raft.step(message).map_err(|e| e.to_string())?;
            let last = group.raw.raft.raft_log.last_index();
            if last != appended.index {
                return Err(format!("the log is at {}, raft at {last}", appended.index));
            }
            Ok(())
        });
        match &self.stopped {
            None => Ok(()),
            Some(reason) => Err(ProposalRejection::Stopped(reason.clone())),
        }
    }

    /// Proposes a membership change. Multiple changes use a joint configuration, which the current
    /// leader leaves automatically.
    ///
    /// # Errors
    /// [`ProposalRejection`] if another change is in progress, the revision is stale or the result
    /// is invalid.
    pub fn propose_membership(
        &mut self,
        revision: u64,
        changes: Vec<Change>,
        now_ms: i64,
    ) -> Result<u64, ProposalRejection> {
        self.check_leader()?;
        self.wake();
        if revision < self.revision {
            return Err(ProposalRejection::Membership(format!(
                "revision {revision} is older than {}",
                self.revision
            )));
        }
        let raft = &self.raw.raft;
        if raft.pending_conf_index > raft.raft_log.applied {
            return Err(ProposalRejection::Membership(
                "another change is in progress".into(),
            ));
        }
        if self.membership.is_joint() != changes.is_empty() {
            return Err(ProposalRejection::Membership(
                match changes.is_empty() {
                    true => "there is no joint configuration to end",
                    false => "the last change has not ended yet",
                }
                .into(),
            ));
        }
        let result = apply_changes(&self.membership, &changes)
            .map_err(|reason| ProposalRejection::Membership(reason.to_owned()))?;
        let entry = ConfigEntry {
            revision,
            changes,
            result,
        };
        let change = conf_change(&entry.changes);
        let data = change
            .write_to_bytes()
            .map_err(|error| ProposalRejection::Membership(error.to_string()))?;
        let payload = entry.encode();
        self.write_deferred(now_ms)?;
        // Configuration entries use reserved space, so that a replica can move off a full disk.
        let appended =
            self.log()
                .append_internal(self.term(), EntryKind::Config, payload.clone(), now_ms)?;
        let store = self.raw.raft.mut_store();
        store.configs.insert(appended.index, payload);
        let mut stub = Entry::default();
        stub.set_entry_type(EntryType::EntryConfChangeV2);
        stub.data = data.into();
        self.propose_stubs(appended, vec![stub])?;
        Ok(appended.index)
    }

    /// Leaves a joint configuration, even one started by an earlier leader. Returns whether this
    /// was attempted.
    pub(super) fn finish_joint(&mut self) -> bool {
        let raft = &self.raw.raft;
        let due = self.is_leader()
            && self.membership.is_joint()
            && raft.pending_conf_index <= raft.raft_log.applied
            && !self.is_transferring_leadership();
        if due {
            // On a full disk, the next tick retries. Time 0 is safe because log timestamps never
            // decrease.
            let _ = self.propose_membership(self.revision, Vec::new(), 0);
        }
        due
    }

    /// Transfers leadership to a voter, which campaigns once caught up. Times out after
    /// `transfer_ticks`.
    pub fn transfer(&mut self, to: NodeId) {
        if self.is_leader() && self.membership.is_voter(to) && to != self.options.node {
            self.wake();
            self.run_guarded("transferring leadership", |group| {
                group.raw.transfer_leader(to);
                Ok(())
            });
        }
    }
}

/// Converts membership changes to the raft-rs type.
pub(super) fn conf_change(changes: &[Change]) -> ConfChangeV2 {
    let mut all = ConfChangeV2::default();
    if changes.len() > 1 {
        // Leave the joint configuration explicitly: `auto_leave` may never happen if the leader
        // steps down.
        all.set_transition(ConfChangeTransition::Explicit);
    }
    let single = |change: &Change| {
        let (kind, node) = match *change {
            Change::AddVoter(member) => (ConfChangeType::AddNode, member.node),
            Change::AddLearner(member) => (ConfChangeType::AddLearnerNode, member.node),
            Change::Remove(node) => (ConfChangeType::RemoveNode, node),
        };
        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = node;
        single
    };
    all.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
    all
}

/// The members after the changes.
pub(super) fn apply_changes(
    before: &Membership,
    changes: &[Change],
) -> Result<Membership, &'static str> {
    let mut next = before.clone();
    if changes.is_empty() {
        next.outgoing.clear();
        let learners_next = std::mem::take(&mut next.learners_next);
        next.learners.extend(learners_next);
        return Ok(next);
    }
    let joint = changes.len() > 1;
    if joint {
        next.outgoing.clone_from(&before.voters);
    }
    for change in changes {
        match *change {
            Change::AddVoter(member) => {
                next.learners.retain(|other| other.node != member.node);
                next.learners_next.retain(|other| other.node != member.node);
                add(&mut next.voters, member);
            }
            Change::AddLearner(member) => {
                next.voters.retain(|other| other.node != member.node);
                let still_votes = next.outgoing.iter().any(|other| other.node == member.node);
                let list = match still_votes {
                    true => &mut next.learners_next,
                    false => &mut next.learners,
                };
                add(list, member);
            }
            Change::Remove(node) => {
                for list in [
                    &mut next.voters,
                    &mut next.learners,
                    &mut next.learners_next,
                ] {
                    list.retain(|member| member.node != node);
                }
            }
        }
    }
    if next.voters.is_empty() {
        return Err("a group needs a voter");
    }
    if next.members().len() > MEMBERS_MAX {
        return Err("too many members");
    }
    let differing = next
        .voters
        .iter()
        .filter(|v| !before.voters.contains(v))
        .count()
        + before
            .voters
            .iter()
            .filter(|v| !next.voters.contains(v))
            .count();
    if !joint && differing > 1 {
        return Err("a single change may affect only one voter");
    }
    Ok(next)
}

fn add(list: &mut Vec<Member>, member: Member) {
    if !list.iter().any(|other| other.node == member.node) {
        list.push(member);
    }
}
