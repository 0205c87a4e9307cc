//! Entries on their way to followers.
//!
//! ```text
//! proposed ─► log ─► lacking: a follower lacks entries and takes more ─► next_entries: one message, when its way has room
//!                                  ▲                                                      │
//!                                  └────────── accepted: frees what was sent ◄────────────┘
//! ```
//!
//! Entries wait in the log and in no queue: whoever drives the group asks for the next message when the connection to the
//! follower takes one. So nothing waits twice, and a follower that is slow or away costs no memory and holds up no other.
//!
//! The library only finds out where a follower's log ends (it *probes*), and who needs a snapshot; it believes that its own
//! window to followers is full.

use std::collections::VecDeque;

use raft::eraftpb::Message;
use raft::{Progress, ProgressState};
use timberline_storage::Error;

use super::{Group, Output};
use crate::bugs::Bug;
use crate::log_store::{Frames, LogStore};
use crate::message::{Append, Body, Envelope, Frame, NodeId};

/// Bytes that a follower may have to accept yet; one message may overrun. A distance of 200 ms at 1 Gbit/s takes 25 MB.
const UNANSWERED_BYTES_MAX: u64 = 32 << 20;
/// Messages are counted together up to so many bytes: what a follower's flow costs is bounded by both.
const TOGETHER_BYTES: u64 = 64 << 10;
/// What a follower lacks and has not accepted may go beside the entries of others if it is no more than this, bytes.
const LITTLE_BYTES: u64 = 32 << 10;
/// Payload that goes along with a probe: a new leader's first entry, or little more.
const PROBE_BYTES: usize = 1 << 10;
/// A leader stops when it could not read entries that wait for a majority so many times, once for each beat: a few seconds.
const FAILED_READS_MAX: u32 = 100;
/// Bytes of a frame beside its payload.
const FRAME_BYTES: u64 = 64;

/// What was sent to one follower that follows, and not accepted yet.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Last index and bytes of messages, oldest first.
    unanswered: VecDeque<(u64, u64)>,
    bytes: u64,
    /// It went beside the entries of others. Ways differ in time: all that is unanswered goes by one of them.
    beside: bool,
    /// Beats that it answered since it accepted something.
    beats: u32,
    /// What was sent may be lost: it is asked for its end behind all that is on its way.
    asks: bool,
    /// A read of the disk is waited for, or the next beat after one that failed.
    held: bool,
    /// Reads of its next entries that have failed in a row.
    failed_reads: u32,
}

impl Flow {
    fn takes_more(&self) -> bool {
        !self.held && self.bytes < UNANSWERED_BYTES_MAX
    }

    fn sent(&mut self, last: u64, bytes: u64) {
        self.failed_reads = 0;
        self.bytes += bytes;
        match self.unanswered.back_mut() {
            Some((end, together)) if *together + bytes <= TOGETHER_BYTES => {
                (*end, *together) = (last, *together + bytes);
            }
            _ => self.unanswered.push_back((last, bytes)),
        }
    }

    /// It has everything up to there.
    fn accepted(&mut self, index: u64) {
        self.beats = 0;
        while let Some(&(last, bytes)) = self.unanswered.front()
            && last <= index
        {
            self.bytes -= bytes;
            self.unanswered.pop_front();
        }
    }

    /// What was waited for is there.
    pub(super) fn resume(&mut self) {
        self.held = false;
    }

    /// It lives, and has accepted nothing since the last beat. What is slow is asked ever more rarely.
    fn beat(&mut self) {
        self.resume();
        self.beats += 1;
        self.asks |= self.beats > 1 && self.beats.is_power_of_two();
    }
}

/// How a follower stood before one of its answers was taken in.
#[derive(Clone, Copy)]
pub(super) struct Stood {
    state: ProgressState,
    matched: u64,
}

impl<S: LogStore> Group<S> {
    /// Followers to which [`Group::next_entries`] has something to send.
    pub fn lacking(&self) -> impl Iterator<Item = NodeId> {
        // A message promises the term.
        let speaks = self.is_leader() && self.log().durability().hard_version >= self.hard_version;
        let members = speaks.then(|| self.raw.raft.prs().iter());
        let members = members.into_iter().flatten();
        members.filter_map(move |(&node, progress)| self.is_lacking(node, progress).then_some(node))
    }

