//! Repairing damage with another replica's frames.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::{batch, open, run_pending_work, spec, values};
use crate::disk::FaultDisk;
use crate::repair::{check_file, repair_gap};
use crate::store::recovery::repaired::verify_repaired;
use crate::{
    EntryKind, Error, FrameHeader, FramesOutcome, HardState, LogConfig, RaftLog, ReadOutcome, Store,
};

/// Two replicas' disks with the same sealed, unsealed and uncommitted entries.
fn identical_disks() -> (FaultDisk, FaultDisk) {
    let write = |seed| {
        let disk = FaultDisk::new(seed);
        let store = open(&disk).store;
        let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
        let members = Bytes::from_static(b"members");
        log.append(1, EntryKind::Config, members, 1).unwrap();
        for n in 0..60 {
            let value = format!("{n}-{}", "x".repeat(700));
            log.append_batch(1, &batch(&[&value], 1, None), 1).unwrap();
            if n == 30 {
                run_pending_work(&store);
                log.commit_to(log.last_index());
                log.close_active(log.last_index()).unwrap();
                run_pending_work(&store);
                while let Some(seal) = store.begin_seal() {
                    store.run_seal(seal).unwrap();
                }
            }
        }
        let members = Bytes::from_static(b"others");
        log.append(2, EntryKind::Config, members, 1).unwrap();
        log.set_hard_state(HardState {
            term: 2,
            ..log.hard_state()
        });
        run_pending_work(&store);
        store.checkpoint_now(false).unwrap();
        disk
    };
    (write(1), write(2))
}

fn segments(disk: &FaultDisk) -> Vec<PathBuf> {
    let files = disk.files().into_iter().map(|(path, _)| path);
    let mut segments: Vec<PathBuf> = files
        .filter(|path| path.extension().is_some_and(|end| end == "seg"))
        .collect();
    segments.sort();
    segments
}

fn frames(log: &Arc<RaftLog>, from: u64, to: u64) -> Vec<(FrameHeader, Bytes)> {
    let mut all = Vec::new();
    let mut next = from;
    while next <= to {
        match log.frames(next, to, 4000).unwrap() {
            FramesOutcome::Cold(cold) => cold.run().unwrap(),
            FramesOutcome::Frames(frames) => {
                next += frames.len() as u64;
                all.extend(frames);
            }
        }
    }
    all
}

/// Repairs all damaged ranges of a log and returns their number. Committed ranges are repaired in
/// several steps.
fn repair_all(log: &Arc<RaftLog>, whole: &Arc<RaftLog>) -> usize {
    let mut gaps = 0;
    for file in log.segments().file_ids() {
        for mut gap in check_file(log, file, |_| {}).unwrap() {
            gaps += 1;
            let frames = frames(whole, gap.from(), gap.to());
            let committed = whole.commit_index();
            let step = match gap.to() <= committed {
                true => 7,
                false => frames.len(),
            };
            let mut filled = false;
            for piece in frames.chunks(step) {
                assert!(!filled);
                filled = repair_gap(log, &mut gap, piece, committed).unwrap();
            }
            assert!(filled);
        }
        assert_eq!(check_file(log, file, |_| {}).unwrap(), []);
    }
    gaps
}

fn reopen(disk: &FaultDisk) -> (Store, Arc<RaftLog>) {
    let store = open(disk).store;
    let log = store.log(spec(1).replica).unwrap();
    (store, log)
}

type InjectDamage = fn(&FaultDisk, &Path);

#[test]
fn deleting_the_journal_or_active_segment_stops_writes() {
    let (local, _) = identical_disks();
    let active = segments(&local).remove(1);
    for deleted in [active, Path::new(super::DIR).join("journal")] {
        let disk = local.fork(7);
        disk.kill();
        let (store, log) = reopen(&disk);
        log.commit_to(log.last_index());
        store.checkpoint_now(false).unwrap();
        store.check_directory();
        assert_eq!(store.poisoned(), None);
        store.shared().handles.close_unused(usize::MAX);
        disk.delete_outside(&deleted).unwrap();
        let _ = log
            .records()
            .read_blocking(&mut log.records().cursor(40), 4000);
        store.check_directory();
        let reason = format!(
            "{} was deleted while the broker was running",
            deleted.display()
        );
        assert_eq!(store.poisoned(), Some(reason));
    }
}

