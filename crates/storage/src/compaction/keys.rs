//! Maps each key to its newest offset, in a fixed amount of memory. Keys are identified by their
//! 128-bit XXH3 hash.
//!
//! A general-purpose hash map would need twice the memory, because it rounds its size up to a power
//! of two and pads its entries.

use timberline_record::RecordRef;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Four hash words, then the offset relative to [`KeyMap::before`]. An offset of 0 marks a free
/// slot.
type Slot = [u32; 5];

/// The maximum load factor for linear probing, in percent.
const LOAD_PERCENT: usize = 80;

/// A key's hash and its first probe slot in a specific map.
#[derive(Clone, Copy)]
pub(super) struct Hashed {
    words: [u32; 4],
    first_slot: usize,
}

/// A hash map from record keys to offsets. It uses open addressing and never removes entries.
pub(super) struct KeyMap {
    slots: Vec<Slot>,
    remaining_capacity: usize,
    seed: u64,
    /// The offset preceding the first inserted offset.
    before: Option<i64>,
}

impl KeyMap {
    /// Creates a map for `keys` keys, limited by `memory_bytes`. At least one key always fits.
    pub(super) fn new(keys: u64, memory_bytes: u64, seed: u64) -> KeyMap {
        let slots = keys
            .saturating_mul(2)
            .min(memory_bytes / size_of::<Slot>() as u64)
            .max(2) as usize;
        KeyMap {
            slots: vec![[0; 5]; slots],
            remaining_capacity: slots * LOAD_PERCENT / 100,
            seed,
            before: None,
        }
    }

    /// Records a key's offset. Offsets must increase. Returns false and changes nothing if the
    /// entry does not fit.
    pub(super) fn insert(&mut self, key: Hashed, offset: i64) -> bool {
        let Ok(distance) = u32::try_from(offset - *self.before.get_or_insert(offset - 1)) else {
            return false;
        };
        let (at, [a, b, c, d]) = (self.slot_of(key), key.words);
        if self.slots[at][4] == 0 {
            let Some(remaining) = self.remaining_capacity.checked_sub(1) else {
                return false;
            };
            self.remaining_capacity = remaining;
        }
        self.slots[at] = [a, b, c, d, distance];
        true
    }

    /// The latest offset recorded for a key.
    pub(super) fn newest(&self, key: Hashed) -> Option<i64> {
        let before = self.before?;
        let distance = self.slots[self.slot_of(key)][4];
        (distance > 0).then(|| before + i64::from(distance))
    }

    /// Fills `keys` with the records' key hashes and prefetches their slots. A tight loop overlaps
    /// the cache misses, which would otherwise take half of a pass.
    pub(super) fn hash_all(&self, records: &[RecordRef<'_>], keys: &mut Vec<Option<Hashed>>) {
        keys.clear();
        keys.extend(
            records
                .iter()
                .map(|record| record.key.map(|key| self.hash(key))),
        );
        // Probing often goes on into the next cache line.
        let last = self.slots.len() - 1;
        let read = |at: usize| self.slots[at][0] ^ self.slots[(at + 2).min(last)][4];
        let firsts = keys.iter().flatten().map(|key| key.first_slot);
        std::hint::black_box(firsts.map(read).fold(0, u32::wrapping_add));
    }

    fn hash(&self, key: &[u8]) -> Hashed {
        let hash = xxh3_128_with_seed(key, self.seed);
        let word = |shift: u32| (hash >> shift) as u32;
        Hashed {
            words: [word(0), word(32), word(64), word(96)],
            first_slot: (((hash >> 64) * self.slots.len() as u128) >> 64) as usize,
        }
    }

    /// The slot that holds the key, or the free slot for inserting it. At least one slot is always
    /// free.
    fn slot_of(&self, key: Hashed) -> usize {
        let mut at = key.first_slot;
        while self.slots[at][4] != 0 && self.slots[at][..4] != key.words {
            at = if at + 1 == self.slots.len() {
                0
            } else {
                at + 1
            };
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_map_accepts_only_existing_keys() {
        let mut keys = KeyMap::new(1_000, 200, 1);
        let taken = (0..20u8)
            .take_while(|n| keys.insert(keys.hash(&[*n]), i64::from(*n)))
            .count();
        assert_eq!(taken, 8);
        assert!(keys.insert(keys.hash(&[3]), 30));
        assert_eq!(
            [0, 3, 8].map(|n| keys.newest(keys.hash(&[n]))),
            [Some(0), Some(30), None]
        );
    }

    #[test]
    fn offsets_that_lie_far_apart_need_another_map() {
        let mut keys = KeyMap::new(10, 1 << 20, 1);
        assert!(keys.insert(keys.hash(b""), 1 << 40));
        assert!(!keys.insert(keys.hash(b""), 1 << 41));
        assert_eq!(keys.newest(keys.hash(b"")), Some(1 << 40));
    }
}
