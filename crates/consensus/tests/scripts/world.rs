//! Replicas of one group, their logs, and the messages between them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use timberline_consensus::{
    ConfigEntry, Envelope, Frame, Frames, Group, GroupOptions, HeartbeatOutcome, LogStore, Member,
    NodeId, NotInstalled, Output, Proposal, ProposalRejection, Role, SnapshotMark, SnapshotOffer,
    Staged, Tick, Timing,
};
use timberline_storage::{Appended, Durability, EntryKind, Error, FrameHeader, HardState};

pub(crate) const TAG: u64 = 99;

/// One replica's durable and cached state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// The number of entries before the first frame, and the state after the last of them.
    pub(crate) base: Base,
    pub(crate) frames: Vec<Frame>,
    /// Where a snapshot can end.
    pub(crate) boundary: Option<SnapshotMark>,
    /// The first index and simulated size of each sealed segment.
    pub(crate) sealed: Vec<(u64, u64)>,
    /// The durable state while a snapshot installation is not yet synced.
    before_install: Option<Box<Disk>>,
    pub(crate) durable: u64,
    pub(crate) hard: HardState,
    pub(crate) hard_version: u64,
    pub(crate) hard_durable: (u64, HardState),
    pub(crate) committed: u64,
    commit_durable: u64,
    pub(crate) full: bool,
    /// Whether the log uses write caching.
    pub(crate) caches: bool,
    pub(crate) uncertain_tail: Option<u64>,
    /// The number of possible losses that were recorded.
    pub(crate) losses: usize,
    power_losses: u64,
}

/// A summary of deleted entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Base {
    pub(crate) index: u64,
    term: u64,
    chain: u64,
    offset: i64,
    config: (u64, Bytes),
}

/// A staged snapshot.
#[derive(Clone, Debug)]
pub(crate) struct MemStaged {
    base: Base,
    frames: Vec<Frame>,
    mark: SnapshotMark,
}

impl Staged for MemStaged {
    fn mark(&self) -> SnapshotMark {
        self.mark.clone()
    }
}

impl Disk {
    fn last(&self) -> u64 {
        self.base.index + self.frames.len() as u64
    }

    fn upto(&self, index: u64) -> &[Frame] {
        &self.frames[..(index - self.base.index) as usize]
    }

    fn at(&self, index: u64) -> Option<&Frame> {
        let at = index.checked_sub(self.base.index + 1)?;
        self.frames.get(at as usize)
    }

    fn term(&self, index: u64) -> Option<u64> {
        match index == self.base.index {
            true => Some(self.base.term),
            false => self.at(index).map(|f| f.header.term),
        }
    }

    fn config_at(&self, upto: u64) -> (u64, Bytes) {
        let mut frames = self.upto(upto).iter().rev();
        frames
            .find(|frame| frame.header.kind == EntryKind::Config)
            .map_or(self.base.config.clone(), |frame| {
                (frame.header.index, frame.payload.clone())
            })
    }

    /// Seals the committed entries into a segment.
    pub(crate) fn close(&mut self) {
        let index = self.committed;
        self.boundary = Some(SnapshotMark {
            index,
            term: self.term(index).unwrap(),
            membership: self.config_at(index).1,
        });
    }

    /// Deletes entries up to the index.
    pub(crate) fn drop_upto(&mut self, index: u64) {
        assert!(index <= self.committed);
        let last = self.at(index).unwrap().header;
        let base = Base {
            index,
            term: last.term,
            chain: last.chain,
            offset: last.next_offset(),
            config: self.config_at(index),
        };
        self.frames.drain(..(index - self.base.index) as usize);
        self.base = base;
    }

    pub(crate) fn stage(&self, mark: &SnapshotMark) -> MemStaged {
        MemStaged {
            base: self.base.clone(),
            frames: self.upto(mark.index).to_vec(),
            mark: mark.clone(),
        }
    }

    fn push(&mut self, kind: EntryKind, term: u64, payload: Bytes) -> Appended {
        let (index, chain, offset) = self
            .frames
            .last()
            .map_or((self.base.index, self.base.chain, self.base.offset), |f| {
                (f.header.index, f.header.chain, f.header.next_offset())
            });
        let mut header = FrameHeader {
            kind,
            payload_len: payload.len() as u32,
            payload_crc: crc32c(&payload),
            term,
            index: index + 1,
            base_offset: offset,
            record_count: 0,
            append_time_ms: 0,
            chain: 0,
        };
        header.chain = header.chain_after(chain);
        self.frames.push(Frame { header, payload });
        Appended {
            index: index + 1,
            base_offset: offset,
            bytes: 0,
        }
    }
}

