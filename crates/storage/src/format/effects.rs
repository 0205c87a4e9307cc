//! Derives an entry's effects on the log state. Shared by appends, replication and recovery.

use bytes::Bytes;
use timberline_record::{BATCH_HEADER_LEN, BatchHeader};

use crate::error::FrameFault;
use crate::format::decision::Decision;
use crate::format::frame::{EntryKind, FrameHeader};
use crate::format::index::{Aborted, PayloadSummary};
use crate::format::marker::StoredMarker;
use crate::format::producers::ProducerWrite;
use crate::format::tier::TierPointer;

/// An entry payload. A batch's header and body may be in separate buffers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Payload<'a> {
    /// The whole payload, or only the batch header.
    pub(crate) front: &'a [u8],
    /// The bytes after the batch header.
    pub(crate) records: &'a [u8],
}

impl<'a> Payload<'a> {
    pub(crate) fn whole(bytes: &'a [u8]) -> Payload<'a> {
        Payload {
            front: bytes,
            records: bytes.get(BATCH_HEADER_LEN..).unwrap_or_default(),
        }
    }
}

/// The state changes caused by appending and committing an entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Effects {
    /// The update to the producer state.
    pub(crate) producer: Option<ProducerWrite>,
    /// The log start offset that the entry sets.
    pub(crate) log_start: Option<i64>,
    /// The entry's compaction decision.
    pub(crate) decision: Option<Box<Decision>>,
    /// The entry's tier pointer.
    pub(crate) tier: Option<Box<TierPointer>>,
    /// The new membership. Copied, because it outlives the entry, which may be a slice of a large
    /// buffer.
    pub(crate) config: Option<Bytes>,
}

impl Effects {
    /// Derives the state changes caused by a validated frame.
    pub(crate) fn of(header: &FrameHeader, payload: Payload<'_>) -> Effects {
        let mut effects = Effects::default();
        match header.kind {
            EntryKind::Data => {
                let batch = BatchHeader::decode(payload.front).ok();
                let position = (header.base_offset, header.index, header.append_time_ms);
                effects.producer =
                    batch.and_then(|batch| ProducerWrite::of(&batch, payload.records, position));
            }
            EntryKind::LogStart => {
                let start = payload.front.first_chunk::<8>();
                effects.log_start = start.map(|b| i64::from_le_bytes(*b));
            }
            EntryKind::Config => effects.config = Some(Bytes::copy_from_slice(payload.front)),
            EntryKind::Decision => effects.decision = Decision::decode(payload.front).map(Box::new),
            EntryKind::Tier => effects.tier = TierPointer::decode(payload.front).ok().map(Box::new),
            EntryKind::Noop | EntryKind::Command | EntryKind::Compacted => {}
        }
        effects
    }
}

impl PayloadSummary {
    /// Summarizes a validated frame at `pos` for the index.
    pub(crate) fn of(header: &FrameHeader, pos: u64, payload: Payload<'_>) -> PayloadSummary {
        let batch = match header.kind {
            EntryKind::Data | EntryKind::Compacted => BatchHeader::decode(payload.front).ok(),
            _ => None,
        };
        let Some(batch) = batch else {
            return PayloadSummary::default();
        };
        let ended = StoredMarker::of(&batch, payload.records).filter(|end| !end.marker.commits);
        let aborted = ended.and_then(|end| {
            Some(Aborted {
                producer_id: end.marker.producer_id,
                first: end.first?,
                marker: header.base_offset,
                stable: end.stable,
                pos,
            })
        });
        PayloadSummary {
            // Markers are excluded from timestamp lookups.
            max_timestamp: match batch.is_control() || batch.record_count == 0 {
                true => i64::MIN,
                false => batch.max_timestamp,
            },
            aborted,
        }
    }
}

/// Checks that the frame is well formed and that the payload matches the header.
pub(crate) fn validate_frame(header: &FrameHeader, payload: &[u8]) -> Result<(), FrameFault> {
    header.check_shape()?;
    header.check_payload(payload)?;
    match header.kind {
        EntryKind::Data | EntryKind::Compacted => {
            let batch = BatchHeader::decode(payload).map_err(|_| FrameFault::BatchHeader)?;
            let agrees = i64::from(batch.last_offset_delta) + 1 == i64::from(header.record_count);
            agrees.ok_or(FrameFault::BatchHeader)
        }
        EntryKind::Decision => match Decision::decode(payload) {
            Some(decision) if decision.goal.compact_below <= header.base_offset => Ok(()),
            _ => Err(FrameFault::Shape),
        },
        EntryKind::Tier => match TierPointer::decode(payload) {
            Ok(pointer) if pointer.ends_by(header.base_offset) => Ok(()),
            _ => Err(FrameFault::Shape),
        },
        EntryKind::LogStart if payload.len() != 8 => Err(FrameFault::Shape),
        _ => Ok(()),
    }
}
