//! Tests the consumer group commands.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Broker, finish, signal, wait_for};

/// A broker with a topic of three partitions, ten records in each.
fn filled() -> Broker {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--partitions", "3"])
        .ok();
    produce(&broker, 0..10);
    broker
}

/// Writes these numbers to each partition, as `PARTITION-NUMBER`.
fn produce(broker: &Broker, numbers: std::ops::Range<usize>) {
    for partition in 0..3 {
        let lines = numbers
            .clone()
            .map(|number| format!("{partition}-{number}\n"));
        let number = partition.to_string();
        broker
            .run_with(&["produce", "t", "-p", &number], lines.collect::<String>())
            .ok();
    }
}

fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

fn lag(broker: &Broker) -> Vec<Value> {
    let output = broker.run(&["group", "lag", "g", "-o", "json"]).ok().json();
    output.as_array().unwrap().clone()
}

fn member(broker: &Broker, more: &[&str]) -> Child {
    broker
        .command([&["consume", "t", "--group", "g"], more].concat())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits until the members' partition counts match `counts`, in any order.
fn wait_shared(broker: &Broker, counts: &[usize]) -> Value {
    wait_for("the partitions to be shared", || {
        let ran = broker.run(&["group", "describe", "g", "-o", "json"]);
        let group = (ran.code == 0).then(|| ran.json())?;
        let members = group["members"].as_array()?.clone();
        let held = members.iter().map(|entry| {
            let parts = entry["assigned"]["t"].as_array();
            parts.map_or(0, Vec::len)
        });
        let mut held: Vec<usize> = held.collect();
        held.sort_unstable();
        (held == counts && group["state"] == "stable").then_some(group)
    })
}

#[test]
fn a_group_resumes_from_committed_offsets() {
    let broker = filled();
    let read = |more: &[&str]| {
        let args = [&["consume", "t", "--group", "g", "--until-end"], more].concat();
        broker.run(&args).ok().out
    };
    assert_eq!(sorted(&read(&[])).len(), 30);
    assert_eq!(read(&[]), "");
    produce(&broker, 10..12);
    let expected = ["0-10", "0-11", "1-10", "1-11", "2-10", "2-11"];
    assert_eq!(sorted(&read(&[])), expected);
    // `--count` is exact even within a batch: the next run resumes at the following record.
    produce(&broker, 12..16);
    let mut all = Vec::new();
    for _ in 0..4 {
        let three = broker.run(&["consume", "t", "-g", "g", "-n", "3"]).ok().out;
        all.extend(three.lines().map(str::to_owned));
    }
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 12);
    // A new group may begin at the end.
    let args = ["consume", "t", "-g", "h", "--from", "end", "--until-end"];
    assert_eq!(broker.run(&args).ok().out, "");
    produce(&broker, 16..17);
    let after = broker.run(&["consume", "t", "-g", "h", "--until-end"]).ok();
    assert_eq!(sorted(&after.out), ["0-16", "1-16", "2-16"]);
    broker
        .run(&["consume", "t", "-g", "g", "--from", "5"])
        .fails(2, &["--from applies only to a new group", "group seek"]);
    broker
        .run(&["consume", "nosuch", "-g", "g"])
        .fails(1, &["nosuch", "UNKNOWN_TOPIC"]);
}

#[test]
fn a_member_whose_output_is_closed_leaves_at_once_and_loses_nothing() {
    let broker = filled();
    let mut reader = member(&broker, &[]);
    let group = wait_shared(&broker, &[3]);
    let address = group["members"][0]["address"].as_str().unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    // Simulate `| head -n 1`.
    let mut output = BufReader::new(reader.stdout.take().unwrap());
    output.read_line(&mut String::new()).unwrap();
    drop(output);
    produce(&broker, 10..12);
    wait_for("the member to end", || reader.try_wait().unwrap());
    let left = broker.run(&["group", "describe", "g", "-o", "json"]).ok();
    assert_eq!(left.json()["members"].as_array().unwrap().len(), 0);
    let rest = broker.run(&["consume", "t", "-g", "g", "--until-end"]).ok();
    for line in ["0-10", "0-11", "1-10", "1-11", "2-10", "2-11"] {
        assert!(rest.out.lines().any(|read| read == line), "{line}");
    }
}

#[test]
fn interrupted_benchmark_leaves_its_group() {
    let broker = filled();
    let too_many = ["--records", "1000", "--consumers", "1"];
    let bench = broker
        .command([&["bench", "consume", "t", "--group", "g"], &too_many[..]].concat())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_shared(&broker, &[3]);
    signal(bench.id(), Signal::TERM);
    finish(bench).fails(1, &["interrupted by SIGTERM"]);
    let left = broker.run(&["group", "describe", "g", "-o", "json"]).ok();
    assert_eq!(left.json()["members"].as_array().unwrap().len(), 0);
}

