//! Obsolete segments are deleted without further writes, even if a checkpoint had to keep them.

use super::snapshots::{created, leader, newest, produce, seal_all, transfer};
use super::*;
use crate::{Install, TierPointer, TierUpdate};

/// Runs only the checkpoints that were requested, as an idle broker does. Returns their number.
fn run_requested_checkpoints(store: &Store) -> usize {
    let mut count = 0;
    while std::mem::take(&mut store.scheduler().queue.lock().checkpoint_wanted) {
        store.checkpoint_now(false).unwrap();
        count += 1;
        assert!(count < 10, "checkpoints keep requesting each other");
    }
    count
}

#[test]
fn deletion_resumes_when_the_last_snapshot_is_dropped() {
    let (store, log) = leader(&FaultDisk::new(1));
    let snapshots = [newest(&log), newest(&log)];
    log.append_log_start(5, 20, 2_000).unwrap();
    commit_all(&store, &log);
    for snapshot in snapshots {
        run_requested_checkpoints(&store);
        assert_eq!(log.first_index(), 1);
        drop(snapshot);
    }
    run_requested_checkpoints(&store);
    assert!(!log.has_segment_below(20));
}

#[test]
fn a_snapshot_that_retains_nothing_requests_no_checkpoint() {
    let (store, log) = leader(&FaultDisk::new(1));
    run_requested_checkpoints(&store);
    let snapshot = newest(&log);
    store.checkpoint_now(false).unwrap();
    drop(snapshot);
    produce(&log, 5, 33..60);
    commit_all(&store, &log);
    seal_all(&store);
    assert_eq!(run_requested_checkpoints(&store), 0);
}

#[test]
fn deletion_resumes_when_a_superseded_segment_is_sealed() {
    let (store, log) = leader(&FaultDisk::new(1));
    produce(&log, 5, 33..60);
    commit_all(&store, &log);
    log.discard_before(log.last_index());
    run_requested_checkpoints(&store);
    assert!(log.segments().count() > 1);
    seal_all(&store);
    run_requested_checkpoints(&store);
    assert_eq!(log.segments().count(), 1);
}

#[test]
fn deletion_resumes_when_the_next_segment_has_a_committed_entry() {
    let (store, log) = leader(&FaultDisk::new(1));
    log.append_log_start(5, 33, 2_000).unwrap();
    commit_all(&store, &log);
    log.roll().unwrap();
    seal_all(&store);
    run_requested_checkpoints(&store);
    assert_eq!(log.segments().count(), 2);
    produce(&log, 5, 33..34);
    commit_all(&store, &log);
    run_requested_checkpoints(&store);
    assert_eq!(log.segments().count(), 1);
}

#[test]
fn deletion_resumes_when_an_installation_is_journaled() {
    let (_source, from) = leader(&FaultDisk::new(1));
    let (store, log) = created(&FaultDisk::new(2));
    let snapshot = newest(&from);
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    transfer(&snapshot, &mut install);
    Install::apply(&log, install).unwrap();
    log.append_log_start(5, 20, 2_000).unwrap();
    log.commit_to(log.last_index());
    run_requested_checkpoints(&store);
    assert_eq!(log.first_index(), 1);
    run_pending_work(&store);
    run_requested_checkpoints(&store);
    assert!(!log.has_segment_below(20));
}

#[test]
fn a_tier_entry_that_expires_all_records_deletes_the_active_segment() {
    let (store, log) = leader(&FaultDisk::new(1));
    commit_all(&store, &log);
    let log_start = log.records().high_watermark();
    let update = TierUpdate {
        previous: log.tier(),
        pointer: TierPointer {
            log_start,
            ..TierPointer::default()
        },
    };
    log.append_tier(5, &update, 2_000).unwrap();
    commit_all(&store, &log);
    seal_all(&store);
    run_requested_checkpoints(&store);
    assert_eq!(log.segments().read()[0].first.next_offset, log_start);
}
