//! One replica of one group: proposals in, messages both ways, commit out. No I/O of its own, no clock, no thread.
//!
//! ```text
//! propose ─► log.append ─► raft (stub) ─┐
//! step ────► checks ─────► raft ────────┤► turn: ready ─► log (hard state, entries) ─► messages, each after what it
//! tick ────────────────────► raft ──────┘                                             promises is durable (INV-5)
//! durable ─► stages that wait for it ─► raft may commit ─► log.commit_to
//! ```
//!
//! **Invariants.** The library and the log agree on the last index whenever [`Group::turn`] has returned. Payload never
//! enters the library. A vote, and the acceptance of entries, leave only after hard state and entries before them are on
//! stable storage. A panic inside stops this group and no other.

mod defer;
mod flow;
mod propose;
mod pulse;
mod quiesce;
mod readers;
mod send;
mod snapshot;
mod step;
mod turn;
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
use quiesce::Quiet;

pub use pulse::Pulse;
pub use quiesce::Tick;
pub use snapshot::NotInstalled;
pub use step::{Dropped, FRAMES_MAX};
pub use view::{PeerView, Role, View};

/// The longest timeout in ticks that can be set; a bound that the library wants.
const TIMEOUT_TICKS_MAX: usize = 1 << 20;

/// What a group must be told.
#[derive(Clone, Copy, Debug)]
pub struct GroupOptions {
    /// This replica.
    pub node: NodeId,
    /// The group's tag: the chain's seed.
    pub tag: u64,
    /// For randomized timeouts.
    pub seed: u64,
    /// Timeouts in ticks.
    pub timing: Timing,
}

/// What a turn wants done, and what it found out.
#[derive(Debug, Default)]
pub struct Output {
    /// To be sent, in order for each receiver.
    pub messages: Vec<Envelope>,
    /// Reads that must run where blocking is allowed, and the follower that waits for each: then
    /// [`Group::cold_done`].
    pub cold: Vec<(NodeId, ColdRead)>,
    /// Followers that lack what is not in the log any more: to be shipped, then [`Group::snapshot_sent`].
    pub snapshots: Vec<SnapshotOffer>,
    /// A follower waits for a snapshot that can't be made yet: the active segment is to be closed, so that a boundary
    /// at or behind this index comes to be. It is asked for again until there is one.
    pub close_after: Option<u64>,
    /// Entries were asked for where a follower needs something else first: the group is to take a turn.
    pub due: bool,
}

/// A snapshot that a follower needs. Its segments go beside the stream of messages.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotOffer {
    /// The follower.
    pub to: NodeId,
    /// The leader's term.
    pub term: u64,
    /// Where it ends.
    pub mark: SnapshotMark,
}

/// What waits until a ready's hard state and entries are durable.
struct Stage {
    number: u64,
    /// The last entry that it wrote, if it wrote any; lowered when that is cut off.
    last_index: Option<u64>,
    /// The snapshot that came with it: applied once it is durable.
    snapshot: Option<u64>,
    hard_version: u64,
    messages: Vec<raft::eraftpb::Message>,
}

