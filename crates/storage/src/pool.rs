//! The pool of segments: deleted files, which become new ones or are freed in small steps.
//!
//! ```text
//! no table lists it, nobody holds it ─► arrived ─► header and trailer erased ─► ready ─► the next file of a log that filled one
//!                                          └──────► shrinking ◄── too many, too old ─┘
//! ```
//!
//! Blocks that were written before take a sync without new metadata, and freeing a large file at once holds up every sync of the disk.
//!
//! Invariants:
//! - A file comes here only when no segment, handle or slice of it lives; one that is held is deleted as a whole.
//! - Its content is changed only once its old name is durably gone, and it gets a new name only once its header and trailer are.
//! - It goes to a log of the same topic that is past its last index. So no old frame can pass for a new one: every scan takes only frames
//!   behind the place where a file begins.
//! - Nothing here outlives the process. What a start finds is removed and never written: a power loss may have left it as a second name of
//!   a live file.
//!
//! Not here: which files are dead (`checkpoint`), and when a log asks for one (`log/append`).

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

use crate::bugs::Bug;
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::file_header::{ENCODED_LEN, FIRST_FRAME, FileHeader};
use crate::footer::{Footer, TRAILER_LEN};
use crate::segment::Segment;
use crate::shared::Shared;
use crate::store::Store;

/// Name of the pool's directory in the data directory.
const DIR: &str = "pool";
/// A file that no log has taken for so long is freed: retention is a promise, too.
const READY_FOR: Duration = Duration::from_secs(300);
/// Between two looks at the age of files and at the free space.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause behind a step, in times of what the step took.
const PAUSE_TIMES: u32 = 3;
/// The longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The files, and the thread's signal.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    files: Mutex<Files>,
    wake: Condvar,
    /// Of all files, also the one that is being worked on.
    pub(crate) bytes: AtomicU64,
    /// Files that logs have taken since the start.
    pub(crate) reused: AtomicU64,
}

#[derive(Debug, Default)]
struct Files {
    /// Of an earlier process.
    left_over: Vec<PoolFile>,
    arrived: VecDeque<Arrived>,
    /// Oldest first.
    ready: VecDeque<Ready>,
    shrinking: VecDeque<PoolFile>,
    stop: bool,
}

#[derive(Debug)]
struct PoolFile {
    path: PathBuf,
    bytes: u64,
}

/// A file whose move to the pool is not durable yet.
#[derive(Debug)]
struct Arrived {
    file: PoolFile,
    from_dir: PathBuf,
    is_reusable: bool,
}

#[derive(Debug)]
struct Ready {
    file: PoolFile,
    topic: Uuid,
    /// No frame in it has a higher index.
    last_index: u64,
    since: Instant,
}

impl Files {
    fn has_work(&self) -> bool {
        !(self.left_over.is_empty() && self.arrived.is_empty() && self.shrinking.is_empty())
    }

    /// The file that is missed least.
    fn take_any(&mut self) -> Option<PoolFile> {
        let file = self.left_over.pop().or_else(|| self.shrinking.pop_back());
        file.or_else(|| Some(self.arrived.pop_back()?.file))
            .or_else(|| Some(self.ready.pop_front()?.file))
    }

    /// Lets the oldest ready files go for as long as this holds.
    fn free_while(&mut self, is_due: impl Fn(&VecDeque<Ready>) -> bool) {
        while is_due(&self.ready)
            && let Some(oldest) = self.ready.pop_front()
        {
            self.shrinking.push_back(oldest.file);
        }
    }
}

impl Pool {
    pub(crate) fn stop(&self) {
        self.files.lock().stop = true;
        self.wake.notify_all();
    }
}

impl Shared {
    fn pool_dir(&self) -> PathBuf {
        self.dir.join(DIR)
    }

    /// Notes what an earlier process left in the pool.
    pub(crate) fn list_pool(&self) {
        let dir = self.pool_dir();
        for entry in self.disk.list(&dir).unwrap_or_default() {
            self.pool.bytes.fetch_add(entry.len, Ordering::Relaxed);
            self.pool.files.lock().left_over.push(PoolFile {
                path: dir.join(entry.name),
                bytes: entry.len,
            });
        }
    }

