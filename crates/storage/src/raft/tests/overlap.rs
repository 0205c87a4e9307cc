//! Group commits that overlap, and grouped syncs.

use super::*;
use crate::GroupCommit;

const JOURNAL: &str = "/data/journal";

/// A store with one durable entry, in the journal's first block.
fn started() -> (FaultDisk, Store) {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    store.create_replica(spec(1), LogConfig::default()).unwrap();
    complete(&store, begin(&store, "first").unwrap());
    (disk, store)
}

fn begin(store: &Store, value: &str) -> Option<GroupCommit> {
    store.logs()[0]
        .append_batch(1, &batch(&[value], 1, None), 1)
        .unwrap();
    store.begin_group_commit(false).group_commit
}

fn complete(store: &Store, commit: GroupCommit) -> u64 {
    store.run_group_commit(&commit).unwrap();
    store.finish_group_commit(commit);
    store.logs()[0].durable_index()
}

fn reopen(disk: &FaultDisk) -> Opened {
    disk.power_loss();
    open(disk)
}

#[test]
fn entries_are_acknowledged_in_order() {
    let (_, store) = started();
    let [a, b, c] = ["a", "b", "c"].map(|value| begin(&store, value).unwrap());
    assert_eq!([b, a, c].map(|commit| complete(&store, commit)), [1, 3, 4]);
}

#[test]
fn a_group_commit_after_a_gap_is_discarded_for_good() {
    let (disk, store) = started();
    let [_unwritten, later] = ["a", "b"].map(|value| begin(&store, value).unwrap());
    complete(&store, later);
    let opened = reopen(&disk);
    assert_eq!(opened.report.damage, [""; 0]);
    assert_eq!(opened.logs[0].last_index(), 1);
    // This one fills the gap exactly, and runs alone.
    let first = begin(&opened.store, "c").unwrap();
    assert!(begin(&opened.store, "d").is_none());
    complete(&opened.store, first);
    assert_eq!(reopen(&disk).report.group_commits, 1);
}

#[test]
fn damage_is_detected_across_group_commits_that_prove_nothing() {
    let (disk, store) = started();
    // Together, these are larger than the range that recovery searches.
    let value = "x".repeat(48 << 10);
    let in_flight: Vec<_> = std::iter::from_fn(|| begin(&store, &value)).collect();
    let count = in_flight.len() as u64;
    assert!(count > 1);
    for commit in in_flight {
        complete(&store, commit);
    }
    complete(&store, begin(&store, "proof").unwrap());
    disk.rot(Path::new(JOURNAL), 8, 1).unwrap();
    let report = reopen(&disk).report;
    assert!(report.ends_lost);
    assert_eq!(
        report.group_commits,
        count + 1,
        "only the damaged one is lost"
    );
}

#[test]
fn a_gap_hides_no_earlier_group_commit_when_the_tables_are_lost() {
    let (disk, store) = started();
    complete(&store, begin(&store, "acknowledged").unwrap());
    let [_unwritten, later] = ["a", "b"].map(|value| begin(&store, value).unwrap());
    complete(&store, later);
    for name in ["table.0", "table.1"] {
        disk.delete_outside(&Path::new(DIR).join(name)).unwrap();
    }
    assert_eq!(reopen(&disk).report.group_commits, 2);
}

#[test]
fn a_grouped_sync_keeps_frames_out_of_the_journal() {
    let (disk, store) = started();
    store.set_grouped_syncs(true).unwrap();
    let value = "x".repeat(20 << 10);
    assert_eq!(complete(&store, begin(&store, &value).unwrap()), 2);
    assert_eq!(store.stats().journal_position, 2 * 4096);
    // Older releases would take the record for damage.
    assert_eq!(disk.raw_device(Path::new("/data/identity")).unwrap()[8], 2);
    let opened = reopen(&disk);
    commit_all(&opened.store, &opened.logs[0]);
    assert_eq!(values(&opened.logs[0], 1), [(1, value)]);
}

#[test]
fn a_bad_frame_of_a_grouped_sync_is_damage_once_the_sync_is_proven() {
    for is_proven in [false, true] {
        let (disk, store) = started();
        store.set_grouped_syncs(true).unwrap();
        complete(&store, begin(&store, &"x".repeat(20 << 10)).unwrap());
        if is_proven {
            complete(&store, store.begin_group_commit(true).group_commit.unwrap());
        }
        disk.rot(&store.logs()[0].segments().read()[0].path, 20, 1)
            .unwrap();
        let opened = reopen(&disk);
        assert_eq!(opened.report.damage.len(), usize::from(is_proven));
        assert_eq!(opened.logs[0].last_index(), 1 + u64::from(is_proven));
    }
}
