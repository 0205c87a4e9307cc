//! Tests compacted topics with real broker processes: feature levels, mirroring, and offline, new
//! or damaged replicas.

use std::fmt::Write;
use std::ops::Range;

use serde_json::{Value, json};

use crate::harness::{Broker, CommandOutput, finish, random, run, segments, spawn, wait_for};
use crate::trio::Trio;

const OFTEN: [&str; 2] = ["--set", "log.housekeeping_interval=100ms"];
/// Creates a topic that is compacted without delay.
const CREATE: [&str; 9] = [
    "topic",
    "create",
    "t",
    "-c",
    "cleanup.policy=compact",
    "-c",
    "max.compaction.lag.ms=1",
    "-c",
    "delete.retention.ms=0",
];
const PRODUCE: [&str; 4] = ["produce", "t", "-K", ":"];
const DELETE: [&str; 4] = ["produce", "t", "--format", "json"];
const DESCRIBE: [&str; 5] = ["topic", "describe", "t", "-o", "json"];
const READ: [&str; 5] = ["consume", "t", "-e", "-f", "%o %k\n"];
const KEYS: u32 = 100;

/// Builds input records whose values equal their offsets.
fn records(offsets: Range<u32>) -> String {
    let mut lines = String::new();
    offsets.for_each(|offset| writeln!(lines, "k{}:{offset}", offset % KEYS).unwrap());
    lines
}

/// The expected output of [`READ`] for these offsets.
fn printed(offsets: Range<u32>) -> String {
    let mut lines = String::new();
    offsets.for_each(|offset| writeln!(lines, "{offset} k{}", offset % KEYS).unwrap());
    lines
}

fn tombstone(key: &str) -> String {
    json!({"key": key, "value": null}).to_string()
}

#[track_caller]
fn compacted_to(offset: u32, describe: impl Fn() -> CommandOutput) -> Value {
    wait_for("compaction", || {
        let status = describe().ok().json()["partitions"][0]["compaction"].take();
        (status["compacted_offset"] == offset).then_some(status)
    })
}

#[test]
fn a_cluster_that_exists_compacts_only_when_its_level_is_raised() {
    let mut broker =
        Broker::start_with(&[&OFTEN[..], &["--set", "cluster.bootstrap_level=4"]].concat());
    broker.run(&CREATE).ok();
    broker.run(&["topic", "create", "plain"]).ok();
    broker.run_with(&["produce", "t"], "without a key\n").ok();
    broker.run_with(&PRODUCE, records(1..1_000)).ok();
    broker.kill();
    broker.spawn(&OFTEN);
    let output = broker.run(&["cluster", "level"]).ok().out;
    let to_keep = "timberline topic config t --set cleanup.policy=delete --set retention.ms=-1";
    assert!(
        output.contains(to_keep) && !output.contains("plain"),
        "{output}"
    );
    broker
        .run(&["cluster", "level", "--raise", "5"])
        .fails(2, &[to_keep, "nothing was changed"]);
    broker
        .run(&["cluster", "level", "--raise", "3"])
        .fails(1, &["can only be raised"]);
    assert_eq!(
        broker.run(&READ).ok().out,
        format!("0 \n{}", printed(1..1_000))
    );

    let raised = broker
        .run(&["cluster", "level", "--raise", "5", "--yes", "-o", "json"])
        .ok();
    assert_eq!(raised.json()["feature_level"], 5);
    let status = compacted_to(1_000, || broker.run(&DESCRIBE));
    assert!(
        status["dirty_bytes"] == 0 && status["saved_bytes"].as_i64() > Some(10_000),
        "{status}"
    );
    assert_eq!(
        broker.run(&READ).ok().out,
        format!("0 \n{}", printed(900..1_000))
    );
    assert_eq!(
        broker
            .run(&[&READ[..], &["--from", "500"]].concat())
            .ok()
            .out,
        printed(900..1_000)
    );
    broker
        .run_with(&["produce", "t"], "without a key\n")
        .fails(1, &["needs a key"]);
}

/// Applications such as goka read until they have received the offset before the end.
#[test]
fn the_last_tombstone_stays_until_another_record_follows() {
    let broker = Broker::start_with(&OFTEN);
    broker.run(&CREATE).ok();
    broker.run_with(&PRODUCE, records(0..3)).ok();
    broker
        .run_with(&DELETE, ["k1", "k2"].map(tombstone).join("\n"))
        .ok();
    let becomes = |expected: &str| {
        wait_for(expected, || {
            (broker.run(&READ).ok().out == expected).then_some(())
        })
    };
    becomes("0 k0\n4 k2\n");
    broker.run_with(&PRODUCE, records(5..6)).ok();
    becomes("0 k0\n5 k5\n");
}

#[test]
fn the_last_tombstone_before_an_open_transaction_stays() {
    let broker = Broker::start_with(&OFTEN);
    broker.run(&CREATE[..7]).ok();
    broker
        .run_with(&DELETE, ["k0", "k1"].map(tombstone).join("\n"))
        .ok();
    compacted_to(2, || broker.run(&DESCRIBE));
    let mut open = spawn(broker.command([&PRODUCE[..], &["--transactional-id", "x"]].concat()));
    std::io::Write::write_all(open.stdin.as_mut().unwrap(), b"k2:v\n").unwrap();
    let read = [&READ[..], &["--uncommitted"]].concat();
    let becomes = |expected: &str| {
        wait_for(expected, || {
            (broker.run(&read).ok().out == expected).then_some(())
        })
    };
    becomes("0 k0\n1 k1\n2 k2\n");
    broker
        .run(&[
            "topic",
            "config",
            "t",
            "--yes",
            "--set",
            "delete.retention.ms=0",
        ])
        .fails(0, &[]);
    becomes("1 k1\n2 k2\n");
    finish(open).fails(0, &[]);
}

