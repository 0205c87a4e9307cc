//! Appends entries: assigns offsets, writes the frame and queues it for the next group commit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use timberline_record::{BATCH_HEADER_LEN, Batch};

use super::tail::{HEAD_MAX, MemoryGuard};
use super::{Entry, LogState, Pending, RaftLog};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::files::bad_sectors::is_blocked;
use crate::files::policy::{CatchUpEvent, Priority};
use crate::files::segment::Segment;
use crate::format::decision::Decision;
use crate::format::effects::{Effects, Payload};
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::frame::{self, EntryKind, FRAME_HEADER_LEN, FrameHeader, PAYLOAD_LEN_MAX};
use crate::format::index::PayloadSummary;
use crate::format::membership::CONFIG_LEN_MAX;
use crate::format::position::LogPosition;
use crate::ids::FileId;

/// Bytes reserved after a segment's frames for the footer and one log start change.
const RESERVED_TAIL_BYTES: u64 = 8 << 10;
/// Maximum number of footer bytes needed per 64 KiB of frames.
const FOOTER_BYTES_PER_INDEX_ENTRY: u64 = 48;

/// The location of an appended entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The entry's log index.
    pub index: u64,
    /// The offset of the entry's first record, or of the next record if the entry has none.
    pub base_offset: i64,
    /// The size of the entry's frame in bytes.
    pub bytes: u64,
}

/// An entry that has no index or offset yet.
pub(crate) struct Draft<'a> {
    kind: EntryKind,
    term: u64,
    now_ms: i64,
    record_count: u32,
    payload_len: usize,
    payload_crc: u32,
    /// The batch of a data entry. Its header is updated once the base offset is known.
    batch: Option<&'a Batch>,
    body: Bytes,
}

impl<'a> Draft<'a> {
    pub(super) fn of(term: u64, batch: &'a Batch, now_ms: i64) -> Draft<'a> {
        let header = batch.header();
        Draft {
            kind: EntryKind::Data,
            term,
            now_ms,
            record_count: header.last_offset_delta as u32 + 1,
            payload_len: batch.bytes().len(),
            payload_crc: header.crc,
            batch: Some(batch),
            body: batch.body(),
        }
    }
}

/// An encoded frame, split into headers and body.
pub(super) struct Parts {
    pub(super) head: [u8; HEAD_MAX],
    pub(super) head_len: usize,
    pub(super) body: Bytes,
}

impl RaftLog {
    /// Reserves space for `bytes` more bytes. Call this before proposing an entry, because a
    /// proposal cannot be withdrawn.
    ///
    /// # Errors
    /// [`Error::StorageFull`], which may be retried; [`Error::Poisoned`].
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<()> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        self.writable_file(
            &mut state,
            frame::frame_len(bytes as usize),
            EntryKind::Data,
        )
        .map(|_| ())
    }