    /// Moves a file that no table lists into the pool. False: it is the caller's to delete.
    pub(crate) fn move_to_pool(&self, segment: Arc<Segment>) -> bool {
        let (bytes, is_reusable) = (segment.end(), segment.is_reusable());
        let (from, name) = (segment.path.clone(), format!("{:016x}", segment.id.0));
        let is_wanted = self.options.pool_bytes > 0 && bytes > self.options.pool_step_bytes;
        if !is_wanted || !(segment.end_unless_held() || self.has_bug(Bug::ReuseHeld)) {
            return false;
        }
        let dir = self.pool_dir();
        let path = dir.join(name);
        let moved = self.disk.create_dir(&dir);
        if moved.and_then(|()| self.disk.rename(&from, &path)).is_err() {
            return false;
        }
        let from_dir = from.parent().map(PathBuf::from).unwrap_or_default();
        for changed in [&self.dir, &dir, &from_dir] {
            self.dirs.changed(changed);
        }
        self.pool.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.pool.files.lock().arrived.push_back(Arrived {
            file: PoolFile { path, bytes },
            from_dir,
            is_reusable,
        });
        self.pool.wake.notify_one();
        true
    }

    /// Renames a ready file of about `bytes` to the segment with this header, and opens it. `None`: the pool has none for it.
    pub(crate) fn take_from_pool(
        &self,
        header: &FileHeader,
        bytes: u64,
    ) -> Option<Arc<dyn DiskFile>> {
        let fits = |one: &Ready| {
            let is_behind = one.last_index <= header.cut.index || self.has_bug(Bug::ReuseAhead);
            one.topic == header.spec.topic
                && is_behind
                && (bytes / 2..=bytes).contains(&one.file.bytes)
        };
        let taken = {
            let ready = &mut self.pool.files.lock().ready;
            ready.remove(ready.iter().position(fits)?)?.file
        };
        let path = self.segment_path(&header.spec, header.id);
        let opened = self
            .disk
            .rename(&taken.path, &path)
            .and_then(|()| self.open(&path, OpenMode::Existing));
        self.dirs.changed(&self.pool_dir());
        if opened.is_err() {
            // Under whichever name it has; the caller makes a new file.
            let _ = self.disk.remove_file(&path);
            self.remove_from_pool(taken);
            return None;
        }
        self.pool.bytes.fetch_sub(taken.bytes, Ordering::Relaxed);
        self.pool.reused.fetch_add(1, Ordering::Relaxed);
        opened.ok()
    }

    /// Gives one file back to a disk that is full. False: there is none.
    pub(crate) fn give_from_pool(&self) -> bool {
        let file = self.pool.files.lock().take_any();
        file.map(|file| self.remove_from_pool(file)).is_some()
    }

