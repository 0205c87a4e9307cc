//! Renaming a replica loses no data, regardless of when power fails.

use super::*;
use crate::disk::fault::is_crashed;
use crate::verify_directory;

const OLD: ReplicaId = ReplicaId(1);
const NEW: ReplicaId = ReplicaId(9);

/// A log with committed and uncommitted records, sealed files and a hard state, all of it synced.
fn written(disk: &FaultDisk) -> Store {
    let store = open(disk).store;
    let config = LogConfig {
        segment_bytes: 16 << 10,
        ..LogConfig::default()
    };
    let log = store.create_replica(spec(1), config).unwrap();
    let large = "x".repeat(6 << 10);
    for n in 0..8 {
        log.append_batch(3, &batch(&[&format!("{n}{large}")], n, None), n)
            .unwrap();
    }
    log.append(3, EntryKind::Config, Bytes::from_static(b"three"), 8)
        .unwrap();
    log.append_batch(4, &batch(&["tail"], 9, Some(stamp(0))), 9)
        .unwrap();
    log.set_hard_state(HardState {
        term: 7,
        vote: 2,
        commit: 0,
    });
    run_pending_work(&store);
    log.commit_to(9);
    run_pending_work(&store);
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    store
}

fn stamp(sequence: i32) -> ProducerStamp {
    ProducerStamp {
        id: 5,
        epoch: 0,
        base_sequence: sequence,
    }
}

/// Performs the steps that unclean recovery applies to the surviving replica.
fn take_over(store: &Store) -> crate::Result<Arc<RaftLog>> {
    let log = store.rename_replica(OLD, NEW)?;
    let entry = log.append(900, EntryKind::Config, Bytes::from_static(b"one"), 10)?;
    log.set_hard_state(HardState {
        term: 900,
        vote: 0,
        commit: 0,
    });
    log.commit_to(entry.index);
    Ok(log)
}

fn try_run_pending_work(store: &Store) -> crate::Result<()> {
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() {
            return Ok(());
        }
        for direct in work.direct {
            store.run_direct(&direct)?;
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit)?;
            store.finish_group_commit(group_commit);
        }
    }
}

fn finish(store: &Store, mut checkpoint: crate::Checkpoint) -> crate::Result<()> {
    for sync in checkpoint.take_syncs() {
        store.run_checkpoint_sync(&sync)?;
    }
    store.finish_checkpoint(checkpoint)
}

fn poisoned() -> Error {
    Error::Refused("no checkpoint begins".to_owned())
}

fn has_all(log: &Arc<RaftLog>) {
    assert_eq!(log.segments().end_offset(), 9);
    assert!(log.last_index() >= 10);
    log.commit_to(10);
    let mut offsets = 0;
    log.replay(1, |entry| {
        offsets += i64::from(entry.kind == EntryKind::Data);
        Ok(())
    })
    .unwrap();
    assert_eq!(offsets, 9);
    let again = batch(&["tail"], 9, Some(stamp(0)));
    let known = log.check_producer(again.header());
    std::assert_matches!(known, SequenceCheck::Duplicate { .. });
}

#[test]
fn renamed_log_keeps_its_state_and_accepts_appends() {
    let disk = FaultDisk::new(1);
    let store = written(&disk);
    let old = store.log(OLD).unwrap();
    let log = take_over(&store).unwrap();
    run_pending_work(&store);
    assert!(store.log(OLD).is_none());
    assert_eq!(
        old.capture().row.files.len(),
        log.capture().row.files.len() - 1
    );
    assert!(old.append(8, EntryKind::Noop, Bytes::new(), 1).is_err());
    has_all(&log);
    log.append_batch(900, &batch(&["more"], 11, None), 11)
        .unwrap();
    run_pending_work(&store);
    drop((store, log, old));
    disk.power_loss();
    for _ in 0..2 {
        let opened = open(&disk);
        assert_eq!(opened.report.damage, Vec::<String>::new());
        let [log] = &opened.logs[..] else {
            panic!("one log: {:?}", opened.logs.len());
        };
        assert_eq!(
            *log.spec(),
            ReplicaSpec {
                replica: NEW,
                ..spec(1)
            }
        );
        assert_eq!((log.last_index(), log.segments().end_offset()), (12, 10));
        assert_eq!(log.hard_state().term, 900);
        assert_eq!(&log.membership().1[..], b"one");
        // After a clean shutdown, the next startup uses only the checkpoint table.
        let clean = opened.store.capture(true).unwrap();
        finish(&opened.store, clean).unwrap();
        drop(opened);
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let report = verify_directory(disk, Path::new(DIR)).unwrap();
        assert_eq!(report.damage, Vec::new());
    }
}

