//! Rack-aware fetching fails over and back without losing, duplicating or reordering records.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

use crate::cluster::{Brokers, lines};
use crate::harness::{binary, finish, wait_for};

/// Bytes of batches that a broker has sent to consumers.
fn bytes_out(brokers: &Brokers, id: i32) -> u64 {
    let spec = brokers.cluster.specs().find(|spec| spec.id == id).unwrap();
    let mut stream = TcpStream::connect(spec.addresses.http).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let mut lines = response.lines();
    let line = lines.find_map(|line| line.strip_prefix("timberline_bytes_out_total "));
    line.unwrap().trim().parse().unwrap()
}

/// The number and rate of records produced between faults.
const RECORDS_PER_PHASE: u32 = 400;

#[test]
#[ignore = "slow"]
fn consumer_fetches_from_its_rack_and_survives_replica_failures() {
    let mut brokers = Brokers::start(3);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    brokers.wait_healthy(3);
    let leader = brokers.wait_preferred_leader("t");
    let near = (1..=3).find(|id| *id != leader).unwrap();
    let spec = brokers.cluster.specs().find(|spec| spec.id == near);
    let rack = spec.and_then(|spec| spec.rack.clone()).unwrap();
    let mut reader = binary()
        .args(["consume", "t", "--rack", &rack])
        .env("TIMBERLINE_BOOTSTRAP", brokers.cluster.bootstrap())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(reader.stdout.take().unwrap());
    let (sender, seen) = mpsc::channel();
    std::thread::spawn(move || {
        let mut lines = output.lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.send(line))
    });

    let mut produced = 0;
    let mut more = |brokers: &Brokers| {
        let (_, text) = lines(produced..produced + RECORDS_PER_PHASE);
        let mut producer = brokers.produce("t");
        let mut stdin = producer.stdin.take().unwrap();
        for line in text.lines() {
            writeln!(stdin, "{line}").unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(stdin);
        finish(producer).ok();
        produced += RECORDS_PER_PHASE;
    };
    let mut next = 0;
    let mut reads_all = |phase: &str| {
        for number in next..next + RECORDS_PER_PHASE {
            let line = seen.recv_timeout(Duration::from_secs(60));
            let line = line.unwrap_or_else(|_| panic!("{phase}: {number} does not come"));
            assert_eq!(line, format!("{number:06}"), "{phase}");
        }
        next += RECORDS_PER_PHASE;
    };

    // A replica that stalls briefly falls out of sync, and its consumers read from the leader until
    // it catches up.
    wait_for("the near one to serve alone", || {
        let before = (bytes_out(&brokers, leader), bytes_out(&brokers, near));
        more(&brokers);
        reads_all("at first");
        let after = (bytes_out(&brokers, leader), bytes_out(&brokers, near));
        (after.0 == before.0 && after.1 > before.1).then_some(())
    });

    brokers.cluster.kill(near).unwrap();
    more(&brokers);
    reads_all("the near one was killed");
    // Reads fall back to the current leader or an equally close replica.
    let mut others = (1..=3).filter(|id| *id != near);
    assert!(others.any(|id| bytes_out(&brokers, id) > 0));
    brokers.cluster.restart(near).unwrap();
    brokers.wait_healthy(3);
    // The consumer returns to the local replica automatically.
    wait_for("the reader to come back", || {
        more(&brokers);
        reads_all("the near one is back");
        (bytes_out(&brokers, near) > 0).then_some(())
    });

    // A paused broker keeps its connections but stops responding.
    brokers.cluster.process(near).unwrap().pause().unwrap();
    more(&brokers);
    reads_all("the near one hangs");
    brokers.cluster.process(near).unwrap().resume().unwrap();
    brokers.wait_healthy(3);

    let leader = brokers.leader("t");
    brokers.cluster.kill(leader).unwrap();
    more(&brokers);
    reads_all("the leader was killed");
    brokers.cluster.restart(leader).unwrap();
    brokers.wait_healthy(3);
    more(&brokers);
    reads_all("at last");
    reader.kill().unwrap();
    reader.wait().unwrap();
}