    fn is_lacking(&self, node: NodeId, progress: &Progress) -> bool {
        if node == self.options.node || progress.state != ProgressState::Replicate {
            return false;
        }
        let flow = self.flows.get(&node);
        let has_more = progress.next_idx <= self.log().last_index();
        flow.is_some_and(|flow| flow.asks) || has_more && flow.is_none_or(Flow::takes_more)
    }

    /// Whether nothing is sent to a follower before it answers.
    pub(super) fn is_held(&self, node: NodeId, progress: &Progress) -> bool {
        match progress.state {
            ProgressState::Replicate => self.flows.get(&node).is_some_and(|f| !f.takes_more()),
            _ => progress.is_paused(),
        }
    }

    /// The next entries for a follower: about `max_bytes` at most, at least one. `None`: there is nothing to send now, or `out` says
    /// what must be done first.
    pub fn next_entries(
        &mut self,
        to: NodeId,
        max_bytes: usize,
        out: &mut Output,
    ) -> Option<Envelope> {
        let (next, _) = self.next_of(to, false)?;
        let store = &self.raw.raft.raft_log.store;
        if store.is_shipped(next) || self.raw.raft.raft_log.term(next - 1).is_err() {
            self.probe(to);
            out.due = true;
            return None;
        }
        let last = self.log().last_index();
        let takes_more = self.flows.get(&to).is_none_or(Flow::takes_more);
        if next > last || !takes_more {
            return self.entries(to, next, Vec::new());
        }
        match self.log().frames(next, last, max_bytes) {
            Ok(Frames::Ready(frames)) => return self.entries(to, next, frames),
            Ok(Frames::Cold(cold)) => out.cold.push((to, cold)),
            Err(error) => self.read_failed(to, next, &error, out),
        }
        self.flows.entry(to).or_default().held = true;
        None
    }

    /// A leader that can't send what is not committed acknowledges nothing, while its beats keep the others from electing another one.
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

    /// All entries that a follower lacks, if they are so little that they may go beside the entries of others.
    pub fn little_entries(&mut self, to: NodeId) -> Option<Envelope> {
        let (next, unanswered) = self.next_of(to, true)?;
        let frames = self.little_frames(next, unanswered)?;
        let envelope = self.entries(to, next, frames);
        self.flows.entry(to).or_default().beside = true;
        envelope
    }

    /// Whether a follower's next entries are to go beside those of others, as soon as it has accepted what went behind them. Who writes
    /// without a pause would otherwise never change over to the faster way.
    pub fn is_to_go_beside(&self, to: NodeId) -> bool {
        let flow = self.flows.get(&to);
        flow.is_some_and(|flow| !flow.unanswered.is_empty())
            && self.next_of(to, false).is_some_and(|(next, unanswered)| {
                unanswered < LITTLE_BYTES && self.little_frames(next, unanswered).is_some()
            })
    }

    /// Asks a follower where its log ends, if what was sent may be lost.
    pub fn question(&mut self, to: NodeId) -> Option<Envelope> {
        let asks = self.flows.get(&to).is_some_and(|flow| flow.asks);
        let (next, _) = asks.then(|| self.next_of(to, false)).flatten()?;
        self.entries(to, next, Vec::new())
    }

    /// Everything from `next` on, if it is little together with what is unanswered.
    fn little_frames(&self, next: u64, unanswered: u64) -> Option<Vec<Frame>> {
        let last = self.log().last_index();
        if next > last {
            return Some(Vec::new());
        }
        let room = LITTLE_BYTES.checked_sub(unanswered)?;
        let Ok(Frames::Ready(frames)) = self.log().frames(next, last, room as usize) else {
            return None;
        };
        let end = frames.last().map(|frame| frame.header.index);
        (end == Some(last) && bytes_of(&frames) <= room).then_some(frames)
    }

    /// The next index for a follower, and the bytes that it has to accept yet, if something may go to it this way.
    fn next_of(&self, to: NodeId, beside: bool) -> Option<(u64, u64)> {
        let progress = self.raw.raft.prs().get(to)?;
        if !self.is_leader() || !self.is_lacking(to, progress) {
            return None;
        }
        let Some(flow) = self.flows.get(&to) else {
            return Some((progress.next_idx, 0));
        };
        // What went beside the others is there before anything behind them, or it is lost.
        let follows = flow.unanswered.is_empty() || flow.beside == beside || flow.asks && !beside;
        follows.then_some((progress.next_idx, flow.bytes))
    }

