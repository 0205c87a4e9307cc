//! Tracks which brokers are connected to each other.
//!
//! Two brokers may be disconnected from each other while other brokers reach both. The two still
//! count as live, and the other brokers relay liveness and leadership updates between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A broker that has been connected to other peers, but not to this broker, for this long counts as
/// live. All peers detect a real failure sooner.
const INDIRECTLY_LIVE_AFTER: Duration = Duration::from_secs(1);

/// This broker's view of the connections between brokers.
pub(super) struct Connections {
    me: i32,
    /// Brokers that this one is connected to, itself included.
    connected: BTreeSet<i32>,
    /// The connections that each peer last reported.
    reported: BTreeMap<i32, BTreeSet<i32>>,
    /// When each pair of otherwise reachable brokers became disconnected. The lower ID comes first.
    disconnected_since: BTreeMap<(i32, i32), Instant>,
    /// `connected` plus the brokers that are connected only to peers.
    live: BTreeSet<i32>,
}

impl Connections {
    pub(super) fn new(me: i32) -> Connections {
        Connections {
            me,
            connected: BTreeSet::from([me]),
            reported: BTreeMap::new(),
            disconnected_since: BTreeMap::new(),
            live: BTreeSet::from([me]),
        }
    }

    /// Records an opened or closed connection. Returns whether anything changed.
    pub(super) fn set(&mut self, broker: i32, is_connected: bool, now: Instant) -> bool {
        let changed = match is_connected {
            true => self.connected.insert(broker),
            false => self.connected.remove(&broker),
        };
        if !is_connected {
            self.reported.remove(&broker);
        }
        self.refresh(now);
        changed
    }

    /// Records a peer's connections. Returns whether the set of live brokers changed.
    pub(super) fn record_report(
        &mut self,
        from: i32,
        connected: BTreeSet<i32>,
        now: Instant,
    ) -> bool {
        if self.connected.contains(&from) && from != self.me {
            self.reported.insert(from, connected);
        }
        self.refresh(now)
    }

    /// Recomputes the set of live brokers and returns whether it changed.
    pub(super) fn refresh(&mut self, now: Instant) -> bool {
        let known: BTreeSet<i32> = self.reported.values().flatten().copied().collect();
        let known: BTreeSet<i32> = known.union(&self.connected).copied().collect();
        let mut cut = BTreeMap::new();
        let local = (self.me, &self.connected);
        let all = self.reported.iter().map(|(id, others)| (*id, others));
        for (id, others) in all.chain([local]) {
            for other in known.difference(others).filter(|other| **other != id) {
                let pair = (id.min(*other), id.max(*other));
                cut.insert(
                    pair,
                    self.disconnected_since.get(&pair).copied().unwrap_or(now),
                );
            }
        }
        self.disconnected_since = cut;
        let mut live = self.connected.clone();
        live.extend(self.disconnected_from(self.me, now));
        let changed = self.live != live;
        self.live = live;
        changed
    }

    /// Live brokers that have been disconnected from `broker` for some time.
    pub(super) fn disconnected_from(&self, broker: i32, now: Instant) -> Vec<i32> {
        let pairs = self.disconnected_pairs(now);
        let others = pairs.filter_map(|(a, b)| match broker {
            _ if a == broker => Some(b),
            _ if b == broker => Some(a),
            _ => None,
        });
        others.collect()
    }

    /// Pairs of live brokers that have been disconnected from each other for some time.
    pub(super) fn disconnected_pairs(&self, now: Instant) -> impl Iterator<Item = (i32, i32)> {
        let is_old = move |since: &Instant| now.duration_since(*since) >= INDIRECTLY_LIVE_AFTER;
        let pairs = self
            .disconnected_since
            .iter()
            .filter(move |(_, since)| is_old(since));
        pairs.map(|(pair, _)| *pair)
    }

