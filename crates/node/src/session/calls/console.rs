//! Console queries: a broker's status, its replicas, and records with truncated keys and values.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_proto::internal::console_browse_request::From;
use timberline_record::{Batch, Limits, Record};
use timberline_storage::Log;

use crate::api_errors;
use crate::config::keys;
use crate::core::Core;
use crate::debug::{is_secret, without_userinfo};
use crate::partition::{Ends, Signal};
use crate::session::reader::{Isolation, ReadOptions, Reader};
use crate::session::{Operation, Session, blocking};

/// Maximum replicas per response.
const ROLES_MAX: usize = 1000;
/// Maximum clients per response.
const CLIENTS_MAX: usize = 200;
/// Maximum headers shown per record, and bytes per header.
const HEADERS_MAX: usize = 16;
const HEADER_BYTES: usize = 256;
/// Maximum bytes per log read and per listing.
const READ_BYTES: usize = 1 << 20;
const LIST_BYTES_MAX: usize = 64 << 20;
/// Time limit for one listing.
const LIST_TIME_MAX: Duration = Duration::from_secs(3);

pub(super) async fn status(
    session: &Session,
    request: pb::ConsoleStatusRequest,
) -> Result<pb::ConsoleStatusResponse, ApiError> {
    let core = session.core();
    let stats = core.store.stats();
    let totals = core.metrics.totals();
    let syncs = core.metrics.sync_buckets().into_iter();
    let mut status = pb::ConsoleStatusResponse {
        disk_free_bytes: stats.disk_free_bytes,
        disk_total_bytes: stats.disk_total_bytes,
        log_bytes: stats.log_bytes,
        uptime_ms: core.started.elapsed().as_millis() as i64,
        writable: core.store.poisoned().is_none(),
        bytes_in: totals.bytes_in,
        bytes_out: totals.bytes_out,
        records_in: totals.records_in,
        syncs: syncs
            .map(|(seconds, count)| pb::ConsoleBucket { seconds, count })
            .collect(),
        ..pb::ConsoleStatusResponse::default()
    };
    if request.detailed {
        let mut roles = own_roles(core);
        status.roles_count = roles.len() as i32;
        roles.truncate(ROLES_MAX);
        status.roles = roles;
        status.settings = settings(core);
        let (clients, count) = core.connected.first(CLIENTS_MAX);
        status.kafka_clients_count = count as i32;
        let clients = clients.into_iter();
        let clients = clients.map(|(client, connections)| pb::ConsoleKafkaClient {
            client_id: client.client_id,
            software: client.software,
            version: client.version,
            host: client.host,
            connections: connections as i32,
        });
        status.kafka_clients = clients.collect();
    }
    Ok(status)
}

fn own_roles(core: &Core) -> Vec<pb::ConsoleRole> {
    let mut topics = core.directory.topics();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let mut roles = Vec::new();
    for topic in topics {
        for partition in topic.hosted() {
            let (leadership, log) = (partition.leader_state(), &partition.log);
            roles.push(pb::ConsoleRole {
                topic: topic.name.clone(),
                partition: partition.number,
                leads: leadership.is_local,
                term: leadership.term,
                leader: leadership.leader,
                last_index: log.last_index(),
                commit_index: log.commit_index(),
                log_start_offset: log.log_start(),
                high_watermark: log.high_watermark(),
                size_bytes: log.size_bytes(),
            });
        }
    }
    roles
}

/// The configuration, without potential secrets.
fn settings(core: &Core) -> Vec<pb::ConsoleSetting> {
    let pairs = keys().into_iter().zip(core.config.values());
    pairs
        .filter(|(_, (path, _))| !is_secret(path))
        .map(|(key, (_, value))| pb::ConsoleSetting {
            key: key.path(),
            value: without_userinfo(&value),
            default_value: key.default,
            documentation: key.documentation,
        })
        .collect()
}

pub(super) async fn replicas(
    session: &Session,
    request: pb::ConsoleReplicasRequest,
) -> Result<pb::ConsoleReplicasResponse, ApiError> {
    let topic = session.topic_by_id(Operation::Describe, &request.topic_id)?;
    let from = request.from_partition.max(0);
    let to = from.saturating_add(request.count.clamp(0, 1000));
    let hosted = (from..to).filter_map(|number| topic.local_partition(number));
    let replicas = hosted.map(|partition| {
        let log = &partition.log;
        pb::ConsoleReplica {
            partition: partition.number,
            log_start_offset: log.log_start(),
            high_watermark: log.high_watermark(),
            end_offset: log.end_offset(),
            size_bytes: log.size_bytes(),
            segments: log.segments() as i32,
            quarantined: log.quarantined().len() as i32,
            compaction: session.core().compaction_status(&topic, &partition),
        }
    });
    Ok(pb::ConsoleReplicasResponse {
        replicas: replicas.collect(),
    })
}

