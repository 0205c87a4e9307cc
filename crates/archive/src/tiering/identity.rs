//! Gives the cluster's store its identity. See ADR 0050.
//!
//! The controller writes a marker, and records its ID in the metadata once the other brokers have
//! read it. Until then, as in a cluster below the feature level, the store is the location that has
//! the cluster's *evidence*: its restore points or its manifests.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use timberline_base::api_errors::from_tier;
use timberline_cluster::controller::Controller;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1;
use timberline_replication::partition::TopicHandle;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::tier::TierStore;
use timberline_state::metadata::plan::STORE_LEVEL;
use timberline_state::topic::name::is_internal;
use timberline_tier::backup::Archive;
use timberline_tier::{Claim, Proof, Store as _, marker_name, objects_up_to};
use uuid::Uuid;

use crate::backup::Backup;
use crate::backup::point_id;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of roots that a broker reports as a leader, and as a follower.
const LED_MAX: usize = 10_000;
const FOLLOWED_MAX: usize = 4;
/// Maximum number of objects that are tried to recognize the store.
const EVIDENCE_MAX: usize = 8;
/// Maximum number of brokers that are asked for this broker's claim.
const WITNESSES_MAX: usize = 3;
/// Objects that are looked up at a time.
const CONCURRENT_READS: usize = 32;

/// The roots that the local replicas refer to.
pub fn local_evidence(replicas: &LocalReplicas) -> pb::StoreEvidence {
    let mut evidence = pb::StoreEvidence::default();
    let topics = replicas.directory.topics();
    for partition in topics.iter().flat_map(|topic| topic.hosted()) {
        let (roots, max) = match partition.leader_state().is_local {
            true => (&mut evidence.led, LED_MAX),
            false => (&mut evidence.followed, FOLLOWED_MAX),
        };
        let remote = replicas
            .tier
            .remote(&partition)
            .ok()
            .filter(|_| roots.len() < max);
        let Some((root, remote)) = remote.and_then(|at| Some((at.root_name()?, at))) else {
            continue;
        };
        roots.push(root.clone());
        if max == LED_MAX && remote.damage().is_some() {
            evidence.damaged.push(root);
        }
    }
    evidence
}

fn other_brokers(replicas: &LocalReplicas) -> Vec<i32> {
    let connected = replicas.topology.connected_brokers().into_iter();
    connected
        .filter(|id| *id != replicas.topology.me())
        .collect()
}

/// The roots that all connected brokers refer to.
async fn cluster_evidence(replicas: &LocalReplicas) -> Result<pb::StoreEvidence, ApiError> {
    let mut all = local_evidence(replicas);
    let Some(peers) = replicas.topology.peers() else {
        return Ok(all);
    };
    let request = |broker| peers.call(broker, &calls::STORE_EVIDENCE, &(), RESPONSE_TIMEOUT);
    let requests: Vec<_> = other_brokers(replicas).into_iter().map(request).collect();
    for response in join_all(requests).await {
        let evidence = response?;
        all.led.extend(evidence.led);
        all.followed.extend(evidence.followed);
        all.damaged.extend(evidence.damaged);
    }
    Ok(all)
}

/// The objects of the two newest restore points and of the oldest one.
fn point_names(replicas: &LocalReplicas, store: &TierStore) -> Vec<String> {
    let (archive, table) = (Archive::own(&store.bucket), replicas.metadata.table());
    let points = table.backup().points();
    let chosen = points.iter().rev().take(2).chain(points.first());
    chosen.map(|at| archive.point_name(point_id(at))).collect()
}

/// Some objects that the store must have. Empty only if the cluster is known to have none.
async fn evidence(
    controller: &Controller,
    replicas: &LocalReplicas,
    store: &TierStore,
) -> Result<Vec<String>, ApiError> {
    let sample = |roots: pb::StoreEvidence| {
        let roots = roots.led.into_iter().chain(roots.followed);
        let roots: Vec<_> = roots.take(EVIDENCE_MAX).collect();
        // A lost root must not make the store look like another location.
        let older = roots.first().map(|root| objects_up_to(root));
        let names = point_names(replicas, store).into_iter();
        names.chain(roots).chain(older).collect::<Vec<_>>()
    };
    let local = sample(local_evidence(replicas));
    if !local.is_empty() {
        return Ok(local);
    }
    controller.confirm(RESPONSE_TIMEOUT).await?;
    Ok(sample(cluster_evidence(replicas).await?))
}

