//! A network that drops, duplicates, delays and reorders messages, and blocks directed links.
//! Entries use a separate bandwidth-limited link per broker pair.

use std::collections::{BTreeMap, BTreeSet};

use harness::rng::Rng;
use timberline_consensus::Envelope;
use timberline_replica::SendCapacity;

use crate::profile::Profile;
use crate::stats::Stats;

/// Maximum delay of an unusually slow message, in ms.
const STRAGGLE_MS: u64 = 1_500;

/// Send queue capacity, in ms of transmission time. The queue may exceed it by one message.
const QUEUE_MS: u64 = 20;

/// Capacity of the priority connection.
const PRIORITY_BYTES: usize = 64 << 10;

/// An ordered link for entries between two brokers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BulkLink {
    /// The time at which the last queued byte is sent, in µs.
    free_at: u64,
}

impl BulkLink {
    /// The available capacity at `now` for the given bandwidth.
    pub(crate) fn capacity(&self, now: u64, bytes_per_ms: u64) -> SendCapacity {
        let waits = self.free_at.saturating_sub(now * 1_000);
        let left = (QUEUE_MS * 1_000).saturating_sub(waits);
        SendCapacity {
            bytes: (left * bytes_per_ms / 1_000) as usize,
            // The priority connection is sometimes full.
            priority: if waits > 1_000 { PRIORITY_BYTES } else { 0 },
        }
    }

    /// Enqueues bytes and returns the time until they are sent, in ms.
    pub(crate) fn take(&mut self, now: u64, bytes: usize, bytes_per_ms: u64) -> u64 {
        let from = self.free_at.max(now * 1_000);
        self.free_at = from + bytes as u64 * 1_000 / bytes_per_ms;
        (self.free_at - now * 1_000) / 1_000
    }
}

#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Blocked links, as (sender, receiver).
    blocked: BTreeSet<(usize, usize)>,
    /// The links that carry log entries, keyed by sender and receiver.
    bulk_links: BTreeMap<(usize, usize), BulkLink>,
    /// Whether fault injection has stopped.
    pub(crate) calm: bool,
}

impl Network {
    /// Returns the delivery delay of each copy of a message, in ms.
    pub(crate) fn send(
        &self,
        rng: &mut Rng,
        profile: &Profile,
        stats: &mut Stats,
        (from, to): (usize, usize),
    ) -> Vec<u64> {
        stats.messages += 1;
        if self.blocked.contains(&(from, to)) {
            stats.blocked += 1;
            return Vec::new();
        }
        if self.calm {
            return vec![rng.within(0, profile.latency_ms.min(5))];
        }
        if rng.chance(profile.loss) {
            stats.lost += 1;
            return Vec::new();
        }
        let mut copies = 1;
        if rng.chance(profile.duplication) {
            stats.duplicated += 1;
            copies = 2;
        }
        let delay = |rng: &mut Rng, stats: &mut Stats| {
            if rng.chance(profile.stragglers) {
                stats.stragglers += 1;
                return rng.below(STRAGGLE_MS);
            }
            rng.within(0, profile.latency_ms)
        };
        (0..copies).map(|_| delay(rng, stats)).collect()
    }

    /// The bulk link between two brokers.
    pub(crate) fn bulk_link(&mut self, from: usize, to: usize) -> &mut BulkLink {
        self.bulk_links.entry((from, to)).or_default()
    }

    pub(crate) fn block(&mut self, from: usize, to: usize) {
        self.blocked.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
    }
}

/// Formats a message for the trace.
pub(crate) fn line(envelope: &Envelope) -> String {
    let Envelope {
        from,
        to,
        term,
        body,
        ..
    } = envelope;
    let text = match body {
        timberline_consensus::Body::Append(append) => format!(
            "Append prev {}/{} commit {} frames {:?}",
            append.prev_index,
            append.prev_term,
            append.commit,
            append
                .frames
                .iter()
                .map(|f| (f.header.index, f.header.term))
                .collect::<Vec<_>>()
        ),
        other => format!("{other:?}"),
    };
    format!("n{from}→n{to} t{term} {text}")
}
