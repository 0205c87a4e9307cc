//! Tests of the log behavior that Raft relies on: replicated frames, late syncs, commits ahead of
//! local syncs, memberships, terms and hard states.

use std::path::PathBuf;

use super::*;
use crate::disk::RealDisk;
use crate::format::terms::TERM_RUNS_MAX;
use crate::{CONFIG_LEN_MAX, Durability, FrameFault, FrameHeader, FramesOutcome, GroupCommit};

fn created(disk: &FaultDisk) -> (Store, Arc<RaftLog>) {
    let store = open(disk).store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    run_pending_work(&store);
    (store, log)
}

fn reopened(disk: &FaultDisk) -> (Store, Arc<RaftLog>) {
    let opened = open(disk);
    (opened.store, opened.logs[0].clone())
}

fn commands(log: &Arc<RaftLog>, term: u64, count: u64, len: usize) {
    for n in 0..count {
        let payload = Bytes::from(vec![n as u8; len]);
        log.append(term, EntryKind::Command, payload, 1).unwrap();
    }
}

fn config(log: &Arc<RaftLog>, term: u64, payload: &'static str) {
    log.append(term, EntryKind::Config, payload.into(), 1)
        .unwrap();
}

fn vote(log: &Arc<RaftLog>, term: u64, vote: u64) -> u64 {
    log.set_hard_state(HardState {
        term,
        vote,
        commit: 0,
    })
}

fn finish(store: &Store, group_commit: GroupCommit) -> Vec<(ReplicaId, u64)> {
    store.run_group_commit(&group_commit).unwrap();
    store.finish_group_commit(group_commit)
}

/// Reads the frames in an index range, verifying them first if necessary.
pub(super) fn frames(
    log: &Arc<RaftLog>,
    from: u64,
    to: u64,
    max_bytes: usize,
) -> Vec<(FrameHeader, Bytes)> {
    let mut all = Vec::new();
    while from + (all.len() as u64) <= to {
        match log.frames(from + all.len() as u64, to, max_bytes).unwrap() {
            FramesOutcome::Frames(chunk) => all.extend(chunk),
            FramesOutcome::Cold(cold) => cold.run().unwrap(),
        }
    }
    all
}

#[test]
fn a_followers_log_is_the_leaders_byte_for_byte() {
    let (disk, other) = (FaultDisk::new(20), FaultDisk::new(21));
    let (leader_store, leader) = created(&disk);
    let (store, follower) = created(&other);
    let stamp = |base_sequence| {
        Some(ProducerStamp {
            id: 9,
            epoch: 1,
            base_sequence,
        })
    };
    leader.append(1, EntryKind::Noop, Bytes::new(), 1).unwrap();
    config(&leader, 1, "voters: 1 2");
    for n in 0..3 {
        let batch = batch(&["a", "b"], 100 + n, stamp(2 * n as i32));
        leader.append_batch(2, &batch, 10 - n).unwrap();
    }
    leader.append_log_start(2, 4, 11).unwrap();
    for piece in [1, 200, 1 << 20] {
        for (header, payload) in frames(&leader, follower.last_index() + 1, 2, piece) {
            follower.append_frame(&header, payload).unwrap();
        }
        for (header, payload) in frames(&leader, follower.last_index() + 1, 6, piece) {
            follower.append_frame(&header, payload).unwrap();
        }
    }
    for (store, log) in [(&leader_store, &leader), (&store, &follower)] {
        commit_all(store, log);
        assert_eq!((log.last_index(), log.segments().log_start()), (6, 4));
        assert_eq!(log.membership(), (2, "voters: 1 2".into()));
        let terms: Vec<_> = (0..8).map(|i| log.term_at(i)).collect();
        let known = [0, 1, 1, 2, 2, 2, 2].map(Some);
        assert_eq!(terms, [&known[..], &[None]].concat());
        let repeated = batch(&["a", "b"], 0, stamp(2));
        let check = log.check_producer(repeated.header());
        assert!(matches!(check, SequenceCheck::Duplicate { index: 4, .. }));
        assert_eq!(log.records().offset_for_time(102).unwrap(), Some((4, 102)));
    }
    assert_eq!(leader.last_chain(), follower.last_chain());
    let bytes = |disk: &FaultDisk| {
        let files = disk.files().into_iter().map(|f| f.0);
        let segments: Vec<PathBuf> = files
            .filter(|p| p.extension().is_some_and(|e| e == "seg"))
            .collect();
        disk.raw(&segments[0]).unwrap()
    };
    assert!(bytes(&disk) == bytes(&other));
}

