//! Tests that maintenance does not hold up the work that acknowledgements need.

use std::path::Path;

use bytes::Bytes;

use super::*;
use crate::disk::FaultDisk;
use crate::{EntryKind, LogConfig, RaftLog, ReplicaId, ReplicaSpec, StoreOptions};

fn open(disk: &Arc<FaultDisk>) -> Store {
    let opened = Store::open(disk.clone(), Path::new("/data"), StoreOptions::default());
    opened.unwrap().store
}

fn create(store: &Store, partition: u32) -> Arc<RaftLog> {
    let spec = ReplicaSpec {
        replica: ReplicaId(partition.into()),
        topic: uuid::Uuid::from_u128(1),
        partition,
    };
    let config = LogConfig {
        segment_bytes: 6 << 20,
        ..LogConfig::default()
    };
    store.create_replica(spec, config).unwrap()
}

#[test]
fn an_urgent_checkpoint_queues_one_sync_for_each_thread() {
    let store = open(&Arc::new(FaultDisk::new(1)));
    for partition in 1..=20 {
        create(&store, partition)
            .append(1, EntryKind::Noop, Bytes::new(), 1)
            .unwrap();
    }
    store.scheduler().queue.lock().stop = true;
    let (pool, queue) = channel();
    let checkpoint = std::thread::spawn({
        let store = store.clone();
        move || run_checkpoint(&store, &pool, &channel().0)
    });
    let mut synced = 0;
    while let Ok(first) = queue.recv() {
        let others = std::iter::from_fn(|| queue.recv_timeout(PAUSE_MAX).ok());
        let queued: Vec<_> = others.chain([first]).collect();
        assert!(queued.len() <= store.shared().options.sync_threads);
        for task in queued {
            let Sync::Checkpoint(sync, done) = task else {
                panic!("no flusher is running")
            };
            done.send(store.run_checkpoint_sync(&sync)).unwrap();
            synced += 1;
        }
    }
    checkpoint.join().unwrap().unwrap();
    assert_eq!(synced, 20);
}

#[test]
fn a_segment_without_an_index_is_scanned_by_the_indexer_and_then_sealed() {
    let disk = Arc::new(FaultDisk::new(1));
    {
        let store = open(&disk);
        let log = create(&store, 1);
        for _ in 0..7 {
            log.append(1, EntryKind::Command, vec![7; 1 << 20].into(), 1)
                .unwrap();
        }
        log.commit_to(7);
        store.close().unwrap();
    }
    let store = open(&disk);
    let segment = store.log(ReplicaId(1)).unwrap().segments().read()[0].clone();
    let (indexer, unindexed) = channel();
    let maintenance = std::thread::spawn({
        let store = store.clone();
        move || run_maintenance(&store, &channel().0, &indexer)
    });
    let deadline = Instant::now() + Duration::from_secs(60);
    let seal = unindexed.recv_timeout(deadline - Instant::now()).unwrap();
    assert!(segment.index().is_none() && !segment.is_sealed());

    let (sender, seals) = channel();
    sender.send(seal).unwrap();
    drop(sender);
    run_indexer(&store, &seals);
    assert!(segment.index().is_some());
    while !segment.is_sealed() {
        assert!(Instant::now() < deadline, "the segment was not sealed");
        std::thread::sleep(Duration::from_millis(1));
    }
    store.scheduler().queue.lock().stop = true;
    store.scheduler().wake_maintenance.notify_one();
    maintenance.join().unwrap();
}