#[test]
fn deleted_sealed_segment_is_restored_from_a_peer() {
    let (local, other) = identical_disks();
    let (_source_store, whole) = reopen(&other);
    for was_read in [false, true] {
        let disk = local.fork(7);
        disk.kill();
        let (store, log) = reopen(&disk);
        log.commit_to(log.last_index());
        let mut cursor = log.records().cursor(0);
        if was_read {
            // Verified bytes are served from the map without another check.
            log.records().read_blocking(&mut cursor, 1).unwrap();
        }
        store.shared().handles.close_unused(usize::MAX);
        disk.delete_outside(&segments(&disk)[0]).unwrap();

        let read = log.records().read_blocking(&mut cursor, 4000);
        std::assert_matches!(read, Err(Error::Damaged { to: 31, .. }));
        store.check_directory();
        assert_eq!(store.poisoned(), None);
        assert_eq!(log.segments().quarantined().pop(), Some(0..31));
        assert_eq!(values(&log, 31).len(), 29);

        let file = log.segments().file_ids()[0];
        let mut gap = check_file(&log, file, |_| {}).unwrap().remove(0);
        let begin = frames(&whole, gap.from(), gap.from() + 3);
        assert!(!repair_gap(&log, &mut gap, &begin, whole.commit_index()).unwrap());
        let half_made = log.frames(1, 20, 1 << 20);
        assert!(matches!(half_made, Err(Error::Damaged { .. })));

        assert_eq!(repair_all(&log, &whole), 1);
        assert_eq!(values(&log, 0).len(), 60);
        store.checkpoint_now(false).unwrap();
        drop((store, log));
        let (_store, log) = reopen(&disk);
        assert_eq!(
            (log.unverified(), log.segments().quarantined()),
            (None, vec![])
        );
    }
}

#[test]
fn every_reader_of_a_missing_segment_gets_a_damage_error() {
    let (local, _) = identical_disks();
    local.kill();
    let (store, log) = reopen(&local);
    store.shared().handles.close_unused(usize::MAX);
    local.delete_outside(&segments(&local)[0]).unwrap();
    let read = || log.records().read(&mut log.records().cursor(0), 4000);
    for outcome in [read(), read()] {
        let Ok(ReadOutcome::Cold(cold)) = outcome else {
            panic!("the file is not read yet");
        };
        cold.run().unwrap();
    }
    assert!(matches!(read(), Err(Error::Damaged { to: 31, .. })));
}

