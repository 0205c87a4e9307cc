//! One replica of a Raft group. It has no I/O, clock or thread of its own.
//!
//! ```text
//! propose ─► log.append ─► raft (stub) ─┐
//! step ────► checks ─────► raft ────────┤► iteration ─► log (hard state, entries) ─► messages
//! tick ──────────────────► raft ────────┘
//! sync completes ─► waiting stages ─► raft may commit ─► log.commit_to
//! ```
//!
//! **Invariants.** The library and the log agree on the last index after [`Group::run_iteration`].
//! Payloads never enter the library. Votes and acknowledgments are sent only after the preceding
//! hard state and entries are durable (INV-5). A panic stops only this group.

mod caching;
mod defer;
mod flow;
mod heartbeat;
mod iteration;
mod propose;
mod quiesce;
mod readers;
mod send;
mod snapshot;
mod step;
mod view;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::{INVALID_ID, RawNode, StateRole};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use timberline_storage::{ColdRead, HardState};

use crate::bugs::Bug;
use crate::error::OpenError;
use crate::log_store::LogStore;
use crate::membership::{ConfigEntry, Member, Membership};
use crate::message::{Envelope, Frame, NodeId, SnapshotMark};
use crate::raft_storage::{RaftStorage, conf_state};
use crate::timing::Timing;
use quiesce::Quiescence;

pub use heartbeat::HeartbeatOutcome;
pub use quiesce::Tick;
pub use snapshot::NotInstalled;
pub use step::{Dropped, FRAMES_MAX};
pub use view::{PeerView, Role, View};

/// Upper bound on election timeouts in ticks, required by raft-rs.
const TIMEOUT_TICKS_MAX: usize = 1 << 20;

/// Options for opening a group.
#[derive(Clone, Copy, Debug)]
pub struct GroupOptions {
    /// This replica's Raft ID.
    pub node: NodeId,
    /// The group's tag, which is the seed of its hash chain.
    pub tag: u64,
    /// The seed for randomized timeouts.
    pub seed: u64,
    /// Timeouts in ticks.
    pub timing: Timing,
}

/// Effects that the caller must carry out.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send, in order per receiver.
    pub messages: Vec<Envelope>,
    /// Blocking reads and the follower that waits for each. Call [`Group::cold_done`] after each
    /// read.
    pub cold_reads: Vec<(NodeId, ColdRead)>,
    /// Snapshots for followers that need trimmed entries. Send each, then call
    /// [`Group::snapshot_sent`].
    pub snapshots: Vec<SnapshotOffer>,
    /// Requests a segment roll to create a snapshot boundary at or after this index, for a waiting
    /// follower. Repeated until the boundary exists.
    pub close_after: Option<u64>,
    /// The group must run an iteration before a follower can receive entries.
    pub due: bool,
    /// This replica was elected although acknowledged records from this offset may be missing.
    pub missing_from: Option<i64>,
}

/// A snapshot that a follower needs. Its segments are transferred separately from messages.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotOffer {
    /// The follower.
    pub to: NodeId,
    /// The leader's term.
    pub term: u64,
    /// The log position at which the snapshot ends.
    pub mark: SnapshotMark,
}

/// Work that waits until the hard state and entries of a `Ready` are durable.
struct Stage {
    number: u64,
    /// The last entry written in this stage, lowered on truncation.
    last_index: Option<u64>,
    /// The index of this stage's snapshot, which is applied once durable.
    snapshot: Option<u64>,
    hard_version: u64,
    messages: Vec<raft::eraftpb::Message>,
}

