//! Writes a compacted segment. An unfinished segment is in no checkpoint table and is deleted on
//! drop or during recovery.
//!
//! The header and footer are written after the frames are synced. A segment that has both is
//! therefore complete, which recovery relies on if the tables are lost.

use std::path::PathBuf;
use std::sync::Arc;

use timberline_record::BatchHeader;

use crate::budget::REQUEST_BYTES;
use crate::bugs::Bug;
use crate::disk::DiskFile;
use crate::error::{Error, Result, full_or};
use crate::files::segment::Segment;
use crate::format::effects::{Effects, Payload};
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::footer::Footer;
use crate::format::frame::{EntryKind, FrameHeader, PAYLOAD_LEN_MAX};
use crate::format::index::{PayloadSummary, SparseIndex};
use crate::format::kind::SegmentKind;
use crate::format::membership::Membership;
use crate::format::position::LogPosition;
use crate::format::producers::Producers;
use crate::ids::FileId;
use crate::raft::RaftLog;
use crate::raft::compacted::Claim;
use crate::segments::SegmentSpan;
use crate::snapshot::install::{create, remove, write_back};

/// Bytes of free space reserved for producers, capped at the segment size.
const RESERVED_FREE_BYTES: u64 = 32 << 20;

pub(super) struct Output {
    log: Arc<RaftLog>,
    id: FileId,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The log positions at the start of the first replaced segment and the end of the last.
    pub(super) first: LogPosition,
    last: LogPosition,
    /// Total size of the replaced segments.
    pub(super) replaced_bytes: u64,
    /// Producer state and membership as of the last entry read. Used only if both checkpoint tables
    /// are lost.
    state: (Producers, Membership),
    /// The number and chain hash of the last frame written.
    frame: (u64, u64),
    index: SparseIndex,
    written: u64,
    buffer: Vec<u8>,
    is_live: bool,
}

impl Output {
    /// Creates a segment that starts at the same log position as `begins_as`.
    pub(super) fn create(log: &Arc<RaftLog>, begins_as: &Segment) -> Result<Output> {
        let id = log.shared.allocate_file();
        let path = log.shared.segment_path(log.spec(), id);
        let first = LogPosition {
            file: FileId::ELSEWHERE,
            pos: 0,
            ..begins_as.first
        };
        Ok(Output {
            file: create(&log.shared, &path)?,
            log: log.clone(),
            id,
            path,
            first,
            last: first,
            replaced_bytes: 0,
            state: log
                .segments()
                .segment_before(first.index)
                .and_then(|before| footer_state(log, &before))
                .unwrap_or_default(),
            frame: (first.index, first.chain),
            index: SparseIndex::new(),
            written: FIRST_FRAME,
            buffer: Vec::new(),
            is_live: false,
        })
    }

