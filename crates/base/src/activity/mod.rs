//! What a broker remembers about consumers, as evidence for `group explain`. Everything is kept in
//! memory, within fixed limits.
//!
//! Fetch requests name no group. They are attributed to a group by the identity of the client,
//! which also appears in its group requests.

mod clients;
mod fetches;
mod history;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub use clients::{ClientActivity, Denial};
pub use fetches::{Fetcher, Fetches};
pub use history::{Event, FailedCommit, GroupHistory, Histories, Progress, Rejection};

/// A hash of a client's user, host and client ID. It is the same on every broker.
pub type ClientKey = u64;

/// Rates are averaged over one to two such windows.
const RATE_WINDOW: Duration = Duration::from_secs(15);

/// Estimates how fast an offset advances.
#[derive(Clone, Copy, Debug)]
struct Rate {
    older: (Instant, i64),
    newer: (Instant, i64),
}

impl Rate {
    fn new(now: Instant, offset: i64) -> Rate {
        Rate {
            older: (now, offset),
            newer: (now, offset),
        }
    }

    fn observe(&mut self, now: Instant, offset: i64) {
        if now - self.newer.0 >= RATE_WINDOW {
            self.older = std::mem::replace(&mut self.newer, (now, offset));
        }
    }

    /// Offsets per second, or `None` during the first second.
    fn per_second(&self, now: Instant, offset: i64) -> Option<f64> {
        let seconds = (now - self.older.0).as_secs_f64();
        (seconds >= 1.0).then(|| (offset - self.older.1).max(0) as f64 / seconds)
    }
}

/// A map that keeps only the `MAX` most recently updated entries.
#[derive(Debug)]
struct Recent<K, V, const MAX: usize>(BTreeMap<K, (Instant, V)>);

impl<K, V, const MAX: usize> Default for Recent<K, V, MAX> {
    fn default() -> Self {
        Recent(BTreeMap::new())
    }
}

impl<K: Ord, V: Default, const MAX: usize> Recent<K, V, MAX> {
    fn update(&mut self, key: K, now: Instant) -> &mut V {
        if self.0.len() >= MAX && !self.0.contains_key(&key) {
            // Evict a quarter at once, so that a flood of new keys stays cheap.
            let mut times: Vec<Instant> = self.0.values().map(|(at, _)| *at).collect();
            let cutoff = *times.select_nth_unstable(MAX / 4).1;
            self.0.retain(|_, (at, _)| *at > cutoff);
        }
        let (at, value) = self.0.entry(key).or_insert_with(|| (now, V::default()));
        *at = now;
        value
    }

    /// The entries that were updated within `age`.
    fn within(&self, age: Duration) -> impl Iterator<Item = (&K, &V)> {
        let recent = self
            .0
            .iter()
            .filter(move |(_, (at, _))| at.elapsed() <= age);
        recent.map(|(key, (_, value))| (key, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_keys_is_bounded_and_spares_active_entries() {
        let (mut recent, start) = (Recent::<u64, u64, 100>::default(), Instant::now());
        for key in 1..=10_000 {
            let now = start + Duration::from_millis(key);
            *recent.update(0, now) += 1;
            recent.update(key, now);
            assert!(recent.0.len() <= 100);
        }
        assert_eq!(*recent.update(0, start), 10_000);
    }

    #[test]
    fn a_rate_forgets_an_old_burst() {
        let start = Instant::now();
        let at = |seconds: i64| start + Duration::from_secs(seconds as u64);
        let mut rate = Rate::new(start, 0);
        (1..=40).for_each(|second| rate.observe(at(second), 1_000_000 + 10 * second));
        assert_eq!(rate.per_second(at(40), 1_000_400), Some(10.0));
    }
}
