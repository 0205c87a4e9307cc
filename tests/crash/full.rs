//! On a full disk, startup and operations that free space still succeed.

use std::path::PathBuf;

use bytes::Bytes;
use timberline_storage::disk::{Disk, OpenMode};
use timberline_storage::{EntryKind, Error, LogConfig, RaftLog, ReplicaId};

use crate::regressions::Bench;
use crate::sim::DIR;

/// The reserved space in bytes.
const SPARE: u64 = 512 << 10;
const DISK: u64 = 8 << 20;

fn bench(seed: u64) -> Bench {
    let mut bench = Bench::new(seed);
    bench.options.spare_bytes = SPARE;
    bench.run_pending_work();
    bench.stop(true);
    bench.open();
    bench
}

fn ballast() -> PathBuf {
    PathBuf::from(format!("{DIR}/something-else"))
}

/// Fills the disk with an unrelated file.
fn fill(bench: &Bench) {
    let file = bench.disk.open(&ballast(), OpenMode::CreateOrOpen);
    let file = file.expect("a name needs no space");
    let mut piece = DISK;
    while piece >= 512 {
        let len = file.len().expect("the disk is whole");
        if file.reserve(len, len + piece).is_err() {
            piece /= 2;
        }
    }
}

fn command(log: &std::sync::Arc<RaftLog>) -> Result<(), Error> {
    let payload = Bytes::from(vec![7; 900]);
    log.append(1, EntryKind::Command, payload, 1).map(drop)
}

fn spare(bench: &Bench) -> u64 {
    let files = bench.disk.files();
    let spare = files.iter().find(|(path, _)| path.ends_with("spare"));
    spare.map_or(0, |(_, len)| *len)
}

#[test]
fn store_starts_on_a_full_disk_and_frees_space() {
    let mut bench = bench(21);
    bench.append(1, 5);
    let other = bench.create(2);
    command(&other).expect("there is space");
    bench.run_pending_work();
    bench.disk.set_capacity(Some(DISK));
    bench.store().refill_spare();
    assert_eq!(spare(&bench), SPARE);
    fill(&bench);
    assert!(bench.store().is_full());
    drop(other);
    bench.stop(true);

    let opened = bench.try_open().expect("a start needs no space");
    bench.take(opened);
    let (deletions, other) = (bench.log(), bench.store().log(ReplicaId(2)));
    let other = other.expect("it was made");
    assert_eq!(deletions.last_index(), 5);
    // Appends succeed until the segment's preallocated space is used up.
    let mut rejected = command(&other);
    while rejected.is_ok() {
        rejected = command(&other);
    }
    assert!(matches!(rejected, Err(Error::StorageFull { .. })));
    other
        .append(1, EntryKind::Noop, Bytes::new(), 1)
        .expect("who leads may say so");
    deletions.set_config(LogConfig {
        makes_space: true,
        ..LogConfig::default()
    });
    for _ in 0..100 {
        command(&deletions).expect("deletions have space of their own");
    }
    bench.run_pending_work();
    assert!(spare(&bench) < SPARE);
    bench
        .store()
        .remove_replica(ReplicaId(2))
        .expect("it is there");
    bench.run_pending_work();
    for _ in 0..2 {
        bench.checkpoint();
    }
    assert_eq!(bench.segments().len(), deletions.segments().count());

    bench.disk.delete_outside(&ballast()).expect("it is there");
    assert!(!bench.store().is_full());
    bench.store().refill_spare();
    assert_eq!(spare(&bench), SPARE);
    bench.append(1, 5);
}

#[test]
fn recovery_uses_the_reserved_space() {
    let mut bench = bench(22);
    bench.disk.set_capacity(Some(DISK));
    bench.store().refill_spare();
    bench.append(1, 5);
    bench.run_pending_work();
    fill(&bench);
    // The segment was never synced, so recovery recreates it from the journal.
    bench.stop(false);
    fill(&bench);
    let opened = bench.try_open().expect("there is space for it");
    assert_eq!(opened.logs[0].last_index(), 5);
}
