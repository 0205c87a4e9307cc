//! The wire form of a snapshot's manifest.

use timberline_proto::internal as pb;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{
    CompactionState, EntryPosition, SegmentKind, SegmentManifest, SnapshotManifest, TierState,
};
use uuid::Uuid;

fn encode_position(position: &EntryPosition) -> pb::EntryPlace {
    pb::EntryPlace {
        index: position.index,
        term: position.term,
        chain: position.chain,
        next_offset: position.next_offset,
        time_ms: position.time_ms,
    }
}

fn decode_position(position: &pb::EntryPlace) -> EntryPosition {
    EntryPosition {
        index: position.index,
        term: position.term,
        chain: position.chain,
        next_offset: position.next_offset,
        time_ms: position.time_ms,
    }
}

pub(super) fn encode_manifest(manifest: &SnapshotManifest) -> pb::SnapshotManifest {
    let segment = |segment: &SegmentManifest| pb::SnapshotSegment {
        first: Some(encode_position(&segment.first)),
        last: Some(encode_position(&segment.last)),
        frames_end: segment.frames_end,
        footer_length: segment.footer_len,
        footer_crc: segment.footer_crc,
        kept: segment.kind.chain(),
    };
    pb::SnapshotManifest {
        topic_id: id_bytes(manifest.topic),
        partition: manifest.partition,
        log_start: manifest.log_start,
        membership_index: manifest.membership_index,
        membership: manifest.membership.clone(),
        compaction: manifest.compaction.encode(),
        tier: manifest.tier.encode(),
        segments: manifest.segments.iter().map(segment).collect(),
    }
}

/// Converts a snapshot manifest from its wire form. The log validates the contents.
pub(super) fn decode_manifest(manifest: &pb::SnapshotManifest) -> Option<SnapshotManifest> {
    let segment = |segment: &pb::SnapshotSegment| {
        Some(SegmentManifest {
            first: decode_position(segment.first.as_ref()?),
            last: decode_position(segment.last.as_ref()?),
            frames_end: segment.frames_end,
            footer_len: segment.footer_length,
            footer_crc: segment.footer_crc,
            kind: SegmentKind::from_chain(segment.kept),
        })
    };
    Some(SnapshotManifest {
        topic: Uuid::from_slice(&manifest.topic_id).ok()?,
        partition: manifest.partition,
        log_start: manifest.log_start,
        membership_index: manifest.membership_index,
        membership: manifest.membership.clone(),
        compaction: CompactionState::decode(&manifest.compaction)?,
        tier: TierState::decode(&manifest.tier)?,
        segments: manifest
            .segments
            .iter()
            .map(segment)
            .collect::<Option<_>>()?,
    })
}
