//! Flow control for replication to followers.
//!
//! ```text
//! proposed ─► log ─► follower lags and its window has room ─► next_entries: one message
//!                                  ▲                                 │
//!                                  └── acknowledgment frees window ◄─┘
//! ```
//!
//! Entries wait in the log, not in a queue: the driver pulls a message when the connection has
//! room. A slow or offline follower therefore uses no memory and delays no others.
//!
//! The library only probes for a follower's log end and decides when a snapshot is needed. Its own
//! send window is kept full.

use std::collections::VecDeque;

use raft::eraftpb::Message;
use raft::{Progress, ProgressState};
use timberline_storage::Error;

use super::{Group, Output};
use crate::bugs::Bug;
use crate::log_store::{Frames, LogStore};
use crate::message::{Append, Body, Envelope, Frame, NodeId};

/// Maximum unacknowledged bytes per follower; one message may exceed it. A 200 ms round trip at 1
/// Gbit/s needs 25 MB.
const IN_FLIGHT_BYTES_MAX: u64 = 32 << 20;
/// Consecutive messages are tracked as one up to this size, which bounds the memory used per
/// follower.
const COALESCE_BYTES: u64 = 64 << 10;
/// Largest backlog, in bytes, that may use the priority connection.
const PRIORITY_BYTES: u64 = 32 << 10;
/// A follower with more unsent committed entries than this is catching up, and uses the
/// bulk connection.
const PRIORITY_COMMITTED_ENTRIES: u64 = 8;
/// Maximum payload sent with a probe, enough for a new leader's first entry.
const PROBE_BYTES: usize = 1 << 10;
/// A leader stops after this many failed reads of uncommitted entries. It tries one read per
/// heartbeat, so this takes a few seconds.
const FAILED_READS_MAX: u32 = 100;
/// Overhead per frame in bytes.
const FRAME_BYTES: u64 = 64;

/// Unacknowledged entries sent to one follower.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// The last index and size in bytes of each in-flight message, oldest first.
    in_flight: VecDeque<(u64, u64)>,
    bytes: u64,
    /// Whether the priority connection was used. All in-flight messages share one connection to
    /// stay ordered.
    priority: bool,
    /// Number of heartbeat responses since the last acknowledgment.
    heartbeats: u32,
    /// Whether messages may have been lost, so that the follower's log end must be probed after the
    /// in-flight messages.
    needs_probe: bool,
    /// Whether sending is paused, either during a disk read or from a failed read until the next
    /// heartbeat.
    paused: bool,
    /// Consecutive failed reads.
    failed_reads: u32,
}

impl Flow {
    fn has_capacity(&self) -> bool {
        !self.paused && self.bytes < IN_FLIGHT_BYTES_MAX
    }

    fn sent(&mut self, last: u64, bytes: u64) {
        self.failed_reads = 0;
        self.bytes += bytes;
        match self.in_flight.back_mut() {
            Some((end, together)) if *together + bytes <= COALESCE_BYTES => {
                (*end, *together) = (last, *together + bytes);
            }
            _ => self.in_flight.push_back((last, bytes)),
        }
    }

    /// Records an acknowledgment up to `index`.
    fn accepted(&mut self, index: u64) {
        self.heartbeats = 0;
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(last, _)| *last <= index) {
            self.bytes -= bytes;
        }
    }

    /// Resumes sending.
    pub(super) fn resume(&mut self) {
        self.paused = false;
    }

    /// Records a heartbeat response without progress. Probes back off exponentially.
    fn on_heartbeat(&mut self) {
        self.resume();
        self.heartbeats += 1;
        self.needs_probe |= self.heartbeats > 1 && self.heartbeats.is_power_of_two();
    }
}

/// A follower's progress before its response is processed.
#[derive(Clone, Copy)]
pub(super) struct PriorProgress {
    state: ProgressState,
    matched: u64,
}

