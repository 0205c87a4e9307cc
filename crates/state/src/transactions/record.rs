//! Encodes and decodes the log records that store the state of transactional IDs.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use timberline_proto::internal as pb;
use timberline_proto::internal::transaction_record::Change;
use uuid::Uuid;

use super::api::{Identity, Participant};
use super::id::{Phase, TransactionalId};

fn record(name: &str, change: Change) -> Vec<u8> {
    let record = pb::TransactionRecord {
        transactional_id: name.to_owned(),
        change: Some(change),
    };
    record.encode_to_vec()
}

/// Encodes an ID's full state.
pub(super) fn state(name: &str, entry: &TransactionalId) -> Vec<u8> {
    let (ends_as, commits) = entry.ends_as;
    let state = pb::TransactionState {
        phase: match entry.phase {
            Phase::Idle => pb::TransactionPhase::Idle,
            Phase::Open => pb::TransactionPhase::Open,
            Phase::Ending => pb::TransactionPhase::Ending,
        }
        .into(),
        producer: Some(identity_to(entry.producer)),
        number: entry.number,
        timeout_ms: i32::try_from(entry.timeout_ms).unwrap_or(i32::MAX),
        parts: Some(participants_to(entry.participants.iter())),
        ends_as: (entry.phase == Phase::Ending).then(|| identity_to(ends_as)),
        commits,
        ended_by: entry.ended_by.map(|(by, _)| identity_to(by)),
        ended_with_commit: entry.ended_by.is_some_and(|(_, commits)| commits),
        is_over: entry.abort_unacknowledged,
        raises_epoch: entry.raises_epoch,
        used_at_ms: entry.used_at_ms,
        asked_as: entry.last_init_identity.map(identity_to),
        begun_at_ms: entry.begun_at_ms,
    };
    record(name, Change::State(state))
}

/// Encodes participants added to an open transaction.
pub(super) fn added(name: &str, participants: &[Participant]) -> Vec<u8> {
    record(name, Change::Added(participants_to(participants.iter())))
}

pub(super) fn expired(name: &str) -> Vec<u8> {
    record(name, Change::Forgotten(pb::TransactionForgotten {}))
}

/// Applies a record.
pub(super) fn apply(
    all: &mut BTreeMap<Arc<str>, TransactionalId>,
    bytes: &[u8],
) -> Result<(), &'static str> {
    let record = pb::TransactionRecord::decode(bytes).map_err(|_| "undecodable record")?;
    let name = record.transactional_id;
    match record.change {
        // An empty snapshot.
        None if name.is_empty() => {}
        None => return Err("a change that this version does not know"),
        Some(Change::State(state)) => {
            let entry = decode_state(state)?;
            all.insert(name.into(), entry);
        }
        Some(Change::Added(participants)) => {
            let participants = participants_of(&participants)?;
            let entry = all.get_mut(&*name);
            let entry = entry.filter(|entry| entry.phase == Phase::Open);
            entry
                .ok_or("participants added to a transaction that is not open")?
                .participants
                .extend(participants);
        }
        Some(Change::Forgotten(_)) => {
            all.remove(&*name)
                .ok_or("expiry of an unknown transactional ID")?;
        }
    }
    Ok(())
}

fn decode_state(state: pb::TransactionState) -> Result<TransactionalId, &'static str> {
    let producer = state
        .producer
        .as_ref()
        .ok_or("a transactional ID without a producer")?;
    let producer = identity_of(producer)?;
    let optional =
        |proto: &Option<pb::ProducerIdentity>| proto.as_ref().map(identity_of).transpose();
    let timeout_ms = u32::try_from(state.timeout_ms).map_err(|_| "invalid transaction timeout")?;
    let phase = match pb::TransactionPhase::try_from(state.phase) {
        Ok(pb::TransactionPhase::Idle) => Phase::Idle,
        Ok(pb::TransactionPhase::Open) => Phase::Open,
        Ok(pb::TransactionPhase::Ending) => Phase::Ending,
        _ => return Err("a phase that this version does not know"),
    };
    let ends_as = optional(&state.ends_as)?.unwrap_or(producer);
    let ended_by = optional(&state.ended_by)?;
    Ok(TransactionalId {
        number: state.number,
        phase,
        participants: participants_of(&state.parts.unwrap_or_default())?
            .into_iter()
            .collect(),
        raises_epoch: state.raises_epoch,
        ends_as: (ends_as, state.commits),
        ended_by: ended_by.map(|by| (by, state.ended_with_commit)),
        abort_unacknowledged: state.is_over,
        last_init_identity: optional(&state.asked_as)?,
        used_at_ms: state.used_at_ms,
        begun_at_ms: state.begun_at_ms,
        ..TransactionalId::new(producer, timeout_ms)
    })
}

pub fn identity_to(identity: Identity) -> pb::ProducerIdentity {
    pb::ProducerIdentity {
        id: identity.id,
        epoch: identity.epoch.into(),
    }
}

/// # Errors
/// The producer ID or epoch is out of range.
pub fn identity_of(proto: &pb::ProducerIdentity) -> Result<Identity, &'static str> {
    let epoch = i16::try_from(proto.epoch).ok();
    let epoch = epoch.filter(|epoch| *epoch >= 0 && proto.id >= 0);
    let epoch = epoch.ok_or("invalid producer ID or epoch")?;
    Ok(Identity {
        id: proto.id,
        epoch,
    })
}

pub fn participants_to<'a>(
    participants: impl Iterator<Item = &'a Participant>,
) -> pb::TransactionParts {
    let participants = participants.map(|part| match part {
        Participant::Records(topic, partition) => pb::TransactionPart {
            topic_id: topic.as_bytes().to_vec().into(),
            partition: *partition,
        },
        Participant::Offsets(partition) => pb::TransactionPart {
            topic_id: bytes::Bytes::new(),
            partition: *partition,
        },
    });
    pb::TransactionParts {
        parts: participants.collect(),
    }
}

/// # Errors
/// A topic ID is malformed.
pub fn participants_of(proto: &pb::TransactionParts) -> Result<Vec<Participant>, &'static str> {
    let part = |part: &pb::TransactionPart| match part.topic_id.is_empty() {
        true => Ok(Participant::Offsets(part.partition)),
        false => Uuid::from_slice(&part.topic_id)
            .map(|topic| Participant::Records(topic, part.partition))
            .map_err(|_| "a topic ID must have 16 bytes"),
    };
    proto.parts.iter().map(part).collect()
}
