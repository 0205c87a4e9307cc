//! `timberline queue`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Broker, CommandOutput, finish, segments, signal, spawn, wait_for};

/// Runs `timberline queue` with arguments that contain no spaces.
fn queue(broker: &Broker, arguments: &str) -> CommandOutput {
    broker.run(&Vec::from_iter(
        ["queue"].into_iter().chain(arguments.split(' ')),
    ))
}

fn describe(broker: &Broker, queue: &str) -> Value {
    broker
        .run(&["queue", "describe", queue, "-o", "json"])
        .ok()
        .json()
}

/// The first section of `docs/using/queues.md`, with a shorter back-off.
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
        "attempt 3 was the last, and the command exited with code 1",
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
    queue(&broker, "create q --topic t").ok();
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
    queue(&broker, "create jobs").ok();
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
    queue(&broker, "create t").ok();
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
    // Until the leader has reported, the problem is the failure to compute the lag.
    wait_for("the damage is reported", || {
        let queue = describe(&broker, "t");
        assert_ne!(queue["accepted"], 2, "{queue}");
        queue["partitions"][0]["problem"]
            .as_str()?
            .contains("cannot read offset 1")
            .then_some(())
    });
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
    queue(&broker, "create q").ok();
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

#[test]
fn explain_names_the_record_that_blocks_a_key_and_its_command_frees_it() {
    let broker = Broker::start();
    queue(
        &broker,
        "create q --order key --backoff 1h --dead-letters dead",
    )
    .ok();
    broker
        .run_with(&["produce", "q", "--key-separator", ":"], "k:1\nk:2\nk:3\n")
        .ok();
    queue(&broker, "work q -q -n 1 -- false").ok();
    let records = queue(&broker, "records q -o json").ok().json();
    let fields = |at: &Value| json!([at["key"], at["state"], at["attempts"], at["blocked_by"]]);
    assert_eq!(fields(&records[0]), json!(["k", "retrying", 1, null]));
    assert_eq!(fields(&records[2]), json!(["k", "blocked", 0, 0]));
    assert!(records[0]["next_attempt_in_ms"].as_u64() > Some(3_000_000));
    wait_for("the diagnosis without a worker", || {
        let explained = broker
            .run(&["group", "explain", "q", "--max-delay", "1ms"])
            .out;
        (explained.contains("no worker") && explained.contains("queue retry")).then_some(())
    });
    let worker = spawn(broker.command(["queue", "work", "q", "-n", "2"]));
    let finding = wait_for("the diagnosis", || {
        let explained = broker.run(&["group", "explain", "q", "--max-delay", "1ms", "-o", "json"]);
        let finding = explained.json()["findings"][0].clone();
        (finding["cause"] == "key_order" && finding.to_string().contains("blocks the key"))
            .then_some(finding)
    });
    queue(&broker, "discard q --offset 1").fails(2, &["--yes"]);
    queue(&broker, "discard q --offset 1,9 --yes").fails(1, &["offset 9 has no record"]);
    let command = finding["command"].as_str().unwrap();
    queue(&broker, command.strip_prefix("timberline queue ").unwrap()).ok();
    assert_eq!(finish(worker).ok().out, "1\n3\n");
    assert_eq!(describe(&broker, "q")["discarded"], 1);
    broker
        .run(&["topic", "add-partitions", "q", "--total", "2"])
        .fails(0, &["warning: queue q orders q by key"]);
}

#[test]
fn a_blocked_key_is_named_although_another_partition_has_more_lag() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "q", "-p", "2"]).ok();
    let create = "create q --order key --backoff 1h --dead-letters dead";
    queue(&broker, create).ok();
    for (partition, records) in [("0", "a:1\nb:1\nc:1\n"), ("1", "k:1\nk:2\n")] {
        let produce = ["produce", "q", "--key-separator", ":"];
        let produce = [&produce[..], &["--partition", partition]].concat();
        broker.run_with(&produce, records).ok();
    }
    queue(&broker, "work q -q -n 4 -- false").ok();
    wait_for("the blocking record", || {
        let explained = broker.run(&["group", "explain", "q", "--max-delay", "1ms"]);
        (explained.out.contains("Offset 0 of q/1 blocks")).then_some(())
    });
}

#[test]
fn a_selective_redrive_leaves_the_other_dead_letters_for_later() {
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker
        .run_with(
            &["produce", "q", "--key-separator", ":"],
            "a:1\nb:2\na:3\nb:4\n",
        )
        .ok();
    queue(&broker, "discard q --offset 0,1,2,3 --dead-letter").ok();
    let awaiting = || describe(&broker, "q")["awaiting_redrive"].clone();
    wait_for("the copies", || {
        (describe(&broker, "q")["dead_lettered"] == 4).then_some(())
    });
    let selected = queue(&broker, "redrive q --key b --dry-run -o json")
        .ok()
        .json();
    assert_eq!(
        [
            &selected["matched"],
            &selected["dead_letters"][1]["offset"],
            &awaiting()
        ],
        [2, 3, 4]
    );
    for (options, values, left) in [
        ("--key b --limit 1", "2\n", 3),
        ("--offset 1,3 --reason operator --since -1h", "4\n", 2),
        ("--rate 100", "1\n3\n", 0),
    ] {
        queue(&broker, &format!("redrive q {options}")).ok();
        assert_eq!(describe(&broker, "q")["lag"], values.len() / 2, "{options}");
        assert_eq!(
            queue(&broker, &format!("work q -n {}", values.len() / 2))
                .ok()
                .out,
            values
        );
        assert_eq!(awaiting(), left);
    }
}

