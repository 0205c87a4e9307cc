//! What a data directory on a simulated disk would hold after a power loss. Simulations compare this with
//! what its broker promises.
//!
//! Only the device is read, and nothing that the running store believes. [`DurableDirectory::recover`] runs the
//! real recovery on a copy, which is exact but slow. [`DurableDirectory::follow`] adds what the journal has gained
//! since. It is fast, but knows nothing of snapshots and repairs, so it may find less than a recovery would.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::FaultDisk;
use crate::error::Result;
use crate::files::segment_path;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::format::journal::encoding::{self, BLOCK, COMMIT_HEADER_LEN, Record};
use crate::format::position::HardState;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};
use crate::options::StoreOptions;
use crate::raft::RaftLog;
use crate::store::Store;
use crate::store::recovery::format::JOURNAL;

/// The durable part of one replica.
#[derive(Clone, Debug, Default)]
pub struct DurableLog {
    /// The term, the vote and the commit index.
    pub hard: HardState,
    /// The end of the entries that are durable without a gap.
    pub last_index: u64,
    /// The terms of the entries by index, from the commit index that recovery found.
    terms: BTreeMap<u64, u64>,
}

impl DurableLog {
    fn recovered(log: &RaftLog) -> DurableLog {
        let with_term = |index| Some((index, log.term_at(index)?));
        DurableLog {
            hard: log.hard_state(),
            last_index: log.last_index(),
            terms: (log.commit_index()..=log.last_index())
                .filter_map(with_term)
                .collect(),
        }
    }

    /// Whether the log reaches `index`, and has no entry of another term there.
    pub fn holds(&self, index: u64, term: Option<u64>) -> bool {
        let conflicts = self
            .terms
            .get(&index)
            .zip(term)
            .is_some_and(|(stored, term)| *stored != term);
        index <= self.last_index && !conflicts
    }

    fn add(&mut self, frame: &FrameHeader) {
        match self.terms.get(&frame.index) {
            // The record of a direct sync may follow the entries that replaced its frames.
            Some(term) if *term >= frame.term => return,
            Some(_) => {
                self.terms.split_off(&frame.index);
                self.last_index = self.last_index.min(frame.index - 1);
            }
            None => {}
        }
        self.terms.insert(frame.index, frame.term);
        while self.terms.contains_key(&(self.last_index + 1)) {
            self.last_index += 1;
        }
    }
}

#[derive(Debug)]
struct DurableSegment {
    spec: ReplicaSpec,
    /// The end of the frames that were found to be durable.
    end: u64,
}

/// The durable part of a data directory.
#[derive(Debug)]
pub struct DurableDirectory {
    dir: PathBuf,
    journal_len: u64,
    /// The absolute position of the next group commit.
    head: u64,
    /// The number of the last group commit.
    seq: u64,
    segments: BTreeMap<FileId, DurableSegment>,
    /// The positions up to which the journal says that segments are synced, until their frames are found.
    syncs: BTreeMap<FileId, u64>,
    logs: BTreeMap<ReplicaId, DurableLog>,
}

impl DurableDirectory {
    /// Recovers a disk that has lost power. Blocking.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn recover(disk: FaultDisk, dir: &Path) -> Result<DurableDirectory> {
        let options = StoreOptions {
            accept_read_errors: true,
            ..StoreOptions::default()
        };
        let opened = Store::open(Arc::new(disk), dir, options)?;
        let (mut segments, mut logs) = (BTreeMap::new(), BTreeMap::new());
        for log in &opened.logs {
            let spec = *log.spec();
            logs.insert(spec.replica, DurableLog::recovered(log));
            for segment in log.segments().read().iter() {
                let end = segment.end();
                segments.insert(segment.id, DurableSegment { spec, end });
            }
        }
        let journal = opened.store.inner.journal.lock();
        Ok(DurableDirectory {
            dir: dir.to_owned(),
            journal_len: journal.ring.len(),
            head: journal.head,
            seq: journal.seq,
            segments,
            syncs: BTreeMap::new(),
            logs,
        })
    }

    /// The replicas by ID.
    pub fn logs(&self) -> &BTreeMap<ReplicaId, DurableLog> {
        &self.logs
    }

    /// Adds what has become durable on `disk`.
    pub fn follow(&mut self, disk: &FaultDisk) {
        while let Some(commit) = self.next_group_commit(disk) {
            self.head += (commit.len() as u64).next_multiple_of(BLOCK);
            self.seq += 1;
            // A recovery reports a malformed record.
            let _ = encoding::for_each_record(&commit, |record| self.apply(record, disk));
        }
        for (file, upto) in std::mem::take(&mut self.syncs) {
            self.read_synced(file, upto, disk);
        }
    }

    fn next_group_commit(&self, disk: &FaultDisk) -> Option<Vec<u8>> {
        let (path, pos) = (self.dir.join(JOURNAL), self.head % self.journal_len);
        let header = encoding::peek(&disk.read_durable(&path, pos, COMMIT_HEADER_LEN as u64))
            .filter(|header| header.seq == self.seq + 1 && header.len <= self.journal_len)?;
        let before_wrap = header.len.min(self.journal_len - pos);
        let mut commit = disk.read_durable(&path, pos, before_wrap);
        commit.extend(disk.read_durable(&path, 0, header.len - before_wrap));
        encoding::is_intact(&commit).then_some(commit)
    }

    fn apply(&mut self, record: Record<'_>, disk: &FaultDisk) {
        match record {
            Record::Frame { file, pos, bytes } => self.add_frames(file, pos, bytes),
            Record::DirectSynced { file, upto } | Record::GroupedSync { file, upto, .. } => {
                self.read_synced(file, upto, disk);
            }
            Record::HardState { replica, state } => {
                self.logs.entry(replica).or_default().hard = state
            }
            Record::NewFile { header } => {
                let (spec, end) = (header.spec, FIRST_FRAME);
                self.segments
                    .entry(header.id)
                    .or_insert(DurableSegment { spec, end });
            }
            Record::Remove { replica } | Record::Rename { old: replica, .. } => {
                self.logs.remove(&replica);
            }
            Record::Create { .. } | Record::Install { .. } => {}
        }
    }

    /// Reads a segment up to `upto`, and notes whatever is not on the device yet.
    fn read_synced(&mut self, file: FileId, upto: u64, disk: &FaultDisk) {
        let Some(&DurableSegment { spec, end }) = self.segments.get(&file) else {
            return;
        };
        let path = segment_path(&self.dir, &spec, file);
        self.add_frames(
            file,
            end,
            &disk.read_durable(&path, end, upto.saturating_sub(end)),
        );
        if self.segments[&file].end < upto {
            self.syncs.insert(file, upto);
        }
    }

    /// Adds the intact frames at the start of `bytes`, which are at `pos` in their segment.
    fn add_frames(&mut self, file: FileId, mut pos: u64, mut bytes: &[u8]) {
        let Some(segment) = self.segments.get_mut(&file) else {
            return;
        };
        while let Ok(frame) = FrameHeader::decode(bytes)
            && let Some((stored, rest)) = bytes.split_at_checked(frame.frame_len() as usize)
            && frame
                .check_payload(&stored[FRAME_HEADER_LEN..][..frame.payload_len as usize])
                .is_ok()
        {
            self.logs
                .entry(segment.spec.replica)
                .or_default()
                .add(&frame);
            if segment.end == pos {
                segment.end += frame.frame_len();
            }
            (pos, bytes) = (pos + frame.frame_len(), rest);
        }
    }
}
