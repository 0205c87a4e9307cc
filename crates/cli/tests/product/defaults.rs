//! What users get without any option.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::{Value, json};

use crate::harness::{Broker, CommandOutput, finish, spawn, wait_for};
use crate::trio::Trio;

#[track_caller]
fn feed(broker: &Broker, line: &str, input: impl AsRef<[u8]>) -> CommandOutput {
    broker.run_with(&Vec::from_iter(line.split(' ')), input)
}

#[track_caller]
fn run(broker: &Broker, line: &str) -> CommandOutput {
    feed(broker, line, "")
}

/// A broker with the topic `t`.
fn with_records(records: &str) -> Broker {
    let broker = Broker::start();
    run(&broker, "topic create t").ok();
    feed(&broker, "produce t -K :", records).ok();
    broker
}

/// Writes a record in a transaction, which commits when the process is finished.
fn begin(broker: &Broker, value: &str) -> std::process::Child {
    let mut producer = spawn(broker.command(["produce", "t", "--transactional-id", value]));
    writeln!(producer.stdin.as_mut().unwrap(), "{value}").unwrap();
    wait_for("the record", || {
        let all = run(broker, "consume t -e --uncommitted").out;
        all.contains(value).then_some(())
    });
    producer
}

fn write_aborted(broker: &Broker, value: &str) {
    let producer = begin(broker, value);
    run(broker, &format!("transaction abort {value} --yes")).ok();
    finish(producer).fails(1, &[]);
}

fn setting(entries: &Value, key: &str) -> Value {
    let mut entries = entries.as_array().unwrap().iter();
    entries.find(|entry| entry["key"] == key).unwrap()["value"].clone()
}

#[test]
fn a_queue_backs_off_and_keeps_the_jobs_that_fail() {
    let broker = Broker::start();
    run(&broker, "queue create jobs").ok();
    feed(&broker, "produce jobs", "flaky\npoison\n").ok();
    let job = "case $(cat) in flaky) exit 1;; poison) exit 65;; esac";
    let work = [
        "queue", "work", "jobs", "--idle", "3s", "--", "sh", "-c", job,
    ];
    let worked = broker.run(&work);
    assert!(worked.err.contains("offset 0, attempt 2"), "{worked:?}");
    assert!(!worked.err.contains("attempt 4"), "{worked:?}");
    let described = run(&broker, "queue describe jobs").ok().out;
    assert!(described.contains("__dead-letters.jobs"), "{described}");
    let kept = run(&broker, "consume __dead-letters.jobs -n 1").ok();
    assert_eq!(kept.out, "poison\n");
    let bulk = run(&broker, "topic config --regex .* --set retention.ms=30d").ok();
    assert!(!bulk.out.contains("dead-letters"), "{bulk:?}");
    let explained = run(&broker, "acl explain ann read topic:__dead-letters.jobs").out;
    assert!(explained.contains("dead letters of jobs"), "{explained}");
    run(&broker, "queue redrive jobs").fails(0, &[]);
    let again = run(&broker, "queue work jobs -n 2");
    assert!(again.out.contains("poison"), "{again:?}");
}

#[test]
fn aborted_records_are_not_read_or_run() {
    let broker = Broker::start();
    run(&broker, "queue create t").ok();
    write_aborted(&broker, "refund");
    feed(&broker, "produce t", "ship\n").ok();
    for read in ["consume t -e", "consume t -e -g g", "queue work t -n 1"] {
        assert_eq!(run(&broker, read).out, "ship\n", "{read}");
    }
    let all = run(&broker, "consume t -e --uncommitted").ok();
    assert_eq!(all.out, "refund\nship\n");
}

#[test]
fn a_bounded_read_says_that_an_open_transaction_holds_it_back() {
    let broker = with_records("k:first\n");
    let open = begin(&broker, "open");
    let tail = run(&broker, "consume t -e --tail 5");
    assert_eq!(tail.out, "first\n");
    tail.fails(0, &["\"open\" has been open on t/0", "from offset 1"]);
    let mut reader = spawn(broker.command(["consume", "t", "-e"]));
    let mut said = String::new();
    (BufReader::new(reader.stderr.as_mut().unwrap()).read_line(&mut said)).unwrap();
    assert!(said.starts_with("waiting: transaction \"open\""), "{said}");
    // A group that starts at the end gets the whole transaction.
    let moved = run(&broker, "group seek g --topic t --to end -o json");
    assert_eq!(moved.json()[0]["offset"], 1);
    finish(open).fails(0, &[]);
    assert_eq!(finish(reader).out, "first\nopen\n");
}