#[test]
fn unexpected_frames_get_distinct_errors() {
    let disk = FaultDisk::new(22);
    let (_store, log) = created(&disk);
    let (_other_store, leader) = created(&FaultDisk::new(23));
    leader.append_batch(3, &batch(&["a"], 1, None), 5).unwrap();
    leader.append_batch(3, &batch(&["b"], 1, None), 5).unwrap();
    let sent = frames(&leader, 1, 2, 1 << 20);
    let (header, payload) = sent[0].clone();

    let rejected = |header: &FrameHeader, payload: &Bytes| {
        let before = (
            log.last_index(),
            log.last_chain(),
            log.segments().size_bytes(),
        );
        let error = log.append_frame(header, payload.clone()).unwrap_err();
        let after = (
            log.last_index(),
            log.last_chain(),
            log.segments().size_bytes(),
        );
        assert_eq!(before, after);
        error
    };
    let fault = |header: &FrameHeader, payload: &Bytes| match rejected(header, payload) {
        Error::InvalidFrame { fault, .. } => fault,
        other => panic!("{other}"),
    };
    let next = rejected(&sent[1].0, &sent[1].1);
    assert!(matches!(next, Error::Refused(_)), "a gap: {next}");
    let mut other = header;
    other.chain += 1;
    let expected = header.chain;
    std::assert_matches!(rejected(&other, &payload), Error::Diverged { index: 1, expected: e, .. } if e == expected);
    let mut rotten = payload.to_vec();
    rotten[68] ^= 1;
    assert_eq!(fault(&header, &rotten.into()), FrameFault::Payload);
    let mut wrong_epoch = payload.to_vec();
    wrong_epoch[15] ^= 1;
    assert_eq!(fault(&header, &wrong_epoch.into()), FrameFault::BatchHeader);
    let mut counted = header;
    counted.record_count = 2;
    counted.chain = counted.chain_after(crate::chain_seed(TOPIC, 1));
    assert_eq!(fault(&counted, &payload), FrameFault::BatchHeader);
    assert_eq!(fault(&header, &payload.slice(..65)), FrameFault::Short);
    let mut none = header;
    none.record_count = 0;
    assert_eq!(fault(&none, &payload), FrameFault::Shape);

    log.append_frame(&header, payload).unwrap();
    let mut altered = sent[1].0;
    altered.kind = EntryKind::Noop;
    (altered.term, altered.payload_len, altered.record_count) = (2, 0, 0);
    altered.payload_crc = 0;
    std::assert_matches!(rejected(&altered, &Bytes::new()), Error::Refused(_));
}

#[test]
fn oversized_membership_is_rejected() {
    let disk = FaultDisk::new(24);
    let (_store, log) = created(&disk);
    let append = |len| log.append(1, EntryKind::Config, vec![1; len].into(), 1);
    let limit = CONFIG_LEN_MAX as u64;
    assert!(matches!(
        append(CONFIG_LEN_MAX + 1),
        Err(Error::TooLarge { limit: l, .. }) if l == limit
    ));
    append(CONFIG_LEN_MAX).unwrap();
    assert_eq!(log.last_membership().1.len(), CONFIG_LEN_MAX);
    assert_eq!(log.membership(), (0, Bytes::new()));
}

#[test]
fn late_group_commit_is_not_credited_after_truncation() {
    let disk = FaultDisk::new(25);
    let (store, log) = created(&disk);
    commands(&log, 1, 6, 100);
    let group_commit = store.begin_group_commit(false).group_commit.unwrap();
    log.truncate_after(3).unwrap();
    commands(&log, 2, 3, 100);
    finish(&store, group_commit);
    assert_eq!(log.durability().index, 3);
    run_pending_work(&store);
    assert_eq!(log.durability().index, 6);
    let chain = log.last_chain();
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    assert_eq!((log.last_term(), log.last_chain()), (2, chain));
}

