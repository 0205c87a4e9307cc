//! A file on the fault disk: its page cache content, its device content and the write-back between
//! them.
//!
//! Each sector has a cache state and a device state. An absent sector is zeros in both. The file
//! length has its own history, from the durable length to the current length. A sector is in one of
//! these states:
//! - *clean*: not in `dirty`. Cache and device agree unless a sync failed or falsely reported
//!   success.
//! - *dirty*: written since the last write-back. A direct read returns the cached content, and a
//!   power loss may leave either version.
//! - *stale*: removed by a truncation that is not durable. The device still has the old bytes,
//!   which reappear only if a power loss undoes the truncation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use super::super::SECTOR;
use super::ranges::Ranges;
use super::rng::Rng;

/// Maximum number of pending length changes. When it is exceeded, the oldest change becomes
/// durable.
const MAX_PENDING_LENGTHS: usize = 16;

type Block = Arc<[u8; SECTOR]>;

static ZEROS: LazyLock<Block> = LazyLock::new(|| Arc::new([0; SECTOR]));

/// The sector that holds byte `pos`.
pub(super) fn sector_of(pos: u64) -> u64 {
    pos / SECTOR as u64
}

/// The number of sectors that `len` bytes take.
pub(super) fn sectors_for(len: u64) -> u64 {
    len.div_ceil(SECTOR as u64)
}

#[derive(Clone, Debug)]
struct Sector {
    cache: Block,
    dev: Block,
}

/// Which state of the sectors a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum View {
    /// The page cache.
    Cache,
    /// A direct read: the device, after writing back what is dirty.
    Direct,
    /// The device alone: what every power loss leaves.
    Durable,
}

/// The changes to a file that a power loss discarded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lost {
    /// Dirty sectors that reverted to their old content.
    pub(super) sectors: u64,
    /// 1 if the power loss reverted the file length, otherwise 0.
    pub(super) lengths: u64,
}

/// Identifies a sync from its start to its end. Later syncs have higher numbers.
pub(super) type SyncId = u64;

/// What a running sync will make durable: the changes from before its start that are not durable yet.
#[derive(Clone, Debug, Default)]
struct RunningSync {
    sectors: BTreeMap<u64, Block>,
    /// The number of pending length changes.
    lengths: usize,
}

/// Content, length and allocation of a file.
#[derive(Clone, Debug)]
pub(super) struct Content {
    sectors: BTreeMap<u64, Sector>,
    dirty: BTreeSet<u64>,
    stale: BTreeSet<u64>,
    /// The successive file lengths, from the durable length to the current length. Never empty.
    lens: Vec<u64>,
    syncs: BTreeMap<SyncId, RunningSync>,
    /// Sectors allocated on the device.
    pub(super) allocated: Ranges,
    /// Sectors that cannot be read.
    pub(super) bad: BTreeSet<u64>,
}

impl Content {
    pub(super) fn new() -> Self {
        Self {
            sectors: BTreeMap::new(),
            dirty: BTreeSet::new(),
            stale: BTreeSet::new(),
            lens: vec![0],
            syncs: BTreeMap::new(),
            allocated: Ranges::default(),
            bad: BTreeSet::new(),
        }
    }

    /// The length that the process sees.
    pub(super) fn len(&self) -> u64 {
        self.lens.last().copied().unwrap_or(0)
    }

    /// The length that the file has at least after a power loss.
    fn durable_len(&self) -> u64 {
        self.lens.iter().copied().min().unwrap_or(0)
    }

    /// The number of dirty sectors.
    pub(super) fn dirty_sectors(&self) -> usize {
        self.dirty.len()
    }

    /// Writes bytes within one sector to the cache. The caller must extend the length.
    pub(super) fn write_within(&mut self, pos: u64, bytes: &[u8]) {
        let number = sector_of(pos);
        let at = (pos % SECTOR as u64) as usize;
        let sector = self.sector(number);
        Arc::make_mut(&mut sector.cache)[at..at + bytes.len()].copy_from_slice(bytes);
        self.dirty.insert(number);
        self.allocated.insert(number, number + 1);
    }

