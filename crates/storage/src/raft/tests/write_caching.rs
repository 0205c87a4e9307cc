//! Entries that are acknowledged from the page cache, across crashes of the process and of the host.

use std::path::Path;
use std::sync::Arc;

use super::{batch, open, run_pending_work, spec, values};
use crate::disk::FaultDisk;
use crate::{LogConfig, PossibleLoss, RaftLog, ReplicaId, Store};

const LIST: &str = "/data/write-cache";

fn config(caches_writes: bool) -> LogConfig {
    LogConfig {
        caches_writes,
        segment_bytes: 256 << 10,
        ..LogConfig::default()
    }
}

fn append(log: &Arc<RaftLog>, bytes: usize) -> u64 {
    let value = "v".repeat(bytes);
    log.append_batch(1, &batch(&[&value], 1, None), 1)
        .unwrap()
        .index
}

/// Replica 1 caches writes and replica 2 does not. Each has one synced entry.
fn start(disk: &FaultDisk) -> (Store, Arc<RaftLog>, Arc<RaftLog>) {
    let store = open(disk).store;
    let [cached, synced] =
        [1, 2].map(|id| store.create_replica(spec(id), config(id == 1)).unwrap());
    append(&cached, 10);
    append(&synced, 10);
    run_pending_work(&store);
    assert_eq!(cached.cached_index(), None, "it is not listed yet");
    store.update_cache_list();
    assert_eq!(
        (cached.cached_index(), synced.cached_index()),
        (Some(1), None)
    );
    (store, cached, synced)
}

fn reopen(disk: &FaultDisk) -> (Store, Arc<RaftLog>, Arc<RaftLog>) {
    let store = open(disk).store;
    let [cached, synced] = [1, 2].map(|id| store.log(ReplicaId(id)).unwrap());
    (store, cached, synced)
}

#[test]
fn a_killed_process_loses_no_cached_entry() {
    for seed in 0..40 {
        let disk = FaultDisk::new(seed);
        let (store, log, synced) = start(&disk);
        let mut acknowledged = 0;
        for step in 1..=seed {
            append(&log, [100, 3_000, 70_000][(step * seed % 7 % 3) as usize]);
            append(&synced, 10);
            acknowledged = log.cached_index().unwrap_or(acknowledged);
            match (step + seed / 3) % 5 {
                0 if step < seed => {
                    // Direct syncs never end, so that journaled frames follow a gap.
                    if let Some(commit) = store.begin_group_commit(false).group_commit {
                        store.run_group_commit(&commit).unwrap();
                        store.finish_group_commit(commit);
                    }
                }
                1 if step % 4 == 0 && step < seed => store.checkpoint_now(false).unwrap(),
                _ => {}
            }
        }
        let unsynced = synced.last_index();
        drop((store, log, synced));
        disk.kill();
        let (store, log, synced) = reopen(&disk);
        let last = log.last_index();
        assert!(
            last >= acknowledged,
            "seed {seed}: {last} of {acknowledged}"
        );
        assert!(seed == 0 || synced.last_index() < unsynced, "seed {seed}");
        assert_eq!((log.uncertain_tail(), log.unverified()), (None, None));

        // Recovery has synced what it has kept.
        drop((store, log, synced));
        let (_store, log, _) = reopen(&disk.durable_copy());
        log.commit_to(last);
        assert_eq!(values(&log, 0).len() as u64, last, "seed {seed}");
    }
}

#[test]
fn a_tail_stays_uncertain_across_restarts_until_it_is_confirmed() {
    let disk = FaultDisk::new(1);
    drop(start(&disk));
    disk.power_loss();
    let (store, log, synced) = reopen(&disk);
    let first = log.uncertain_tail().unwrap();
    assert_eq!(synced.uncertain_tail(), None);
    store.close().unwrap();
    drop((store, log, synced));

    let (store, log, synced) = reopen(&disk);
    assert_ne!(log.uncertain_tail().unwrap(), first);
    assert_eq!(log.record_possible_loss(5), 1);
    log.confirm_tail();
    store.update_cache_list();
    drop((store, log, synced));
    disk.power_loss();
    let (_store, log, _) = reopen(&disk);
    assert_eq!(log.uncertain_tail(), None);
    assert_eq!(
        log.possible_loss(6),
        Some(PossibleLoss {
            offset: 1,
            at_ms: 5
        })
    );
    assert_eq!(log.possible_loss(2 * 86_400_000), None);
}