#[test]
fn damage_withholds_no_intact_or_repaired_entry() {
    let (local, other) = identical_disks();
    let (_source_store, whole) = reopen(&other);
    local.kill();
    let path = segments(&local).remove(0);
    for at in [9000, 15_000] {
        let byte = local.raw(&path).unwrap()[at as usize];
        local.overwrite_outside(&path, at, &[byte ^ 4]).unwrap();
    }
    let (_store, log) = reopen(&local);
    log.commit_to(log.last_index());
    let read = |index| loop {
        match log.frames(index, index, 4000)? {
            FramesOutcome::Cold(cold) => cold.run()?,
            FramesOutcome::Frames(frames) => return Ok(frames),
        }
    };
    let mut refused = Vec::new();
    // In descending order, no read continues where the previous one ended.
    for index in (1..=log.last_index()).rev() {
        match read(index) {
            Ok(read) => assert_eq!(read, frames(&whole, index, index)),
            Err(Error::Damaged { from, to, .. }) => refused.insert(0, from..to),
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(refused.len(), 2);
    assert_eq!(refused, log.segments().quarantined());

    // A repaired range is served although another one is still damaged.
    let file = log.segments().file_ids()[0];
    let mut gap = check_file(&log, file, |_| {}).unwrap().remove(1);
    let missing = frames(&whole, gap.from(), gap.to());
    assert!(repair_gap(&log, &mut gap, &missing, whole.commit_index()).unwrap());
    assert_eq!(check_file(&log, file, |_| {}).unwrap().len(), 1);
    assert_eq!(log.segments().quarantined(), refused[..1]);
    assert_eq!(
        values(&log, refused[0].end).len() as i64,
        60 - refused[0].end
    );
}

#[test]
fn any_damage_is_repaired_from_a_peer() {
    let flip: InjectDamage = |disk, path| {
        let byte = disk.raw(path).unwrap()[9000];
        disk.overwrite_outside(path, 9000, &[byte ^ 4]).unwrap();
    };
    let zero: InjectDamage = |disk, path| disk.overwrite_outside(path, 8192, &[0; 4096]).unwrap();
    let head: InjectDamage = |disk, path| disk.overwrite_outside(path, 0, &[0; 4096]).unwrap();
    let cut: InjectDamage = |disk, path| disk.truncate_outside(path, 10_000).unwrap();
    let delete: InjectDamage = |disk, path| disk.delete_outside(path).unwrap();
    let (local, other) = identical_disks();
    let (_source_store, whole) = reopen(&other);
    for (at, harm) in [flip, zero, head, cut, delete].into_iter().enumerate() {
        for file in 0..2 {
            let disk = local.fork(7);
            disk.kill();
            harm(&disk, &segments(&disk)[file]);
            let (store, log) = reopen(&disk);
            assert!(repair_all(&log, &whole) > 0, "harm {at} of file {file}");
            if log.unverified().is_some() {
                assert!(verify_repaired(&log,).unwrap());
            }
            assert_eq!(
                (log.unverified(), log.segments().quarantined()),
                (None, vec![])
            );
            // The repair survives a restart.
            store.checkpoint_now(false).unwrap();
            drop((store, log));
            let (_store, log) = reopen(&disk);
            assert_eq!(
                (log.unverified(), log.segments().quarantined()),
                (None, vec![])
            );
            assert_eq!(log.last_membership(), (62, Bytes::from_static(b"others")));
            log.commit_to(log.last_index());
            assert_eq!(log.last_chain(), whole.last_chain());
            assert_eq!(values(&log, 0).len(), 60);
        }
    }
}

#[test]
fn divergent_frames_are_rejected() {
    let (local, other) = identical_disks();
    local
        .overwrite_outside(&segments(&local)[0], 8192, &[0; 4096])
        .unwrap();
    let (_store, log) = reopen(&local);
    let (_source_store, whole) = reopen(&other);
    let file = log.segments().file_ids()[0];
    let mut gap = check_file(&log, file, |_| {}).unwrap().remove(0);
    let before = segments(&local)
        .iter()
        .map(|path| local.raw(path).unwrap())
        .collect::<Vec<_>>();
    let wrong = frames(&whole, gap.from() + 1, gap.to());
    let rejected = repair_gap(&log, &mut gap, &wrong, u64::MAX);
    assert!(matches!(rejected, Err(Error::Diverged { .. })));
    let mut torn = frames(&whole, gap.from(), gap.to());
    torn[0].1 = Bytes::from(vec![7; torn[0].1.len()]);
    let rejected = repair_gap(&log, &mut gap, &torn, u64::MAX);
    assert!(matches!(rejected, Err(Error::InvalidFrame { .. })));
    let after = segments(&local)
        .iter()
        .map(|path| local.raw(path).unwrap())
        .collect::<Vec<_>>();
    assert!(before == after);
}

#[test]
fn log_with_lost_tail_accepts_only_refills() {
    let (local, other) = identical_disks();
    let (_source_store, whole) = reopen(&other);
    // The last entries were appended after the last checkpoint, and the journal has no copy of
    // them.
    let (store, log) = reopen(&local);
    let big = "y".repeat(100_000);
    let large = batch(&[&big], 1, None);
    for log in [&log, &whole] {
        log.append_batch(2, &large, 1).unwrap();
    }
    run_pending_work(&store);
    drop((store, log));
    local.kill();
    let last = segments(&local).pop().unwrap();
    let bytes = local.raw(&last).unwrap();
    let value = bytes.windows(64).position(|window| window == [b'y'; 64]);
    // A position in the 64-byte frame header, which precedes the 61-byte batch header.
    let header = value.unwrap() as u64 - 125;
    local.overwrite_outside(&last, header, &[0; 4096]).unwrap();
    let (store, log) = reopen(&local);
    assert!(log.broken().is_some());
    let (header, payload) = frames(&whole, 63, 63).remove(0);
    assert!(log.append_frame(&header, payload.clone()).is_err());
    // The term was recorded only in the lost journal.
    log.set_hard_state(HardState {
        term: header.term - 1,
        ..log.hard_state()
    });
    log.refill(&header, payload).unwrap();
    assert_eq!(
        log.hard_state().term,
        header.term,
        "it rejects older leaders"
    );
    assert!(log.broken().is_some(), "not before all of it is durable");
    run_pending_work(&store);
    assert_eq!(log.durable_index(), 63);
    log.finish_refill();
    store.checkpoint_now(false).unwrap();
    drop((store, log));
    let (_store, log) = reopen(&local);
    assert_eq!((log.broken(), log.unverified()), (None, None));
    assert_eq!(log.last_chain(), whole.last_chain());
}

/// A log whose record `n` has the timestamp `n`, and whose second half of record 10 is unreadable.
/// The records were appended at `appended_ms`.
fn with_unreadable_record(disk: &FaultDisk, appended_ms: fn(i64) -> i64) -> (Store, Arc<RaftLog>) {
    let store = open(disk).store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    for n in 0..20 {
        let value = format!("record-{n}-{}", "x".repeat(9_000));
        let batch = batch(&[&value], n, None);
        log.append_batch(1, &batch, appended_ms(n)).unwrap();
    }
    run_pending_work(&store);
    log.commit_to(log.last_index());
    log.close_active(log.last_index()).unwrap();
    run_pending_work(&store);
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    store.checkpoint_now(false).unwrap();
    let path = segments(disk).remove(0);
    let bytes = disk.raw(&path).unwrap();
    let at = bytes.windows(10).position(|text| text == b"record-10-");
    disk.bad_sector(&path, (at.unwrap() as u64 + 4_500) / 512)
        .unwrap();
    disk.evict_clean();
    let gaps = check_file(&log, log.segments().file_ids()[0], |_| {});
    assert_eq!(gaps.unwrap().len(), 1);
    (store, log)
}

#[test]
fn a_lookup_by_time_skips_damage_only_if_later_records_are_too_old() {
    let times: [fn(i64) -> i64; 2] = [|n| n, |_| 100];
    for (appended_ms, expected) in times.into_iter().zip([15, 10]) {
        let (_store, log) = with_unreadable_record(&FaultDisk::new(1), appended_ms);
        let offset = |ms| log.records().offset_for_time(ms).unwrap().unwrap().0;
        assert_eq!((offset(5), offset(10), offset(15)), (5, 10, expected));
    }
}

#[test]
fn no_index_that_skips_a_read_error_outlives_it() {
    let disk = FaultDisk::new(1);
    let (_store, log) = with_unreadable_record(&disk, |n| n);
    let segment = log.segments.read()[0].clone();
    let partial = log.segments().rebuild_index(&segment).unwrap();
    let (repairs, file) = (segment.repairs(), segment.id);
    disk.heal(&segment.path).unwrap();
    assert_eq!(check_file(&log, file, |_| {}).unwrap(), []);
    assert!(!segment.install_index(&partial, segment.end(), repairs));
    assert_eq!(log.records().max_timestamp().unwrap(), Some(19));
}

#[test]
fn a_corrupt_trim_takes_effect_after_its_repair() {
    const START: i64 = 0x1d;
    let write = |seed| {
        let disk = FaultDisk::new(seed);
        let store = open(&disk).store;
        let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
        log.append(1, EntryKind::Config, Bytes::from_static(b"members"), 1)
            .unwrap();
        log.append_batch(1, &batch(&["a"; 40], 1, None), 1).unwrap();
        log.append_log_start(1, START, 1).unwrap();
        log.append_batch(1, &batch(&["b"], 1, None), 1).unwrap();
        run_pending_work(&store);
        store.checkpoint_now(false).unwrap();
        disk
    };
    let (local, other) = (write(1), write(2));
    let path = segments(&local).remove(0);
    let raw = local.raw(&path).unwrap();
    let at = raw
        .windows(8)
        .rposition(|bytes| bytes == START.to_le_bytes());
    local
        .overwrite_outside(&path, at.unwrap() as u64, b"x")
        .unwrap();
    let ((_store, log), (_other_store, whole)) = (reopen(&local), reopen(&other));
    assert!(log.unverified().is_some());
    assert_eq!(repair_all(&log, &whole), 1);
    assert!(verify_repaired(&log).unwrap());
    log.commit_to(log.last_index());
    assert_eq!(log.segments().log_start(), START);
}

#[test]
fn a_read_only_store_serves_a_range_again_once_it_can_be_read() {
    let disk = FaultDisk::new(1);
    let (store, log) = with_unreadable_record(&disk, |n| n);
    disk.fail_next_sync("table");
    store.checkpoint_now(false).unwrap_err();
    disk.heal(&segments(&disk)[0]).unwrap();
    disk.inject(crate::disk::fault::Fault::WriteError, ".seg", 0);
    check_file(&log, log.segments().file_ids()[0], |_| {}).unwrap();
    assert_eq!(values(&log, 0).len(), 20);
}

#[test]
fn a_disk_fails_its_probe_only_if_no_block_can_be_read() {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    for name in ["identity", "table.0", "table.1"] {
        assert!(store.probe_device());
        disk.bad_sector(&Path::new("/data").join(name), 0).unwrap();
    }
    assert!(!store.probe_device());
}

#[test]
fn a_sealed_segment_in_which_a_rebuilt_log_ends_needs_a_new_footer() {
    let (disk, _) = identical_disks();
    let files = segments(&disk);
    let raw = disk.raw(&files[0]).unwrap();
    let last = raw.windows(4).position(|text| text == b"30-x").unwrap();
    (disk.overwrite_outside(&files[0], last as u64, b"lost")).unwrap();
    disk.delete_outside(&files[1]).unwrap();
    for name in ["table.0", "table.1", "journal"] {
        disk.delete_outside(&Path::new("/data").join(name)).unwrap();
    }
    let log = open(&disk).logs.remove(0);
    assert_eq!(log.last_index(), 31);
    assert!(!log.segments.read()[0].is_sealed());
}

#[test]
fn damage_does_not_hide_a_trim_from_a_rebuilt_checkpoint_table() {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    let members = Bytes::from_static(b"members");
    log.append(1, EntryKind::Config, members, 1).unwrap();
    for n in 0..30 {
        log.append_batch(1, &batch(&[&format!("{n}-x")], 1, None), 1)
            .unwrap();
        if n == 18 {
            log.append_log_start(1, 15, 1).unwrap();
        }
        super::commit_all(&store, &log);
        if n % 10 == 9 {
            log.close_active(log.last_index()).unwrap();
            run_pending_work(&store);
        }
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).unwrap();
        }
    }
    for _ in 0..3 {
        store.checkpoint_now(false).unwrap();
    }
    drop((store, log));
    let first = segments(&disk).remove(0);
    let raw = disk.raw(&first).unwrap();
    let at = raw.windows(4).position(|text| text == b"12-x").unwrap();
    disk.overwrite_outside(&first, at as u64, b"lost").unwrap();
    for name in ["table.0", "table.1", "journal"] {
        disk.delete_outside(&Path::new("/data").join(name)).unwrap();
    }
    let refusal = Store::open(Arc::new(disk.clone()), Path::new("/data"), super::options());
    let refusal = refusal.err().unwrap().to_string();
    assert!(refusal.contains("start of its log is unknown"), "{refusal}");
    let consent = Path::new("/data").join(crate::files::ACCEPT_READ_ERRORS);
    crate::disk::Disk::open(&disk, &consent, crate::disk::OpenMode::CreateOrOpen).unwrap();
    assert_eq!(open(&disk).logs[0].segments().log_start(), 15);
}

