//! The write-back cache: entries packed into one buffer, with a hash table of their offsets.
//!
//! An entry needs no allocation and has about 18 bytes of overhead. An entry that outgrows its
//! capacity moves to the end. Space is reclaimed only when the cache is dropped.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::Put;
use crate::error::Result;

/// The entry layout is: flags (1 byte), key length (2), value length (4), value capacity (4), key,
/// value.
const HEADER_BYTES: usize = 11;
/// The entry has a value. Without this flag, the key is deleted.
const PRESENT: u8 = 1;
/// The entry is listed in `changed`.
const CHANGED: u8 = 2;
/// The local store has a value for the entry's key.
const STORED: u8 = 4;

/// A changed entry's key prefix and offset. The prefix decides most comparisons without reading the
/// buffer.
type SortKey = ([u64; 2], u32);

/// An entry's position, valid until the entry is next written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot(u32);

#[derive(Default)]
pub(super) struct Cache {
    entries: Vec<u8>,
    table: HashTable<u32>,
    hasher: DefaultHashBuilder,
    changed: Vec<u32>,
    is_sorted: bool,
}

fn number(entries: &[u8], at: usize) -> usize {
    let bytes = &entries[at..at + 4];
    u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize
}

fn key_at(entries: &[u8], at: u32) -> &[u8] {
    let entry = &entries[at as usize..];
    let length = usize::from(u16::from_le_bytes([entry[1], entry[2]]));
    &entry[HEADER_BYTES..HEADER_BYTES + length]
}

impl Cache {
    pub(super) fn find(&self, key: &[u8]) -> Option<Slot> {
        let matches_key = |at: &u32| key_at(&self.entries, *at) == key;
        self.table
            .find(self.hasher.hash_one(key), matches_key)
            .copied()
            .map(Slot)
    }

    pub(super) fn value(&self, Slot(slot): Slot) -> Option<&[u8]> {
        let at = slot as usize;
        let start = at + HEADER_BYTES + key_at(&self.entries, slot).len();
        let end = start + number(&self.entries, at + 3);
        (self.entries[at] & PRESENT != 0).then(|| &self.entries[start..end])
    }

    /// Caches a value read from the local store. [`write`](Self::write) reserves headroom for this.
    pub(super) fn insert_stored(&mut self, key: &[u8], value: &[u8]) -> Slot {
        Slot(self.insert(key, value, value.len(), PRESENT | STORED))
    }

    /// Sets or deletes a value. Without a slot, the key must be in neither the cache nor the local
    /// store. Returns false if the cache is full.
    pub(super) fn write(&mut self, key: &[u8], slot: Option<Slot>, value: Option<&[u8]>) -> bool {
        let bytes = value.unwrap_or_default();
        if self.entries.len() > 3 << 30 {
            return false;
        }
        let at = match slot {
            None if value.is_none() => return true,
            None => self.insert(key, bytes, bytes.len(), 0),
            Some(Slot(at)) if bytes.len() > number(&self.entries, at as usize + 7) => {
                let flags = std::mem::take(&mut self.entries[at as usize]);
                let old = self
                    .table
                    .find_entry(self.hasher.hash_one(key), |other| *other == at);
                if let Ok(old) = old {
                    old.remove();
                }
                // Reserve extra capacity, because a value that has grown tends to grow again.
                self.insert(key, bytes, bytes.len() * 3 / 2, flags & STORED)
            }
            Some(Slot(at)) => {
                let entry = &mut self.entries[at as usize..];
                entry[3..7].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
                entry[HEADER_BYTES + key.len()..][..bytes.len()].copy_from_slice(bytes);
                at
            }
        };
        let flags = &mut self.entries[at as usize];
        if *flags & CHANGED == 0 {
            self.changed.push(at);
            self.is_sorted = false;
        }
        *flags = *flags & STORED | CHANGED | if value.is_some() { PRESENT } else { 0 };
        true
    }

    fn insert(&mut self, key: &[u8], value: &[u8], capacity: usize, flags: u8) -> u32 {
        let at = self.entries.len();
        self.entries.push(flags);
        self.entries.extend((key.len() as u16).to_le_bytes());
        self.entries.extend((value.len() as u32).to_le_bytes());
        self.entries.extend((capacity as u32).to_le_bytes());
        self.entries.extend_from_slice(key);
        self.entries.extend_from_slice(value);
        self.entries
            .resize(at + HEADER_BYTES + key.len() + capacity, 0);
        let rehash = |at: &u32| self.hasher.hash_one(key_at(&self.entries, *at));
        self.table
            .insert_unique(self.hasher.hash_one(key), at as u32, rehash);
        at as u32
    }

    pub(super) fn is_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the memory used, including what the next checkpoint needs for sorting.
    pub(super) fn size_bytes(&self) -> usize {
        let changed = self.changed.len() * (size_of::<u32>() + size_of::<SortKey>());
        self.entries.len() + self.table.capacity() * 6 + changed
    }

    pub(super) fn changes(&mut self, put: Put<'_>) -> Result<()> {
        self.sort();
        for &at in &self.changed {
            // An entry with neither `PRESENT` nor `STORED` has moved, or was created and deleted
            // since the last checkpoint.
            if self.entries[at as usize] & (PRESENT | STORED) != 0 {
                put(key_at(&self.entries, at), self.value(Slot(at)))?;
            }
        }
        Ok(())
    }

    fn sort(&mut self) {
        if std::mem::replace(&mut self.is_sorted, true) {
            return;
        }
        let key = |at: u32| key_at(&self.entries, at);
        let sort_key = |&at: &u32| -> SortKey {
            let mut first = [0; 16];
            let length = key(at).len().min(16);
            first[..length].copy_from_slice(&key(at)[..length]);
            let first = u128::from_be_bytes(first);
            ([(first >> 64) as u64, first as u64], at)
        };
        let mut keys: Vec<SortKey> = self.changed.iter().map(sort_key).collect();
        keys.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key(a.1).cmp(key(b.1))));
        self.changed.clear();
        self.changed.extend(keys.iter().map(|(_, at)| at));
    }

    /// Marks all changes as written to the local store.
    pub(super) fn mark_stored(&mut self) {
        for at in std::mem::take(&mut self.changed) {
            let flags = &mut self.entries[at as usize];
            *flags = if *flags & PRESENT != 0 {
                PRESENT | STORED
            } else {
                0
            };
        }
    }
}
