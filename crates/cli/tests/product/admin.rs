//! Tests of the `topic`, `cluster`, `bench`, `completions` and `explain` commands.

use serde_json::{Value, json};

use crate::harness::{Broker, run_without_broker, wait_for};

fn keys(value: &Value) -> Vec<&str> {
    let mut keys: Vec<_> = value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.sort_unstable();
    keys
}

#[test]
fn topic_lifecycle() {
    let broker = Broker::start();
    let created = broker.run(&[
        "topic",
        "create",
        "t",
        "--partitions",
        "2",
        "--config",
        "retention.ms=1000000",
    ]);
    assert_eq!(created.ok().out, "created t with 2 partitions\n");
    broker.run(&["topic", "create", "other", "--dry-run"]).ok();
    let list = broker.run(&["topic", "list", "-o", "json"]).ok().json();
    assert_eq!(
        list.as_array().unwrap().len(),
        1,
        "--dry-run creates nothing"
    );
    assert_fields(
        &list[0],
        &[
            "internal",
            "name",
            "partitions",
            "replication_factor",
            "size_bytes",
            "topic_id",
        ],
    );
    let described = broker
        .run(&["topic", "describe", "t", "-o", "json"])
        .ok()
        .json();
    let sizes = [0, 1].map(|number| {
        described["partitions"][number]["size_bytes"]
            .as_i64()
            .unwrap()
    });
    assert_eq!(list[0]["size_bytes"], sizes[0] + sizes[1]);
    assert_eq!(
        (&list[0]["name"], &list[0]["partitions"]),
        (&json!("t"), &json!(2))
    );
    assert!(
        broker
            .run(&["topic", "list"])
            .ok()
            .out
            .starts_with("TOPIC ")
    );

    broker
        .run(&[
            "topic",
            "config",
            "t",
            "--set",
            "retention.ms=5",
            "--dry-run",
        ])
        .fails(0, &["older than 5ms"]);
    broker
        .run(&[
            "topic",
            "config",
            "t",
            "--set",
            "segment.bytes=2097152",
            "--reset",
            "retention.ms",
        ])
        .ok();
    let config = broker
        .run(&["topic", "config", "t", "-o", "json"])
        .ok()
        .json();
    let entry = |key: &str| {
        let entries = config.as_array().unwrap().iter();
        entries
            .filter(|entry| entry["key"] == key)
            .map(|entry| (entry["value"].clone(), entry["source"].clone()))
            .next()
            .unwrap()
    };
    assert_eq!(entry("segment.bytes"), (json!("2097152"), json!("topic")));
    assert_eq!(entry("retention.ms").1, "default");

    broker
        .run(&["topic", "add-partitions", "t", "--total", "3"])
        .ok();
    broker
        .run_with(&["produce", "t", "-p", "2"], "a\nb\nc\n")
        .ok();
    broker
        .run(&[
            "topic",
            "trim",
            "t",
            "--partition",
            "2",
            "--before",
            "2",
            "--dry-run",
        ])
        .ok();
    broker
        .run_with(
            &["topic", "trim", "t", "--partition", "2", "--before", "2"],
            "wrong\n",
        )
        .fails(1, &["nothing was changed"]);
    assert_eq!(
        broker.run(&["consume", "t", "--until-end"]).ok().out,
        "a\nb\nc\n"
    );
    broker
        .run(&[
            "topic",
            "trim",
            "t",
            "--partition",
            "2",
            "--before",
            "2",
            "--yes",
        ])
        .ok();
    assert_eq!(broker.run(&["consume", "t", "--until-end"]).ok().out, "c\n");
    let described = broker
        .run(&["topic", "describe", "t", "-o", "json"])
        .ok()
        .json();
    assert_fields(
        &described,
        &[
            "config",
            "internal",
            "name",
            "partitions",
            "replication_factor",
            "topic_id",
        ],
    );
    let partition = &described["partitions"][2];
    assert_fields(
        partition,
        &[
            "high_watermark",
            "in_sync",
            "leader",
            "leader_epoch",
            "log_start_offset",
            "partition",
            "quarantined",
            "replicas",
            "segments",
            "size_bytes",
            "tier",
        ],
    );
    assert_eq!(
        (&partition["log_start_offset"], &partition["high_watermark"]),
        (&json!(2), &json!(3))
    );

    broker.run(&["topic", "delete", "t", "--dry-run"]).ok();
    broker.run(&["topic", "delete", "t"]).fails(2, &["--yes"]);
    broker
        .run_with(&["topic", "delete", "t"], "tt\n")
        .fails(1, &["nothing was changed"]);
    let deleted = broker.run_with(&["topic", "delete", "t"], "t\n");
    assert_eq!((deleted.code, deleted.out.as_str()), (0, "deleted t\n"));
    broker
        .run(&["topic", "delete", "t", "--yes"])
        .fails(1, &["UNKNOWN_TOPIC", "topic list"]);
    assert_eq!(broker.run(&["topic", "list", "-o", "jsonl"]).ok().out, "");
}

