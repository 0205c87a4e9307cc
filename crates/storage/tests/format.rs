//! Pins the on-disk format. A deterministic data directory must match the committed fixture byte
//! for byte, and the fixture must be fully readable.
//!
//! The `running` fixture is taken after a kill and needs journal replay. The `closed` fixture is
//! taken after a clean shutdown and has sealed segments. Fixtures of older versions must stay
//! readable. `UPDATE_FIXTURES=1` rewrites the fixtures; also raise the format version and update
//! `docs/storage-format.md`.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

#[path = "format/dump.rs"]
mod dump;
#[path = "format/history.rs"]
mod history;

use std::path::Path;
use std::sync::Arc;

use timberline_record::Batch;
use timberline_storage::disk::{Disk, FaultDisk, OpenMode, RealDisk};
use timberline_storage::{
    AbortedOutcome, EntryKind, Error, Opened, Pass, RaftLog, ReplicaId, SequenceCheck, Store,
    StoreOptions,
};

use dump::Tree;
use history::{
    CLOSED, CLOSED_V1, FIRST_MEMBERS, INSTALLED, NEXT_MEMBERS, RENAMED, RUNNING, RUNNING_V1,
    TRANSACTIONS_CLOSED, TRANSACTIONS_RUNNING,
};

const DIR: &str = "/data";

fn open(disk: &FaultDisk) -> Result<Opened, Error> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    Store::open(disk, Path::new(DIR), StoreOptions::default())
}

/// Creates a fault disk that contains the files of `tree`.
fn disk_with(tree: &Tree) -> FaultDisk {
    let disk = FaultDisk::new(1);
    tree.put(&disk, Path::new(DIR));
    disk
}

fn values(log: &Arc<RaftLog>) -> Vec<String> {
    let mut cursor = log.records().cursor(log.segments().log_start());
    let mut out = Vec::new();
    loop {
        let batches = log.records().read_blocking(&mut cursor, 1 << 20).unwrap();
        if batches.is_empty() {
            return out;
        }
        for bytes in batches {
            let records = Batch::parse(bytes).unwrap();
            for record in records.records(&Default::default()).unwrap() {
                let record = record.unwrap();
                assert_eq!(record.offset, out.len() as i64);
                let value = record.value.unwrap();
                out.push(String::from_utf8(value[..value.len().min(8)].to_vec()).unwrap());
            }
        }
    }
}

fn kinds(log: &Arc<RaftLog>) -> Vec<(u64, u64, EntryKind, i64)> {
    let mut out = Vec::new();
    log.replay(1, |entry| {
        out.push((entry.index, entry.term, entry.kind, entry.base_offset));
        Ok(())
    })
    .unwrap();
    out
}

fn log(opened: &Opened, replica: u64) -> Arc<RaftLog> {
    opened.store.log(ReplicaId(replica)).unwrap()
}

