//! Sends this broker's connection list and leadership updates to peers, and relays leadership
//! updates between peers that are disconnected from each other.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::tasks::Task;
use timberline_peer::Condition;
use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Topology, leadership};
use crate::partition::METADATA;

/// Interval between checks of the controller and connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for resending leadership updates, which include the in-sync replicas.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(5);

impl Topology {
    pub(super) fn report_connected(&self) {
        if let Some(peers) = &self.peers {
            let condition = Condition {
                has_disk_failed: self.has_disk_failed(self.me),
                is_disk_full: self.is_disk_full(self.me),
                is_stopping: self.is_leaving(),
            };
            peers.report_connected(self.connections.read().connected(), condition);
        }
    }

    /// Sends leadership updates to all peers.
    pub fn announce(&self, leaderships: Vec<pb::Leadership>) {
        let Some(peers) = self.peers.as_ref().filter(|_| !leaderships.is_empty()) else {
            return;
        };
        for &broker in self.brokers.load().keys() {
            if broker != self.me {
                peers.gossip(broker, leaderships.clone());
            }
        }
    }

    /// Monitors the controller and periodically resends leadership updates, because they can be
    /// lost silently.
    pub async fn run_gossip(self: Arc<Self>, task: Task) {
        task.reports_every(CHECK_INTERVAL);
        let mut sent_at = Instant::now();
        let mut unknown = HashSet::new();
        let mut cut = BTreeSet::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check_connections(&mut cut);
            self.check_controller();
            task.works();
            if sent_at.elapsed() < GOSSIP_INTERVAL {
                continue;
            }
            sent_at = Instant::now();
            self.evict_unknown_topics(&mut unknown);
            self.report_connected();
            for &broker in self.brokers.load().keys() {
                if broker != self.me {
                    self.announce_all(broker);
                }
            }
        }
    }

    /// Relays leadership updates between brokers that became disconnected from each other since the
    /// last check.
    fn check_connections(&self, before: &mut BTreeSet<(i32, i32)>) {
        let now = Instant::now();
        let changed = self.connections.write().refresh(now);
        let cut: BTreeSet<(i32, i32)> = self.connections.read().disconnected_pairs(now).collect();
        for (one, other) in cut.difference(before) {
            tracing::warn!(
                one,
                other,
                "two brokers are not connected to each other, although other brokers reach both"
            );
            for broker in [*one, *other] {
                self.announce_all(broker);
            }
        }
        *before = cut;
        if changed {
            self.changed();
        }
    }

    /// Drops the leadership claims of topics that were missing from the metadata in two consecutive
    /// checks. A lagging peer may still report deleted topics.
    fn evict_unknown_topics(&self, before: &mut HashSet<Uuid>) {
        let mut claims = self.claims.write();
        let topics: HashSet<Uuid> = claims.keys().map(|(topic, _)| *topic).collect();
        let is_unknown = |id: &Uuid| *id != METADATA.0 && self.directory.by_id(*id).is_none();
        let unknown: HashSet<Uuid> = topics.into_iter().filter(is_unknown).collect();
        claims.retain(|(topic, _), _| !(unknown.contains(topic) && before.contains(topic)));
        *before = unknown;
    }

    fn check_controller(&self) {
        let mut missed = self.controller_missed_at.lock();
        match self.controller() {
            Some(_) => *missed = None,
            None => *missed = missed.or_else(|| Some(Instant::now())),
        }
    }

    /// Announces to broker `to` the partitions that this broker leads or was the last to lead, and
    /// those led by brokers disconnected from `to`.
    pub fn announce_all(&self, to: i32) {
        let Some(peers) = &self.peers else { return };
        let cut_off = self
            .connections
            .read()
            .disconnected_from(to, Instant::now());
        let should_announce = |broker: i32| broker == self.me || cut_off.contains(&broker);
        let claims = self.claims.read();
        let announced = claims
            .iter()
            .filter(|(_, claim)| {
                claim.broker.is_some_and(should_announce) || claim.led_in.is_some()
            })
            .map(|(topic_partition, claim)| pb::Leadership {
                stepped_down: claim.led_in.is_some(),
                ..leadership(
                    *topic_partition,
                    claim.led_in.unwrap_or(claim.term),
                    claim.broker.unwrap_or(self.me),
                    claim.in_sync.clone(),
                )
            });
        peers.gossip(to, announced.collect());
    }
}