#[test]
fn topic_errors_are_reported() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    for (args, reason) in [
        (&["topic", "create", "t"][..], "TOPIC_EXISTS"),
        (&["topic", "create", "no spaces"], "INVALID_TOPIC_NAME"),
        (
            &["topic", "create", "x", "--config", "retension.ms=1"],
            "did you mean `retention.ms`",
        ),
        (
            &["topic", "create", "x", "--config", "cleanup.policy=squeeze"],
            "INVALID_CONFIG",
        ),
        (
            &["topic", "create", "x", "-r", "3"],
            "INVALID_REPLICATION_FACTOR",
        ),
        (
            &["topic", "config", "t", "--set", "retention.ms=soon"],
            "INVALID_CONFIG",
        ),
        (&["topic", "describe", "x"], "UNKNOWN_TOPIC"),
        (
            &["topic", "add-partitions", "t", "--total", "1"],
            "INVALID_ARGUMENT",
        ),
        (&["produce", "x"], "UNKNOWN_TOPIC"),
        (&["produce", "t", "-p", "5"], "UNKNOWN_PARTITION"),
        (&["consume", "x"], "UNKNOWN_TOPIC"),
        (&["consume", "t", "-p", "5"], "UNKNOWN_PARTITION"),
        (&["consume", "t", "--from", "9"], "OFFSET_OUT_OF_RANGE"),
    ] {
        let ran = broker
            .run(args)
            .fails(1, &["error: ", reason, "\n  next: "]);
        assert_eq!(ran.out, "", "{args:?}");
    }
    for args in [
        &["topic", "create", "x", "--partitions", "0"][..],
        &["topic", "create", "x", "--config", "novalue"],
        &["topic", "trim", "t"],
        &["topic", "config", "t", "--set", "a=1", "--reset", "a"],
        &["produce", "t", "--chunk", "1KiB"],
        &["produce", "t", "-z", "rar"],
        &["bench", "end-to-end", "t", "--size", "10"],
    ] {
        broker.run(args).fails(2, &[]);
    }
}

#[test]
fn cluster_commands() {
    let broker = Broker::start_with(&["--rack", "r1", "--broker-id", "4"]);
    let info = broker.run(&["cluster", "info", "-o", "json"]).ok().json();
    assert_fields(
        &info,
        &[
            "brokers",
            "cluster_id",
            "controller_id",
            "feature_level",
            "leaderless",
            "partitions",
            "protocol",
            "protocol_newest",
            "rack_loss_survivable",
            "rack_violations",
            "topics",
            "under_replicated",
        ],
    );
    assert_fields(
        &info["brokers"][0],
        &[
            "disk_free_bytes",
            "disk_total_bytes",
            "grpc",
            "http",
            "id",
            "kafka",
            "live",
            "log_size_bytes",
            "rack",
            "state",
            "uptime_ms",
            "version",
            "writable",
        ],
    );
    let found = &info["brokers"][0];
    assert_eq!(
        (&found["id"], &found["rack"], &found["grpc"]),
        (&json!(4), &json!("r1"), &json!(broker.grpc()))
    );
    assert!(broker.run(&["cluster", "info"]).ok().out.contains("r1"));
    assert!(
        broker
            .run(&["cluster", "info", "-o", "yaml"])
            .ok()
            .out
            .contains("rack: \"r1\"")
    );
}

#[test]
fn bench_json_fields_are_stable() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--partitions", "4"])
        .ok();
    let fields = [
        "bytes",
        "errors",
        "latency_ms",
        "mb_per_second",
        "records",
        "records_per_second",
        "seconds",
    ];
    let check = |args: &[&str], records: u64, bytes: u64| {
        let report = broker.run(args).ok().json();
        assert_eq!(keys(&report), fields, "{args:?}");
        assert_fields(&report["latency_ms"], &["max", "p50", "p90", "p99", "p999"]);
        assert_eq!(
            (&report["records"], &report["errors"], &report["bytes"]),
            (&json!(records), &json!(0), &json!(bytes)),
            "{args:?}"
        );
        let ms = |name: &str| report["latency_ms"][name].as_f64().unwrap();
        assert!(ms("p50") > 0.0 && ms("p50") <= ms("p99") && ms("p99") <= ms("max"));
    };
    check(
        &[
            "bench",
            "produce",
            "t",
            "--records",
            "20000",
            "--size",
            "1KiB",
            "-o",
            "json",
        ],
        20_000,
        20_480_000,
    );
    check(
        &[
            "bench",
            "produce",
            "t",
            "--records",
            "3000",
            "--size",
            "100",
            "--rate",
            "10000",
            "--linger",
            "0",
            "--producers",
            "2",
            "--keys",
            "10",
            "-o",
            "json",
        ],
        3000,
        300_000,
    );
    check(
        &["bench", "consume", "t", "--records", "23000", "-o", "json"],
        23_000,
        20_780_000,
    );
    check(&["bench", "consume", "t", "-o", "json"], 23_000, 20_780_000);
    check(
        &[
            "bench",
            "end-to-end",
            "t",
            "--records",
            "2000",
            "--rate",
            "5000",
            "--size",
            "100",
            "-o",
            "json",
        ],
        2000,
        200_000,
    );
    broker
        .run(&[
            "bench",
            "consume",
            "t",
            "--records",
            "99999",
            // With several consumers, the first to time out would end the whole run.
            "--consumers",
            "1",
            "--timeout",
            "3s",
        ])
        .fails(4, &["25000 of 99999"]);
    assert!(
        broker
            .run(&["bench", "consume", "t"])
            .ok()
            .out
            .contains("MB/s")
    );
}