#[test]
fn late_direct_sync_is_not_credited_after_truncation() {
    // Truncate during the sync, before the group commit that records it, and during that commit.
    for moment in 0..3 {
        let disk = FaultDisk::new(26);
        let (store, log) = created(&disk);
        commands(&log, 1, 6, 30_000);
        let cut = |at| {
            if at == moment {
                log.truncate_after(3).unwrap();
                commands(&log, 2, 3, 100);
            }
        };
        let mut work = store.begin_group_commit(false);
        let direct = work.direct.pop().unwrap();
        finish(&store, work.group_commit.unwrap());
        cut(0);
        store.run_direct(&direct).unwrap();
        cut(1);
        store.finish_direct(direct);
        let group_commit = store.begin_group_commit(false).group_commit.unwrap();
        cut(2);
        let durable = log.durable_index();
        assert_eq!(durable, 0, "no cycle names the sync yet");
        let has_new = moment < 2;
        finish(&store, group_commit);
        // New entries in that group commit are durable through their journal copy.
        let expected = if has_new { 6 } else { 3 };
        assert_eq!(log.durability().index, expected, "cut at moment {moment}");
        let (last, chain) = (log.durability().index, frames(&log, 1, expected, 1));
        drop((store, log));
        disk.power_loss();
        let (_store, log) = reopened(&disk);
        if has_new {
            assert_eq!((log.last_index(), log.last_term()), (6, 2));
        }
        let retained = frames(&log, 1, last, 1 << 20);
        let same = retained.iter().zip(&chain).all(|(a, b)| a.0 == b.0);
        assert!(same, "cut at moment {moment}");
    }
}

#[test]
fn recovery_caps_the_commit_index_at_the_last_durable_entry() {
    let disk = FaultDisk::new(27);
    let (store, log) = created(&disk);
    config(&log, 1, "first");
    commands(&log, 1, 2, 100);
    run_pending_work(&store);
    config(&log, 1, "second");
    commands(&log, 1, 2, 100);
    // Both followers have synced; this replica has not.
    log.commit_to(6);
    vote(&log, 2, 1);
    assert_eq!((log.commit_index(), log.durable_index()), (6, 3));
    assert_eq!(log.membership(), (4, "second".into()));
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    let hard = log.hard_state();
    assert_eq!(
        (log.last_index(), log.commit_index(), hard.commit),
        (3, 0, 0)
    );
    assert_eq!(log.last_membership(), (1, "first".into()));
}

#[test]
fn checkpoint_makes_its_committed_entries_durable() {
    let disk = FaultDisk::new(28);
    let (store, log) = created(&disk);
    commands(&log, 1, 2, 100);
    config(&log, 1, "members");
    log.commit_to(3);
    store.checkpoint_now(false).unwrap();
    assert_eq!(log.durable_index(), 0, "no cycle has told of them");
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    assert_eq!((log.last_index(), log.commit_index()), (3, 3));
    assert_eq!(log.membership(), (3, "members".into()));
}

#[test]
fn segment_sealed_early_recovers_to_its_durable_prefix() {
    let disk = FaultDisk::new(29);
    let (store, log) = created(&disk);
    commands(&log, 1, 2, 100);
    run_pending_work(&store);
    commands(&log, 1, 4, 30_000);
    log.commit_to(6);
    log.maybe_roll(&Ages::at(i64::MAX)).unwrap();
    let mut work = store.begin_group_commit(false);
    assert_eq!(work.direct.len(), 1, "the large ones are synced directly");
    finish(&store, work.group_commit.take().unwrap());
    let seal = store.begin_seal().unwrap();
    store.run_seal(seal).unwrap();
    assert_eq!(log.durable_index(), 2);
    drop((work, store, log));
    disk.power_loss();
    for iteration in 0..3 {
        let (store, log) = reopened(&disk);
        assert_eq!(log.last_index(), 2 + iteration);
        commands(&log, 2 + iteration, 1, 100);
        commit_all(&store, &log);
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).unwrap();
        }
        assert_eq!(
            frames(&log, 1, 3 + iteration, 1 << 20).len() as u64,
            3 + iteration
        );
        drop((store, log));
        disk.power_loss();
    }
}