/// One replica of one group.
pub struct Group<S: LogStore> {
    raw: RawNode<RaftStorage<S>>,
    options: GroupOptions,
    rng: SmallRng,
    membership: Membership,
    /// Ticks since a hand-over began.
    handing_over_for: usize,
    /// Revision of the last applied configuration entry.
    revision: u64,
    /// Bounded by what is under way to the disk.
    stages: VecDeque<Stage>,
    /// What waits for the hard state alone: beats' answers, and what a sole voter says before its term is durable.
    term_waits: Vec<(u64, raft::eraftpb::Message)>,
    /// Frames of messages that were stepped since the last turn, by index and term.
    incoming: BTreeMap<(u64, u64), Frame>,
    /// Term and vote set last, and the version of that.
    hard: (u64, u64),
    hard_version: u64,
    /// Highest commit index that the log was told.
    committed: u64,
    /// The preferred leader of a new group, which nobody has led yet.
    founds: bool,
    /// The last term in which it was elected; it may have been deposed before its first entry was written.
    elected: u64,
    /// The election timeout that was set, in ticks, and for which term and leader.
    timeout: (usize, u64, NodeId),
    /// As a leader: entries on their way to those who follow.
    flows: BTreeMap<NodeId, flow::Flow>,
    /// Ticks for which it has led without having committed anything.
    unsettled_ticks: usize,
    /// The last term in which a leader was known.
    led_in: u64,
    /// Ticks in which it was not silent, and when, by their count, each member answered last.
    awake_ticks: u64,
    heard: BTreeMap<NodeId, u64>,
    /// Whether shards' beats stand for this group's.
    quiet: Quiet,
    /// Before this tick it is not asked for again.
    ask_at: u64,
    /// Records are read from this replica.
    is_read: bool,
    /// As a leader: what those members that are read from were told to be committed.
    told: BTreeMap<NodeId, u64>,
    /// The members have changed: all are to hear at once that this is committed.
    tells_all: bool,
    /// While a follower waits for a boundary and a tail for its commit: the commit index, and since when it is that one,
    /// by `awake_ticks`.
    unbounded: Option<(u64, u64)>,
    /// Index of a deferred no-op that was written, and may not be on stable storage yet.
    noop_waits: Option<u64>,
    /// The last entry was not written for something that may pass.
    may_pass: bool,
    /// It is not to take the lead over.
    withheld: bool,
    /// It stopped because the log lacks entries that it had acknowledged.
    lost_end: bool,
    stopped: Option<String>,
    #[cfg(feature = "planted-bugs")]
    bug: Option<Bug>,
}