    /// Fills `buf` starting at `pos`. Unwritten bytes and bytes past the end of the file read as
    /// zeros.
    pub(super) fn read(&self, pos: u64, buf: &mut [u8], view: View) {
        buf.fill(0);
        let len = match view {
            View::Cache | View::Direct => self.len(),
            View::Durable => self.durable_len(),
        };
        let end = pos.saturating_add(buf.len() as u64).min(len);
        if pos >= end {
            return;
        }
        for (&number, sector) in self.sectors.range(sector_of(pos)..sectors_for(end)) {
            let shows_cache = match view {
                View::Cache => true,
                View::Direct => self.dirty.contains(&number) || self.stale.contains(&number),
                View::Durable => false,
            };
            let block = if shows_cache {
                &sector.cache
            } else {
                &sector.dev
            };
            let start = number * SECTOR as u64;
            let (from, to) = (start.max(pos), (start + SECTOR as u64).min(end));
            buf[(from - pos) as usize..(to - pos) as usize]
                .copy_from_slice(&block[(from - start) as usize..(to - start) as usize]);
        }
    }

    /// Whether `[pos, pos + len)` overlaps an unreadable sector of the file.
    pub(super) fn overlaps_bad_sector(&self, pos: u64, len: usize) -> bool {
        let end = pos.saturating_add(len as u64).min(self.len());
        pos < end
            && self
                .bad
                .range(sector_of(pos)..sectors_for(end))
                .next()
                .is_some()
    }

    /// Extends the length to at least `len`.
    pub(super) fn extend(&mut self, len: u64) {
        if len > self.len() {
            self.push_len(len);
        }
    }