impl<S: LogStore> Group<S> {
    /// Followers to which [`Group::next_entries`] has something to send.
    pub fn lagging_followers(&self) -> impl Iterator<Item = NodeId> {
        // The term must be durable before sending.
        let may_send =
            self.is_leader() && self.log().durability().hard_version >= self.hard_version;
        let members = may_send.then(|| self.raw.raft.prs().iter());
        let members = members.into_iter().flatten();
        members
            .filter_map(move |(&node, progress)| self.needs_entries(node, progress).then_some(node))
    }

    fn needs_entries(&self, node: NodeId, progress: &Progress) -> bool {
        if node == self.options.node || progress.state != ProgressState::Replicate {
            return false;
        }
        let flow = self.flows.get(&node);
        let has_more = progress.next_idx <= self.log().last_index();
        flow.is_some_and(|flow| flow.needs_probe) || has_more && flow.is_none_or(Flow::has_capacity)
    }

    /// Whether sending is paused until the follower responds.
    pub(super) fn is_paused(&self, node: NodeId, progress: &Progress) -> bool {
        match progress.state {
            ProgressState::Replicate => self.flows.get(&node).is_some_and(|f| !f.has_capacity()),
            _ => progress.is_paused(),
        }
    }

    /// Returns the next entries to send to the follower: at least one entry, and up to about
    /// `max_bytes`. Returns `None` if there is nothing to send or if work in `out` must run first.
    pub fn next_entries(
        &mut self,
        to: NodeId,
        max_bytes: usize,
        out: &mut Output,
    ) -> Option<Envelope> {
        let (next, _) = self.next_of(to, false)?;
        let store = &self.raw.raft.raft_log.store;
        if store.needs_segment_transfer(next) || self.raw.raft.raft_log.term(next - 1).is_err() {
            self.probe(to);
            out.due = true;
            return None;
        }
        let last = self.log().last_index();
        let takes_more = self.flows.get(&to).is_none_or(Flow::has_capacity);
        if next > last || !takes_more {
            return self.entries(to, next, Vec::new());
        }
        match self.log().frames(next, last, max_bytes) {
            Ok(Frames::Ready(frames)) => return self.entries(to, next, frames),
            Ok(Frames::Cold(cold)) => out.cold_reads.push((to, cold)),
            Err(error) => self.read_failed(to, next, &error, out),
        }
        self.flows.entry(to).or_default().paused = true;
        None
    }

    /// Handles a failed read. A leader that cannot send entries commits nothing, yet its heartbeats
    /// prevent an election.
    fn read_failed(&mut self, to: NodeId, next: u64, error: &Error, out: &mut Output) {
        let flow = self.flows.entry(to).or_default();
        flow.failed_reads = flow.failed_reads.saturating_add(1);
        let times = flow.failed_reads;
        if times.is_power_of_two() {
            tracing::error!(node = self.options.node, to, times, %error, "cannot read entries for a follower");
        }
        let blocks_commits = next > self.raw.raft.raft_log.committed;
        if times >= FAILED_READS_MAX && blocks_commits && !error.is_shortage() {
            self.stop(format!("cannot read entries for the followers: {error}"));
            out.due = true;
        }
    }

    /// Returns all of a follower's missing entries if they are small enough for the priority
    /// connection.
    pub fn priority_entries(&mut self, to: NodeId) -> Option<Envelope> {
        let (next, in_flight) = self.next_of(to, true)?;
        let frames = self.priority_frames(next, in_flight)?;
        let envelope = self.entries(to, next, frames);
        self.flows.entry(to).or_default().priority = true;
        envelope
    }

    /// Whether to switch to the priority connection once the messages on the bulk connection are
    /// acknowledged. Under continuous writes, the switch would otherwise never happen.
    pub fn should_switch_to_priority(&self, to: NodeId) -> bool {
        let flow = self.flows.get(&to);
        flow.is_some_and(|flow| !flow.in_flight.is_empty())
            && self.next_of(to, false).is_some_and(|(next, in_flight)| {
                in_flight < PRIORITY_BYTES && self.priority_frames(next, in_flight).is_some()
            })
    }

