//! `timberline queue`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use serde_json::Value;

use crate::harness::{Broker, finish, segments, spawn, wait_for};

fn describe(broker: &Broker, queue: &str) -> Value {
    broker
        .run(&["queue", "describe", queue, "-o", "json"])
        .ok()
        .json()
}

/// The first section of `docs/queues.md`, with a shorter back-off.
#[test]
fn failing_jobs_are_retried_dead_lettered_and_redriven() {
    let broker = Broker::start();
    let create = "queue create jobs --attempts 3 --backoff 10ms,20ms --dead-letters jobs-dead";
    broker.run(&Vec::from_iter(create.split(' '))).ok();
    broker
        .run_with(&["produce", "jobs"], "good\nflaky\npoison\n")
        .ok();
    let job = "case $(cat) in flaky) exit 1;; poison) exit 65;; esac";
    let worked = broker.run(&["queue", "work", "jobs", "-n", "5", "--", "sh", "-c", job]);
    let mut outcomes = Vec::from_iter(worked.err.lines().map(str::to_owned));
    outcomes.sort();
    let expected = [
        "jobs/0 offset 0, attempt 1: accepted",
        "jobs/0 offset 1, attempt 1: failed (exit status: 1)",
        "jobs/0 offset 1, attempt 2: failed (exit status: 1)",
        "jobs/0 offset 1, attempt 3: failed (exit status: 1)",
        "jobs/0 offset 2, attempt 1: rejected",
    ];
    assert_eq!(outcomes, expected);
    wait_for("the dead letters are copied", || {
        (describe(&broker, "jobs")["dead_lettered"] == 2).then_some(())
    });
    let letters = broker.run(&["consume", "jobs-dead", "--until-end", "-o", "jsonl"]);
    let letters = letters.ok().out;
    for part in [
        "poison",
        "exited with code 65",
        "flaky",
        "attempt 3 was the last",
    ] {
        assert!(letters.contains(part), "{part}: {letters}");
    }
    let redriven = broker.run(&["queue", "redrive", "jobs"]).ok();
    assert_eq!(redriven.out, "returned 2 records to queue jobs\n");
    let worked = broker.run(&["queue", "work", "jobs", "-n", "2"]).ok();
    assert_eq!(worked.out, "flaky\npoison\n");
    assert_eq!(describe(&broker, "jobs")["lag"], 0);
}

#[test]
fn a_worker_with_a_topic_creates_its_queue_and_warns() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "a\nb\n").ok();
    let work = ["queue", "work", "q", "--topic", "t", "-n", "1"];
    let first = broker.run(&work);
    assert_eq!((first.code, first.out.as_str()), (0, "a\n"));
    assert!(first.err.contains("creating queue q"), "{}", first.err);
    assert_eq!(broker.run(&work).ok().out, "b\n");
}

#[test]
fn a_compacted_topic_delivers_the_records_that_remain() {
    let broker = Broker::start_with(&["--set", "log.housekeeping_interval=100ms"]);
    let create = "topic create t -c cleanup.policy=compact -c max.compaction.lag.ms=1";
    broker.run(&Vec::from_iter(create.split(' '))).ok();
    broker.run(&["queue", "create", "q", "--topic", "t"]).ok();
    let produce = ["produce", "t", "--key-separator", ":"];
    broker.run_with(&produce, "a:1\nb:2\na:3\n").ok();
    wait_for("the topic is compacted", || {
        let read = broker.run(&["consume", "t", "--until-end", "-f", "%v\n"]);
        (read.out == "2\n3\n").then_some(())
    });
    assert_eq!(
        broker.run(&["queue", "work", "q", "-n", "2"]).ok().out,
        "2\n3\n"
    );
    let queue = describe(&broker, "q");
    assert_eq!([&queue["lag"], &queue["skipped"]], [0, 1]);
}

#[test]
fn mistakes_are_rejected_with_their_cause() {
    let broker = Broker::start();
    broker.run(&["queue", "create", "jobs"]).ok();
    broker.run_with(&["produce", "jobs"], "a\n").ok();
    broker
        .run(&["consume", "jobs", "--group", "readers", "-e"])
        .ok();
    for (command, code, cause) in [
        ("queue work jbos", 1, "no queue named `jbos`"),
        ("queue work jobs -- /no/such/program", 1, "cannot run"),
        (
            "queue create readers --topic jobs",
            1,
            "is a consumer group",
        ),
        ("consume jobs --group jobs -e", 1, "is a queue"),
        ("queue configure jobs --attempts 0", 1, "from 1 to 1000"),
        ("queue redrive jobs", 1, "no dead-letter topic"),
        (
            "queue create jobs --dead-letters jobs",
            2,
            "its own dead-letter topic",
        ),
    ] {
        broker
            .run(&Vec::from_iter(command.split(' ')))
            .fails(code, &[cause]);
    }
    let worked = broker.run(&["queue", "work", "jobs", "-n", "1", "--", "true"]);
    assert_eq!(worked.err, "jobs/0 offset 0, attempt 1: accepted\n");
}

/// The log does not check a range again that this process has written.
#[test]
fn a_damaged_record_is_reported_and_not_delivered() {
    let broker = Broker::start();
    broker.run(&["queue", "create", "t"]).ok();
    for value in ["first", "NEEDLE", "last"] {
        broker.run_with(&["produce", "t"], value).ok();
    }
    for path in segments(&broker.data_dir()) {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let mut bytes = vec![0; 64 << 10];
        let length = file.read_at(&mut bytes, 0).unwrap();
        if let Some(at) = bytes[..length]
            .windows(6)
            .position(|window| window == b"NEEDLE")
        {
            file.write_all_at(b"X", at as u64).unwrap();
        }
    }
    let worker = spawn(broker.command(["queue", "work", "t", "-n", "2"]));
    let problem = wait_for("the damage is reported", || {
        let queue = describe(&broker, "t");
        assert_ne!(queue["accepted"], 2, "{queue}");
        queue["partitions"][0]["problem"]
            .as_str()
            .map(str::to_owned)
    });
    assert!(problem.contains("cannot read offset 1"), "{problem}");
    broker
        .run(&[
            "topic",
            "trim",
            "t",
            "--partition",
            "0",
            "--before",
            "2",
            "--yes",
        ])
        .ok();
    assert_eq!(finish(worker).ok().out, "first\nlast\n");
}

#[test]
fn records_in_an_added_partition_are_lag() {
    let broker = Broker::start();
    broker.run(&["queue", "create", "q"]).ok();
    broker
        .run(&["topic", "add-partitions", "q", "--total", "2"])
        .ok();
    broker
        .run_with(&["produce", "q", "--partition", "1"], "a\nb\n")
        .ok();
    assert_eq!(describe(&broker, "q")["partitions"][1]["lag"], 2);
    wait_for("the diagnosis", || {
        let explained = broker.run(&["group", "explain", "q", "--max-delay", "1ms"]);
        explained.out.contains("no_workers").then_some(())
    });
}

#[test]
fn a_queue_with_the_id_of_a_consumer_group_creates_nothing() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker
        .run(&["group", "seek", "billing", "--topic", "t", "--to", "end"])
        .ok();
    let create = [
        "queue",
        "create",
        "billing",
        "--dead-letters",
        "billing-dead",
    ];
    broker.run(&create).fails(1, &["WRONG_GROUP_TYPE"]);
    assert!(!broker.run(&["topic", "list"]).ok().out.contains("billing"));
}