impl<S: LogStore> Group<S> {
    /// Opens a replica on its log, of which nothing is read. A replica that is its group's only voter campaigns at once.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(options: GroupOptions, log: S) -> Result<Group<S>, OpenError> {
        Group::open_with(options, log, None)
    }

    /// [`Group::open`], with a deliberate mistake.
    ///
    /// # Errors
    /// As that.
    #[cfg(feature = "planted-bugs")]
    pub fn open_planted(options: GroupOptions, log: S, bug: Bug) -> Result<Group<S>, OpenError> {
        Group::open_with(options, log, Some(bug))
    }

    fn open_with(options: GroupOptions, log: S, bug: Option<Bug>) -> Result<Group<S>, OpenError> {
        let mut configs: BTreeMap<u64, Bytes> = log.uncommitted_memberships().into_iter().collect();
        let proven = configs.keys().rev().nth(1).copied();
        let proven = proven.filter(|_| bug != Some(Bug::ForgetProvenMembership));
        if let Some(proven) = proven {
            // A leader proposes a change of the members only after it has applied the one before: that is committed,
            // whatever a lost commit index says. A replica two changes behind could win where no majority is one.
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
            heartbeat_tick: timing.beat_ticks,
            max_election_tick: TIMEOUT_TICKS_MAX,
            applied: committed,
            // It sends nothing but probes, of one entry.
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
            #[cfg(feature = "planted-bugs")]
            offers_any: bug == Some(Bug::OfferUnnamed),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        // It panics where the log lacks terms that damage took.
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
            handing_over_for: 0,
            revision,
            stages: VecDeque::new(),
            term_waits: Vec::new(),
            incoming: BTreeMap::new(),
            hard: (hard.term, hard.vote),
            hard_version: 0,
            committed,
            founds: false,
            elected: 0,
            timeout: (0, 0, 0),
            flows: BTreeMap::new(),
            unsettled_ticks: 0,
            led_in: hard.term,
            awake_ticks: 0,
            heard: BTreeMap::new(),
            quiet: Quiet::No,
            ask_at: 0,
            is_read: false,
            told: BTreeMap::new(),
            tells_all: false,
            unbounded: None,
            noop_waits: None,
            may_pass: false,
            withheld: false,
            lost_end: false,
            stopped: None,
            #[cfg(feature = "planted-bugs")]
            bug,
        };
        group.retime();
        if group.is_sole_voter() {
            group.campaign();
        }
        Ok(group)
    }

    /// Stands for election at once, if it may: a replica without a vote may not.
    pub fn campaign(&mut self) {
        if self.may_stand() && !self.is_withheld() && self.raw.raft.promotable() {
            self.wake();
            self.contained("campaigning", |group| {
                group.raw.campaign().map_err(|error| error.to_string())
            });
        }
    }

    /// Begins a new group as its preferred leader: stands for election at once, and again, ever more rarely, for as long as one
    /// election timeout, because the other replicas may not have been made yet.
    pub fn found(&mut self) {
        self.founds = true;
        self.campaign();
    }

    /// Whether it stands again at this tick.
    fn found_again(&mut self) -> bool {
        let patience = self.options.timing.election_ticks as u64;
        self.founds &= self.raw.raft.leader_id == INVALID_ID && self.awake_ticks < patience;
        // Who was let stand waits for the votes: another round would refuse them.
        let asks = self.raw.raft.state != StateRole::Candidate;
        let stands = self.founds && asks && self.awake_ticks.is_power_of_two();
        if stands {
            self.campaign();
        }
        stands
    }

    /// A tick passed, by its number: the groups of a shard that lead beat at the same ones, so that their beats travel
    /// together. Ticks that came late count once: call it once, however late. `silent_for` says for how many ticks the
    /// shard of a member was not heard.
    pub fn tick(
        &mut self,
        number: u64,
        silent_for: impl Fn(Member) -> u64,
        out: &mut Output,
    ) -> Tick {
        if self.stopped.is_some() || !self.may_stand() {
            return Tick::Idle;
        }
        if let Some(quiet) = self.tick_quiet(number, silent_for, out) {
            return quiet;
        }
        if self.is_withheld() {
            // It votes for others as soon as the leader's time is over, and stands at once when it may.
            let raft = &mut self.raw.raft;
            let over = self.options.timing.election_ticks;
            raft.election_elapsed = over.min(raft.election_elapsed + 1);
            return Tick::Idle;
        }
        let of = self.reign();
        self.awake_ticks += 1;
        let mut due = self.found_again();
        let beat_ticks = self.options.timing.beat_ticks;
        let phase = (number % beat_ticks as u64) as usize;
        self.give_time_to_settle();
        self.contained("ticking", |group| {
            due |= group.raw.tick();
            // A new leader's first beats come a little early.
            for _ in 1..beat_ticks {
                if !group.is_leader() || group.raw.raft.heartbeat_elapsed() == phase {
                    break;
                }
                due |= group.raw.tick();
            }
            group.limit_transfer();
            due |= group.finish_joint();
            Ok(())
        });
        self.wake_unless_same(of);
        match due || self.stopped.is_some() {
            true => Tick::Due,
            false => Tick::Idle,
        }
    }

    /// A new leader does not count who answers before it has committed something: first answers wait for the disks of those who
    /// give them, which may take longer than an election timeout. It serves nobody until then.
    fn give_time_to_settle(&mut self) {
        if !self.is_leader() || self.is_caught_up() {
            self.unsettled_ticks = 0;
        } else if self.unsettled_ticks < self.options.timing.settle_ticks {
            self.unsettled_ticks += 1;
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Gives a hand-over up that takes too long.
    fn limit_transfer(&mut self) {
        if !self.is_handing_over() {
            self.handing_over_for = 0;
            return;
        }
        self.handing_over_for += 1;
        if self.handing_over_for > self.options.timing.transfer_ticks {
            self.raw.raft.abort_leader_transfer();
        }
    }

    /// A sole voter wins in the step in which it stands, and what it has must be durable by then. The library looks for changes
    /// of the members in what is not applied yet: of a snapshot that is not durable, or where a slow disk's entries were
    /// trimmed meanwhile, that is gone.
    fn may_stand(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let trimmed = log.applied + 1 < self.log().first_index();
        if trimmed && !self.is_leader() && !self.has_bug(Bug::StandUnapplied) {
            return false;
        }
        !self.is_sole_voter() || log.persisted >= log.last_index() || self.is_leader()
    }

    /// Whether it is to leave the lead to others for now: it follows and votes, but does not stand. A leader goes on, and a sole
    /// voter has nobody to leave it to.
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

    /// Connections to these replicas were reset and can't be made again: a leader among them is taken for dead, and
    /// its successors stand by rank.
    pub fn lost(&mut self, is_lost: impl Fn(NodeId) -> bool) {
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

    /// These replicas can be reached again. Whoever asked for votes in vain has its next turn now: the majority may be there with them.
    pub fn returned(&mut self, is_back: impl Fn(NodeId) -> bool) {
        let voters = &self.membership.voters;
        let stands = self.raw.raft.state == StateRole::PreCandidate;
        if stands && voters.iter().any(|member| is_back(member.node)) {
            // From the same moment for all of them, or two have their turns together. These are as short as in the first term without a
            // leader.
            let raft = &mut self.raw.raft;
            raft.election_elapsed = self.options.timing.election_ticks;
            self.led_in = raft.term;
            self.timeout = (0, 0, INVALID_ID);
            self.retime();
        }
    }

    /// Messages to or from this replica may have been lost. A leader probes it until it answers; whoever follows it quietly
    /// wants to hear it again, since it may be another process.
    pub fn unreachable(&mut self, node: NodeId) {
        if self.is_leader() {
            self.wake();
            self.flows.remove(&node);
            self.raw.report_unreachable(node);
        } else if self.raw.raft.leader_id == node {
            self.wake();
        }
    }

    /// A cold read for this follower is done.
    pub fn cold_done(&mut self, node: NodeId) {
        if let Some(flow) = self.flows.get_mut(&node) {
            flow.resume();
        }
    }

    /// The log, for reading.
    pub fn log(&self) -> &S {
        &self.raw.raft.raft_log.store.log
    }

    /// Gives the log back.
    pub fn into_log(self) -> S {
        self.raw.raft.r.raft_log.store.log
    }

    /// Whether this mistake is planted.
    fn has_bug(&self, bug: Bug) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.bug == Some(bug);
        #[cfg(not(feature = "planted-bugs"))]
        {
            let _ = bug;
            false
        }
    }

    /// Runs what may panic inside the library, or fail: either stops the group.
    fn contained(&mut self, what: &str, work: impl FnOnce(&mut Self) -> Result<(), String>) {
        if self.stopped.is_some() {
            return;
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(self)));
        let why = match result {
            Ok(Ok(())) => {
                let noted = !self.has_bug(Bug::ForgetElection) || what == "working";
                if self.raw.raft.state == StateRole::Leader && noted {
                    self.elected = self.raw.raft.term;
                }
                return;
            }
            Ok(Err(why)) => why,
            Err(panic) => panic_text(&*panic),
        };
        self.stop(format!("{what}: {why}"));
    }

    /// Whether it stopped for something that may pass: there was no space, or a file could not be made. Once the log has room, and
    /// everything in it and its hard state are durable, another group may be opened on it.
    pub fn stopped_for_now(&self) -> bool {
        self.stopped.is_some() && self.may_pass
    }

    /// Whether it stopped because the log lacks entries that it had acknowledged, and what is known of them. Once the log has
    /// all that its leader has, another group may be opened on it.
    pub fn lost_end(&self) -> Option<&str> {
        self.stopped.as_deref().filter(|_| self.lost_end)
    }

    /// The log is an older copy: what it acknowledged since is to be had from the others, before it takes part again.
    pub fn lose_end(&mut self, why: String) {
        self.lost_end |= self.stopped.is_none();
        self.stop(why);
    }

    /// What it was told.
    pub fn options(&self) -> GroupOptions {
        self.options
    }

    /// Takes no part any more.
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

    /// Sets the election timeout, once whenever the library has set one by chance.
    fn retime(&mut self) {
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        if (self.raw.raft.randomized_election_timeout(), term, leader) == self.timeout {
            return;
        }
        if leader != INVALID_ID {
            self.led_in = term;
        }
        let in_vain = term.saturating_sub(self.led_in + 1);
        let (node, timing) = (self.options.node, &self.options.timing);
        let reign = (term, leader);
        let ticks = timing.timeout(&self.membership, reign, node, in_vain, &mut self.rng);
        self.raw.raft.set_randomized_election_timeout(ticks);
        self.timeout = (ticks, term, leader);
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic").to_owned()
}