    /// Probes a follower's log end if messages may have been lost.
    pub fn probe_log_end(&mut self, to: NodeId) -> Option<Envelope> {
        let needs_probe = self.flows.get(&to).is_some_and(|flow| flow.needs_probe);
        let (next, _) = needs_probe.then(|| self.next_of(to, false)).flatten()?;
        self.entries(to, next, Vec::new())
    }

    /// Returns all entries from `next`, if their size plus the in-flight bytes is within the
    /// priority connection's limit.
    fn priority_frames(&self, next: u64, in_flight: u64) -> Option<Vec<Frame>> {
        let last = self.log().last_index();
        if next > last {
            return Some(Vec::new());
        }
        // Each iteration would read the start of a long backlog, only to find that it does not fit.
        if next + PRIORITY_COMMITTED_ENTRIES <= self.committed {
            return None;
        }
        let available = PRIORITY_BYTES.checked_sub(in_flight)?;
        let Ok(Frames::Ready(frames)) = self.log().frames(next, last, available as usize) else {
            return None;
        };
        let end = frames.last().map(|frame| frame.header.index);
        (end == Some(last) && bytes_of(&frames) <= available).then_some(frames)
    }

    /// The follower's next index and in-flight bytes, if the given connection may be used.
    fn next_of(&self, to: NodeId, priority: bool) -> Option<(u64, u64)> {
        let progress = self.raw.raft.prs().get(to)?;
        if !self.is_leader() || !self.needs_entries(to, progress) {
            return None;
        }
        let Some(flow) = self.flows.get(&to) else {
            return Some((progress.next_idx, 0));
        };
        // A priority message arrives before any later bulk message, or is lost.
        let follows =
            flow.in_flight.is_empty() || flow.priority == priority || flow.needs_probe && !priority;
        follows.then_some((progress.next_idx, flow.bytes))
    }

    /// Builds an append starting at `next`. An empty one probes the follower's log end.
    fn entries(&mut self, to: NodeId, next: u64, frames: Vec<Frame>) -> Option<Envelope> {
        let prev_term = self.raw.raft.raft_log.term(next - 1).ok()?;
        let commit = self.confirmed_commit(self.raw.raft.raft_log.committed);
        let flow = self.flows.entry(to).or_default();
        flow.needs_probe = false;
        if let Some(last) = frames.last().map(|frame| frame.header.index) {
            flow.sent(last, bytes_of(&frames));
            flow.priority = false;
            self.record_sent_commit(to, commit, last);
            if let Some(progress) = self.raw.raft.mut_prs().get_mut(to) {
                progress.optimistic_update(last);
            }
        }
        Some(Envelope {
            group: self.options.tag,
            from: self.options.node,
            to,
            term: self.term(),
            body: Body::Append(Append {
                prev_index: next - 1,
                prev_term,
                commit,
                frames,
            }),
        })
    }

    /// Makes raft-rs probe the follower or offer it a snapshot.
    fn probe(&mut self, to: NodeId) {
        self.flows.remove(&to);
        self.run_guarded("probing", |group| {
            let raft = &mut group.raw.raft;
            if let Some(progress) = raft.mut_prs().get_mut(to) {
                progress.become_probe();
                raft.send_append(to);
            }
            Ok(())
        });
    }

    /// Sends a probe generated by raft-rs, including its entries if they are small.
    pub(super) fn post_probe(&mut self, message: &Message, out: &mut Output) {
        let entries = message.get_entries();
        let (first, last) = (message.index + 1, message.index + entries.len() as u64);
        let read = (first <= last).then(|| self.log().frames(first, last, PROBE_BYTES));
        let frames = match read {
            Some(Ok(Frames::Ready(frames))) => frames,
            _ => Vec::new(),
        };
        let of_message = |frame: &Frame| {
            let entry = entries.get((frame.header.index - first) as usize);
            entry.is_some_and(|entry| entry.term == frame.header.term)
        };
        if !frames.iter().all(of_message) {
            // Another leader has overwritten these entries, so the message is stale.
            return;
        }
        let small = frames.iter().map(|f| f.payload.len()).sum::<usize>() <= PROBE_BYTES;
        out.messages.push(Envelope {
            group: self.options.tag,
            from: self.options.node,
            to: message.to,
            term: message.term,
            body: Body::Append(Append {
                prev_index: message.index,
                prev_term: message.log_term,
                commit: self.confirmed_commit(message.commit),
                frames: if small { frames } else { Vec::new() },
            }),
        });
    }

