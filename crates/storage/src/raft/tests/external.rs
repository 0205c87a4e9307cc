//! A journal outside its data directory.

use super::*;
use crate::disk::OpenMode;

const FAST: &str = "/fast";
const JOURNAL: &str = "/fast/journal";

/// Starts after a kill.
fn start(disk: &FaultDisk, dir: &str, journal_dir: Option<&str>) -> crate::Result<Opened> {
    disk.kill();
    let options = StoreOptions {
        journal_dir: journal_dir.map(Into::into),
        journal_bytes: crate::JOURNAL_BYTES_MIN,
        alone: true,
        ..StoreOptions::default()
    };
    let opened = Store::open(Arc::new(disk.clone()), Path::new(dir), options)?;
    opened.store.move_journal()?;
    Ok(opened)
}

fn started() -> (FaultDisk, Store) {
    let disk = FaultDisk::new(1);
    let store = start(&disk, DIR, Some(FAST)).unwrap().store;
    store.create_replica(spec(1), LogConfig::default()).unwrap();
    append(&store);
    (disk, store)
}

fn append(store: &Store) {
    let log = &store.logs()[0];
    log.append_batch(1, &batch(&["v"], 1, None), 1).unwrap();
    commit_all(store, log);
}

fn put(disk: &FaultDisk, path: &str, bytes: &[u8]) {
    let file = disk.open(Path::new(path), OpenMode::CreateOrOpen).unwrap();
    file.write_at(0, &[bytes]).unwrap();
    file.sync().unwrap();
}

/// Copies every file to the same path below `/copy`.
fn copy_all(disk: &FaultDisk) {
    for (path, _) in disk.files() {
        let copy = format!("/copy{}", path.display());
        crate::store::create_all(disk, Path::new(&copy).parent().unwrap()).unwrap();
        put(disk, &copy, &disk.raw(&path).unwrap());
    }
}

