//! Segment pool tests: bytes held by readers never change, stale records never reappear, and space
//! is released on demand.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use timberline_record::{BatchBuilder, Codec, TimestampType};
use timberline_storage::bugs::Bug;
use timberline_storage::disk::{Disk, FaultDisk, RealDisk};
use timberline_storage::{
    JOURNAL_BYTES_MIN, LogConfig, RaftLog, ReplicaId, ReplicaSpec, Result, Store, StoreOptions,
};
use uuid::Uuid;

use crate::sim::DIR;

const SEGMENT_BYTES: u64 = 16 << 10;
const POOL_BYTES: u64 = 4 * SEGMENT_BYTES;
/// Number of records that fill a segment.
const FULL: u64 = 13;

/// A store with a segment pool, whose background work the test runs explicitly.
struct Pooled {
    store: Store,
}

impl Pooled {
    fn open(disk: impl Disk, dir: &Path, bug: Option<Bug>) -> Result<Pooled> {
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            pool_bytes: POOL_BYTES,
            pool_step_bytes: 4 << 10,
            alone: true,
            sync_threads: 1,
            bug,
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(disk), dir, options)?.store;
        Ok(Pooled { store })
    }

    fn on(disk: &FaultDisk, bug: Option<Bug>) -> Pooled {
        Pooled::open(disk.clone(), Path::new(DIR), bug).unwrap()
    }

    fn create(&self, topic: u128, partition: u32) -> Arc<RaftLog> {
        let spec = ReplicaSpec {
            replica: ReplicaId(100 * topic as u64 + u64::from(partition)),
            topic: Uuid::from_u128(topic),
            partition,
        };
        let config = LogConfig {
            segment_bytes: SEGMENT_BYTES,
            ..LogConfig::default()
        };
        self.store.create_replica(spec, config).unwrap()
    }

    /// Appends, syncs and commits 1 KiB records filled with `letter`.
    fn write(&self, log: &Arc<RaftLog>, letter: u8, count: u64) -> Result<()> {
        for _ in 0..count {
            let mut batch = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
            batch.append(1, None, Some(&[letter; 1024]), &[]).unwrap();
            log.append_batch(1, &batch.build(None).unwrap(), 1)?;
        }
        self.commit(log)
    }

    fn commit(&self, log: &Arc<RaftLog>) -> Result<()> {
        while let Some(group_commit) = {
            let work = self.store.begin_group_commit(false);
            for direct in work.direct {
                self.store.run_direct(&direct)?;
                self.store.finish_direct(direct);
            }
            work.group_commit
        } {
            self.store.run_group_commit(&group_commit)?;
            self.store.finish_group_commit(group_commit);
        }
        self.store.checkpoint_now(false)?;
        log.commit_to(log.last_index());
        std::iter::from_fn(|| self.store.begin_seal())
            .try_for_each(|seal| self.store.run_seal(seal))
    }

    /// Deletes all but the last record and runs the segment pool's pending work.
    fn trim(&self, log: &Arc<RaftLog>) -> Result<()> {
        log.append_log_start(1, log.segments().end_offset() - 1, 1)?;
        self.commit(log)?;
        (0..2).try_for_each(|_| self.store.checkpoint_now(false))?;
        while self.store.step_pool() {}
        Ok(())
    }

    fn reused(&self) -> u64 {
        self.store.stats().reused_segments
    }

    fn pool_bytes(&self) -> u64 {
        self.store.stats().pool_bytes
    }
}

fn batches(log: &Arc<RaftLog>) -> Result<Vec<Bytes>> {
    let (mut cursor, mut all) = (log.records().cursor(log.segments().log_start()), Vec::new());
    loop {
        match log.records().read_blocking(&mut cursor, 1 << 20)? {
            more if more.is_empty() => return Ok(all),
            more => all.extend(more),
        }
    }
}

/// Returns the letter that each record is filled with.
fn letters(log: &Arc<RaftLog>) -> Result<Vec<u8>> {
    let all = batches(log)?;
    Ok(all.iter().map(|batch| batch[batch.len() / 2]).collect())
}

fn files_in_pool(disk: &FaultDisk) -> usize {
    let pool = Path::new(DIR).join("pool");
    let files = disk.files().into_iter();
    files.filter(|(path, _)| path.starts_with(&pool)).count()
}

