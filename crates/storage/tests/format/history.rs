//! Generates the fixtures, with every kind of journal record, entry and segment end.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, BatchBuilder, BatchOptions, Codec, ProducerStamp, TimestampType};
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    Ages, Decision, EntryKind, FrameHeader, Goal, HardState, Install, LogConfig, Marker, ObjectId,
    Pass, RaftLog, ReplicaId, ReplicaSpec, Snapshot, Store, StoreOptions, TierPointer, TierUpdate,
    chain_seed,
};
use uuid::Uuid;

use crate::DIR;
use crate::dump::Tree;

/// Fixture: killed, with a journal to replay.
pub(crate) const RUNNING: &str = "v2/running";
/// Fixture: stopped cleanly.
pub(crate) const CLOSED: &str = "v2/closed";
/// Fixture: killed after a snapshot installation that is not yet checkpointed.
pub(crate) const INSTALLED: &str = "v2/installed";
pub(crate) const RENAMED: &str = "v2/renamed";
/// Fixtures with transactions: killed, and stopped cleanly.
pub(crate) const TRANSACTIONS_RUNNING: &str = "v3/running";
pub(crate) const TRANSACTIONS_CLOSED: &str = "v3/closed";
/// Fixture with a compacted segment and a pending decision.
pub(crate) const COMPACTED: &str = "v4/closed";
/// Fixture with evicted segments, and its pointer.
pub(crate) const TIERED: &str = "v5/closed";
pub(crate) const INCREMENTAL: &str = "v6/closed";
/// A killed store whose journal is in another directory.
pub(crate) const EXTERNAL: &str = "v6/external";
pub(crate) const POINTER: TierPointer = TierPointer {
    root: ObjectId {
        term: 3,
        sequence: 0x1234,
    },
    root_len: 140,
    root_crc: 0xabcd_ef01,
    log_start: 1,
    local_start: 3,
    uploaded: 4,
    bytes: 600,
    segments: 3,
    evicted: None,
};
/// Name suffix of the file that holds a snapshot installation's checkpoint row.
pub(crate) const INSTALL_ROW: &str = ".ins";
/// The version 1 fixtures, without replica 5. They must stay readable and are never rewritten.
pub(crate) const RUNNING_V1: &str = "v1/running";
pub(crate) const CLOSED_V1: &str = "v1/closed";
/// Name suffixes of the segments that the newest checkpoint table of `running` does not list.
pub(crate) const CREATED_AFTER_CHECKPOINT: [&str; 2] = ["0004.seg", "0005.seg"];
/// Memberships of replica 5.
pub(crate) const FIRST_MEMBERS: &str = "voters: 1 2 5";
pub(crate) const NEXT_MEMBERS: &str = "voters: 1 4 5";
/// The file that holds the newest checkpoint table of the `running` fixture.
pub(crate) const NEWER_TABLE: &str = "table.1";

pub(crate) fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 1 << 20,
        direct_sync_bytes: 1_000,
        directory_id: Some(Uuid::from_u128(0x0d17_0000_0000_0000_0000_0000_0000_0001)),
        ..StoreOptions::default()
    }
}

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 2_048,
        ..LogConfig::default()
    }
}

pub(crate) fn spec(replica: u64) -> ReplicaSpec {
    ReplicaSpec {
        replica: ReplicaId(replica),
        topic: Uuid::from_u128(0x7091_c000_0000_0000_0000_0000_0000_000a),
        partition: replica as u32 + 10,
    }
}

fn batch(values: &[&str], timestamp: i64, producer: Option<ProducerStamp>) -> Batch {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    for value in values {
        let value = Some(value.as_bytes());
        builder.append(timestamp, Some(b"key"), value, &[]).unwrap();
    }
    builder.build(producer).unwrap()
}

/// Builds a batch with one record from producer 77.
pub(crate) fn produced(value: &str, timestamp: i64, base_sequence: i32) -> Batch {
    let stamp = ProducerStamp {
        id: 77,
        epoch: 3,
        base_sequence,
    };
    batch(&[value], timestamp, Some(stamp))
}

