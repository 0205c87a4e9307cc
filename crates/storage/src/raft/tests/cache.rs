//! After a follower evicts pages, cold reads return the same records.

use super::raft::frames;
use super::*;
use crate::ReadOutcome;

const BATCHES: u64 = 8;

/// Returns a leader log and a follower log that replicated its large batches one at a time. Calls
/// `meanwhile` after each batch.
fn replicated(meanwhile: impl Fn(&Arc<RaftLog>)) -> [(Store, Arc<RaftLog>); 2] {
    let both = [1, 2].map(|seed| {
        let options = StoreOptions {
            follower_cache_bytes: Some(128 << 10),
            ..options()
        };
        let opened = Store::open(Arc::new(FaultDisk::new(seed)), Path::new(DIR), options);
        let store = opened.unwrap().store;
        let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
        (store, log)
    });
    let [(_, leader), (_, follower)] = &both;
    for index in 1..=BATCHES {
        let value = index.to_string().repeat(100 << 10);
        leader
            .append_batch(1, &batch(&[&value], 1, None), 1)
            .unwrap();
        for (header, payload) in frames(leader, index, index, 1) {
            follower.append_frame(&header, payload).unwrap();
        }
        both.iter().for_each(|(store, log)| commit_all(store, log));
        meanwhile(follower);
    }
    both
}

fn is_cold(log: &Arc<RaftLog>, offset: i64) -> bool {
    let read = log
        .records()
        .read(&mut log.records().cursor(offset), 1)
        .unwrap();
    matches!(read, ReadOutcome::Cold(_))
}

#[test]
fn a_follower_keeps_only_its_newest_pages() {
    let [(_first, leader), (_second, follower)] = replicated(|_| {});
    assert!(is_cold(&follower, 0));
    assert!(!is_cold(&follower, BATCHES as i64 - 1));
    assert_eq!(values(&follower, 0), values(&leader, 0));
}

#[test]
fn a_follower_that_is_read_keeps_its_pages() {
    let [_, (_store, follower)] =
        replicated(|log| assert!(!is_cold(log, log.segments().end_offset() - 1)));
    assert!(!is_cold(&follower, 0));
}

#[test]
fn a_file_that_was_closed_for_being_idle_is_read_again() {
    let opened = open(&FaultDisk::new(1));
    let store = &opened.store;
    let config = LogConfig {
        segment_bytes: 64 << 10,
        ..LogConfig::default()
    };
    let log = store.create_replica(spec(1), config).unwrap();
    for number in 0..40 {
        let value = format!("{number:5000}");
        log.append_batch(3, &batch(&[&value], 1000, None), 5000)
            .unwrap();
        commit_all(store, &log);
    }
    store.checkpoint_now(false).unwrap();
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).unwrap();
    }
    let all = values(&log, 0);
    assert_eq!(all.len(), 40);
    let held = log
        .records()
        .read_blocking(&mut log.records().cursor(0), 1)
        .unwrap();
    let handles = &store.shared().handles;
    assert!(handles.mapped() > 2);
    handles.close_idle();
    handles.close_idle();
    assert_eq!(handles.mapped(), 1, "only the active file");
    assert!(held[0].ends_with(b" 0\0"), "a reader keeps what it has");
    assert_eq!(values(&log, 5), all[5..]);
}