/// A stand-in checksum. These tests do not depend on the algorithm.
fn crc32c(bytes: &[u8]) -> u32 {
    let step = |sum: u32, &byte: &u8| sum.wrapping_mul(31).wrapping_add(u32::from(byte));
    bytes.iter().fold(7, step)
}

#[derive(Clone, Debug, Default)]
pub(crate) struct MemLog(pub(crate) Arc<Mutex<Disk>>);

impl MemLog {
    pub(crate) fn disk(&self) -> std::sync::MutexGuard<'_, Disk> {
        self.0.lock().unwrap()
    }

    /// Completes the pending sync.
    pub(crate) fn sync(&self) {
        let mut disk = self.disk();
        disk.durable = disk.last();
        disk.before_install = None;
        disk.hard_durable = (disk.hard_version, disk.hard);
        disk.commit_durable = disk.committed;
    }
}

impl LogStore for MemLog {
    type Staged = MemStaged;

    fn cached_index(&self) -> Option<u64> {
        let disk = self.disk();
        disk.caches.then(|| disk.last())
    }

    fn uncertain_tail(&self) -> Option<u64> {
        self.disk().uncertain_tail
    }

    fn confirm_tail(&self) {
        self.disk().uncertain_tail = None;
    }

    fn add_possible_loss(&self, _: timberline_storage::PossibleLoss) {}

    fn possible_loss(&self, _: i64) -> Option<timberline_storage::PossibleLoss> {
        None
    }

    fn record_possible_loss(&self, _: i64) -> i64 {
        let mut disk = self.disk();
        disk.losses += 1;
        disk.frames
            .last()
            .map_or(disk.base.offset, |last| last.header.next_offset())
    }

    fn first_index(&self) -> u64 {
        self.disk().base.index + 1
    }

    fn last_index(&self) -> u64 {
        self.disk().last()
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.disk().term(index)
    }

    fn commit_index(&self) -> u64 {
        self.disk().committed
    }

    fn hard_state(&self) -> HardState {
        self.disk().hard
    }

    fn membership(&self) -> (u64, Bytes) {
        let disk = self.disk();
        disk.config_at(disk.committed)
    }

    fn uncommitted_memberships(&self) -> Vec<(u64, Bytes)> {
        let disk = self.disk();
        let later = disk.frames.iter().filter(|frame| {
            frame.header.kind == EntryKind::Config && frame.header.index > disk.committed
        });
        later
            .map(|frame| (frame.header.index, frame.payload.clone()))
            .collect()
    }

    fn reserve(&self, bytes: u64) -> Result<(), Error> {
        match self.disk().full {
            true => Err(Error::StorageFull { wanted: bytes }),
            false => Ok(()),
        }
    }

    fn append(&self, term: u64, proposal: &Proposal, _: i64) -> Result<Appended, Error> {
        let Proposal::Command(payload) = proposal else {
            return Err(Error::Refused("scripts write commands".into()));
        };
        Ok(self.disk().push(EntryKind::Command, term, payload.clone()))
    }

    fn append_internal(
        &self,
        term: u64,
        kind: EntryKind,
        payload: Bytes,
        _: i64,
    ) -> Result<Appended, Error> {
        Ok(self.disk().push(kind, term, payload))
    }

    fn append_frames(&self, frames: &[Frame]) -> Result<(), Error> {
        let [frame] = frames else {
            return Err(Error::Refused("scripts write commands".into()));
        };
        let mut disk = self.disk();
        let chain = disk
            .frames
            .last()
            .map_or(disk.base.chain, |f| f.header.chain);
        assert_eq!(frame.header.index, disk.last() + 1);
        assert_eq!(frame.header.chain, frame.header.chain_after(chain), "INV-4");
        disk.frames.push(frame.clone());
        Ok(())
    }

    fn truncate_after(&self, index: u64) -> Result<(), Error> {
        let mut disk = self.disk();
        assert!(index >= disk.committed, "a committed entry is never cut");
        let retained = (index - disk.base.index) as usize;
        disk.frames.truncate(retained);
        disk.durable = disk.durable.min(index);
        Ok(())
    }

