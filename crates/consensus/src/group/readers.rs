//! Immediate commit notifications for followers that serve reads, and for all followers after a
//! membership change.
//!
//! The commit index normally travels with the next append or heartbeat, which would delay
//! consumers. Followers therefore report whether they have readers, and the leader sends them a
//! heartbeat once they are caught up and the commit index has advanced.

use super::{Group, Output};
use crate::log_store::LogStore;
use crate::message::{Body, Envelope, NodeId};

impl<S: LogStore> Group<S> {
    /// Sets whether this replica serves reads and so needs immediate commit notifications.
    pub fn set_serves_reads(&mut self, read: bool) {
        self.serves_reads = read;
    }

    /// Records whether an acknowledging member has readers.
    pub(super) fn note_read(&mut self, node: NodeId, read: bool) {
        if read {
            self.sent_commits.entry(node).or_default();
        } else {
            self.sent_commits.remove(&node);
        }
    }

    /// Records the commit index sent with entries up to `last`.
    pub(super) fn record_sent_commit(&mut self, node: NodeId, commit: u64, last: u64) {
        if let Some(sent_commit) = self.sent_commits.get_mut(&node) {
            *sent_commit = commit.min(last).max(*sent_commit);
        }
    }

    /// Sends the commit index to members that need it immediately.
    pub(super) fn notify_commit(&mut self, out: &mut Output) {
        if !self.is_leader() {
            self.sent_commits.clear();
            self.broadcast_commit = false;
        }
        if self.sent_commits.is_empty() && !self.broadcast_commit {
            return;
        }
        // The term must be durable before sending.
        if self.log().durability().hard_version < self.hard_version {
            return;
        }
        let (group, from, term) = (self.options.tag, self.options.node, self.term());
        let mut send_heartbeat = |to, commit| {
            let body = Body::Heartbeat {
                commit,
                quiesce: false,
            };
            out.messages.push(Envelope {
                group,
                from,
                to,
                term,
                body,
            });
        };
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let broadcast = std::mem::take(&mut self.broadcast_commit);
        for (&to, progress) in raft.prs().iter().filter(|(to, _)| **to != from) {
            if broadcast {
                send_heartbeat(to, progress.matched.min(self.committed));
            } else if let Some(sent_commit) = self.sent_commits.get_mut(&to)
                && progress.matched == last
                && self.committed > *sent_commit
            {
                *sent_commit = self.committed;
                send_heartbeat(to, self.committed);
            }
        }
    }
}
