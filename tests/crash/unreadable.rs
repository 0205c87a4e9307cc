//! A read error is never taken for the end of the data, and one that passes costs nothing.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use timberline_storage::disk::fault::Fault;
use timberline_storage::disk::{Disk, FaultDisk, OpenMode};
use timberline_storage::{EntryKind, Error, Opened, RaftLog, check_file};

use crate::regressions::Bench;
use crate::sim::DIR;

/// Writes sealed segments, a checkpoint and later group commits. Returns the last index.
fn written() -> (Bench, u64) {
    let bench = Bench::new(1);
    for round in 0..6 {
        bench.append_data(1, 4);
        bench.run_pending_work();
        bench.log().commit_to(bench.log().last_index());
        if round == 2 {
            bench.seal_all();
            bench.checkpoint();
        }
    }
    let last = bench.log().last_index();
    (bench, last)
}

/// Every sector that has data, and the one after the last.
fn used_sectors(disk: &FaultDisk) -> Vec<(PathBuf, u64)> {
    let of_file = |(path, _): (PathBuf, u64)| {
        let bytes = disk.raw_device(&path).expect("it is listed");
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        (0..used / 512 + 2).map(move |sector| (path.clone(), sector))
    };
    disk.files().into_iter().flat_map(of_file).collect()
}

fn is_whole(opened: &Opened, last: u64) -> bool {
    let is_whole = |log: &RaftLog| {
        log.last_index() == last && log.broken().is_none() && log.unverified().is_none()
    };
    opened.logs.first().is_some_and(|log| is_whole(log))
}

/// Starts while the disk fails, and again once it works.
fn check_passing(bench: &mut Bench, last: u64, heal: impl Fn(&FaultDisk), fault: &str) {
    match bench.try_open() {
        Ok(opened) => assert!(is_whole(&opened, last), "{fault}: {:?}", opened.report),
        Err(Error::Unreadable { .. }) => {}
        Err(error) => panic!("{fault}: {error}"),
    }
    bench.stop(true);
    heal(&bench.disk);
    let opened = bench.try_open().expect("the disk works");
    assert!(is_whole(&opened, last), "{fault}: {:?}", opened.report);
    let replayed = opened.logs[0].replay(1, |_| Ok(()));
    assert!(replayed.is_ok(), "{fault}: {replayed:?}");
}

#[test]
fn a_sector_that_is_unreadable_for_one_start_loses_nothing() {
    let (mut bench, last) = written();
    bench.stop(false);
    let crashed = bench.disk.clone();
    for (path, sector) in used_sectors(&crashed) {
        bench.disk = crashed.fork(1);
        bench.disk.bad_sector(&path, sector).expect("it is there");
        let heal = |disk: &FaultDisk| drop(disk.heal(&path));
        check_passing(&mut bench, last, heal, &format!("{path:?} {sector}"));
    }
}

#[test]
fn two_failed_reads_at_any_point_of_recovery_lose_nothing() {
    let (mut bench, last) = written();
    bench.stop(false);
    let crashed = bench.disk.clone();
    for skip in 0.. {
        bench.disk = crashed.fork(1);
        for _ in 0..2 {
            bench.disk.inject(Fault::ReadError, "", skip);
        }
        let before = bench.disk.stats().read_errors;
        check_passing(
            &mut bench,
            last,
            FaultDisk::forget_planned,
            &format!("read {skip}"),
        );
        if bench.disk.stats().read_errors == before {
            return assert!(skip > 5);
        }
    }
}

#[test]
fn verification_does_not_pass_a_directory_that_recovery_cannot_read() {
    let (mut bench, _) = written();
    bench.stop(false);
    let (crashed, mut refused) = (bench.disk.clone(), 0);
    for (path, sector) in used_sectors(&crashed) {
        bench.disk = crashed.fork(1);
        bench.disk.bad_sector(&path, sector).expect("it is there");
        let disk = std::sync::Arc::new(bench.disk.fork(2));
        let report = timberline_storage::verify_directory(disk, Path::new(DIR));
        if matches!(bench.try_open(), Err(Error::Unreadable { .. })) {
            refused += 1;
            let is_passed = report.is_ok_and(|report| report.damage.is_empty());
            assert!(!is_passed, "{path:?} {sector}");
        }
    }
    assert!(refused > 0);
}

#[test]
fn an_accepted_read_error_loses_nothing_silently() {
    let (mut bench, last) = written();
    bench.stop(false);
    let crashed = bench.disk.clone();
    let signal = Path::new(DIR).join("accept-read-errors");
    for (path, sector) in used_sectors(&crashed) {
        bench.disk = crashed.fork(1);
        bench.disk.bad_sector(&path, sector).expect("it is there");
        let created = bench.disk.open(&signal, OpenMode::CreateNew);
        created.expect("there is space");
        let opened = bench.try_open();
        let opened = opened.unwrap_or_else(|error| panic!("{path:?} {sector}: {error}"));
        let is_reported = !opened.report.damage.is_empty();
        let log = &opened.logs[0];
        let is_safe = is_reported && (log.last_index() == last || log.broken().is_some());
        assert!(is_whole(&opened, last) || is_safe, "{path:?} {sector}");
        assert!(bench.disk.raw(&signal).is_err(), "it holds for one start");
    }
}

#[test]
fn a_bad_sector_at_the_end_of_a_log_does_not_stop_the_directory() {
    let bench = Bench::new(1);
    bench.append(1, 2);
    bench.run_pending_work();
    bench.log().commit_to(2);
    bench.checkpoint();
    let segment = bench.segments().remove(0);
    bench.disk.bad_sector(&segment, 2).expect("it is there");
    let rejected = bench.log().append(1, EntryKind::Noop, Bytes::new(), 1);
    assert!(matches!(rejected, Err(Error::Io { .. })));
    bench.append(1, 1);
    bench.run_pending_work();
    bench.log().commit_to(3);
    let seal = bench.store().begin_seal().expect("a segment is closed");
    assert!(matches!(
        bench.store().run_seal(seal),
        Err(Error::Damaged { .. })
    ));
    assert_eq!(bench.store().poisoned(), None);
    assert_eq!(bench.log().segments().quarantined().len(), 1);
}

#[test]
fn records_are_read_from_a_file_system_that_has_turned_read_only() {
    let (bench, _) = written();
    bench
        .disk
        .fail_maps(Some(std::io::ErrorKind::ReadOnlyFilesystem));
    let records = bench.log().records().clone();
    let batches = records.read_blocking(&mut records.cursor(0), 1 << 20);
    assert_eq!(batches.map(|batches| batches.len()).ok(), Some(24));
}

#[test]
fn a_sector_that_fails_after_it_was_written_is_never_mapped() {
    let (bench, _) = written();
    let (log, segment) = (bench.log(), bench.segments().remove(0));
    let records = log.records();
    let read_all = || {
        let mut cursor = records.cursor(0);
        while !records.read_blocking(&mut cursor, 1 << 20)?.is_empty() {}
        Ok::<_, Error>(cursor.offset())
    };
    assert_eq!(read_all().ok(), Some(records.high_watermark()));
    bench.disk.bad_sector(&segment, 12).expect("it is there");
    assert!(matches!(read_all(), Err(Error::Damaged { .. })));
    assert_eq!(bench.disk.stats().mapped_bad_sectors, 0);

    bench.disk.heal(&segment).expect("it is there");
    let gaps = check_file(&log, log.segments().file_ids()[0], |_| {});
    assert!(gaps.is_ok_and(|gaps| gaps.is_empty()));
    assert_eq!(read_all().ok(), Some(records.high_watermark()));
}