    fn set_hard_state(&self, hard: HardState) -> u64 {
        let mut disk = self.disk();
        disk.hard = hard;
        disk.hard_version += 1;
        disk.hard_version
    }

    fn durability(&self) -> Durability {
        let disk = self.disk();
        Durability {
            index: disk.durable,
            hard_version: disk.hard_durable.0,
            commit: disk.commit_durable.min(disk.durable),
        }
    }

    fn commit_to(&self, index: u64) {
        let mut disk = self.disk();
        assert!(index <= disk.last());
        disk.committed = disk.committed.max(index);
    }

    fn frames(&self, from: u64, to: u64, max_bytes: usize) -> Result<Frames, Error> {
        let disk = self.disk();
        let mut bytes = 0;
        let frames = disk.upto(to)[(from - disk.base.index) as usize - 1..]
            .iter()
            .take_while(|frame| {
                let first = bytes == 0;
                bytes += frame.payload.len() + 1;
                first || bytes <= max_bytes
            });
        Ok(Frames::Ready(frames.cloned().collect()))
    }

    fn sealed_bytes_from(&self, index: u64) -> u64 {
        let disk = self.disk();
        let later = disk.sealed.iter().filter(|(first, _)| *first >= index);
        later.map(|(_, bytes)| bytes).sum()
    }

    fn boundary(&self) -> Option<SnapshotMark> {
        self.disk().boundary.clone()
    }

    fn bound_at_commit(&self) {
        self.disk().close();
    }

    fn install(&self, staged: MemStaged) -> Result<(), Error> {
        let mut disk = self.disk();
        assert!(staged.mark.index > disk.committed);
        let before = disk.clone();
        disk.before_install.get_or_insert(Box::new(before));
        disk.durable = disk.durable.min(disk.committed);
        disk.base = staged.base;
        disk.frames = staged.frames;
        disk.committed = staged.mark.index;
        disk.boundary = Some(staged.mark);
        Ok(())
    }
}

/// The approximate payload size of one message.
pub(crate) const MESSAGE_BYTES: usize = 256 << 10;

/// Collects an iteration's messages and as many entries as followers accept.
pub(crate) fn outgoing_messages(group: &mut Group<MemLog>, out: &mut Output) -> Vec<Envelope> {
    let mut messages = std::mem::take(&mut out.messages);
    for node in group.lagging_followers().collect::<Vec<_>>() {
        while let Some(entries) = group.next_entries(node, MESSAGE_BYTES, out) {
            messages.push(entries);
        }
    }
    messages
}

/// The replicas and their network.
pub(crate) struct World {
    pub(crate) groups: BTreeMap<NodeId, Group<MemLog>>,
    pub(crate) logs: BTreeMap<NodeId, MemLog>,
    pub(crate) wire: VecDeque<Envelope>,
    /// Isolated replicas, which neither send nor receive messages.
    pub(crate) isolated: BTreeSet<NodeId>,
    /// Replicas whose syncs never complete.
    pub(crate) slow: BTreeSet<NodeId>,
    /// Pending snapshot offers from leaders.
    pub(crate) offers: Vec<(NodeId, SnapshotOffer)>,
    /// Whether leaders' requests to close the active segment are carried out.
    pub(crate) closes: bool,
    /// One line per delivered message, for tests to inspect.
    pub(crate) seen: Vec<String>,
    /// The same for the messages that isolation has dropped.
    pub(crate) dropped: Vec<String>,
    /// Enables shard heartbeats, so that groups may quiesce.
    pub(crate) shard_heartbeats: bool,
    /// The tick of the last shard heartbeat, by receiver and sender.
    last_contact: BTreeMap<(NodeId, NodeId), u64>,
    ticks: u64,
}

fn silence(
    last_contact: &BTreeMap<(NodeId, NodeId), u64>,
    at: NodeId,
    of: NodeId,
    now: u64,
) -> u64 {
    last_contact
        .get(&(at, of))
        .map_or(u64::MAX, |then| now - then)
}

pub(crate) fn member(node: NodeId) -> Member {
    Member {
        node,
        broker: node as i32,
    }
}

pub(crate) fn options(node: NodeId) -> GroupOptions {
    GroupOptions {
        node,
        tag: TAG,
        seed: 1,
        timing: Timing::default(),
    }
}