    /// Truncates or extends the file to `len`.
    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len() {
            // Linux waits for the pages that are being written before it truncates them.
            for id in Vec::from_iter(self.syncs.keys().copied()) {
                self.write_sectors_of(id);
            }
            let keep = sectors_for(len);
            for (&number, sector) in self.sectors.range_mut(keep..) {
                sector.cache = Arc::clone(&ZEROS);
                self.dirty.remove(&number);
                self.stale.insert(number);
            }
            self.allocated.truncate(keep);
            self.clear_tail(len);
        }
        if len != self.len() {
            self.push_len(len);
        }
    }

    /// Sets the length durably, as if another process had changed and synced the file.
    pub(super) fn set_len_durably(&mut self, len: u64) {
        self.set_len(len);
        self.commit_length();
        self.write_back(sector_of(len));
    }

    /// Overwrites a range within the file durably, as if another process had written and synced it.
    pub(super) fn overwrite_durably(&mut self, pos: u64, bytes: &[u8]) {
        let mut done = 0;
        while done < bytes.len() {
            let at = pos + done as u64;
            let n = (SECTOR - (at % SECTOR as u64) as usize).min(bytes.len() - done);
            self.write_within(at, &bytes[done..done + n]);
            self.write_back(sector_of(at));
            done += n;
        }
    }

    /// Moves a random dirty sector to the device, as the kernel does in the background.
    pub(super) fn write_back_random(&mut self, rng: &mut Rng) {
        let (Some(&first), Some(&last)) = (self.dirty.first(), self.dirty.last()) else {
            return;
        };
        let from = first + rng.below(last - first + 1);
        if let Some(&number) = self.dirty.range(from..).next() {
            self.write_back(number);
        }
    }

    pub(super) fn begin_sync(&mut self, id: SyncId) {
        let cached = |number: &u64| Some((*number, Arc::clone(&self.sectors.get(number)?.cache)));
        let sync = RunningSync {
            sectors: self.dirty.iter().filter_map(cached).collect(),
            lengths: self.lens.len() - 1,
        };
        self.syncs.insert(id, sync);
    }

    /// Completes a sync successfully. What was changed after its start stays dirty.
    pub(super) fn complete_sync(&mut self, id: SyncId) {
        self.write_sectors_of(id);
        for _ in 0..self.syncs.remove(&id).map_or(0, |sync| sync.lengths) {
            self.commit_oldest_length();
        }
    }

    pub(super) fn abandon_sync(&mut self, id: SyncId) {
        self.syncs.remove(&id);
    }

    pub(super) fn abandon_syncs(&mut self) {
        self.syncs.clear();
    }

    fn write_sectors_of(&mut self, id: SyncId) {
        let sync = self.syncs.get_mut(&id);
        for (number, block) in sync
            .map(|sync| std::mem::take(&mut sync.sectors))
            .unwrap_or_default()
        {
            // An earlier sync that ends later must not bring back older content.
            for (_, earlier) in self.syncs.range_mut(..id) {
                earlier.sectors.remove(&number);
            }
            let sector = self.sector(number);
            let is_current = Arc::ptr_eq(&sector.cache, &block);
            sector.dev = block;
            if is_current {
                self.dirty.remove(&number);
            }
            self.stale.remove(&number);
        }
    }

    /// Simulates a sync interrupted by a crash. Some sectors and possibly the length become
    /// durable; the other sectors stay dirty.
    pub(super) fn sync_partly(&mut self, rng: &mut Rng) {
        for number in self.dirty.clone() {
            if rng.chance(5) {
                self.write_back(number);
            }
        }
        if rng.chance(5) {
            self.commit_length();
        }
    }

    /// Simulates a sync that marks all dirty sectors clean but fails to write at least one of them
    /// to the device. Lost sectors remain in the cache, and the file length does not become
    /// durable. Returns the number of lost sectors.
    pub(super) fn sync_losing(&mut self, rng: &mut Rng) -> u64 {
        let victim = rng.below(self.dirty.len() as u64) as usize;
        let mut lost = 0;
        for (i, number) in std::mem::take(&mut self.dirty).into_iter().enumerate() {
            if i == victim || rng.chance(5) {
                lost += 1;
            } else {
                self.write_back(number);
            }
        }
        lost
    }

    /// Makes the current length and all earlier truncations durable.
    pub(super) fn commit_length(&mut self) {
        while self.lens.len() > 1 {
            self.commit_oldest_length();
        }
    }

    /// Simulates the kernel evicting clean pages from the page cache, so that later reads return
    /// the device's content.
    pub(super) fn evict_clean(&mut self) {
        for (number, sector) in &mut self.sectors {
            if !self.dirty.contains(number) && !self.stale.contains(number) {
                sector.cache = Arc::clone(&sector.dev);
            }
        }
    }

    /// Simulates a power loss. Each dirty sector keeps either its old or its new content, and the
    /// file takes any length that it has had since the last sync.
    pub(super) fn power_loss(&mut self, bias: u64, rng: &mut Rng) -> Lost {
        let mut lost = Lost::default();
        for number in std::mem::take(&mut self.dirty) {
            if rng.chance(bias) {
                self.write_back(number);
            } else {
                lost.sectors += 1;
            }
        }
        let pending = self.lens.len() as u64 - 1;
        let surviving = match pending {
            0 => 0,
            _ if rng.chance(bias) => pending,
            _ if rng.chance(3) => rng.below(pending),
            _ => 0,
        };
        lost.lengths = u64::from(surviving < pending);
        for _ in 0..surviving {
            self.commit_oldest_length();
        }
        self.lose_unsynced();
        lost
    }

    /// Simulates a power loss that no unsynced change survives.
    pub(super) fn lose_unsynced(&mut self) {
        self.dirty.clear();
        self.lens.truncate(1);
        self.stale.clear();
        self.discard_cache();
    }

    /// Changes one to eight bytes of a sector, in cache and device alike.
    pub(super) fn corrupt_sector(&mut self, number: u64, seed: u64) {
        let mut rng = Rng::new(seed);
        let start = number.saturating_mul(SECTOR as u64);
        let available = self.len().saturating_sub(start).min(SECTOR as u64);
        if available == 0 {
            return;
        }
        let mut flips: BTreeMap<usize, u8> = BTreeMap::new();
        for _ in 0..=rng.below(8) {
            flips.insert(rng.below(available) as usize, 1 + rng.below(255) as u8);
        }
        let sector = self.sector(number);
        for block in [&mut sector.cache, &mut sector.dev] {
            let block = Arc::make_mut(block);
            for (&at, &flip) in &flips {
                block[at] ^= flip;
            }
        }
    }

    /// Hashes all state that affects later behaviour.
    pub(super) fn hash(&self, feed: &mut impl FnMut(&[u8])) {
        for len in &self.lens {
            feed(&len.to_le_bytes());
        }
        for set in [&self.dirty, &self.stale, &self.bad] {
            feed(&(set.len() as u64).to_le_bytes());
            for number in set {
                feed(&number.to_le_bytes());
            }
        }
        feed(&self.allocated.total().to_le_bytes());
        for (number, sector) in &self.sectors {
            feed(&number.to_le_bytes());
            feed(&sector.cache[..]);
            feed(&sector.dev[..]);
        }
    }

    fn sector(&mut self, number: u64) -> &mut Sector {
        self.sectors.entry(number).or_insert_with(|| Sector {
            cache: Arc::clone(&ZEROS),
            dev: Arc::clone(&ZEROS),
        })
    }

    fn write_back(&mut self, number: u64) {
        if let Some(sector) = self.sectors.get_mut(&number) {
            sector.dev = Arc::clone(&sector.cache);
        }
        self.dirty.remove(&number);
        self.stale.remove(&number);
        for sync in self.syncs.values_mut() {
            sync.sectors.remove(&number);
        }
    }

    fn push_len(&mut self, len: u64) {
        self.lens.push(len);
        if self.lens.len() > MAX_PENDING_LENGTHS + 1 {
            self.commit_oldest_length();
        }
    }

    /// Makes the oldest pending length durable and removes the truncated sectors from the device.
    fn commit_oldest_length(&mut self) {
        self.lens.remove(0);
        for sync in self.syncs.values_mut() {
            sync.lengths = sync.lengths.saturating_sub(1);
        }
        let durable = self.lens.first().copied().unwrap_or(0);
        let cut: Vec<u64> = self.stale.range(sectors_for(durable)..).copied().collect();
        for number in cut {
            self.stale.remove(&number);
            if let Some(sector) = self.sectors.get_mut(&number) {
                sector.dev = Arc::clone(&ZEROS);
            }
        }
        self.drop_zero_sectors_after(durable);
    }

    /// Drops empty sectors, so that a repeatedly truncated file uses little memory.
    fn drop_zero_sectors_after(&mut self, len: u64) {
        let empty: Vec<u64> = self
            .sectors
            .range(sectors_for(len.max(self.len()))..)
            .filter(|(number, sector)| {
                !self.dirty.contains(number)
                    && Arc::ptr_eq(&sector.cache, &ZEROS)
                    && Arc::ptr_eq(&sector.dev, &ZEROS)
            })
            .map(|(&number, _)| number)
            .collect();
        for number in empty {
            self.sectors.remove(&number);
        }
    }

    /// Zeros the cached bytes after `len` in the sector that contains it.
    fn clear_tail(&mut self, len: u64) {
        let (number, at) = (sector_of(len), (len % SECTOR as u64) as usize);
        if let Some(sector) = self.sectors.get_mut(&number)
            && at > 0
            && sector.cache[at..].iter().any(|&byte| byte != 0)
        {
            Arc::make_mut(&mut sector.cache)[at..].fill(0);
            self.dirty.insert(number);
        }
    }

    /// Resets the cache to the device state after a power loss, and discards data past the file
    /// length.
    fn discard_cache(&mut self) {
        let len = self.len();
        let keep = sectors_for(len);
        self.sectors.split_off(&keep);
        for sector in self.sectors.values_mut() {
            sector.cache = Arc::clone(&sector.dev);
        }
        self.clear_tail(len);
        while let Some(&number) = self.dirty.first() {
            self.write_back(number);
        }
        self.allocated.truncate(keep);
        // A truncation that was undone brings its sectors back.
        for &number in self.sectors.keys() {
            self.allocated.insert(number, number + 1);
        }
    }
}