/// One replica of a Raft group.
pub struct Group<S: LogStore> {
    raw: RawNode<RaftStorage<S>>,
    options: GroupOptions,
    rng: SmallRng,
    membership: Membership,
    /// Ticks since the leadership transfer began.
    transfer_elapsed: usize,
    /// Revision of the last applied configuration entry.
    revision: u64,
    /// Work that is waiting for a sync. The number of writes in flight bounds the queue's length.
    stages: VecDeque<Stage>,
    /// Messages that wait only for durable hard state: heartbeat responses and a sole voter's first
    /// messages.
    term_waits: Vec<(u64, raft::eraftpb::Message)>,
    /// Frames received since the last iteration, by index and term.
    incoming: BTreeMap<(u64, u64), Frame>,
    /// The most recently set term and vote.
    term_and_vote: (u64, u64),
    hard_version: u64,
    /// Highest commit index passed to the log.
    committed: u64,
    /// Whether this is the preferred leader of a group that has never had a leader.
    bootstrapping: bool,
    /// The last term this replica won. It may have been deposed before writing its first entry.
    elected: u64,
    /// The election timeout in ticks, and the term and leader for which it was set.
    timeout: (usize, u64, NodeId),
    /// Leader only: in-flight entries per follower.
    flows: BTreeMap<NodeId, flow::Flow>,
    /// Number of ticks that this replica has been leader without committing an entry in its term.
    ticks_without_commit: usize,
    /// The last term in which a leader was known.
    last_term_with_leader: u64,
    /// Number of ticks during which the group was not quiescent. Serves as the clock for each
    /// member's last response.
    awake_ticks: u64,
    last_response: BTreeMap<NodeId, u64>,
    /// Whether shard heartbeats replace this group's heartbeats.
    quiescence: Quiescence,
    /// Earliest tick at which quiescence is requested again.
    next_quiesce_tick: u64,
    /// Whether this replica serves consumers.
    serves_reads: bool,
    /// Leader only: the commit index last sent to each member that serves reads.
    sent_commits: BTreeMap<NodeId, u64>,
    /// Set after a membership change, whose commit is broadcast immediately.
    broadcast_commit: bool,
    /// The stalled commit index and the tick since which it has stalled, while a follower waits for
    /// a snapshot boundary.
    stalled_commit: Option<(u64, u64)>,
    /// Index of a deferred no-op that was written, and may not be on stable storage yet.
    unsynced_noop: Option<u64>,
    /// The last write failed with a transient error.
    transient_failure: bool,
    /// This replica must not become leader.
    withheld: bool,
    /// The group stopped because acknowledged entries are missing from the log.
    lost_end: bool,
    caching: caching::Caching,
    stopped: Option<String>,
    bug: Option<Bug>,
}

