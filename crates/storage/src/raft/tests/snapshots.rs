//! Snapshot transfer, validation and installation between two stores.

use super::*;
use crate::{FIRST_FRAME, Install, Snapshot, SnapshotManifest, verify_directory};

/// The voters before and after the membership change in the middle of the log.
const BEFORE: &str = "voters: 1 2";
const AFTER: &str = "voters: 1 2 3";

fn small() -> LogConfig {
    LogConfig {
        segment_bytes: 8 << 10,
        ..LogConfig::default()
    }
}

pub(super) fn created(disk: &FaultDisk) -> (Store, Arc<RaftLog>) {
    let store = open(disk).store;
    let log = store.create_replica(spec(1), small()).unwrap();
    run_pending_work(&store);
    (store, log)
}

pub(super) fn seal_all(store: &Store) {
    run_pending_work(store);
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
}

fn term(log: &Arc<RaftLog>, term: u64) {
    let (vote, commit) = (1, 0);
    log.set_hard_state(HardState { term, vote, commit });
}

pub(super) fn produce(log: &Arc<RaftLog>, term: u64, sequences: std::ops::Range<i32>) {
    for base_sequence in sequences {
        let stamp = ProducerStamp {
            id: 7,
            epoch: 0,
            base_sequence,
        };
        let value = format!("{base_sequence}:{}", "v".repeat(900));
        let batch = batch(&[&value], i64::from(base_sequence), Some(stamp));
        log.append_batch(term, &batch, 1_000 + i64::from(base_sequence))
            .unwrap();
    }
}

/// A leader with several segments, two terms and a change of members in the middle; everything is
/// committed.
pub(super) fn leader(disk: &FaultDisk) -> (Store, Arc<RaftLog>) {
    let (store, log) = created(disk);
    term(&log, 2);
    let config = |term, payload: &'static str| {
        log.append(term, EntryKind::Config, payload.into(), 1)
            .unwrap();
    };
    config(2, BEFORE);
    produce(&log, 2, 0..20);
    term(&log, 5);
    config(5, AFTER);
    produce(&log, 5, 20..30);
    run_pending_work(&store);
    log.commit_to(log.last_index());
    log.close_active(log.last_index()).unwrap();
    seal_all(&store);
    produce(&log, 5, 30..33);
    run_pending_work(&store);
    log.commit_to(log.last_index());
    (store, log)
}

pub(super) fn newest(log: &Arc<RaftLog>) -> Snapshot {
    let boundary = log.boundary().unwrap();
    Snapshot::take(log, boundary.index).unwrap().unwrap()
}

/// Transfers the missing data in chunks, in reverse order.
pub(super) fn transfer(from: &Snapshot, to: &mut Install) {
    for missing in to.missing().into_iter().rev() {
        for range in missing.ranges {
            let mut pieces: Vec<u64> = range.clone().step_by(3_000).collect();
            pieces.reverse();
            for pos in pieces {
                let len = (range.end - pos).min(3_000) as usize;
                let bytes = from.read(missing.segment, pos, len).unwrap();
                assert_eq!(bytes.len(), len);
                to.write(missing.segment, pos, &bytes).unwrap();
            }
        }
    }
    assert_eq!((to.missing(), to.missing_bytes()), (vec![], 0));
    to.finish().unwrap();
}

fn all_bytes(snapshot: &Snapshot, segment: usize) -> Vec<u8> {
    let end = snapshot.manifest().segments[segment].end();
    snapshot
        .read(segment, FIRST_FRAME, (end - FIRST_FRAME) as usize)
        .unwrap()
}

fn check_installed(log: &Arc<RaftLog>, from: &Arc<RaftLog>, index: u64) {
    assert_eq!((log.last_index(), log.commit_index()), (index, index));
    assert_eq!(log.last_term(), from.term_at(index).unwrap());
    for at in 0..=index {
        assert_eq!(log.term_at(at), from.term_at(at), "entry {at}");
    }
    assert_eq!(log.membership().1, AFTER);
    assert_eq!(log.hard_state().commit, index);
    assert!(log.hard_state().term >= 5);
    assert_eq!(
        (log.unverified(), log.segments().quarantined()),
        (None, vec![])
    );
    let (source, received) = (values(from, 0), values(log, 0));
    assert_eq!(received, source[..received.len()]);
    assert_eq!(received.len() as i64, log.records().high_watermark());
    let repeated = ProducerStamp {
        id: 7,
        epoch: 0,
        base_sequence: received.len() as i32 - 1,
    };
    let repeated = batch(&["again"], 0, Some(repeated));
    assert!(matches!(
        log.check_producer(repeated.header()),
        SequenceCheck::Duplicate { .. }
    ));
}

