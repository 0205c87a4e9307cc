//! Converts between envelopes and wire messages. Decoding trusts nothing (INV-11): counts are
//! bounded first, and headers and payloads must pass their checksums, so a shard appends exactly
//! what the leader sent.

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use prost::Message;
use timberline_consensus::{
    Append, AppendReply, Body, Candidacy, Envelope, Frame, Mismatch, SnapshotMark, VoteReply,
};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, raft_message::Body as Wire};
use timberline_storage::{FRAME_HEADER_LEN, FrameHeader, PossibleLoss};

use super::limits::{
    BATCH_FRAMES, BATCH_LEADERSHIPS, BATCH_MESSAGES, PEER_CONNECTIONS_MAX, SHARDS_MAX,
};

// Field numbers from `peer.proto`, used to count items against the batch limits.
const BATCH_MESSAGE: u64 = 1;
const BATCH_LEADERSHIP: u64 = 2;
const MESSAGE_APPEND: u64 = 9;
const APPEND_FRAME: u64 = 4;
const FRAME_PAYLOAD: u64 = 2;

/// The size and kinds of packed heartbeats; see `PeerBatch.beats`.
const HEARTBEAT_LEN: usize = 1 + 5 * 8;
const HEARTBEAT: u8 = 0;
const HEARTBEAT_REPLY: u8 = 1;
const HEARTBEAT_QUIESCE: u8 = 2;
const HEARTBEAT_QUIESCED: u8 = 3;

pub(super) fn malformed(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::MalformedMessage, message)
}

pub(super) fn damaged() -> ApiError {
    malformed("a message was damaged in transit")
}

/// Converts an envelope to a wire message. Returns `None` for heartbeats, which are packed together
/// separately.
pub(crate) fn message_to_wire(envelope: Envelope) -> Option<pb::RaftMessage> {
    let body = match envelope.body {
        Body::PreVote(candidacy) => Wire::PreVote(candidacy_to_wire(candidacy)),
        Body::PreVoteReply(reply) => Wire::PreVoteReply(vote_to_wire(reply)),
        Body::Vote(candidacy) => Wire::Vote(candidacy_to_wire(candidacy)),
        Body::VoteReply(reply) => Wire::VoteReply(vote_to_wire(reply)),
        Body::Append(append) => Wire::Append(pb::Append {
            prev_index: append.prev_index,
            prev_term: append.prev_term,
            commit: append.commit,
            frames: append
                .frames
                .into_iter()
                .map(|frame| pb::Frame {
                    header: Bytes::copy_from_slice(&frame.header.encode()),
                    payload: frame.payload,
                })
                .collect(),
        }),
        Body::AppendReply(reply) => Wire::AppendReply(pb::AppendReply {
            index: reply.index,
            refused: reply.rejected.map(|mismatch| pb::Mismatch {
                hint: mismatch.hint,
                hint_term: mismatch.hint_term,
            }),
            commit: reply.commit,
            read: reply.read,
        }),
        Body::Heartbeat { .. } | Body::HeartbeatReply { .. } => return None,
        Body::TimeoutNow => Wire::TimeoutNow(pb::TimeoutNow {}),
        Body::Cached { index } => Wire::Cached(index),
        Body::PossibleLoss(PossibleLoss { offset, at_ms }) => {
            Wire::PossibleLoss(pb::PossibleLoss { offset, at_ms })
        }
        Body::LogEndQuery { restart } => Wire::LogEndQuery(restart),
        Body::LogEnd { restart, index } => Wire::LogEnd(pb::LogEnd { restart, index }),
        Body::Snapshot(mark) => Wire::Snapshot(pb::SnapshotMark {
            index: mark.index,
            term: mark.term,
            membership: mark.membership,
        }),
    };
    Some(pb::RaftMessage {
        group: envelope.group,
        from: envelope.from,
        to: envelope.to,
        term: envelope.term,
        body: Some(body),
    })
}

