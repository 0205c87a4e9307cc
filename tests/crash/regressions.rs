//! Minimal reproductions of bugs that the simulator found, named after their causes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    Ages, EntryKind, Error, FIRST_FRAME, HardState, JOURNAL_BYTES_MIN, LogConfig, Opened, RaftLog,
    ReplicaId, ReplicaSpec, Store, StoreOptions, frame_len,
};
use uuid::Uuid;

use crate::rng::Rng;
use crate::sim::DIR;
use crate::workload;

/// A store and its log, whose background work the test runs explicitly.
pub(crate) struct Bench {
    pub(crate) disk: FaultDisk,
    pub(crate) options: StoreOptions,
    store: Option<Store>,
    log: Option<Arc<RaftLog>>,
}

impl Bench {
    pub(crate) fn new(seed: u64) -> Bench {
        let mut bench = Bench {
            disk: FaultDisk::new(seed),
            options: StoreOptions {
                journal_bytes: JOURNAL_BYTES_MIN,
                directory_id: Some(Uuid::from_u128(1)),
                ..StoreOptions::default()
            },
            store: None,
            log: None,
        };
        bench.open();
        bench.create(1);
        bench
    }

    pub(crate) fn try_open(&self) -> Result<Opened, Error> {
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        Store::open(disk, Path::new(DIR), self.options.clone())
    }

    /// Opens the store and asserts that recovery finds no damage.
    pub(crate) fn open(&mut self) {
        let opened = self.try_open().expect("the directory opens");
        assert_eq!(opened.report.damage, Vec::<String>::new());
        self.take(opened);
    }

    pub(crate) fn take(&mut self, opened: Opened) {
        self.log = opened.logs.first().cloned();
        self.store = Some(opened.store);
    }

    pub(crate) fn create(&mut self, id: u64) -> Arc<RaftLog> {
        let spec = ReplicaSpec {
            replica: ReplicaId(id),
            topic: Uuid::from_u128(u128::from(id)),
            partition: 0,
        };
        let config = LogConfig {
            segment_bytes: 16 << 10,
            ..LogConfig::default()
        };
        let log = self.store().create_replica(spec, config);
        let log = log.expect("a new id");
        self.log.get_or_insert_with(|| log.clone());
        log
    }

    pub(crate) fn store(&self) -> Store {
        self.store.clone().expect("the store is open")
    }

    pub(crate) fn log(&self) -> Arc<RaftLog> {
        self.log.clone().expect("there is a log")
    }

    pub(crate) fn append(&self, term: u64, count: u64) {
        for n in 0..count {
            let payload = Bytes::from(vec![n as u8; 200]);
            let appended = self.log().append(term, EntryKind::Command, payload, 1);
            appended.expect("there is space");
        }
    }

    /// Appends batches of a few thousand bytes to fill segments.
    pub(crate) fn append_data(&self, term: u64, count: u64) {
        let mut rng = Rng::new(count);
        for n in 0..count {
            let (batch, _) = workload::batch(&mut rng, &[0, 1, 0, 0], n as i64, None);
            let appended = self.log().append_batch(term, &batch, n as i64);
            appended.expect("there is space");
        }
    }

    pub(crate) fn run_pending_work(&self) {
        let store = self.store();
        loop {
            let work = store.begin_group_commit(false);
            if work.is_empty() {
                return;
            }
            for direct in work.direct {
                store.run_direct(&direct).expect("the disk is whole");
                store.finish_direct(direct);
            }
            if let Some(group_commit) = work.group_commit {
                store
                    .run_group_commit(&group_commit)
                    .expect("the disk is whole");
                store.finish_group_commit(group_commit);
            }
        }
    }

    pub(crate) fn seal_all(&self) {
        let store = self.store();
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).expect("the disk is whole");
        }
    }

    pub(crate) fn checkpoint(&self) {
        let done = self.store().checkpoint_now(false);
        done.expect("the disk is whole");
    }

    pub(crate) fn stop(&mut self, kill: bool) {
        if kill {
            self.disk.kill();
        } else {
            self.disk.power_loss();
        }
        (self.store, self.log) = (None, None);
    }

    pub(crate) fn segments(&self) -> Vec<PathBuf> {
        let files = self.disk.files().into_iter().map(|(path, _)| path);
        files
            .filter(|p| p.extension().is_some_and(|e| e == "seg"))
            .collect()
    }
}

