//! Maintains links to the brokers in the metadata. An unreachable broker may have moved, so it is
//! looked up through the seeds.
//!
//! **Invariant.** This module never waits for another broker, so a hung broker cannot delay links
//! to healthy ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_peer::{PeerInfo, Peers};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::metadata::frontend::Frontend;
use timberline_state::metadata::table::Generation;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::bootstrap;
use super::identity::Identity;

/// Interval between polls of the seeds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Links {
    /// For each broker, the address that it advertised and the address that was registered for it
    /// at that time. An entry is valid until the registered address changes.
    discovered: BTreeMap<i32, (PeerInfo, String)>,
    /// Pending seed requests, in separate tasks so that a hung seed blocks nothing.
    status_requests: JoinSet<Option<pb::StatusResponse>>,
    requested_at: Option<Instant>,
}

impl Links {
    pub(super) fn follow(
        &mut self,
        metadata: &Frontend,
        topology: &Arc<Topology>,
        node: &Identity,
        seeds: &[String],
    ) {
        let Some(peers) = topology.peers() else {
            return;
        };
        let brokers = topology.brokers();
        node.prune_trusted(|broker| brokers.contains_key(&broker));
        let generation = metadata.table().generation().clone();
        let mut known: BTreeMap<i32, PeerInfo> = brokers
            .iter()
            .filter(|(_, broker)| {
                !broker.peer.is_empty() && !generation.is_abandoned(broker.directory)
            })
            .map(|(id, broker)| {
                let info = PeerInfo {
                    address: broker.peer.clone(),
                    rack: broker.rack.clone(),
                };
                (*id, info)
            })
            .collect();
        let trusted = node.trusted().into_iter();
        for initial_broker in trusted.filter(|peer| !is_abandoned(&generation, peer)) {
            known.entry(initial_broker.broker_id).or_insert(PeerInfo {
                address: initial_broker.peer_address,
                rack: initial_broker.rack,
            });
        }
        let registered = |id: &i32| brokers.get(id).map_or("", |broker| broker.peer.as_str());
        self.discovered
            .retain(|id, (_, before)| registered(id) == before.as_str());
        for (id, info) in node.take_advertised() {
            // A broker that moved is unreachable, so it cannot learn which controller could
            // register its new address.
            match known.get(&id) {
                Some(peer) if peer.address == info.address => drop(self.discovered.remove(&id)),
                _ => drop(
                    self.discovered
                        .insert(id, (info, registered(&id).to_owned())),
                ),
            }
        }
        let live = topology.connected_brokers();
        let own_identity = node.identity();
        while let Some(response) = self.status_requests.try_join_next() {
            let response = response.ok().flatten();
            let response = response.filter(|response| {
                let responder = response.answerer.as_ref();
                response.founded == own_identity.cluster_id
                    && !responder.is_some_and(|peer| is_abandoned(&generation, peer))
            });
            for (id, info) in bootstrap::addresses(&response) {
                if !live.contains(&id) {
                    self.discovered
                        .insert(id, (info, registered(&id).to_owned()));
                }
            }
        }
        for (id, (info, _)) in &self.discovered {
            known.insert(*id, info.clone());
        }
        let is_missing = known.keys().any(|id| !live.contains(id)) || known.is_empty();
        peers.set_known(known);
        let is_due = self
            .requested_at
            .is_none_or(|at| at.elapsed() > POLL_INTERVAL);
        if is_missing && is_due && self.status_requests.is_empty() {
            self.requested_at = Some(Instant::now());
            for seed in seeds {
                self.poll_seeds(topology, peers, seed, &own_identity);
            }
        }
    }

    fn poll_seeds(
        &mut self,
        topology: &Arc<Topology>,
        peers: &Peers,
        seed: &str,
        me: &pb::PeerIdentity,
    ) {
        let (topology, peers, seed) = (Arc::clone(topology), peers.clone(), seed.to_owned());
        let request = pb::StatusRequest {
            damaged_broker_id: None,
            asker: Some(me.clone()),
            seed: seed.clone(),
        };
        self.status_requests.spawn(async move {
            let response = peers.status(&seed, request).await.ok();
            topology.changed();
            response
        });
    }
}

/// Whether the broker's data directory was abandoned in an unclean recovery.
fn is_abandoned(generation: &Generation, broker: &pb::PeerIdentity) -> bool {
    Uuid::from_slice(&broker.directory_id).is_ok_and(|directory| generation.is_abandoned(directory))
}
