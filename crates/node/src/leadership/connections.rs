//! Tracks which brokers are connected to each other.
//!
//! Two brokers may be disconnected from each other while other brokers reach both. The two still
//! count as live, and the other brokers relay liveness and leadership updates between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A broker that has been connected to other peers, but not to this broker, for this long counts as
/// live. All peers detect a real failure sooner.
const LIVES_AFTER: Duration = Duration::from_secs(1);

/// This broker's view of the connections between brokers.
pub(super) struct Connections {
    me: i32,
    /// Brokers that this one is connected to, itself included.
    here: BTreeSet<i32>,
    /// The connections that each peer last reported. Older brokers report none.
    reported: BTreeMap<i32, BTreeSet<i32>>,
    /// When each pair of otherwise reachable brokers became disconnected. The lower ID comes first.
    cut: BTreeMap<(i32, i32), Instant>,
    /// `here` plus the brokers that are connected only to peers.
    live: BTreeSet<i32>,
}

impl Connections {
    pub(super) fn new(me: i32) -> Connections {
        Connections {
            me,
            here: BTreeSet::from([me]),
            reported: BTreeMap::new(),
            cut: BTreeMap::new(),
            live: BTreeSet::from([me]),
        }
    }

    /// Records an opened or closed connection. Returns whether anything changed.
    pub(super) fn set(&mut self, broker: i32, is_there: bool, now: Instant) -> bool {
        let changed = match is_there {
            true => self.here.insert(broker),
            false => self.here.remove(&broker),
        };
        if !is_there {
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
        if self.here.contains(&from) && from != self.me {
            self.reported.insert(from, connected);
        }
        self.refresh(now)
    }

    /// Recomputes the set of live brokers and returns whether it changed.
    pub(super) fn refresh(&mut self, now: Instant) -> bool {
        let known: BTreeSet<i32> = self.reported.values().flatten().copied().collect();
        let known: BTreeSet<i32> = known.union(&self.here).copied().collect();
        let mut cut = BTreeMap::new();
        let mine = (self.me, &self.here);
        let all = self.reported.iter().map(|(id, others)| (*id, others));
        for (id, others) in all.chain([mine]) {
            for other in known.difference(others).filter(|other| **other != id) {
                let pair = (id.min(*other), id.max(*other));
                cut.insert(pair, self.cut.get(&pair).copied().unwrap_or(now));
            }
        }
        self.cut = cut;
        let mut live = self.here.clone();
        live.extend(self.cut_off_from(self.me, now));
        let changed = self.live != live;
        self.live = live;
        changed
    }

    /// Live brokers that have been disconnected from `broker` for some time.
    pub(super) fn cut_off_from(&self, broker: i32, now: Instant) -> Vec<i32> {
        let pairs = self.cut(now);
        let others = pairs.filter_map(|(a, b)| match broker {
            _ if a == broker => Some(b),
            _ if b == broker => Some(a),
            _ => None,
        });
        others.collect()
    }

    /// Pairs of live brokers that have been disconnected from each other for some time.
    pub(super) fn cut(&self, now: Instant) -> impl Iterator<Item = (i32, i32)> {
        let is_old = move |since: &Instant| now.duration_since(*since) >= LIVES_AFTER;
        let pairs = self.cut.iter().filter(move |(_, since)| is_old(since));
        pairs.map(|(pair, _)| *pair)
    }

    /// Brokers that this one is connected to, itself included.
    pub(super) fn here(&self) -> &BTreeSet<i32> {
        &self.here
    }

    /// Live brokers, whether or not they are connected to this broker.
    pub(super) fn live(&self) -> &BTreeSet<i32> {
        &self.live
    }

    /// The member of `brokers` with the most connections, if it has more than this broker.
    pub(super) fn best_connected(&self, brokers: &[i32]) -> Option<i32> {
        let count = |id: &i32| self.reported.get(id).map_or(0, BTreeSet::len);
        let best = brokers.iter().copied().max_by_key(count)?;
        (self.live != self.here && count(&best) > self.here.len()).then_some(best)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = LIVES_AFTER;

    fn three(now: Instant) -> Connections {
        let mut one = Connections::new(1);
        for other in [2, 3] {
            one.set(other, true, now);
            one.record_report(other, BTreeSet::from([1, 2, 3]), now);
        }
        assert_eq!(one.cut(now + LATER).count(), 0);
        one
    }

    #[test]
    fn a_broker_connected_only_to_peers_is_live() {
        let began = Instant::now();
        let mut one = three(began);
        one.set(3, false, began);
        assert_eq!(one.live(), &BTreeSet::from([1, 2]), "it may be dead");
        assert!(one.refresh(began + LATER));
        assert_eq!(one.live(), &BTreeSet::from([1, 2, 3]));
        assert_eq!(one.here(), &BTreeSet::from([1, 2]));
        assert_eq!(one.cut(began + LATER).collect::<Vec<_>>(), [(1, 3)]);
        assert_eq!(one.best_connected(&[1, 2]), Some(2));
        // Broker 3 eventually fails, and broker 2 notices.
        assert!(one.record_report(2, BTreeSet::from([1, 2]), began + LATER));
        assert_eq!(one.live(), &BTreeSet::from([1, 2]));
        assert_eq!(one.best_connected(&[1, 2]), None);
    }

    #[test]
    fn others_that_are_cut_off_from_each_other_are_known() {
        let began = Instant::now();
        let mut one = three(began);
        one.record_report(2, BTreeSet::from([1, 2]), began);
        assert!(one.cut_off_from(2, began).is_empty(), "it may just be new");
        one.record_report(3, BTreeSet::from([1, 3]), began);
        assert_eq!(one.cut_off_from(2, began + LATER), [3]);
        assert_eq!(one.cut_off_from(3, began + LATER), [2]);
        assert_eq!(one.best_connected(&[2, 3]), None);
        // The first report of a reconnection counts, because the other broker's report is older.
        one.record_report(2, BTreeSet::from([1, 2, 3]), began + LATER);
        one.record_report(3, BTreeSet::from([1, 2, 3]), began + LATER);
        assert_eq!(one.cut(began + LATER * 2).count(), 0);
    }

    #[test]
    fn a_broker_disconnected_from_all_is_dead() {
        let began = Instant::now();
        let mut one = three(began);
        one.set(3, false, began);
        one.record_report(2, BTreeSet::from([1, 2]), began);
        assert!(!one.refresh(began + LATER * 9));
        assert_eq!(one.live(), &BTreeSet::from([1, 2]));
    }

    #[test]
    fn brokers_that_send_no_reports_are_not_considered_disconnected() {
        let began = Instant::now();
        let mut one = Connections::new(1);
        one.set(2, true, began);
        one.set(3, true, began);
        one.set(3, false, began);
        one.refresh(began + LATER * 9);
        assert_eq!(one.live(), &BTreeSet::from([1, 2]));
        assert_eq!(one.cut(began + LATER * 9).count(), 0);
    }
}
