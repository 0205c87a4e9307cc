//! Sends a transaction's outcome to every participant, retrying until each has committed it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use timberline_base::api_errors;
use timberline_base::backoff::Backoff;
use timberline_cluster::controller::Controller;
use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::shard::Shards;
use timberline_state::groups::core::Groups;
use timberline_state::groups::core::api::Input as GroupsInput;
use timberline_state::groups::core::transactions::InTransaction;
use timberline_state::transactions::api::{EndOfTransaction, Input, Participant};
use timberline_state::transactions::record::{
    identity_of, identity_to, participants_of, participants_to,
};
use timberline_storage::Marker;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use uuid::Uuid;

use super::{CONFIRM_TIMEOUT, Handle, malformed};
use crate::coordinator::{Host, moving};
use crate::groups::{GROUPS_TOPIC, GroupCoordinators};

/// Timeout for a request to a participant's leader.
const END_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(10), Duration::from_secs(1));

/// Notifies all participants while the coordinator runs. The permit is released after the first
/// attempt, so that a leaderless partition does not block other transactions.
pub(super) async fn end(
    host: Arc<Host>,
    groups: Arc<GroupCoordinators>,
    coordinator: Handle,
    mut ending: EndOfTransaction,
    mut permit: Option<OwnedSemaphorePermit>,
) {
    let mut changes = host.controller.topology.changes();
    let mut backoff = BACKOFF;
    loop {
        let mut done = try_once(&host.controller, &host.replicas.shards, &groups, &ending).await;
        drop(permit.take());
        done.sort_unstable();
        ending
            .participants
            .retain(|part| done.binary_search(part).is_err());
        let is_over = ending.participants.is_empty();
        if !done.is_empty() {
            backoff.reset();
            let ended = Input::Ended {
                name: Arc::clone(&ending.name),
                number: ending.number,
                participants: done,
            };
            if !coordinator.notify(ended).await {
                return;
            }
        }
        if is_over || coordinator.is_closed() {
            return;
        }
        let pause = backoff.next_delay();
        tokio::time::sleep(pause).await;
        // Retry sooner if leadership changes.
        let _ = tokio::time::timeout(pause, changes.changed()).await;
    }
}

/// Returns the participants that have committed the outcome.
async fn try_once(
    controller: &Controller,
    shards: &Shards,
    groups: &GroupCoordinators,
    ending: &EndOfTransaction,
) -> Vec<Participant> {
    let mut by_leader: BTreeMap<i32, Vec<Participant>> = BTreeMap::new();
    let mut unknown = Vec::new();
    let is_known = |topic: Uuid| controller.metadata.table().topic(topic).is_some();
    for part in &ending.participants {
        let (topic, partition) = match part {
            Participant::Records(topic, partition) => (Some(*topic), *partition),
            Participant::Offsets(partition) => (
                GROUPS_TOPIC.find(&controller.metadata).map(|found| found.0),
                *partition,
            ),
        };
        let Some(topic) = topic else {
            continue;
        };
        if !is_known(topic) {
            unknown.push((topic, *part));
        } else if let Some((_, leader)) = controller.topology.leader_of(topic, partition) {
            by_leader.entry(leader).or_default().push(*part);
        }
    }
    // Only metadata that is known to be current proves that a topic was deleted. A recreated topic
    // has a different ID.
    let deleted = async {
        if unknown.is_empty() || controller.confirm(CONFIRM_TIMEOUT).await.is_err() {
            return Vec::new();
        }
        let missing = unknown.iter().filter(|(topic, _)| !is_known(*topic));
        missing.map(|(_, part)| *part).collect()
    };
    let requests = by_leader
        .into_iter()
        .map(|(leader, participants)| async move {
            let request = pb::EndTransactionPartsRequest {
                producer: Some(identity_to(ending.producer)),
                number: ending.number,
                commits: ending.commits,
                parts: participants_to(participants.iter()).parts,
            };
            (
                send_to_leader(shards, &controller.topology, groups, leader, request).await,
                participants,
            )
        });
    let (mut done, responses) = join(deleted, join_all(requests)).await;
    for (result, participants) in responses {
        match result {
            Ok(result) => {
                for (part, error) in participants.into_iter().zip(result.errors) {
                    match error.reason.is_empty() {
                        true => done.push(part),
                        false => tracing::debug!(
                            ?part,
                            ?error,
                            "could not end a transaction in a participant"
                        ),
                    }
                }
            }
            Err(error) => {
                tracing::debug!(%error, "could not send a transaction's outcome to a leader")
            }
        }
    }
    done
}

