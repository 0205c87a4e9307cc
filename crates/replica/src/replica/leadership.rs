//! Announces leadership changes and fails the pending requests of a deposed leader.

use super::{BurstContext, Replica};
use crate::TICK;
use crate::bugs::Bug;
use crate::host::Host;
use crate::leadership::LeaderState;
use crate::rejection::Rejection;

impl<O: Host> Replica<O> {
    pub(super) fn current_leadership(&self) -> LeaderState {
        let leader = self.group.leader();
        LeaderState {
            term: self.group.term(),
            leader: leader.and_then(|node| self.broker_of(node)),
            is_local: self.group.is_leader(),
            committed_in_term: self.group.is_caught_up(),
        }
    }

    pub(super) fn leadership_changed(
        &mut self,
        lead: LeaderState,
        context: &mut BurstContext<'_, O>,
    ) {
        let before = std::mem::replace(&mut self.leadership, lead);
        context.host.set_leadership(&self.partition, lead);
        if before.is_local && !lead.is_local {
            self.clear_leader_state(context.host);
            // A leader that loses its majority keeps the term, and may not be at fault.
            if before.committed_in_term
                && lead.term > before.term
                && self.transferred_in != before.term
            {
                context.host.deposed();
            }
        }
        self.note_succession(before, lead, context);
        // Comparing terms does not detect a won election, because the replica already had this term
        // as a candidate.
        if lead.is_local && !(before.is_local && before.term == lead.term) {
            self.last_index_at_election = self.log().last_index();
            self.missing.begin_leading(context.now.at);
            self.update_in_sync(context);
        }
        context.host.announce_leadership(&self.partition, lead);
        if before.is_local && (!lead.is_local || lead.term != before.term) {
            self.trimming_to = None;
            if context.settings.has_bug(Bug::AckByIndex) {
                return;
            }
            let now = self.current_leadership();
            self.reject_pending(|| Rejection::NotLeader(now), context.host);
        }
        tracing::debug!(replica = %self.id(), ?lead, "leader");
    }

    fn clear_leader_state(&self, host: &mut O) {
        host.set_in_sync(&self.partition, Vec::new());
        host.set_progress(&self.partition, None);
    }

    /// Counts and reports locally won elections.
    fn note_succession(
        &mut self,
        before: LeaderState,
        leadership: LeaderState,
        context: &mut BurstContext<'_, O>,
    ) {
        let (me, now) = (context.settings.me, context.now.at);
        let same_leadership = before.is_local && before.term == leadership.term;
        if before.is_local && !(leadership.is_local && same_leadership) {
            // A leader may need two quorum checks to notice a lost majority.
            let blind = TICK * 2 * context.settings.timing.election_ticks as u32;
            if let Some(election) = self.succession.deposed(me, now, blind) {
                context.host.elected(&self.partition, election);
            }
        }
        match leadership.leader {
            _ if leadership.is_local && same_leadership => {}
            _ if leadership.is_local => {
                let (reason, changed) = self.succession.won(leadership.term, me);
                context.host.won(reason, changed);
            }
            Some(leader) => self.succession.follows(leader),
            None => {}
        }
        if leadership.committed_in_term
            && let Some(election) = self.succession.record_first_commit(me, now)
        {
            context.host.elected(&self.partition, election);
        }
    }

    /// Stops the replica and gives up leadership.
    pub(crate) fn stop(&mut self, reason: &str, host: &mut O) {
        self.group.stop(reason.to_owned());
        let leadership = self.current_leadership();
        if leadership != self.leadership {
            self.leadership = leadership;
            host.set_leadership(&self.partition, leadership);
            host.set_progress(&self.partition, None);
            host.announce_leadership(&self.partition, leadership);
        }
    }

    /// Releases the replica, so that readers and pending requests look up the new leader.
    pub(crate) fn end(&mut self, host: &mut O) {
        let leadership = LeaderState {
            term: self.leadership.term,
            ..LeaderState::default()
        };
        host.set_leadership(&self.partition, leadership);
        self.clear_leader_state(host);
        host.announce_leadership(&self.partition, leadership);
        self.reject_pending(|| Rejection::Released, host);
    }
}
