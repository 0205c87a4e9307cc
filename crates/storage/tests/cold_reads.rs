//! Reads of records that are not in the page cache, on a real file system.
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_record::{Batch, BatchBuilder, Codec, TimestampType};
use timberline_storage::disk::{RealDisk, is_in_memory};
use timberline_storage::{
    Error, Listener, LogConfig, RaftLog, ReadOutcome, ReplicaId, ReplicaSpec, Store, StoreOptions,
};
use uuid::Uuid;

const MIB: u64 = 1 << 20;
const BATCHES_PER_MIB: i64 = 16;
const BATCHES: i64 = 14 * BATCHES_PER_MIB;

struct NoopListener;

impl Listener for NoopListener {
    fn durable(&self, _: &[(ReplicaId, u64)]) {}
    fn poisoned(&self, reason: &str) {
        panic!("poisoned: {reason}");
    }
}

fn open(dir: &Path) -> Store {
    let opened = Store::open(Arc::new(RealDisk::new()), dir, StoreOptions::default());
    opened.unwrap().store
}

/// Writes a sealed segment of 12 MiB and the start of another, with one record in each batch.
fn fill(store: &Store) -> Arc<RaftLog> {
    let spec = ReplicaSpec {
        replica: ReplicaId(1),
        topic: Uuid::from_u128(1),
        partition: 0,
    };
    let config = LogConfig {
        segment_bytes: 12 * MIB,
        ..LogConfig::default()
    };
    let log = store.create_replica(spec, config).unwrap();
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    let value = vec![7; (MIB as i64 / BATCHES_PER_MIB) as usize];
    builder.append(1, None, Some(&value), &[]).unwrap();
    let batch = builder.build(None).unwrap();
    for _ in 0..BATCHES {
        log.append_batch(1, &batch, 1).unwrap();
    }
    store.close().unwrap();
    log.commit_to(log.last_index());
    // Without a footer, the first read would verify the whole segment to index it.
    store.run_seal(store.begin_seal().unwrap()).unwrap();
    store.checkpoint_now(true).unwrap();
    log
}

fn first_segment(dir: &Path) -> File {
    let topic = dir
        .join("logs")
        .join(Uuid::from_u128(1).simple().to_string());
    let paths = topic.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let path = paths.min().unwrap();
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap()
}

/// Returns the offset at which reading has ended, and the error if there was one.
fn read_to(log: &RaftLog, end: i64) -> (i64, Option<Error>) {
    let mut cursor = log.records().cursor(0);
    while cursor.offset() < end {
        match log.records().read_blocking(&mut cursor, 256 << 10) {
            Ok(batches) => (batches.into_iter())
                .for_each(|bytes| Batch::parse(bytes).unwrap().verify_crc().unwrap()),
            Err(error) => return (cursor.offset(), Some(error)),
        }
    }
    (cursor.offset(), None)
}

#[test]
fn pages_that_the_kernel_reads_ahead_are_verified_again() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if is_in_memory(dir.path()) {
        return eprintln!("SKIPPED: pages of this file system cannot be evicted");
    }
    let store = open(dir.path());
    let log = fill(&store);
    let file = first_segment(dir.path());
    file.write_all_at(b"rot", 9 * MIB + (32 << 10)).unwrap();
    file.sync_all().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    // This stands for a kernel that reads far ahead.
    let mut rest = vec![0; 7 * MIB as usize];
    file.read_exact_at(&mut rest, 4 * MIB).unwrap();

    let _running = store.start(Arc::new(NoopListener)).unwrap();
    let (offset, error) = read_to(&log, BATCHES);
    assert!(matches!(error, Some(Error::Damaged { .. })), "{error:?}");
    assert_eq!(offset, 9 * BATCHES_PER_MIB);
}

#[test]
fn the_next_range_is_verified_before_a_sequential_reader_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()));
    let store = open(dir.path());
    let log = store.log(ReplicaId(1)).unwrap();
    log.commit_to(log.last_index());
    let _running = store.start(Arc::new(NoopListener)).unwrap();
    let is_cold = |mib: i64| {
        let mut cursor = log.records().cursor(mib * BATCHES_PER_MIB);
        let outcome = log.records().read(&mut cursor, 1).unwrap();
        matches!(outcome, ReadOutcome::Cold(_))
    };
    assert!(read_to(&log, 1).1.is_none());
    assert!(is_cold(5));

    assert!(read_to(&log, 3 * BATCHES_PER_MIB).1.is_none());
    let deadline = Instant::now() + Duration::from_secs(60);
    while is_cold(5) {
        assert!(Instant::now() < deadline, "nothing was read ahead");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(is_cold(9));
}
