//! Log tests on an in-memory disk, with manually driven group commits.

mod bad_regions;
mod cache;
mod checkpoints;
mod deletion;
mod external;
mod large;
mod overlap;
mod raft;
mod rename;
mod repair;
mod retention;
mod snapshots;
mod summary;
mod write_caching;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, BatchBuilder, Codec, ProducerStamp, TimestampType};
use uuid::Uuid;

use crate::disk::{Disk, FaultDisk};
use crate::{
    Ages, EntryKind, Error, HardState, LogConfig, Opened, RaftLog, ReplicaId, ReplicaSpec,
    SequenceCheck, Store, StoreOptions,
};

const DIR: &str = "/data";
const TOPIC: Uuid = Uuid::from_u128(7);

fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 1 << 20,
        direct_sync_bytes: 64 << 10,
        directory_id: Some(Uuid::from_u128(1)),
        ..StoreOptions::default()
    }
}

fn open(disk: &FaultDisk) -> Opened {
    Store::open(
        Arc::new(disk.clone()) as Arc<dyn Disk>,
        Path::new(DIR),
        options(),
    )
    .unwrap()
}

fn spec(n: u64) -> ReplicaSpec {
    ReplicaSpec {
        replica: ReplicaId(n),
        topic: TOPIC,
        partition: n as u32,
    }
}

fn batch(values: &[&str], timestamp: i64, producer: Option<ProducerStamp>) -> Batch {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    for value in values {
        builder
            .append(timestamp, None, Some(value.as_bytes()), &[])
            .unwrap();
    }
    builder.build(producer).unwrap()
}

/// Runs all pending work to completion.
fn run_pending_work(store: &Store) {
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() {
            break;
        }
        for direct in work.direct {
            store.run_direct(&direct).unwrap();
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit).unwrap();
            store.finish_group_commit(group_commit);
        }
    }
}

fn values(log: &Arc<RaftLog>, from: i64) -> Vec<(i64, String)> {
    let mut cursor = log.records().cursor(from);
    let mut out = Vec::new();
    loop {
        let batches = log.records().read_blocking(&mut cursor, 1 << 20).unwrap();
        if batches.is_empty() {
            return out;
        }
        for bytes in batches {
            for record in Batch::parse(bytes)
                .unwrap()
                .records(&Default::default())
                .unwrap()
            {
                let record = record.unwrap();
                if record.offset >= from {
                    out.push((
                        record.offset,
                        String::from_utf8(record.value.unwrap().to_vec()).unwrap(),
                    ));
                }
            }
        }
    }
}

fn commit_all(store: &Store, log: &Arc<RaftLog>) {
    run_pending_work(store);
    assert_eq!(log.durable_index(), log.last_index());
    log.commit_to(log.last_index());
}

#[test]
fn bytes_count_as_held_until_they_are_durable() {
    let opened = open(&FaultDisk::new(1));
    let store = &opened.store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    run_pending_work(store);
    assert_eq!(store.held_bytes(), 0);
    // The second size bypasses the journal.
    for bytes in [1 << 10, 128 << 10] {
        let value = "x".repeat(bytes);
        log.append_batch(3, &batch(&[&value], 1000, None), 5000)
            .unwrap();
        assert!(store.held_bytes() > bytes as u64);
        // Beginning a group commit does not release the bytes.
        let work = store.begin_group_commit(false);
        assert!(store.held_bytes() > bytes as u64);
        for direct in work.direct {
            store.run_direct(&direct).unwrap();
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit).unwrap();
            store.finish_group_commit(group_commit);
        }
        run_pending_work(store);
        assert_eq!(store.held_bytes(), 0);
    }
    // Truncated entries release their bytes too.
    log.append_batch(3, &batch(&["cut"], 1000, None), 5000)
        .unwrap();
    log.truncate_after(log.last_index() - 1).unwrap();
    run_pending_work(store);
    assert_eq!(store.held_bytes(), 0);
}

