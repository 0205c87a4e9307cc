//! Tests `timberline mirror` with a source broker that uses the Kafka protocol.

use std::fmt::Write;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::Signal;
use timberline_client::{Client, ClientOptions};
use timberline_mirror::{Mirror, Options};
use timberline_test_support::free_address;
use tokio::runtime::Runtime;

use crate::harness::{Broker, finish, random, run, signal, spawn, wait_for};
use crate::tls::Certificates;

/// Starts a source broker and returns it with its Kafka listener address.
fn source() -> (Broker, String) {
    source_with(&[])
}

/// Starts a source broker with additional `server` flags.
pub(crate) fn source_with(flags: &[&str]) -> (Broker, String) {
    let address = free_address().to_string();
    let broker = Broker::start_with(&[&["--kafka-listen", &address], flags].concat());
    (broker, address)
}

/// Counts a topic's records; 0 if the topic does not exist.
fn length(broker: &Broker, topic: &str) -> i64 {
    let ran = broker.run(&["topic", "describe", topic, "-o", "json"]);
    if ran.code != 0 {
        return 0;
    }
    let ends = ran.json()["partitions"].as_array().unwrap().clone();
    let ends = ends.iter().map(|entry| entry["high_watermark"].as_i64());
    ends.flatten().sum()
}

/// Returns the effective value of a topic setting.
fn value(broker: &Broker, topic: &str, key: &str) -> String {
    let ran = broker.run(&["topic", "config", topic, "-o", "json"]).ok();
    let all = ran.json();
    let mut all = all.as_array().unwrap().iter();
    let found = all.find(|entry| entry["key"] == key).unwrap();
    found["value"].as_str().unwrap().to_owned()
}

fn produce(broker: &Broker, topic: &str, numbers: std::ops::Range<u32>) {
    let mut lines = String::new();
    numbers.for_each(|number| writeln!(lines, "{}:{number}", number % 7).unwrap());
    broker.run_with(&["produce", topic, "-K", ":"], lines).ok();
}

/// Returns all records in a topic with their partitions and offsets.
fn all(broker: &Broker, topic: &str) -> Vec<String> {
    let ran = broker.run(&["consume", topic, "-e", "-f", "%p/%o %T %k %v\n"]);
    let mut lines: Vec<_> = ran.ok().out.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    lines
}

#[test]
#[ignore = "slow"]
fn a_mirror_that_is_killed_copies_each_record_once() {
    copy_with_kills(Broker::start());
}

#[test]
#[ignore = "slow"]
fn killed_mirror_that_reassigns_offsets_copies_each_record_once() {
    copy_with_kills(Broker::start_with(&["--set", "cluster.bootstrap_level=4"]));
}

fn copy_with_kills(target: Broker) {
    let (source_broker, address) = source();
    source_broker
        .run(&["topic", "create", "t", "--partitions", "3"])
        .ok();
    source_broker
        .run(&["topic", "config", "t", "--set", "retention.ms=86461234"])
        .fails(0, &["deletes records"]);
    for round in 0..6 {
        let before = length(&target, "t");
        let mut mirror = target
            .command(["mirror", "--from", &address])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // Produce more records while the mirror is running.
        for part in round * 3..(round + 1) * 3 {
            produce(&source_broker, "t", part * 1_000..(part + 1) * 1_000);
        }
        wait_for("the copy to grow", || {
            (length(&target, "t") > before).then_some(())
        });
        mirror.kill().unwrap();
        mirror.wait().unwrap();
    }
    let read = ["consume", "t", "--group", "g", "-n", "5000", "-o", "jsonl"];
    source_broker.run(&read).ok();
    let arguments = ["mirror", "--from", &address, "--until-end", "-o", "json"];
    let output = target.run(&arguments).ok().json_lines().pop().unwrap();
    assert_eq!(
        (&output["behind"], &output["groups"]),
        (&0.into(), &1.into())
    );
    assert_eq!(all(&target, "t"), all(&source_broker, "t"));
    let verified = target.run(&["mirror", "--from", &address, "--verify", "-o", "json"]);
    assert_eq!(
        verified.fails(0, &["verifying: "]).json()["records"],
        18_000
    );
    let lag = |broker: &Broker| {
        let ran = broker.run(&["group", "lag", "g", "-o", "json"]).ok().json();
        let partitions = ran.as_array().unwrap().iter();
        let lags = partitions.map(|entry| entry["lag"].as_i64().unwrap());
        lags.collect::<Vec<_>>()
    };
    assert_eq!(lag(&target), lag(&source_broker));
    assert_eq!(lag(&target).iter().sum::<i64>(), 18_000 - 5_000);
    let config = target.run(&["topic", "config", "t", "-o", "json"]).ok().out;
    assert!(config.contains("86461234"), "{config}");
}

