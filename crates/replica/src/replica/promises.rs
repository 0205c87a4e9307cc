//! Reports votes, acknowledgments and commits to a simulation, which verifies them on its disks.

use timberline_consensus::{Body, Envelope, Member, Membership};
use timberline_runtime::{Promise, PromiseKind, RarePath};

use super::Replica;
use crate::host::Host;

/// The incoming and the outgoing voters.
fn voters(membership: &Membership) -> [Vec<u64>; 2] {
    let nodes = |members: &Vec<Member>| members.iter().map(|member| member.node).collect();
    [&membership.voters, &membership.outgoing].map(nodes)
}

impl<O: Host> Replica<O> {
    fn promise(&self, kind: PromiseKind) -> Promise {
        Promise {
            group: self.group.tag(),
            replica: self.id().0,
            kind,
        }
    }

    pub(super) fn report_message(&self, envelope: &Envelope) {
        Promise::report(|| {
            let vote = |candidate| PromiseKind::Vote {
                term: envelope.term,
                candidate,
            };
            Some(self.promise(match &envelope.body {
                Body::Vote(_) => vote(envelope.from),
                Body::VoteReply(reply) if reply.granted => vote(envelope.to),
                Body::AppendReply(reply) if reply.rejected.is_none() => PromiseKind::Append {
                    node: envelope.from,
                    index: reply.index,
                    term: self.log().term_at(reply.index),
                },
                _ => return None,
            }))
        });
    }

    pub(super) fn report_possible_loss(&self, offset: i64) {
        RarePath::PossibleLoss.reach();
        Promise::report(|| Some(self.promise(PromiseKind::PossibleLoss { offset })));
    }

    /// The voters for [`Replica::report_commit`], which an iteration may change. `None` outside a simulation.
    pub(super) fn voters_for_report(&self) -> Option<[Vec<u64>; 2]> {
        Promise::is_verified().then(|| voters(self.group.membership()))
    }

    pub(super) fn report_commit(&self, earlier_voters: Option<[Vec<u64>; 2]>) {
        Promise::report(|| {
            let (log, index) = (self.log(), self.log().commit_index());
            Some(self.promise(PromiseKind::Commit {
                node: self.group.node(),
                index,
                term: log.term_at(index),
                high_watermark: log.records().high_watermark(),
                memberships: [earlier_voters?, voters(self.group.membership())],
            }))
        });
    }
}