#[test]
fn entries_after_the_checkpoint_are_recovered() {
    let mut bench = Bench::new(1);
    bench.append(1, 3);
    bench.run_pending_work();
    bench.checkpoint();
    bench.append(1, 3);
    bench.run_pending_work();
    bench.stop(false);
    bench.open();
    assert_eq!(bench.log().last_index(), 6);
}

#[test]
fn a_checkpoint_does_not_count_a_file_whose_sync_failed_elsewhere() {
    for seed in 0..20 {
        let mut bench = Bench::new(seed);
        bench.append(1, 20);
        bench.run_pending_work();
        let store = bench.store();
        let mut checkpoint = store.begin_checkpoint().expect("none is under way");
        let syncs = checkpoint.take_syncs();
        bench
            .log()
            .append(1, EntryKind::Command, vec![7; 70_000].into(), 1)
            .expect("space");
        let work = store.begin_group_commit(false);
        bench.disk.fail_next_sync(".seg");
        for direct in &work.direct {
            assert!(store.run_direct(direct).is_err());
        }
        // The failed sync marked the file's cached pages as clean, so a second sync would succeed.
        for sync in &syncs {
            let _ = store.run_checkpoint_sync(sync);
        }
        assert!(store.finish_checkpoint(checkpoint).is_err());
        bench.stop(true);
        bench.open();
        assert!(bench.log().last_index() >= 20, "seed {seed}");
    }
}

#[test]
fn vote_becomes_durable_despite_a_concurrent_commit() {
    let bench = Bench::new(2);
    bench.append(1, 3);
    bench.run_pending_work();
    let (store, log) = (bench.store(), bench.log());
    log.set_hard_state(HardState {
        term: 5,
        vote: 2,
        commit: 0,
    });
    let group_commit = store
        .begin_group_commit(false)
        .group_commit
        .expect("a vote waits");
    log.commit_to(2);
    store
        .run_group_commit(&group_commit)
        .expect("the disk is whole");
    store.finish_group_commit(group_commit);
    assert!(log.is_hard_state_durable());
}

#[test]
fn recovery_makes_cached_data_durable() {
    for seed in 0..40 {
        let mut bench = Bench::new(seed);
        bench.append(1, 3);
        bench.run_pending_work();
        // The segment, its directory and the data directory exist only in the page cache.
        bench.stop(true);
        bench.open();
        bench.append(2, 2);
        bench.run_pending_work();
        bench.stop(false);
        bench.open();
        assert_eq!(bench.log().last_index(), 5, "seed {seed}");
    }
}

#[test]
fn interrupted_initialization_is_recoverable() {
    for (ops, seed) in (0..60).flat_map(|ops| (0..12).map(move |seed| (ops, seed))) {
        let disk = FaultDisk::new(1 + ops * 12 + seed);
        disk.crash_after(ops);
        let mut bench = Bench {
            disk,
            options: StoreOptions {
                journal_bytes: JOURNAL_BYTES_MIN,
                ..StoreOptions::default()
            },
            store: None,
            log: None,
        };
        let _ = bench.try_open();
        bench.stop(true);
        bench.open();
        bench.create(1);
        bench.append(1, 1);
        bench.run_pending_work();
        bench.stop(false);
        bench.open();
        let last = bench.log.as_ref().map(|log| log.last_index());
        assert_eq!(last, Some(1), "cut after {ops}, seed {seed}");
    }
}

#[test]
fn footer_is_written_only_after_truncation_is_durable() {
    let mut bench = Bench::new(3);
    bench.append(1, 10);
    bench.run_pending_work();
    let log = bench.log();
    log.commit_to(5);
    bench.checkpoint();
    log.truncate_after(5).expect("not committed");
    bench.append(2, 1);
    bench.seal_all();
    bench.stop(true);
    bench.open();
    assert_eq!((bench.log().last_index(), bench.log().last_term()), (10, 1));
}

