//! Tests `kill -9` under load.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::Value;

use crate::harness::{
    Broker, binary, feed_through_two_kills, finish, finish_within, random, run_drill,
    run_without_broker, signal, spawn, wait_for,
};

#[test]
#[ignore = "slow"]
fn file_transfer_survives_broker_kills() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "files"]).ok();
    let content = random(48 << 20);
    let mut producer =
        spawn(broker.command(["produce", "files", "--file", "-", "--chunk", "64KiB"]));
    let stdin = producer.stdin.take().unwrap();
    let pause = Duration::from_millis(40);
    let (dead, feeder) = feed_through_two_kills(stdin, content.clone(), 1 << 20, pause);
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(500));
        assert!(
            producer.try_wait().unwrap().is_none(),
            "the kill must come before the end"
        );
        broker.kill();
        dead.send(()).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        broker.spawn(&[]);
    }
    feeder.join().unwrap();
    let produced = finish(producer).ok();
    assert_eq!(produced.out, format!("{}\n", content.len() / (64 << 10)));
    // Kill the broker again while it is idle, and verify that acknowledged records are on disk.
    broker.kill();
    let dir = broker.data_dir();
    let checked = run_without_broker(["verify", "log", dir.to_str().unwrap(), "-o", "json"])
        .ok()
        .json();
    let offset = |log: &Value| log["next_offset"].as_i64().unwrap();
    let ends: Vec<_> = checked["logs"]
        .as_array()
        .unwrap()
        .iter()
        .map(offset)
        .collect();
    assert!(
        ends.contains(&768),
        "what is behind the checkpoint is seen too: {checked}"
    );
    assert_eq!(checked["clean_stop"], false);
    broker.spawn(&[]);
    let read = broker
        .run(&[
            "consume",
            "files",
            "--from",
            "beginning",
            "--until-end",
            "--raw",
        ])
        .ok();
    assert_eq!(read.bytes.len(), content.len());
    assert!(read.bytes == content, "the file came back altered");
}

#[test]
fn the_demo_loses_nothing() {
    let ran = run_drill(["demo", "-o", "json"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.err.contains("kill -9"), "{}", ran.err);
    let kills: Vec<_> = ran
        .err
        .lines()
        .filter(|line| line.contains("kill -9   broker"))
        .collect();
    assert_eq!(kills.len(), 2, "{}", ran.err);
    // Parse a line such as `… with 512 of 1024 pieces acknowledged`.
    let (_, counts) = kills[0].split_once("with ").unwrap();
    let counts: Vec<f64> = counts
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();
    let share = counts[0] / counts[1];
    assert!((0.29..=0.6).contains(&share), "{}", kills[0]);
    let report = ran.json();
    assert_eq!(report["brokers"], 3);
    assert_eq!(
        (&report["kills"], &report["lost"], &report["duplicated"]),
        (&2.into(), &0.into(), &0.into())
    );
    assert_eq!(report["identical"], true);
    assert_eq!(report["acknowledged"], report["read"]);
    assert!(report["acknowledged"].as_u64().unwrap() > 100);
}

#[test]
fn interrupted_demo_stops_its_brokers() {
    let mut demo = binary()
        .args(["demo", "-o", "json"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut story = BufReader::new(demo.stderr.take().unwrap());
    let mut brokers = Vec::new();
    while brokers.len() < 3 {
        let mut line = String::new();
        assert_ne!(story.read_line(&mut line).unwrap(), 0, "{brokers:?}");
        // Parse a line such as `broker 1 in rack a, process 4711, on 127.0.0.1:12000`.
        if let Some((_, process)) = line.split_once(", process ") {
            let (pid, _) = process.split_once(',').unwrap();
            brokers.push(pid.parse::<i32>().unwrap());
        }
    }
    signal(demo.id(), Signal::TERM);
    let mut rest = String::new();
    story.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("interrupted by SIGTERM"), "{rest}");
    assert_eq!(finish(demo).code, 1);
    for pid in brokers {
        let pid = Pid::from_raw(pid).unwrap();
        assert!(test_kill_process(pid).is_err(), "{pid:?} still runs");
    }
}

#[test]
fn bench_fails_promptly_when_the_broker_stays_down() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "load"]).ok();
    let bench = broker
        .command([
            "bench",
            "produce",
            "load",
            "--records",
            "1000000000",
            // Use a rate that any disk can sustain, so that records are acknowledged until the
            // broker is killed.
            "--rate",
            "1000",
            "--timeout",
            "5s",
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("records of the bench", || {
        let topic = broker
            .run(&["consume", "load", "--tail", "1", "--until-end", "--raw"])
            .ok();
        (!topic.bytes.is_empty()).then_some(())
    });
    broker.kill();
    // The timeout is 5 s. Waiting for it once per queued batch would take far longer than this.
    let ran = finish_within(bench, Duration::from_secs(30)).fails(
        4,
        &["records succeeded", "not acknowledged within 5s", "next:"],
    );
    // The record was either in flight when the broker died or never sent.
    let causes = ["cannot reach", "leader is unreachable"];
    assert!(
        causes.iter().any(|cause| ran.err.contains(cause)),
        "{}",
        ran.err
    );

    assert!(ran.out.contains("MB/s"), "{}", ran.out);
}