#[test]
fn a_clean_stop_removes_the_list() {
    let disk = FaultDisk::new(2);
    let (store, log, synced) = start(&disk);
    append(&log, 10);
    store.close().unwrap();
    drop((store, log, synced));
    disk.power_loss();
    assert!(disk.raw(Path::new(LIST)).is_err());
    let (_store, log, _) = reopen(&disk);
    assert_eq!((log.last_index(), log.uncertain_tail()), (2, None));
}

#[test]
fn a_log_stays_listed_until_its_cached_entries_are_synced() {
    let disk = FaultDisk::new(3);
    let (store, log, _) = start(&disk);
    append(&log, 10);
    log.set_config(config(false));
    store.update_cache_list();
    assert_eq!(log.cached_index(), None);
    assert!(reopen(&disk.durable_copy()).1.uncertain_tail().is_some());
    run_pending_work(&store);
    assert!(store.write_cache_list(true));
    assert_eq!(reopen(&disk.durable_copy()).1.uncertain_tail(), None);
}

#[test]
fn nothing_is_acknowledged_early_while_the_disk_is_behind_or_the_list_cannot_be_synced() {
    let disk = FaultDisk::new(4);
    let (store, log, other) = start(&disk);
    disk.fail_next_sync("write-cache");
    other.set_config(config(true));
    store.update_cache_list();
    assert_eq!(other.cached_index(), None);

    while store.held_bytes() <= store.shared().options.cached_bytes_max {
        assert!(log.cached_index().is_some());
        append(&other, 100_000);
    }
    assert_eq!(log.cached_index(), None);
}

#[test]
fn a_damaged_list_or_a_failed_sync_makes_tails_uncertain() {
    for is_damaged in [true, false] {
        let disk = FaultDisk::new(5);
        let (store, log, synced) = start(&disk);
        match is_damaged {
            true => disk.overwrite_outside(Path::new(LIST), 20, &[7]).unwrap(),
            false => store.distrust_page_cache(),
        }
        drop((store, log, synced));
        disk.kill();
        let (_store, log, synced) = reopen(&disk);
        assert!(log.uncertain_tail().is_some());
        assert_eq!(synced.uncertain_tail().is_some(), is_damaged);
    }
}

#[test]
fn unreadable_cached_entries_end_the_log_and_make_its_tail_uncertain() {
    let disk = FaultDisk::new(6);
    let (store, log, synced) = start(&disk);
    (0..3).for_each(|_| _ = append(&log, 20_000));
    let segment = log.segments.read()[0].path.clone();
    drop((store, log, synced));
    disk.kill();
    disk.bad_sector(&segment, 30_000 / 512).unwrap();
    for _ in 0..2 {
        let (store, log, synced) = reopen(&disk);
        assert_eq!(log.last_index(), 2);
        assert!(log.uncertain_tail().is_some());
        drop((store, log, synced));
        disk.kill();
    }
}

#[test]
fn a_cached_log_gathers_its_writes_while_others_wait_for_grouped_syncs() {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    let logs =
        Vec::from_iter((1..=34).map(|id| store.create_replica(spec(id), config(id < 34)).unwrap()));
    logs.iter().for_each(|log| _ = append(log, 10));
    run_pending_work(&store);
    store.update_cache_list();
    store.set_grouped_syncs(true).unwrap();

    let (busy, [cached, synced]) = logs.split_last_chunk().unwrap();
    busy.iter().for_each(|log| _ = append(log, 16 << 10));
    let (gathered, copied) = (append(cached, 10), append(synced, 10));
    let commit = store.begin_group_commit(false).group_commit.unwrap();
    store.run_group_commit(&commit).unwrap();
    store.finish_group_commit(commit);
    assert_eq!(
        (cached.durable_index(), synced.durable_index()),
        (gathered - 1, copied)
    );
    run_pending_work(&store);
    assert_eq!(
        cached.durable_index(),
        gathered,
        "it does not wait for an idle disk"
    );
}