#[test]
fn the_consent_of_peers_gives_up_no_records_after_recovery() {
    let disk = FaultDisk::new(1);
    drop(with_unreadable_record(&disk, |n| n));
    let options = crate::StoreOptions {
        accept_read_errors: true,
        ..crate::StoreOptions::default()
    };
    let opened = Store::open(Arc::new(disk.clone()), Path::new("/data"), options).unwrap();
    let log = &opened.logs[0];
    check_file(log, log.segments().file_ids()[0], |_| {}).unwrap();
    let refused = (0..20).filter(|offset| log.segments().give_up(*offset).is_err());
    assert!(refused.count() > 0);
    let newest = log.records().max_timestamp();
    assert!(!matches!(newest, Ok(Some(i64::MAX))), "{newest:?}");
}

#[test]
fn a_partial_repair_keeps_what_it_cannot_replace() {
    let (local, other) = identical_disks();
    let ((_store, log), (_other, whole)) = (reopen(&local), reopen(&other));
    let (path, file) = (segments(&local).remove(0), log.segments().file_ids()[0]);
    let original = local.raw_device(&path).unwrap();
    local.evict_clean();
    for sector in 16..24 {
        local.bad_sector(&path, sector).unwrap();
    }
    let mut gaps = check_file(&log, file, |_| {}).unwrap();
    let mut gap = gaps.pop().unwrap();
    assert_eq!(gaps, [], "ranges that share a page are repaired together");
    let first = frames(&whole, gap.from(), gap.from() + 1);
    assert!(!repair_gap(&log, &mut gap, &first, whole.commit_index()).unwrap());
    local.heal(&path).unwrap();
    assert!(local.raw(&path).unwrap() == original);
    let rest = frames(&whole, gap.from(), gap.to());
    assert!(repair_gap(&log, &mut gap, &rest, whole.commit_index()).unwrap());
    assert_eq!(check_file(&log, file, |_| {}).unwrap(), []);
}