fn assert_refused(disk: &FaultDisk, reason: &str) {
    let content = || -> Vec<_> {
        disk.files()
            .iter()
            .map(|(path, _)| disk.raw(path).unwrap())
            .collect()
    };
    let before = content();
    let error = start(disk, DIR, None).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
    assert!(content() == before);
    let report = crate::verify_directory(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
    assert!(report.damage[0].what.contains(reason), "{report:?}");
}

fn assert_intact(disk: &FaultDisk, journal_dir: Option<&str>, entries: u64) {
    let opened = start(disk, DIR, journal_dir).unwrap();
    assert!(!opened.report.ends_lost);
    assert_eq!(opened.logs[0].last_index(), entries);
}

fn assert_loss_can_be_accepted(disk: &FaultDisk) {
    put(disk, "/data/accept-read-errors", &[]);
    let opened = start(disk, DIR, None).unwrap();
    assert!(opened.report.ends_lost);
    assert_intact(disk, None, opened.logs[0].last_index());
}

#[test]
fn a_missing_journal_is_refused_until_it_is_found_or_given_up() {
    let (disk, _store) = started();
    disk.create_dir(Path::new("/mnt")).unwrap();
    disk.rename(Path::new(JOURNAL), Path::new("/mnt/journal"))
        .unwrap();
    assert_refused(&disk, "is missing");
    assert_loss_can_be_accepted(&disk.fork(1));
    assert_intact(&disk, Some("/mnt"), 1);
    assert_intact(&disk, None, 1);
}

#[test]
fn an_older_copy_of_the_journal_is_refused() {
    for checkpoints in 0..3 {
        let (disk, store) = started();
        let older = disk.raw(Path::new(JOURNAL)).unwrap();
        (0..checkpoints).for_each(|_| store.checkpoint_now(false).unwrap());
        append(&store);
        put(&disk, JOURNAL, &older);
        assert_refused(&disk, "lacks its last group commits");
        assert_loss_can_be_accepted(&disk);
    }
}

#[test]
fn an_older_copy_of_the_data_directory_is_refused() {
    let advances: [fn(&Store) -> crate::Result<()>; 2] = [
        |store| store.checkpoint_now(false),
        Store::sync_journal_position,
    ];
    for advance in advances {
        let (disk, store) = started();
        let older = disk.fork(1);
        append(&store);
        advance(&store).unwrap();
        older.kill();
        put(&older, JOURNAL, &disk.raw(Path::new(JOURNAL)).unwrap());
        assert_refused(&older, "is newer than the data directory");
    }
}

#[test]
fn a_copy_of_the_data_directory_leaves_the_journal_to_its_original() {
    let (disk, _store) = started();
    copy_all(&disk);
    for journal_dir in [None, Some(FAST), Some("/empty"), Some("/copy/data")] {
        let error = start(&disk, "/copy/data", journal_dir).unwrap_err();
        assert!(error.to_string().contains("is a copy of /data"), "{error}");
    }
    let replaced = disk.fork(1);
    replaced
        .delete_outside(Path::new("/data/journal.location"))
        .unwrap();
    for (disk, journal_dir) in [(&replaced, None), (&disk, Some("/copy/fast"))] {
        assert_eq!(
            start(disk, "/copy/data", journal_dir).unwrap().logs[0].last_index(),
            1
        );
    }
    assert_intact(&disk, None, 1);
}

#[test]
fn the_journal_of_another_directory_is_never_overwritten() {
    let (disk, _store) = started();
    let error = start(&disk, "/second", Some(FAST)).unwrap_err();
    assert!(error.to_string().contains("belongs to another"), "{error}");
    assert_intact(&disk, None, 1);
    put(
        &disk,
        JOURNAL,
        &started().0.raw(Path::new(JOURNAL)).unwrap(),
    );
    put(&disk, "/data/accept-read-errors", &[]);
    assert_refused(&disk, "belongs to another");
}

#[test]
fn swapped_volumes_are_refused() {
    let (disk, _store) = started();
    for (dir, journal_dir) in [(FAST, Some(DIR)), (FAST, None), ("/new", Some(DIR))] {
        let error = start(&disk, dir, journal_dir).unwrap_err();
        assert!(error.to_string().contains("swapped"), "{error}");
    }
    assert_intact(&disk, None, 1);
}

#[test]
fn a_copy_from_before_the_move_never_overwrites_the_journal() {
    let (disk, _store) = started();
    assert_intact(&disk, Some(DIR), 1);
    copy_all(&disk);
    append(&start(&disk, DIR, Some(FAST)).unwrap().store);
    // Each attempt raises the copy's generation.
    for _ in 0..3 {
        let error = start(&disk, "/copy/data", Some(FAST)).unwrap_err();
        assert!(error.to_string().contains("another copy"), "{error}");
    }
    assert_intact(&disk, None, 2);
}

#[test]
fn the_journal_of_a_copy_with_equal_counters_is_refused() {
    let (disk, _store) = started();
    let copy = disk.fork(1);
    for disk in [&disk, &copy] {
        append(&start(disk, DIR, None).unwrap().store);
    }
    put(&disk, JOURNAL, &copy.raw(Path::new(JOURNAL)).unwrap());
    assert_refused(&disk, "another copy");
}

#[test]
fn one_damaged_file_or_label_loses_nothing() {
    let names = [
        "identity",
        "table.0",
        "table.1",
        "journal.location",
        "journal.position",
        JOURNAL,
    ];
    for name in names {
        let (disk, _store) = started();
        disk.overwrite_outside(&Path::new(DIR).join(name), 0, &[7; 32])
            .unwrap();
        assert_intact(&disk, Some(FAST), 1);
        assert_intact(&disk, None, 1);
    }
}

#[test]
fn a_power_loss_at_any_step_of_a_move_loses_nothing() {
    let (disk, _store) = started();
    for target in ["/faster", DIR, FAST] {
        for step in 0.. {
            let disk = disk.fork(step);
            disk.kill();
            let options = StoreOptions {
                journal_dir: Some(target.into()),
                ..options()
            };
            let opened = Store::open(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
            disk.crash_after(step);
            let is_complete = opened.store.move_journal().is_ok() && !disk.crashed();
            disk.power_loss();
            assert_intact(&disk.fork(0), None, 1);
            assert_intact(&disk, Some(target), 1);
            if is_complete {
                break;
            }
        }
        assert_intact(&disk, Some(target), 1);
        let mut journals: Vec<_> = disk.files().into_iter().map(|(path, _)| path).collect();
        journals.retain(|path| path.ends_with("journal"));
        assert_eq!(journals, [Path::new(target).join("journal")]);
    }
}
