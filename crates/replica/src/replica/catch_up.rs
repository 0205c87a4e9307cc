//! Paces the followers that lack entries which were committed a while ago (ADR 0065).
//!
//! Such a follower gets entries only with a permit from the host. It needs the next permit once it
//! has stored those entries, so its own disk sets the pace too.
//!
//! Invariants:
//! - A permit also covers as many bytes as were appended since the previous one. The follower
//!   therefore gains on the producers, however slowly permits arrive.
//! - A follower that a commit waits for needs no permit.

use std::time::{Duration, Instant};

use timberline_consensus::{Envelope, NodeId, Output};
use timberline_storage::ReadPriority;

use super::Replica;
use crate::host::{CatchUp, Host, Permit};

/// A smaller backlog is sent at once.
const BACKLOG_BYTES_MIN: u64 = 32 << 10;
/// A commit that takes this long may be waiting for any voter, even if the others respond.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader's state for one term.
#[derive(Default)]
pub(super) struct Pacing {
    term: u64,
    /// A follower lags if this entry has not been sent to it.
    overdue_index: u64,
    /// When the in-sync checks began to find the same uncommitted entry.
    stalled_since: Option<Instant>,
    is_stalled: bool,
    followers: Vec<Lagging>,
}

struct Lagging {
    node: NodeId,
    /// The log's last index and its count of appended bytes at the last permit.
    last_index: u64,
    appended: u64,
    /// The bytes that may still be sent. A large entry makes this negative.
    allowance: i64,
    /// `None` while one is requested.
    permit: Option<Permit>,
}

impl<O: Host> Replica<O> {
    /// Runs with each in-sync check. `committed` is the commit index of the previous one.
    pub(super) fn check_pacing(&mut self, committed: u64, now: Instant) {
        let waits = committed == self.group.commit_index() && committed < self.log().last_index();
        let pacing = &mut self.pacing;
        pacing.overdue_index = committed;
        pacing.stalled_since = pacing.stalled_since.or(Some(now)).filter(|_| waits);
        pacing.is_stalled = pacing
            .stalled_since
            .is_some_and(|since| now >= since + STALL_TIMEOUT);
    }

    /// Releases the permits of followers that have caught up, or that get no entries any more.
    pub(super) fn release_permits(&mut self) {
        let group = &self.group;
        if self.pacing.term != group.term() {
            self.pacing = Pacing {
                term: group.term(),
                overdue_index: group.commit_index(),
                ..Pacing::default()
            };
        }
        self.pacing.followers.retain(|follower| {
            group
                .in_flight(follower.node)
                .is_some_and(|sent| sent.start <= follower.last_index)
        });
    }

    pub(crate) fn grant(&mut self, node: NodeId, permit: Permit) {
        let (last_index, appended) = (self.log().last_index(), self.log().appended_bytes());
        let mut followers = self.pacing.followers.iter_mut();
        if let Some(follower) = followers.find(|at| at.node == node && at.permit.is_none()) {
            follower.allowance +=
                (permit.bytes + appended.saturating_sub(follower.appended)) as i64;
            (follower.last_index, follower.appended) = (last_index, appended);
            follower.permit = Some(permit);
        }
    }

    /// The next entries for a follower.
    pub(crate) fn next_entries(
        &mut self,
        node: NodeId,
        max_bytes: usize,
        output: &mut Output,
        host: &mut O,
    ) -> Option<Envelope> {
        let paced = self.pace(node, host);
        let follower = paced.map(|at| &mut self.pacing.followers[at]);
        let (envelope, is_background) = match follower {
            None => (self.group.next_entries(node, max_bytes, output), false),
            Some(Lagging {
                allowance: allowance @ 1..,
                permit: Some(permit),
                ..
            }) => {
                let envelope =
                    self.group
                        .next_entries(node, max_bytes.min(*allowance as usize), output);
                *allowance -= envelope.as_ref().map_or(0, Envelope::payload_bytes) as i64;
                // The bytes that offset new writes must not wait for other background work.
                (envelope, *allowance <= permit.bytes as i64)
            }
            Some(_) => return self.group.probe_log_end(node),
        };
        for (node, cold) in output.cold_reads.drain(..) {
            let priority = match is_background {
                true => ReadPriority::Background,
                false => ReadPriority::Urgent,
            };
            host.read_cold(self.id(), node, cold.with_priority(priority));
        }
        envelope
    }

    /// Returns the follower's position in `followers` if it needs a permit, and requests one if it is
    /// due.
    fn pace(&mut self, node: NodeId, host: &mut O) -> Option<usize> {
        let sent = self.group.in_flight(node)?;
        let known = self.pacing.followers.iter().position(|at| at.node == node);
        let until = match known {
            Some(at) => self.pacing.followers[at].last_index,
            None if self.group.membership().is_voter(node) => self.pacing.overdue_index,
            None => self.group.commit_index(),
        };
        // The logs of the metadata and of coordinators are small, and brokers depend on them.
        if sent.end > until || self.log().ignores_margin() || self.is_awaited(node) {
            return None;
        }
        if sent.end < self.log().first_index() {
            // The group offers a snapshot instead.
            return None;
        }
        let is_used_up = |at: &Lagging| at.permit.is_some() && at.allowance <= 0 && sent.is_empty();
        if known.is_some_and(|at| !is_used_up(&self.pacing.followers[at])) {
            return known;
        }
        let (log, broker) = (self.group.log(), self.broker_of(node)?);
        let backlog_bytes = log.bytes_after(sent.end - 1);
        match known {
            Some(at) => self.pacing.followers[at].permit = None,
            None if backlog_bytes < BACKLOG_BYTES_MIN => return None,
            None => self.pacing.followers.push(Lagging {
                node,
                last_index: log.last_index(),
                appended: log.appended_bytes(),
                allowance: 0,
                permit: None,
            }),
        }
        host.request_permit(CatchUp {
            replica: self.id(),
            node,
            broker,
            backlog_bytes,
        });
        known.or(Some(self.pacing.followers.len() - 1))
    }

    /// Whether commits, or a transfer of the leadership, may depend on this lagging follower.
    fn is_awaited(&self, node: NodeId) -> bool {
        let (membership, peers) = (self.group.membership(), self.group.peers());
        let is_ready = |id: NodeId| {
            let mut others = peers.iter().filter(|peer| peer.node != node);
            id == self.group.node()
                || others.any(|peer| {
                    peer.node == id && peer.active && peer.next > self.pacing.overdue_index
                })
        };
        [&membership.voters, &membership.outgoing]
            .into_iter()
            .any(|voters| {
                let ready = voters.iter().filter(|voter| is_ready(voter.node)).count();
                voters.iter().any(|voter| voter.node == node)
                    && (self.pacing.is_stalled
                        || self.group.is_transferring_leadership()
                        || ready * 2 <= voters.len())
            })
    }
}