/// Checks the contents common to both fixtures, once everything is committed.
fn check_contents(opened: &Opened) {
    assert_eq!(opened.report.damage, Vec::<String>::new());
    assert_eq!(opened.report.foreign, Vec::<String>::new());
    assert_eq!(
        opened.store.directory_id(),
        history::options().directory_id.unwrap()
    );
    let ids: Vec<u64> = opened.logs.iter().map(|l| l.spec().replica.0).collect();
    let has_members = ids == [1, 2, 4, 5];
    assert!(
        has_members || ids == [1, 2, 4],
        "replica 3 was removed: {ids:?}"
    );

    let data = log(opened, 1);
    assert_eq!(*data.spec(), history::spec(1));
    let hard = data.hard_state();
    assert_eq!((hard.term, hard.vote), (2, 1));
    data.commit_to(data.last_index());
    use EntryKind::{Command, Config, Data, LogStart, Noop};
    assert_eq!(
        kinds(&data),
        [
            (1, 1, Noop, 0),
            (2, 1, Data, 0),
            (3, 1, Data, 2),
            (4, 1, Data, 3),
            (5, 2, Noop, 4),
            (6, 2, Data, 4),
        ]
    );
    assert_eq!(
        values(&data),
        ["first", "second", "llllllll", "fourth", "afterwar"]
    );
    assert_eq!(
        data.records().offset_for_time(1_004).unwrap(),
        Some((3, 1_004))
    );
    let check = |sequence| data.check_producer(history::produced("x", 0, sequence).header());
    assert!(matches!(
        check(1),
        SequenceCheck::Duplicate {
            index: 4,
            base_offset: 3,
            append_time_ms: 5_004
        }
    ));
    // The truncated batch is no longer tracked.
    assert_eq!(check(2), SequenceCheck::Accept);

    let state = log(opened, 2);
    assert_eq!((state.hard_state().term, state.hard_state().vote), (7, 9));
    state.commit_to(state.last_index());
    assert_eq!(
        kinds(&state),
        [
            (1, 7, Config, 0),
            (2, 7, Command, 0),
            (3, 7, Command, 0),
            (4, 7, LogStart, 0),
        ]
    );

    let empty = log(opened, 4);
    assert_eq!((empty.last_index(), empty.segments().count()), (0, 0));
    assert_eq!((empty.first_index(), empty.term_at(0)), (1, Some(0)));
    assert_eq!(empty.membership(), (0, Default::default()));
    if has_members {
        check_members(opened);
    }
}

fn terms(log: &Arc<RaftLog>) -> Vec<Option<u64>> {
    (0..=log.last_index() + 1).map(|i| log.term_at(i)).collect()
}

/// Checks the membership and terms that version 1 did not store.
fn check_members(opened: &Opened) {
    let known = |of: &[u64]| {
        of.iter()
            .copied()
            .map(Some)
            .chain([None])
            .collect::<Vec<_>>()
    };
    assert_eq!(terms(&log(opened, 1)), known(&[0, 1, 1, 1, 1, 2, 2]));
    let state = log(opened, 2);
    assert_eq!(state.membership(), (1, "voters: 1 2 3".into()));

    let changing = log(opened, 5);
    assert_eq!(terms(&changing), known(&[0, 3, 3, 5, 5]));
    assert_eq!(changing.first_index(), 1);
    assert_eq!(
        (changing.hard_state().term, changing.hard_state().vote),
        (5, 0)
    );
    assert_eq!(changing.last_membership(), (4, NEXT_MEMBERS.into()));
    if changing.commit_index() < 4 {
        let before = match changing.commit_index() {
            // The commit index is persisted only along with a later write.
            0 => (0, Default::default()),
            _ => (1, FIRST_MEMBERS.into()),
        };
        assert_eq!(changing.membership(), before);
        changing.commit_to(4);
    }
    assert_eq!(changing.membership(), (4, NEXT_MEMBERS.into()));
    assert_eq!(changing.unverified(), None);
}

#[test]
fn the_bytes_are_those_of_the_fixtures() {
    let (running, closed) = history::write();
    running.compare(RUNNING);
    closed.compare(CLOSED);
    history::write_installed().compare(INSTALLED);
    history::write_renamed().compare(RENAMED);
    let (running, closed) = history::write_transactions();
    running.compare(TRANSACTIONS_RUNNING);
    closed.compare(TRANSACTIONS_CLOSED);
    history::write_compacted().compare(history::COMPACTED);
    history::write_tiered().compare(history::TIERED);
}

#[test]
fn a_tiered_log_keeps_its_evicted_records_also_without_its_tables() {
    for lost in [&[][..], &["table.0", "table.1"]] {
        let mut tree = Tree::load(history::TIERED);
        lost.iter()
            .for_each(|name| assert_eq!(tree.remove_matching(name), 1));
        let options = StoreOptions {
            tiered: true,
            ..StoreOptions::default()
        };
        let opened = Store::open(Arc::new(disk_with(&tree)), Path::new(DIR), options).unwrap();
        let log = log(&opened, 9);
        assert_eq!(log.tier().pointer, history::POINTER);
        assert_eq!(
            (log.segments().log_start(), log.segments().local_start()),
            (1, 3)
        );
        let read = |offset| {
            log.records()
                .read_blocking(&mut log.records().cursor(offset), 1)
        };
        assert!(matches!(read(0), Err(Error::OffsetOutOfRange { .. })));
        assert!(matches!(read(2), Err(Error::Evicted { offset: 2 })));
        assert_eq!(read(3).unwrap().len(), 1);
    }
}

