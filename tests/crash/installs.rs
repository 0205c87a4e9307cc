//! Simulates incoming snapshots from a fault-free replica that is ahead of the receiver.
//!
//! The sender is created for each snapshot, with the committed entries and some more. Chunks arrive
//! in any order, interleaved with other operations. The receiver commits nothing during the
//! transfer, and its appends form a tail that the snapshot lacks.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::BatchHeader;
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    EntryKind, Error, FrameHeader, HardState, Install, RaftLog, Snapshot, Store, StoreOptions,
};
use uuid::Uuid;

use crate::oracle::{Check, Node, Payload, Replica, ensure};
use crate::sim::{DIR, Sim};
use crate::workload::batch;

/// Maximum number of concurrent incoming snapshots.
const INCOMING_MAX: usize = 2;

/// An incoming snapshot.
pub(crate) struct Incoming {
    snapshot: Snapshot,
    install: Install,
    /// The receiver's commit index when the transfer began.
    fork: u64,
    /// The sender's entries after `fork`.
    nodes: Vec<Node>,
    _sender: Store,
}

impl Sim {
    /// Starts a snapshot transfer.
    pub(crate) fn begin_install(&mut self, id: u64) -> Check {
        if self.installs.len() >= INCOMING_MAX || self.installs.contains_key(&id) {
            return Ok(());
        }
        let fork = self.replicas[&id].committed;
        let (sender, log, nodes) = self.sender(id)?;
        let Some(last) = nodes.last() else {
            return Ok(());
        };
        let index = last.index;
        let boundary = log.boundary().map(|b| b.index);
        ensure!(
            boundary == Some(index),
            "r{id}: all is committed up to {index}, the boundary is {boundary:?}"
        );
        let snapshot = Snapshot::take(&log, index)
            .map_err(|e| format!("a snapshot: {e}"))?
            .ok_or_else(|| format!("r{id}: no snapshot up to {index}"))?;
        self.note(format!(
            "r{id} begin install of {:?}",
            snapshot.manifest().segments
        ));
        let install = match Install::begin(&self.log(id), snapshot.manifest().clone()) {
            Ok(install) => install,
            Err(error) => return self.check_error("beginning an install", error),
        };
        let incoming = Incoming {
            snapshot,
            install,
            fork,
            nodes,
            _sender: sender,
        };
        self.installs.insert(id, incoming);
        self.stats.installs_begun += 1;
        Ok(())
    }