async fn send_to_leader(
    shards: &Shards,
    topology: &Topology,
    groups: &GroupCoordinators,
    leader: i32,
    request: pb::EndTransactionPartsRequest,
) -> Result<pb::EndTransactionPartsResponse, ApiError> {
    if leader == topology.me() {
        return end_locally(shards, topology, groups, request).await;
    }
    let peers = topology.peers().ok_or_else(api_errors::draining)?;
    peers.call(leader, &calls::END, &request, END_TIMEOUT).await
}

/// Ends a transaction in partitions that this broker leads.
///
/// # Errors
/// `MALFORMED_MESSAGE`. Errors of individual participants are in the response.
pub async fn end_locally(
    shards: &Shards,
    topology: &Topology,
    groups: &GroupCoordinators,
    request: pb::EndTransactionPartsRequest,
) -> Result<pb::EndTransactionPartsResponse, ApiError> {
    let producer = identity_of(&request.producer.unwrap_or_default()).map_err(malformed)?;
    let participants = pb::TransactionParts {
        parts: request.parts,
    };
    let participants = participants_of(&participants).map_err(malformed)?;
    let marker = Marker {
        producer_id: producer.id,
        epoch: producer.epoch,
        number: request.number,
        commits: request.commits,
    };
    let mut partitions = Vec::new();
    let mut of_groups = Vec::new();
    for part in &participants {
        match *part {
            Participant::Records(topic, partition) => partitions.push((topic, partition)),
            Participant::Offsets(number) => of_groups.push(end_in_groups(groups, number, marker)),
        }
    }
    let ended = join(
        end_in_partitions(shards, topology, &partitions, marker),
        join_all(of_groups),
    );
    let (in_partitions, in_groups) = ended.await;
    let (mut in_partitions, mut in_groups) = (in_partitions.into_iter(), in_groups.into_iter());
    let ended = participants.iter().map(|part| match part {
        Participant::Records(..) => in_partitions.next(),
        Participant::Offsets(_) => in_groups.next(),
    });
    let errors = ended.map(|ended| {
        let error = ended.and_then(Result::err);
        error.map(|error| error.to_item()).unwrap_or_default()
    });
    Ok(pb::EndTransactionPartsResponse {
        errors: errors.collect(),
    })
}

async fn end_in_groups(
    groups: &GroupCoordinators,
    number: i32,
    marker: Marker,
) -> Result<(), ApiError> {
    let coordinator = groups.running.at(number).ok_or_else(moving::<Groups>)?;
    let of = InTransaction {
        producer: marker.producer_id,
        number: marker.number,
    };
    let commits = marker.commits;
    let ended = coordinator.call(|call| GroupsInput::EndTransaction {
        call,
        transaction: of,
        commits,
    });
    ended.await.map(drop)
}

/// Writes the markers and returns one result per partition, in order.
pub(super) async fn end_in_partitions(
    shards: &Shards,
    topology: &Topology,
    partitions: &[(Uuid, i32)],
    marker: Marker,
) -> Vec<Result<(), ApiError>> {
    let mut ends = Vec::with_capacity(partitions.len());
    let mut outcomes = Vec::with_capacity(partitions.len());
    for &(topic, number) in partitions {
        outcomes.push(match topology.hosted(topic, number) {
            // A marker would take the offset of a record that has yet to be restored.
            Some(partition) => partition.check_loaded().map(|()| {
                let (reply, outcome) = oneshot::channel();
                ends.push((partition.replica, reply));
                outcome
            }),
            None => Err(topology.not_leader(topic, number, None)),
        });
    }
    shards.end_transaction(marker, ends);
    let ended = outcomes.into_iter().map(|outcome| async {
        match outcome?.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(*error),
            Err(_) => Err(api_errors::draining()),
        }
    });
    join_all(ended).await
}