#[test]
fn a_compacted_log_is_read_and_compacted_further_also_without_its_tables() {
    let offsets = |log: &Arc<RaftLog>| -> Vec<i64> {
        let (mut cursor, mut batches) = (log.records().cursor(0), Vec::new());
        while cursor.offset() < 10 {
            batches.extend(log.records().read_blocking(&mut cursor, 1 << 20).unwrap());
        }
        let records = batches.into_iter().flat_map(|bytes| {
            Batch::parse(bytes)
                .unwrap()
                .records(&Default::default())
                .unwrap()
        });
        records.map(|record| record.unwrap().offset).collect()
    };
    for lost in [&[][..], &["table.0", "table.1"]] {
        let mut tree = Tree::load(history::COMPACTED);
        lost.iter()
            .for_each(|name| assert_eq!(tree.remove_matching(name), 1));
        let opened = open(&disk_with(&tree)).unwrap();
        let log = log(&opened, 8);
        log.finish_refill();
        log.commit_to(7);
        assert_eq!(
            (offsets(&log), log.first_index(), log.segments().log_start()),
            (vec![2, 3], 5, 0)
        );
        assert_eq!(log.records().offset_for_time(0).unwrap(), Some((2, 1_002)));
        // Kafka clients interpret an earlier end offset as a truncation.
        assert_eq!(log.end_of_term(3).unwrap(), Some((3, 3)));
        let repeated = log.check_producer(history::produced("x", 0, 0).header());
        assert!(matches!(
            repeated,
            SequenceCheck::Duplicate { base_offset: 0, .. }
        ));
        let mut pass = Pass::begin(&log).unwrap();
        while pass.step().unwrap().is_some() {}
        assert_eq!(
            (offsets(&log), log.first_index(), log.segments().count()),
            (vec![3], 7, 2)
        );
    }
}

#[test]
fn transaction_state_is_recovered() {
    for (fixture, last) in [(TRANSACTIONS_RUNNING, 5), (TRANSACTIONS_CLOSED, 6)] {
        let opened = open(&disk_with(&Tree::load(fixture))).unwrap();
        assert_eq!(opened.report.damage, Vec::<String>::new());
        let log = log(&opened, 7);
        assert_eq!(log.last_index(), last);
        log.commit_to(last);
        // A transaction that began at offset 1 is still open.
        assert_eq!(
            (
                log.records().stable_offset(),
                log.records().high_watermark()
            ),
            (1, last as i64)
        );
        let aborted = match log.records().aborted(0, 5).unwrap() {
            AbortedOutcome::Known(aborted) => aborted,
            AbortedOutcome::Cold(lookup) => lookup.run().unwrap(),
        };
        let aborted: Vec<_> = aborted.iter().map(|a| (a.producer_id, a.first)).collect();
        assert_eq!(aborted, [(77, 0)], "{fixture}");
    }
}

#[test]
fn snapshot_install_is_replayed_and_replaced_segments_are_obsolete() {
    let disk = disk_with(&Tree::load(INSTALLED));
    // Repeat after losing the checkpoint table that recovery writes. The snapshot install file
    // remains until both checkpoint tables list the snapshot's segments.
    for _ in 0..2 {
        let opened = open(&disk).unwrap();
        assert_eq!(opened.report.damage, Vec::<String>::new());
        assert_eq!(opened.report.foreign, Vec::<String>::new());
        let log = log(&opened, 5);
        let (last, commit) = (log.last_index(), log.commit_index());
        assert_eq!((last, commit, log.segments().count()), (5, 4, 3));
        assert_eq!(
            terms(&log),
            [0, 3, 3, 3, 3, 3]
                .map(Some)
                .into_iter()
                .chain([None])
                .collect::<Vec<_>>()
        );
        let hard = log.hard_state();
        assert_eq!((hard.term, hard.vote, hard.commit), (3, 0, 4));
        assert_eq!(log.membership(), (1, FIRST_MEMBERS.into()));
        assert_eq!(values(&log).len(), 3);
        let check = log.check_producer(history::produced("x", 0, 2).header());
        assert!(matches!(check, SequenceCheck::Duplicate { index: 4, .. }));
        assert_eq!((log.unverified(), log.broken()), (None, None));
        drop((log, opened));
        let newer = Path::new(DIR).join("table.0");
        let file = disk.open(&newer, OpenMode::Existing);
        file.unwrap().write_at(0, &[&[0; 8]]).unwrap();
    }
}

