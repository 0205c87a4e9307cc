//! Maintains links to the brokers in the metadata. An unreachable broker may have moved, so it is
//! looked up through the seeds.
//!
//! **Invariant.** This module never waits for another broker, so a hung broker cannot delay links
//! to healthy ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::internal as pb;
use timberline_state::metadata::table::Generation;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::bootstrap;
use super::identity::Identity;
use crate::core::Core;
use crate::leadership::Cluster;
use crate::peer::{PeerInfo, Peers};

/// Interval between polls of the seeds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Links {
    /// For each broker, the address that it advertised and the address that was registered for it
    /// at that time. An entry is valid until the registered address changes.
    found: BTreeMap<i32, (PeerInfo, String)>,
    /// Pending seed requests, in separate tasks so that a hung seed blocks nothing.
    status_requests: JoinSet<Option<pb::StatusResponse>>,
    requested_at: Option<Instant>,
}

impl Links {
    pub(super) fn follow(&mut self, core: &Core, node: &Identity, seeds: &[String]) {
        let Some(peers) = core.cluster.peers() else {
            return;
        };
        let brokers = core.cluster.brokers();
        node.leave_to_metadata(|broker| brokers.contains_key(&broker));
        let generation = core.metadata.table().generation().clone();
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
        for founder in trusted.filter(|one| !is_abandoned(&generation, one)) {
            known.entry(founder.broker_id).or_insert(PeerInfo {
                address: founder.peer_address,
                rack: founder.rack,
            });
        }
        let registered = |id: &i32| brokers.get(id).map_or("", |broker| broker.peer.as_str());
        self.found
            .retain(|id, (_, before)| registered(id) == before.as_str());
        for (id, info) in node.take_advertised() {
            // A broker that moved is unreachable, so it cannot learn which controller could
            // register its new address.
            match known.get(&id) {
                Some(one) if one.address == info.address => drop(self.found.remove(&id)),
                _ => drop(self.found.insert(id, (info, registered(&id).to_owned()))),
            }
        }
        let live = core.cluster.connected_brokers();
        let mine = node.identity();
        while let Some(answer) = self.status_requests.try_join_next() {
            let answer = answer.ok().flatten();
            let answer = answer.filter(|answer| {
                let answerer = answer.answerer.as_ref();
                answer.founded == mine.cluster_id
                    && !answerer.is_some_and(|one| is_abandoned(&generation, one))
            });
            for (id, info) in bootstrap::addresses(&answer) {
                if !live.contains(&id) {
                    self.found.insert(id, (info, registered(&id).to_owned()));
                }
            }
        }
        for (id, (info, _)) in &self.found {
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
                self.ask(&core.cluster, peers, seed, &mine);
            }
        }
    }

    fn ask(&mut self, cluster: &Arc<Cluster>, peers: &Peers, seed: &str, me: &pb::PeerIdentity) {
        let (cluster, peers, seed) = (Arc::clone(cluster), peers.clone(), seed.to_owned());
        let request = pb::StatusRequest {
            asker: Some(me.clone()),
            seed: seed.clone(),
        };
        self.status_requests.spawn(async move {
            let answer = peers.status(&seed, request).await.ok();
            cluster.changed();
            answer
        });
    }
}

/// Whether the broker's data directory was abandoned in an unclean recovery.
fn is_abandoned(generation: &Generation, broker: &pb::PeerIdentity) -> bool {
    Uuid::from_slice(&broker.directory_id).is_ok_and(|directory| generation.is_abandoned(directory))
}
