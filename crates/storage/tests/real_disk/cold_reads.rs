//! Reads of records that are not in the page cache, on a real file system.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_record::{Batch, BatchBuilder, Codec, TimestampType};
use timberline_storage::disk::{FileRange, RealDisk, is_in_memory};
use timberline_storage::{
    EntryKind, Error, FRAME_HEADER_LEN, FramesOutcome, Listener, LogConfig, RaftLog, ReadOutcome,
    ReplicaId, ReplicaSpec, Snapshot, Store, StoreOptions, check_file,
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

fn batch() -> Batch {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    let value = vec![7; (MIB as i64 / BATCHES_PER_MIB) as usize];
    builder.append(1, None, Some(&value), &[]).unwrap();
    builder.build(None).unwrap()
}

/// Writes 14 MiB, with one record in each batch, and seals the full segments.
fn fill(store: &Store, segment_bytes: u64) -> Arc<RaftLog> {
    let spec = ReplicaSpec {
        replica: ReplicaId(1),
        topic: Uuid::from_u128(1),
        partition: 0,
    };
    let config = LogConfig {
        segment_bytes,
        ..LogConfig::default()
    };
    let log = store.create_replica(spec, config).unwrap();
    let batch = batch();
    for _ in 0..BATCHES {
        log.append_batch(1, &batch, 1).unwrap();
    }
    store.close().unwrap();
    log.commit_to(log.last_index());
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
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
    with_evictable_segment(|store, log, file| {
        file.write_all_at(b"rot", 9 * MIB + (32 << 10)).unwrap();
        evict(file);
        assert!(read_to(log, 1).1.is_none());
        // This stands for a kernel that reads far ahead.
        let mut rest = vec![0; 7 * MIB as usize];
        file.read_exact_at(&mut rest, 4 * MIB).unwrap();

        let _running = store.start(Arc::new(NoopListener)).unwrap();
        let (offset, error) = read_to(log, BATCHES);
        std::assert_matches!(error, Some(Error::Damaged { .. }));
        assert_eq!(offset, 9 * BATCHES_PER_MIB);
    });
}

#[test]
fn the_next_range_is_verified_before_a_sequential_reader_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 12 * MIB);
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

#[test]
fn after_a_restart_sequential_and_live_readers_do_not_scan_the_active_segment() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 100 * MIB);
    // A scan would find this.
    let damaged = 9 * BATCHES_PER_MIB;
    first_segment(dir.path())
        .write_all_at(b"rot", 9 * MIB + (32 << 10))
        .unwrap();
    let store = open(dir.path());
    let log = store.log(ReplicaId(1)).unwrap();
    for _ in 0..3 {
        log.append_batch(1, &batch(), 1).unwrap();
    }
    log.commit_to(log.last_index());
    assert_eq!(log.segments().count(), 1);
    // Each read has a new cursor, as for a client without a fetch session.
    let read = |offset| {
        let mut batches = log
            .records()
            .read_blocking(&mut log.records().cursor(offset), 1)?;
        Ok(Batch::parse(batches.remove(0))
            .unwrap()
            .header()
            .base_offset)
    };
    for offset in (BATCHES..BATCHES + 3).chain(0..7 * BATCHES_PER_MIB) {
        assert_eq!(read(offset).unwrap(), offset);
    }
    let last = log.last_index();
    assert!(matches!(
        log.frames(last, last, 1).unwrap(),
        FramesOutcome::Frames(_)
    ));
    assert!(log.bytes_after(last - 1) < MIB);
    assert_eq!(log.segments().quarantined(), []);

    for offset in (0..BATCHES + 3).rev() {
        match read(offset) {
            Err(Error::Damaged { .. }) => assert_eq!(offset, damaged),
            found => assert!(found.unwrap() == offset && offset != damaged),
        }
    }
}

/// The position of a frame in the first segment.
fn position(offset: i64) -> u64 {
    let len = (FRAME_HEADER_LEN + batch().bytes().len()).next_multiple_of(8);
    512 + offset as u64 * len as u64
}

/// Overwrites the frame at `offset` with a later one.
fn misplace_frame(file: &File, offset: i64) {
    let mut frame = vec![0; (position(1) - position(0)) as usize];
    file.read_exact_at(&mut frame, position(150)).unwrap();
    file.write_all_at(&frame, position(offset)).unwrap();
}