/// The set of a broker's shards that sent a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ShardHeartbeats {
    /// The broker's shard count.
    shards: u16,
    /// One bit per shard.
    alive: [u8; SHARDS_MAX as usize / 8],
    /// The last group commit synced to the broker's journal. 0 if not reported.
    pub(super) synced_group_commit: u64,
}

impl ShardHeartbeats {
    pub fn is_empty(&self) -> bool {
        self.alive.iter().all(|byte| *byte == 0)
    }

    pub fn shards(&self) -> usize {
        self.shards.into()
    }

    /// The indexes of the live shards.
    pub fn alive(&self) -> impl Iterator<Item = usize> {
        (0..self.shards()).filter(|shard| self.alive[shard / 8] & (1 << (shard % 8)) != 0)
    }

    /// Marks `shard`, out of a total of `shards`, as live.
    pub(super) fn set(&mut self, shard: u16, shards: u16) {
        self.shards = shards;
        if let Some(byte) = self.alive.get_mut(usize::from(shard / 8)) {
            *byte |= 1 << (shard % 8);
        }
    }

    /// Whether this set supersedes `others`, either because it contains every shard in `others` or
    /// because it comes from a process with a different shard count.
    pub fn supersedes(&self, others: &ShardHeartbeats) -> bool {
        let mut bytes = self.alive.iter().zip(others.alive);
        self.shards != others.shards || bytes.all(|(own, other)| other & !own == 0)
    }

    fn to_wire(self) -> Bytes {
        let len = match self.is_empty() {
            true => 0,
            false => self.shards().div_ceil(8),
        };
        Bytes::copy_from_slice(&self.alive[..len])
    }

    /// # Errors
    /// `MALFORMED_MESSAGE` if the message refers to shards that the sender cannot have.
    fn from_wire(shards: u32, alive: &[u8]) -> Result<ShardHeartbeats, ApiError> {
        let mut heartbeats = ShardHeartbeats::default();
        let shards = u16::try_from(shards).ok().filter(|n| *n <= SHARDS_MAX);
        let (Some(shards), true) = (shards, alive.len() <= heartbeats.alive.len()) else {
            return Err(malformed("heartbeats for too many shards"));
        };
        heartbeats.alive[..alive.len()].copy_from_slice(alive);
        let last = heartbeats.alive.iter().rposition(|byte| *byte != 0);
        heartbeats.shards = shards;
        if last.is_some_and(|last| {
            last * 8 + heartbeats.alive[last].ilog2() as usize >= usize::from(shards)
        }) {
            return Err(malformed("a heartbeat from a nonexistent shard"));
        }
        Ok(heartbeats)
    }
}

/// Builds an outgoing batch without copying payloads. Heartbeats and their responses come last.
pub(super) fn to_wire(
    envelopes: Vec<Envelope>,
    leaderships: Vec<pb::Leadership>,
    shard_heartbeats: ShardHeartbeats,
    connected: Vec<i32>,
) -> pb::PeerBatch {
    let mut heartbeats = Vec::new();
    let mut messages = Vec::with_capacity(envelopes.len());
    for envelope in envelopes {
        match envelope.body {
            Body::Heartbeat { commit, quiesce } => {
                let kind = if quiesce {
                    HEARTBEAT_QUIESCE
                } else {
                    HEARTBEAT
                };
                push_heartbeat(&mut heartbeats, kind, &envelope, commit);
            }
            Body::HeartbeatReply { commit, quiesced } => {
                let kind = if quiesced {
                    HEARTBEAT_QUIESCED
                } else {
                    HEARTBEAT_REPLY
                };
                push_heartbeat(&mut heartbeats, kind, &envelope, commit);
            }
            _ => messages.extend(message_to_wire(envelope)),
        }
    }
    pb::PeerBatch {
        messages,
        leaderships,
        beats: heartbeats.into(),
        shards: shard_heartbeats.shards.into(),
        shard_beats: shard_heartbeats.to_wire(),
        synced_cycle: shard_heartbeats.synced_group_commit,
        connected,
        disk_failed: false,
        disk_full: false,
        stopping: false,
    }
}

