//! Scenario tests: snapshot sizes, and damaged or failing snapshots and stores.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use object_store::ObjectStoreExt;
use object_store::path::Path;

use super::local::{REDB_2_FILES, unpack};
use super::world::{LARGE_CACHE_BYTES, NOW_MS, World, parse, record, text};
use crate::task::Task;
use crate::{BoxError, Error, Job, Keyed, Metrics, Result, SnapshotStore, State, Windows};

fn sums() -> Job<String> {
    Job::read("job", "input", parse).process(|key: &mut Keyed<'_, u64, String>, value| {
        *key.state() += value;
        let sum = *key.state();
        key.emit(format!("{}={sum}", text(key.key())));
    })
}

/// Adds 1 to each of these keys, and takes a checkpoint.
fn add(task: &mut Task<String>, keys: Range<u32>) -> Result<()> {
    for key in keys {
        task.record(
            &record(task.offset(), 0, &format!("k{key:04}"), "1"),
            NOW_MS,
        )?;
    }
    task.checkpoint(LARGE_CACHE_BYTES).map(drop)
}

/// Returns a test environment in which machine 0 has added 1 to each of `keys` keys.
fn world_with(keys: u32) -> World {
    let world = World::new(0);
    add(&mut world.open(0, sums()).unwrap(), 0..keys).unwrap();
    world
}

/// The row that a machine commits for adding 1 to the first key.
fn next_row(world: &World, machine: usize) -> String {
    add(&mut world.open(machine, sums()).unwrap(), 0..1).unwrap();
    world.committed().rows.pop().unwrap()
}

fn file(world: &World, ending: &str) -> Path {
    let mut paths = world.files().into_iter().map(|file| file.location);
    paths.find(|path| path.as_ref().ends_with(ending)).unwrap()
}

fn open_error(world: &World, job: Job<String>) -> Error {
    world.open(1, job).err().unwrap()
}

#[test]
fn snapshots_and_restores_are_incremental() {
    let world = world_with(1_000);
    let whole = world.recorder.read().snapshot_bytes;
    add(&mut world.open(1, sums()).unwrap(), 500..510).unwrap();
    let metrics = world.recorder.read();
    assert_eq!(
        (metrics.restored_bytes, metrics.snapshot_changed_bytes),
        (whole, whole / 100)
    );
    drop(world.open(0, sums()).unwrap());
    assert_eq!(world.recorder.read().restored_bytes, whole + whole / 100);
    drop(world.open(0, sums()).unwrap());
    assert_eq!(world.recorder.read().restored_bytes, whole + whole / 100);
}

#[test]
fn files_stay_bounded() {
    let world = World::new(0);
    let mut task = world.open(0, sums()).unwrap();
    for _ in 0..100 {
        add(&mut task, 0..2).unwrap();
        // The limit allows for the maximum number of sorted runs, one merge output and one
        // manifest.
        assert!(world.files().len() <= 34, "{:?}", world.files());
    }
    drop(task);
    assert_eq!(next_row(&world, 1), "k0000=101");
}

#[test]
fn an_owner_that_was_replaced_commits_nothing_and_its_files_are_deleted() {
    let world = world_with(1);
    let mut old = world.open(0, sums()).unwrap();
    let new = world.open(1, sums()).unwrap();
    let before = world.files();
    assert!(matches!(add(&mut old, 0..1), Err(Error::Fenced { .. })));
    assert_ne!(world.files(), before);
    drop((new, world.open(2, sums()).unwrap()));
    assert_eq!(
        (world.files(), world.committed().rows),
        (before, vec!["k0000=1".to_owned()])
    );
}

#[test]
fn a_store_that_is_full_or_hangs_commits_nothing_until_it_works() {
    let mut world = world_with(1);
    let patient = world.options.clone();
    for (fault, expected) in [
        (&world.faults.is_full, "no space left"),
        (&world.faults.hangs, "no response within"),
    ] {
        let mut task = loop {
            world.options.store_timeout = Duration::from_millis(200);
            // Retry, because a busy machine may exceed the timeout even without an injected fault.
            if let Ok(task) = world.open(0, sums()) {
                break task;
            }
        };
        fault.store(true, Ordering::Relaxed);
        let error = add(&mut task, 0..1).unwrap_err();
        assert!(
            error.is_transient() && error.to_string().contains(expected),
            "{error}"
        );
        fault.store(false, Ordering::Relaxed);
    }
    world.options = patient;
    assert_eq!(
        (next_row(&world, 0), world.committed().rows.len()),
        ("k0000=2".to_owned(), 2)
    );
}

