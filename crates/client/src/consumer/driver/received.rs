//! Handles fetch responses: validates and queues batches, and reacts to errors.

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_record::Batch;

use super::{Assignment, Driver, FetchState, remove};
use crate::client::{is_misdirected, leader_hint};
use crate::consumer::Position;
use crate::consumer::shared::Item;
use crate::error::{Error, Result, is_not_found, is_retriable};
use crate::options::OffsetReset;

impl Driver {
    pub(super) fn on_data(&mut self, route: usize, data: v1::FetchData) {
        let credit = self.routes[route].credit.clone();
        let bytes: usize = data.batches.iter().map(Bytes::len).sum();
        let sent = self
            .assignments
            .get_mut(&data.assignment_id)
            .filter(|a| a.state == FetchState::Sent && a.route == Some(route));
        let Some(assignment) = sent else {
            // The assignment was removed or moved, so return its credit immediately.
            credit.returned.fetch_add(bytes, Ordering::Relaxed);
            return;
        };
        assignment
            .requested
            .progress
            .high_watermark
            .store(data.high_watermark, Ordering::Relaxed);
        assignment.leader_epoch = Some(data.leader_epoch);
        assignment.backoff.reset();
        let mut failed = None;
        for (at, bytes) in data.batches.iter().enumerate() {
            let len = bytes.len();
            if failed.is_some() {
                credit.returned.fetch_add(len, Ordering::Relaxed);
                continue;
            }
            match check(bytes, self.options.verify_crc) {
                Ok(batch) if batch.header().next_offset() <= assignment.next_offset => {
                    credit.returned.fetch_add(len, Ordering::Relaxed);
                }
                Ok(batch) => {
                    assignment.next_offset = batch.header().next_offset();
                    credit.queued.fetch_add(len, Ordering::Relaxed);
                    let item = Item::Data {
                        assignment: data.assignment_id,
                        batch,
                        credit: credit.clone(),
                    };
                    // If the consumer was dropped, the driver exits soon.
                    let _ = self.items.send(item);
                }
                Err(error) => {
                    credit.returned.fetch_add(len, Ordering::Relaxed);
                    failed = Some(damaged(assignment, &data.batches[at..], &error));
                }
            }
        }
        if let Some(error) = failed {
            let request = remove(assignment);
            let near = assignment.uses_local_replica;
            self.send_request(Some(route), request);
            match near {
                true => self.fall_back_to_leader(data.assignment_id, None),
                false => self.fail(data.assignment_id, error),
            }
        }
    }

    pub(super) fn on_failure(&mut self, route: usize, failure: v1::FetchFailure) {
        let id = failure.assignment_id;
        let error = ApiError::from_item(&failure.error.unwrap_or_default());
        let sent = self
            .assignments
            .get_mut(&id)
            .filter(|a| a.state == FetchState::Sent && a.route == Some(route));
        let Some(assignment) = sent else { return };
        if is_misdirected(&error, &self.routes[route].address) {
            return self.reconnect(route, error.into());
        }
        if assignment.uses_local_replica {
            return self.fall_back_to_leader(id, leader_hint(&error));
        }
        let topic = assignment.requested.topic.clone();
        let known = assignment.known_epoch;
        if let Some(hint) = leader_hint(&error).filter(|hint| hint.epoch > known) {
            // Epochs only increase, so redirects cannot loop.
            let route = self.route(&hint.address);
            if let Some(assignment) = self.assignments.get_mut(&id) {
                assignment.known_epoch = hint.epoch;
                assignment.leader = Some(route);
                assignment.route = Some(route);
                assignment.leaderless = None;
                assignment.state = FetchState::Unsent;
            }
            self.publish_outage();
            return self.send(id);
        }
        if is_retriable(&error) || is_not_found(&error) {
            let pause = assignment
                .backoff
                .next_delay()
                .max(error.retry_after.unwrap_or_default());
            assignment.state = FetchState::RetryAt(Instant::now() + pause);
            let is_elsewhere = matches!(
                error.reason,
                Some(Reason::NotLeader | Reason::NoLeader | Reason::Draining)
            );
            // The broker may be lagging; only a metadata lookup confirms a deletion.
            if is_elsewhere || is_not_found(&error) {
                self.locate(topic);
            }
            return;
        }
        match error.reason {
            Some(Reason::OffsetOutOfRange) => self.out_of_range(id, &error),
            Some(Reason::DataDamaged) => {
                let damage = data_damaged(assignment, &error);
                self.fail(id, damage);
            }
            _ => self.fail(id, error.into()),
        }
    }

    fn out_of_range(&mut self, id: u64, error: &ApiError) {
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        let wanted = &assignment.requested;
        // A replay of the whole partition is not what such a seek asks for.
        let is_sought_beyond_end = metadata_number(error, "high_watermark").is_some_and(|end| {
            let sought = wanted.progress.sought.load(Ordering::Acquire);
            sought == assignment.next_offset && sought > end
        });
        let to = match self.options.offset_reset {
            OffsetReset::Earliest if !is_sought_beyond_end => Position::Earliest,
            OffsetReset::Latest => Position::Latest,
            OffsetReset::Earliest | OffsetReset::Error => {
                let error = Error::OffsetOutOfRange {
                    topic: wanted.topic.to_string(),
                    partition: wanted.partition,
                    offset: assignment.next_offset,
                    log_start: metadata_number(error, "log_start").unwrap_or(0),
                    high_watermark: metadata_number(error, "high_watermark").unwrap_or(0),
                };
                return self.fail(id, error);
            }
        };
        tracing::warn!(topic = %wanted.topic, partition = wanted.partition, offset = assignment.next_offset,
            ?to, "position is out of range: resetting it");
        self.seek(id, to);
    }
}

fn check(bytes: &Bytes, verify_crc: bool) -> Result<Batch, timberline_record::Error> {
    let batch = Batch::parse(bytes.clone())?;
    if verify_crc {
        batch.verify_crc()?;
    }
    Ok(batch)
}

/// Builds the error for a corrupt first batch. The offset range extends to the next parsable batch,
/// if any.
fn damaged(assignment: &Assignment, batches: &[Bytes], error: &timberline_record::Error) -> Error {
    let from = assignment.next_offset;
    let header = |bytes: &Bytes| {
        Batch::parse(bytes.clone())
            .ok()
            .map(|batch| *batch.header())
    };
    let own_end = header(&batches[0])
        .map(|header| header.next_offset())
        .filter(|&end| end > from);
    let next = batches[1..]
        .iter()
        .find_map(header)
        .map(|header| header.base_offset);
    let to = next
        .filter(|&next| next > from)
        .or(own_end)
        .unwrap_or(from + 1);
    Error::CorruptBatch {
        topic: assignment.requested.topic.to_string(),
        partition: assignment.requested.partition,
        from,
        to,
        message: error.to_string(),
    }
}

fn data_damaged(assignment: &Assignment, error: &ApiError) -> Error {
    let from = metadata_number(error, "damaged_from").unwrap_or(assignment.next_offset);
    let to = metadata_number(error, "damaged_to").unwrap_or(from + 1);
    Error::DataDamaged {
        topic: assignment.requested.topic.to_string(),
        partition: assignment.requested.partition,
        from,
        to,
        message: error.message.clone(),
    }
}

/// Parses a number from an error's metadata.
fn metadata_number(error: &ApiError, name: &str) -> Option<i64> {
    error.metadata.get(name)?.parse().ok()
}