fn push_heartbeat(heartbeats: &mut Vec<u8>, kind: u8, envelope: &Envelope, commit: u64) {
    heartbeats.push(kind);
    let Envelope {
        group,
        from,
        to,
        term,
        ..
    } = *envelope;
    for number in [group, from, to, term, commit] {
        heartbeats.extend_from_slice(&number.to_le_bytes());
    }
}

/// Decodes packed heartbeats.
///
/// # Errors
/// `MALFORMED_MESSAGE`: invalid or too many heartbeats.
fn read_heartbeats(bytes: &[u8], envelopes: &mut Vec<Envelope>) -> Result<(), ApiError> {
    let (heartbeats, rest) = bytes.as_chunks::<HEARTBEAT_LEN>();
    if !rest.is_empty() || heartbeats.len() > BATCH_MESSAGES {
        return Err(malformed(format!(
            "invalid length of packed heartbeats: {} bytes",
            bytes.len()
        )));
    }
    envelopes.reserve(heartbeats.len());
    for heartbeat in heartbeats {
        let (kind, numbers) = (heartbeat[0], &heartbeat[1..]);
        let number = |at: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&numbers[at * 8..][..8]);
            u64::from_le_bytes(bytes)
        };
        let [group, from, to, term, commit] = std::array::from_fn(number);
        if from == 0 || to == 0 {
            return Err(malformed("a heartbeat without a sender or receiver"));
        }
        let body = match kind {
            HEARTBEAT | HEARTBEAT_QUIESCE => Body::Heartbeat {
                commit,
                quiesce: kind == HEARTBEAT_QUIESCE,
            },
            HEARTBEAT_REPLY | HEARTBEAT_QUIESCED => Body::HeartbeatReply {
                commit,
                quiesced: kind == HEARTBEAT_QUIESCED,
            },
            _ => return Err(malformed("a heartbeat of an unknown kind")),
        };
        envelopes.push(Envelope {
            group,
            from,
            to,
            term,
            body,
        });
    }
    Ok(())
}

/// Decodes a message into an envelope.
///
/// # Errors
/// `MALFORMED_MESSAGE`: a missing body, sender or receiver, or a corrupt or out-of-order frame.
pub(super) fn from_wire(message: pb::RaftMessage) -> Result<Envelope, ApiError> {
    if message.from == 0 || message.to == 0 {
        return Err(malformed("a message without a sender or receiver"));
    }
    let body = match message
        .body
        .ok_or_else(|| malformed("a message without a body, or of an unknown kind"))?
    {
        Wire::PreVote(candidacy) => Body::PreVote(candidacy_from_wire(&candidacy)),
        Wire::PreVoteReply(reply) => Body::PreVoteReply(vote_from_wire(&reply)),
        Wire::Vote(candidacy) => Body::Vote(candidacy_from_wire(&candidacy)),
        Wire::VoteReply(reply) => Body::VoteReply(vote_from_wire(&reply)),
        Wire::Append(append) => Body::Append(append_from_wire(append)?),
        Wire::AppendReply(reply) => Body::AppendReply(AppendReply {
            index: reply.index,
            rejected: reply.refused.map(|mismatch| Mismatch {
                hint: mismatch.hint,
                hint_term: mismatch.hint_term,
            }),
            commit: reply.commit,
            read: reply.read,
        }),
        Wire::TimeoutNow(_) => Body::TimeoutNow,
        Wire::Cached(index) => Body::Cached { index },
        Wire::PossibleLoss(pb::PossibleLoss { offset, at_ms }) => {
            Body::PossibleLoss(PossibleLoss { offset, at_ms })
        }
        Wire::LogEndQuery(restart) => Body::LogEndQuery { restart },
        Wire::LogEnd(pb::LogEnd { restart, index }) => Body::LogEnd { restart, index },
        Wire::Snapshot(mark) => Body::Snapshot(SnapshotMark {
            index: mark.index,
            term: mark.term,
            membership: mark.membership,
        }),
    };
    Ok(Envelope {
        group: message.group,
        from: message.from,
        to: message.to,
        term: message.term,
        body,
    })
}