#[test]
fn log_at_its_retention_limit_reuses_deleted_segments() {
    let disk = FaultDisk::new(1);
    let pooled = Pooled::on(&disk, None);
    let log = pooled.create(1, 0);
    for letter in b'a'..=b'j' {
        pooled.write(&log, letter, FULL).unwrap();
        let read = letters(&log).unwrap();
        assert!(read.ends_with(&[letter; FULL as usize]), "{read:?}");
        pooled.trim(&log).unwrap();
    }
    assert!(pooled.reused() >= 7, "{}", pooled.reused());
}

#[test]
fn reuse_requires_same_topic_full_segments_and_opt_in() {
    let disk = FaultDisk::new(2);
    let pooled = Pooled::on(&disk, None);
    let (gives, sibling, other) = (
        pooled.create(1, 0),
        pooled.create(1, 1),
        pooled.create(2, 0),
    );
    let refuses = pooled.create(1, 2);
    refuses.set_config(LogConfig {
        reuses_files: false,
        ..LogConfig::clone(&refuses.config())
    });
    pooled.write(&refuses, b'r', 3 * FULL).unwrap();
    pooled.trim(&refuses).unwrap();
    assert_eq!((pooled.pool_bytes(), files_in_pool(&disk)), (0, 0));
    pooled.write(&gives, b'a', 2 * FULL).unwrap();
    pooled.trim(&gives).unwrap();
    assert_eq!(files_in_pool(&disk), 1);
    pooled.write(&other, b'o', 4 * FULL).unwrap();
    pooled.write(&refuses, b'r', 2 * FULL).unwrap();
    pooled.write(&sibling, b's', 1).unwrap();
    assert_eq!(pooled.reused(), 0);
    pooled.write(&sibling, b's', 3 * FULL).unwrap();
    assert_eq!((pooled.reused(), pooled.pool_bytes()), (1, 0));
}

#[test]
fn the_pool_is_bounded_in_size_and_time_and_keeps_nothing_of_a_deleted_topic() {
    let disk = FaultDisk::new(3);
    let pooled = Pooled::on(&disk, None);
    let log = pooled.create(1, 0);
    pooled.write(&log, b'a', 10 * FULL).unwrap();
    pooled.trim(&log).unwrap();
    assert_eq!(files_in_pool(&disk), 4);
    assert!(pooled.pool_bytes() <= POOL_BYTES);
    pooled.store.expire_pool(Instant::now());
    assert!(!pooled.store.step_pool());
    let later = Instant::now() + Duration::from_secs(301);
    pooled.store.expire_pool(later);
    let steps = std::iter::repeat_with(|| pooled.store.step_pool());
    assert_eq!(steps.take_while(|more| *more).count(), 16, "4 for a file");
    assert_eq!((pooled.pool_bytes(), files_in_pool(&disk)), (0, 0));
    pooled.write(&log, b'b', 3 * FULL).unwrap();
    pooled.store.remove_replica(log.spec().replica).unwrap();
    (0..2).for_each(|_| pooled.store.checkpoint_now(false).unwrap());
    while pooled.store.step_pool() {}
    assert_eq!((pooled.pool_bytes(), files_in_pool(&disk)), (0, 0));
}

#[test]
fn full_disk_frees_the_pool_before_rejecting_a_record() {
    let disk = FaultDisk::new(4);
    let pooled = Pooled::on(&disk, None);
    let (gives, needs) = (pooled.create(1, 0), pooled.create(2, 0));
    pooled.write(&gives, b'a', 6 * FULL).unwrap();
    pooled.trim(&gives).unwrap();
    let dir = Path::new(DIR);
    let used = disk.total_bytes(dir).unwrap() - disk.free_bytes(dir).unwrap();
    disk.set_capacity(Some(used));
    pooled.write(&needs, b'b', FULL).unwrap();
    assert!((1..4).contains(&files_in_pool(&disk)), "as many as needed");
    // Other users of the disk also need space.
    while pooled.store.step_pool() {}
    assert_eq!(files_in_pool(&disk), 0);
}

