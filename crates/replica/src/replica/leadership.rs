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
        let before = std::mem::replace(&mut self.lead, lead);
        context.outside.set_leadership(&self.partition, lead);
        if before.is_local && !lead.is_local {
            self.clear_leader_state(context.outside);
        }
        self.note_succession(before, lead, context);
        // Comparing terms does not detect a won election, because the replica already had this term
        // as a candidate.
        if lead.is_local && !(before.is_local && before.term == lead.term) {
            self.led_from = self.log().last_index();
            self.missing.begin_leading(context.now.at);
            self.update_in_sync(context);
        }
        context.outside.announce_leadership(&self.partition, lead);
        if before.is_local && (!lead.is_local || lead.term != before.term) {
            self.trimming_to = None;
            if context.settings.has(Bug::AnswerByIndex) {
                return;
            }
            let now = self.current_leadership();
            self.reject_pending(|| Rejection::NotLeader(now), context.outside);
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
        lead: LeaderState,
        context: &mut BurstContext<'_, O>,
    ) {
        let (me, now) = (context.settings.me, context.now.at);
        let goes_on = before.is_local && before.term == lead.term;
        if before.is_local && !(lead.is_local && goes_on) {
            // A leader may need two quorum checks to notice a lost majority.
            let blind = TICK * 2 * context.settings.timing.election_ticks as u32;
            if let Some(election) = self.succession.deposed(me, now, blind) {
                context.outside.elected(&self.partition, election);
            }
        }
        match lead.leader {
            _ if lead.is_local && goes_on => {}
            _ if lead.is_local => {
                let (reason, changed) = self.succession.won(lead.term, me);
                context.outside.won(reason, changed);
            }
            Some(leader) => self.succession.follows(leader),
            None => {}
        }
        if lead.committed_in_term
            && let Some(election) = self.succession.settled(me, now)
        {
            context.outside.elected(&self.partition, election);
        }
    }

    /// Stops the replica and gives up leadership.
    pub(crate) fn stop(&mut self, reason: &str, host: &mut O) {
        self.group.stop(reason.to_owned());
        let lead = self.current_leadership();
        if lead != self.lead {
            self.lead = lead;
            host.set_leadership(&self.partition, lead);
            host.set_progress(&self.partition, None);
            host.announce_leadership(&self.partition, lead);
        }
    }

    /// Releases the replica, so that readers and pending requests look up the new leader.
    pub(crate) fn end(&mut self, host: &mut O) {
        let lead = LeaderState {
            term: self.lead.term,
            ..LeaderState::default()
        };
        host.set_leadership(&self.partition, lead);
        self.clear_leader_state(host);
        host.announce_leadership(&self.partition, lead);
        self.reject_pending(|| Rejection::Released, host);
    }
}