fn append_from_wire(append: pb::Append) -> Result<Append, ApiError> {
    let mut frames = Vec::with_capacity(append.frames.len());
    let mut index = append.prev_index;
    for frame in append.frames {
        if frame.header.len() != FRAME_HEADER_LEN {
            return Err(malformed(format!(
                "invalid frame header of {} bytes",
                frame.header.len()
            )));
        }
        let header = FrameHeader::decode(&frame.header)
            .map_err(|fault| malformed(format!("invalid frame header: {fault}")))?;
        header
            .check_payload(&frame.payload)
            .map_err(|fault| malformed(format!("entry {}: {fault}", header.index)))?;
        index = index.checked_add(1).unwrap_or(0);
        if header.index != index {
            return Err(malformed(format!(
                "entry {} where {index} is next",
                header.index
            )));
        }
        frames.push(Frame {
            header,
            payload: frame.payload,
        });
    }
    Ok(Append {
        prev_index: append.prev_index,
        prev_term: append.prev_term,
        commit: append.commit,
        frames,
    })
}

fn candidacy_to_wire(candidacy: Candidacy) -> pb::Candidacy {
    pb::Candidacy {
        last_index: candidacy.last_index,
        last_term: candidacy.last_term,
        commit: candidacy.commit,
        commit_term: candidacy.commit_term,
        transfer: candidacy.transfer,
    }
}

fn candidacy_from_wire(candidacy: &pb::Candidacy) -> Candidacy {
    Candidacy {
        last_index: candidacy.last_index,
        last_term: candidacy.last_term,
        commit: candidacy.commit,
        commit_term: candidacy.commit_term,
        transfer: candidacy.transfer,
    }
}

fn vote_to_wire(reply: VoteReply) -> pb::VoteReply {
    pb::VoteReply {
        granted: reply.granted,
        commit: reply.commit,
        commit_term: reply.commit_term,
        has_uncertain_tail: reply.has_uncertain_tail,
    }
}

fn vote_from_wire(reply: &pb::VoteReply) -> VoteReply {
    VoteReply {
        granted: reply.granted,
        commit: reply.commit,
        commit_term: reply.commit_term,
        has_uncertain_tail: reply.has_uncertain_tail,
    }
}

/// The decoded contents of a batch.
#[derive(Debug, PartialEq)]
pub(super) struct Received {
    pub(super) messages: Vec<Envelope>,
    pub(super) leaderships: Vec<pb::Leadership>,
    pub(super) shard_heartbeats: ShardHeartbeats,
    /// The sender's connected brokers. Empty if not reported.
    pub(super) connected: Vec<i32>,
    /// Reported with `connected`.
    pub(super) condition: Condition,
}

/// What a broker reports about itself to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub has_disk_failed: bool,
    pub is_disk_full: bool,
    pub is_stopping: bool,
}

/// Decodes a hello and verifies its checksum, if present.
///
/// # Errors
/// `MALFORMED_MESSAGE`.
pub(super) fn read_hello(bytes: Bytes, checksum: Option<u32>) -> Result<pb::PeerHello, ApiError> {
    compare(checksum, timberline_record::crc32c(&bytes))?;
    pb::PeerHello::decode(bytes).map_err(|error| malformed(error.to_string()))
}

fn compare(expected: Option<u32>, found: u32) -> Result<(), ApiError> {
    match expected.is_none_or(|expected| expected == found) {
        true => Ok(()),
        false => Err(damaged()),
    }
}