/// Looks up objects in this broker's location.
///
/// # Errors
/// `NOT_SUPPORTED` without a store, `TIER_UNAVAILABLE`.
pub async fn find_locally(
    replicas: &LocalReplicas,
    request: pb::FindObjectsRequest,
) -> Result<pb::FindObjectsResponse, ApiError> {
    let identified = &replicas.tier.configured()?.identified;
    let content = &request.content;
    let reads = stream::iter(request.names).map(|name| async move {
        match content.is_empty() {
            true => identified.has(&name).await,
            false => identified.has_content(&name, content).await,
        }
    });
    let found = reads.buffered(CONCURRENT_READS).boxed().try_collect().await;
    let found = found.map_err(|error| from_tier(&error))?;
    Ok(pb::FindObjectsResponse { found })
}

fn find(names: Vec<String>) -> pb::FindObjectsRequest {
    let content = Default::default();
    pb::FindObjectsRequest { names, content }
}

/// Whether another broker reads this broker's claim, which a copy of the store lacks although it has
/// the marker. `None` if no broker can tell.
pub(super) async fn is_shared(replicas: &LocalReplicas, claim: &Claim) -> Option<bool> {
    let ((name, token), peers) = (claim.written()?, replicas.topology.peers()?);
    let request = pb::FindObjectsRequest {
        names: vec![name.to_owned()],
        content: token.clone(),
    };
    let mut verdict = None;
    for broker in other_brokers(replicas).into_iter().take(WITNESSES_MAX) {
        match (peers.call(broker, &calls::FIND_CLAIM, &request, RESPONSE_TIMEOUT)).await {
            Ok(response) if response.found == [true] => return Some(true),
            Ok(_) => verdict = Some(false),
            Err(_) => {}
        }
    }
    verdict
}

/// Like [`find_locally`], unless this broker's location is known not to be the cluster's store.
///
/// # Errors
/// `NOT_SUPPORTED`, `TIER_UNAVAILABLE`.
pub async fn find_claim(
    replicas: &LocalReplicas,
    request: pb::FindObjectsRequest,
) -> Result<pb::FindObjectsResponse, ApiError> {
    let store = replicas.tier.configured()?;
    let response = find_locally(replicas, request).await?;
    if response.found != [true] {
        let confirmed = store.identified.confirm().await;
        confirmed.map_err(|error| from_tier(&error))?;
    }
    Ok(response)
}

/// The number of users' partitions that may have objects, but have no connected leader.
fn leaderless(backup: &Backup) -> usize {
    let replicas = &*backup.replicas;
    let (topology, connected) = (&replicas.topology, other_brokers(replicas));
    let is_led = |(_, leader)| leader == topology.me() || connected.contains(&leader);
    let mut topics = replicas.directory.topics();
    topics.retain(|topic| {
        !is_internal(&topic.name) && (backup.is_on() || topic.config.load().tiering.is_enabled)
    });
    let count = |topic: &std::sync::Arc<TopicHandle>| {
        let numbers = 0..topic.partition_count() as i32;
        numbers
            .filter(|at| !topology.leader_of(topic.id, *at).is_some_and(is_led))
            .count()
    };
    topics.iter().map(count).sum()
}

/// Writes a marker, which most of the connected brokers with a store must then read. Returns why the
/// others did not.
async fn publish(
    replicas: &LocalReplicas,
    store: &TierStore,
    id: &str,
) -> Result<Vec<String>, ApiError> {
    let name = marker_name(&store.cluster, id);
    let written = store.identified.write_marker(&name).await;
    written.map_err(|error| from_tier(&error))?;
    let request = &find(vec![name]);
    if find_locally(replicas, request.clone()).await?.found != [true] {
        let message = "the store's marker cannot be read back";
        return Err(ApiError::new(Reason::TierUnavailable, message));
    }
    let (mut readers, mut problems) = (1, Vec::new());
    let Some(peers) = replicas.topology.peers() else {
        return Ok(problems);
    };
    let requests = other_brokers(replicas)
        .into_iter()
        .map(|broker| async move {
            let response = peers.call(broker, &calls::FIND_OBJECTS, request, RESPONSE_TIMEOUT);
            (broker, response.await)
        });
    for (broker, response) in join_all(requests.collect::<Vec<_>>()).await {
        match response {
            Ok(response) if response.found == [true] => readers += 1,
            Ok(_) => problems.push(format!("broker {broker} sees another location")),
            Err(error) => problems.push(format!("broker {broker}: {}", error.message)),
        }
    }
    if readers > problems.len() {
        return Ok(problems);
    }
    let (me, problems) = (replicas.topology.me(), problems.join("; "));
    let message = format!("broker {me} wrote the store's marker, but {problems}");
    Err(ApiError::new(Reason::StoreRejected, message))
}

