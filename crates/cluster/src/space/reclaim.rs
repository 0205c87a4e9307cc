//! A follower with a full disk cannot store the entries that precede a trim, so it asks the leader
//! directly what it may delete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use timberline_base::supervisor::propagate_panic;
use timberline_peer::{Peers, calls};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::PastBug;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{Obsolete, RaftLog, TierState};
use uuid::Uuid;

/// Maximum partitions per request, so that the response fits in one message.
const PARTITIONS_MAX: usize = 4096;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run_pass(replicas: &LocalReplicas) {
    let topology = &replicas.topology;
    let Some(peers) = topology
        .peers()
        .filter(|_| !PastBug::NoTrimWhenFull.is_injected())
    else {
        return;
    };
    let is_full = topology.is_disk_full(topology.me());
    let mut by_leader: BTreeMap<i32, Vec<_>> = BTreeMap::new();
    for partition in replicas
        .directory
        .topics()
        .iter()
        .flat_map(|topic| topic.hosted())
    {
        if (is_full || partition.log.lacks_room() || partition.log.is_commit_stalled())
            && let Some((term, leader)) = topology.leader_of(partition.topic, partition.number)
            && leader != topology.me()
            && term == partition.leader_state().term
        {
            by_leader
                .entry(leader)
                .or_default()
                .push((Arc::clone(&partition.log), term));
        }
    }
    let requests = by_leader.iter().flat_map(|(leader, logs)| {
        logs.chunks(PARTITIONS_MAX)
            .map(|logs| reclaim(peers, *leader, logs.to_vec()))
    });
    futures::future::join_all(Vec::from_iter(requests)).await;
}

async fn reclaim(peers: &Peers, leader: i32, logs: Vec<(Arc<RaftLog>, u64)>) {
    let partitions = Vec::from_iter(logs.iter().map(|(log, term)| pb::FollowedPartition {
        topic_id: id_bytes(log.spec().topic),
        partition: log.spec().partition as i32,
        term: *term,
        blocks_commit: log.is_commit_stalled() && log.lacks_room(),
    }));
    let request = pb::ObsoleteRequest { partitions };
    let Ok(response) = peers
        .call(leader, &calls::OBSOLETE, &request, RESPONSE_TIMEOUT)
        .await
    else {
        return;
    };
    let delete = move || {
        for (at, records) in response.partitions {
            if let (Some((log, _)), Some(tier)) =
                (logs.get(at as usize), TierState::decode(&records.tier))
            {
                log.observe_leader(records.commit_index, records.last_index);
                log.delete_obsolete(&Obsolete {
                    log_start: records.log_start,
                    tier,
                });
            }
        }
    };
    propagate_panic(timberline_runtime::spawn_blocking(delete).await);
}

/// Answers for the partitions that this broker leads.
pub fn respond(topology: &Topology, request: &pb::ObsoleteRequest) -> pb::ObsoleteResponse {
    let records = |(at, wanted): (u32, &pb::FollowedPartition)| {
        let partition =
            topology.hosted(Uuid::from_slice(&wanted.topic_id).ok()?, wanted.partition)?;
        let lead = partition.leader_state();
        let log = (lead.is_local && lead.term == wanted.term).then_some(&partition.log)?;
        if wanted.blocks_commit && !PastBug::BlockedTrim.is_injected() {
            log.apply_blocked_trims();
        }
        let obsolete = log.obsolete();
        Some((
            at,
            pb::ObsoleteRecords {
                log_start: obsolete.log_start,
                commit_index: log.commit_index(),
                last_index: log.last_index(),
                tier: obsolete.tier.encode(),
            },
        ))
    };
    let wanted = (0..).zip(&request.partitions).take(PARTITIONS_MAX);
    pb::ObsoleteResponse {
        partitions: wanted.filter_map(records).collect(),
    }
}
