//! Announces leadership changes and fails the pending requests of a deposed leader.

use super::{Around, Replica};
use crate::TICK;
use crate::bugs::Bug;
use crate::lead::Lead;
use crate::outside::Outside;
use crate::refusal::Refusal;

impl<O: Outside> Replica<O> {
    pub(super) fn current_lead(&self) -> Lead {
        let leader = self.group.leader();
        Lead {
            term: self.group.term(),
            leader: leader.and_then(|node| self.broker_of(node)),
            here: self.group.is_leader(),
            settled: self.group.is_caught_up(),
        }
    }

    pub(super) fn lead_changed(&mut self, lead: Lead, around: &mut Around<'_, O>) {
        let before = std::mem::replace(&mut self.lead, lead);
        around.outside.set_lead(&self.partition, lead);
        if before.here && !lead.here {
            self.leads_no_more(around.outside);
        }
        self.note_succession(before, lead, around);
        // The term alone is not enough: the replica already had it as a candidate.
        if lead.here && !(before.here && before.term == lead.term) {
            self.led_from = self.log().last_index();
            self.missing.begin_leading(around.now.at);
            self.look_who_is_in_sync(around);
        }
        around.outside.tell_lead(&self.partition, lead);
        if before.here && (!lead.here || lead.term != before.term) {
            self.trimming_to = None;
            if around.settings.has(Bug::AnswerByIndex) {
                return;
            }
            let now = self.current_lead();
            self.refuse_pending(|| Refusal::NotLeader(now), around.outside);
        }
        tracing::debug!(replica = %self.id(), ?lead, "leader");
    }

    fn leads_no_more(&self, outside: &mut O) {
        outside.set_in_sync(&self.partition, Vec::new());
        outside.set_progress(&self.partition, None);
    }

    /// Counts and reports locally won elections.
    fn note_succession(&mut self, before: Lead, lead: Lead, around: &mut Around<'_, O>) {
        let (me, now) = (around.settings.me, around.now.at);
        let goes_on = before.here && before.term == lead.term;
        if before.here && !(lead.here && goes_on) {
            // A leader may need two quorum checks to notice a lost majority.
            let blind = TICK * 2 * around.settings.timing.election_ticks as u32;
            if let Some(election) = self.succession.deposed(me, now, blind) {
                around.outside.elected(&self.partition, election);
            }
        }
        match lead.leader {
            _ if lead.here && goes_on => {}
            _ if lead.here => {
                let (reason, changed) = self.succession.won(lead.term, me);
                around.outside.won(reason, changed);
            }
            Some(leader) => self.succession.follows(leader),
            None => {}
        }
        if lead.settled
            && let Some(election) = self.succession.settled(me, now)
        {
            around.outside.elected(&self.partition, election);
        }
    }

    /// Stops the replica and gives up leadership.
    pub(crate) fn stop(&mut self, why: &str, outside: &mut O) {
        self.group.stop(why.to_owned());
        let lead = self.current_lead();
        if lead != self.lead {
            self.lead = lead;
            outside.set_lead(&self.partition, lead);
            outside.set_progress(&self.partition, None);
            outside.tell_lead(&self.partition, lead);
        }
    }

    /// Releases the replica, so that readers and pending requests look up the new leader.
    pub(crate) fn end(&mut self, outside: &mut O) {
        let lead = Lead {
            term: self.lead.term,
            ..Lead::default()
        };
        outside.set_lead(&self.partition, lead);
        self.leads_no_more(outside);
        outside.tell_lead(&self.partition, lead);
        self.refuse_pending(|| Refusal::Released, outside);
    }
}