#[test]
fn error_names_the_damaged_or_missing_file() {
    for ending in [".1", ".manifest"] {
        let world = world_with(100);
        let path = file(&world, ending);
        let bytes = world
            .runtime
            .block_on(async { world.files.get(&path).await?.bytes().await })
            .unwrap();
        let mut flipped = bytes.to_vec();
        flipped[9] ^= 1;
        for damaged in [Some(flipped), Some(bytes[..3].to_vec()), None] {
            match damaged {
                Some(bytes) => world
                    .runtime
                    .block_on(world.files.put(&path, bytes.into()))
                    .map(drop),
                None => world.runtime.block_on(world.files.delete(&path)),
            }
            .unwrap();
            let error = open_error(&world, sums());
            std::assert_matches!(&error, Error::SnapshotDamaged { path: named, .. } if named == path.as_ref());
        }
    }
}

#[test]
fn merge_with_a_missing_file_falls_back_to_the_local_store() {
    let world = world_with(20);
    let lost = file(&world, ".0");
    world.runtime.block_on(world.files.delete(&lost)).unwrap();
    let mut task = world.open(0, sums()).unwrap();
    // The limit on runs eventually forces a checkpoint to wait for the merge.
    (0..34).for_each(|_| add(&mut task, 1..11).unwrap());
    assert_eq!(next_row(&world, 1), "k0000=2");
}

#[test]
fn a_damaged_or_foreign_local_store_is_rebuilt() {
    let (world, other) = (world_with(5), world_with(0));
    add(&mut other.open(0, sums()).unwrap(), 1..2).unwrap();
    let good = std::fs::read(world.local(0)).unwrap();
    let foreign = std::fs::read(other.local(0)).unwrap();
    for (round, bytes) in [&b"no database"[..], &good[..good.len() / 2], &foreign]
        .into_iter()
        .enumerate()
    {
        std::fs::write(world.local(0), bytes).unwrap();
        assert_eq!(next_row(&world, 0), format!("k0000={}", round + 2));
    }
}

#[test]
fn local_store_corruption_is_detected_and_does_not_affect_results() {
    let world = world_with(1);
    let mut bytes = std::fs::read(world.local(0)).unwrap();
    let entry = b"k0000\x01\x01\0\0";
    let at = bytes
        .windows(entry.len())
        .position(|item| item == entry)
        .unwrap();
    bytes[at + 6] = 9;
    std::fs::write(world.local(0), bytes).unwrap();
    let error = add(&mut world.open(0, sums()).unwrap(), 0..1).unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("checksum"),
        "{error}"
    );
    assert_eq!(next_row(&world, 0), "k0000=2");
}

#[test]
fn a_file_of_redb_2_with_other_state_is_rebuilt_from_the_snapshot() {
    for fixture in REDB_2_FILES {
        let world = world_with(1);
        unpack(fixture, &world.local(0));
        assert_eq!(next_row(&world, 0), "k0000=2");
        assert_ne!(world.recorder.read().restored_bytes, 0);
    }
}

#[test]
fn a_local_store_in_use_is_left_alone() {
    let world = world_with(1);
    let first = world.open(0, sums()).unwrap();
    std::assert_matches!(
        world.open(0, sums()).err().unwrap(),
        Error::LocalStore { .. }
    );
    drop(first);
    assert_eq!(
        (next_row(&world, 0), world.recorder.read().restored_bytes),
        ("k0000=2".to_owned(), 0)
    );
}

/// The second version of the sum state, which adds a count.
#[derive(Default)]
struct SumAndCount(u64, u64);

impl State for SumAndCount {
    const NAME: &'static str = u64::NAME;
    const VERSION: u8 = 2;

    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        self.0.encode(bytes)?;
        self.1.encode(bytes)
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, BoxError> {
        let count = if version == 1 {
            0
        } else {
            u64::decode(1, &bytes[8..])?
        };
        Ok(SumAndCount(u64::decode(1, &bytes[..8])?, count))
    }
}

#[test]
fn a_new_version_reads_old_state_and_a_downgrade_is_rejected() {
    let world = world_with(2);
    let job = || {
        Job::read("job", "input", parse).process(
            |key: &mut Keyed<'_, SumAndCount, String>, value| {
                let state = key.state();
                *state = SumAndCount(state.0 + value, state.1 + 1);
                let row = format!("{} in {}", state.0, state.1);
                key.emit(row);
            },
        )
    };
    add(&mut world.open(0, job()).unwrap(), 0..1).unwrap();
    add(&mut world.open(2, job()).unwrap(), 0..2).unwrap();
    assert_eq!(world.committed().rows[2..], ["2 in 1", "3 in 2", "2 in 1"]);
    std::assert_matches!(open_error(&world, sums()), Error::Incompatible(message) if message.contains("version 2"));
}