#[test]
fn no_file_lowers_the_clusters_retention() {
    let with = |time: &str| [("TIMBERLINE_LOG__RETENTION_TIME".to_owned(), time.to_owned())];
    let mut trio = Trio::start(&with("30d"));
    trio.wait_healthy(&|_| {});
    trio.kill(3);
    trio.restart(3, &with("1s"));
    trio.wait_healthy(&|_| {});
    let run = |line: &str| crate::harness::run(trio.command(&Vec::from_iter(line.split(' '))), b"");
    run("topic create t").ok();
    let retention = |broker: u16| {
        let config = run(&format!("topic config t -o json -b {}", trio.grpc(broker)));
        (config.code == 0).then(|| setting(&config.json(), "retention.ms"))
    };
    assert_eq!(wait_for("the topic", || retention(3)), "2592000000");
    wait_for("the warning", || {
        let health = run("cluster health").out;
        health
            .contains("log.retention_time gives retention.ms=1000")
            .then_some(())
    });
    run("cluster defaults --set retention.ms=2d").ok();
    for broker in 1..=3 {
        wait_for("the default", || {
            retention(broker).filter(|ms| ms == "172800000")
        });
    }
}

#[test]
fn destructive_changes_ask_first_also_in_a_script() {
    let broker = with_records("a:1\na:2\nb:3\n");
    run(&broker, "group seek g --topic t --to 0").ok();
    run(&broker, "queue create q --topic t").ok();
    for (change, warning) in [
        ("cluster defaults --set retention.bytes=1", "retention of t"),
        ("topic config t --set retention.ms=1s", "retention of t"),
        (
            "topic config t --set cleanup.policy=compact",
            "compaction of t",
        ),
        ("group seek g --to end", "g skips 3 offsets"),
        ("queue reset q --to 2", "q skips 2 offsets"),
    ] {
        run(&broker, change).fails(2, &[warning, "nothing was changed", "--yes"]);
    }
    assert_eq!(run(&broker, "consume t -e -g g").ok().out, "1\n2\n3\n");
    run(&broker, "group seek g --by -2").ok();
    let skipped = feed(&broker, "group seek g --by 1 -o json", "g\n");
    assert_eq!(skipped.json()[0]["offset"], 2);
    run(&broker, "topic config t --set cleanup.policy=compact --yes").fails(0, &[]);
    run(&broker, "topic add-partitions t --total 2").fails(2, &["old values stay", "--yes"]);
    run(&broker, "topic add-partitions t --total 2 --yes").fails(0, &[]);
}

#[test]
fn rules_that_would_protect_nothing_are_refused() {
    let broker = Broker::start();
    for (rule, list) in [
        ("acl add * read topic:salaries --deny", "acl list"),
        ("user create ann", "user list"),
        ("quota set --of-user ann --produce 1MiB", "quota list"),
    ] {
        let listed = || run(&broker, &format!("{list} -o json")).json();
        run(&broker, rule).fails(1, &["access.mode is off", "--prepare"]);
        assert_eq!(listed(), json!([]));
        run(&broker, &format!("{rule} --prepare")).ok();
        assert_ne!(listed(), json!([]));
    }
    run(&broker, "quota set --of-client batch --produce 1MiB").ok();
}

#[test]
fn a_time_window_has_exactly_its_records() {
    let broker = Broker::start();
    run(&broker, "topic create t").ok();
    let record = |at: i64| {
        format!(
            "{}\n",
            json!({"value": at.to_string(), "timestamp_ms": (1_700_000_000 + at) * 1000})
        )
    };
    let input: String = [1, 5, 2, 9, 4, 8, 6, 3].map(record).concat();
    feed(&broker, "produce t --format json", input).ok();
    for (window, expected) in [
        ("--from @1700000004 --until @1700000008", "5\n4\n6\n"),
        ("--until @1700000004", "1\n2\n3\n"),
        ("--until @1700000005 --tail 2", "4\n3\n"),
        ("--from @1700000008 -e", "9\n8\n"),
    ] {
        assert_eq!(
            run(&broker, &format!("consume t {window}")).ok().out,
            expected
        );
    }
}

#[test]
fn consume_follows_added_partitions() {
    let broker = with_records("k:first\n");
    let mut reader = spawn(broker.command(["consume", "t", "-n", "2"]));
    let mut first = [0; 6];
    (reader.stdout.as_mut().unwrap().read_exact(&mut first)).unwrap();
    run(&broker, "topic add-partitions t --total 3").fails(0, &[]);
    feed(&broker, "produce t --partition 2", "second\n").ok();
    assert_eq!(finish(reader).out, "second\n");
}