/// Runs all pending work to completion.
fn run_pending_work(store: &Store) {
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() {
            return;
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

fn closing_mark(store: &Store) {
    let mark = store.begin_group_commit(true).group_commit.unwrap();
    store.run_group_commit(&mark).unwrap();
    store.finish_group_commit(mark);
}

fn vote(log: &Arc<RaftLog>, term: u64, vote: u64) {
    let commit = 0;
    log.set_hard_state(HardState { term, vote, commit });
}

/// Creates replica 5, a follower with two memberships in two terms and two segments. The second
/// membership is uncommitted.
fn change_members(store: &Store) -> Arc<RaftLog> {
    let log = store.create_replica(spec(5), config()).unwrap();
    let mut chain = chain_seed(spec(5).topic, spec(5).partition);
    let mut send = |kind, term, base_offset, payload: Bytes| {
        let is_data = kind == EntryKind::Data;
        let mut header = FrameHeader {
            kind,
            payload_len: payload.len() as u32,
            payload_crc: timberline_record::crc32c(&payload[if is_data { 21 } else { 0 }..]),
            term,
            index: log.last_index() + 1,
            base_offset,
            record_count: u32::from(is_data),
            append_time_ms: 7_000,
            chain: 0,
        };
        header.chain = header.chain_after(chain);
        chain = header.chain;
        log.append_frame(&header, payload).unwrap();
    };
    let stored = batch(&["sent"], 1_007, None);
    let mut payload = stored.stamped_header(0, 3).to_vec();
    payload.extend_from_slice(&stored.body());
    vote(&log, 3, 2);
    send(EntryKind::Config, 3, 0, FIRST_MEMBERS.into());
    send(EntryKind::Data, 3, 0, payload.into());
    run_pending_work(store);
    log.commit_to(2);
    log.maybe_roll(&Ages::at(i64::MAX)).unwrap();
    vote(&log, 5, 0);
    send(EntryKind::Noop, 5, 1, Bytes::new());
    send(EntryKind::Config, 5, 1, NEXT_MEMBERS.into());
    log
}

/// Generates the data directory. Returns its contents while the store is running and after a clean
/// shutdown.
pub(crate) fn write() -> (Tree, Tree) {
    let fault = FaultDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(fault.clone());
    let opened = Store::open(disk, Path::new(DIR), options()).unwrap();
    let store = opened.store;
    let create = |n| store.create_replica(spec(n), config()).unwrap();

    // Replica 1 holds records. A roll creates its second segment and a truncation creates its
    // third.
    let data = create(1);
    vote(&data, 1, 1);
    data.append(1, EntryKind::Noop, Bytes::new(), 5_000)
        .unwrap();
    let two = batch(&["first", "second"], 1_001, None);
    data.append_batch(1, &two, 5_001).unwrap();
    run_pending_work(&store);
    // Large enough to require a direct sync and a new segment.
    let large = produced(&"l".repeat(1_200), 1_003, 0);
    data.append_batch(1, &large, 5_003).unwrap();
    run_pending_work(&store);
    data.commit_to(3);

    // Replica 3 is created and removed between checkpoints.
    let removed = create(3);
    removed
        .append(1, EntryKind::Noop, Bytes::new(), 5_003)
        .unwrap();
    run_pending_work(&store);
    store.remove_replica(ReplicaId(3)).unwrap();
    drop(removed);
    run_pending_work(&store);

    store.checkpoint_now(false).unwrap();

    // Replica 2 holds state machine commands. Replica 4 has no entries and therefore no segment.
    let state = create(2);
    let empty = create(4);
    vote(&state, 7, 9);
    for (kind, payload) in [
        (EntryKind::Config, &b"voters: 1 2 3"[..]),
        (EntryKind::Command, b"set a"),
        (EntryKind::Command, b""),
    ] {
        let payload = Bytes::copy_from_slice(payload);
        state.append(7, kind, payload, 6_000).unwrap();
    }
    state.append_log_start(7, 0, 5_999).unwrap();
    run_pending_work(&store);

    // The clock moves backwards, but the append time does not.
    data.append_batch(1, &produced("fourth", 1_004, 1), 5_004)
        .unwrap();
    data.append_batch(1, &produced("truncated", 1_005, 2), 4_000)
        .unwrap();
    run_pending_work(&store);
    // The new leader never received the last entry.
    data.truncate_after(4).unwrap();
    vote(&data, 2, 1);
    data.append(2, EntryKind::Noop, Bytes::new(), 5_006)
        .unwrap();
    data.append_batch(2, &batch(&["afterwards"], 1_006, None), 5_007)
        .unwrap();
    run_pending_work(&store);
    let changing = change_members(&store);
    run_pending_work(&store);
    closing_mark(&store);
    let running = Tree::take(&fault, Path::new(DIR));

    data.commit_to(data.last_index());
    state.commit_to(state.last_index());
    changing.commit_to(changing.last_index());
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    store.close().unwrap();
    drop((data, state, empty, changing));
    (running, Tree::take(&fault, Path::new(DIR)))
}

/// Replica 5 replaces its tail with a two-segment snapshot that has members and a producer, then
/// appends an entry.
pub(crate) fn write_installed() -> Tree {
    let sender_disk: Arc<dyn Disk> = Arc::new(FaultDisk::new(2));
    let sender = Store::open(sender_disk, Path::new(DIR), options())
        .unwrap()
        .store;
    let from = sender.create_replica(spec(5), config()).unwrap();
    vote(&from, 3, 0);
    let members = Bytes::from_static(FIRST_MEMBERS.as_bytes());
    from.append(3, EntryKind::Config, members, 7_000).unwrap();
    for sequence in 0..3 {
        let value = "s".repeat(600);
        from.append_batch(3, &produced(&value, 1_008, sequence), 7_001)
            .unwrap();
    }
    run_pending_work(&sender);
    from.commit_to(4);
    from.close_active(4).unwrap();
    run_pending_work(&sender);
    while let Some(seal) = sender.begin_seal() {
        sender.run_seal(seal).unwrap();
    }
    let snapshot = Snapshot::take(&from, 4).unwrap().unwrap();
    assert_eq!(snapshot.manifest().segments.len(), 2);

    let fault = FaultDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(fault.clone());
    let store = Store::open(disk, Path::new(DIR), options()).unwrap().store;
    let log = store.create_replica(spec(5), config()).unwrap();
    vote(&log, 1, 2);
    log.append(1, EntryKind::Command, "replaced".into(), 6_999)
        .unwrap();
    run_pending_work(&store);
    store.checkpoint_now(false).unwrap();
    let mut install = Install::begin(&log, snapshot.manifest().clone()).unwrap();
    for missing in install.missing() {
        for range in missing.ranges {
            let len = (range.end - range.start) as usize;
            let bytes = snapshot.read(missing.segment, range.start, len).unwrap();
            let (segment, pos) = (missing.segment, range.start);
            install.write(segment, pos, &bytes).unwrap();
        }
    }
    install.finish().unwrap();
    Install::apply(&log, install).unwrap();
    log.append(3, EntryKind::Noop, Bytes::new(), 7_002).unwrap();
    run_pending_work(&store);
    closing_mark(&store);
    Tree::take(&fault, Path::new(DIR))
}

/// Replica 5 is renamed to 6 after the checkpoint, then appends an entry.
pub(crate) fn write_renamed() -> Tree {
    let fault = FaultDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(fault.clone());
    let store = Store::open(disk, Path::new(DIR), options()).unwrap().store;
    let log = store.create_replica(spec(5), config()).unwrap();
    vote(&log, 3, 2);
    let members = Bytes::from_static(FIRST_MEMBERS.as_bytes());
    log.append(3, EntryKind::Config, members, 7_000).unwrap();
    log.append_batch(3, &produced("kept", 1_008, 0), 7_001)
        .unwrap();
    run_pending_work(&store);
    log.commit_to(1);
    run_pending_work(&store);
    store.checkpoint_now(false).unwrap();
    let log = store.rename_replica(ReplicaId(5), ReplicaId(6)).unwrap();
    vote(&log, 900, 0);
    let alone = Bytes::from_static(NEXT_MEMBERS.as_bytes());
    log.append(900, EntryKind::Config, alone, 7_002).unwrap();
    run_pending_work(&store);
    closing_mark(&store);
    Tree::take(&fault, Path::new(DIR))
}

/// Builds a transactional batch with one record.
fn in_transaction(value: &str, id: i64, base_sequence: i32) -> Batch {
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional: true,
        ..BatchOptions::default()
    });
    let value = Some(value.as_bytes());
    builder.append(1_009, None, value, &[]).unwrap();
    let epoch = 3;
    let stamp = ProducerStamp {
        id,
        epoch,
        base_sequence,
    };
    builder.build(Some(stamp)).unwrap()
}