#[test]
fn a_lookup_by_time_does_not_follow_a_frame_in_the_wrong_place() {
    with_evictable_segment(|_, log, file| {
        misplace_frame(file, 0);
        assert_eq!(log.records().offset_for_time(1).unwrap(), Some((0, 1)));
    });
}

#[test]
fn an_intact_frame_in_the_wrong_place_is_not_served() {
    // These frames are the first of a cold read.
    for (offset, segment_mib) in [(0, 100), (64, 100), (64, 12)] {
        let dir = tempfile::tempdir().unwrap();
        fill(&open(dir.path()), segment_mib * MIB);
        misplace_frame(&first_segment(dir.path()), offset);
        let store = open(dir.path());
        let (end, error) = read_to(&store.log(ReplicaId(1)).unwrap(), BATCHES);
        std::assert_matches!(error, Some(Error::Damaged { .. }));
        assert_eq!(end, offset);
    }
}

/// Runs `test` on a sealed segment, if its pages can be evicted.
fn with_evictable_segment(test: impl FnOnce(&Store, &Arc<RaftLog>, &File)) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if is_in_memory(dir.path()) {
        return eprintln!("SKIPPED: pages of this file system cannot be evicted");
    }
    let store = open(dir.path());
    test(&store, &fill(&store, 12 * MIB), &first_segment(dir.path()));
}

fn evict(file: &File) {
    file.sync_all().unwrap();
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

#[test]
fn neither_a_lookup_nor_an_earlier_check_vouches_for_evicted_pages() {
    for is_lookup in [true, false] {
        with_evictable_segment(|_, log, file| {
            if !is_lookup {
                assert_eq!(
                    check_file(log, log.segments().file_ids()[0], drop).unwrap(),
                    []
                );
            }
            file.write_all_at(b"rot", 96 << 10).unwrap();
            evict(file);
            if is_lookup {
                assert_eq!(log.records().offset_for_time(0).unwrap(), Some((0, 1)));
            }
            assert!(matches!(
                read_to(log, BATCHES),
                (1, Some(Error::Damaged { .. }))
            ));
        });
    }
}

#[test]
fn a_cold_read_leaves_cached_ranges_verified() {
    with_evictable_segment(|_, log, file| {
        evict(file);
        let cursor = |mib| log.records().cursor(mib * BATCHES_PER_MIB);
        for mib in [8, 0] {
            log.records().read_blocking(&mut cursor(mib), 1).unwrap();
        }
        let outcome = log.records().read(&mut cursor(10), 1).unwrap();
        assert!(matches!(outcome, ReadOutcome::Batches(_)));
    });
}

#[test]
fn a_segment_that_is_deleted_while_it_is_checked_has_no_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let log = fill(&store, 12 * MIB);
    let delete = |_| {
        if store.log(ReplicaId(1)).is_some() {
            store.remove_replica(ReplicaId(1)).unwrap();
            (0..3).for_each(|_| store.close().unwrap());
        }
    };
    assert_eq!(
        check_file(&log, log.segments().file_ids()[0], delete).unwrap(),
        []
    );
}

#[test]
fn sending_a_snapshot_finds_damage_in_evicted_pages() {
    with_evictable_segment(|store, log, file| {
        log.append(1, EntryKind::Config, "members".into(), 1)
            .unwrap();
        store.close().unwrap();
        log.commit_to(log.last_index());
        log.set_boundary_at_commit();
        let snapshot = Snapshot::take(log, log.last_index()).unwrap().unwrap();
        file.write_all_at(b"rot", 9 * MIB + (32 << 10)).unwrap();
        evict(file);
        for mib in 0..10 {
            snapshot.read(0, 512 + mib * MIB, MIB as usize).unwrap();
        }
        let damaged = 9 * BATCHES_PER_MIB;
        assert_eq!(
            log.segments().quarantined().pop(),
            Some(damaged..damaged + 1)
        );
    });
}