#[test]
fn installed_snapshot_is_durable() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    assert!(snapshot.manifest().segments.len() > 2);
    let (store, log) = created(&receiver_disk);
    // Give the log a divergent tail.
    term(&log, 1);
    log.append(1, EntryKind::Command, "lost".into(), 1).unwrap();
    run_pending_work(&store);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    transfer(&snapshot, &mut install);
    let index = snapshot.manifest().last().index;
    Install::apply(&log, install).unwrap();
    check_installed(&log, &from, index);
    assert_eq!(
        log.durability().index,
        0,
        "nothing is promised before the sync"
    );
    run_pending_work(&store);
    assert_eq!(log.durability().index, index);
    // The leader's next entries continue after the snapshot.
    let next = match from.frames(index + 1, from.last_index(), 1 << 20).unwrap() {
        crate::FramesOutcome::Frames(frames) => frames,
        crate::FramesOutcome::Cold(_) => panic!("just written"),
    };
    for (header, payload) in next {
        log.append_frame(&header, payload).unwrap();
    }
    run_pending_work(&store);
    assert_eq!(log.last_chain(), from.last_chain());
    drop((store, log));

    for power_loss in [true, false] {
        if power_loss {
            receiver_disk.power_loss();
        }
        let opened = open(&receiver_disk);
        assert_eq!(opened.report.damage, Vec::<String>::new());
        let log = opened.logs[0].clone();
        assert_eq!(log.last_chain(), from.last_chain());
        log.commit_to(index);
        assert_eq!(values(&log, 0).len(), 30);
        opened.store.checkpoint_now(false).unwrap();
        opened.store.checkpoint_now(false).unwrap();
        opened.store.close().unwrap();
    }
    let left = receiver_disk.files();
    assert!(
        !left
            .iter()
            .any(|(p, _)| p.extension().is_some_and(|e| e == "ins"))
    );
    let report = verify_directory(Arc::new(receiver_disk.clone()), Path::new(DIR)).unwrap();
    assert_eq!((report.damage, report.notes), (vec![], vec![]));
}

#[test]
fn reader_continues_in_the_snapshot_and_skips_uncommitted_entries() {
    let sender_disk = FaultDisk::new(1);
    let (_sender, from) = leader(&sender_disk);
    let all = values(&from, 0);
    let snapshot = newest(&from);
    let boundaries: Vec<u64> = {
        let segments = snapshot.manifest().segments.iter();
        segments.map(|segment| segment.first.index).collect()
    };
    // The follower has a prefix of the leader's log in its own segments, followed by divergent
    // entries.
    for committed in 2..=20 {
        let (store, log) = created(&FaultDisk::new(100 + committed));
        term(&log, 2);
        let frames = match from.frames(1, committed, 1 << 20).unwrap() {
            crate::FramesOutcome::Frames(frames) => frames,
            crate::FramesOutcome::Cold(_) => panic!("just written"),
        };
        for (header, payload) in frames {
            log.append_frame(&header, payload).unwrap();
            if header.index == 3 {
                log.close_active(3).unwrap();
            }
        }
        log.commit_to(committed);
        let high_watermark = log.records().high_watermark();
        for lost in 0..3 {
            let batch = batch(&[&format!("lost {lost}")], 0, None);
            log.append_batch(2, &batch, 5_000).unwrap();
        }
        run_pending_work(&store);
        let (mut parked, mut lagging) = (log.records().cursor(0), log.records().cursor(0));
        while parked.offset() < high_watermark {
            assert!(
                !log.records()
                    .read_blocking(&mut parked, 1 << 20)
                    .unwrap()
                    .is_empty()
            );
        }
        log.records().read_blocking(&mut lagging, 1).unwrap();

        let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
        transfer(&snapshot, &mut install);
        Install::apply(&log, install).unwrap();
        for cursor in [&mut parked, &mut lagging] {
            let mut next = cursor.offset();
            while next < log.records().high_watermark() {
                let batches = log.records().read_blocking(cursor, 1 << 20).unwrap();
                assert!(!batches.is_empty(), "{committed}: {next}, {boundaries:?}");
                for bytes in batches {
                    let batch = Batch::parse(bytes).unwrap();
                    assert_eq!(batch.header().base_offset, next, "nothing is left out");
                    for record in batch.records(&Default::default()).unwrap() {
                        let record = record.unwrap();
                        let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
                        assert_eq!((record.offset, value), all[record.offset as usize]);
                    }
                    next = batch.header().next_offset();
                }
            }
        }
    }
}