#[test]
fn hard_state_versions_increase_and_are_reported_when_durable() {
    let disk = FaultDisk::new(30);
    let (store, log) = created(&disk);
    assert_eq!(log.durability(), Durability::default());
    assert_eq!(vote(&log, 3, 1), 1);
    assert_eq!(vote(&log, 3, 1), 1, "nothing changed");
    let group_commit = store.begin_group_commit(false).group_commit.unwrap();
    assert_eq!(vote(&log, 4, 0), 2);
    assert_eq!(log.durability().hard_version, 0);
    assert_eq!(finish(&store, group_commit), [(ReplicaId(1), 0)]);
    assert_eq!(log.durability().hard_version, 1);
    assert!(!log.is_hard_state_durable());
    run_pending_work(&store);
    assert_eq!(log.durability().hard_version, 2);
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    assert_eq!((log.hard_state().term, log.hard_state().vote), (4, 0));
    assert_eq!(log.durability().hard_version, 0);
}

#[test]
fn a_committed_membership_is_known_after_a_restart() {
    let disk = FaultDisk::new(32);
    let (store, log) = created(&disk);
    commands(&log, 1, 2, 10);
    config(&log, 1, "members");
    run_pending_work(&store);
    log.commit_to(3);
    assert_eq!(log.durability().commit, 0);
    assert!(!log.is_hard_state_durable());
    run_pending_work(&store);
    assert_eq!(log.durability().commit, 3);
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    assert_eq!(log.membership(), (3, "members".into()));
    assert_eq!(log.durability().commit, 3);
}

#[test]
fn a_commit_index_is_kept_only_with_its_entry() {
    let disk = FaultDisk::new(33);
    let (store, log) = created(&disk);
    commands(&log, 1, 2, 10);
    run_pending_work(&store);
    config(&log, 1, "members");
    // Large entries are synced directly and become durable with the following group commit.
    commands(&log, 1, 4, 30_000);
    log.commit_to(7);
    let mut work = store.begin_group_commit(false);
    assert_eq!(work.direct.len(), 1);
    finish(&store, work.group_commit.take().unwrap());
    assert_eq!(log.durability().commit, 2);
}

#[test]
fn commit_index_change_needs_no_group_commit() {
    let disk = FaultDisk::new(31);
    let (store, log) = created(&disk);
    commands(&log, 1, 2, 10);
    run_pending_work(&store);
    let hard = HardState {
        commit: 2,
        ..log.hard_state()
    };
    assert_eq!(log.set_hard_state(hard), 0);
    assert!(store.begin_group_commit(false).is_empty());
    assert_eq!(log.hard_state().commit, 2);
}

#[test]
fn too_many_terms_raise_the_first_index_over_committed_entries_alone() {
    let disk = FaultDisk::new(32);
    let (store, log) = created(&disk);
    let max = TERM_RUNS_MAX as u64;
    for term in 1..max {
        commands(&log, term, 1, 8);
    }
    let append = |term| log.append(term, EntryKind::Noop, Bytes::new(), 1);
    assert!(matches!(append(max), Err(Error::Refused(_))));
    log.commit_to(10);
    for term in max..max + 3 {
        append(term).unwrap();
    }
    assert_eq!((log.first_index(), log.first_stored_index()), (4, 1));
    assert_eq!((log.term_at(2), log.term_at(3)), (None, Some(3)));
    run_pending_work(&store);
    store.checkpoint_now(false).unwrap();
    drop((store, log));
    disk.power_loss();
    let (_store, log) = reopened(&disk);
    assert_eq!((log.first_index(), log.last_index()), (4, max + 2));
    assert_eq!(log.term_at(max + 2), Some(max + 2));
    assert!(matches!(
        log.frames(3, 5, 1),
        Err(Error::IndexOutOfRange { index: 3 })
    ));
}