#[test]
fn rename_is_atomic_across_power_loss() {
    let whole = FaultDisk::new(2);
    drop(written(&whole));
    let (mut as_old, mut as_new) = (0, 0);
    for point in 0.. {
        let disk = whole.fork(point);
        // Schedule the crash after recovery, which is not under test.
        let store = open(&disk).store;
        disk.crash_after(point);
        let done = (|| {
            take_over(&store)?;
            try_run_pending_work(&store)?;
            finish(&store, store.begin_checkpoint().ok_or_else(poisoned)?)
        })();
        let crashed = disk.crashed();
        drop(store);
        assert!(
            done.is_ok() || crashed || is_crashed_error(&done),
            "{done:?}"
        );
        disk.power_loss();
        let opened = open(&disk);
        assert_eq!(opened.report.damage, Vec::<String>::new(), "at {point}");
        let [log] = &opened.logs[..] else {
            panic!("{} logs at {point}", opened.logs.len());
        };
        has_all(log);
        match log.spec().replica {
            OLD => {
                as_old += 1;
                assert!(done.is_err(), "told to be done at {point}");
                assert_eq!((log.last_index(), log.hard_state().term), (10, 7));
                // Repeating the rename gives the same result.
                take_over(&opened.store).unwrap();
                run_pending_work(&opened.store);
            }
            NEW => {
                as_new += 1;
                assert_eq!((log.last_index(), log.hard_state().term), (11, 900));
                assert_eq!(&log.last_membership().1[..], b"one");
            }
            other => panic!("{other}"),
        }
        if !crashed {
            break;
        }
    }
    assert!(as_old > 0 && as_new > 1, "{as_old} old, {as_new} new");
}

fn is_crashed_error(done: &crate::Result<()>) -> bool {
    matches!(done, Err(Error::Io { source, .. }) if is_crashed(source))
}

#[test]
fn checkpoint_started_before_a_rename_loses_no_data() {
    let disk = FaultDisk::new(3);
    let store = written(&disk);
    for done_first in [true, false] {
        let disk = disk.fork(4);
        let store = open(&disk).store;
        let checkpoint = store.begin_checkpoint().unwrap();
        take_over(&store).unwrap();
        if done_first {
            run_pending_work(&store);
        }
        finish(&store, checkpoint).unwrap();
        run_pending_work(&store);
        drop(store);
        disk.power_loss();
        let opened = open(&disk);
        let [log] = &opened.logs[..] else {
            panic!("{} logs", opened.logs.len());
        };
        assert_eq!(log.spec().replica, NEW);
        has_all(log);
    }
    drop(store);
}

#[test]
fn renaming_a_busy_or_missing_log_is_rejected() {
    let disk = FaultDisk::new(5);
    let store = written(&disk);
    let rejected = store.rename_replica(ReplicaId(77), NEW);
    std::assert_matches!(rejected, Err(Error::Refused(_)));
    let rejected = store.rename_replica(OLD, OLD);
    std::assert_matches!(rejected, Err(Error::Refused(_)));
    let log = store.log(OLD).unwrap();
    log.append(7, EntryKind::Noop, Bytes::new(), 1).unwrap();
    let busy = store.rename_replica(OLD, NEW);
    std::assert_matches!(busy, Err(Error::InUse { .. }));
    run_pending_work(&store);
    store.rename_replica(OLD, NEW).unwrap();
}