    fn remove_from_pool(&self, file: PoolFile) {
        self.pool.bytes.fetch_sub(file.bytes, Ordering::Relaxed);
        match self.disk.remove_file(&file.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(file = %file.path.display(), %error, "could not delete a pooled segment");
            }
            _ => {}
        }
    }

    /// Makes the move of a file durable, and the file ready or due to shrink.
    fn admit_to_pool(&self, arrived: Arrived) {
        let file = arrived.file;
        let dirs = [self.pool_dir(), arrived.from_dir];
        let synced = dirs.iter().try_for_each(|dir| self.dirs.sync(self, dir));
        if let Err(error) = synced {
            // A topic's directory goes with its last file. Any other failed sync is final.
            if !matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound) {
                self.poison(error.to_string());
            }
            return self.remove_from_pool(file);
        }
        let erased = arrived.is_reusable.then(|| self.erase_ends(&file));
        let mut files = self.pool.files.lock();
        match erased.and_then(|erased| erased.ok().flatten()) {
            Some((topic, last_index)) => files.ready.push_back(Ready {
                file,
                topic,
                last_index,
                since: Instant::now(),
            }),
            None => files.shrinking.push_back(file),
        }
        files.free_while(|ready| {
            ready.iter().map(|one| one.file.bytes).sum::<u64>() > self.options.pool_bytes
        });
    }

    /// Takes from a sealed file what would tell of a log. Returns its topic and last index; `None` where it does not tell them.
    fn erase_ends(&self, pooled: &PoolFile) -> Result<Option<(Uuid, u64)>> {
        let name = pooled.path.display().to_string();
        let io = || Error::io(format!("preparing {name}"));
        let file = self.open(&pooled.path, OpenMode::Existing).map_err(io())?;
        let mut header = [0; ENCODED_LEN];
        file.read_at(0, &mut header).map_err(io())?;
        let (Ok(header), Some(footer)) =
            (FileHeader::decode(&header), Footer::read(&*file, &name)?)
        else {
            return Ok(None);
        };
        let trailer = file.len().map_err(io())? - TRAILER_LEN as u64;
        file.write_at(0, &[&[0; FIRST_FRAME as usize]])
            .and_then(|()| file.write_at(trailer, &[&[0; TRAILER_LEN]]))
            .and_then(|()| file.sync())
            .map_err(io())?;
        Ok(Some((header.spec.topic, footer.last.index)))
    }

    /// Frees one step of a file, from its end.
    fn shrink(&self, mut file: PoolFile) {
        let left = file.bytes.saturating_sub(self.options.pool_step_bytes);
        let cut = || self.open(&file.path, OpenMode::Existing)?.set_len(left);
        if left == 0 || cut().is_err() {
            return self.remove_from_pool(file);
        }
        let freed = file.bytes - left;
        self.pool.bytes.fetch_sub(freed, Ordering::Relaxed);
        file.bytes = left;
        self.pool.files.lock().shrinking.push_front(file);
    }
}

impl Store {
    /// Does the pool's next piece of work. False: there is none. Blocking; a thread of its own does it.
    pub fn step_pool(&self) -> bool {
        let shared = self.shared();
        if shared.pool.bytes.load(Ordering::Relaxed) > 0 {
            let free = shared.disk.free_bytes(&shared.dir);
            if free.is_ok_and(|free| free < shared.options.pool_bytes) {
                return shared.give_from_pool();
            }
        }
        let mut files = shared.pool.files.lock();
        if let Some(file) = files.left_over.pop() {
            drop(files);
            shared.remove_from_pool(file);
        } else if let Some(arrived) = files.arrived.pop_front() {
            drop(files);
            shared.admit_to_pool(arrived);
        } else if let Some(file) = files.shrinking.pop_front() {
            drop(files);
            shared.shrink(file);
        } else {
            return false;
        }
        true
    }

    /// Lets the files of the pool go that have been ready for too long by then.
    pub fn expire_pool(&self, now: Instant) {
        self.shared().pool.files.lock().free_while(|ready| {
            let oldest = ready.front();
            oldest.is_some_and(|one| now.saturating_duration_since(one.since) >= READY_FOR)
        });
    }
}

/// The thread's life. It sleeps while the pool is empty.
pub(crate) fn run(store: &Store) {
    let shared = store.shared();
    let pool = &shared.pool;
    loop {
        let began = Instant::now();
        store.expire_pool(began);
        let has_worked = store.step_pool();
        let mut files = pool.files.lock();
        if files.stop {
            return;
        }
        if has_worked {
            let waiting: u64 = files.shrinking.iter().map(|file| file.bytes).sum();
            // Without pauses it is as fast as deleting whole files: what waits is bounded.
            if files.arrived.is_empty() && waiting <= shared.options.pool_bytes {
                let pause = (began.elapsed() * PAUSE_TIMES).min(PAUSE_MAX);
                pool.wake.wait_for(&mut files, pause);
            }
        } else if files.ready.is_empty() && !files.has_work() {
            pool.wake.wait(&mut files);
        } else if !files.has_work() {
            pool.wake.wait_for(&mut files, LOOK_EVERY);
        }
    }
}
