//! Keeps the list of the replicas that use write caching, and applies it in recovery (ADR 0083).
//!
//! ```text
//! Off ──configured, and listed durably──► On ──no longer configured──► Ending ──synced──► Off
//! ```
//!
//! **Invariants.** A log is listed for as long as the page cache alone holds entries that it has
//! acknowledged. An outdated list errs on the safe side, so a failed update is only retried.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use timberline_runtime::RarePath;

use crate::disk::OpenMode;
use crate::files::Shared;
use crate::format::cache_list::CacheList;
use crate::ids::ReplicaId;
use crate::raft::caching::Caching;
use crate::store::Store;

const FILE: &str = "write-cache";
const NEW_FILE: &str = "write-cache.new";
/// An empty file, which shows that a write has failed since the list was written.
const FAILURE_FILE: &str = "write-cache.failed";
/// A longer file is damaged.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The pause before an unfinished update is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// The list as it is on the disk.
#[derive(Debug)]
pub(crate) enum StoredList {
    /// A missing file is an empty list.
    Known(CacheList),
    /// Any replica may be listed.
    Unknown,
}

impl StoredList {
    pub(crate) fn read(shared: &Shared) -> StoredList {
        let read = shared
            .disk
            .open(&shared.dir.join(FILE), OpenMode::ReadOnly)
            .and_then(|file| {
                let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
                file.read_at(0, &mut bytes).map(|_| bytes)
            });
        let list = match read {
            Err(error) if error.kind() == ErrorKind::NotFound => Some(CacheList::default()),
            read => read.ok().and_then(|bytes| CacheList::decode(&bytes)),
        };
        let Some(mut list) = list else {
            return StoredList::Unknown;
        };
        let failure = || {
            shared
                .disk
                .open(&shared.dir.join(FAILURE_FILE), OpenMode::ReadOnly)
        };
        if !list.is_empty() && !failure().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            list.cache_id.clear();
        }
        StoredList::Known(list)
    }

    /// Treats the page cache as lost, now and at the next start.
    ///
    /// This needs no sync. If the new file is lost, or the file system no longer accepts one, it is mounted again
    /// before the next start, which changes the cache's ID.
    pub(crate) fn distrust(&mut self, shared: &Shared) -> io::Result<()> {
        match self {
            StoredList::Known(list) if list.caching.is_empty() => return Ok(()),
            StoredList::Known(list) => list.cache_id.clear(),
            StoredList::Unknown => {}
        }
        match shared
            .disk
            .open(&shared.dir.join(FAILURE_FILE), OpenMode::CreateNew)
        {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the replica may have acknowledged entries that the journal does not name.
    pub(crate) fn was_caching(&self, replica: ReplicaId) -> bool {
        match self {
            StoredList::Known(list) => list.caching.contains(&replica),
            StoredList::Unknown => true,
        }
    }
}

impl Store {
    /// Marks the recovered logs whose cached entries were in another page cache than the current one.
    pub(crate) fn apply_cache_list(&self) {
        let stored = self.inner.cache_list.lock();
        if matches!(&*stored, StoredList::Known(list) if list.is_empty()) {
            return;
        }
        let cache_id = self.shared().disk.cache_id(&self.shared().dir);
        for log in self.logs() {
            let (replica, mut cache) = (log.spec.replica, log.cache.lock());
            let is_uncertain = match &*stored {
                StoredList::Known(list) => {
                    cache.loss = list.losses.get(&replica).copied();
                    let is_same_cache = cache_id.as_ref() == Some(&list.cache_id);
                    list.uncertain.contains(&replica)
                        || list.caching.contains(&replica) && !is_same_cache
                }
                StoredList::Unknown => true,
            };
            if is_uncertain {
                RarePath::UncertainTail.reach();
                cache.uncertain_tail = Some(self.boot());
            }
        }
        self.scheduler().want_cache_list();
    }

    /// Brings the list up to date if that is due, and lets the newly listed logs use write caching. Blocking;
    /// runs on the maintenance thread.
    pub fn update_cache_list(&self) {
        let now = Instant::now();
        let is_due = self
            .scheduler()
            .queue
            .lock()
            .cache_list_due
            .take_if(|at| *at <= now)
            .is_some();
        if is_due && !self.write_cache_list(true) {
            self.scheduler()
                .queue
                .lock()
                .cache_list_due
                .get_or_insert(now + RETRY);
        }
    }

    /// Returns whether no further update is needed.
    pub(crate) fn write_cache_list(&self, may_cache: bool) -> bool {
        let (shared, mut stored) = (self.shared(), self.inner.cache_list.lock());
        let (mut list, mut wanted, mut is_final) = (CacheList::default(), Vec::new(), true);
        for log in self.logs() {
            let (replica, is_wanted) = (log.spec.replica, may_cache && log.config().caches_writes);
            if log.update_caching(is_wanted) {
                list.caching.insert(replica);
                is_final &= is_wanted;
            }
            let cache = *log.cache.lock();
            list.uncertain.extend(cache.uncertain_tail.map(|_| replica));
            list.losses.extend(cache.loss.map(|loss| (replica, loss)));
            wanted.extend(is_wanted.then_some(log));
        }
        if !list.caching.is_empty() {
            // Without an ID, every crash counts as a power loss.
            list.cache_id = shared.disk.cache_id(&shared.dir).unwrap_or_default();
        }
        if !matches!(&*stored, StoredList::Known(known) if *known == list) {
            *stored = StoredList::Unknown;
            if let Err(error) = replace(shared, &list) {
                tracing::debug!(%error, "could not update the list of replicas that cache writes");
                return false;
            }
            *stored = StoredList::Known(list);
        }
        for log in wanted {
            log.cache.lock().caching = Caching::On;
        }
        is_final
    }

    /// Call this after a failed write, whose pages the kernel drops.
    pub(crate) fn distrust_page_cache(&self) {
        let _ = self.inner.cache_list.lock().distrust(self.shared());
    }
}

/// Atomically and durably replaces the file, or removes it if the list is empty.
fn replace(shared: &Shared, list: &CacheList) -> io::Result<()> {
    let (disk, path, new) = (
        &shared.disk,
        shared.dir.join(FILE),
        shared.dir.join(NEW_FILE),
    );
    let failure = shared.dir.join(FAILURE_FILE);
    let remove = |path| match disk.remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    remove(&new)?;
    if list.is_empty() {
        remove(&path)?;
    } else {
        let file = disk.open(&new, OpenMode::CreateNew)?;
        file.write_at(0, &[&list.encode()])?;
        file.sync()?;
        disk.rename(&new, &path)?;
    }
    remove(&failure)?;
    disk.sync_dir(&shared.dir)
}
