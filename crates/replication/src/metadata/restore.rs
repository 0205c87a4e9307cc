//! Restores partitions that are on disk but lost from damaged metadata that no peer has.
//!
//! A log stores its topic ID and partition, but not the topic's name or configuration. The topic is
//! therefore named after its ID and gets unlimited retention. The result is written as a snapshot,
//! which preserves replica IDs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use timberline_proto::internal as pb;
use timberline_record::{Batch, Limits};
use timberline_state::groups::record::Record;
use timberline_state::groups::topic as groups;
use timberline_storage::{RaftLog, ReplicaId};
use uuid::Uuid;

use timberline_state::metadata::table::{Table, id_bytes};

/// The log of the newest replica of each partition of a topic.
type Logs = BTreeMap<i32, Arc<RaftLog>>;

/// Builds a snapshot of the cluster metadata with the missing partitions added. Returns `None` if
/// no partitions are missing, unless the snapshot `is_required`.
pub(super) fn rebuild_snapshot(
    table: &Table,
    on_disk: &HashMap<ReplicaId, Arc<RaftLog>>,
    broker: i32,
    is_required: bool,
) -> Option<pb::MetadataImage> {
    let lost = lost(table, on_disk);
    if lost.is_empty() && !is_required {
        return None;
    }
    let mut snapshot = table.snapshot();
    let highest = on_disk.keys().map(|replica| replica.0 + 1).max();
    let mut next_id = table.next_replica_id().max(highest.unwrap_or(0));
    for (id, logs) in lost {
        let known = snapshot
            .topics
            .iter()
            .position(|topic| topic.topic_id == id_bytes(id));
        let at = known.unwrap_or_else(|| {
            snapshot.topics.push(topic(table, id, &logs));
            snapshot.topics.len() - 1
        });
        let topic = &mut snapshot.topics[at];
        let last = logs.keys().next_back().copied().unwrap_or(0);
        let last = match topic.name == groups::TOPIC {
            true => last.max(groups::PARTITIONS - 1),
            false => last,
        };
        for number in topic.partitions.len() as i32..=last {
            let replica_id = match logs.get(&number) {
                Some(log) => log.spec().replica.0,
                // The partition was never written to, or its files were lost too.
                None => {
                    next_id += 1;
                    next_id - 1
                }
            };
            topic.partitions.push(pb::Partition {
                partition: number,
                replicas: vec![pb::Replica {
                    replica_id,
                    broker_id: broker,
                    lost: false,
                }],
                founding: true,
                ..pb::Partition::default()
            });
        }
        tracing::error!(topic = %topic.name, partitions = logs.len(), "partitions on this disk are missing from the metadata; they are served under this topic name, and none of their data is deleted");
    }
    snapshot.next_replica_id = next_id;
    Some(snapshot)
}

/// Logs on disk that have neither a partition nor a tombstone in the cluster metadata.
fn lost(table: &Table, on_disk: &HashMap<ReplicaId, Arc<RaftLog>>) -> BTreeMap<Uuid, Logs> {
    let mut lost: BTreeMap<Uuid, Logs> = BTreeMap::new();
    for (replica, log) in on_disk {
        let spec = log.spec();
        let number = spec.partition as i32;
        let known = table.topic(spec.topic);
        let known = known.is_some_and(|topic| topic.partition(number).is_some());
        if known || table.tombstones().contains_key(&replica.0) {
            continue;
        }
        let logs = lost.entry(spec.topic).or_default();
        let newest = logs.entry(number).or_insert_with(|| Arc::clone(log));
        if newest.spec().replica < *replica {
            *newest = Arc::clone(log);
        }
    }
    lost
}

/// Builds a topic definition with no partitions yet.
fn topic(table: &Table, id: Uuid, logs: &Logs) -> pb::CreateTopic {
    let is_groups = table.topic_named(groups::TOPIC).is_none() && are_group_logs(logs.values());
    let (name, config) = match is_groups {
        true => (groups::TOPIC.to_owned(), groups::config()),
        false => {
            let unlimited = ["retention.ms", "retention.bytes"];
            let config = unlimited.map(|key| (key.to_owned(), "-1".to_owned()));
            (format!("recovered-{}", id.simple()), config.into())
        }
    };
    let times = logs.values().map(|log| log.last_append_time_ms());
    pb::CreateTopic {
        name,
        topic_id: id_bytes(id),
        partitions: Vec::new(),
        replication_factor: 1,
        config,
        created_at_ms: times.min().unwrap_or(0),
        restore: None,
    }
}

/// Whether an unnamed topic's logs belong to the consumer groups topic: every non-empty log must
/// start with a group coordinator record. Blocking.
fn are_group_logs<'a>(logs: impl Iterator<Item = &'a Arc<RaftLog>>) -> bool {
    let mut firsts = logs.filter_map(first_value).peekable();
    firsts.peek().is_some() && firsts.all(|value| Record::decode(&value).is_ok())
}

fn first_value(log: &Arc<RaftLog>) -> Option<bytes::Bytes> {
    let mut cursor = log.records().cursor(log.segments().log_start());
    // Read one batch, regardless of its size.
    let batches = log.records().read_blocking(&mut cursor, 1).ok()?;
    let batch = Batch::parse(batches.into_iter().next()?).ok()?;
    let record = batch.records(&Limits::default()).ok()?.next()?.ok()?;
    record.value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_metadata_is_unchanged() {
        assert_eq!(
            rebuild_snapshot(&Table::default(), &HashMap::new(), 1, false),
            None
        );
    }
}
