//! Console queries about a broker's status and its replicas.

use timberline_config::{BrokerConfig, keys};
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::partition::Directory;

use crate::node::debug::{is_secret, without_userinfo};
use crate::session::{Operation, Session};

/// Maximum replicas per response.
const ROLES_MAX: usize = 1000;
/// Maximum clients per response.
const CLIENTS_MAX: usize = 200;

pub(super) async fn status(
    session: &Session,
    request: pb::ConsoleStatusRequest,
) -> Result<pb::ConsoleStatusResponse, ApiError> {
    let node = &session.node;
    let stats = node.replicas.store.stats();
    let totals = node.metrics.totals();
    let syncs = node.metrics.sync_buckets().into_iter();
    let mut status = pb::ConsoleStatusResponse {
        disk_free_bytes: stats.disk_free_bytes,
        disk_total_bytes: stats.disk_total_bytes,
        log_bytes: stats.log_bytes,
        uptime_ms: node.started.elapsed().as_millis() as i64,
        writable: node.replicas.store.poisoned().is_none(),
        bytes_in: totals.bytes_in,
        bytes_out: totals.bytes_out,
        records_in: totals.records_in,
        syncs: syncs
            .map(|(seconds, count)| pb::ConsoleBucket { seconds, count })
            .collect(),
        health: Some(node.status()),
        ..pb::ConsoleStatusResponse::default()
    };
    if request.detailed {
        let mut roles = own_roles(&node.directory);
        status.roles_count = roles.len() as i32;
        roles.truncate(ROLES_MAX);
        status.roles = roles;
        status.settings = settings(&node.config);
        let (clients, count) = node.connected.first(CLIENTS_MAX);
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

fn own_roles(directory: &Directory) -> Vec<pb::ConsoleRole> {
    let mut topics = directory.topics();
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
                log_start_offset: log.segments().log_start(),
                high_watermark: log.records().high_watermark(),
                size_bytes: log.segments().size_bytes(),
            });
        }
    }
    roles
}

/// The configuration, without potential secrets.
fn settings(config: &BrokerConfig) -> Vec<pb::ConsoleSetting> {
    let pairs = keys().into_iter().zip(config.values());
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
            log_start_offset: log.segments().log_start(),
            high_watermark: log.records().high_watermark(),
            end_offset: log.segments().end_offset(),
            size_bytes: log.segments().size_bytes(),
            segments: log.segments().count() as i32,
            quarantined: log.segments().quarantined().len() as i32,
            compaction: session.node.replicas.compaction_status(&topic, &partition),
            tier: session.node.replicas.tier.status(&topic, &partition),
        }
    });
    Ok(pb::ConsoleReplicasResponse {
        replicas: replicas.collect(),
    })
}

#[cfg(test)]
mod tests {
    use timberline_config::{BrokerConfig, keys};

    #[test]
    fn every_key_is_listed_with_its_value() {
        let (keys, values) = (keys(), BrokerConfig::default().values());
        assert_eq!(keys.len(), values.len());
        for (key, (path, value)) in keys.iter().zip(&values) {
            assert_eq!((&key.path(), &key.default), (path, value));
        }
    }
}
