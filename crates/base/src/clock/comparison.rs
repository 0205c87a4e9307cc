//! Compares a broker's wall clock with those of its peers to derive the cluster time and the
//! reference time for the age of stored data. Reads no clock itself, so that a simulator can
//! control every clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_storage::{Ages, RaftLog, Store};

use super::agreed::{AgreedTime, ClockReadings, JUMP_MS};

pub use super::agreed::Change;

/// How long a peer's clock reading stays valid, in ms.
const READING_VALID_MS: i64 = 60_000;
/// Clock skew above this many ms is reported to operators.
pub(super) const SKEW_WARNING_MS: i64 = 5_000;

timberline_record::injected_bugs! {
    cfg(feature = "simulation");
    /// The bugs that the simulation must detect.
    ALL = [
        /// Computes the age of stored data from the local clock alone.
        AgeByOwnClock,
        /// Ignores the reference time for data ages that was saved before a restart.
        ForgetAges,
    ];
}

/// The latest append time in these logs.
pub(super) fn newest_ms(logs: &[Arc<RaftLog>]) -> Option<i64> {
    let newest_ms = logs.iter().map(|log| log.last_append_time_ms()).max();
    newest_ms.filter(|newest| *newest > 0)
}

/// The reference time for the age of stored data, as of the broker's last stop.
pub fn ages_before(store: &Store, logs: &[Arc<RaftLog>]) -> Option<Ages> {
    store.saved_ages().or(newest_ms(logs).map(Ages::at))
}

#[derive(Clone, Copy, Debug)]
struct PeerReading {
    at_ms: i64,
    /// The peer's wall clock minus the local monotonic clock.
    offset_ms: i64,
}

/// One broker's view of all brokers' clocks.
#[derive(Debug)]
pub struct Comparison {
    agreed: AgreedTime,
    /// The latest reading from each peer.
    peer_clocks: BTreeMap<i32, PeerReading>,
    injected_bug: Option<Bug>,
}

impl Comparison {
    /// Starts from the local clock and the result of [`ages_before`].
    pub fn new(steady_ms: i64, own_ms: i64, before: Option<Ages>) -> Comparison {
        Comparison {
            agreed: AgreedTime::new(steady_ms, own_ms, before),
            peer_clocks: BTreeMap::new(),
            injected_bug: None,
        }
    }

    /// Creates a comparison with an injected bug.
    #[cfg(feature = "simulation")]
    pub fn with_injected_bug(
        steady_ms: i64,
        own_ms: i64,
        before: Option<Ages>,
        bug: Bug,
    ) -> Comparison {
        let before = before.filter(|_| bug != Bug::ForgetAges);
        Comparison {
            injected_bug: Some(bug),
            ..Comparison::new(steady_ms, own_ms, before)
        }
    }

    /// The agreed time minus the monotonic clock.
    pub fn offset_ms(&self) -> i64 {
        self.agreed.offset_ms()
    }

    /// Whether a majority of the brokers has agreed on the time.
    pub fn has_majority(&self) -> bool {
        self.agreed.has_majority()
    }

    /// See [`AgreedTime::mark_provisional`].
    pub(super) fn mark_provisional(&mut self) {
        self.agreed.mark_provisional();
    }

    /// See [`AgreedTime::pending_change_ms`].
    pub(super) fn pending_change_ms(&self) -> i64 {
        self.agreed.pending_change_ms()
    }

    /// How far the local clock is ahead of the agreed time.
    pub(super) fn skew_ms(&self) -> i64 {
        self.agreed.skew_ms()
    }

    /// The reference time for computing the age of stored data.
    pub fn ages(&self, steady_ms: i64) -> Ages {
        match Bug::AgeByOwnClock.is_injected(self.injected_bug) {
            true => Ages::at(steady_ms + self.offset_ms() + self.agreed.skew_ms()),
            false => self.agreed.ages(steady_ms),
        }
    }

    /// Returns the append time of a new record, given the previous record's time `last_ms`. The
    /// result is never earlier than `last_ms`, unless `last_ms` came from a wrong clock.
    pub fn append_time_ms(&self, steady_ms: i64, now_ms: i64, last_ms: i64) -> i64 {
        match last_ms - now_ms > JUMP_MS && self.agreed.is_authoritative(steady_ms) {
            true => now_ms,
            false => now_ms.max(last_ms),
        }
    }

    /// Brokers whose clock differs from the agreed time by seconds, possibly including `me`.
    pub(super) fn skewed_brokers(&self, me: i32) -> Vec<i32> {
        let agreed_ms = self.agreed.offset_ms();
        let others = self.peer_clocks.iter();
        let others =
            others.filter(|(_, peer)| (peer.offset_ms - agreed_ms).abs() > SKEW_WARNING_MS);
        let local = (self.agreed.skew_ms().abs() > SKEW_WARNING_MS).then_some(me);
        others.map(|(id, _)| *id).chain(local).collect()
    }

    /// Records a peer's wall clock, read between the two monotonic times.
    pub fn record_peer_time(
        &mut self,
        broker: i32,
        wall_ms: i64,
        requested_ms: i64,
        responded_ms: i64,
    ) {
        let middle_ms = requested_ms + (responded_ms - requested_ms) / 2;
        let reading = PeerReading {
            at_ms: responded_ms,
            offset_ms: wall_ms - middle_ms,
        };
        self.peer_clocks.insert(broker, reading);
    }

    /// Applies a local clock reading. `brokers` is the cluster size.
    pub fn update(&mut self, steady_ms: i64, own_ms: i64, brokers: usize) -> Change {
        self.peer_clocks
            .retain(|_, reading| steady_ms - reading.at_ms <= READING_VALID_MS);
        let reported = self.peer_clocks.values().map(|peer| peer.offset_ms);
        let others_ms: Vec<i64> = reported.collect();
        self.agreed.update(&ClockReadings {
            steady_ms,
            own_ms,
            others_ms: &others_ms,
            brokers: brokers.max(1),
        })
    }
}