#[test]
fn checkpoint_on_a_full_disk_is_deferred_without_poisoning() {
    let mut bench = Bench::new(4);
    for id in 2..400 {
        bench.create(id);
    }
    bench.run_pending_work();
    let dir = Path::new(DIR);
    let total = bench.disk.total_bytes(dir).expect("the directory is there");
    let free = bench.disk.free_bytes(dir).expect("the directory is there");
    bench.disk.set_capacity(Some(total - free));
    let outcome = bench.store().checkpoint_now(false);
    std::assert_matches!(outcome, Err(Error::StorageFull { .. }));
    assert_eq!(bench.store().poisoned(), None);
    bench.disk.set_capacity(None);
    bench.checkpoint();
    bench.stop(false);
    let opened = bench.try_open().expect("the directory opens");
    assert_eq!(opened.logs.len(), 399);
}

#[test]
fn empty_segment_does_not_block_retention() {
    let mut bench = Bench::new(5);
    bench.append_data(1, 3);
    bench.run_pending_work();
    bench.log().commit_to(3);
    bench
        .log()
        .maybe_roll(&Ages::at(i64::MAX))
        .expect("there is space");
    bench.run_pending_work();
    bench.seal_all();
    bench.checkpoint();
    let rolled_at = bench.log().segments().end_offset();
    bench.stop(false);
    bench.open();
    bench.log().set_config(LogConfig {
        segment_bytes: 16 << 10,
        retention_bytes: Some(1),
        ..LogConfig::default()
    });
    bench.append_data(2, 40);
    bench.run_pending_work();
    bench.log().commit_to(43);
    bench.run_pending_work();
    bench.seal_all();
    let target = bench.log().retention_target(&Ages::at(1));
    assert!(target > Some(rolled_at), "{target:?} beyond {rolled_at}");
}

#[test]
fn losing_the_newer_table_loses_no_segment() {
    for slot in 0..2 {
        let mut bench = Bench::new(6);
        bench.append_data(1, 40);
        bench.run_pending_work();
        bench.log().commit_to(10);
        bench.seal_all();
        bench.checkpoint();
        bench.log().commit_to(40);
        let target = bench.log().records().high_watermark();
        let trimmed = bench.log().append_log_start(1, target, 100);
        trimmed.expect("there is space");
        bench.run_pending_work();
        bench.log().commit_to(41);
        let before = bench.log().segments().count();
        bench.checkpoint();
        assert!(bench.log().segments().count() < before);
        bench.stop(true);
        let table = format!("{DIR}/table.{slot}");
        let rotten = bench.disk.rot(Path::new(&table), 0, 1);
        rotten.expect("there is a table");
        bench.open();
        assert_eq!(bench.log().last_index(), 41);
    }
}

#[test]
fn reopened_segment_survives_loss_of_the_newer_table() {
    for starts in 1..4 {
        for slot in 0..2 {
            let mut bench = Bench::new(7);
            bench.append(1, 3);
            bench.run_pending_work();
            // Journal an empty segment after the entries.
            bench.log().close_active(3).expect("there is space");
            bench.run_pending_work();
            for _ in 0..starts {
                bench.stop(true);
                bench.open();
            }
            bench.append(2, 3);
            bench.run_pending_work();
            bench.stop(true);
            let table = format!("{DIR}/table.{slot}");
            let rotten = bench.disk.rot(Path::new(&table), 0, 1);
            rotten.expect("there is a table");
            bench.open();
            let last = bench.log().last_index();
            assert_eq!(last, 6, "{starts} starts, without table {slot}");
        }
    }
}

#[test]
fn journaled_frames_of_a_missing_file_break_the_log_rather_than_vanish() {
    let mut bench = Bench::new(7);
    bench.append(1, 3);
    bench.run_pending_work();
    bench.checkpoint();
    bench.append(1, 3);
    bench.run_pending_work();
    bench.stop(false);
    for path in bench.segments() {
        bench.disk.delete_outside(&path).expect("it is there");
    }
    let opened = bench.try_open().expect("the directory opens");
    assert!(!opened.report.damage.is_empty());
    assert!(opened.logs[0].broken().is_some());
}