#[test]
fn interrupted_mirror_reports_remaining_work() {
    let ((source_broker, address), target) = (source(), Broker::start());
    source_broker.run(&["topic", "create", "t"]).ok();
    produce(&source_broker, "t", 0..1_000);
    let stopped = async {
        let target = ClientOptions::default().bootstrap([target.grpc.clone()]);
        let options = Options {
            from: vec![address],
            ..Options::default()
        };
        let (client, stop) = (Client::connect(target).await, AtomicBool::new(true));
        let mirror = Mirror::connect(client.unwrap(), options, Arc::new(stop));
        mirror.await.unwrap().run(|_| {}).await.unwrap()
    };
    let output = Runtime::new().unwrap().block_on(stopped);
    assert_eq!((output.copied, output.lag), (0, 1_000));
}

/// Source records, some already copied, are deleted while the mirror is stopped. The target has
/// more partitions and later records from other producers.
#[test]
fn mirror_resumes_after_source_deletions_and_foreign_target_writes() {
    let ((source_broker, address), target) = (source(), Broker::start());
    for (broker, partitions) in [(&source_broker, "1"), (&target, "3")] {
        broker
            .run(&["topic", "create", "t", "--partitions", partitions])
            .ok();
    }
    let mirror = ["mirror", "--from", &address, "--until-end"];
    let values = |broker: &Broker| {
        let ran = broker.run(&["consume", "t", "-e", "-f", "%v\n"]).ok().out;
        let values: Vec<u32> = ran.lines().map(|line| line.parse().unwrap()).collect();
        values
    };
    produce(&source_broker, "t", 0..100);
    target
        .run(&mirror)
        .fails(0, &["3 partitions in the target and 1"]);
    // Simulate a kill before the last checkpoint: later records match the source.
    target
        .run_with(&["produce", "t", "-p", "0", "-K", ":"], "0:7000\n1:7001\n")
        .ok();
    produce(&source_broker, "t", 100..200);
    source_broker
        .run(&[
            "topic",
            "trim",
            "t",
            "--partition",
            "0",
            "--before",
            "150",
            "--yes",
        ])
        .ok();
    let ran = target.run(&mirror);
    let missed = "t/0: offsets 102 to 149 were deleted in the source before they were copied";
    assert!(ran.code == 0 && ran.err.contains(missed), "{ran:?}");
    let expected = (0..100).chain([7000, 7001]).chain(150..200);
    assert_eq!(values(&target), expected.collect::<Vec<_>>());
    target
        .run(&mirror)
        .fails(0, &["the source has deleted its records before offset 150"]);
    assert_eq!(values(&target).len(), 152);
}

#[test]
fn a_mirror_leaves_alone_what_it_did_not_copy() {
    let ((source_broker, address), target) = (source(), Broker::start());
    for broker in [&source_broker, &target] {
        broker
            .run(&["topic", "create", "t", "--partitions", "1"])
            .ok();
        produce(broker, "t", 0..3);
    }
    let arguments = ["mirror", "--from", &address, "--until-end"];
    target.run(&arguments).fails(1, &["t/0", "did not copy"]);
    assert_eq!(all(&target, "t").len(), 3);
    let unknown = [&arguments[..], &["--topic", "nope"]].concat();
    target.run(&unknown).fails(1, &["no topic nope"]);
    source_broker
        .run(&arguments)
        .fails(1, &["the source and the target are the same cluster"]);
    for (from, code, expected) in [
        ("127.0.0.1:1", 1, "no broker responds at 127.0.0.1:1"),
        (&target.grpc, 1, "Check --from"),
        ("127.0.0.1", 2, "--from takes HOST:PORT"),
    ] {
        target
            .run(&["mirror", "--from", from, "--until-end"])
            .fails(code, &[expected, "next: "]);
    }
}

