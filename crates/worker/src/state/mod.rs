//! The state of one partition: a write-back cache and timers over the local store.
//!
//! The local store has a committed snapshot; all that changed since then is in memory. Both have
//! one ordered space of entries:
//!
//! | entry | key | value |
//! |---|---|---|
//! | state | 0, the key | the version of the encoding, the encoding |
//! | timer | 1, the time in 8 bytes that sort, the key | empty |

mod cache;
mod local;
mod rows;
mod timers;

use cache::Cache;
pub(crate) use cache::Slot;
pub(crate) use local::{Label, LocalStore};
use timers::Timers;

use crate::error::{BoxError, Error, Result};
use crate::value::State;

const STATE: u8 = 0;
const TIMER: u8 = 1;

/// Maximum size of one encoded state value.
const VALUE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a partition's cache, so that its offsets fit in 32 bits.
const CACHE_BYTES_MAX: usize = 2 << 30;

/// A sink for entries in key order. A `None` value is a deletion.
pub(crate) type Put<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<()>;

pub(crate) struct Store {
    pub(crate) local: LocalStore,
    pub(crate) timers: Timers,
    cache: Cache,
    /// Whether the cache holds all state, so that a miss need not read the local store.
    is_complete: bool,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Store {
    pub(crate) fn new(local: LocalStore) -> Store {
        Store {
            is_complete: local.label().is_none(),
            local,
            timers: Timers::default(),
            cache: Cache::default(),
            key: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Returns a key's cache slot, for the following [`save`](Self::save), and its state.
    pub(crate) fn load<S: State>(&mut self, key: &[u8]) -> Result<(Option<Slot>, Option<S>)> {
        entry_key(&mut self.key, key);
        let mut slot = self.cache.find(&self.key);
        if slot.is_none() && !self.is_complete {
            let keep = |value: &[u8]| self.cache.insert_stored(&self.key, value);
            slot = self.local.get(&self.key, keep)?;
        }
        let decode = |value: &[u8]| {
            let (version, bytes) = value.split_first().ok_or("the stored value is empty")?;
            S::decode(*version, bytes)
        };
        let state = slot.and_then(|slot| self.cache.value(slot)).map(decode);
        Ok((
            slot,
            state.transpose().map_err(|cause| unusable(key, cause))?,
        ))
    }

    pub(crate) fn save<S: State>(
        &mut self,
        key: &[u8],
        slot: Option<Slot>,
        state: Option<&S>,
    ) -> Result<()> {
        entry_key(&mut self.key, key);
        self.value.clear();
        if let Some(state) = state {
            self.value.push(S::VERSION);
            state
                .encode(&mut self.value)
                .map_err(|cause| unusable(key, cause))?;
        }
        if self.value.len() > VALUE_BYTES_MAX {
            let cause = format!("it has more than {VALUE_BYTES_MAX} bytes");
            return Err(unusable(key, cause.into()));
        }
        let value = state.map(|_| &self.value[..]);
        self.cache
            .write(&self.key, slot, value)
            .ok_or_else(|| unusable(key, "a single event grows the cache beyond 3 GiB".into()))
    }

    /// Removes the earliest timer at or before the watermark, and returns its time and key.
    pub(crate) fn pop_timer(&mut self, watermark_ms: i64) -> Result<Option<(i64, Vec<u8>)>> {
        self.timers.pop_due(watermark_ms, &self.local)
    }

    pub(crate) fn has_timers(&mut self) -> Result<bool> {
        Ok(self.timers.earliest(&self.local)?.is_some())
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.cache.is_changed() || self.timers.is_changed()
    }

    pub(crate) fn is_full(&self, budget_bytes: usize) -> bool {
        self.cache.size_bytes() + self.timers.size_bytes() >= budget_bytes.min(CACHE_BYTES_MAX)
    }

    /// Yields all changes since the last [`persist`](Self::persist).
    pub(crate) fn changes(&mut self, put: Put<'_>) -> Result<()> {
        self.cache.changes(put)?;
        self.timers.changes(put)
    }

    /// Writes the changes to the local store and records `label` as the snapshot that the store now
    /// contains.
    pub(crate) fn persist(&mut self, label: Label) -> Result<()> {
        self.local.write(label, |put| {
            self.cache.changes(put)?;
            self.timers.changes(put)
        })?;
        self.cache.mark_stored();
        self.timers.mark_stored();
        Ok(())
    }

    /// Empties the cache, which must have no changes. Keys are reloaded on demand.
    pub(crate) fn evict(&mut self) {
        debug_assert!(!self.is_changed());
        self.cache = Cache::default();
        self.is_complete = false;
    }
}

fn entry_key(buffer: &mut Vec<u8>, key: &[u8]) {
    buffer.clear();
    buffer.push(STATE);
    buffer.extend_from_slice(key);
}

fn unusable(key: &[u8], cause: BoxError) -> Error {
    let key = String::from_utf8_lossy(key).into_owned();
    Error::State { key, cause }
}