/// Producer 77 aborts one transaction and commits the next, while producer 78 leaves one open.
/// Returns the directory at that point, and again after sealing the segment and shutting down
/// cleanly.
pub(crate) fn write_transactions() -> (Tree, Tree) {
    let fault = FaultDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(fault.clone());
    let store = Store::open(disk, Path::new(DIR), options()).unwrap().store;
    let log = store.create_replica(spec(7), config()).unwrap();
    vote(&log, 3, 2);
    let append = |batch: Batch| log.append_batch(3, &batch, 7_001).unwrap();
    append(in_transaction("aborted", 77, 0));
    append(in_transaction("open", 78, 0));
    let end = |number, commits| {
        let marker = Marker {
            producer_id: 77,
            epoch: 3,
            number,
            commits,
        };
        log.append_marker(3, &marker, 7_002).unwrap()
    };
    end(1, false);
    log.append_batch(3, &in_transaction("committed", 77, 1), 7_003)
        .unwrap();
    end(2, true);
    run_pending_work(&store);
    closing_mark(&store);
    let running = Tree::take(&fault, Path::new(DIR));
    log.commit_to(5);
    log.close_active(5).unwrap();
    run_pending_work(&store);
    log.append_batch(3, &batch(&["behind"], 1_010, None), 7_004)
        .unwrap();
    run_pending_work(&store);
    log.commit_to(6);
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    store.close().unwrap();
    drop(log);
    (running, Tree::take(&fault, Path::new(DIR)))
}