    /// The position after the last frame.
    pub(super) fn end(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Appends the retained part of the batch from frame `original`. Returns the bytes added.
    pub(super) fn push(&mut self, original: &FrameHeader, batch: &[u8]) -> Result<u64> {
        // Recompression can make a batch larger than its producer's.
        if batch.len() > PAYLOAD_LEN_MAX {
            return Err(Error::TooLarge {
                bytes: batch.len() as u64,
                limit: PAYLOAD_LEN_MAX as u64,
            });
        }
        let inner =
            BatchHeader::decode(batch).map_err(|error| Error::Refused(error.to_string()))?;
        let (pos, (number, chain)) = (self.end(), self.frame);
        let mut header = FrameHeader {
            kind: EntryKind::Compacted,
            payload_len: batch.len() as u32,
            payload_crc: inner.crc,
            index: number + 1,
            ..*original
        };
        header.chain = header.chain_after(chain);
        self.frame = (header.index, header.chain);
        let noted = PayloadSummary::of(&header, pos, Payload::whole(batch));
        self.index
            .push(header.index, header.base_offset, pos, chain, noted);
        self.buffer.extend_from_slice(&header.encode());
        self.buffer.extend_from_slice(batch);
        self.buffer.resize(self.buffer.len().next_multiple_of(8), 0);
        if self.buffer.len() as u64 >= REQUEST_BYTES {
            let from = self.written;
            self.flush()?;
            if write_back(&self.log.shared, &*self.file, from..self.written)? {
                self.sync()?;
            }
        }
        Ok(header.frame_len())
    }

    /// Records that all retained batches of `file` have been written.
    pub(super) fn replaces(&mut self, file: &SegmentSpan) {
        self.last = file.last;
        self.replaced_bytes += file.segment.end();
        if let Some(state) = footer_state(&self.log, &file.segment) {
            self.state = state;
        }
    }

    /// Tracks an input entry's effect on producers and membership. A footer written after a restart
    /// contains neither.
    pub(super) fn track_entry(&mut self, header: &FrameHeader, payload: &[u8]) {
        let effects = Effects::of(header, Payload::whole(payload));
        if let Some(write) = &effects.producer {
            self.state.0.apply(write);
        }
        if let Some(payload) = effects.config {
            self.state.1 = Membership {
                index: header.index,
                payload,
            };
        }
    }

    fn flush(&mut self) -> Result<()> {
        let shared = &self.log.shared;
        let mut kept = self.log.config().segment_bytes.min(RESERVED_FREE_BYTES);
        // The margin exists for work that frees space.
        if let margin @ 1.. = shared.space.get().margin_bytes {
            kept = kept.min(margin / 16);
        }
        let wanted = self.buffer.len() as u64 + kept;
        if shared
            .disk
            .free_bytes(&shared.logs_dir())
            .is_ok_and(|free| free < wanted)
        {
            return Err(Error::StorageFull { wanted });
        }
        self.write(self.written, &self.buffer)?;
        self.written = self.end();
        self.buffer.clear();
        Ok(())
    }

    fn write(&self, pos: u64, bytes: &[u8]) -> Result<()> {
        self.log.shared.check_poison()?;
        let io = Error::io(format!("writing {}", self.path.display()));
        self.file
            .write_at(pos, &[bytes])
            .map_err(|error| full_or(error, bytes.len() as u64, io))
    }

    fn sync(&self) -> Result<()> {
        if self.log.shared.has_bug(Bug::ExchangeUnsynced) {
            return Ok(());
        }
        let io = Error::io(format!("syncing {}", self.path.display()));
        self.log.shared.fatal(self.file.sync().map_err(io))
    }

    /// Makes the segment durable and swaps it in for its inputs.
    pub(super) fn finish(mut self, claim: &Claim) -> Result<()> {
        self.flush()?;
        self.sync()?;
        let (end, (producers, membership)) = (self.end(), std::mem::take(&mut self.state));
        let footer = Footer {
            first: self.first,
            last: LogPosition {
                file: self.id,
                pos: end,
                ..self.last
            },
            producers,
            index: std::mem::take(&mut self.index),
            membership,
            kind: SegmentKind::Compacted {
                chain: self.frame.1,
            },
        };
        let header = FileHeader {
            id: self.id,
            spec: *self.log.spec(),
            continues_from: self.first,
        };
        self.write(end, &footer.encode())?;
        self.write(0, &header.encode())?;
        self.sync()?;
        let shared = &self.log.shared;
        if let Some(dir) = self.path.parent() {
            shared.fatal(shared.dirs.sync(shared, dir))?;
        }
        let segment = Segment::existing(self.id, self.first, self.path.clone(), end, true, end)
            .with_kind(footer.kind);
        segment.set_verified(FIRST_FRAME, end);
        segment.age.set_max_timestamp(footer.index.max_timestamp);
        self.is_live = claim.swap_segments(segment, self.last.index)?;
        Ok(())
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.is_live {
            remove(&self.log.shared, &self.path);
        }
    }
}

/// Returns the producers and membership at the end of a segment, if its footer contains them.
fn footer_state(log: &RaftLog, file: &Arc<Segment>) -> Option<(Producers, Membership)> {
    let footer = file
        .read_footer(&*file.read_handle(&log.shared).ok()?.file)
        .ok()??;
    (footer.membership.index > 0).then_some((footer.producers, footer.membership))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::FaultDisk;
    use crate::{LogConfig, ReplicaId, ReplicaSpec, Store, StoreOptions};

    #[test]
    fn a_batch_that_readers_would_reject_is_not_written() {
        let options = StoreOptions {
            journal_bytes: 1 << 20,
            direct_sync_bytes: 64 << 10,
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(FaultDisk::new(1)), Path::new("/data"), options)
            .unwrap()
            .store;
        let spec = ReplicaSpec {
            replica: ReplicaId(1),
            topic: uuid::Uuid::from_u128(7),
            partition: 0,
        };
        let log = store.create_replica(spec, LogConfig::default()).unwrap();
        let input = Segment::existing(
            FileId::ELSEWHERE,
            LogPosition::default(),
            PathBuf::new(),
            FIRST_FRAME,
            true,
            FIRST_FRAME,
        );
        let original = FrameHeader {
            kind: EntryKind::Compacted,
            payload_len: 0,
            payload_crc: 0,
            term: 1,
            index: 1,
            base_offset: 0,
            record_count: 1,
            append_time_ms: 0,
            chain: 0,
        };
        let result = Output::create(&log, &input)
            .unwrap()
            .push(&original, &vec![0; PAYLOAD_LEN_MAX + 1]);
        std::assert_matches!(result, Err(Error::TooLarge { .. }));
    }
}