#[test]
fn the_check_after_a_restart_does_not_make_a_reader_verify_a_range_again() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    {
        let store = open(dir.path());
        let log = fill(&store, 100 * MIB);
        for _ in 0..4 * BATCHES {
            log.append_batch(1, &batch(), 1).unwrap();
        }
        store.close().unwrap();
        log.commit_to(log.last_index());
        store.checkpoint_now(true).unwrap();
    }
    let store = open(dir.path());
    let log = store.log(ReplicaId(1)).unwrap();
    evict(&first_segment(dir.path()));
    assert!(read_to(&log, 1).1.is_none());
    let read_again = |_| {
        let outcome = log.records().read(&mut log.records().cursor(0), 1).unwrap();
        assert!(matches!(outcome, ReadOutcome::Batches(_)));
    };
    check_file(&log, log.segments().file_ids()[0], read_again).unwrap();
}

#[test]
fn pages_that_are_evicted_right_after_a_cold_read_are_verified_again() {
    with_evictable_segment(|_, log, file| {
        evict(file);
        match log.records().read(&mut log.records().cursor(0), 1).unwrap() {
            ReadOutcome::Cold(cold) => cold.run().unwrap(),
            ReadOutcome::Batches(_) => panic!("evicted pages were served"),
        }
        file.write_all_at(b"rot", 96 << 10).unwrap();
        evict(file);
        assert!(matches!(
            read_to(log, BATCHES),
            (1, Some(Error::Damaged { .. }))
        ));
    });
}

#[test]
fn a_seek_does_not_vouch_for_the_earlier_bytes_of_its_page() {
    with_evictable_segment(|_, log, file| {
        file.write_all_at(b"rot", position(1) - 20).unwrap();
        evict(file);
        log.records()
            .read_blocking(&mut log.records().cursor(1), 1)
            .unwrap();
        // The earlier pages stand for those that were never evicted.
        file.read_exact_at(&mut vec![0; 64 << 10], 0).unwrap();
        assert!(matches!(read_to(log, 1), (0, Some(Error::Damaged { .. }))));
    });
}

#[test]
fn damage_in_the_page_cache_is_found_before_a_follower_gets_it() {
    with_evictable_segment(|_, log, file| {
        file.write_all_at(b"rot", 32 << 10).unwrap();
        match log.frames(1, 1, 1).unwrap() {
            FramesOutcome::Cold(cold) => cold.run().unwrap(),
            FramesOutcome::Frames(_) => panic!("the damaged entry was returned"),
        }
        assert_eq!(log.segments().quarantined().pop(), Some(0..1));
    });
}

#[test]
fn a_segment_is_not_pooled_while_a_socket_has_its_pages() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 12 * MIB);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let socket = listener.accept().unwrap().0;
    socket.set_nonblocking(true).unwrap();
    let sent = {
        let log = open(dir.path()).log(ReplicaId(1)).unwrap();
        let batches = log
            .records()
            .read_blocking(&mut log.records().cursor(3), 1)
            .unwrap();
        let copy = batches[0].to_vec();
        assert!(FileRange::of(&copy).is_none());
        copy[..FileRange::of(&batches[0]).unwrap().send(socket).unwrap()].to_vec()
    };
    // The socket outlives the process that filled it.
    let options = StoreOptions {
        pool_bytes: 64 * MIB,
        pool_step_bytes: 4 * MIB,
        ..StoreOptions::default()
    };
    let store = Store::open(Arc::new(RealDisk::new()), dir.path(), options)
        .unwrap()
        .store;
    store.remove_replica(ReplicaId(1)).unwrap();
    (0..2).for_each(|_| store.checkpoint_now(false).unwrap());
    assert!(store.stats().pool_bytes > 0);
    store.step_pool();
    assert_eq!(store.stats().pool_bytes, 0);
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert!(received == sent && !sent.is_empty());
}

/// Recovery may drop such a batch and write a footer in its place, while a socket still has its pages.
#[test]
fn a_committed_batch_is_copied_until_it_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path()), 64 * MIB);
    let store = open(dir.path());
    let log = store.log(ReplicaId(1)).unwrap();
    log.append_batch(1, &batch(), 1).unwrap();
    log.commit_to(log.last_index());
    let is_sent_from_file = |offset| {
        let records = log.records();
        let batches = records.read_blocking(&mut records.cursor(offset), 1);
        FileRange::of(&batches.unwrap()[0]).is_some()
    };
    assert!(log.durable_index() < log.last_index());
    assert!(is_sent_from_file(BATCHES - 1) && !is_sent_from_file(BATCHES));
    store.close().unwrap();
    assert!(is_sent_from_file(BATCHES));
}