#[test]
fn a_record_cannot_control_the_terminal() {
    let record = "\x1b[2K:\x1b]0;title\x07\u{9b}\n";
    let broker = with_records(record);
    assert_eq!(run(&broker, "consume t -e -K :").ok().out, record);
    for style in [&[][..], &["-K", ":"], &["-f", "%k %v\\n"], &["-o", "jsonl"]] {
        let master =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).and_then(|()| unlockpt(&master)).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let terminal = File::options()
            .write(true)
            .open(name.to_str().unwrap())
            .unwrap();
        let mut command = broker.command([&["consume", "t", "-e"], style].concat());
        command.stdin(Stdio::null()).stdout(terminal);
        assert!(command.status().unwrap().success());
        let mut line = String::new();
        BufReader::new(File::from(master))
            .read_line(&mut line)
            .unwrap();
        assert!(line.contains("title"), "{line:?}");
        assert!(!line.trim_end().contains(char::is_control), "{line:?}");
    }
}

#[test]
fn truncated_and_misencoded_input_is_refused_with_its_line() {
    let broker = with_records("k:v\n");
    feed(&broker, "produce t -K ;", b"c0;Al\r\nc1;Zo\xeb\r\n").fails(1, &["line 2", "not UTF-8"]);
    let (begun, last) = ("[\n{value:1},\n{\"value\":\"a\"},\n", "{\"value\":\"b\"}\n");
    let resume = "produce t --format json --from-line 3";
    feed(&broker, resume, begun).fails(1, &["line 3", "incomplete"]);
    feed(&broker, resume, format!("{begun}{last}]\n")).ok();
    feed(&broker, "produce t -d \\0", b"\xeb\0").ok();
}

#[test]
fn only_a_first_start_announces_a_new_cluster() {
    let mut broker = Broker::start();
    let announcements = |broker: &Broker| broker.log().matches("creating a new cluster").count();
    assert_eq!(announcements(&broker), 1);
    broker.stop();
    broker.spawn(&[]);
    assert_eq!(announcements(&broker), 0);
}

#[test]
fn a_restored_topic_does_not_need_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let url = format!("tier.url={}", store.display());
    let settings = [
        &url,
        "log.housekeeping_interval=100ms",
        "backup.interval=1h",
    ];
    let mut broker = Broker::start_with(&settings.map(|setting| ["--set", setting]).concat());
    run(&broker, "topic create t -c segment.bytes=1MiB").ok();
    let records: String = (0..4000)
        .map(|number| format!("{number:01000}\n"))
        .collect();
    feed(&broker, "produce t --compression none", &records).ok();
    let point = wait_for("a point", || {
        let created = run(&broker, "backup create --pin -o json");
        (created.code == 0).then(|| created.json()["number"].clone())
    });
    run(&broker, "topic delete t --yes").ok();
    run(
        &broker,
        &format!("topic restore t --at {point} --as t --wait"),
    )
    .fails(0, &[]);
    wait_for("the download", || {
        let described = run(&broker, "topic describe t").ok().out;
        (!described.contains("only in the store")).then_some(())
    });
    let described = run(&broker, "topic describe t -o json").json();
    assert!(described["partitions"][0]["tier"]["remote_segments"].as_i64() > Some(1));
    broker.stop();
    std::fs::rename(&store, dir.path().join("gone")).unwrap();
    broker.spawn(&["--set", &url]);
    assert!(run(&broker, "consume t -e").ok().out == records);
}

#[test]
fn a_restored_cluster_has_the_defaults_of_its_source() {
    let dir = tempfile::tempdir().unwrap();
    let with_store = |name| {
        let store = dir.path().join(name);
        std::fs::create_dir(&store).unwrap();
        let url = format!("tier.url={}", store.display());
        (Broker::start_with(&["--set", &url]), store)
    };
    let ((source, store), (target, _)) = (with_store("source"), with_store("target"));
    run(&source, "cluster defaults --set retention.ms=365d").ok();
    run(&source, "topic create t").ok();
    wait_for("a point", || {
        (run(&source, "backup create --pin").code == 0).then_some(())
    });
    let restore = format!("cluster restore {} --force", store.display());
    run(&target, &restore).fails(0, &[]);
    run(&target, "topic create later").ok();
    for topic in ["t", "later"] {
        let config = run(&target, &format!("topic config {topic} -o json")).json();
        assert_eq!(setting(&config, "retention.ms"), "31536000000");
    }
}
