//! Validates and applies the acknowledgements of a request.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::future::join_all;
use timberline_kafka::Code;
use timberline_kafka::messages::share_acknowledge::{AcknowledgeTopic, AcknowledgementBatch};
use timberline_proto::error::{ApiError, Reason};
use timberline_service::{QueueWorker, Session};
use timberline_state::queues::delivery::Outcome;
use uuid::Uuid;

use crate::kafka::error;

const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// The properties of a request that decide what its acknowledgements mean.
#[derive(Clone, Copy)]
pub(super) struct Intent {
    pub(super) may_renew: bool,
    pub(super) closes: bool,
}

fn outcome(kind: i8, intent: Intent) -> Result<Outcome, &'static str> {
    match kind {
        // Every acquired offset has a record, so the client must have failed to read this one.
        GAP => Ok(Outcome::reject("the worker could not read the record")),
        ACCEPT => Ok(Outcome::Accept),
        // franz-go also releases the records that it has only prefetched.
        RELEASE if intent.closes => Ok(Outcome::Leave),
        RELEASE => Ok(Outcome::Release(None)),
        REJECT => Ok(Outcome::reject("")),
        RENEW if intent.may_renew => Ok(Outcome::Renew),
        RENEW => Err("a renewal requires IsRenewAck"),
        _ => Err("an acknowledgement type is unknown"),
    }
}

fn parse(
    batches: &[&AcknowledgementBatch],
    intent: Intent,
) -> Result<Vec<(Range<i64>, Outcome)>, &'static str> {
    // No worker holds more records, so more ranges would only take memory.
    const RANGES_MAX: usize = 100_000;
    let (mut parsed, mut next) = (Vec::new(), 0);
    for batch in batches {
        let (first, types) = (batch.first_offset, &batch.acknowledge_types);
        if first < next || !(first..i64::MAX).contains(&batch.last_offset) {
            return Err("acknowledgement batches must ascend without overlap");
        }
        next = batch.last_offset + 1;
        if types.len() != 1 && types.len() as i64 != next - first {
            return Err("a batch must have one acknowledgement type, or one for each offset");
        }
        let mut start = first;
        for run in types.chunk_by(PartialEq::eq) {
            let end = if types.len() == 1 {
                next
            } else {
                start + run.len() as i64
            };
            parsed.push((start..end, outcome(run[0], intent)?));
            start = end;
            if parsed.len() > RANGES_MAX {
                return Err("there are too many acknowledgements");
            }
        }
    }
    Ok(parsed)
}

/// The code for a partition. Java's consumer fails on codes that it does not expect, such as those
/// of coordinators.
pub(super) fn partition_code(cause: &ApiError) -> Code {
    match cause.reason {
        Some(Reason::UnknownTopic) => Code::UnknownTopicId,
        _ => error::lookup_code(cause),
    }
}

pub(super) fn acknowledgement_code(cause: &ApiError) -> Code {
    match cause.reason {
        Some(Reason::Timeout) => Code::RequestTimedOut,
        Some(Reason::InvalidConfig) => Code::InvalidRecordState,
        _ => partition_code(cause),
    }
}

/// Applies each partition's acknowledgements atomically, and waits for their commits. Returns a
/// result for each partition that has any.
pub(super) async fn apply(
    session: &Session,
    worker: &QueueWorker,
    topics: &[AcknowledgeTopic],
    intent: Intent,
) -> Vec<((Uuid, i32), Result<(), ApiError>)> {
    let mut by_partition = BTreeMap::<_, Vec<_>>::new();
    for topic in topics {
        for partition in topic
            .partitions
            .iter()
            .filter(|at| !at.acknowledgement_batches.is_empty())
        {
            let batches = by_partition.entry((topic.topic_id, partition.partition_index));
            batches
                .or_default()
                .extend(&partition.acknowledgement_batches);
        }
    }
    let commits = by_partition.into_iter().map(|(key, batches)| {
        let parsed =
            parse(&batches, intent).map_err(|flaw| ApiError::invalid("acknowledgements", flaw));
        let commit = parsed.and_then(|parsed| worker.acknowledge(session, key, parsed));
        async move {
            match commit {
                Ok(commit) => (key, commit.wait().await),
                Err(cause) => (key, Err(cause)),
            }
        }
    });
    join_all(commits).await
}