/// Covers broker settings, a record over the target's size limit, names with the internal prefix, a
/// topic with other writers, and groups that the target cannot accept.
#[test]
#[ignore = "slow"]
fn uncopyable_items_are_reported_and_do_not_block_others() {
    let (source_broker, address) = source_with(&[
        "--set",
        "log.retention_time=none",
        "--set",
        "limits.message_bytes_max=24MiB",
        "--set",
        "log.max_message_bytes=24MiB",
    ]);
    let target = Broker::start();
    for topic in ["large", "__users-own", "taken", "tmp-1"] {
        source_broker
            .run(&["topic", "create", topic, "--partitions", "1"])
            .ok();
    }
    // Use incompressible data.
    let noise = random(20 << 20).into_iter();
    let noise: String = noise.map(|byte| char::from(b'0' + byte % 64)).collect();
    let lines = |sizes: &[usize]| {
        let line = |(at, size): (usize, &usize)| format!("{at}{}", &noise[..*size]);
        let lines: Vec<_> = sizes.iter().enumerate().map(line).collect();
        lines.join("\n")
    };
    source_broker
        .run_with(&["produce", "large"], lines(&[1, 3 << 20, 1, 20 << 20, 1]))
        .ok();
    produce(&source_broker, "__users-own", 0..10);
    produce(&source_broker, "taken", 0..10);
    target
        .run(&["topic", "create", "taken", "--partitions", "1"])
        .ok();
    produce(&target, "taken", 0..3);
    let copied = ["mirror", "--from", &address, "-e", "--exclude", "tmp-*"];
    let plan = [&copied[..], &["--dry-run", "-o", "json"]].concat();
    let plan = target.run(&plan).ok();
    for part in ["max.message.bytes=25165824", "did not copy"] {
        assert!(plan.out.contains(part), "{part}: {}", plan.out);
    }
    assert_eq!(plan.json()["records"], 25);
    target
        .run(&["topic", "describe", "large"])
        .fails(1, &["UNKNOWN_TOPIC"]);
    for _ in 0..2 {
        let named = ["taken/0", "did not copy"];
        target.run(&copied).fails(1, &named);
        assert_eq!(
            all(&target, "__users-own"),
            all(&source_broker, "__users-own")
        );
        let lengths = ["consume", "large", "-e", "-f", "%o %V\n"];
        let lengths = target.run(&lengths).ok().out;
        let expected = format!("0 2\n1 {}\n2 2\n4 2\n", (3 << 20) + 1);
        assert_eq!(lengths, expected);
        assert_eq!(value(&target, "large", "retention.ms"), "-1");
        assert_eq!(value(&target, "large", "max.message.bytes"), "16777216");
        target
            .run(&["topic", "describe", "tmp-1"])
            .fails(1, &["UNKNOWN_TOPIC"]);
    }
}

#[test]
fn recreated_topic_is_copied_after_the_old_records() {
    let ((source_broker, address), target) = (source(), Broker::start());
    let mirror = ["mirror", "--from", &address, "--until-end"];
    for (numbers, count) in [(0..100, 100), (1000..1300, 400), (1300..1310, 410)] {
        if numbers.end < 1310 {
            source_broker.run(&["topic", "delete", "t", "--yes"]);
            source_broker
                .run(&["topic", "create", "t", "--partitions", "1"])
                .ok();
        }
        produce(&source_broker, "t", numbers);
        let ran = target.run(&mirror);
        assert_eq!(ran.code, 0, "{ran:?}");
        assert_eq!(ran.err.contains("recreated"), count == 400, "{ran:?}");
        let values = target.run(&["consume", "t", "-e", "-f", "%v\n"]).ok().out;
        let values: Vec<u32> = values.lines().map(|line| line.parse().unwrap()).collect();
        let expected = (0..100).chain(1000..1310);
        assert_eq!(values, expected.take(count).collect::<Vec<_>>());
    }
}

/// The source requires TLS and authentication, and has a user, an ACL and a quota.
#[test]
fn a_secured_cluster_is_copied_with_its_users() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let uses = [
        ("CLIENT_CERTIFICATES", "false"),
        ("GRPC", "required"),
        ("KAFKA", "required"),
    ];
    let mut environment = certs.broker_environment(&uses);
    let access = [("MODE", "enforce"), ("SUPER_USERS", "client,alice")];
    let access = access.map(|(key, value)| (format!("TIMBERLINE_ACCESS__{key}"), value.to_owned()));
    environment.extend(access);
    let address = free_address().to_string();
    let source_broker = Broker::start_in(environment, &["--kafka-listen", &address]);
    let target = Broker::start();
    let (ca, certificate, key) = ("ca.pem", "client.pem", "client.key");
    let [ca, certificate, key] = [ca, certificate, key].map(|name| certs.file(name));
    for (args, input) in [
        (&["topic", "create", "t", "--partitions", "1"][..], ""),
        (&["produce", "t"], "hello\n"),
        (&["user", "create", "alice", "--password-stdin"], "pencil"),
        (&["acl", "add", "bob", "read", "topic:t"], ""),
        (
            &["quota", "set", "--of-user", "bob", "--produce", "1MiB"],
            "",
        ),
    ] {
        let mut command = source_broker.command(args);
        command
            .env("TIMBERLINE_TLS_CA", &ca)
            .env("TIMBERLINE_TLS_CERTIFICATE", &certificate)
            .env("TIMBERLINE_TLS_KEY", &key);
        run(command, input.as_bytes()).ok();
    }
    let mirror = ["mirror", "--from", &address, "--until-end"];
    target.run(&mirror).fails(1, &["--from-tls-ca"]);
    let by_password = ["--from-tls-ca", &ca, "--from-user", "alice"];
    let by_certificate = [
        "--from-tls-ca",
        &ca,
        "--from-tls-certificate",
        &certificate,
        "--from-tls-key",
        &key,
        "--with-users",
    ];
    let as_alice = |password: &str| {
        let mut command = target.command(mirror.iter().chain(&by_password));
        command.env("TIMBERLINE_FROM_PASSWORD", password);
        run(command, b"")
    };
    as_alice("pen").fails(1, &["authentication with the source cluster failed"]);
    as_alice("pencil").ok();
    let ran = target.run(&[&mirror[..], &by_certificate].concat());
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.err.contains("need a new password"), "{ran:?}");
    assert_eq!(all(&target, "t").len(), 1);
    for (list, name) in [("user", "alice"), ("acl", "bob"), ("quota", "bob")] {
        let listed = target.run(&[list, "list"]).ok().out;
        assert!(listed.contains(name), "{list}: {listed}");
    }
}

