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
    run_pending_work(&opened.store);
    let (sender, receiver) = mpsc::channel();
    let writing = log.state.lock();
    let queried_log = Arc::clone(&log);
    let query_thread = std::thread::spawn(move || {
        let durable = queried_log.durability();
        let status = (
            (
                queried_log.last_index(),
                queried_log.last_term(),
                queried_log.commit_index(),
            ),
            (
                queried_log.last_append_time_ms(),
                queried_log.hard_state().term,
            ),
            (durable.index, queried_log.durable_index()),
            (queried_log.membership(), queried_log.last_membership()),
            (
                queried_log.is_hard_state_durable(),
                queried_log.last_chain() != 0,
            ),
            (
                queried_log.broken(),
                queried_log.unverified(),
                queried_log.segments().quarantined(),
            ),
        );
        sender.send(status).unwrap();
    });
    let status = receiver.recv_timeout(Duration::from_secs(20));
    drop(writing);
    query_thread.join().unwrap();
    let expected = (
        (1, 3, 1),
        (5000, 3),
        (1, 1),
        ((1, members.clone()), (1, members)),
        (true, true),
        (None, None, Vec::new()),
    );
    assert_eq!(status.unwrap(), expected);
}