#[test]
fn a_rename_is_replayed_and_the_old_id_is_gone() {
    let disk = disk_with(&Tree::load(RENAMED));
    // Repeat after losing the checkpoint table that recovery writes.
    for _ in 0..2 {
        let opened = open(&disk).unwrap();
        assert_eq!(opened.report.damage, Vec::<String>::new());
        assert!(opened.store.log(ReplicaId(5)).is_none());
        let log = log(&opened, 6);
        assert_eq!((log.last_index(), log.segments().count()), (3, 2));
        let hard = log.hard_state();
        assert_eq!((hard.term, hard.vote), (900, 0));
        log.commit_to(3);
        assert_eq!(log.membership(), (3, NEXT_MEMBERS.into()));
        assert_eq!(values(&log), ["kept"]);
        let check = log.check_producer(history::produced("x", 0, 0).header());
        assert!(matches!(check, SequenceCheck::Duplicate { index: 2, .. }));
        drop((log, opened));
        let newer = Path::new(DIR).join("table.0");
        let file = disk.open(&newer, OpenMode::Existing);
        file.unwrap().write_at(0, &[&[0; 8]]).unwrap();
    }
}

#[test]
fn without_its_row_an_install_is_damage() {
    let mut tree = Tree::load(INSTALLED);
    assert_eq!(tree.remove_matching(history::INSTALL_ROW), 1);
    let opened = open(&disk_with(&tree)).unwrap();
    assert_eq!(opened.report.damage.len(), 1, "{:?}", opened.report);
    let log = log(&opened, 5);
    assert!(log.broken().is_some() && log.unverified().is_some());
    assert!(matches!(log.reserve(1), Err(Error::Poisoned { .. })));
}

#[test]
fn a_closed_directory_is_read() {
    for fixture in [CLOSED, CLOSED_V1] {
        let opened = open(&disk_with(&Tree::load(fixture))).unwrap();
        assert!(opened.report.clean);
        assert_eq!(
            (opened.report.group_commits, opened.report.bytes_scanned),
            (0, 0)
        );
        assert_eq!(opened.store.boot(), 2);
        check_contents(&opened);
    }
}

#[test]
fn a_killed_directory_is_recovered() {
    for fixture in [RUNNING, RUNNING_V1] {
        let opened = open(&disk_with(&Tree::load(fixture))).unwrap();
        assert!(!opened.report.clean);
        assert!(opened.report.frames > 0);
        check_contents(&opened);
    }
}

#[test]
fn the_journal_alone_restores_files_that_the_table_does_not_list() {
    for fixture in [RUNNING, RUNNING_V1] {
        let mut tree = Tree::load(fixture);
        for name in history::CREATED_AFTER_CHECKPOINT {
            assert_eq!(tree.remove_matching(name), 1);
        }
        let opened = open(&disk_with(&tree)).unwrap();
        check_contents(&opened);
    }
}

#[test]
fn older_table_and_journal_recover_the_same_state() {
    for fixture in [RUNNING, RUNNING_V1] {
        let mut tree = Tree::load(fixture);
        assert_eq!(tree.remove_matching(history::NEWER_TABLE), 1);
        tree.add(history::NEWER_TABLE, Vec::new());
        let opened = open(&disk_with(&tree)).unwrap();
        assert!(opened.report.table_lost);
        check_contents(&opened);
    }
}