    /// Creates a sending store with this replica's committed entries and additional entries.
    fn sender(&mut self, id: u64) -> Check<(Store, Arc<RaftLog>, Vec<Node>)> {
        let fault = |context: &str, error: Error| format!("the sender, {context}: {error}");
        let options = StoreOptions {
            directory_id: Some(Uuid::from_u128(2)),
            journal_bytes: 8 << 20,
            direct_sync_bytes: 64 << 10,
            ..StoreOptions::default()
        };
        let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new(2));
        let store = Store::open(disk, Path::new(DIR), options)
            .map_err(|e| fault("opening", e))?
            .store;
        let mut config = self.log_config();
        config.segment_bytes = config.segment_bytes.max(16 << 10);
        let receiver = &self.replicas[&id];
        let mut future = Replica::new(receiver.spec);
        let log = store
            .create_replica(receiver.spec, config)
            .map_err(|e| fault("creating", e))?;
        for index in 1..=receiver.committed {
            let node = receiver.at(index);
            log.append_frame(&header_of(node), node.stored.clone())
                .map_err(|e| fault("appending", e))?;
            future.adopt_node(node);
            if index % 64 == 0 {
                run_pending_work(&store)?;
            }
        }
        let mut nodes = Vec::new();
        let mut term = receiver.at(receiver.committed).term.max(1);
        let config_at = self.rng.below(3);
        for n in 0..self.rng.within(3, 20) {
            term += u64::from(self.rng.chance(10));
            self.now_ms += self.rng.below(20) as i64;
            let (now, sizes) = (self.now_ms, self.profile.sizes);
            let (kind, payload);
            let made;
            if n == config_at || self.rng.chance(5) {
                kind = EntryKind::Config;
                payload = Payload::Plain(Bytes::from(self.rng.bytes(40)));
            } else if self.rng.chance(10) {
                kind = EntryKind::LogStart;
                let (start, end) = (future.log_start(), future.tip().next_offset);
                let target = start + self.rng.below((end - start + 1) as u64) as i64;
                payload = Payload::LogStart(target);
            } else {
                kind = EntryKind::Data;
                made = batch(&mut self.rng, &sizes, now, None);
                payload = Payload::Batch(&made.0, made.1.clone());
            }
            let (header, node) = future.next(term, kind, &payload, now);
            log.append_frame(&header, node.stored.clone())
                .map_err(|e| fault("appending", e))?;
            future.adopt_node(&node);
            nodes.push(node);
        }
        log.set_hard_state(HardState {
            term,
            vote: 0,
            commit: 0,
        });
        run_pending_work(&store)?;
        log.commit_to(log.last_index());
        log.close_active(log.last_index())
            .map_err(|e| fault("closing", e))?;
        run_pending_work(&store)?;
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).map_err(|e| fault("sealing", e))?;
        }
        for _ in 0..self.rng.below(3) {
            // Delete the segments below the log start.
            store
                .checkpoint_now(false)
                .map_err(|e| fault("a checkpoint", e))?;
        }
        Ok((store, log, nodes))
    }

    /// Transfers a chunk, or installs a complete snapshot.
    pub(crate) fn step_install(&mut self) -> Check {
        let at = self.rng.below(self.installs.len() as u64) as usize;
        let Some(id) = self.installs.keys().nth(at).copied() else {
            return Ok(());
        };
        if self.replicas.get(&id).is_none_or(|r| r.removed) || self.rng.chance(1) {
            self.note(format!("r{id} install dropped"));
            self.installs.remove(&id);
            return Ok(());
        }
        let Some(incoming) = self.installs.get_mut(&id) else {
            return Ok(());
        };
        if self.rng.chance(5) {
            let again = incoming.snapshot.manifest().clone();
            if let Err(error) = incoming.install.resume(again) {
                return self.check_error("resuming an install", error);
            }
            return Ok(());
        }
        let missing = incoming.install.missing();
        let Some(pick) = missing.get(self.rng.below(missing.len() as u64) as usize) else {
            return self.make_live(id);
        };
        let Some(range) = pick
            .ranges
            .get(self.rng.below(pick.ranges.len() as u64) as usize)
        else {
            // The segment is complete, but there was no space for its footer.
            return match incoming.install.finish() {
                Ok(()) => Ok(()),
                Err(Error::Refused(_)) if missing.len() > 1 => Ok(()),
                Err(error) => self.check_error("finishing an install", error),
            };
        };
        let middle = range.start + self.rng.below(range.end - range.start);
        let from = self.rng.pick(&[range.start, range.start, middle]);
        let len = self.rng.pick(&[700, 9_000, 1 << 20]).min(range.end - from);
        self.transfer_chunk(id, pick.segment, from, len as usize)
    }

    fn transfer_chunk(&mut self, id: u64, segment: usize, from: u64, len: usize) -> Check {
        let Some(incoming) = self.installs.get_mut(&id) else {
            return Ok(());
        };
        let bytes = incoming
            .snapshot
            .read(segment, from, len)
            .map_err(|e| format!("reading a snapshot: {e}"))?;
        match incoming.install.write(segment, from, &bytes) {
            Ok(()) => Ok(()),
            Err(error) => self.check_error("staging", error),
        }
    }

    /// Installs a fully received snapshot.
    fn make_live(&mut self, id: u64) -> Check {
        let Some(incoming) = self.installs.get_mut(&id) else {
            return Ok(());
        };
        if let Err(error) = incoming.install.finish() {
            return self.check_error("finishing an install", error);
        }
        if self.rng.chance(50) {
            return Ok(());
        }
        let Some(incoming) = self.installs.remove(&id) else {
            return Ok(());
        };
        let (fork, nodes) = (incoming.fork, incoming.nodes);
        let log = self.log(id);
        if let Err(error) = Install::apply(&log, incoming.install) {
            return self.check_error("installing", error);
        }
        self.replica(id).adopt(fork, nodes);
        self.note(format!("r{id} installed up to {}", log.last_index()));
        self.stats.installs += 1;
        let replica = &self.replicas[&id];
        replica.check_indexes_and_offsets(&log)?;
        replica.check_terms(&log)?;
        replica.check_membership(&log)
    }

    /// Transfers and installs one snapshot without interleaving other steps.
    pub(crate) fn install_whole(&mut self, id: u64) -> Check {
        let before = self.stats.installs;
        self.begin_install(id)?;
        while self.installs.contains_key(&id)
            && !self.disk.crashed()
            && self.stats.installs == before
        {
            if self.store().poisoned().is_some() {
                return Ok(());
            }
            self.step_install()?;
        }
        Ok(())
    }

    /// Abandons all incoming snapshots.
    pub(crate) fn drop_installs(&mut self) {
        self.installs.clear();
    }
}

fn run_pending_work(store: &Store) -> Check {
    let fault = |error: Error| format!("the sender: {error}");
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() && !work.ring_full {
            return Ok(());
        }
        if work.is_empty() {
            store.checkpoint_now(false).map_err(fault)?;
        }
        for direct in work.direct {
            store.run_direct(&direct).map_err(fault)?;
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit).map_err(fault)?;
            store.finish_group_commit(group_commit);
        }
    }
}

/// Builds the frame header of an oracle entry.
fn header_of(node: &Node) -> FrameHeader {
    let payload_crc = match node.kind {
        EntryKind::Data => BatchHeader::decode(&node.stored).map_or(0, |b| b.crc),
        _ => crate::oracle::crc32c(&node.stored),
    };
    FrameHeader {
        kind: node.kind,
        payload_len: node.stored.len() as u32,
        payload_crc,
        term: node.term,
        index: node.index,
        base_offset: node.base_offset,
        record_count: (node.next_offset - node.base_offset) as u32,
        append_time_ms: node.time_ms,
        chain: node.chain,
    }
}
