//! The reference model: every appended entry, its acknowledgement status, and the checks of a log
//! against them.
//!
//! A replica's entries form a tree, in which each truncation leaves a branch. A chain hash
//! identifies an entry's whole prefix, so a recovered log's last index and hash identify its
//! history. The oracle computes hashes, offsets, stored bytes and producer state independently.
//!
//! `workload` generates operations, and `sim` drives and crashes the store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, BatchHeader, ProducerStamp};
use timberline_storage::{
    BATCHES_TRACKED, EntryKind, Error, FrameHeader, FramesOutcome, HardState, RaftLog, ReplicaSpec,
    SequenceCheck, chain_seed, leader_epoch,
};

use crate::transactions::TransactionRole;

/// The result of a check. The error describes the violation.
pub(crate) type Check<T = ()> = Result<T, String>;

/// Returns an error from a check unless the condition holds.
macro_rules! ensure {
    ($cond:expr, $($arg:tt)*) => {
        if !$cond {
            return Err(format!($($arg)*));
        }
    };
}
pub(crate) use ensure;

/// The data that recovery must preserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Guarantee {
    /// All acknowledged entries.
    All,
    /// Entries acknowledged before the last group commit, whose corruption looks like a torn write.
    BeforeLastGroupCommit,
    /// No guarantee: the store reports damage and rejects writes.
    Nothing,
}

/// Index into [`Replica::nodes`]; the root, before the first entry, is 0.
pub(crate) type NodeId = usize;

/// An appended entry, which may since have been truncated.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) parent: NodeId,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) kind: EntryKind,
    pub(crate) chain: u64,
    pub(crate) base_offset: i64,
    pub(crate) next_offset: i64,
    pub(crate) time_ms: i64,
    /// The payload as it must be stored.
    pub(crate) stored: Bytes,
    pub(crate) producer: Option<(ProducerStamp, i32)>,
    /// The entry's role in its producer's transaction.
    pub(crate) transaction_role: Option<TransactionRole>,
    pub(crate) log_start: Option<i64>,
    /// Timestamps of the entry's records.
    pub(crate) timestamps: Vec<i64>,
}

/// The state retained for one producer batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchMetadata {
    pub(crate) first: i32,
    pub(crate) last: i32,
    pub(crate) base_offset: i64,
    pub(crate) index: u64,
}

/// Maps each producer ID to its epoch, its latest batches (oldest first), and the number of earlier
/// batches.
pub(crate) type Producers = BTreeMap<i64, (i16, VecDeque<BatchMetadata>, usize)>;

/// The expected state of one replica.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) spec: ReplicaSpec,
    pub(crate) nodes: Vec<Node>,
    by_chain: BTreeMap<(u64, u64), NodeId>,
    /// The log as it is now: `path[i]` is the entry with index `i`.
    pub(crate) path: Vec<NodeId>,
    /// Entries up to this index were reported durable.
    pub(crate) acked: u64,
    /// The acknowledged index when the last finished group commit began.
    pub(crate) before_last_commit: u64,
    /// The same for each group commit in flight.
    pub(crate) before_commits: BTreeMap<u64, u64>,
    pub(crate) committed: u64,
    /// Terms and votes, indexed by version: first the recovered pair, then each pair set since
    /// recovery.
    hard_versions: Vec<(u64, u64)>,
    /// The latest version of the term and vote that was reported durable.
    hard_acked: usize,
    /// The commit index that was reported durable.
    commit_acked: u64,
    /// The highest log start offset that a completed recovery has made durable.
    pub(crate) log_start_floor: i64,
    /// Whether the replica must exist after a crash.
    pub(crate) must_exist: bool,
    /// Whether removal of the replica has begun.
    pub(crate) removed: bool,
    /// Whether the replica must be absent after a crash.
    pub(crate) must_be_absent: bool,
    /// Whether damage was injected, so that entries may be unreadable.
    pub(crate) damaged: bool,
    /// Whether the log reported that its last entry cannot be verified.
    pub(crate) broken: bool,
    pub(crate) producers: Producers,
}