#[test]
fn only_synced_entries_survive_power_loss() {
    let disk = FaultDisk::new(1);
    let opened = open(&disk);
    assert!(opened.report.created);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    log.set_hard_state(HardState {
        term: 3,
        vote: 1,
        commit: 0,
    });
    for n in 0..10 {
        log.append_batch(
            3,
            &batch(&[&format!("a{n}"), &format!("b{n}")], 1000 + n, None),
            5000 + n,
        )
        .unwrap();
    }
    assert_eq!(log.records().high_watermark(), 0);
    commit_all(&opened.store, &log);
    assert_eq!(log.records().high_watermark(), 20);
    assert_eq!(values(&log, 7).first().unwrap(), &(7, "b3".to_owned()));
    log.append_batch(3, &batch(&["unsynced"], 2000, None), 6000)
        .unwrap();
    drop(log);
    drop(opened);
    disk.power_loss();

    let opened = open(&disk);
    assert!(!opened.report.clean);
    let log = opened.logs[0].clone();
    assert_eq!(log.hard_state().term, 3);
    assert_eq!(log.last_index(), 10);
    log.commit_to(10);
    assert_eq!(values(&log, 0).len(), 20);
    assert_eq!(
        log.records().offset_for_time(1005).unwrap(),
        Some((10, 1005))
    );
    assert_eq!(log.records().offset_for_time(9999).unwrap(), None);
}

#[test]
fn clean_shutdown_needs_no_replay_and_reuses_the_segment() {
    let disk = FaultDisk::new(2);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    log.append_batch(1, &batch(&["one"], 1, None), 1).unwrap();
    commit_all(&opened.store, &log);
    opened.store.close().unwrap();
    drop((log, opened));
    disk.power_loss();

    let opened = open(&disk);
    assert!(opened.report.clean, "{:?}", opened.report);
    assert_eq!(opened.report.group_commits, 0);
    let log = opened.logs[0].clone();
    log.append_batch(2, &batch(&["two"], 2, None), 2).unwrap();
    commit_all(&opened.store, &log);
    assert_eq!(log.segments().count(), 1);
    assert_eq!(values(&log, 0), vec![(0, "one".into()), (1, "two".into())]);
}

#[test]
fn large_appends_are_synced_directly_and_recorded() {
    let disk = FaultDisk::new(3);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    let large = "x".repeat(40_000);
    for _ in 0..4 {
        log.append_batch(1, &batch(&[&large], 1, None), 1).unwrap();
    }
    commit_all(&opened.store, &log);
    assert_eq!(opened.store.stats().direct_syncs, 1);
    drop((log, opened));
    disk.power_loss();
    let opened = open(&disk);
    assert_eq!(opened.logs[0].last_index(), 4);
}

#[test]
fn segments_are_rolled_sealed_and_deleted() {
    let disk = FaultDisk::new(4);
    let opened = open(&disk);
    let config = LogConfig {
        segment_bytes: 64 << 10,
        retention_bytes: Some(200 << 10),
        ..LogConfig::default()
    };
    let log = opened
        .store
        .create_replica(spec(1), config.clone())
        .unwrap();
    let value = "y".repeat(10_000);
    for n in 0..60 {
        log.append_batch(1, &batch(&[&value], n, None), n).unwrap();
    }
    commit_all(&opened.store, &log);
    assert!(log.segments().count() >= 9);
    while let Some(seal) = opened.store.begin_seal() {
        opened.store.run_seal(seal).unwrap();
    }
    let target = log.retention_target(&Ages::at(100)).unwrap();
    log.append_log_start(1, target, 101).unwrap();
    commit_all(&opened.store, &log);
    assert_eq!(log.segments().log_start(), target);
    let before = log.segments().count();
    opened.store.checkpoint_now(false).unwrap();
    assert!(log.segments().count() < before);
    assert_eq!(values(&log, target).first().unwrap().0, target);
    assert!(matches!(
        log.records().read_blocking(&mut log.records().cursor(0), 1),
        Err(Error::OffsetOutOfRange { .. })
    ));
    drop((log, opened));
    disk.power_loss();
    let opened = open(&disk);
    let log = opened.logs[0].clone();
    log.commit_to(log.last_index());
    assert_eq!(log.segments().log_start(), target);
    assert_eq!(values(&log, target).len() as i64, 60 - target);
}