#[test]
#[ignore = "slow"]
fn members_share_partitions_and_take_over_from_departed_members() {
    let broker = filled();
    let members = [
        member(&broker, &[]),
        member(&broker, &[]),
        member(&broker, &[]),
    ];
    let group = wait_shared(&broker, &[1, 1, 1]);
    assert_eq!(group["members"].as_array().unwrap().len(), 3);
    let table = broker.run(&["group", "describe", "g"]).ok().out;
    assert!(table.contains("stable") && table.contains("t 0"), "{table}");
    // A group with members cannot be reset or deleted.
    let seek = ["seek", "g", "--topic", "t", "--to", "end"];
    let dry_run = ["delete", "g", "--topic", "t", "--dry-run"];
    for args in [&seek[..], &["delete", "g", "--yes"], &dry_run] {
        broker
            .run(&[&["group"], args].concat())
            .fails(1, &["GROUP_NOT_EMPTY", "next: "]);
    }
    let [mut killed, leaves, stays] = members;
    killed.kill().unwrap();
    let killed = finish(killed);
    wait_shared(&broker, &[1, 2]);
    produce(&broker, 10..20);
    wait_for("all to be committed", || {
        lag(&broker)
            .iter()
            .all(|entry| entry["lag"] == 0)
            .then_some(())
    });
    signal(leaves.id(), Signal::INT);
    let left = finish(leaves).ok();
    wait_shared(&broker, &[3]);
    // systemd and container runtimes send SIGTERM; `timeout` sends it twice in quick succession.
    signal(stays.id(), Signal::TERM);
    signal(stays.id(), Signal::TERM);
    let stayed = finish(stays).ok();
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for line in [&killed, &left, &stayed]
        .iter()
        .flat_map(|ran| ran.out.lines())
    {
        *seen.entry(line).or_default() += 1;
    }
    assert_eq!(seen.len(), 60);
    let list = broker.run(&["group", "list", "-o", "json"]).ok().json();
    let expected = json!([{
        "group": "g", "state": "empty", "assignor": "sticky", "members": 0, "coordinator": 1,
        "classic_kind": null,
    }]);
    assert_eq!(list, expected);
}

#[test]
fn a_seek_warns_of_the_partitions_that_it_skips() {
    let broker = filled();
    let seek = |args: &[&str]| broker.run(&[&["group", "seek", "g", "--to", "4"], args].concat());
    seek(&["--topic", "t", "--partition", "0"]).ok();
    seek(&[]).fails(0, &["skipping 2 partitions of topic t"]);
    seek(&["--topic", "t"]).ok();
    assert_eq!(seek(&[]).ok().err, "");
}

#[test]
fn a_group_is_reset_and_deleted() {
    let broker = filled();
    let group = |args: &[&str]| broker.run(&[&["group"], args].concat());
    let offsets = || -> Vec<i64> {
        let all = lag(&broker);
        all.iter()
            .map(|entry| entry["committed"].as_i64().unwrap())
            .collect()
    };
    group(&["seek", "g", "--to", "end"]).fails(1, &["committed nothing", "--topic"]);
    // The group starts at the specified offset.
    group(&["seek", "g", "--topic", "t", "--to", "4"]).ok();
    assert_eq!(offsets(), [4, 4, 4]);
    let planned = group(&["seek", "g", "--by", "-3", "--dry-run", "-o", "json"])
        .ok()
        .json();
    let first = json!({"topic": "t", "partition": 0, "before": 4, "offset": 1, "changed": false});
    for (field, value) in first.as_object().unwrap() {
        assert_eq!(planned[0][field], *value, "{field}");
    }
    assert!(planned[0]["error"].is_null());
    assert_eq!(offsets(), [4, 4, 4]);
    group(&[
        "seek",
        "g",
        "--topic",
        "t",
        "--partition",
        "1,2",
        "--to",
        "end",
        "--yes",
    ])
    .ok();
    assert_eq!(offsets(), [4, 10, 10]);
    group(&["seek", "g", "--to", "beginning"]).ok();
    group(&["seek", "g", "--to", "@0"]).ok();
    assert_eq!(offsets(), [0, 0, 0]);
    group(&["seek", "g", "--to", "11"]).fails(1, &["OFFSET_OUT_OF_RANGE"]);
    group(&["seek", "g"]).fails(2, &["--to"]);
    group(&["seek", "g", "--topic", "nosuch", "--to", "end"]).fails(1, &["UNKNOWN_TOPIC"]);
    let lagging = group(&["lag", "g", "--behind"]).ok().out;
    assert!(
        lagging.contains("30 records behind in 3 partitions, group empty"),
        "{lagging}"
    );
    // Deletion requires confirmation.
    group(&["delete", "g", "--dry-run"]).ok();
    group(&["delete", "g", "--topic", "nosuch", "--dry-run"]).fails(1, &["UNKNOWN_TOPIC"]);
    broker
        .run_with(&["group", "delete", "g"], "h\n")
        .fails(1, &["the input does not match the group ID"]);
    broker
        .run_with(&["group", "delete", "g"], "")
        .fails(2, &["the group ID was not entered", "--yes"]);
    let forgot = group(&["delete", "g", "--topic", "t", "--yes", "-o", "json"])
        .ok()
        .json();
    let expected = json!({"group": "g", "topic": "t", "partitions": [0, 1, 2], "deleted": true});
    assert_eq!(forgot, expected);
    let ran = broker.run_with(&["group", "delete", "g"], "g\n");
    assert_eq!((ran.code, ran.out.as_str()), (0, "deleted g\n"));
    group(&["describe", "g"]).fails(1, &["UNKNOWN_GROUP", "group list"]);
    group(&["delete", "g", "--yes"]).fails(1, &["UNKNOWN_GROUP"]);
    assert_eq!(group(&["list", "-o", "jsonl"]).ok().out, "");
}