#[test]
fn readers_come_to_the_end_of_a_log_that_ends_in_a_marker() {
    let mut broker = Broker::start_with(&OFTEN);
    broker.run(&CREATE).ok();
    broker.run_with(&PRODUCE, records(0..3)).ok();
    broker
        .run_with(
            &[&DELETE[..], &["--transactional-id", "x"]].concat(),
            tombstone("k2"),
        )
        .ok();
    let expected = printed(0..2) + "3 k2\n";
    compacted_to(5, || broker.run(&DESCRIBE));
    assert_eq!(broker.run(&READ).ok().out, expected);
    for more in [&["--committed"][..], &["--group", "g"]] {
        assert_eq!(broker.run(&[&READ[..], more].concat()).ok().out, expected);
    }
    assert_eq!(
        broker.run(&["group", "lag", "g", "-o", "json"]).ok().json()[0]["lag"],
        0
    );
    assert!(broker.stop().success());
    broker
        .run(&["verify", "log", broker.data_dir().to_str().unwrap()])
        .ok();
}

#[test]
fn offline_and_damaged_replicas_converge() {
    // The compaction memory limit has room for 40 keys.
    let environment = [
        ("LOG__HOUSEKEEPING_INTERVAL", "100ms"),
        ("COMPACTION__MEMORY", "1KiB"),
    ];
    let environment =
        environment.map(|(key, value)| (format!("TIMBERLINE_{key}"), value.to_owned()));
    let mut trio = Trio::start(&environment);
    trio.wait_healthy(&|_| {});
    let call = |trio: &Trio, args: &[&str], input: &str| run(trio.command(args), input.as_bytes());
    call(
        &trio,
        &[&CREATE[..], &["-c", "max.message.bytes=16000000"]].concat(),
        "",
    )
    .ok();
    let large: String = random(15 << 20)
        .into_iter()
        .map(|byte| char::from(b'a' + byte % 26))
        .collect();
    call(&trio, &PRODUCE, &records(0..200)).ok();
    compacted_to(200, || call(&trio, &DESCRIBE, ""));

    trio.kill(3);
    call(&trio, &PRODUCE, &records(200..400)).ok();
    call(&trio, &DELETE, &tombstone("k0")).ok();
    call(&trio, &PRODUCE, &format!("large:{large}")).ok();
    compacted_to(402, || call(&trio, &DESCRIBE, ""));
    let with_tombstone = format!("{}401 large\n", printed(301..401));
    assert_eq!(
        call(&trio, &READ, "").ok().out,
        with_tombstone,
        "broker 3 has the value"
    );
    trio.restart(3, &environment);
    let left = format!("{}401 large\n", printed(301..400));
    let is_read_at_3 = |trio: &Trio| {
        wait_for("broker 3 to have what is left", || {
            call(
                trio,
                &["partition", "transfer-leader", "t", "0", "--to", "3"],
                "",
            );
            let leads = call(trio, &DESCRIBE, "").ok().json()["partitions"][0]["leader"] == 3;
            (leads && call(trio, &READ, "").out == left).then_some(())
        });
    };
    is_read_at_3(&trio);

    trio.kill(3);
    for file in segments(&trio.data_dir(3)) {
        let mut bytes = std::fs::read(&file).unwrap();
        if let Some(byte) = bytes.get_mut(8 << 20).filter(|byte| **byte != 0) {
            *byte ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }
    trio.restart(3, &environment);
    wait_for("the repair", || {
        trio.log(3)
            .contains("a damaged replica was repaired")
            .then_some(())
    });
    is_read_at_3(&trio);
    trio.wait_healthy(&|_| {});
    assert!((1..=3).all(|id| !trio.log(id).contains("different records")));
}

#[test]
fn mirror_preserves_offsets_at_the_required_feature_level() {
    let (source_broker, address) = crate::mirror::source_with(&OFTEN);
    source_broker.run(&CREATE).ok();
    source_broker.run_with(&PRODUCE, records(0..1_000)).ok();
    source_broker
        .run(&["topic", "trim", "t", "--before", "300", "--yes"])
        .ok();
    source_broker.run_with(&DELETE, tombstone("k50")).ok();
    let left = printed(900..950) + &printed(951..1_000) + "1000 k50\n";
    wait_for("compaction", || {
        (source_broker.run(&READ).ok().out == left).then_some(())
    });
    source_broker
        .run(&["consume", "t", "--group", "g", "-n", "60"])
        .ok();
    let mirror = ["mirror", "--from", &address, "--until-end"];

    let mut target = Broker::start();
    target.run(&mirror).ok();
    target.kill();
    target.spawn(&[]);
    assert_eq!(target.run(&READ).ok().out, left);
    let copy = target.run(&DESCRIBE).ok().json()["partitions"][0].take();
    assert_eq!(
        (&copy["log_start_offset"], &copy["high_watermark"]),
        (&json!(300), &json!(1_001))
    );
    assert_eq!(
        target
            .run(&[&READ[..], &["--group", "g"]].concat())
            .ok()
            .out,
        printed(961..1_000) + "1000 k50\n"
    );

    let older = Broker::start_with(&["--set", "cluster.bootstrap_level=4"]);
    older.run(&mirror).fails(
        0,
        &[
            "offsets differ",
            "compaction is not enabled in the target yet",
        ],
    );
    assert!(older.run(&READ).ok().out.starts_with(&printed(0..50)));

    // The source and target get different records at the same offset.
    source_broker.run_with(&PRODUCE, "a:there").ok();
    target.run_with(&PRODUCE, "a:here").ok();
    target.run(&mirror).fails(1, &["t/0", "did not copy"]);
}
