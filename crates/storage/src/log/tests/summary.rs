//! Status queries do not wait for the writer.

use std::sync::mpsc;
use std::time::Duration;

use super::*;

#[test]
fn stalled_writer_does_not_block_status_queries() {
    let disk = FaultDisk::new(1);
    let opened = open(&disk);
    let log = opened
        .store
        .create_replica(spec(1), LogConfig::default())
        .unwrap();
    log.set_hard_state(HardState {
        term: 3,
        vote: 1,
        commit: 0,
    });
    let members = Bytes::from_static(b"members");
    log.append(3, EntryKind::Config, members.clone(), 5000)
        .unwrap();
    commit_all(&opened.store, &log);
    settle(&opened.store);
    let (asked, answer) = mpsc::channel();
    let writing = log.state.lock();
    let asking = Arc::clone(&log);
    let asker = std::thread::spawn(move || {
        let durable = asking.durability();
        let told = (
            (
                asking.last_index(),
                asking.last_term(),
                asking.commit_index(),
            ),
            (asking.last_append_time_ms(), asking.hard_state().term),
            (durable.index, asking.durable_index()),
            (asking.membership(), asking.last_membership()),
            (asking.is_hard_state_durable(), asking.last_chain() != 0),
            (asking.broken(), asking.unverified(), asking.quarantined()),
        );
        asked.send(told).unwrap();
    });
    let told = answer.recv_timeout(Duration::from_secs(20));
    drop(writing);
    asker.join().unwrap();
    let expected = (
        (1, 3, 1),
        (5000, 3),
        (1, 1),
        ((1, members.clone()), (1, members)),
        (true, true),
        (None, None, Vec::new()),
    );
    assert_eq!(told.unwrap(), expected);
}