/// Reads records from a local leader, truncating keys and values.
pub(super) async fn browse(
    session: &Session,
    request: pb::ConsoleBrowseRequest,
) -> Result<pb::ConsoleBrowseResponse, ApiError> {
    let topic = session.topic_by_id(Operation::Read, &request.topic_id)?;
    let partition = session.core().readable(&topic, request.partition)?;
    let ends = partition.authoritative_ends()?;
    let log = Arc::clone(&partition.log);
    let from = blocking(move || start_offset(&log, ends, request.from)).await??;
    let reading = ReadOptions {
        offset: from,
        any_replica: false,
        isolation: Isolation::Uncommitted,
    };
    let mut reader = Reader::new(session.core(), &topic, request.partition, reading)?;
    let mut found = pb::ConsoleBrowseResponse {
        records: Vec::new(),
        next_offset: from,
        high_watermark: ends.high_watermark,
        log_start_offset: ends.log_start,
    };
    let wanted = usize::try_from(request.records).unwrap_or(0);
    let prefix = usize::try_from(request.prefix_bytes).unwrap_or(0);
    let (started_at, signal) = (Instant::now(), Signal::new());
    let mut bytes = 0;
    while found.records.len() < wanted
        && found.next_offset < ends.high_watermark
        && bytes < LIST_BYTES_MAX
        && started_at.elapsed() < LIST_TIME_MAX
    {
        let batches = match reader.read_available(READ_BYTES, &signal).await {
            Ok(Some(batches)) => batches,
            Ok(None) => break,
            // Return the records before the damage. The next request reports the error.
            Err(_) if !found.records.is_empty() => break,
            Err(error) => return Err(error),
        };
        bytes += batches.iter().map(Bytes::len).sum::<usize>();
        let taken = blocking(move || {
            for batch in batches {
                take(batch, from, wanted, prefix, &mut found)?;
            }
            Ok::<_, ApiError>(found)
        });
        found = taken.await??;
    }
    Ok(found)
}

/// Resolves a listing's start offset. Blocking.
fn start_offset(log: &Arc<Log>, ends: Ends, from: Option<From>) -> Result<i64, ApiError> {
    let (start, end) = (ends.log_start, ends.high_watermark);
    Ok(match from {
        Some(From::Offset(offset)) if offset < start || offset > end => {
            return Err(api_errors::out_of_range(offset, log));
        }
        Some(From::Offset(offset)) => offset,
        Some(From::TimestampMs(time)) => {
            let found = log.offset_for_time(time);
            let found = found.map_err(|error| api_errors::from_storage(&error))?;
            found.map_or(end, |(offset, _)| offset)
        }
        Some(From::Tail(count)) => (end - i64::from(count.max(0))).max(start),
        None => end,
    })
}

/// Adds a batch's records to the response, up to the limit.
fn take(
    batch: Bytes,
    from: i64,
    wanted: usize,
    prefix: usize,
    found: &mut pb::ConsoleBrowseResponse,
) -> Result<(), ApiError> {
    let bad = |error| api_errors::from_record(&error);
    let batch = Batch::parse(batch).map_err(bad)?;
    if !batch.header().is_control() {
        for record in batch.records(&Limits::stored()).map_err(bad)? {
            let record = record.map_err(bad)?;
            if record.offset < from {
                continue;
            }
            if found.records.len() >= wanted {
                return Ok(());
            }
            found.next_offset = record.offset + 1;
            found.records.push(truncate_record(record, prefix));
        }
    }
    found.next_offset = found.next_offset.max(batch.header().next_offset());
    Ok(())
}

fn truncate_bytes(bytes: &Bytes, prefix: usize) -> pb::ConsoleBytes {
    pb::ConsoleBytes {
        // Copy, because a slice would keep the whole batch alive.
        prefix: Bytes::copy_from_slice(&bytes[..bytes.len().min(prefix)]),
        size: bytes.len() as u64,
    }
}

fn truncate_record(record: Record, prefix: usize) -> pb::ConsoleRecord {
    let of_header = prefix.min(HEADER_BYTES);
    let headers = record.headers.iter().take(HEADERS_MAX);
    pb::ConsoleRecord {
        offset: record.offset,
        timestamp_ms: record.timestamp,
        key: record.key.as_ref().map(|key| truncate_bytes(key, prefix)),
        value: record
            .value
            .as_ref()
            .map(|value| truncate_bytes(value, prefix)),
        headers: headers
            .map(|header| pb::ConsoleHeader {
                key: Some(truncate_bytes(&header.key, of_header)),
                value: header
                    .value
                    .as_ref()
                    .map(|value| truncate_bytes(value, of_header)),
            })
            .collect(),
        headers_count: record.headers.len() as i32,
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{BrokerConfig, keys};

    #[test]
    fn every_key_is_listed_with_its_value() {
        let (keys, values) = (keys(), BrokerConfig::default().values());
        assert_eq!(keys.len(), values.len());
        for (key, (path, value)) in keys.iter().zip(&values) {
            assert_eq!((&key.path(), &key.default), (path, value));
        }
    }
}