    /// Appends a record batch, setting its base offset and leader epoch without copying its body.
    /// This does not check the producer's sequence; see [`RaftLog::check_producer`].
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::TooLarge`] leave the log unchanged; [`Error::Poisoned`].
    pub fn append_batch(
        self: &Arc<Self>,
        term: u64,
        batch: &Batch,
        now_ms: i64,
    ) -> Result<Appended> {
        self.append_draft(Draft::of(term, batch, now_ms))
    }

    /// Like [`RaftLog::append_batch`] for each batch, with one write to one segment. Appends all or none,
    /// and returns the location of the last.
    ///
    /// # Errors
    /// As [`RaftLog::append_batch`]; [`Error::Refused`] if there is no batch.
    pub fn append_batches(
        self: &Arc<Self>,
        term: u64,
        batches: &[Batch],
        now_ms: i64,
    ) -> Result<Appended> {
        let state = &mut *self.state.lock();
        let (mut tail, mut len) = (state.tail, 0);
        let mut frames = Vec::with_capacity(batches.len());
        for batch in batches {
            self.check_append(state, EntryKind::Data, term, batch.bytes().len())?;
            let (header, parts) = stamp(Draft::of(term, batch, now_ms), &tail);
            (tail, len) = (
                position_after(&header, tail.file, 0),
                len + header.frame_len(),
            );
            frames.push((header, parts));
        }
        let segment = self.writable_file(state, len, EntryKind::Data)?;
        self.space.appended_bytes.fetch_add(len, Ordering::Relaxed);
        self.write(state, &segment, frames)
    }

    /// Appends an entry that consumes no offset.
    ///
    /// # Errors
    /// As [`RaftLog::append_batch`]; [`Error::Refused`] for entry kinds that have a dedicated append
    /// method.
    pub fn append(
        self: &Arc<Self>,
        term: u64,
        kind: EntryKind,
        payload: Bytes,
        now_ms: i64,
    ) -> Result<Appended> {
        if matches!(
            kind,
            EntryKind::Data | EntryKind::LogStart | EntryKind::Decision | EntryKind::Tier
        ) {
            return Err(Error::Refused(
                "data, log start, decision and tier entries require their dedicated append methods"
                    .into(),
            ));
        }
        self.append_plain(term, kind, payload, now_ms)
    }

    /// Appends a log start change from retention or a trim, which takes effect on commit. It uses
    /// reserved space, so that a full disk can be freed.
    ///
    /// # Errors
    /// As [`RaftLog::append_batch`].
    pub fn append_log_start(
        self: &Arc<Self>,
        term: u64,
        start: i64,
        now_ms: i64,
    ) -> Result<Appended> {
        let payload = Bytes::copy_from_slice(&start.to_le_bytes());
        self.append_plain(term, EntryKind::LogStart, payload, now_ms)
    }

    /// Appends a compaction decision from [`crate::plan_compaction`]. Each replica applies the
    /// decision once it is committed.
    ///
    /// # Errors
    /// As [`RaftLog::append_batch`]; [`Error::Refused`] if the decision covers uncommitted records.
    pub fn append_decision(
        self: &Arc<Self>,
        term: u64,
        decision: &Decision,
        now_ms: i64,
    ) -> Result<Appended> {
        let payload = decision.encode();
        if decision.goal.compact_below > self.records().high_watermark()
            || Decision::decode(&payload).is_none()
        {
            return Err(Error::Refused(format!(
                "{decision:?} is not valid for this log"
            )));
        }
        self.append_plain(term, EntryKind::Decision, payload, now_ms)
    }

    pub(super) fn append_plain(
        self: &Arc<Self>,
        term: u64,
        kind: EntryKind,
        payload: Bytes,
        now_ms: i64,
    ) -> Result<Appended> {
        self.append_draft(Draft {
            kind,
            term,
            now_ms,
            record_count: 0,
            payload_len: payload.len(),
            payload_crc: timberline_record::crc32c(&payload),
            batch: None,
            body: payload,
        })
    }

    fn append_draft(self: &Arc<Self>, draft: Draft<'_>) -> Result<Appended> {
        self.append_in(&mut self.state.lock(), draft)
    }

    pub(super) fn append_in(
        self: &Arc<Self>,
        state: &mut LogState,
        draft: Draft<'_>,
    ) -> Result<Appended> {
        self.check_append(state, draft.kind, draft.term, draft.payload_len)?;
        let len = frame::frame_len(draft.payload_len);
        let segment = self.file_for(state, draft.kind, &draft.body, len)?;
        let frame = stamp(draft, &state.tail);
        self.space.appended_bytes.fetch_add(len, Ordering::Relaxed);
        self.write(state, &segment, vec![frame])
    }

    /// Checks that a local or replicated entry can be appended now.
    pub(super) fn check_append(
        &self,
        state: &LogState,
        kind: EntryKind,
        term: u64,
        payload_len: usize,
    ) -> Result<()> {
        let limit = match kind {
            EntryKind::Config => CONFIG_LEN_MAX,
            EntryKind::Compacted => {
                return Err(Error::Refused(
                    "a compacted batch cannot be appended as an entry".into(),
                ));
            }
            _ => PAYLOAD_LEN_MAX,
        };
        if payload_len > limit {
            return Err(Error::TooLarge {
                bytes: payload_len as u64,
                limit: limit as u64,
            });
        }
        self.check_writable(state)?;
        if term < state.tail.term {
            return Err(Error::Refused(format!(
                "term {term} is lower than the last entry's term {}",
                state.tail.term
            )));
        }
        if !state.terms.has_capacity(term, state.committed.index) {
            return Err(Error::Refused("too many terms are uncommitted".into()));
        }
        if kind == EntryKind::Config && !state.memberships.has_capacity() {
            return Err(Error::Refused(
                "too many changes of membership are uncommitted".into(),
            ));
        }
        Ok(())
    }

    /// Writes frames after the last entry and updates the log state. `segment` must have enough
    /// space. Returns the location of the last frame.
    pub(super) fn write(
        self: &Arc<Self>,
        state: &mut LogState,
        segment: &Arc<Segment>,
        frames: Vec<(FrameHeader, Parts)>,
    ) -> Result<Appended> {
        let (mut pos, mut len) = (segment.end(), 0);
        let mut bufs = Vec::with_capacity(3 * frames.len() + 1);
        for (header, parts) in &frames {
            let padding = header.frame_len() as usize - parts.head_len - parts.body.len();
            bufs.extend([
                &parts.head[..parts.head_len],
                &parts.body,
                &[0; 8][..padding],
            ]);
            len += header.frame_len();
        }
        // Nothing has been written yet, so failing to open the segment does not poison the
        // directory.
        let handle = segment.handle(&self.shared)?;
        match segment.append(&self.shared, Arc::clone(&handle), bufs, len) {
            Err(error) if error.is_read_error() && is_blocked(&*handle.file, pos) => {
                // The next append starts a segment.
                state.tail_closed = true;
                return Err(error);
            }
            // A partial write is fatal: it cannot be undone, and its position cannot be reused.
            written => self.shared.fatal(written)?,
        }
        let mut last = None;
        for (header, parts) in frames {
            last = Some(self.track_frame(state, segment, pos, &header, parts));
            pos += header.frame_len();
        }
        self.segments.grow(len);
        self.space.record(CatchUpEvent::Stored);
        self.enqueue(state);
        last.ok_or_else(|| Error::Refused("there is no entry to append".into()))
    }

    /// Updates the log state for a frame that was written at `pos`.
    fn track_frame(
        &self,
        state: &mut LogState,
        segment: &Arc<Segment>,
        pos: u64,
        header: &FrameHeader,
        parts: Parts,
    ) -> Appended {
        let (head, len) = (&parts.head[..parts.head_len], header.frame_len());
        // `head` contains either the batch header or none of the payload.
        let payload = match &head[FRAME_HEADER_LEN..] {
            [] => Payload::whole(&parts.body),
            stamped => Payload {
                front: stamped,
                records: &parts.body,
            },
        };
        segment.index_push(
            header,
            pos,
            state.tail.chain,
            PayloadSummary::of(header, pos, payload),
        );
        let mut effects = Effects::of(header, payload);
        // Whether the frame was replicated from another replica.
        let is_copy = parts.head_len == FRAME_HEADER_LEN;
        if header.kind == EntryKind::Data {
            segment.set_follower(is_copy);
        }
        if is_copy && self.shared.has_bug(Bug::ForgetFollowersProducers) {
            effects.producer = None;
        }
        let position = position_after(header, segment.id, pos + len);
        self.track_entry(state, position, effects, is_copy);
        state.unsynced.pending_bytes += len;
        state.unsynced.pending.push_back(Pending {
            _memory: MemoryGuard::new(&self.shared.held_bytes, len + MemoryGuard::PER_ENTRY),
            segment: segment.clone(),
            index: header.index,
            pos,
            len,
            records: header.record_count.max(1) as usize,
            head: parts.head,
            head_len: parts.head_len,
            body: parts.body,
        });
        Appended {
            index: header.index,
            base_offset: header.base_offset,
            bytes: len,
        }
    }

    fn track_entry(
        &self,
        state: &mut LogState,
        position: LogPosition,
        effects: Effects,
        is_copy: bool,
    ) {
        let producer = effects.producer.as_ref();
        let idle_ms = producer.and_then(|write| state.producers.latest.apply(write));
        let expiry_ms = self.config().producer_expiry_ms;
        // All replicas evict the same producers, so only the leader counts the eviction.
        if idle_ms.is_some_and(|idle| idle.unsigned_abs() <= expiry_ms) && !is_copy {
            let shared = &self.shared;
            shared.producers_dropped.fetch_add(1, Ordering::Relaxed);
            let last = &shared.producer_dropped_ms;
            last.fetch_max(position.time_ms, Ordering::Relaxed);
        }
        state
            .terms
            .push(position.index, position.term, state.committed.index);
        if let Some(config) = effects.config {
            state.memberships.push(position.index, config);
        }
        state.active_since_ms.get_or_insert(position.time_ms);
        state.entries.push_back(Entry {
            position,
            producer: effects.producer,
            log_start: effects.log_start,
            decision: effects.decision,
            tier: effects.tier,
        });
        if effects.log_start.is_some() {
            self.records
                .set_proposed_start(super::proposed_start(&state.entries));
        }
        state.tail = position;
        self.segments.set_end(position.next_offset);
    }

    /// Returns the segment for the next `len` bytes, with the space reserved.
    pub(super) fn writable_file(
        self: &Arc<Self>,
        state: &mut LogState,
        len: u64,
        kind: EntryKind,
    ) -> Result<Arc<Segment>> {
        let priority = Priority::of_log(&self.config()).of_entry(kind);
        let small = matches!(kind, EntryKind::LogStart | EntryKind::Tier);
        let shared = self.shared.clone();
        let found = shared.with_spare(priority, || self.find_file(state, len, small));
        shared
            .failed_writes
            .record(self.spec.replica, found.as_ref().err());
        found
    }

    fn find_file(
        self: &Arc<Self>,
        state: &mut LogState,
        len: u64,
        small: bool,
    ) -> Result<Arc<Segment>> {
        let config = self.config();
        let limit = self.segment_limit().max(FIRST_FRAME + len);
        self.reopen_tail(state);
        let active = self.segments.read().last().cloned();
        if let Some(active) = active.filter(|_| !state.tail_closed) {
            // An entry that frees space uses the active segment's reserved space, even if the
            // segment is full.
            if active.end() + len <= limit || small {
                let spare = if small {
                    0
                } else {
                    RESERVED_TAIL_BYTES
                        + active.end() / crate::format::index::INDEX_INTERVAL_BYTES
                            * FOOTER_BYTES_PER_INDEX_ENTRY
                };
                active.reserve(&self.shared, active.end() + len, spare, limit)?;
                return Ok(active);
            }
            // Reuse a pooled file only if the log filled its previous segment. Otherwise the space
            // would be wasted.
            let may_reuse = config.reuses_files && active.end() > limit / 2;
            return self.start_file_from(state, len, limit, may_reuse);
        }
        self.start_file(state, len, limit)
    }

    /// Rolls the active segment, so that it can be sealed and later deleted.
    pub(super) fn start_next_file(self: &Arc<Self>, state: &mut LogState) -> Result<()> {
        let limit = self.config().segment_bytes;
        self.start_file(state, 0, limit)?;
        self.enqueue(state);
        Ok(())
    }

    pub(super) fn start_file(
        self: &Arc<Self>,
        state: &mut LogState,
        len: u64,
        limit: u64,
    ) -> Result<Arc<Segment>> {
        self.start_file_from(state, len, limit, false)
    }

    fn start_file_from(
        self: &Arc<Self>,
        state: &mut LogState,
        len: u64,
        limit: u64,
        may_reuse: bool,
    ) -> Result<Arc<Segment>> {
        let header = FileHeader {
            id: self.shared.allocate_file(),
            spec: self.spec,
            continues_from: state.tail,
        };
        let segment = Arc::new(Segment::create(&self.shared, &header, limit, may_reuse)?);
        if let Err(error) =
            segment.reserve(&self.shared, FIRST_FRAME + len, RESERVED_TAIL_BYTES, limit)
        {
            let _ = self.shared.disk.remove_file(&segment.path);
            return Err(error);
        }
        {
            let mut files = self.segments.write();
            // Discard an empty segment, which would never become complete.
            let is_empty = |f: &Arc<Segment>| f.id != state.tail.file && f.end() == FIRST_FRAME;
            if files.last().is_some_and(is_empty)
                && let Some(empty) = files.pop()
            {
                state.unsynced.new_files.retain(|f| f.id != empty.id);
                state.dead.push(empty);
            }
            files.push(segment.clone());
        }
        if !self.shared.has_bug(Bug::NoHeaderRecord) {
            state.unsynced.new_files.push(segment.clone());
        }
        state.tail_closed = false;
        state.active_since_ms = None;
        self.segments.grow(FIRST_FRAME);
        // The previous segment may have been closed after its last entry was committed.
        self.seal_due(state);
        Ok(segment)
    }
}

/// The log position after a frame that ends at `pos`.
pub(super) fn position_after(header: &FrameHeader, file: FileId, pos: u64) -> LogPosition {
    LogPosition {
        file,
        pos,
        index: header.index,
        term: header.term,
        chain: header.chain,
        next_offset: header.next_offset(),
        time_ms: header.append_time_ms,
    }
}

/// Builds the header and the encoded frame for the entry that follows `tail`.
fn stamp(draft: Draft<'_>, tail: &LogPosition) -> (FrameHeader, Parts) {
    let mut header = FrameHeader {
        kind: draft.kind,
        payload_len: draft.payload_len as u32,
        payload_crc: draft.payload_crc,
        term: draft.term,
        index: tail.index + 1,
        base_offset: tail.next_offset,
        record_count: draft.record_count,
        append_time_ms: draft.now_ms.max(tail.time_ms),
        chain: 0,
    };
    header.chain = header.chain_after(tail.chain);
    let mut head = [0; HEAD_MAX];
    head[..FRAME_HEADER_LEN].copy_from_slice(&header.encode());
    let mut head_len = FRAME_HEADER_LEN;
    if let Some(batch) = draft.batch {
        let stamped = batch.stamped_header(header.base_offset, frame::leader_epoch(draft.term));
        head[FRAME_HEADER_LEN..].copy_from_slice(&stamped);
        head_len += BATCH_HEADER_LEN;
    }
    let body = draft.body;
    (
        header,
        Parts {
            head,
            head_len,
            body,
        },
    )
}