impl World {
    /// A bootstrapped, idle group of these voters.
    pub(crate) fn of(nodes: &[NodeId]) -> World {
        let mut world = World {
            groups: BTreeMap::new(),
            logs: BTreeMap::new(),
            wire: VecDeque::new(),
            isolated: BTreeSet::new(),
            slow: BTreeSet::new(),
            offers: Vec::new(),
            closes: true,
            seen: Vec::new(),
            dropped: Vec::new(),
            shard_heartbeats: false,
            last_contact: BTreeMap::new(),
            ticks: 0,
        };
        let bootstrap = ConfigEntry::bootstrap(nodes.iter().copied().map(member).collect());
        for &node in nodes {
            let log = MemLog::default();
            {
                let mut disk = log.disk();
                disk.push(EntryKind::Config, 1, bootstrap.encode());
                disk.hard.term = 1;
                disk.committed = 1;
            }
            log.sync();
            world.logs.insert(node, log);
            world.open(node);
        }
        world
    }

    /// Creates an empty replica that can later be added to the group.
    pub(crate) fn add_empty(&mut self, node: NodeId) {
        self.logs.insert(node, MemLog::default());
        self.open(node);
    }

    pub(crate) fn open(&mut self, node: NodeId) {
        let log = self.logs[&node].clone();
        let group = Group::open(options(node), log).unwrap();
        self.groups.insert(node, group);
        self.run_iteration(node);
    }

    /// Simulates a power loss, which discards the replica's unsynced data.
    pub(crate) fn crash(&mut self, node: NodeId) {
        self.groups.remove(&node);
        let log = &self.logs[&node];
        let mut disk = log.disk();
        if let Some(before) = disk.before_install.take() {
            *disk = *before;
        }
        let durable = disk.durable;
        let retained = (durable - disk.base.index) as usize;
        disk.frames.truncate(retained);
        disk.hard = disk.hard_durable.1;
        let last = disk.frames.last().map_or(disk.base.term, |f| f.header.term);
        disk.hard.term = disk.hard.term.max(last);
        disk.committed = disk.commit_durable.min(durable);
        disk.power_losses += 1;
        disk.uncertain_tail = disk.caches.then_some(disk.power_losses);
    }

    pub(crate) fn restart(&mut self, node: NodeId) {
        self.crash(node);
        self.open(node);
    }

    /// Runs one replica's iteration and queues its messages.
    pub(crate) fn run_iteration(&mut self, node: NodeId) {
        let Some(group) = self.groups.get_mut(&node) else {
            return;
        };
        loop {
            let mut out = Output::default();
            group.run_iteration(0, &mut out);
            assert_eq!(group.stopped(), None, "replica {node}");
            let messages = self::outgoing_messages(group, &mut out);
            let mut idle = messages.is_empty() && !out.due;
            self.wire.extend(messages);
            let offers = out.snapshots.into_iter().map(|offer| (node, offer));
            self.offers.extend(offers);
            if out.close_after.is_some() && self.closes {
                self.logs[&node].disk().close();
            }
            if self.slow.contains(&node) {
                break;
            }
            self.logs[&node].sync();
            if idle {
                let mut out = Output::default();
                group.run_iteration(0, &mut out);
                let messages = self::outgoing_messages(group, &mut out);
                idle = messages.is_empty() && !out.due;
                self.wire.extend(messages);
                if idle {
                    break;
                }
            }
        }
    }

    /// Stages an offered snapshot in full at its receiver.
    pub(crate) fn staged(&self, from: NodeId, offer: &SnapshotOffer) -> MemStaged {
        self.logs[&from].disk().stage(&offer.mark)
    }

    /// Transfers and installs the offered snapshots, and reports completion.
    pub(crate) fn ship(&mut self) {
        for (from, offer) in std::mem::take(&mut self.offers) {
            let staged = self.staged(from, &offer);
            let installed = self.group(offer.to).install(from, offer.term, staged);
            self.run_iteration(offer.to);
            let succeeded = matches!(installed, Ok(()) | Err(NotInstalled::Stale));
            self.group(from).snapshot_sent(offer.to, succeeded);
            self.run_iteration(from);
        }
        self.settle();
    }