#[test]
fn changed_state_type_windows_or_offset_are_rejected() {
    let world = world_with(1);
    let floats = Job::read("job", "input", parse).process(|_: &mut Keyed<'_, f64, String>, _| {});
    let minute = Windows::tumbling(Duration::from_secs(60));
    let windows =
        Job::read("job", "input", parse).windows(minute, |_: &mut u64, _| {}, |_, _| None);
    for (job, expected) in [(floats, "f64 by key"), (windows, "windows of 60000 ms")] {
        std::assert_matches!(open_error(&world, job), Error::Incompatible(message) if message.contains(expected));
    }
    assert_eq!(next_row(&world, 0), "k0000=2");
    world
        .table
        .committed
        .lock()
        .checkpoint
        .as_mut()
        .unwrap()
        .offset = 0;
    std::assert_matches!(open_error(&world, sums()), Error::Incompatible(message) if message.contains("moved to 0"));
    world
        .table
        .committed
        .lock()
        .checkpoint
        .as_mut()
        .unwrap()
        .snapshot = "worker-2 a b".to_owned();
    std::assert_matches!(open_error(&world, sums()), Error::Incompatible(message) if message.contains("newer worker"));
}

#[test]
fn keys_and_times_out_of_range_are_dead_letters() {
    let world = World::new(0);
    let mut task = world.open(0, sums()).unwrap();
    task.record(&record(0, 0, &"k".repeat(70_000), "1"), NOW_MS)
        .unwrap();
    task.record(&record(1, i64::MAX, "k", "1"), NOW_MS).unwrap();
    task.record(&record(2, NOW_MS + 3_600_000, "ahead", "1"), NOW_MS)
        .unwrap();
    task.checkpoint(LARGE_CACHE_BYTES).unwrap();
    let committed = world.committed();
    assert_eq!(committed.dead_letters, [(0, "invalid"), (1, "invalid")]);
    assert_eq!(
        (committed.rows, task.watermark_ms()),
        (vec!["ahead=1".to_owned()], i64::MIN)
    );
    assert_eq!(world.recorder.read().future_records, 1);
}

#[test]
fn a_full_cache_is_emptied_by_a_checkpoint() {
    let world = World::new(0);
    let mut task = world.open(0, sums()).unwrap();
    let mut early = 0;
    for offset in 0..900 {
        task.record(
            &record(offset, 0, &format!("k{}", offset % 300), "1"),
            NOW_MS,
        )
        .unwrap();
        if task.is_full(8 << 10) {
            task.checkpoint(8 << 10).unwrap();
            assert!(!task.is_full(8 << 10));
            early += 1;
        }
    }
    task.checkpoint(8 << 10).unwrap();
    assert!(
        early >= 4
            && world.committed().rows[600..]
                .iter()
                .all(|row| row.ends_with("=3"))
    );
}

/// Changing these bytes requires a new format version in `snapshot/store.rs`.
#[test]
fn the_files_have_format_1() {
    let world = world_with(1);
    let read = |ending| {
        let path = file(&world, ending);
        world
            .runtime
            .block_on(async { world.files.get(&path).await?.bytes().await })
            .unwrap()
    };
    let (part, manifest) = (read("0/0000000001-0000000001.0"), read(".manifest"));
    assert_eq!(
        &part[..part.len() - 4],
        b"\x06\x0a\0k0000\x01\x01\0\0\0\0\0\0\0\x01"
    );
    let id = r#"{"epoch":1,"number":1}"#;
    let run = format!(r#"{{"id":{id},"newest":{id},"parts":1,"entries":1,"bytes":17}}"#);
    let expected = format!(
        r#"{{"layout":"u64 by key","state_version":1,"offset":1,"watermark_ms":0,"runs":[{run}]}}"#
    );
    assert_eq!(text(&manifest[..manifest.len() - 5]), expected);
}

#[test]
fn invalid_locations_are_rejected() {
    for location in ["ftp://127.0.0.1/job", "s3://", "hdfs:///job"] {
        assert!(
            matches!(
                SnapshotStore::open(location),
                Err(Error::InvalidOption { .. })
            ),
            "{location}"
        );
    }
}

#[test]
fn every_metric_is_documented() {
    let page = include_str!("../../README.md");
    let metrics = Metrics::new("job");
    metrics
        .add(3)
        .update(|item| (item.lag_records, item.watermark_ms) = (Some(7), Some(0)));
    let encoded = metrics.encode();
    assert!(
        encoded.contains("timberline_worker_lag_records{group=\"job\",partition=\"3\"} 7\n"),
        "{encoded}"
    );
    for (name, ..) in crate::metrics::FAMILIES {
        assert!(
            page.contains(&format!("`{name}`")) && encoded.contains(name),
            "{name}"
        );
    }
}
