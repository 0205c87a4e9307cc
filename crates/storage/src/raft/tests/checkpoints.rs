//! Incremental checkpoint tables, and resizing the journal.

use super::*;

fn produce(store: &Store, log: &Arc<RaftLog>, id: i64, base_sequence: i32) {
    let stamp = ProducerStamp {
        id,
        epoch: 0,
        base_sequence,
    };
    log.append_batch(1, &batch(&["v"], 1, Some(stamp)), 1)
        .unwrap();
    commit_all(store, log);
}

#[test]
fn idle_producers_of_a_busy_log_are_not_written_again() {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    store.allow_incremental_tables();
    let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    for id in 1000..3000 {
        produce(&store, &log, id, 0);
        if id % 50 == 0 {
            store.checkpoint_now(false).unwrap();
        }
    }
    let tables =
        || ["table.0", "table.1"].map(|name| disk.raw(&Path::new(DIR).join(name)).unwrap());
    let (rounds, mut pages) = (120, 0);
    for id in 0..rounds {
        // A new producer moves all later ones within the encoding.
        produce(&store, &log, id, 0);
        produce(&store, &log, 1000 + 7 * id, 1);
        let before = tables();
        store.checkpoint_now(false).unwrap();
        for (old, new) in before.iter().zip(tables()) {
            pages += old
                .chunks(4096)
                .zip(new.chunks(4096))
                .filter(|(old, new)| old != new)
                .count();
            assert!(new.len() <= 256 << 10);
        }
        let copy = disk.fork(id as u64);
        copy.power_loss();
        assert_eq!(open(&copy).logs[0].producers(), log.producers());
    }
    // The whole table has 24 pages.
    assert!(pages < 4 * rounds as usize, "{pages}");
}

#[test]
fn a_power_loss_at_any_step_of_resizing_the_journal_loses_nothing() {
    let disk = FaultDisk::new(1);
    let write = |store: &Store, log: &Arc<RaftLog>, sequences: std::ops::Range<i32>| {
        for sequence in sequences {
            produce(store, log, 1, sequence);
            if sequence % 16 == 0 {
                store.checkpoint_now(false).unwrap();
            }
        }
    };
    let store = open(&disk).store;
    write(
        &store,
        &store.create_replica(spec(1), LogConfig::default()).unwrap(),
        0..300,
    );
    for journal_bytes in [256 << 10, 1088 << 10, 1280 << 10] {
        for step in 0.. {
            let disk = disk.fork(step);
            let reopen = |records| {
                disk.power_loss();
                let options = StoreOptions {
                    journal_bytes,
                    ..options()
                };
                let opened = Store::open(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
                assert_eq!(opened.report.damage, [""; 0], "{journal_bytes} {step}");
                commit_all(&opened.store, &opened.logs[0]);
                assert_eq!(values(&opened.logs[0], 0).len(), records);
                opened.store
            };
            let store = reopen(300);
            disk.crash_after(step);
            let is_complete = store.resize_journal().is_ok() && !disk.crashed();
            let store = reopen(300);
            store.resize_journal().unwrap();
            // The longer run wraps around in the smallest journal.
            let end = if is_complete { 380 } else { 303 };
            write(&store, &store.logs()[0], 300..end);
            reopen(end as usize);
            assert_eq!(
                disk.raw(&Path::new(DIR).join("journal")).unwrap().len() as u64,
                journal_bytes
            );
            if is_complete {
                break;
            }
        }
    }
}