#[test]
fn truncation_invalidates_read_hints() {
    let disk = FaultDisk::new(33);
    let (store, log) = created(&disk);
    commands(&log, 1, 8, 100);
    // The position of entry 6 is remembered now.
    assert_eq!(frames(&log, 1, 5, 1 << 20).len(), 5);
    log.truncate_after(3).unwrap();
    commands(&log, 2, 5, 64);
    log.commit_to(8);
    run_pending_work(&store);
    let terms: Vec<_> = frames(&log, 6, 8, 1).iter().map(|f| f.0.term).collect();
    assert_eq!(terms, [2, 2, 2]);
    assert_eq!(frames(&log, 1, 8, 1 << 20)[5].1.len(), 64);
}

#[test]
fn truncated_segment_is_not_sealed_while_mapped() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::default());
    let store = Store::open(disk, &dir.path().join("data"), options())
        .unwrap()
        .store;
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    commands(&log, 1, 10, 10_000);
    let held = frames(&log, 6, 10, 1 << 20);
    log.truncate_after(3).unwrap();
    commands(&log, 2, 2, 100);
    commit_all(&store, &log);
    let committed = frames(&log, 1, 5, 1 << 20);
    let seal = || store.run_seal(store.begin_seal().unwrap());
    let rejected = seal();
    std::assert_matches!(rejected, Err(Error::InUse { .. }));
    for (n, (header, payload)) in held.iter().enumerate() {
        assert_eq!((header.term, header.index), (1, 6 + n as u64));
        assert!(payload.iter().all(|&byte| byte == 5 + n as u8));
    }
    drop(held);
    assert!(store.begin_seal().is_none());
    store.retry_seals();
    // Slices of retained entries do not block sealing.
    seal().unwrap();
    assert!(committed[2].1.iter().all(|&byte| byte == 2));
    assert_eq!(committed[3].0.term, 2);
}

struct NoopListener;

impl crate::Listener for NoopListener {
    fn durable(&self, _: &[(ReplicaId, u64)]) {}
    fn poisoned(&self, reason: &str) {
        panic!("poisoned: {reason}");
    }
}

/// This would take minutes if each deferred seal delayed the others.
#[test]
fn deferred_seals_do_not_block_others() {
    const HELD: u64 = 30;
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::default());
    let store = Store::open(disk, &dir.path().join("data"), options())
        .unwrap()
        .store;
    let mut held = Vec::new();
    for n in 1..=HELD {
        let log = store.create_replica(spec(n), LogConfig::default()).unwrap();
        commands(&log, 1, 10, 10_000);
        held.push(frames(&log, 6, 10, 1 << 20));
        log.truncate_after(3).unwrap();
        commands(&log, 2, 2, 100);
        commit_all(&store, &log);
    }
    let free = store
        .create_replica(spec(HELD + 1), LogConfig::default())
        .unwrap();
    commands(&free, 1, 10, 100);
    commit_all(&store, &free);
    free.close_active(free.commit_index()).unwrap();
    let running = store.start(Arc::new(NoopListener)).unwrap();
    let started = std::time::Instant::now();
    while !free.segments().read()[0].is_sealed() {
        assert!(started.elapsed().as_secs() < 60, "it is not sealed");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    drop(held);
    running.stop().unwrap();
}

#[test]
fn replay_resumes_at_its_last_position_in_a_recovered_segment() {
    let disk = FaultDisk::new(1);
    let (store, log) = created(&disk);
    commands(&log, 1, 100, 200);
    commit_all(&store, &log);
    store.close().unwrap();
    drop((store, log));
    let (store, log) = reopened(&disk);
    log.replay(1, |_| Ok(())).unwrap();
    // A replay from the start of the segment would encounter this damage.
    let files = disk.files().into_iter().map(|(path, _)| path);
    let mut files = files.filter(|path| path.extension().is_some_and(|kind| kind == "seg"));
    disk.bad_sector(&files.next().unwrap(), 2).unwrap();
    let failed = disk.stats().read_errors;
    for index in 101..=103 {
        commands(&log, 1, 1, 200);
        commit_all(&store, &log);
        let mut seen = Vec::new();
        let note = |entry: crate::EntryRef| {
            seen.push(entry.index);
            Ok(())
        };
        log.replay(index, note).unwrap();
        assert_eq!(seen, [index]);
    }
    assert_eq!(disk.stats().read_errors, failed);
}
