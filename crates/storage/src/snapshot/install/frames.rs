//! Verifies the frames of a segment while it is received.

use crate::disk::DiskFile;
use crate::error::{Error, Result};
use crate::format::effects::{Effects, Payload, validate_frame};
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{EntryKind, FrameHeader};
use crate::format::index::{PayloadSummary, SparseIndex};
use crate::format::manifest::{EntryPosition, SegmentManifest};
use crate::format::membership::Membership;
use crate::format::scan::FrameScan;

/// Verifies all frames of a received segment.
pub(super) struct FrameVerifier<'a> {
    pub(super) manifest: &'a SegmentManifest,
    pub(super) committed: (u64, u64),
    position: EntryPosition,
    pos: u64,
    pub(super) index: SparseIndex,
    pub(super) terms: Vec<(u64, u64)>,
    pub(super) config: Option<Membership>,
}

impl<'a> FrameVerifier<'a> {
    pub(super) fn new(manifest: &'a SegmentManifest, committed: (u64, u64)) -> Self {
        FrameVerifier {
            manifest,
            committed,
            position: manifest.first,
            pos: FIRST_FRAME,
            index: SparseIndex::new(),
            terms: Vec::new(),
            config: None,
        }
    }

    pub(super) fn run(&mut self, file: &dyn DiskFile, name: &str) -> Result<()> {
        let end = self.manifest.frames_end;
        let mut scan = FrameScan::new(file, name.to_owned(), end, false);
        while self.pos < end {
            let invalid = |fault| Error::InvalidFrame {
                index: self.position.index + 1,
                fault,
            };
            let (header, payload) = scan.frame(self.pos)?.map_err(invalid)?;
            validate_frame(&header, payload).map_err(invalid)?;
            self.follow(&header)?;
            self.accept(&header, payload);
        }
        let (position, last) = (self.position, self.manifest.last);
        let ends_right = match self.manifest.kind.chain() {
            Some(chain) => {
                position.chain == chain
                    && position.index <= last.index
                    && position.next_offset <= last.next_offset
            }
            None => position == last,
        };
        ends_right.ok_or_else(|| {
            Error::corrupt(name, "the end of the segment does not match the manifest")
        })
    }

    fn follow(&self, header: &FrameHeader) -> Result<()> {
        let before = &self.position;
        let follows = header
            .check_follows(before.index, before.next_offset, before.chain)
            .is_ok();
        let (index, chain) = self.committed;
        let is_compacted = header.kind == EntryKind::Compacted;
        let agrees = is_compacted || header.index != index || header.chain == chain;
        if follows
            && agrees
            && self.manifest.kind.admits(header.kind)
            && header.append_time_ms >= before.time_ms
            && header.term >= before.term
        {
            return Ok(());
        }
        let expected = match agrees {
            true => header.chain_after(before.chain),
            false => chain,
        };
        Err(Error::Diverged {
            index: header.index,
            expected,
            found: header.chain,
        })
    }

    fn accept(&mut self, header: &FrameHeader, payload: &[u8]) {
        self.index.push(
            header.index,
            header.base_offset,
            self.pos,
            self.position.chain,
            PayloadSummary::of(header, self.pos, Payload::whole(payload)),
        );
        if header.term != self.position.term || self.terms.is_empty() {
            self.terms.push((header.index, header.term));
        }
        if header.kind == EntryKind::Config {
            let payload = Effects::of(header, Payload::whole(payload))
                .config
                .unwrap_or_default();
            let index = header.index;
            self.config = Some(Membership { index, payload });
        }
        self.position = EntryPosition {
            index: header.index,
            term: header.term,
            chain: header.chain,
            next_offset: header.next_offset(),
            time_ms: header.append_time_ms,
        };
        self.pos += header.frame_len();
    }
}