#[test]
fn completions_know_the_topics() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run_without_broker(["completions", shell]).ok().out;
        assert!(
            script.contains("TIMBERLINE_COMPLETE") && script.contains("timberline"),
            "{shell}: {script}"
        );
    }
    let broker = Broker::start();
    broker.run(&["topic", "create", "orders-eu"]).ok();
    // Completion returns no topics if the response is slow, to avoid blocking the shell.
    wait_for("the topics in time", || {
        let mut command = broker.command(["--", "timberline", "consume", "ord"]);
        command.env("TIMBERLINE_COMPLETE", "fish");
        let candidates = crate::harness::run(command, b"").ok().out;
        candidates.starts_with("orders-eu\t").then_some(())
    });
    // Without a broker, completion returns no topics and prints no error.
    let mut command = crate::harness::binary();
    command
        .args(["--", "timberline", "consume", ""])
        .env("TIMBERLINE_COMPLETE", "fish")
        .env("TIMBERLINE_BOOTSTRAP", "127.0.0.1:1");
    assert!(
        !crate::harness::run(command, b"")
            .ok()
            .out
            .contains("orders")
    );
}

#[test]
fn explain_knows_reasons_and_keys() {
    assert!(
        run_without_broker(["explain", "NOT_LEADER"])
            .ok()
            .out
            .contains("retriable    yes")
    );
    assert!(
        run_without_broker(["explain", "log.segment_bytes"])
            .ok()
            .out
            .contains("TIMBERLINE_LOG__SEGMENT_BYTES")
    );
    assert!(
        run_without_broker(["explain", "UNREACHABLE"])
            .ok()
            .out
            .contains("timberline server")
    );
    assert!(
        run_without_broker(["explain"])
            .ok()
            .out
            .contains("storage.journal_bytes")
    );
    run_without_broker(["explain", "nonsense"]).fails(1, &["nonsense"]);
}

#[test]
fn invalid_brokers_for_a_partition_are_rejected_immediately() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    // Retrying for this long would exceed the timeout of the test.
    broker
        .run(&[
            "partition",
            "transfer-leader",
            "t",
            "0",
            "--to",
            "9",
            "--request-timeout",
            "1h",
        ])
        .fails(1, &["broker 9 has no replica", "brokers with a replica: 1"]);
    broker
        .run(&[
            "partition",
            "move",
            "t",
            "0",
            "--to",
            "1,2",
            "--request-timeout",
            "1h",
        ])
        .fails(1, &["broker 2"]);
    let listed = broker.run(&["broker", "list"]).ok().out;
    assert_eq!(listed, broker.run(&["cluster", "brokers"]).ok().out);
}

#[test]
fn settings_accept_units() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "-c", "retention.ms=7d"])
        .ok();
    let set = |setting| broker.run(&["topic", "config", "t", "--set", setting]);
    let table = set("retention.bytes=1GiB")
        .fails(0, &["above 1024 MiB"])
        .out;
    for (key, value) in [
        ("retention.ms ", "604800000"),
        ("retention.bytes ", "1073741824"),
    ] {
        let row = table.lines().find(|row| row.starts_with(key)).unwrap();
        assert_eq!(
            Vec::from_iter(row.split_whitespace())[1..],
            [value, "topic"]
        );
    }
    set("retention.ms=30d").ok();
    set("retention.ms=7").fails(0, &["deletes records that are older than 7ms"]);
    set("retention.ms=6M").fails(1, &["INVALID_CONFIG"]);
}

#[test]
fn topic_describe_shows_the_replicas_that_are_out_of_sync() {
    let mut trio = crate::trio::Trio::start(&[]);
    trio.wait_healthy(&|_| {});
    let run =
        |trio: &crate::trio::Trio, args: &[&str]| crate::harness::run(trio.command(args), b"");
    run(&trio, &["topic", "create", "t", "-r", "3"]).ok();
    let wait_until = |trio: &crate::trio::Trio, state: &str, replicas: &str| {
        crate::harness::wait_for(state, || {
            let table = run(trio, &["topic", "describe", "t"]).out;
            let last = table.split_whitespace().last();
            (table.contains(state) && last == Some(replicas)).then_some(())
        });
    };
    wait_until(&trio, "all replicas in sync", "-");
    trio.kill(3);
    wait_until(&trio, "1 partition under-replicated", "3");
}

/// The JSON gains the fields that are added to a message.
#[track_caller]
fn assert_fields(object: &serde_json::Value, expected: &[&str]) {
    for field in expected {
        assert!(object.get(field).is_some(), "no {field} in {object}");
    }
}
