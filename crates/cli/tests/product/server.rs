//! Tests broker startup, shutdown and data verification.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use crate::harness::{Broker, run_without_broker, segments, wait_for};

#[test]
fn server_prints_its_addresses_and_stops_cleanly() {
    let mut broker = Broker::start_with(&["--log-format", "json"]);
    let output = broker.announced();
    assert!(
        output.contains(broker.grpc()) && output.contains(broker.data_dir().to_str().unwrap()),
        "{output}"
    );
    let http = output
        .split("http://")
        .nth(1)
        .unwrap()
        .split('/')
        .next()
        .unwrap()
        .to_owned();
    let get = |path: &str| {
        let mut stream = TcpStream::connect(&http).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    assert!(get("/readyz").starts_with("HTTP/1.1 200"));
    assert!(get("/metrics").contains("timberline_"));
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "kept\n").ok();
    assert_eq!(broker.stop().code(), Some(0));
    for line in broker.log().lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(
            line["timestamp"].is_string() && line["level"].is_string(),
            "{line}"
        );
    }
    let dir = broker.data_dir();
    let report = run_without_broker(["verify", "log", dir.to_str().unwrap(), "-o", "json"])
        .ok()
        .json();
    assert_eq!(
        (&report["clean_stop"], &report["damage"]),
        (&json!(true), &json!([]))
    );
    broker.spawn(&[]);
    assert_eq!(
        broker.run(&["consume", "t", "--until-end"]).ok().out,
        "kept\n"
    );
}

#[test]
fn the_data_directory_belongs_to_one_process_and_one_broker() {
    let mut broker = Broker::start();
    let dir = broker.data_dir();
    let dir = dir.to_str().unwrap();
    let free = [
        "--grpc-listen",
        "127.0.0.1:0",
        "--http-listen",
        "127.0.0.1:0",
    ];
    let second = |more: &[&str]| {
        let mut args = vec!["server", "--data-dir", dir];
        args.extend(free);
        args.extend(more);
        run_without_broker(args)
    };
    second(&[]).fails(
        1,
        &[dir, "in use by another process", "DATA_DIR_IN_USE", "next:"],
    );
    run_without_broker(["verify", "log", dir]).fails(1, &["DATA_DIR_IN_USE", "Stop the broker"]);
    run_without_broker([
        "server",
        "--data-dir",
        "/tmp",
        "--grpc-listen",
        broker.grpc(),
        "--http-listen",
        "127.0.0.1:0",
    ])
    .fails(1, &["cannot listen", "listen.grpc", "ADDRESS_IN_USE"]);
    broker.stop();
    second(&["--broker-id", "9"]).fails(1, &["belongs to broker 1", "--broker-id 1"]);
    run_without_broker(["verify", "log", "/nonexistent"]).fails(1, &["/nonexistent"]);
}

#[test]
fn damage_is_found_offline_reported_to_consumers_and_skipped() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    for n in 0..5 {
        broker
            .run_with(&["produce", "t"], format!("record {n}\n"))
            .ok();
    }
    broker.stop();
    let dir = broker.data_dir();
    let (file, at) = segments(&dir)
        .into_iter()
        .find_map(|path| {
            let bytes = fs::read(&path).unwrap();
            let at = bytes.windows(8).position(|window| window == b"record 2")?;
            Some((path, at as u64))
        })
        .unwrap();
    OpenOptions::new()
        .write(true)
        .open(&file)
        .unwrap()
        .write_all_at(b"RECORD", at)
        .unwrap();

    let verified = run_without_broker([
        "verify",
        "log",
        "--data-dir",
        dir.to_str().unwrap(),
        "-o",
        "json",
    ]);
    let report = verified.fails(3, &["1 damaged", "DATA_DAMAGED"]).json();
    let damage = &report["damage"][0];
    assert_eq!(damage["file"], file.to_str().unwrap());
    assert_eq!(damage["offsets"], json!({"from": 2, "to": 3}));
    let (from, len) = (
        damage["position"].as_u64().unwrap(),
        damage["bytes"].as_u64().unwrap(),
    );
    assert!(from <= at && at < from + len, "{damage}");
    assert!(
        run_without_broker(["verify", "log", dir.to_str().unwrap()])
            .out
            .contains("payload checksum")
    );

    broker.spawn(&[]);
    let read = broker.run(&["consume", "t", "--until-end"]);
    let read = read.fails(1, &["DATA_DAMAGED", "--skip-damaged"]);
    assert_eq!(read.out, "record 0\nrecord 1\n");
    let read = broker.run(&["consume", "t", "--until-end", "--skip-damaged"]);
    assert_eq!(
        (read.code, read.out.as_str()),
        (0, "record 0\nrecord 1\nrecord 3\nrecord 4\n")
    );
    assert!(
        read.err.contains("warning") && read.err.contains("[2, 3)"),
        "{}",
        read.err
    );
}

#[test]
fn idle_broker_releases_memory_after_a_burst() {
    const RETAINED_KIB_MAX: u64 = 20 << 10;
    let broker = Broker::start();
    let own_kib = || {
        let status = fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
        let mut words = status.split_once("RssAnon:").unwrap().1.split_whitespace();
        words.next().unwrap().parse::<u64>().unwrap()
    };
    broker
        .run(&["topic", "create", "t", "--partitions", "8"])
        .ok();
    let before = own_kib();
    let burst = "bench produce t --records 200 --size 900000 --producers 8";
    broker.run(&burst.split(' ').collect::<Vec<_>>()).ok();
    wait_for("the memory to be returned", || {
        (own_kib() < before + RETAINED_KIB_MAX).then_some(())
    });
}

#[test]
fn server_warns_about_an_unreachable_kafka_address() {
    let listen = "--kafka-listen=127.0.0.1:0";
    let advertising = |listener: &TcpListener| {
        let address = listener.local_addr().unwrap();
        format!("--set=listen.kafka_advertise={address}")
    };
    let warns = |broker: &Broker, expected: &str| {
        wait_for(expected, || broker.log().contains(expected).then_some(()));
    };
    let right = Broker::start_with(&[listen]);

    let nobody = advertising(&TcpListener::bind("127.0.0.1:0").unwrap());
    warns(
        &Broker::start_with(&[listen, &nobody]),
        "no response at that address",
    );

    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker = Broker::start_with(&[listen, &advertising(&stranger)]);
    stranger.set_nonblocking(true).unwrap();
    let (mut stream, _) = wait_for("the broker's call", || stranger.accept().ok());
    stream.write_all(&[0; 64]).unwrap();
    warns(&broker, "another server responds at that address");

    assert!(!right.log().contains("Kafka clients"), "{}", right.log());
}

/// Memory-mapping all these segments would take 16 GiB.
#[test]
fn all_partitions_are_read_in_a_limited_address_space() {
    let broker = Broker::start();
    let bytes = Some(8 << 30);
    let limit = Rlimit {
        current: bytes,
        maximum: bytes,
    };
    prlimit(Pid::from_raw(broker.pid() as i32), Resource::As, limit).unwrap();
    broker
        .run(&["topic", "create", "t", "--partitions=64"])
        .ok();
    let written: BTreeSet<String> = (0..2000).map(|n| format!("{n}:{n}")).collect();
    let lines: String = written.iter().flat_map(|line| [line, "\n"]).collect();
    broker.run_with(&["produce", "t", "-K", ":"], lines).ok();
    let read = broker.run(&["consume", "t", "--until-end", "-f", "%k:%v\\n"]);
    let read: BTreeSet<String> = read.ok().out.lines().map(str::to_owned).collect();
    assert_eq!(read, written);
}