#[test]
fn missing_topic_is_reported_once() {
    let broker = Broker::start();
    let ran = broker
        .run(&["group", "seek", "g", "--to", "-1h", "--topic", "helo"])
        .fails(1, &["UNKNOWN_TOPIC"]);
    assert_eq!(ran.out, "");
}

#[test]
fn the_lag_of_a_stopped_group_lists_partitions_without_a_commit() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t", "-p", "1"]).ok();
    broker
        .run(&["group", "seek", "g", "--topic", "t", "--to", "end"])
        .ok();
    broker
        .run(&["topic", "add-partitions", "t", "--total", "2"])
        .ok();
    broker
        .run_with(&["produce", "t", "--partition", "1"], "a\nb\n")
        .ok();
    let lag = broker.run(&["group", "lag", "g"]).ok().out;
    let summary = "in 2 partitions (the lag of 1 partition without a committed offset is unknown)";
    assert!(lag.contains(summary), "{lag}");
}

#[test]
fn a_group_whose_topic_is_gone_has_an_unknown_lag() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t", "-p", "1"]).ok();
    broker
        .run(&["group", "seek", "g", "--topic", "t", "--to", "end"])
        .ok();
    broker.run(&["topic", "delete", "t", "--yes"]).ok();
    wait_for("the offsets to be removed", || {
        let lag = broker.run(&["group", "lag", "g"]).ok().out;
        lag.contains("the lag is unknown").then_some(())
    });
    let explanation = broker.run(&["group", "explain", "g"]).out;
    assert!(
        explanation.contains("not known what it reads"),
        "{explanation}"
    );
}

#[test]
fn the_cli_the_console_and_the_metrics_count_only_committed_partitions() {
    let broker = filled();
    let seek = "group seek g --topic t --partition 0 --to 7";
    broker.run(&Vec::from_iter(seek.split(' '))).ok();
    let lags = Vec::from_iter(lag(&broker).iter().map(|entry| entry["lag"].as_i64()));
    assert_eq!(lags, [Some(3), None, None]);
    let table = broker.run(&["group", "lag", "g"]).ok().out;
    assert!(
        table.contains("\n3 records behind in 3 partitions"),
        "{table}"
    );
    let list = broker.run(&["group", "list", "-o", "wide"]).ok().out;
    assert_eq!(list.split_whitespace().last(), Some("3"), "{list}");
    let page = |path: &str| -> Value {
        serde_json::from_str(&broker.get(&format!("/console/api/{path}"))).unwrap()
    };
    assert_eq!(page("groups/g")["lag"], 3);
    for path in ["groups", "topics/t"] {
        let sampled = wait_for("a sample", || page(path)["groups"][0]["lag"].as_i64());
        assert_eq!(sampled, 3, "{path}");
    }
    let sample = wait_for("the metric", || {
        let name = "timberline_group_lag_records{group=\"g\"} ";
        let metrics = broker.get("/metrics");
        metrics
            .lines()
            .find_map(|line| Some(line.strip_prefix(name)?.to_owned()))
    });
    assert_eq!(sample, "3");
}
