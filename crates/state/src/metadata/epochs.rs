//! Tracks granted producer epochs so that none is granted twice.
//!
//! Only IDs whose epoch was raised have an entry, up to [`TRACKED_PRODUCERS_MAX`]. A producer whose
//! entry may have been evicted gets a new ID instead, which is always safe.

use std::collections::{HashMap, VecDeque};

/// Maximum tracked producer IDs; the oldest is evicted first.
pub(crate) const TRACKED_PRODUCERS_MAX: usize = 16_384;

/// The highest epoch granted to each producer ID.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Epochs {
    highest: HashMap<i64, i32>,
    /// Producer IDs, in the order of their first epoch bump.
    order: VecDeque<i64>,
    evicted_below: i64,
}

impl Epochs {
    /// Creates an empty set in which the epochs of producer IDs below the given ID are unknown.
    pub fn new(evicted_below: i64) -> Epochs {
        Epochs {
            evicted_below,
            ..Epochs::default()
        }
    }

    /// The highest epoch granted to an ID; `None` when that is not known any more.
    pub fn highest(&self, id: i64) -> Option<i32> {
        match self.highest.get(&id) {
            Some(&epoch) => Some(epoch),
            None => (id >= self.evicted_below).then_some(0),
        }
    }

    /// The producer ID below which granted epochs may have been evicted.
    pub fn evicted_below(&self) -> i64 {
        self.evicted_below
    }

    /// IDs and their highest epochs, in eviction order.
    pub fn iter(&self) -> impl Iterator<Item = (i64, i32)> {
        self.order
            .iter()
            .filter_map(|id| self.highest.get(id).map(|&epoch| (*id, epoch)))
    }

    /// Records a grant. Returns false unless the epoch exceeds all earlier ones.
    pub fn grant(&mut self, id: i64, epoch: i32) -> bool {
        if let Some(highest) = self.highest.get_mut(&id) {
            let above = epoch > *highest;
            *highest = epoch.max(*highest);
            return above;
        }
        if self.order.len() == TRACKED_PRODUCERS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.highest.remove(&oldest);
            self.evicted_below = self.evicted_below.max(oldest.saturating_add(1));
        }
        self.order.push_back(id);
        self.highest.insert(id, epoch);
        true
    }
}