    /// A message with these entries, from `next` on; without any it asks where the follower's log ends.
    fn entries(&mut self, to: NodeId, next: u64, frames: Vec<Frame>) -> Option<Envelope> {
        let prev_term = self.raw.raft.raft_log.term(next - 1).ok()?;
        let commit = self.certain(self.raw.raft.raft_log.committed);
        let flow = self.flows.entry(to).or_default();
        flow.asks = false;
        if let Some(last) = frames.last().map(|frame| frame.header.index) {
            flow.sent(last, bytes_of(&frames));
            flow.beside = false;
            self.note_told(to, commit, last);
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

    /// Has the library look where the follower's log ends, or offer it a snapshot.
    fn probe(&mut self, to: NodeId) {
        self.flows.remove(&to);
        self.contained("probing", |group| {
            let raft = &mut group.raw.raft;
            if let Some(progress) = raft.mut_prs().get_mut(to) {
                progress.become_probe();
                raft.send_append(to);
            }
            Ok(())
        });
    }

    /// A message with which the library probes. What is small goes along.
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
            // The log went on under another leader meanwhile; the message is of no use any more.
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
                commit: self.certain(message.commit),
                frames: if small { frames } else { Vec::new() },
            }),
        });
    }

    /// Before a follower's answer is taken in.
    pub(super) fn before_answer(&mut self, from: NodeId) -> Option<Stood> {
        if !self.is_leader() {
            return None;
        }
        let progress = self.raw.raft.mut_prs().get_mut(from)?;
        // Whoever follows gets entries from here, not from the library.
        progress.ins.set_cap(0);
        Some(Stood {
            state: progress.state,
            matched: progress.matched,
        })
    }

    /// After it. `accepted`: the index up to which it accepts everything; `None` for the answer to a beat, or a refusal.
    pub(super) fn after_answer(&mut self, from: NodeId, before: Stood, accepted: Option<u64>) {
        let last = self.raw.raft.raft_log.last_index();
        let sends_again = self.has_bug(Bug::SendAgain);
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else {
            self.flows.remove(&from);
            return;
        };
        let matched = progress.matched;
        let goes_on = [before.state, progress.state] == [ProgressState::Replicate; 2];
        if goes_on && matched > before.matched {
            if let Some(flow) = self.flows.get_mut(&from) {
                flow.accepted(matched);
            }
        } else if goes_on && accepted.is_none() && matched < last {
            if sends_again {
                progress.next_idx = matched + 1;
            }
            self.flows.entry(from).or_default().beat();
        } else if !goes_on {
            // The library learns nothing from a probe that brought no entries where it knew the end before.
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
    fn what_is_sent_is_bounded_until_it_is_accepted() {
        let mut flow = Flow::default();
        let large = UNANSWERED_BYTES_MAX / 4;
        for last in 1..=4 {
            assert!(flow.takes_more());
            flow.sent(last, large);
        }
        assert!(!flow.takes_more());
        flow.accepted(0);
        assert!(!flow.takes_more());
        flow.accepted(2);
        assert!(flow.takes_more());
        assert_eq!((flow.bytes, flow.unanswered.len()), (2 * large, 2));
        flow.accepted(9);
        assert_eq!((flow.bytes, flow.unanswered.len()), (0, 0));
    }

    #[test]
    fn small_messages_are_counted_together() {
        let mut flow = Flow::default();
        for last in 1..=10_000 {
            flow.sent(last, 100);
        }
        assert!(flow.unanswered.len() as u64 <= 1_000_000 / TOGETHER_BYTES + 2);
        assert_eq!(flow.bytes, 1_000_000);
        flow.accepted(10_000);
        assert_eq!(flow.bytes, 0);
    }

    #[test]
    fn a_follower_that_accepts_nothing_is_asked_ever_more_rarely() {
        let mut flow = Flow::default();
        flow.sent(1, 1);
        let mut asked = Vec::new();
        for beat in 1..=20 {
            flow.beat();
            if std::mem::take(&mut flow.asks) {
                asked.push(beat);
            }
        }
        assert_eq!(asked, [2, 4, 8, 16]);
        flow.accepted(1);
        flow.beat();
        assert!(!flow.asks);
    }
}
