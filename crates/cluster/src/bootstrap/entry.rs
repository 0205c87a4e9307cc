//! Enters the discovered cluster, and chooses the first voters of a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_base::error::Error;
use timberline_consensus::{ConfigEntry, Member};
use timberline_peer::{PeerInfo, Peers};
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::partition::metadata_node;
use uuid::Uuid;

use super::super::identity::{Identity, OwnCluster};
use super::{Discovery, addresses, connect, directory_of, is_permanent, trust_responder};

/// The number of voters in clusters with at least this many brokers.
const VOTERS_LARGE_CLUSTER: usize = 5;

/// Number of voters in the metadata group.
const VOTERS: usize = 3;

/// Enters an existing cluster. An initial broker that missed the bootstrap performs it now; other
/// brokers request to join.
///
/// # Errors
/// A permanent rejection, if no seed admitted this broker.
pub(super) async fn enter(
    node: &Arc<Identity>,
    peers: &Peers,
    responses: &[Option<pb::StatusResponse>],
    seeds: &[String],
    bootstrapped: &pb::StatusResponse,
    directory: Uuid,
) -> Result<Option<Discovery>, ApiError> {
    let bootstrap_entry = ConfigEntry::decode(&bootstrapped.membership).ok();
    let me = metadata_node(directory);
    let found = OwnCluster {
        cluster_id: bootstrapped.founded.clone(),
        bootstrap_entry: bootstrapped.membership.clone(),
    };
    let known: Vec<&pb::StatusResponse> = responses.iter().flatten().collect();
    if let Some(entry) = bootstrap_entry.filter(|entry| entry.result.is_voter(me)) {
        known
            .iter()
            .for_each(|response| trust_responder(node, response));
        node.set_own_cluster(found);
        connect(peers, &known);
        return Ok(Some(Discovery::Bootstrap(entry)));
    }
    let mut hopeless = None;
    let cluster_seeds = responses.iter().zip(seeds);
    let cluster_seeds = cluster_seeds.filter(|(response, _)| {
        let bootstrapped = response.as_ref().map(|response| response.founded.as_str());
        bootstrapped == Some(found.cluster_id.as_str())
    });
    for (_, seed) in cluster_seeds {
        let request = pb::JoinRequest {
            broker: Some(node.without_boot()),
        };
        match peers.join(seed, request).await {
            Ok(joined) if joined.cluster_id == found.cluster_id => {
                // Trust the brokers that will send the metadata, even though the local metadata
                // does not list them yet.
                known
                    .iter()
                    .for_each(|response| trust_responder(node, response));
                node.set_own_cluster(found);
                let mut peer_addresses = addresses(known.iter().copied());
                for peer in joined.peers {
                    if !peer_addresses.contains_key(&peer.broker_id) {
                        node.trust(&pb::PeerIdentity {
                            broker_id: peer.broker_id,
                            directory_id: peer.directory_id,
                            peer_address: peer.address.clone(),
                            ..pb::PeerIdentity::default()
                        });
                    }
                    peer_addresses.entry(peer.broker_id).or_insert(PeerInfo {
                        address: peer.address,
                        rack: String::new(),
                    });
                }
                peers.set_known(peer_addresses);
                return Ok(Some(Discovery::Joined));
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(seed, %error, "not admitted to the cluster yet");
                if is_permanent(&error) {
                    hopeless = Some(error);
                }
            }
        }
    }
    hopeless.map_or(Ok(None), Err)
}

/// Builds the initial membership after all seeds have reported no cluster. `None` if this broker is
/// not a seed.
pub(super) fn initial_membership(
    responses: &[&pb::StatusResponse],
    me: &pb::PeerIdentity,
) -> Result<Option<ConfigEntry>, Error> {
    let lists: BTreeSet<BTreeSet<&String>> = responses
        .iter()
        .filter_map(|response| response.answerer.as_ref())
        .map(|identity| identity.seeds.iter().collect())
        .collect();
    let own_seeds: BTreeSet<&String> = me.seeds.iter().collect();
    if lists.iter().any(|list| *list != own_seeds) {
        return Err(Error::Start(format!(
            "the seeds disagree on the seed list: {lists:?}; give every broker the same --seeds"
        )));
    }
    let mut initial_brokers: BTreeMap<i32, (&str, Uuid)> = BTreeMap::new();
    for identity in responses
        .iter()
        .filter_map(|response| response.answerer.as_ref())
    {
        let Some(directory) = directory_of(identity) else {
            continue;
        };
        let location = (identity.rack.as_str(), directory);
        let before = initial_brokers.insert(identity.broker_id, location);
        if before.is_some_and(|(_, other)| other != directory) {
            return Err(Error::Start(format!(
                "two seeds have the broker id {}; give each broker an id of its own",
                identity.broker_id
            )));
        }
    }
    let directory = directory_of(me);
    let is_seed = initial_brokers
        .get(&me.broker_id)
        .is_some_and(|(_, d)| Some(*d) == directory);
    if !is_seed {
        return Ok(None);
    }
    let members = choose_voters(&initial_brokers);
    Ok(Some(ConfigEntry::bootstrap(members)))
}

/// Chooses metadata voters round-robin across racks, so that no rack has a majority if there are
/// enough racks.
fn choose_voters(initial_brokers: &BTreeMap<i32, (&str, Uuid)>) -> Vec<Member> {
    let count = voter_count(initial_brokers.len());
    let mut in_rack: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked: Vec<(usize, i32)> = Vec::new();
    for (broker, (rack, _)) in initial_brokers {
        let taken = in_rack.entry(rack).or_default();
        ranked.push((*taken, *broker));
        *taken += 1;
    }
    ranked.sort_unstable();
    let mut chosen: Vec<i32> = ranked.into_iter().map(|(_, b)| b).take(count).collect();
    chosen.sort_unstable();
    chosen
        .into_iter()
        .filter_map(|broker| {
            let (_, directory) = initial_brokers.get(&broker)?;
            Some(Member {
                node: metadata_node(*directory),
                broker,
            })
        })
        .collect()
}

/// The number of metadata voters in a cluster of this size.
pub fn voter_count(brokers: usize) -> usize {
    match brokers {
        VOTERS_LARGE_CLUSTER.. => VOTERS_LARGE_CLUSTER,
        few => few.clamp(1, VOTERS),
    }
}