#[test]
fn unreadable_journal_sector_hides_no_later_group_commit() {
    let mut bench = Bench::new(8);
    bench.checkpoint();
    let journal = PathBuf::from(format!("{DIR}/journal"));
    let before = bench.store().stats().journal_position;
    for _ in 0..3 {
        bench.append(1, 1);
        bench.run_pending_work();
    }
    bench.stop(false);
    let sector = before % JOURNAL_BYTES_MIN / 512;
    bench
        .disk
        .bad_sector(&journal, sector)
        .expect("it is there");
    bench.options.accept_read_errors = true;
    let opened = bench.try_open().expect("the directory opens");
    assert!(opened.report.ends_lost, "{:?}", opened.report);
    assert!(opened.logs[0].broken().is_some());
}

#[test]
fn damage_does_not_restore_a_truncated_tail() {
    let mut bench = Bench::new(9);
    bench.append(1, 10);
    bench.run_pending_work();
    bench.log().commit_to(3);
    bench.checkpoint();
    bench.log().truncate_after(8).expect("not committed");
    bench.append(2, 2);
    bench.run_pending_work();
    let chain = bench.log().last_chain();
    bench.stop(false);
    let frame = frame_len(200);
    let fourth = FIRST_FRAME + 3 * frame;
    let file = bench.segments().remove(0);
    let cut = bench.disk.truncate_outside(&file, fourth + 10);
    cut.expect("it is there");
    let opened = bench.try_open().expect("the directory opens");
    let log = &opened.logs[0];
    assert!(log.broken().is_some() || log.last_chain() == chain);
    assert_eq!((log.last_index(), log.last_term()), (10, 2));
}

#[test]
fn a_missing_files_damage_ends_where_the_next_file_begins() {
    let mut bench = Bench::new(10);
    bench.append_data(1, 2);
    bench.run_pending_work();
    bench.checkpoint();
    let file = bench.segments().remove(0);
    bench.append_data(1, 30);
    bench.run_pending_work();
    bench.log().commit_to(32);
    bench.run_pending_work();
    let next = bench.segments();
    assert!(next.len() > 1, "the log went on in another file");
    bench.stop(true);
    bench.disk.delete_outside(&file).expect("it is there");
    let opened = bench.try_open().expect("the directory opens");
    let log = &opened.logs[0];
    assert_eq!(log.last_index(), 32);
    log.commit_to(32);
    let Err(Error::Damaged { to, .. }) =
        log.records().read_blocking(&mut log.records().cursor(0), 1)
    else {
        panic!("the missing file was read");
    };
    let after = log
        .records()
        .read_blocking(&mut log.records().cursor(to), 1);
    let first = after.expect("what lies behind is served").remove(0);
    let batch = timberline_record::Batch::parse(first).expect("a batch");
    assert_eq!(batch.header().base_offset, to);
}

#[test]
fn a_missing_file_that_was_empty_at_the_table_breaks_the_log() {
    let mut bench = Bench::new(11);
    bench.append(1, 3);
    bench.run_pending_work();
    bench.log().commit_to(3);
    bench
        .log()
        .maybe_roll(&Ages::at(i64::MAX))
        .expect("there is space");
    bench.run_pending_work();
    bench.checkpoint();
    bench.append(1, 3);
    bench.run_pending_work();
    bench.stop(true);
    let file = bench.segments().remove(1);
    bench.disk.delete_outside(&file).expect("it is there");
    let opened = bench.try_open().expect("the directory opens");
    assert!(opened.logs[0].broken().is_some());
}

#[test]
fn a_broken_log_stays_broken_over_restarts() {
    let mut bench = Bench::new(12);
    bench.append(1, 3);
    bench.run_pending_work();
    bench.checkpoint();
    bench.append(1, 3);
    bench.run_pending_work();
    bench.stop(false);
    let file = bench.segments().remove(0);
    bench.disk.delete_outside(&file).expect("it is there");
    for _ in 0..3 {
        let opened = bench.try_open().expect("the directory opens");
        assert!(opened.logs[0].broken().is_some());
        let rejected = opened.logs[0].reserve(100);
        assert!(matches!(rejected, Err(Error::Poisoned { .. })));
        bench.disk.power_loss();
    }
}