#[test]
fn a_crash_before_the_record_leaves_the_log_as_it_was() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let (store, log) = created(&receiver_disk);
    term(&log, 1);
    log.append(1, EntryKind::Command, "kept".into(), 1).unwrap();
    run_pending_work(&store);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    transfer(&snapshot, &mut install);
    Install::apply(&log, install).unwrap();
    drop((store, log));
    receiver_disk.power_loss();
    let opened = open(&receiver_disk);
    assert_eq!(opened.logs[0].last_index(), 1);
    assert!(opened.report.files_deleted > 2 && opened.report.foreign.is_empty());
    let segments = receiver_disk.files().into_iter().map(|(path, _)| path);
    assert_eq!(segments.filter(|p| p.starts_with("/data/logs")).count(), 1);
}

/// Replicates a range of entries from one log to another, as a leader does.
fn send(from: &Arc<RaftLog>, to: &Arc<RaftLog>, indexes: std::ops::RangeInclusive<u64>) {
    let frames = from.frames(*indexes.start(), *indexes.end(), 1 << 20);
    let crate::FramesOutcome::Frames(frames) = frames.unwrap() else {
        panic!("just written");
    };
    for (header, payload) in frames {
        to.append_frame(&header, payload).unwrap();
    }
}

#[test]
fn journal_or_table_loss_recovers_installed_but_not_staged_snapshots() {
    let sender_disk = FaultDisk::new(1);
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let index = snapshot.manifest().last().index;
    for lost in [&["journal"][..], &["table.0", "table.1"]] {
        for installed in [false, true] {
            let receiver_disk = FaultDisk::new(2);
            let (store, log) = created(&receiver_disk);
            term(&log, 5);
            send(&from, &log, 1..=10);
            run_pending_work(&store);
            log.commit_to(5);
            store.checkpoint_now(false).unwrap();
            let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
            transfer(&snapshot, &mut install);
            if installed {
                Install::apply(&log, install).unwrap();
                run_pending_work(&store);
                send(&from, &log, index + 1..=from.last_index());
                run_pending_work(&store);
                store.checkpoint_now(false).unwrap();
                receiver_disk.crash_after(0);
            } else {
                receiver_disk.crash_after(0);
                drop(install);
            }
            let last = (log.last_index(), log.last_chain());
            drop((store, log));
            receiver_disk.kill();
            for name in lost {
                receiver_disk
                    .delete_outside(&Path::new(DIR).join(name))
                    .unwrap();
            }
            let opened = open(&receiver_disk);
            let log = &opened.logs[0];
            let case = format!("{lost:?}, installed {installed}: {:?}", opened.report);
            assert!(opened.report.ends_lost && log.broken().is_some(), "{case}");
            assert_eq!((log.last_index(), log.last_chain()), last, "{case}");
            assert_eq!(log.first_index(), 1, "{case}");
            log.commit_to(last.0);
            let retained = values(log, 0);
            assert_eq!(retained, values(&from, 0)[..retained.len()], "{case}");
            assert_eq!(retained.len() as i64, log.segments().end_offset(), "{case}");
        }
    }
}

#[test]
fn a_dropped_install_leaves_nothing_and_another_may_begin() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let (_store, log) = created(&receiver_disk);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    let second = Install::begin(&log, snapshot.manifest().clone());
    assert!(matches!(second, Err(Error::Refused(_))));
    transfer(&snapshot, &mut install);
    drop(install);
    let left = receiver_disk.files();
    assert!(!left.iter().any(|(path, _)| path.starts_with("/data/logs")));
    Install::begin(&log, snapshot.manifest().clone()).unwrap();
}