#[test]
fn dead_letter_loops_are_not_silent() {
    let broker = Broker::start();
    queue(&broker, "create a --attempts 1").ok();
    queue(&broker, "configure a --dead-letters a").fails(1, &["cannot be its dead-letter topic"]);
    queue(&broker, "create b --dead-letters a").ok();
    queue(&broker, "work b --topic a -n 1").fails(1, &["its own dead-letter topic"]);
    broker
        .run(&["topic", "config", "a", "--set", "cleanup.policy=compact"])
        .fails(1, &["dead-letter topic"]);
    let reset = queue(&broker, "reset b --topic a --to beginning");
    assert!(reset.code == 1 && (reset.out + &reset.err).contains("its own dead-letter topic"));
    queue(&broker, "create b --topic a").fails(2, &["its own dead-letter topic"]);
    queue(&broker, "configure a --dead-letters b").fails(0, &["a -> b -> a"]);
    assert!(
        broker
            .run(&["group", "explain", "b"])
            .out
            .contains("circulate")
    );
    queue(&broker, "reset b --to beginning").fails(0, &["circulates"]);
    queue(&broker, "reset mistyped --topic a --to end").fails(0, &["did not exist"]);
}

#[test]
fn a_record_that_compaction_removed_during_its_back_off_can_be_retried() {
    let broker = Broker::start_with(&["--set", "log.housekeeping_interval=100ms"]);
    let create = "topic create q -p 1 -c cleanup.policy=compact -c max.compaction.lag.ms=1";
    broker.run(&Vec::from_iter(create.split(' '))).ok();
    queue(
        &broker,
        "create q --order key --backoff 1h --dead-letters dead",
    )
    .ok();
    let produce = |job| {
        broker
            .run_with(&["produce", "q", "--key-separator", ":"], job)
            .ok()
    };
    produce("k:1");
    queue(&broker, "work q -q -n 1 -- false").ok();
    produce("k:2");
    wait_for("the topic is compacted", || {
        queue(&broker, "records q")
            .out
            .contains("no longer in its topic")
            .then_some(())
    });
    queue(&broker, "retry q --all").ok();
    // The leader may still have the removed record in its cache.
    wait_for("the next record of the key", || {
        (queue(&broker, "work q -n 1").ok().out == "2\n").then_some(())
    });
}

#[test]
fn a_command_gets_the_headers_that_fit() {
    let large = format!("large={}", "a".repeat(70_000));
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker
        .run_with(
            &[
                "produce",
                "q",
                "--header",
                &large,
                "--header",
                "content-type=$(a) b",
            ],
            "job\n",
        )
        .ok();
    let job = r#"echo "$QUEUE_HEADER_CONTENT_TYPE $QUEUE_HEADERS""#;
    let worked = broker.run(&["queue", "work", "q", "-q", "-n", "1", "--", "sh", "-c", job]);
    assert_eq!(
        worked.ok().out,
        "$(a) b [{\"key\":\"content-type\",\"value\":\"$(a) b\"}]\n"
    );
}