#[test]
fn missing_active_segment_is_not_reopened() {
    let mut bench = Bench::new(13);
    bench.append(1, 3);
    bench.run_pending_work();
    bench.log().commit_to(3);
    bench
        .log()
        .maybe_roll(&Ages::at(i64::MAX))
        .expect("there is space");
    bench.store().close().expect("the disk is whole");
    bench.stop(true);
    let file = bench.segments().remove(1);
    bench.disk.delete_outside(&file).expect("it is there");
    let opened = bench.try_open().expect("the directory opens");
    (bench.store, bench.log) = (Some(opened.store), opened.logs.first().cloned());
    bench.append(1, 1);
    bench.run_pending_work();
    assert_eq!(bench.log().durable_index(), 4);
}

#[test]
fn lost_membership_is_reported_until_repaired() {
    let mut bench = Bench::new(14);
    let config = |payload: &'static str| {
        let appended = bench.log().append(1, EntryKind::Config, payload.into(), 1);
        appended.expect("there is space");
    };
    config("known");
    bench.append(1, 2);
    bench.log().commit_to(3);
    config("lost");
    bench.append(1, 2);
    bench.run_pending_work();
    bench.checkpoint();
    bench.stop(false);
    // Corrupt the fourth frame's payload and leave its header intact.
    let at = FIRST_FRAME + frame_len(5) + 2 * frame_len(200) + 64;
    let file = bench.segments().remove(0);
    let rotten = bench.disk.overwrite_outside(&file, at, b"x");
    rotten.expect("it is there");
    for _ in 0..2 {
        let opened = bench.try_open().expect("the directory opens");
        let log = &opened.logs[0];
        assert!(log.unverified().is_some() && log.broken().is_none());
        assert_eq!(log.membership(), (1, "known".into()));
        let terms: Vec<_> = (0..=7).map(|index| log.term_at(index)).collect();
        assert_eq!(terms[1..7], [Some(1); 6]);
        bench.disk.power_loss();
    }
}

#[test]
fn gap_after_the_checkpoint_discards_earlier_terms() {
    let mut bench = Bench::new(15);
    bench.log().set_config(LogConfig::default());
    bench.append(1, 3);
    bench.run_pending_work();
    bench.log().commit_to(3);
    bench.checkpoint();
    // These entries follow the checkpoint and are synced directly, so the journal has no copy.
    for term in 2..6 {
        let payload = Bytes::from(vec![term as u8; 90_000]);
        let appended = bench.log().append(term, EntryKind::Command, payload, 1);
        appended.expect("there is space");
    }
    bench.run_pending_work();
    bench.stop(false);
    let file = bench.segments().remove(0);
    // Locate the headers of the fourth and fifth frames.
    let fourth = FIRST_FRAME + 3 * frame_len(200);
    for at in [fourth, fourth + frame_len(90_000)] {
        let rotten = bench.disk.overwrite_outside(&file, at, b"x");
        rotten.expect("it is there");
    }
    let opened = bench.try_open().expect("the directory opens");
    let log = &opened.logs[0];
    assert!(log.unverified().is_some(), "{:?}", opened.report);
    assert_eq!((log.last_index(), log.last_term()), (7, 5));
    let first = log.first_index();
    assert!(first > 4, "terms of 4 and 5 are not known");
    let known: Vec<_> = (first - 1..=7).filter_map(|i| log.term_at(i)).collect();
    let right: Vec<_> = (first - 1..=7).map(|i| i - 2).collect();
    assert_eq!(known, right);
}

/// A snapshot installation was abandoned and its file removed. The removal was not durable, so a
/// power loss restored the file after its ID had been reused by another replica.
#[test]
fn a_removed_file_comes_back_under_the_id_of_another() {
    let outcome = crate::sim::run(1382, &crate::sim::Settings::default());
    assert_eq!(outcome.failure, None);
}