#[test]
fn corrupt_segment_is_rejected_and_requested_again() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let last = snapshot.manifest().segments.len() - 1;
    let (_store, log) = created(&receiver_disk);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    for segment in [0, last] {
        let whole = all_bytes(&snapshot, segment);
        let frames = (snapshot.manifest().segments[segment].frames_end - FIRST_FRAME) as usize;
        for at in (0..whole.len()).step_by(13) {
            let mut bad = whole.clone();
            bad[at] ^= 0x40;
            let outcome = install.write(segment, FIRST_FRAME, &bad);
            // Only padding and the footers of inner segments may be corrupt without effect.
            if outcome.is_ok() {
                let is_padding = at < frames && bad[at] == 0x40;
                assert!(is_padding || (segment != last && at >= frames), "byte {at}");
                install.discard_for_test(segment);
            }
            assert!(install.missing().iter().any(|m| m.segment == segment));
        }
    }
    transfer(&snapshot, &mut install);
    Install::apply(&log, install).unwrap();
}

#[test]
fn invalid_manifest_is_rejected() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let good = newest(&from).manifest().clone();
    let (_store, log) = created(&receiver_disk);
    let rejected = |change: &dyn Fn(&mut SnapshotManifest)| {
        let mut manifest = good.clone();
        change(&mut manifest);
        assert!(
            Install::begin(&log, manifest.clone()).is_err(),
            "{manifest:?}"
        );
    };
    rejected(&|m| m.segments.clear());
    rejected(&|m| m.partition += 1);
    rejected(&|m| m.segments[1] = m.segments[0]);
    rejected(&|m| m.membership_index = 0);
    rejected(&|m| m.membership_index = u64::MAX);
    rejected(&|m| m.log_start = -1);
    rejected(&|m| m.segments[0].frames_end = u64::MAX);
    rejected(&|m| m.segments[0].footer_len = u64::MAX);
    rejected(&|m| m.segments[0].first.index = u64::MAX);
    // A membership that is not in the entries does not match the last footer.
    let mut other = good.clone();
    other.membership = "voters: 9".into();
    let snapshot = newest(&from);
    let mut install = Install::begin(&log, other).unwrap();
    let last = good.segments.len() - 1;
    let outcome = install.write(last, FIRST_FRAME, &all_bytes(&snapshot, last));
    std::assert_matches!(outcome, Err(Error::Corrupt { .. }));
}

#[test]
fn divergent_snapshot_is_rejected() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (_sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let (store, log) = created(&receiver_disk);
    term(&log, 1);
    log.append(1, EntryKind::Command, "other".into(), 1)
        .unwrap();
    run_pending_work(&store);
    log.commit_to(1);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    let outcome = install.write(0, FIRST_FRAME, &all_bytes(&snapshot, 0));
    assert!(matches!(outcome, Err(Error::Diverged { index: 1, .. })));
}

#[test]
fn transfer_resumes_with_another_sender() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (sender, from) = leader(&sender_disk);
    let first = newest(&from);
    let (_store, log) = created(&receiver_disk);
    let mut install = Install::begin(&log, first.manifest().clone()).unwrap();
    // Transfer one whole segment and half of the next.
    install
        .write(0, FIRST_FRAME, &all_bytes(&first, 0))
        .unwrap();
    let half = all_bytes(&first, 1);
    install
        .write(1, FIRST_FRAME, &half[..half.len() / 2])
        .unwrap();
    drop(first);
    log.close_active(log.last_index()).unwrap();
    produce(&from, 5, 33..50);
    run_pending_work(&sender);
    from.commit_to(from.last_index());
    from.close_active(from.last_index()).unwrap();
    seal_all(&sender);
    let second = newest(&from);
    install.resume(second.manifest().clone()).unwrap();
    let missing = install.missing();
    assert_eq!(missing[0].segment, 1);
    assert_eq!(
        missing[0].ranges[0].start,
        FIRST_FRAME + half.len() as u64 / 2
    );
    transfer(&second, &mut install);
    Install::apply(&log, install).unwrap();
    check_installed(&log, &from, second.manifest().last().index);
}