    /// Delivers the oldest message; false when there is none.
    pub(crate) fn deliver(&mut self) -> bool {
        let Some(envelope) = self.wire.pop_front() else {
            return false;
        };
        let (from, to) = (envelope.from, envelope.to);
        if self.isolated.contains(&from) || self.isolated.contains(&to) {
            self.dropped.push(line(&envelope));
            return true;
        }
        self.seen.push(line(&envelope));
        if let Some(group) = self.groups.get_mut(&to) {
            if self.shard_heartbeats {
                let silent = silence(&self.last_contact, to, from, self.ticks);
                match group.try_heartbeat(&envelope, self.ticks, silent) {
                    HeartbeatOutcome::Heartbeat(reply) => self.wire.push_back(reply),
                    HeartbeatOutcome::Reply => {}
                    HeartbeatOutcome::Other => {
                        group.step(envelope).unwrap();
                        self.run_iteration(to);
                    }
                }
                return true;
            }
            group.step(envelope).unwrap();
            self.run_iteration(to);
        }
        true
    }

    /// Delivers messages until none are in flight.
    pub(crate) fn settle(&mut self) {
        for _ in 0..10_000 {
            if !self.deliver() {
                return;
            }
        }
        panic!("the replicas do not come to rest");
    }

    /// Ticks one replica.
    pub(crate) fn tick(&mut self, node: NodeId) {
        self.ticks += 1;
        let number = self.ticks;
        let mut out = Output::default();
        let last_contact = self.last_contact.clone();
        self.group(node).tick(
            number,
            |of| silence(&last_contact, node, of.node, number),
            &mut out,
        );
        self.wire.extend(out.messages);
    }

    /// Advances time on all replicas, tick by tick.
    pub(crate) fn pass(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.ticks += 1;
            let nodes: Vec<_> = self.logs.keys().copied().collect();
            if self.shard_heartbeats {
                let up = |node: &&NodeId| !self.isolated.contains(node);
                for from in nodes.iter().filter(up) {
                    let last_contact = nodes.iter().filter(up).map(|to| ((*to, *from), self.ticks));
                    self.last_contact.extend(last_contact);
                }
            }
            for node in nodes {
                if let Some(group) = self.groups.get_mut(&node) {
                    let mut out = Output::default();
                    let silent_for =
                        |of: Member| silence(&self.last_contact, node, of.node, self.ticks);
                    let tick = group.tick(self.ticks, silent_for, &mut out);
                    self.wire.extend(out.messages);
                    if tick == Tick::Due {
                        self.run_iteration(node);
                    }
                }
            }
            self.settle();
        }
    }

    /// Lets `node` win an election.
    pub(crate) fn elect(&mut self, node: NodeId) {
        // Leader leases must expire first.
        self.groups.get_mut(&node).unwrap().campaign();
        self.run_iteration(node);
        self.settle();
        assert_eq!(self.leader(), Some(node));
    }

    /// The leader of the highest term.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leaders = self.groups.iter().filter(|(_, g)| g.role() == Role::Leader);
        leaders.max_by_key(|(_, g)| g.term()).map(|(&node, _)| node)
    }

    pub(crate) fn propose(&mut self, node: NodeId, text: &str) -> Result<u64, ProposalRejection> {
        let proposal = Proposal::Command(Bytes::copy_from_slice(text.as_bytes()));
        let group = self.groups.get_mut(&node).unwrap();
        let appended = group.propose(&proposal, 0)?;
        self.run_iteration(node);
        Ok(appended.index)
    }

    pub(crate) fn group(&mut self, node: NodeId) -> &mut Group<MemLog> {
        self.groups.get_mut(&node).unwrap()
    }

    /// The commands in a log, up to its commit index.
    pub(crate) fn committed(&self, node: NodeId) -> Vec<String> {
        let disk = self.logs[&node].disk();
        let commands = disk.upto(disk.committed).iter();
        commands
            .filter(|f| f.header.kind == EntryKind::Command)
            .map(|f| String::from_utf8_lossy(&f.payload).into_owned())
            .collect()
    }

    /// The commands in a log, committed or not.
    pub(crate) fn written(&self, node: NodeId) -> Vec<String> {
        let disk = self.logs[&node].disk();
        let commands = disk.frames.iter();
        commands
            .filter(|f| f.header.kind == EntryKind::Command)
            .map(|f| String::from_utf8_lossy(&f.payload).into_owned())
            .collect()
    }
}

fn line(envelope: &Envelope) -> String {
    let Envelope {
        from,
        to,
        term,
        body,
        ..
    } = envelope;
    let text = format!("{body:?}");
    let kind = text.split(['(', ' ', '{']).next().unwrap_or_default();
    format!("{from}→{to} t{term} {kind}")
}