impl Replica {
    pub(crate) fn new(spec: ReplicaSpec) -> Replica {
        let root = Node {
            parent: 0,
            index: 0,
            term: 0,
            kind: EntryKind::Noop,
            chain: chain_seed(spec.topic, spec.partition),
            base_offset: 0,
            next_offset: 0,
            time_ms: 0,
            stored: Bytes::new(),
            producer: None,
            transaction_role: None,
            log_start: None,
            timestamps: Vec::new(),
        };
        Replica {
            spec,
            by_chain: BTreeMap::from([((0, root.chain), 0)]),
            nodes: vec![root],
            path: vec![0],
            acked: 0,
            before_last_commit: 0,
            before_commits: BTreeMap::new(),
            committed: 0,
            hard_versions: vec![(0, 0)],
            hard_acked: 0,
            commit_acked: 0,
            log_start_floor: 0,
            must_exist: false,
            removed: false,
            must_be_absent: false,
            damaged: false,
            broken: false,
            producers: Producers::new(),
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.path.len() as u64 - 1
    }

    pub(crate) fn at(&self, index: u64) -> &Node {
        &self.nodes[self.path[index as usize]]
    }

    pub(crate) fn tip(&self) -> &Node {
        self.at(self.last())
    }

    /// The first offset after the committed entries.
    pub(crate) fn high_watermark(&self) -> i64 {
        self.at(self.committed).next_offset
    }

    /// The log start offset set by the committed entries.
    pub(crate) fn log_start(&self) -> i64 {
        let committed = self.path[..=self.committed as usize].iter();
        committed
            .map(|&id| &self.nodes[id])
            .filter_map(|n| n.log_start.map(|s| s.min(n.next_offset)))
            .fold(0, i64::max)
    }

    /// Records an appended entry. The caller compares it with the result of the real log's append.
    pub(crate) fn append(
        &mut self,
        term: u64,
        kind: EntryKind,
        payload: Payload<'_>,
        now_ms: i64,
    ) -> &Node {
        let (_, node) = self.next(term, kind, &payload, now_ms);
        let id = self.nodes.len();
        self.by_chain.insert((node.index, node.chain), id);
        apply(&mut self.producers, &node);
        self.nodes.push(node);
        self.path.push(id);
        &self.nodes[id]
    }

    /// Builds the next entry and the frame header that any leader would write for it.
    pub(crate) fn next(
        &self,
        term: u64,
        kind: EntryKind,
        payload: &Payload<'_>,
        now_ms: i64,
    ) -> (FrameHeader, Node) {
        let tip = self.tip();
        let (index, base_offset) = (tip.index + 1, tip.next_offset);
        let mut node = Node {
            parent: self.path[self.path.len() - 1],
            index,
            term,
            kind,
            chain: 0,
            base_offset,
            next_offset: base_offset,
            time_ms: now_ms.max(tip.time_ms),
            stored: Bytes::new(),
            producer: None,
            transaction_role: None,
            log_start: None,
            timestamps: Vec::new(),
        };
        let mut crc = 0;
        match payload {
            Payload::Batch(batch, timestamps) => {
                let header = batch.header();
                let mut stored = batch
                    .stamped_header(base_offset, leader_epoch(term))
                    .to_vec();
                stored.extend_from_slice(&batch.body());
                node.stored = stored.into();
                node.next_offset += i64::from(header.record_count);
                node.producer = header.producer().map(|p| (p, header.record_count));
                node.transaction_role = TransactionRole::of(batch);
                node.timestamps = timestamps.clone();
                crc = header.crc;
            }
            Payload::Plain(bytes) => node.stored = bytes.clone(),
            Payload::LogStart(start) => {
                node.stored = Bytes::copy_from_slice(&start.to_le_bytes());
                node.log_start = Some(*start);
            }
        }
        if kind != EntryKind::Data {
            crc = crc32c(&node.stored);
        }
        let mut header = FrameHeader {
            kind,
            payload_len: node.stored.len() as u32,
            payload_crc: crc,
            term,
            index,
            base_offset,
            record_count: (node.next_offset - base_offset) as u32,
            append_time_ms: node.time_ms,
            chain: 0,
        };
        header.chain = header.chain_after(tip.chain);
        node.chain = header.chain;
        (header, node)
    }

    /// Appends an entry from another replica.
    pub(crate) fn adopt_node(&mut self, node: &Node) {
        let id = self.nodes.len();
        let parent = self.path[self.path.len() - 1];
        self.by_chain.insert((node.index, node.chain), id);
        apply(&mut self.producers, node);
        self.nodes.push(Node {
            parent,
            ..node.clone()
        });
        self.path.push(id);
        self.committed = node.index;
    }

    /// Replaces the uncommitted entries after `fork` with a snapshot's entries.
    pub(crate) fn adopt(&mut self, fork: u64, nodes: Vec<Node>) {
        self.truncate(fork);
        for node in &nodes {
            self.adopt_node(node);
        }
        let term = self.tip().term;
        if self.hard().0 < term {
            self.hard_versions.push((term, 0));
        }
        self.damaged = false;
        self.broken = false;
    }

    /// Records a truncation of the log.
    pub(crate) fn truncate(&mut self, index: u64) {
        self.path.truncate(index as usize + 1);
        self.acked = self.acked.min(index);
        self.before_last_commit = self.before_last_commit.min(index);
        for acked in self.before_commits.values_mut() {
            *acked = index.min(*acked);
        }
        self.recount();
    }

    /// Commits entries up to `to`. If they include a membership change, the log must write a new
    /// hard state.
    pub(crate) fn commit(&mut self, to: u64) {
        let newly_committed = self.committed as usize + 1..to as usize + 1;
        let is_config = |&id: &NodeId| self.nodes[id].kind == EntryKind::Config;
        if self.path[newly_committed].iter().any(is_config) {
            self.hard_versions.push(self.hard());
        }
        self.committed = to;
    }

    /// Returns the most recently set term and vote.
    pub(crate) fn hard(&self) -> (u64, u64) {
        self.hard_versions[self.hard_versions.len() - 1]
    }

    /// Records a new term and vote, and checks the version that the log returned.
    pub(crate) fn set_hard(&mut self, term: u64, vote: u64, version: u64) -> Check {
        if (term, vote) != self.hard() {
            self.hard_versions.push((term, vote));
        }
        let want = self.hard_versions.len() as u64 - 1;
        ensure!(
            version == want,
            "{}: term {term} vote {vote} is version {version}, must be {want}",
            self.spec.replica
        );
        Ok(())
    }

    /// Records the recovered hard state as version 0.
    fn record_recovered_hard_state(&mut self, log: &RaftLog) {
        let HardState { term, vote, .. } = log.hard_state();
        self.hard_versions = vec![(term, vote)];
        self.hard_acked = 0;
    }

    pub(crate) fn is_acked(&mut self, index: u64) -> Check {
        let last = self.last();
        ensure!(
            index <= last,
            "{}: durable index {index} behind the last entry {last}",
            self.spec.replica
        );
        self.acked = self.acked.max(index);
        self.must_exist = true;
        Ok(())
    }

    /// Records the log's reported durability. Returns the number of newly durable entries.
    pub(crate) fn record_durability(&mut self, log: &RaftLog) -> Check<u64> {
        let reported = log.durability();
        let durable = reported.index;
        ensure!(
            durable >= self.acked,
            "{}: durable went back from {} to {durable}",
            self.spec.replica,
            self.acked
        );
        let more = durable - self.acked;
        if durable > 0 {
            self.is_acked(durable)?;
        }
        let version = reported.hard_version as usize;
        ensure!(
            (self.hard_acked..self.hard_versions.len()).contains(&version),
            "{}: hard state {version} is durable, {} was, {} were set",
            self.spec.replica,
            self.hard_acked,
            self.hard_versions.len()
        );
        self.hard_acked = version;
        ensure!(
            reported.commit <= self.committed && reported.commit <= durable,
            "{}: commit {} is durable, {} is committed, entries are to {durable}",
            self.spec.replica,
            reported.commit,
            self.committed
        );
        self.commit_acked = self.commit_acked.max(reported.commit);
        self.must_exist |= version > 0;
        Ok(more)
    }

    fn recount(&mut self) {
        let mut producers = Producers::new();
        for &id in &self.path[1..] {
            apply(&mut producers, &self.nodes[id]);
        }
        self.producers = producers;
    }

    fn is_ancestor(&self, node: NodeId, mut of: NodeId) -> bool {
        while self.nodes[of].index > self.nodes[node].index {
            of = self.nodes[of].parent;
        }
        of == node
    }

    /// Checks a recovered log against all guarantees (INV-1, 2, 4, 5), then updates the model to
    /// match its entries.
    pub(crate) fn recovered(&mut self, log: &Arc<RaftLog>, guarantee: Guarantee) -> Check {
        let id = self.spec.replica;
        let (last, chain, term) = (log.last_index(), log.last_chain(), log.last_term());
        let Some(&node) = self.by_chain.get(&(last, chain)) else {
            return Err(format!(
                "{id}: recovered last entry {last} has a chain that nobody wrote (INV-4)"
            ));
        };
        ensure!(
            log.broken().is_some() || !self.broken,
            "{id}: broken, and at the next start not any more (INV-6)"
        );
        self.broken = log.broken().is_some();
        let acked = match guarantee {
            Guarantee::All if log.broken().is_none() => self.acked,
            Guarantee::BeforeLastGroupCommit if log.broken().is_none() => self.before_last_commit,
            _ => 0,
        };
        let acked = self.path[acked as usize];
        ensure!(
            self.is_ancestor(acked, node),
            "{id}: acknowledged up to {}, recovered up to {last} of {} history (INV-1)",
            self.acked,
            if last < self.acked {
                "a shorter"
            } else {
                "another"
            }
        );
        ensure!(
            self.nodes[node].term == term,
            "{id}: last term {term}, was {}",
            self.nodes[node].term
        );
        let mut path = vec![node];
        while self.nodes[path[path.len() - 1]].index > 0 {
            path.push(self.nodes[path[path.len() - 1]].parent);
        }
        path.reverse();
        self.path = path;
        self.recount();
        if guarantee == Guarantee::All {
            self.check_hard(log)?;
        }
        self.record_recovered_hard_state(log);
        let commit = log.hard_state().commit;
        ensure!(
            commit <= last && log.commit_index() == commit,
            "{id}: commit {commit} (applied {}), last {last}",
            log.commit_index()
        );
        ensure!(
            commit <= self.committed,
            "{id}: recovered commit {commit}, only {} was committed",
            self.committed
        );
        ensure!(
            commit >= self.commit_acked || guarantee != Guarantee::All || self.damaged,
            "{id}: recovered commit {commit}, {} was durable",
            self.commit_acked
        );
        self.commit_acked = commit;
        self.committed = commit;
        self.acked = last;
        ensure!(
            log.durable_index() == last,
            "{id}: recovered {last}, durable {}",
            log.durable_index()
        );
        ensure!(
            log.segments().log_start() >= self.log_start_floor
                || guarantee != Guarantee::All
                || self.damaged,
            "{id}: log start went back from {} to {}",
            self.log_start_floor,
            log.segments().log_start()
        );
        self.log_start_floor = log.segments().log_start();
        self.must_exist = true;
        self.check_indexes_and_offsets(log)?;
        self.check_terms(log)?;
        self.check_membership(log)
    }

    fn check_hard(&self, log: &RaftLog) -> Check {
        let id = self.spec.replica;
        let acked = self.hard_versions[self.hard_acked];
        let since = &self.hard_versions[self.hard_acked..];
        let HardState { term, vote, .. } = log.hard_state();
        let raised = (term, vote) == (self.tip().term, 0);
        ensure!(
            since.contains(&(term, vote)) || raised,
            "{id}: recovered term {term} vote {vote}, acknowledged and set since {since:?} (INV-5)",
        );
        ensure!(
            term > acked.0 || (term == acked.0 && (acked.1 == 0 || vote == acked.1)),
            "{id}: term and vote went back from {acked:?} to {:?} (INV-5)",
            (term, vote)
        );
        ensure!(
            term >= self.tip().term,
            "{id}: term {term} below the last entry's {}",
            self.tip().term
        );
        Ok(())
    }

    /// Checks the log's reported indexes and offsets.
    pub(crate) fn check_indexes_and_offsets(&self, log: &RaftLog) -> Check {
        let id = self.spec.replica;
        let reported = (
            log.last_index(),
            log.last_chain(),
            log.segments().end_offset(),
            log.commit_index(),
            log.records().high_watermark(),
            log.segments().log_start(),
        );
        let tip = self.tip();
        let want = (
            tip.index,
            tip.chain,
            tip.next_offset,
            self.committed,
            self.high_watermark(),
            if self.damaged {
                // The entry that advanced the log start offset may be unreadable.
                log.segments().log_start()
            } else {
                self.log_start()
            },
        );
        ensure!(
            reported == want,
            "{id}: (last, chain, end, commit, high watermark, log start) are {reported:?}, must be {want:?}"
        );
        Ok(())
    }

    /// Checks that the log returns a term for every existing entry and for no other index.
    pub(crate) fn check_terms(&self, log: &RaftLog) -> Check {
        let id = self.spec.replica;
        let (first, stored, last) = (
            log.first_index(),
            log.first_stored_index(),
            log.last_index(),
        );
        // Damage may destroy terms, which the log must report.
        let unverified = self.damaged && log.unverified().is_some();
        ensure!(
            first == stored || unverified && first > stored,
            "{id}: terms are known from {first} on, entries are there from {stored} on"
        );
        for index in 0..=last + 1 {
            let known = (first - 1..=last).contains(&index);
            let want = known.then(|| self.at(index).term);
            let reported = log.term_at(index);
            ensure!(
                reported == want,
                "{id}: term of entry {index} is {reported:?}, must be {want:?}; first {first}, last {last}"
            );
        }
        Ok(())
    }

    /// Checks that the log's memberships match the latest config entries.
    pub(crate) fn check_membership(&self, log: &RaftLog) -> Check {
        if self.damaged && log.unverified().is_some() {
            return Ok(());
        }
        for (what, reported, upto) in [
            ("committed", log.membership(), self.committed),
            ("last", log.last_membership(), self.last()),
        ] {
            let path = self.path[..=upto as usize].iter();
            let mut nodes = path.rev().map(|&id| &self.nodes[id]);
            let config = nodes.find(|n| n.kind == EntryKind::Config);
            let want = config.map_or((0, Bytes::new()), |n| (n.index, n.stored.clone()));
            ensure!(
                reported == want,
                "{}: {what} membership is of entry {}, must be of {}, {upto} entries",
                self.spec.replica,
                reported.0,
                want.0
            );
        }
        Ok(())
    }

    /// Reads a range of frames in chunks and compares them byte for byte with the frames a leader
    /// would send.
    pub(crate) fn check_frames(
        &self,
        log: &Arc<RaftLog>,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Check {
        let id = self.spec.replica;
        let mut next = from;
        while next <= to {
            let frames = match log.frames(next, to, max_bytes) {
                Ok(FramesOutcome::Frames(frames)) => frames,
                Ok(FramesOutcome::Cold(cold)) => {
                    cold.run().map_err(|e| format!("{id}: verifying: {e}"))?;
                    continue;
                }
                Err(Error::Damaged { .. }) if self.damaged => {
                    next += 1;
                    continue;
                }
                Err(error) => return Err(format!("{id}: frames from {next}: {error}")),
            };
            ensure!(!frames.is_empty(), "{id}: no frames from {next} to {to}");
            let bytes: usize = frames.iter().map(|f| f.1.len()).sum();
            ensure!(
                bytes <= max_bytes || frames.len() == 1,
                "{id}: {} frames of {bytes} bytes, at most {max_bytes} asked",
                frames.len()
            );
            for (header, payload) in frames {
                ensure!(next <= to, "{id}: frame {next} was not asked for");
                let node = self.at(next);
                let reported = (header.index, header.term, header.kind, header.chain);
                let want = (node.index, node.term, node.kind, node.chain);
                ensure!(
                    reported == want && payload == node.stored,
                    "{id}: frame {next} is {reported:?}, must be {want:?}, or its payload differs (INV-4)"
                );
                next += 1;
            }
        }
        for (from, to) in [(log.first_index() - 1, to), (from, log.last_index() + 1)] {
            let outcome = log.frames(from, to, 1);
            ensure!(
                matches!(outcome, Err(Error::IndexOutOfRange { .. })),
                "{id}: frames from {from} to {to}, outside the log, are answered"
            );
        }
        Ok(())
    }

    /// Checks every readable record from an offset, byte for byte (INV-2, 3, 11). If damage was
    /// injected, skips ranges reported as damaged and returns the skipped entries.
    pub(crate) fn check_reads(
        &self,
        log: &Arc<RaftLog>,
        from: i64,
        max_bytes: usize,
    ) -> Check<Vec<u64>> {
        let id = self.spec.replica;
        let high_watermark = self.high_watermark();
        let mut due = self.data_from(from).into_iter().peekable();
        let mut cursor = log.records().cursor(from);
        let mut skipped = Vec::new();
        loop {
            let at = cursor.offset();
            match log.records().read_blocking(&mut cursor, max_bytes) {
                Ok(batches) if batches.is_empty() => {
                    let next = due.peek().map(|n| n.base_offset);
                    ensure!(
                        next.is_none() && (at >= high_watermark || from >= high_watermark),
                        "{id}: nothing at {at}, high watermark {high_watermark}, due {next:?}"
                    );
                    return Ok(skipped);
                }
                Ok(batches) => {
                    for batch in batches {
                        let Some(node) = due.next() else {
                            return Err(format!("{id}: a batch above the high watermark (INV-3)"));
                        };
                        ensure!(
                            batch == node.stored,
                            "{id}: batch at {} differs from what was appended (INV-4)",
                            node.base_offset
                        );
                    }
                }
                Err(Error::Damaged { from, to, what }) if self.damaged => {
                    ensure!(
                        from <= at && at < to,
                        "{id}: at {at} damage is told of {from}..{to}: {what}"
                    );
                    while let Some(node) = due.next_if(|n| n.base_offset < to) {
                        skipped.push(node.index);
                    }
                    let next = due.peek().map_or(high_watermark, |n| n.base_offset);
                    ensure!(
                        to == next || to >= high_watermark,
                        "{id}: damage {from}..{to} ends inside an entry, next {next}"
                    );
                    cursor = log.records().cursor(next);
                }
                Err(error) => return Err(format!("{id}: reading at {at}: {error}")),
            }
        }
    }

    /// Checks the first batch returned at sampled offsets, which exercises the sparse index.
    pub(crate) fn check_seeks(&self, log: &Arc<RaftLog>, every: usize) -> Check {
        if self.damaged {
            return Ok(());
        }
        for node in self
            .data_from(log.segments().log_start())
            .into_iter()
            .step_by(every)
        {
            let mut cursor = log.records().cursor(node.next_offset - 1);
            let found = log.records().read_blocking(&mut cursor, 1);
            ensure!(
                found
                    .as_ref()
                    .is_ok_and(|b| b.first() == Some(&node.stored)),
                "{}: seeking offset {} finds another batch, or none",
                self.spec.replica,
                node.next_offset - 1
            );
        }
        Ok(())
    }

    /// Returns the readable data entries, starting at offset `from`.
    fn data_from(&self, from: i64) -> Vec<&Node> {
        let committed = &self.path[1..=self.committed as usize];
        let nodes = committed.iter().map(|&id| &self.nodes[id]);
        nodes
            .filter(|n| n.kind == EntryKind::Data && n.next_offset > from)
            .collect()
    }

    /// Checks the replay of committed entries by index, as used by replicated state machines.
    pub(crate) fn check_replay(&self, log: &Arc<RaftLog>, from: u64) -> Check {
        let id = self.spec.replica;
        let mut next = from;
        let mut wrong = None;
        let result = log.replay(from, |entry| {
            let node = self.path.get(next as usize).map(|&n| &self.nodes[n]);
            let right = node.is_some_and(|n| {
                (n.index, n.term, n.kind, n.base_offset, n.time_ms)
                    == (
                        entry.index,
                        entry.term,
                        entry.kind,
                        entry.base_offset,
                        entry.append_time_ms,
                    )
                    && n.stored == entry.payload
            });
            if !right && wrong.is_none() {
                wrong = Some(format!(
                    "{id}: replayed entry {} is not entry {next}",
                    entry.index
                ));
            }
            next += 1;
            Ok(())
        });
        match (wrong, result) {
            (Some(wrong), _) => Err(wrong),
            (None, Ok(())) => {
                ensure!(
                    next == self.committed + 1 || from > self.committed,
                    "{id}: replay from {from} ended before {next}, committed {}",
                    self.committed
                );
                Ok(())
            }
            (None, Err(Error::Damaged { .. })) if self.damaged => Ok(()),
            (None, Err(error)) => Err(format!("{id}: replay from {from}: {error}")),
        }
    }

    /// Checks that reads outside the readable range are rejected.
    pub(crate) fn check_bounds(&self, log: &Arc<RaftLog>) -> Check {
        for offset in [log.segments().log_start() - 1, self.high_watermark() + 1] {
            let outcome = log
                .records()
                .read_blocking(&mut log.records().cursor(offset), 1 << 20);
            ensure!(
                matches!(outcome, Err(Error::OffsetOutOfRange { .. })),
                "{}: offset {offset} outside {}..={} is answered with {outcome:?} (INV-3)",
                self.spec.replica,
                log.segments().log_start(),
                self.high_watermark()
            );
        }
        Ok(())
    }

    /// Checks the lookup of the first record at or after a timestamp.
    pub(crate) fn check_time(&self, log: &Arc<RaftLog>, time: i64) -> Check {
        let start = log.segments().log_start();
        let records = self.data_from(start).into_iter().flat_map(|n| {
            let offsets = n.base_offset..;
            offsets.zip(n.timestamps.iter().copied())
        });
        let want = records
            .into_iter()
            .find(|&(offset, at)| offset >= start && at >= time);
        match log.records().offset_for_time(time) {
            Ok(found) => ensure!(
                found == want || self.damaged,
                "{}: first offset at time {time} is {found:?}, must be {want:?}",
                self.spec.replica
            ),
            Err(Error::Damaged { .. }) if self.damaged => {}
            Err(error) => return Err(format!("{}: time {time}: {error}", self.spec.replica)),
        }
        Ok(())
    }

    /// Checks that each producer's state matches its batches in the log (INV-8).
    pub(crate) fn check_producers(&self, log: &RaftLog, template: &BatchHeader) -> Check {
        for (&producer, (epoch, marks, before)) in &self.producers {
            for mark in marks {
                let header = probe(template, producer, *epoch, mark.first, mark.last);
                let result = log.check_producer(&header);
                let right = matches!(result, SequenceCheck::Duplicate { index, base_offset, .. }
                    if (index, base_offset) == (mark.index, mark.base_offset));
                ensure!(
                    right,
                    "{}: producer {producer} repeats {mark:?} and is answered {result:?} (INV-8)",
                    self.spec.replica
                );
            }
            let newest = marks.back().map_or(-1, |m| m.last);
            let mut expect = vec![
                (newest + 1, SequenceCheck::Accept),
                (
                    newest + 3,
                    SequenceCheck::OutOfOrder {
                        expected: newest + 1,
                    },
                ),
            ];
            if *before > 0 {
                expect.push((0, SequenceCheck::TooOld));
            }
            for (first, want) in expect {
                let result = log.check_producer(&probe(template, producer, *epoch, first, first));
                ensure!(
                    result == want,
                    "{}: producer {producer} sends {first} behind {newest}: {result:?}, must be {want:?} (INV-8)",
                    self.spec.replica
                );
            }
        }
        let unknown = log.check_producer(&probe(template, 1 << 40, 0, 7, 7));
        ensure!(
            unknown == SequenceCheck::Unknown,
            "an unknown producer is answered {unknown:?}"
        );
        Ok(())
    }
}

/// An entry's payload.
pub(crate) enum Payload<'a> {
    Batch(&'a Batch, Vec<i64>),
    Plain(Bytes),
    LogStart(i64),
}

fn apply(producers: &mut Producers, node: &Node) {
    let Some((stamp, count)) = node.producer else {
        return;
    };
    let state = producers
        .entry(stamp.id)
        .or_insert_with(|| (stamp.epoch, VecDeque::new(), 0));
    if state.0 != stamp.epoch {
        *state = (stamp.epoch, VecDeque::new(), 0);
    }
    if matches!(node.transaction_role, Some(TransactionRole::End { .. })) {
        return;
    }
    state.1.push_back(BatchMetadata {
        first: stamp.base_sequence,
        last: stamp.base_sequence + count - 1,
        base_offset: node.base_offset,
        index: node.index,
    });
    if state.1.len() > BATCHES_TRACKED {
        state.1.pop_front();
        state.2 += 1;
    }
}

/// Builds the header that the producer would send on a retry.
fn probe(template: &BatchHeader, id: i64, epoch: i16, first: i32, last: i32) -> BatchHeader {
    BatchHeader {
        producer_id: id,
        producer_epoch: epoch,
        base_sequence: first,
        record_count: last - first + 1,
        last_offset_delta: last - first,
        ..*template
    }
}

/// Computes CRC-32C bit by bit. This is independent of the implementation under test, and fast
/// enough for small payloads.
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = !0u32;
    for &byte in bytes {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0x82F6_3B78 & 0u32.wrapping_sub(crc & 1));
        }
    }
    !crc
}