/// Decodes a batch and verifies its checksum, if present.
///
/// # Errors
/// `MALFORMED_MESSAGE` if the bytes are corrupt or not a batch, there are too many items, or
/// [`from_wire`] rejects an item. The whole batch is then discarded.
pub(super) fn read_batch(bytes: Bytes, checksum: Option<u32>) -> Result<Received, ApiError> {
    compare(checksum, count_and_sum(&bytes)?)?;
    let batch = pb::PeerBatch::decode(bytes).map_err(|error| malformed(error.to_string()))?;
    if let Some(odd) = batch.leaderships.iter().find(|l| l.topic_id.len() != 16) {
        let length = odd.topic_id.len();
        return Err(malformed(format!("invalid topic ID: {length} bytes")));
    }
    if batch.connected.len() > PEER_CONNECTIONS_MAX {
        return Err(malformed("connections to too many brokers"));
    }
    let messages = batch.messages.into_iter().map(from_wire);
    let mut messages: Vec<Envelope> = messages.collect::<Result<_, _>>()?;
    read_heartbeats(&batch.beats, &mut messages)?;
    let shard_heartbeats = ShardHeartbeats {
        synced_group_commit: batch.synced_cycle,
        ..ShardHeartbeats::from_wire(batch.shards, &batch.shard_beats)?
    };
    Ok(Received {
        messages,
        shard_heartbeats,
        leaderships: batch.leaderships,
        connected: batch.connected,
        condition: Condition {
            has_disk_failed: batch.disk_failed,
            is_disk_full: batch.disk_full,
            is_stopping: batch.stopping,
        },
    })
}

/// Bounds the item counts before decoding, because two encoded bytes can expand to hundreds.
/// Returns the batch's checksum; see `PeerMessage.checksum`.
fn count_and_sum(batch: &[u8]) -> Result<u32, ApiError> {
    let (mut checksum, mut summed) = (Digest::new(CrcAlgorithm::Crc32Iscsi), 0);
    let mut leave_out = |field, payload: &[u8]| {
        if field == FRAME_PAYLOAD {
            // The fields are slices of the batch and are visited in order.
            let at = payload.as_ptr().addr() - batch.as_ptr().addr();
            checksum.update(&batch[summed..at]);
            summed = at + payload.len();
        }
        Ok(())
    };
    let (mut messages, mut leaderships, mut frames) = (0, 0, 0);
    each_field(batch, &mut |field, bytes| {
        match field {
            BATCH_MESSAGE => {
                count(&mut messages, BATCH_MESSAGES, "messages")?;
                each_field(bytes, &mut |field, bytes| {
                    if field != MESSAGE_APPEND {
                        return Ok(());
                    }
                    each_field(bytes, &mut |field, frame| {
                        if field == APPEND_FRAME {
                            count(&mut frames, BATCH_FRAMES, "frames")?;
                            each_field(frame, &mut leave_out)?;
                        }
                        Ok(())
                    })
                })?;
            }
            BATCH_LEADERSHIP => count(&mut leaderships, BATCH_LEADERSHIPS, "leaderships")?,
            _ => {}
        }
        Ok(())
    })?;
    checksum.update(&batch[summed..]);
    Ok(checksum.finalize() as u32)
}

fn count(total: &mut usize, bound: usize, item_name: &str) -> Result<(), ApiError> {
    *total += 1;
    if *total > bound {
        return Err(malformed(format!(
            "a batch of more than {bound} {item_name}"
        )));
    }
    Ok(())
}

type Visit<'a> = dyn FnMut(u64, &[u8]) -> Result<(), ApiError> + 'a;

/// Calls `visit` with number and bytes of each length-delimited field of an encoded message.
fn each_field(mut bytes: &[u8], visit: &mut Visit<'_>) -> Result<(), ApiError> {
    let cut = || malformed("a message that ends inside a field");
    while !bytes.is_empty() {
        let key = varint(&mut bytes)?;
        let length = match key & 7 {
            0 => {
                varint(&mut bytes)?;
                0
            }
            1 => 8,
            2 => usize::try_from(varint(&mut bytes)?).map_err(|_| cut())?,
            5 => 4,
            // proto3 has no groups, and brokers never write them.
            _ => return Err(malformed("a field of an unknown wire type")),
        };
        let (field, rest) = bytes.split_at_checked(length).ok_or_else(cut)?;
        if key & 7 == 2 {
            visit(key >> 3, field)?;
        }
        bytes = rest;
    }
    Ok(())
}

fn varint(bytes: &mut &[u8]) -> Result<u64, ApiError> {
    prost::encoding::decode_varint(bytes).map_err(|error| malformed(error.to_string()))
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