    /// Runs before a follower's response is processed.
    pub(super) fn before_response(&mut self, from: NodeId) -> Option<PriorProgress> {
        if !self.is_leader() {
            return None;
        }
        let progress = self.raw.raft.mut_prs().get_mut(from)?;
        // Prevent raft-rs from sending entries, because this module sends them.
        progress.ins.set_cap(0);
        Some(PriorProgress {
            state: progress.state,
            matched: progress.matched,
        })
    }

    /// Runs after a response is processed. `accepted` is the acknowledged index, or `None` for a
    /// heartbeat response or rejection.
    pub(super) fn after_response(
        &mut self,
        from: NodeId,
        before: PriorProgress,
        accepted: Option<u64>,
    ) {
        let last = self.raw.raft.raft_log.last_index();
        let sends_again = self.has_bug(Bug::SendAgain);
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            self.flows.remove(&from);
            return;
        };
        let matched = progress.matched;
        let still_replicating = [before.state, progress.state] == [ProgressState::Replicate; 2];
        if still_replicating && matched > before.matched {
            if let Some(flow) = self.flows.get_mut(&from) {
                flow.accepted(matched);
            }
        } else if still_replicating && accepted.is_none() && matched < last {
            if sends_again {
                progress.next_idx = matched + 1;
            }
            self.flows.entry(from).or_default().on_heartbeat();
        } else if !still_replicating {
            // raft-rs ignores the response to an empty probe that confirms the known log end, so
            // resume replication here.
            let ends = [before.state, progress.state] == [ProgressState::Probe; 2]
                && progress.next_idx == matched + 1
                && accepted == Some(matched);
            if ends {
                progress.become_replicate();
            }
            self.flows.remove(&from);
        }
    }
}

fn bytes_of(frames: &[Frame]) -> u64 {
    let bytes = frames
        .iter()
        .map(|frame| frame.payload.len() as u64 + FRAME_BYTES);
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_bytes_are_bounded() {
        let mut flow = Flow::default();
        let large = IN_FLIGHT_BYTES_MAX / 4;
        for last in 1..=4 {
            assert!(flow.has_capacity());
            flow.sent(last, large);
        }
        assert!(!flow.has_capacity());
        flow.accepted(0);
        assert!(!flow.has_capacity());
        flow.accepted(2);
        assert!(flow.has_capacity());
        assert_eq!((flow.bytes, flow.in_flight.len()), (2 * large, 2));
        flow.accepted(9);
        assert_eq!((flow.bytes, flow.in_flight.len()), (0, 0));
    }

    #[test]
    fn small_messages_are_counted_together() {
        let mut flow = Flow::default();
        for last in 1..=10_000 {
            flow.sent(last, 100);
        }
        assert!(flow.in_flight.len() as u64 <= 1_000_000 / COALESCE_BYTES + 2);
        assert_eq!(flow.bytes, 1_000_000);
        flow.accepted(10_000);
        assert_eq!(flow.bytes, 0);
    }

    #[test]
    fn probes_of_a_stalled_follower_back_off() {
        let mut flow = Flow::default();
        flow.sent(1, 1);
        let mut probes = Vec::new();
        for heartbeat in 1..=20 {
            flow.on_heartbeat();
            if std::mem::take(&mut flow.needs_probe) {
                probes.push(heartbeat);
            }
        }
        assert_eq!(probes, [2, 4, 8, 16]);
        flow.accepted(1);
        flow.on_heartbeat();
        assert!(!flow.needs_probe);
    }
}