#[test]
fn the_largest_timestamp_is_that_of_a_retained_record() {
    let store = open(&FaultDisk::new(4)).store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    for timestamp in [9, 2, 7, 3] {
        log.append_batch(1, &batch(&["a", "b"], timestamp, None), 1)
            .unwrap();
    }
    for (start, expected) in [(1, Some(9)), (2, Some(7)), (6, Some(3)), (8, None)] {
        log.append_log_start(1, start, 1).unwrap();
        commit_all(&store, &log);
        assert_eq!(log.records().max_timestamp().unwrap(), expected, "{start}");
    }
}

#[test]
fn truncation_survives_restart() {
    let disk = FaultDisk::new(5);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    for n in 0..6 {
        log.append_batch(1, &batch(&[&format!("old{n}")], n, None), n)
            .unwrap();
    }
    run_pending_work(&opened.store);
    log.commit_to(2);
    assert!(matches!(log.truncate_after(1), Err(Error::Refused(_))));
    log.truncate_after(3).unwrap();
    log.append_batch(2, &batch(&["new"], 9, None), 9).unwrap();
    run_pending_work(&opened.store);
    drop((log, opened));
    disk.power_loss();
    let opened = open(&disk);
    let log = opened.logs[0].clone();
    assert_eq!((log.last_index(), log.last_term()), (4, 2));
    log.commit_to(4);
    let all: Vec<String> = values(&log, 0).into_iter().map(|v| v.1).collect();
    assert_eq!(all, ["old0", "old1", "old2", "new"]);
}

#[test]
fn producers_are_remembered_over_restarts() {
    let disk = FaultDisk::new(6);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    let stamp = |seq| {
        Some(ProducerStamp {
            id: 9,
            epoch: 1,
            base_sequence: seq,
        })
    };
    for n in 0..7 {
        let batch = batch(&["v"], n, stamp(n as i32));
        assert_eq!(log.check_producer(batch.header()), SequenceCheck::Accept);
        log.append_batch(1, &batch, n).unwrap();
    }
    commit_all(&opened.store, &log);
    drop((log, opened));
    disk.power_loss();
    for _ in 0..2 {
        let opened = open(&disk);
        let log = opened.logs[0].clone();
        let check = |seq| log.check_producer(batch(&["v"], 0, stamp(seq)).header());
        assert!(matches!(
            check(6),
            SequenceCheck::Duplicate { base_offset: 6, .. }
        ));
        assert!(matches!(
            check(2),
            SequenceCheck::Duplicate { base_offset: 2, .. }
        ));
        assert_eq!(check(1), SequenceCheck::TooOld);
        assert_eq!(check(7), SequenceCheck::Accept);
        assert_eq!(check(9), SequenceCheck::OutOfOrder { expected: 7 });
        opened.store.close().unwrap();
    }
}

/// A producer eviction is counted unless the producer was due to expire.
#[test]
fn leader_counts_early_producer_evictions() {
    let (leader, follower) = (open(&FaultDisk::new(8)), open(&FaultDisk::new(9)));
    let config = LogConfig {
        producer_expiry_ms: 1_000_000,
        ..LogConfig::default()
    };
    let [log, copy] = [&leader, &follower].map(|opened| {
        let made = opened.store.create_replica(spec(1), config.clone());
        made.unwrap()
    });
    let write = |id: i64, time_ms: i64| {
        let stamp = ProducerStamp {
            id,
            epoch: 0,
            base_sequence: 0,
        };
        let batch = batch(&["v"], time_ms, Some(stamp));
        log.append_batch(1, &batch, time_ms).unwrap();
    };
    let reported = |opened: &Opened| {
        let stats = opened.store.stats();
        (stats.producers_dropped, stats.producer_dropped_ms)
    };
    let limit = crate::PRODUCERS_MAX as i64;
    (0..limit).for_each(|id| write(id, 1_000));
    assert_eq!(reported(&leader), (0, None));
    write(limit, 1_001_000);
    assert_eq!(reported(&leader), (1, Some(1_001_000)));
    write(limit + 1, 1_001_001);
    assert_eq!(
        reported(&leader),
        (1, Some(1_001_000)),
        "that one had expired"
    );
    for (header, payload) in raft::frames(&log, 1, log.last_index(), 1 << 20) {
        copy.append_frame(&header, payload).unwrap();
    }
    assert_eq!(reported(&follower), (0, None));
}