    /// Brokers that this one is connected to, itself included.
    pub(super) fn connected(&self) -> &BTreeSet<i32> {
        &self.connected
    }

    /// Live brokers, whether or not they are connected to this broker.
    pub(super) fn live(&self) -> &BTreeSet<i32> {
        &self.live
    }

    /// The member of `brokers` with the most connections, if it has more than this broker.
    pub(super) fn best_connected(&self, brokers: &[i32]) -> Option<i32> {
        let count = |id: &i32| self.reported.get(id).map_or(0, BTreeSet::len);
        let best = brokers.iter().copied().max_by_key(count)?;
        (self.live != self.connected && count(&best) > self.connected.len()).then_some(best)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = INDIRECTLY_LIVE_AFTER;

    fn three_brokers(now: Instant) -> Connections {
        let mut connections = Connections::new(1);
        for other in [2, 3] {
            connections.set(other, true, now);
            connections.record_report(other, BTreeSet::from([1, 2, 3]), now);
        }
        assert_eq!(connections.disconnected_pairs(now + LATER).count(), 0);
        connections
    }

    #[test]
    fn a_broker_connected_only_to_peers_is_live() {
        let started = Instant::now();
        let mut connections = three_brokers(started);
        connections.set(3, false, started);
        assert_eq!(
            connections.live(),
            &BTreeSet::from([1, 2]),
            "it may be dead"
        );
        assert!(connections.refresh(started + LATER));
        assert_eq!(connections.live(), &BTreeSet::from([1, 2, 3]));
        assert_eq!(connections.connected(), &BTreeSet::from([1, 2]));
        assert_eq!(
            connections
                .disconnected_pairs(started + LATER)
                .collect::<Vec<_>>(),
            [(1, 3)]
        );
        assert_eq!(connections.best_connected(&[1, 2]), Some(2));
        // Broker 3 eventually fails, and broker 2 notices.
        assert!(connections.record_report(2, BTreeSet::from([1, 2]), started + LATER));
        assert_eq!(connections.live(), &BTreeSet::from([1, 2]));
        assert_eq!(connections.best_connected(&[1, 2]), None);
    }

    #[test]
    fn disconnections_between_peers_are_tracked() {
        let started = Instant::now();
        let mut connections = three_brokers(started);
        connections.record_report(2, BTreeSet::from([1, 2]), started);
        assert!(
            connections.disconnected_from(2, started).is_empty(),
            "it may just be new"
        );
        connections.record_report(3, BTreeSet::from([1, 3]), started);
        assert_eq!(connections.disconnected_from(2, started + LATER), [3]);
        assert_eq!(connections.disconnected_from(3, started + LATER), [2]);
        assert_eq!(connections.best_connected(&[2, 3]), None);
        // The first report of a reconnection counts, because the other broker's report is older.
        connections.record_report(2, BTreeSet::from([1, 2, 3]), started + LATER);
        connections.record_report(3, BTreeSet::from([1, 2, 3]), started + LATER);
        assert_eq!(
            connections.disconnected_pairs(started + LATER * 2).count(),
            0
        );
    }

    #[test]
    fn a_broker_disconnected_from_all_is_dead() {
        let started = Instant::now();
        let mut connections = three_brokers(started);
        connections.set(3, false, started);
        connections.record_report(2, BTreeSet::from([1, 2]), started);
        assert!(!connections.refresh(started + LATER * 9));
        assert_eq!(connections.live(), &BTreeSet::from([1, 2]));
    }

    #[test]
    fn brokers_that_send_no_reports_are_not_considered_disconnected() {
        let started = Instant::now();
        let mut connections = Connections::new(1);
        connections.set(2, true, started);
        connections.set(3, true, started);
        connections.set(3, false, started);
        connections.refresh(started + LATER * 9);
        assert_eq!(connections.live(), &BTreeSet::from([1, 2]));
        assert_eq!(
            connections.disconnected_pairs(started + LATER * 9).count(),
            0
        );
    }
}