/// The command inherits the worker's output, so `finish` returns only after the command has ended.
#[test]
fn a_command_ends_with_its_lock_and_with_its_worker() {
    let broker = Broker::start();
    queue(&broker, "create q --lock 3s --dead-letters dead").ok();
    broker.run_with(&["produce", "q"], "a\nb\n").ok();
    let start = |name| {
        let began = broker.path(name);
        let mut command = broker.command(["queue", "work", "q", "-n", "1", "--", "sh", "-c"]);
        command.arg(r#"sleep 1; touch "$0"; sleep 600"#).arg(&began);
        let worker = spawn(command);
        wait_for("the command", || began.exists().then_some(worker.id()));
        worker
    };
    let worker = start("first");
    queue(&broker, "discard q --offset 0 --yes").fails(1, &["is locked"]);
    queue(&broker, "discard q --offset 0 --yes --force").ok();
    finish(worker).fails(1, &["killed the command, because the lock is lost"]);
    let worker = start("second");
    signal(worker.id(), Signal::KILL);
    assert_eq!(finish(worker).out, "");
}

#[test]
#[cfg(target_os = "linux")]
fn a_command_that_kills_its_worker_while_it_starts_ends_too() {
    let broker = Broker::start();
    for number in 0..10 {
        let name = format!("q{number}");
        queue(&broker, &format!("create {name} --dead-letters dead")).ok();
        broker.run_with(&["produce", &name], "a\n").ok();
        let mut command = broker.command(["queue", "work", &name, "--", "sh", "-c"]);
        command.arg("kill -9 $PPID; sleep 5; echo survived");
        assert_eq!(finish(spawn(command)).out, "");
    }
}

#[test]
fn the_children_of_a_failed_command_end_with_it() {
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker.run_with(&["produce", "q"], "a\n").ok();
    let job = "(sleep 5; echo late) & exit 1";
    let worked = broker.run(&["queue", "work", "q", "-q", "-n", "1", "--", "sh", "-c", job]);
    assert_eq!(worked.ok().out, "");
}

#[test]
fn a_short_idle_time_does_not_skip_ready_records() {
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker.run_with(&["produce", "q"], "a\nb\n").ok();
    assert_eq!(queue(&broker, "work q --idle 1ms").ok().out, "a\nb\n");
}

#[test]
fn a_redrive_names_a_topic_that_the_queue_no_longer_reads() {
    let broker = Broker::start();
    queue(&broker, "create q --topic a --topic b --dead-letters dead").ok();
    broker.run_with(&["produce", "a"], "job\n").ok();
    queue(&broker, "discard q --topic a --offset 0 --dead-letter").ok();
    wait_for("the copy", || {
        (describe(&broker, "q")["dead_lettered"] == 1).then_some(())
    });
    assert!(
        queue(&broker, "delete q --topic a --yes")
            .out
            .starts_with("deleted")
    );
    queue(&broker, "redrive q").fails(1, &["no longer reads"]);
    queue(&broker, "create q --topic a --from end").ok();
    queue(&broker, "redrive q").ok();
    assert_eq!(queue(&broker, "work q -n 1").ok().out, "job\n");
}

#[test]
fn a_failed_copy_is_forgotten_when_its_record_is_discarded() {
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker.run(&["topic", "delete", "dead", "--yes"]).ok();
    broker.run_with(&["produce", "q"], "job\n").ok();
    queue(&broker, "discard q --offset 0 --dead-letter").ok();
    let is_stuck = || {
        queue(&broker, "describe q -o json")
            .out
            .contains("cannot copy")
    };
    wait_for("the failure", || is_stuck().then_some(()));
    queue(&broker, "discard q --offset 0 --yes").ok();
    wait_for("its end", || (!is_stuck()).then_some(()));
}

#[test]
fn dead_letters_that_a_redrive_cannot_find_are_reported() {
    let broker = Broker::start();
    let create =
        "create q --dead-letters dead --set errors.deadletterqueue.copy.record.enable=false";
    queue(&broker, create).ok();
    broker
        .run_with(&["produce", "q", "--key-separator", ":"], "k:1\n")
        .ok();
    queue(&broker, "discard q --offset 0 --dead-letter").ok();
    wait_for("the copy", || {
        (describe(&broker, "q")["awaiting_redrive"] == 1).then_some(())
    });
    queue(&broker, "redrive q --key k").fails(0, &["left out 1 dead letter"]);
    queue(&broker, "configure q --dead-letters other")
        .fails(0, &["in dead have not been redriven"]);
}

#[test]
fn a_new_queue_warns_of_the_dead_letters_of_its_predecessor() {
    let broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    broker.run_with(&["produce", "q"], "1\n").ok();
    queue(&broker, "discard q --offset 0 --dead-letter").ok();
    wait_for("the copy", || {
        (describe(&broker, "q")["awaiting_redrive"] == 1).then_some(())
    });
    queue(&broker, "create other --dead-letters dead").ok();
    queue(&broker, "delete q --yes").ok();
    queue(&broker, "create q --dead-letters dead").fails(0, &["of an earlier queue"]);
}

#[test]
fn a_failure_whose_lock_a_crash_has_lost_is_not_confirmed() {
    let mut broker = Broker::start();
    queue(&broker, "create q --attempts 1").ok();
    broker.run_with(&["produce", "q"], "a\n").ok();
    let running = broker.path("running");
    let mut command = broker.command(["queue", "work", "q", "-n", "1", "--", "sh", "-c"]);
    let job = r#"touch "$0"; while [ -e "$0" ]; do sleep 0.05; done; exit 1"#;
    command.arg(job).arg(&running);
    let worker = spawn(command);
    wait_for("the command", || running.exists().then_some(()));
    broker.kill();
    std::fs::remove_file(running).unwrap();
    broker.spawn(&[]);
    finish(worker).fails(1, &["not confirmed"]);
}

#[test]
fn a_worker_fails_when_the_cluster_is_gone() {
    let mut broker = Broker::start();
    queue(&broker, "create q --dead-letters dead").ok();
    let worker = spawn(broker.command(["queue", "work", "q", "--request-timeout", "2s"]));
    wait_for("the worker", || {
        (describe(&broker, "q")["workers"] == 1).then_some(())
    });
    broker.kill();
    finish(worker).fails(1, &["error"]);
}