#[test]
fn startup_removes_leftover_pool_files() {
    let disk = FaultDisk::new(5);
    let pooled = Pooled::on(&disk, None);
    let log = pooled.create(1, 0);
    pooled.write(&log, b'a', 4 * FULL).unwrap();
    pooled.trim(&log).unwrap();
    disk.kill();
    drop((log, pooled));
    let pooled = Pooled::on(&disk, None);
    assert!(pooled.pool_bytes() > 0);
    while pooled.store.step_pool() {}
    assert_eq!((pooled.pool_bytes(), files_in_pool(&disk)), (0, 0));
}

/// Uses the real disk, because only real memory mappings reflect later writes to the file.
fn held_bytes_are_unchanged(bug: Option<Bug>) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let pooled = Pooled::open(RealDisk::new(), dir.path(), bug).unwrap();
    let log = pooled.create(1, 0);
    pooled.write(&log, b'a', 3 * FULL).unwrap();
    // Even with the injected bug, this batch's file is overwritten but not truncated.
    let held = batches(&log).unwrap().swap_remove(1);
    let copy = held.to_vec();
    pooled.trim(&log).unwrap();
    pooled.write(&log, b'b', 3 * FULL).unwrap();
    assert!(pooled.reused() > 0);
    held == copy
}

#[test]
fn a_file_that_a_reader_holds_is_not_reused() {
    assert!(held_bytes_are_unchanged(None));
    assert!(
        !held_bytes_are_unchanged(Some(Bug::ReuseHeld)),
        "a planted mistake"
    );
}

/// Starts a segment in a lagging log, then removes the files that record where logs end. Returns
/// the recovered records and the number of reused files.
fn after_the_ends_are_lost(records: u64, bug: Option<Bug>) -> (Result<Vec<u8>>, u64) {
    let disk = FaultDisk::new(records);
    let pooled = Pooled::on(&disk, bug);
    let (ahead, lagging) = (pooled.create(1, 0), pooled.create(1, 1));
    pooled.write(&ahead, b'a', 6 * FULL).unwrap();
    pooled.trim(&ahead).unwrap();
    pooled.write(&lagging, b'b', records).unwrap();
    let (reused, replica) = (pooled.reused(), lagging.spec().replica);
    disk.kill();
    drop((ahead, lagging, pooled));
    for name in ["table.0", "table.1", "journal"] {
        disk.delete_outside(&Path::new(DIR).join(name)).unwrap();
    }
    let log = Pooled::on(&disk, bug).store.log(replica).unwrap();
    log.commit_to(log.last_index());
    (letters(&log), reused)
}

#[test]
fn old_frames_never_come_back_as_records() {
    let (mut reused, mut finds) = (0, 0);
    for records in FULL..5 * FULL {
        let written = vec![b'b'; records as usize];
        let (read, files) = after_the_ends_are_lost(records, None);
        assert_eq!(read.unwrap(), written, "of {records} records");
        reused += files;
        let (read, _) = after_the_ends_are_lost(records, Some(Bug::ReuseAhead));
        finds += u64::from(read.ok() != Some(written));
    }
    assert!(reused > 0 && finds > 0, "{reused} reused, {finds} finds");
}

#[test]
fn crash_at_any_pool_step_loses_nothing() {
    for (ops, has_power) in (0..400).flat_map(|ops| [(ops, false), (ops, true)]) {
        let disk = FaultDisk::new(ops);
        let pooled = Pooled::on(&disk, None);
        let log = pooled.create(1, 0);
        pooled.write(&log, b'a', 2 * FULL).unwrap();
        disk.crash_after(ops);
        let done = pooled
            .trim(&log)
            .and_then(|()| pooled.write(&log, b'b', FULL + 2));
        let (durable, reused) = (log.durable_index(), pooled.reused());
        assert!(done.is_ok() || disk.crashed(), "{done:?}");
        assert!(ops < 399 || done.is_ok() && reused > 0, "the way is longer");
        match has_power {
            true => disk.kill(),
            false => disk.power_loss(),
        }
        drop((log, pooled));
        let pooled = Pooled::on(&disk, None);
        while pooled.store.step_pool() {}
        let log = pooled.store.logs().remove(0);
        assert!(log.last_index() >= durable, "after {ops}");
        log.commit_to(log.last_index());
        let letter = |offset| if offset < 2 * FULL as i64 { b'a' } else { b'b' };
        let expected: Vec<u8> = (log.segments().log_start()..log.segments().end_offset())
            .map(letter)
            .collect();
        assert_eq!(letters(&log).unwrap(), expected, "after {ops}");
    }
}