/// Generates the compacted log of replica 8. Offsets 0 to 2 (term 3) and offset 3 (term 4) share
/// one key, and offsets 4 to 9 have no records. The two compaction decisions end at offsets 3
/// and 10.
pub(crate) fn write_compacted() -> Tree {
    let fault = FaultDisk::new(1);
    let store = Store::open(Arc::new(fault.clone()), Path::new(DIR), options())
        .unwrap()
        .store;
    let log = store.create_replica(spec(8), config()).unwrap();
    let decide = |seen| {
        log.commit_to(log.last_index());
        let decision = Decision {
            goal: Goal {
                compact_below: seen,
                ..Goal::default()
            },
            ..Decision::default()
        };
        log.commit_to(log.append_decision(4, &decision, 7_005).unwrap().index);
        run_pending_work(&store);
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).unwrap();
        }
    };
    vote(&log, 4, 2);
    log.append(3, EntryKind::Config, FIRST_MEMBERS.into(), 7_000)
        .unwrap();
    log.append_batch(3, &produced("oldest", 1_001, 0), 7_001)
        .unwrap();
    log.append_batch(3, &batch(&["older", "old"], 1_002, None), 7_002)
        .unwrap();
    log.append_batch(4, &batch(&["newest"], 1_003, None), 7_003)
        .unwrap();
    decide(3);
    let mut pass = Pass::begin(&log).unwrap();
    while pass.step().unwrap().is_some() {}
    log.append_batch(4, &Batch::empty(4, 5, -1), 7_005).unwrap();
    decide(10);
    store.checkpoint_now(false).unwrap();
    store.close().unwrap();
    Tree::take(&fault, Path::new(DIR))
}

/// Generates the tiered log of replica 9, with one record per segment. Offset 0 is trimmed, offsets
/// 1 and 2 are evicted, and offset 3 is in both tiers.
pub(crate) fn write_tiered() -> Tree {
    let fault = FaultDisk::new(1);
    let store = Store::open(Arc::new(fault.clone()), Path::new(DIR), options())
        .unwrap()
        .store;
    let log = store.create_replica(spec(9), config()).unwrap();
    vote(&log, 3, 2);
    log.append(3, EntryKind::Config, FIRST_MEMBERS.into(), 7_000)
        .unwrap();
    for value in ["trimmed", "evicted", "evicted", "both", "local"] {
        log.roll().unwrap();
        let appended = log.append_batch(3, &batch(&[value], 1_000, None), 7_001);
        log.commit_to(appended.unwrap().index);
    }
    let update = TierUpdate {
        previous: log.tier(),
        pointer: POINTER,
    };
    log.commit_to(log.append_tier(3, &update, 7_002).unwrap().index);
    run_pending_work(&store);
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    log.allow_eviction(i64::MAX);
    store.checkpoint_now(false).unwrap();
    store.checkpoint_now(false).unwrap();
    store.close().unwrap();
    Tree::take(&fault, Path::new(DIR))
}

/// Checkpoints that add producers to one replica, leave the second unchanged and remove the third.
pub(crate) fn write_incremental() -> Tree {
    let (disk, dir) = (FaultDisk::new(1), Path::new("/data"));
    let store = Store::open(Arc::new(disk.clone()), dir, options())
        .unwrap()
        .store;
    store.allow_incremental_tables();
    let [log, ..] = [1, 2, 3].map(|id| store.create_replica(spec(id), config()).unwrap());
    vote(&log, 1, 1);
    for producer in [5, 9, 7, 3] {
        log.append_batch(1, &in_transaction("v", producer, 0), 5_000)
            .unwrap();
        run_pending_work(&store);
        log.commit_to(log.last_index());
        store.checkpoint_now(false).unwrap();
    }
    store.remove_replica(spec(3).replica).unwrap();
    store.save_scan_position(timberline_storage::FileId(7));
    store.close().unwrap();
    Tree::take(&disk, dir)
}

/// One batch with a grouped sync, and a journal in another directory.
pub(crate) fn write_external() -> Tree {
    let (disk, dir) = (FaultDisk::new(1), Path::new("/data"));
    let options = StoreOptions {
        journal_dir: Some(dir.join("fast")),
        direct_sync_bytes: 512,
        ..options()
    };
    let store = Store::open(Arc::new(disk.clone()), dir, options)
        .unwrap()
        .store;
    store.move_journal().unwrap();
    store.set_grouped_syncs(true).unwrap();
    let log = store.create_replica(spec(1), config()).unwrap();
    log.append_batch(1, &in_transaction("v", 5, 0), 5_000)
        .unwrap();
    run_pending_work(&store);
    Tree::take(&disk, dir)
}