#[test]
fn snapshot_pins_and_releases_its_segments() {
    let disk = FaultDisk::new(1);
    let (store, log) = leader(&disk);
    let snapshot = newest(&log);
    let segments = log.segments().count();
    let forget = |upto: i64| {
        log.append_log_start(5, upto, 2_000).unwrap();
        run_pending_work(&store);
        log.commit_to(log.last_index());
        for _ in 0..3 {
            store.checkpoint_now(false).unwrap();
        }
    };
    forget(20);
    assert_eq!(log.segments().count(), segments);
    assert!(log.first_index() == 1 && !all_bytes(&snapshot, 0).is_empty());
    // A new snapshot begins at the new start of the log.
    let later = newest(&log);
    assert!(later.manifest().first().index > 0);
    assert_eq!(later.manifest().log_start, 20);
    drop((snapshot, later));
    forget(21);
    assert!(log.segments().count() < segments && log.first_index() > 1);
}

#[test]
fn expired_segments_are_deleted_once_they_are_delivered() {
    let (store, log) = leader(&FaultDisk::new(1));
    let snapshot = newest(&log);
    log.append_log_start(5, 20, 2_000).unwrap();
    run_pending_work(&store);
    log.commit_to(log.last_index());
    snapshot.set_delivered(1);
    store.checkpoint_now(false).unwrap();
    assert_eq!(
        log.first_index(),
        snapshot.manifest().segments[1].first.index + 1
    );
    assert!(snapshot.read(0, FIRST_FRAME, 10).is_err() && !all_bytes(&snapshot, 1).is_empty());
}

#[test]
fn pinned_bytes_are_limited() {
    let disk = FaultDisk::new(1);
    let options = StoreOptions {
        pinned_bytes_max: 1,
        ..options()
    };
    let store = Store::open(Arc::new(disk), Path::new(DIR), options)
        .unwrap()
        .store;
    let log = store.create_replica(spec(1), small()).unwrap();
    term(&log, 5);
    log.append(5, EntryKind::Config, AFTER.into(), 1).unwrap();
    produce(&log, 5, 0..30);
    run_pending_work(&store);
    log.commit_to(log.last_index());
    log.close_active(1).unwrap();
    seal_all(&store);
    let held: Vec<_> = (0..crate::SNAPSHOTS_MAX).map(|_| newest(&log)).collect();
    let index = log.boundary().unwrap().index;
    assert!(matches!(
        Snapshot::take(&log, index),
        Err(Error::Refused(_))
    ));
    log.append_log_start(5, 25, 2_000).unwrap();
    run_pending_work(&store);
    log.commit_to(log.last_index());
    for _ in 0..3 {
        store.checkpoint_now(false).unwrap();
    }
    assert!(log.first_index() > 1);
    let outcome = held[0].read(0, FIRST_FRAME, 10);
    std::assert_matches!(outcome, Err(Error::Released { .. }));
    assert!(Snapshot::take(&log, index).unwrap().is_some());
}

#[test]
fn close_active_is_idempotent() {
    let disk = FaultDisk::new(1);
    let (store, log) = created(&disk);
    log.close_active(0).unwrap();
    assert_eq!((log.segments().count(), log.boundary()), (0, None));
    term(&log, 1);
    produce(&log, 1, 0..3);
    log.append(1, EntryKind::Config, AFTER.into(), 1).unwrap();
    for _ in 0..3 {
        log.close_active(4).unwrap();
    }
    assert_eq!(log.segments().count(), 2);
    seal_all(&store);
    assert_eq!(log.boundary(), None, "the last entry is not committed");
    log.commit_to(4);
    seal_all(&store);
    let boundary = log.boundary().unwrap();
    assert_eq!((boundary.index, boundary.term), (4, 1));
    assert_eq!(
        (boundary.membership_index, &boundary.membership[..]),
        (4, AFTER.as_bytes())
    );
    log.close_active(4).unwrap();
    assert_eq!(log.segments().count(), 2);
    assert!(matches!(log.close_active(5), Err(Error::Refused(_))));
    store.close().unwrap();
    drop((store, log));
    // The boundary is known after a restart, because no entries follow it.
    let opened = open(&disk);
    assert_eq!(opened.logs[0].boundary(), Some(boundary));
    assert!(Snapshot::take(&opened.logs[0], 4).unwrap().is_some());
}