/// On the controller, gives the store its first identity.
async fn initialize(replicas: &LocalReplicas, store: &TierStore, id: &str) -> Result<(), ApiError> {
    publish(replicas, store, id).await?;
    let change = replicas
        .metadata
        .change("", |table| match table.store_id() {
            Some(_) => Err(ApiError::new(
                Reason::TierUnavailable,
                "the store has changed",
            )),
            None => Ok(Command::SetStore(pb::SetStore {
                id: id.to_owned(),
                lost_points: Vec::new(),
            })),
        });
    change.await.map(drop)
}

fn marker_proof(replicas: &LocalReplicas, store: &TierStore) -> Option<Proof> {
    let name = marker_name(&store.cluster, replicas.metadata.table().store_id()?);
    Some(Proof::AnyOf(vec![name]))
}

/// Decides how this broker recognizes the store. A controller may give it the ID `candidate`.
pub(super) async fn proof(
    controller: &Controller,
    replicas: &LocalReplicas,
    store: &TierStore,
    candidate: &str,
) -> Proof {
    if let Some(proof) = marker_proof(replicas, store) {
        return proof;
    }
    let names = match evidence(controller, replicas, store).await {
        Ok(names) => names,
        Err(error) => {
            return Proof::Unknown(format!("cannot identify the store: {}", error.message));
        }
    };
    if replicas.metadata.table().feature_level() < STORE_LEVEL {
        return Proof::AnyOf(names);
    }
    let mut reason =
        "the controller has not written the store's marker yet; see `timberline verify store`"
            .to_owned();
    if replicas.metadata.is_controller()
        && matches!(store.identified.has_any(&names).await, Ok(true))
        && let Err(error) = initialize(replicas, store, candidate).await
    {
        reason = error.message;
    }
    marker_proof(replicas, store).unwrap_or(match names.is_empty() {
        true => Proof::Unmarked(reason),
        false => Proof::AnyOf(names),
    })
}

/// On the controller, makes the brokers' location the cluster's store under a new identity.
///
/// # Errors
/// `STORE_REJECTED`, `NOT_SUPPORTED`, `TIER_UNAVAILABLE`, or an error of the metadata change.
pub async fn adopt(
    backup: &Backup,
    request: v1::AdoptStoreRequest,
) -> Result<v1::AdoptStoreResponse, ApiError> {
    let replicas = &*backup.replicas;
    let store = replicas.tier.configured()?;
    replicas.check_store_level("adopting a store")?;
    let _no_attempt = backup.taking.lock().await;
    let catalog = std::sync::Arc::clone(replicas.metadata.table().backup());
    let archive = Archive::own(&store.bucket);
    let points = catalog.points().iter();
    let mut names: Vec<_> = points.map(|at| archive.point_name(point_id(at))).collect();
    let evidence = cluster_evidence(replicas).await?;
    names.extend(match evidence.led.is_empty() {
        true => HashSet::from_iter(evidence.followed),
        false => HashSet::<String>::from_iter(evidence.led),
    });
    let found = find_locally(replicas, find(names.clone())).await?.found;
    let (points, roots) = found.split_at(catalog.points().len());
    let lost = catalog.points().iter().zip(points).filter(|(_, at)| !**at);
    let damaged = HashSet::<String>::from_iter(evidence.damaged);
    let roots = names[points.len()..].iter().zip(roots);
    let incomplete = roots.filter(|(root, is_found)| !**is_found || damaged.contains(*root));
    let mut response = v1::AdoptStoreResponse {
        url: store.location.url.clone(),
        lost_points: lost.map(|(point, _)| point.number).collect(),
        incomplete_partitions: (incomplete.count() + leaderless(backup)) as i32,
        ..v1::AdoptStoreResponse::default()
    };
    if request.validate_only {
        return Ok(response);
    }
    let (points, partitions) = (response.lost_points.len(), response.incomplete_partitions);
    if (points > 0 || partitions > 0) && !request.accept_loss {
        let message = format!(
            "{} lacks {points} of this cluster's restore points, and {partitions} of its partitions lack objects there or have no leader to check them",
            response.url
        );
        return Err(ApiError::new(Reason::StoreRejected, message));
    }
    response.store_id = Uuid::new_v4().simple().to_string();
    response.excluded = publish(replicas, store, &response.store_id).await?;
    let command = Command::SetStore(pb::SetStore {
        id: response.store_id.clone(),
        lost_points: response.lost_points.clone(),
    });
    replicas.metadata.change("", |_| Ok(command)).await?;
    Ok(response)
}