#[test]
fn state_logs_replay_by_index() {
    let disk = FaultDisk::new(7);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    for n in 0..5u8 {
        log.append(1, EntryKind::Command, Bytes::from(vec![n; 3]), 1)
            .unwrap();
    }
    commit_all(&opened.store, &log);
    let mut seen = Vec::new();
    log.replay(3, |entry| {
        seen.push((entry.index, entry.payload[0]));
        Ok(())
    })
    .unwrap();
    assert_eq!(seen, [(3, 2), (4, 3), (5, 4)]);
    assert_eq!(log.records().high_watermark(), 0);
}

#[test]
fn a_removed_replica_leaves_nothing() {
    let disk = FaultDisk::new(8);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    log.append_batch(1, &batch(&["v"], 1, None), 1).unwrap();
    commit_all(&opened.store, &log);
    opened.store.remove_replica(ReplicaId(1)).unwrap();
    run_pending_work(&opened.store);
    // Run one checkpoint for each checkpoint table that may list the replica's segments.
    opened.store.checkpoint_now(false).unwrap();
    opened.store.checkpoint_now(false).unwrap();
    assert!(disk.list(Path::new("/data/logs")).unwrap().is_empty());
    drop((log, opened));
    disk.power_loss();
    assert!(open(&disk).logs.is_empty());
}

#[test]
fn full_disk_rejects_appends_and_recovers() {
    let disk = FaultDisk::new(9);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    let used = {
        log.append_batch(1, &batch(&["v"], 1, None), 1).unwrap();
        commit_all(&opened.store, &log);
        disk.total_bytes(Path::new(DIR)).unwrap() - disk.free_bytes(Path::new(DIR)).unwrap()
    };
    disk.set_capacity(Some(used + 8192));
    let big = "z".repeat(100_000);
    assert!(matches!(
        log.reserve(120_000),
        Err(Error::StorageFull { .. })
    ));
    assert!(matches!(
        log.append_batch(1, &batch(&[&big], 2, None), 2),
        Err(Error::StorageFull { .. })
    ));
    assert_eq!(values(&log, 0).len(), 1);
    disk.set_capacity(None);
    log.append_batch(1, &batch(&[&big], 2, None), 2).unwrap();
    commit_all(&opened.store, &log);
    assert_eq!(values(&log, 0).len(), 2);
}

#[test]
fn second_store_is_rejected() {
    let disk = FaultDisk::new(10);
    let _opened = open(&disk);
    let second = Store::open(
        Arc::new(disk.clone()) as Arc<dyn Disk>,
        Path::new(DIR),
        options(),
    );
    assert!(matches!(second, Err(Error::Locked { .. })));
}

#[test]
fn the_queues_of_a_past_burst_are_freed() {
    let store = open(&FaultDisk::new(1)).store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    for _ in 0..100 {
        log.append_batch(1, &batch(&["a"], 1, None), 1).unwrap();
    }
    log.shrink_queues();
    commit_all(&store, &log);
    assert_eq!(values(&log, 0).len(), 100);
    let capacity = || {
        let state = log.state.lock();
        state.entries.capacity() + state.unsynced.pending.capacity()
    };
    assert!(capacity() >= 200);
    log.shrink_queues();
    assert_eq!(capacity(), 0);
}

#[test]
fn batches_that_share_a_write_are_stored_as_if_appended_singly() {
    let (disk, other_disk) = (FaultDisk::new(1), FaultDisk::new(2));
    let (store, other) = (open(&disk).store, open(&other_disk).store);
    let [shared, single] =
        [&store, &other].map(|store| store.create_replica(spec(1), LogConfig::default()).unwrap());
    let batches = [&["a"][..], &["b", "c"], &["defgh"]].map(|values| batch(values, 7, None));
    let last = shared.append_batches(1, &batches, 9).unwrap();
    let appended = batches
        .each_ref()
        .map(|batch| single.append_batch(1, batch, 9).unwrap());
    assert_eq!(last, appended[2]);
    assert_eq!(shared.state.lock().tail, single.state.lock().tail);
    commit_all(&store, &shared);
    commit_all(&other, &single);
    drop((store, shared));
    disk.power_loss();
    let opened = open(&disk);
    opened.logs[0].commit_to(last.index);
    assert_eq!(values(&opened.logs[0], 0), values(&single, 0));
}
