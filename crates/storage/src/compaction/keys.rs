//! The newest offset of each key, in a fixed amount of memory. A key is known by its XXH3 of 128 bits.
//!
//! A general hash map would need twice as much: it rounds its size up to a power of two, and pads its entries.

use timberline_record::{Result, Unpacked};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Four words of the hash, then the offset counted from [`KeyMap::before`]; 0 there: the slot is free.
type Slot = [u32; 5];

/// Of 100 slots so many are used at most: probing is linear.
const LOAD_PERCENT: usize = 80;
/// More slots would push each other out of the cache.
const PREFETCHED_MAX: usize = 8192;

/// Open addressing; nothing is ever removed.
pub(super) struct KeyMap {
    slots: Vec<Slot>,
    room: usize,
    seed: u64,
    /// The offset before the first one that was put in.
    before: Option<i64>,
}

impl KeyMap {
    /// For so many keys, as far as they fit into `memory_bytes`; for one in any case.
    pub(super) fn new(keys: u64, memory_bytes: u64, seed: u64) -> KeyMap {
        let slots = keys
            .saturating_mul(2)
            .min(memory_bytes / size_of::<Slot>() as u64)
            .max(2) as usize;
        KeyMap {
            slots: vec![[0; 5]; slots],
            room: slots * LOAD_PERCENT / 100,
            seed,
            before: None,
        }
    }

    /// Notes a key; offsets come in order. False: there is no room for it, and nothing is changed.
    pub(super) fn insert(&mut self, key: &[u8], offset: i64) -> bool {
        let Ok(distance) = u32::try_from(offset - *self.before.get_or_insert(offset - 1)) else {
            return false;
        };
        let (at, [a, b, c, d]) = self.slot_of(key);
        if self.slots[at][4] == 0 {
            let Some(room) = self.room.checked_sub(1) else {
                return false;
            };
            self.room = room;
        }
        self.slots[at] = [a, b, c, d, distance];
        true
    }

    /// The last offset that was noted for a key.
    pub(super) fn newest(&self, key: &[u8]) -> Option<i64> {
        let before = self.before?;
        let distance = self.slots[self.slot_of(key).0][4];
        (distance > 0).then(|| before + i64::from(distance))
    }

    /// Brings the slots of a batch's keys into the processor's cache. In a tight loop the misses overlap; one by one they are half of a pass.
    pub(super) fn prefetch(&self, batch: &Unpacked<'_>) -> Result<()> {
        let mut firsts = Vec::new();
        batch.for_each(|record| {
            if firsts.len() < PREFETCHED_MAX {
                firsts.extend(record.key.map(|key| self.first_slot(key).0));
            }
        })?;
        // Probing often goes on into the next cache line.
        let read =
            |&at: &usize| self.slots[at][0] ^ self.slots[(at + 2).min(self.slots.len() - 1)][4];
        std::hint::black_box(firsts.iter().map(read).fold(0, u32::wrapping_add));
        Ok(())
    }

    /// Where probing for a key begins, and its hash.
    fn first_slot(&self, key: &[u8]) -> (usize, [u32; 4]) {
        let hash = xxh3_128_with_seed(key, self.seed);
        let words = [0, 32, 64, 96].map(|shift| (hash >> shift) as u32);
        let at = (((hash >> 64) * self.slots.len() as u128) >> 64) as usize;
        (at, words)
    }

    /// Where the key is, or would go. Some slot is always free.
    fn slot_of(&self, key: &[u8]) -> (usize, [u32; 4]) {
        let (mut at, words) = self.first_slot(key);
        while self.slots[at][4] != 0 && self.slots[at][..4] != words {
            at = if at + 1 == self.slots.len() {
                0
            } else {
                at + 1
            };
        }
        (at, words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_map_takes_only_keys_that_it_has() {
        let mut keys = KeyMap::new(1_000, 200, 1);
        let taken = (0..20u8)
            .take_while(|n| keys.insert(&[*n], i64::from(*n)))
            .count();
        assert_eq!(taken, 8);
        assert!(keys.insert(&[3], 30));
        assert_eq!(
            [0, 3, 8].map(|n| keys.newest(&[n])),
            [Some(0), Some(30), None]
        );
    }

    #[test]
    fn offsets_that_lie_far_apart_need_another_map() {
        let mut keys = KeyMap::new(10, 1 << 20, 1);
        assert!(keys.insert(b"", 1 << 40));
        assert!(!keys.insert(b"", 1 << 41));
        assert_eq!(keys.newest(b""), Some(1 << 40));
    }
}
