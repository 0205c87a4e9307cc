//! What this broker tells the others: whom it is connected to, what it leads, and what those lead whom another one can't hear.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Cluster, leadership};
use crate::partition::METADATA;

/// Between two looks for the controller.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often a broker says again what it leads and who is in sync.
const TELL_AGAIN_EVERY: Duration = Duration::from_secs(5);

impl Cluster {
    pub(super) fn tell_connected(&self) {
        if let Some(peers) = &self.peers {
            peers.tell_connected(self.connections.read().here());
        }
    }

    /// Tells all other brokers.
    pub(crate) fn announce(&self, leaderships: Vec<pb::Leadership>) {
        let Some(peers) = self.peers.as_ref().filter(|_| !leaderships.is_empty()) else {
            return;
        };
        for &broker in self.brokers.load().keys() {
            if broker != self.me {
                peers.gossip(broker, leaderships.clone());
            }
        }
    }

    /// Looks for the controller, and says again what this broker leads: news may get lost, and nobody would notice.
    pub(crate) async fn keep_telling(self: Arc<Self>) {
        let mut told_at = Instant::now();
        let mut unknown = HashSet::new();
        let mut cut = BTreeSet::new();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.look_at_connections(&mut cut);
            self.look_for_controller();
            if told_at.elapsed() < TELL_AGAIN_EVERY {
                continue;
            }
            told_at = Instant::now();
            self.forget_unknown(&mut unknown);
            self.tell_connected();
            for &broker in self.brokers.load().keys() {
                if broker != self.me {
                    self.announce_all(broker);
                }
            }
        }
    }

    /// Brokers that are cut off from each other since the last look are told what the other one leads.
    fn look_at_connections(&self, before: &mut BTreeSet<(i32, i32)>) {
        let now = Instant::now();
        let changed = self.connections.write().look(now);
        let cut: BTreeSet<(i32, i32)> = self.connections.read().cut(now).collect();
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

    /// Forgets who leads topics that were not in the metadata the last time either: who has not heard yet that they are deleted tells
    /// of them once more.
    fn forget_unknown(&self, before: &mut HashSet<Uuid>) {
        let mut claims = self.claims.write();
        let topics: HashSet<Uuid> = claims.keys().map(|(topic, _)| *topic).collect();
        let is_unknown = |id: &Uuid| *id != METADATA.0 && self.directory.by_id(*id).is_none();
        let unknown: HashSet<Uuid> = topics.into_iter().filter(is_unknown).collect();
        claims.retain(|(topic, _), _| !(unknown.contains(topic) && before.contains(topic)));
        *before = unknown;
    }

    fn look_for_controller(&self) {
        let mut missed = self.controller_missed_at.lock();
        match self.controller() {
            Some(_) => *missed = None,
            None => *missed = missed.or_else(|| Some(Instant::now())),
        }
    }

    /// Tells one broker everything that this one leads, what it led last, and what those lead that are cut off from that broker.
    pub(crate) fn announce_all(&self, to: i32) {
        let Some(peers) = &self.peers else { return };
        let cut_off = self.connections.read().cut_off_from(to, Instant::now());
        let is_told = |broker: i32| broker == self.me || cut_off.contains(&broker);
        let claims = self.claims.read();
        let mine = claims
            .iter()
            .filter(|(_, claim)| claim.broker.is_some_and(is_told) || claim.led_in.is_some())
            .map(|(place, claim)| pb::Leadership {
                stepped_down: claim.led_in.is_some(),
                ..leadership(
                    *place,
                    claim.led_in.unwrap_or(claim.term),
                    claim.broker.unwrap_or(self.me),
                    claim.in_sync.clone(),
                )
            });
        peers.gossip(to, mine.collect());
    }
}
