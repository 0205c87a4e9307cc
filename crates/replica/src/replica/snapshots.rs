//! Sealed segments for a follower that lacks them: offered by the leader, pulled by the follower's
//! broker.

use std::sync::Arc;
use std::time::Instant;

use timberline_consensus::{Body, Envelope, NodeId, SnapshotMark};
use timberline_storage::Install;

use super::{BurstContext, Replica};
use crate::host::{Fault, Host, OfferedSnapshot};

impl<O: Host> Replica<O> {
    /// Offers snapshots to lagging followers, which then pull the sealed segments.
    pub(super) fn offer(&mut self, context: &mut BurstContext<'_, O>) {
        let output = &mut context.outbox.output;
        if let Some(index) = output.close_after.take()
            && let Err(error) = self.log().close_active(index)
        {
            self.failed(Fault::Close(error), context.host);
        }
        for offer in output.snapshots.drain(..) {
            tracing::info!(replica = %self.id(), to = offer.to, term = offer.term, index = offer.mark.index, "a snapshot is offered");
            self.offered.retain(|(node, _)| *node != offer.to);
            self.offered.push((offer.to, context.now.at));
            output.messages.push(Envelope {
                group: self.group.tag(),
                from: self.group.node(),
                to: offer.to,
                term: offer.term,
                body: Body::Snapshot(offer.mark),
            });
        }
    }

    /// Starts downloading an offered snapshot, one at a time. The leader repeats ignored offers.
    pub(super) fn pull(
        &mut self,
        broker: i32,
        from: NodeId,
        term: u64,
        mark: SnapshotMark,
        host: &mut O,
    ) {
        if term < self.group.term() {
            return;
        }
        let offered = OfferedSnapshot {
            log: Arc::clone(self.log()),
            broker,
            from,
            term,
            node: self.group.node(),
            tag: self.group.tag(),
            mark,
        };
        match std::mem::replace(&mut self.pulling, true) {
            true => self.next_offer = Some(Box::new(offered)),
            false => host.pull(offered),
        }
    }

    /// Installs the result of a download.
    pub(crate) fn staged(
        &mut self,
        from: NodeId,
        term: u64,
        staged: Option<Box<Install>>,
        host: &mut O,
    ) {
        self.pulling = false;
        let next = self.next_offer.take().filter(|next| next.term > term);
        let Some(staged) = staged else {
            // A new leader may be unable to commit until it repeats its offer.
            if let Some(next) = next {
                self.pull(next.broker, next.from, next.term, next.mark, host);
            }
            return;
        };
        if let Err(error) = self.group.install(from, term, *staged) {
            self.failed(Fault::Install(Box::new(error)), host);
        }
    }

    /// Extends the offer while the follower is downloading.
    pub(crate) fn snapshot_progressed(&mut self, node: NodeId, now: Instant) {
        if let Some((_, at)) = self.offered.iter_mut().find(|(other, _)| *other == node) {
            *at = now;
        }
    }

    /// A follower gave up pulling a snapshot.
    pub(crate) fn send_ended(&mut self, node: NodeId) {
        self.offered.retain(|(other, _)| *other != node);
        if self.group.is_leader() {
            self.group.snapshot_sent(node, false);
        }
    }
}