#[test]
fn records_that_the_target_would_expire_earlier_are_reported() {
    let ((source, address), target) = (source(), Broker::start());
    source.run(&["topic", "create", "t"]).ok();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let record =
        serde_json::json!({"value": "a", "timestamp_ms": now.as_millis() as u64 + 1_800_000});
    source
        .run_with(&["produce", "t", "--format", "json"], record.to_string())
        .ok();
    let ran = target.run(&["mirror", "--from", &address, "--until-end"]);
    assert!((ran.out + &ran.err).contains("has a future timestamp"));
}

#[test]
#[ignore = "slow"]
fn a_new_policy_reaches_the_target_together_with_its_limits() {
    let ((source, address), dir) = (source(), tempfile::tempdir().unwrap());
    let trail = dir.path().join("audit");
    let target = Broker::start_with(&["--set", &format!("access.audit_file={}", trail.display())]);
    source
        .run(&["topic", "create", "t", "-c", "cleanup.policy=compact"])
        .ok();
    produce(&source, "t", 0..1);
    let mirror = spawn(target.command(["mirror", "--from", &address]));
    wait_for("the copy", || (length(&target, "t") == 1).then_some(()));
    let change = ["--set", "cleanup.policy=delete", "--set", "retention.ms=-1"];
    source
        .run(&[&["topic", "config", "t"], &change[..]].concat())
        .ok();
    let line = wait_for("the new policy", || {
        let trail = std::fs::read_to_string(&trail).unwrap();
        trail
            .lines()
            .find(|line| line.contains("AlterConfig") && line.contains("delete"))
            .map(str::to_owned)
    });
    signal(mirror.id(), Signal::TERM);
    finish(mirror);
    assert!(line.contains("retention.ms"), "{line}");
}

#[test]
#[ignore = "slow"]
fn a_rejected_group_fails_the_mirror() {
    let ((source_broker, address), target) = (source(), Broker::start());
    source_broker.run(&["topic", "create", "t"]).ok();
    produce(&source_broker, "t", 0..10);
    source_broker
        .run(&["consume", "t", "--group", "taken", "-n", "10"])
        .ok();
    target
        .run(&[
            "queue",
            "create",
            "taken",
            "--topic",
            "jobs",
            "--dead-letters",
            "dead",
        ])
        .ok();
    let plan = target.run(&["mirror", "--from", &address, "--dry-run"]).out;
    assert!(plan.contains("has a queue of this name"), "{plan}");
    let mirror = ["mirror", "--from", &address, "--until-end"];
    target.run(&mirror).fails(1, &["taken", "is not copied"]);
    assert_eq!(length(&target, "t"), 10);
    target.run(&["queue", "delete", "taken", "--yes"]).ok();
    target.run(&mirror).ok();
    target
        .run(&["mirror", "--from", &address, "--verify"])
        .fails(0, &["verifying: "]);
}

/// The source sends the large ones from their files, between small ones that it copies.
#[test]
fn batches_of_all_sizes_are_copied_from_a_restarted_source() {
    let ((mut source, address), target) = (source_with(&[]), Broker::start());
    source.run(&["topic", "create", "t"]).ok();
    let lines = [9, 120_000, 9, 20_000, 100_000]
        .map(|count| (0..count).map(|n| n.to_string()).collect::<String>() + "\n");
    for line in &lines {
        source.run_with(&["produce", "t"], line).ok();
    }
    source.stop();
    source.spawn(&["--kafka-listen", &address]);
    target.run(&["mirror", "--from", &address, "-e"]).ok();
    assert!(target.run(&["consume", "t", "-e"]).ok().out == lines.concat());
}
