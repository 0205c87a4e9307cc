//! Pages that a follower lets go: readers get the same records, by a cold read.

use super::raft::frames;
use super::*;
use crate::ReadOutcome;

const BATCHES: u64 = 8;

/// A leader's log, and a follower's that took its large batches one by one. `meanwhile` is done after each.
fn replicated(meanwhile: impl Fn(&Arc<Log>)) -> [(Store, Arc<Log>); 2] {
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

fn is_cold(log: &Arc<Log>, offset: i64) -> bool {
    let read = log.read(&mut log.cursor(offset), 1).unwrap();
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
    let [_, (_store, follower)] = replicated(|log| assert!(!is_cold(log, log.end_offset() - 1)));
    assert!(!is_cold(&follower, 0));
}