impl<S: LogStore> Group<S> {
    /// Opens a replica on its log without reading any entries. A replica that is its group's only
    /// voter campaigns immediately.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(options: GroupOptions, log: S) -> Result<Group<S>, OpenError> {
        Group::open_with(options, log, None)
    }

    /// [`Group::open`] with an injected bug.
    ///
    /// # Errors
    /// Fails if the log's membership or Raft state is invalid.
    #[cfg(feature = "injected-bugs")]
    pub fn open_with_injected_bug(
        options: GroupOptions,
        log: S,
        bug: Bug,
    ) -> Result<Group<S>, OpenError> {
        Group::open_with(options, log, Some(bug))
    }

    fn open_with(options: GroupOptions, log: S, bug: Option<Bug>) -> Result<Group<S>, OpenError> {
        let mut configs: BTreeMap<u64, Bytes> = log.uncommitted_memberships().into_iter().collect();
        let proven = configs.keys().rev().nth(1).copied();
        if let Some(proven) = proven {
            // A leader proposes a membership change only after applying the previous change. The
            // previous change is therefore committed, even if the commit index was lost. A replica
            // that lags by two changes could win an election without a real majority.
            log.commit_to(proven);
            configs = configs.split_off(&(proven + 1));
        }
        let committed = log.commit_index();
        let (_, payload) = log.membership();
        let (membership, revision) = if payload.is_empty() {
            (Membership::default(), 0)
        } else {
            let entry = ConfigEntry::decode(&payload)?;
            (entry.result, entry.revision)
        };
        let timing = options.timing;
        let config = raft::Config {
            id: options.node,
            election_tick: timing.election_ticks,
            heartbeat_tick: timing.heartbeat_ticks,
            max_election_tick: TIMEOUT_TICKS_MAX,
            applied: committed,
            // raft-rs sends only single-entry probes.
            max_size_per_msg: 0,
            max_inflight_msgs: 1,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            ..raft::Config::default()
        };
        let hard = match bug {
            Some(Bug::ForgetHardState) => HardState::default(),
            _ => log.hard_state(),
        };
        let storage = RaftStorage {
            initial: conf_state(&membership),
            hard,
            configs,
            last_index: log.last_index(),
            deferred: None,
            log,
            boundary_wanted: Cell::new(None),
            #[cfg(feature = "injected-bugs")]
            offers_any: bug == Some(Bug::OfferUnnamed),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        // raft-rs panics if corruption removed terms from the log.
        let make = || RawNode::new(&config, storage, &logger).map_err(|error| error.to_string());
        let made = std::panic::catch_unwind(std::panic::AssertUnwindSafe(make));
        let raw = made
            .unwrap_or_else(|panic| Err(panic_text(&*panic)))
            .map_err(OpenError::Raft)?;
        let mut group = Group {
            raw,
            rng: SmallRng::seed_from_u64(options.seed ^ options.node),
            options,
            membership,
            transfer_elapsed: 0,
            revision,
            stages: VecDeque::new(),
            term_waits: Vec::new(),
            incoming: BTreeMap::new(),
            term_and_vote: (hard.term, hard.vote),
            hard_version: 0,
            committed,
            bootstrapping: false,
            elected: 0,
            timeout: (0, 0, 0),
            flows: BTreeMap::new(),
            ticks_without_commit: 0,
            last_term_with_leader: hard.term,
            awake_ticks: 0,
            last_response: BTreeMap::new(),
            quiescence: Quiescence::Active,
            next_quiesce_tick: 0,
            serves_reads: false,
            sent_commits: BTreeMap::new(),
            broadcast_commit: false,
            stalled_commit: None,
            unsynced_noop: None,
            transient_failure: false,
            withheld: false,
            lost_end: false,
            caching: caching::Caching::default(),
            stopped: None,
            bug,
        };
        group.update_election_timeout();
        if group.is_sole_voter() {
            group.campaign();
        }
        Ok(group)
    }

    /// Starts an election if this replica is an eligible voter.
    pub fn campaign(&mut self) {
        if self.may_campaign() && !self.is_withheld() && self.raw.raft.promotable() {
            self.wake();
            self.run_guarded("campaigning", |group| {
                group.raw.campaign().map_err(|error| error.to_string())
            });
        }
    }

    /// Bootstraps a new group as its preferred leader. Campaigns immediately and retries with
    /// backoff for one election timeout, because other replicas may not exist yet.
    pub fn bootstrap(&mut self) {
        self.bootstrapping = true;
        self.campaign();
    }

    /// Returns whether the replica campaigned again at this tick.
    fn retry_bootstrap(&mut self) -> bool {
        let timeout = self.options.timing.election_ticks as u64;
        self.bootstrapping &= self.raw.raft.leader_id == INVALID_ID && self.awake_ticks < timeout;
        // A candidate waits for its votes, which a new election would invalidate.
        let may_retry = self.raw.raft.state != StateRole::Candidate;
        let stands = self.bootstrapping && may_retry && self.awake_ticks.is_power_of_two();
        if stands {
            self.campaign();
        }
        stands
    }

    /// Processes tick `number`. Leaders on a shard send heartbeats at the same ticks so that the
    /// heartbeats are batched. After missed ticks, call this method only once. `silent_for` returns
    /// the number of ticks since the last heartbeat of a member's shard.
    pub fn tick(
        &mut self,
        number: u64,
        silent_for: impl Fn(Member) -> u64,
        out: &mut Output,
    ) -> Tick {
        if self.stopped.is_some() || !self.may_campaign() {
            return Tick::Idle;
        }
        if let Some(quiet) = self.tick_quiescent(number, silent_for, out) {
            return quiet;
        }
        if self.is_heartbeat(number) {
            self.query_log_end(out);
        }
        if self.is_withheld() {
            // Vote for others once the leader times out, and campaign as soon as allowed.
            let raft = &mut self.raw.raft;
            let over = self.options.timing.election_ticks;
            raft.election_elapsed = over.min(raft.election_elapsed + 1);
            return Tick::Idle;
        }
        let of = self.leadership();
        self.awake_ticks += 1;
        let mut due = self.retry_bootstrap();
        let heartbeat_ticks = self.options.timing.heartbeat_ticks;
        let phase = (number % heartbeat_ticks as u64) as usize;
        self.delay_quorum_check();
        self.run_guarded("ticking", |group| {
            due |= group.raw.tick();
            // A new leader sends its first heartbeats early, to align them with those of the
            // shard's other leaders.
            for _ in 1..heartbeat_ticks {
                if !group.is_leader() || group.raw.raft.heartbeat_elapsed() == phase {
                    break;
                }
                due |= group.raw.tick();
            }
            group.limit_transfer();
            due |= group.finish_joint();
            Ok(())
        });
        self.wake_if_leadership_changed(of);
        match due || self.stopped.is_some() {
            true => Tick::Due,
            false => Tick::Idle,
        }
    }

    /// Postpones a new leader's quorum check until it commits, because followers' first syncs may
    /// exceed the election timeout. The leader serves no clients until then.
    fn delay_quorum_check(&mut self) {
        if !self.is_leader() || self.is_caught_up() {
            self.ticks_without_commit = 0;
        } else if self.ticks_without_commit < self.options.timing.first_commit_ticks {
            self.ticks_without_commit += 1;
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Aborts a leadership transfer that has timed out.
    fn limit_transfer(&mut self) {
        if !self.is_transferring_leadership() {
            self.transfer_elapsed = 0;
            return;
        }
        self.transfer_elapsed += 1;
        if self.transfer_elapsed > self.options.timing.transfer_ticks {
            self.raw.raft.abort_leader_transfer();
        }
    }

    /// Whether this replica may campaign. A sole voter wins immediately, so its log must be
    /// durable. raft-rs scans unapplied entries for membership changes, so those entries must not
    /// have been removed by trimming or by a pending snapshot.
    fn may_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        // Every tick gets here, and looking up the first index takes two locks.
        let has_unapplied = log.applied < log.last_index();
        let trimmed = has_unapplied && log.applied + 1 < self.log().first_index();
        if trimmed && !self.is_leader() && !self.has_bug(Bug::StandUnapplied) {
            return false;
        }
        !self.is_sole_voter() || log.persisted >= log.last_index() || self.is_leader()
    }

    /// Prevents this replica from campaigning; it still follows and votes. Has no effect on a
    /// leader or sole voter.
    pub fn withhold(&mut self, withheld: bool) {
        self.withheld = withheld;
    }

    fn is_withheld(&self) -> bool {
        self.withheld && !self.is_leader() && !self.is_sole_voter()
    }

    fn is_sole_voter(&self) -> bool {
        let alone =
            |members: &[Member]| matches!(members, [only] if only.node == self.options.node);
        alone(&self.membership.voters) && !self.membership.is_joint()
    }

    /// Reports replicas that cannot be reconnected. A leader among them is presumed dead, and its
    /// successors campaign in rank order.
    pub fn peers_lost(&mut self, is_lost: impl Fn(NodeId) -> bool) {
        let leader = self.raw.raft.leader_id;
        if self.is_leader() || is_lost(leader) {
            self.wake();
        }
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower && leader != 0 && is_lost(leader) {
            raft.election_elapsed = raft
                .election_elapsed
                .max(self.options.timing.election_ticks);
        }
        if raft.lead_transferee.is_some_and(&is_lost) {
            raft.abort_leader_transfer();
        }
        if raft.state == StateRole::Leader {
            let lost: Vec<NodeId> = raft.prs().iter().map(|(&id, _)| id).collect();
            for node in lost.into_iter().filter(|&node| is_lost(node)) {
                self.unreachable(node);
            }
        }
    }

    /// Reports replicas that are reachable again. A pre-candidate retries now, since a majority may
    /// be available.
    pub fn peers_reconnected(&mut self, is_back: impl Fn(NodeId) -> bool) {
        let voters = &self.membership.voters;
        let stands = self.raw.raft.state == StateRole::PreCandidate;
        if stands && voters.iter().any(|member| is_back(member.node)) {
            // Restart the voters' staggered election timers together so that their campaigns do not
            // overlap, and reset the backoff.
            let raft = &mut self.raw.raft;
            raft.election_elapsed = self.options.timing.election_ticks;
            self.last_term_with_leader = raft.term;
            self.timeout = (0, 0, INVALID_ID);
            self.update_election_timeout();
        }
    }

    /// Reports that messages to `node` may have been lost. A leader probes `node` until it
    /// responds. If `node` is the leader, a quiescent follower wakes, because the leader may have
    /// restarted.
    pub fn unreachable(&mut self, node: NodeId) {
        if self.is_leader() {
            self.wake();
            self.flows.remove(&node);
            self.raw.report_unreachable(node);
        } else if self.raw.raft.leader_id == node {
            self.wake();
        }
    }

    /// Reports that a blocking disk read for this follower has finished.
    pub fn cold_done(&mut self, node: NodeId) {
        if let Some(flow) = self.flows.get_mut(&node) {
            flow.resume();
        }
    }

    /// The log, for reading.
    pub fn log(&self) -> &S {
        &self.raw.raft.raft_log.store.log
    }

    /// Whether this bug is injected.
    fn has_bug(&self, bug: Bug) -> bool {
        bug.is_injected(self.bug)
    }

    /// Runs `work` and stops the group if it fails or panics.
    fn run_guarded(&mut self, operation: &str, work: impl FnOnce(&mut Self) -> Result<(), String>) {
        if self.stopped.is_some() {
            return;
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(self)));
        let reason = match result {
            Ok(Ok(())) => {
                let noted = !self.has_bug(Bug::ForgetElection) || operation == "working";
                if self.raw.raft.state == StateRole::Leader && noted {
                    self.elected = self.raw.raft.term;
                }
                return;
            }
            Ok(Err(reason)) => reason,
            Err(panic) => panic_text(&*panic),
        };
        self.stop(format!("{operation}: {reason}"));
    }

    /// Whether a transient error (full disk, failed file creation) stopped the group. The group may
    /// be reopened once there is disk space and the log's entries and hard state are durable.
    pub fn is_stopped_temporarily(&self) -> bool {
        self.stopped.is_some() && self.transient_failure
    }

    /// Returns the reason if the group stopped because acknowledged entries are missing. The group
    /// may be reopened once the log has all of the leader's entries.
    pub fn lost_end(&self) -> Option<&str> {
        self.stopped.as_deref().filter(|_| self.lost_end)
    }

    /// Stops the group because its log is an older copy that must be repaired from peers.
    pub fn lose_end(&mut self, reason: String) {
        self.lost_end |= self.stopped.is_none();
        self.stop(reason);
    }

    /// The options the group was opened with.
    pub fn options(&self) -> GroupOptions {
        self.options
    }

    /// Stops participating in the group.
    pub fn stop(&mut self, why: String) {
        if self.stopped.is_none() {
            tracing::error!(
                node = self.options.node,
                why,
                "{}",
                match self.lost_end {
                    true => "Raft replica stopped until it is repaired from its peers",
                    false => "Raft replica stopped until the broker restarts",
                }
            );
        }
        self.wake();
        self.stages.clear();
        self.term_waits.clear();
        self.incoming.clear();
        self.stopped.get_or_insert(why);
    }

    /// Overrides the election timeout whenever raft-rs has randomized it.
    fn update_election_timeout(&mut self) {
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        if (self.raw.raft.randomized_election_timeout(), term, leader) == self.timeout {
            return;
        }
        if leader != INVALID_ID {
            self.last_term_with_leader = term;
        }
        let failed_terms = term.saturating_sub(self.last_term_with_leader + 1);
        let (node, timing) = (self.options.node, &self.options.timing);
        let reign = (term, leader);
        let ticks = timing.timeout(&self.membership, reign, node, failed_terms, &mut self.rng);
        self.raw.raft.set_randomized_election_timeout(ticks);
        self.timeout = (ticks, term, leader);
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic").to_owned()
}