#[test]
fn a_snapshot_may_end_in_the_middle_of_a_file() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (source, from) = leader(&sender_disk);
    produce(&from, 5, 33..36);
    run_pending_work(&source);
    let (index, last) = (from.last_index() - 2, from.last_index());
    from.commit_to(index);
    from.close_active(index).unwrap();
    seal_all(&source);
    assert!(from.boundary().unwrap().index < index);
    from.set_boundary_at_commit();
    let early = newest(&from);
    assert_eq!(early.manifest().last().index, index);
    // Later commits and sealing the segment do not affect the snapshot.
    from.commit_to(last);
    seal_all(&source);
    assert_eq!(from.boundary().unwrap().index, last);
    let late = Snapshot::take(&from, index).unwrap().unwrap();
    assert_eq!(late.manifest(), early.manifest());
    let (store, log) = created(&receiver_disk);
    let mut install = Install::begin(&log, early.manifest().clone()).unwrap();
    transfer(&late, &mut install);
    Install::apply(&log, install).unwrap();
    run_pending_work(&store);
    check_installed(&log, &from, index);
    drop((store, log));
    receiver_disk.power_loss();
    let store = open(&receiver_disk).store;
    check_installed(&store.logs()[0], &from, index);
}

#[test]
fn snapshot_repairs_a_log_and_damage_is_not_sent() {
    let (sender_disk, receiver_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (sender, from) = leader(&sender_disk);
    let snapshot = newest(&from);
    let (store, log) = created(&receiver_disk);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    transfer(&snapshot, &mut install);
    Install::apply(&log, install).unwrap();
    run_pending_work(&store);
    store.checkpoint_now(false).unwrap();
    store.checkpoint_now(false).unwrap();
    drop((store, log));
    for (path, _) in receiver_disk.files() {
        if path.extension().is_some_and(|e| e == "seg") {
            let file = receiver_disk
                .open(&path, crate::disk::OpenMode::Existing)
                .unwrap();
            file.write_at(FIRST_FRAME + 100, &[b"rot"]).unwrap();
        }
    }
    let opened = open(&receiver_disk);
    let log = opened.logs[0].clone();
    let held = newest(&log);
    assert!(matches!(held.verify(0), Err(Error::Damaged { .. })));
    assert!(!log.segments().quarantined().is_empty());
    let index = log.boundary().unwrap().index;
    assert!(Snapshot::take(&log, index).unwrap().is_none());
    drop(held);
    // The same snapshot is rejected as already committed. Repair needs a longer one.
    let again = Install::begin(&log, snapshot.manifest().clone());
    assert!(matches!(again, Err(Error::Refused(_))));
    produce(&from, 5, 33..40);
    run_pending_work(&sender);
    from.commit_to(from.last_index());
    from.close_active(from.last_index()).unwrap();
    seal_all(&sender);
    let longer = newest(&from);
    let mut install = Install::begin(&log, longer.manifest().clone()).unwrap();
    transfer(&longer, &mut install);
    Install::apply(&log, install).unwrap();
    check_installed(&log, &from, longer.manifest().last().index);
}

#[test]
fn an_unreadable_footer_moves_the_boundary_to_the_commit_index() {
    for has_later_entries in [true, false] {
        let disk = FaultDisk::new(1);
        let (store, log) = leader(&disk);
        if !has_later_entries {
            log.close_active(log.last_index()).unwrap();
            seal_all(&store);
        }
        store.checkpoint_now(false).unwrap();
        let mut segments = disk.files();
        segments.retain(|(path, _)| path.extension().is_some_and(|end| end == "seg"));
        segments.sort();
        let (path, len) = &segments[segments.len() - 2];
        disk.bad_sector(path, (len - 1) / 512).unwrap();
        disk.evict_clean();

        let first = Snapshot::take(&log, log.boundary().unwrap().index).unwrap();
        assert_eq!(first.is_none(), has_later_entries);
        assert_eq!(log.boundary().unwrap().index, log.commit_index());
        assert_eq!(newest(&log).manifest().membership, AFTER);
    }
}