#[test]
fn version_1_terms_are_inferred_from_positions() {
    let opened = open(&disk_with(&Tree::load(CLOSED_V1))).unwrap();
    let data = log(&opened, 1);
    // The third segment starts after entry 4 (term 1) and ends at entry 6 (term 2), so the start of
    // term 2 is unknown.
    assert_eq!((data.first_index(), data.first_stored_index()), (7, 1));
    assert_eq!((data.term_at(5), data.term_at(6)), (None, Some(2)));
    let opened = open(&disk_with(&Tree::load(RUNNING_V1))).unwrap();
    let data = log(&opened, 1);
    // The checkpoint table ends at entry 3, and recovery scanned the later entries.
    let known = [
        None,
        None,
        Some(1),
        Some(1),
        Some(1),
        Some(2),
        Some(2),
        None,
    ];
    assert_eq!(terms(&data), known);
}

#[test]
fn fixtures_are_readable_on_the_real_disk() {
    for fixture in [RUNNING, CLOSED, RUNNING_V1, CLOSED_V1] {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::default();
        let root = dir.path().join("data");
        Tree::load(fixture).put(&disk, &root);
        let opened = Store::open(Arc::new(disk), &root, StoreOptions::default()).unwrap();
        check_contents(&opened);
        opened.store.close().unwrap();
    }
}

#[test]
fn corrupt_version_in_one_table_loses_no_data() {
    let disk = disk_with(&Tree::load(CLOSED));
    let file = disk
        .open(&Path::new(DIR).join("table.0"), OpenMode::Existing)
        .unwrap();
    file.write_at(8, &[&[99]]).unwrap();
    let opened = open(&disk).unwrap();
    assert!(opened.report.table_lost);
    check_contents(&opened);
}

#[test]
fn newer_versions_are_rejected_and_left_unchanged() {
    // Change the low byte of the format version, first in the identity file and then in both
    // checkpoint tables.
    for (files, supported_version) in [(&["identity"][..], 3), (&["table.0", "table.1"][..], 6)] {
        let disk = disk_with(&Tree::load(CLOSED));
        for name in files {
            let path = Path::new(DIR).join(name);
            let file = disk.open(&path, OpenMode::Existing).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(0, &mut bytes).unwrap();
            bytes[8] = 99;
            // The checksum covers the version, so update it as a newer binary would.
            let body = if *name == "identity" {
                16..32
            } else {
                24..u64::from_le_bytes(bytes[16..24].try_into().unwrap()) as usize
            };
            let mut crc = crc32fast::Hasher::new();
            crc.update(&bytes[8..12]);
            crc.update(&bytes[body]);
            bytes[12..16].copy_from_slice(&crc.finalize().to_le_bytes());
            file.write_at(0, &[&bytes]).unwrap();
        }
        let before = Tree::take(&disk, Path::new(DIR));
        let rejected = open(&disk);
        std::assert_matches!(rejected, Err(Error::NewerFormat { found: 99, known, .. }) if known == supported_version);
        assert!(before == Tree::take(&disk, Path::new(DIR)));
    }
}

#[test]
fn incremental_tables_and_the_scan_position_match_their_fixture() {
    history::write_incremental().compare(history::INCREMENTAL);
    let opened = open(&disk_with(&Tree::load(history::INCREMENTAL))).unwrap();
    assert!(opened.report.clean && opened.logs.len() == 2);
    assert_eq!(opened.store.scan_position().unwrap().0, 7);
    assert_eq!(values(&log(&opened, 1)), ["v"; 4]);
    assert_eq!(log(&opened, 1).producers().len(), 4);
}

#[test]
fn an_external_journal_with_a_grouped_sync_matches_its_fixture() {
    history::write_external().compare(history::EXTERNAL);
    let opened = open(&disk_with(&Tree::load(history::EXTERNAL))).unwrap();
    assert_eq!(opened.store.journal_dir(), Path::new("/data/fast"));
    assert_eq!((opened.report.frames, opened.report.damage.len()), (0, 0));
    log(&opened, 1).commit_to(1);
    assert_eq!(values(&log(&opened, 1)), ["v"]);
}
